//! Helpers for the tests that drive the broker binary with librdkafka: `tailwater-kit` plus
//! clients.
//!
//! These tests have a crate of their own, so that `cargo test` does not compile the C library. Run
//! them with `cargo test -p tailwater-rdkafka`.
#![allow(
    missing_docs,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these tests run outside the simulator"
)]

pub mod clients;

pub use tailwater_kit::*;
