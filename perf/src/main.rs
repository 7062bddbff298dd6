//! Benchmarks for Kafka-compatible brokers. `docs/performance.md` describes the method.
//!
//! [`scenarios`] is the table of what is measured. For each row, the [`runner`] starts a
//! [`deployment`], which is the servers under test, and calls one of the [`workloads`] on it. The
//! rows take turns, in several rounds. Each call returns a [`sample`] of named results, which is
//! saved in the [`store`]. The [`report`] reads the store.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "benchmarks use real clocks, threads, sockets and files"
)]

mod bare;
mod cli;
mod client;
mod clock;
mod deployment;
mod http;
mod machine;
mod references;
mod report;
mod runner;
mod sample;
mod scenarios;
mod security;
mod settings;
mod sink;
mod store;
mod workloads;

use tailwater_load::{generator as load, histogram, statistics};

// This dependency only unifies the features of the others.
use workspace_hack as _;

fn main() -> anyhow::Result<()> {
    cli::run()
}
