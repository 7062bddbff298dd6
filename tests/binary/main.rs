//! Tests of the built `tailwater` binary. They are one executable, so that their helpers are compiled and linked once.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "these tests run outside the simulator"
)]

#[path = "../common/mod.rs"]
mod common;

mod budget;
mod client_on_tokio;
mod clients_rdkafka;
mod configuration;
mod container;
mod counters;
mod doctor;
mod encryption;
mod hostile;
mod hostile_readers;
mod shard_direct;
mod startup_errors;
mod verify;
