//! Tests of the built `tailwater` binary. They are one executable, so that their helpers are
//! compiled and linked once. The tests that use librdkafka are in `tests/rdkafka`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "these tests run outside the simulator"
)]

mod client_on_tokio;
mod cluster;
mod configuration;
mod container;
mod doctor;
mod startup_errors;
