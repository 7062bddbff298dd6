//! Simulates links. `failures` and `histories` run a standalone broker against a model of a source
//! cluster, which changes leaders and truncates its logs. `between_sites`, `switchovers`,
//! `failovers` and `regions` link two Tailwater brokers or clusters.
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::large_futures,
    clippy::print_stdout,
    reason = "tests"
)]

mod between_sites;
mod diskless;
mod failovers;
mod failures;
mod fixture;
mod histories;
mod metadata;
mod model;
mod moves;
mod regions;
mod restores;
mod security;
mod sites;
mod source;
mod switchovers;
