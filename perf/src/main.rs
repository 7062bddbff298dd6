//! Benchmarks for Kafka-compatible brokers: a load generator that avoids coordinated omission, hardware baselines, and
//! suites with reports. `docs/decisions/perf-suite.md` describes the methodology.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "benchmarks use real clocks, threads, sockets and files"
)]

mod bare;
mod cli;
mod clients;
mod clock;
mod cluster;
mod compare;
mod connection;
mod control;
mod driver;
mod frames;
mod histogram;
mod host_pauses;
mod load;
mod machine;
mod metrics_page;
mod parts;
mod peers;
mod poller;
mod producer;
mod reader;
mod recorder;
mod references;
mod report;
mod responses;
mod schedule;
mod security;
mod sink;
mod store;
mod suite;
mod table;
mod testbed;
mod tune;
mod workloads;

fn main() -> anyhow::Result<()> {
    cli::run()
}
