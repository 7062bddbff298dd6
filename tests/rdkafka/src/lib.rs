//! Shared helpers for tests of the built binary: `tailwater-kit` plus librdkafka clients.
#![allow(
    dead_code,
    unreachable_pub,
    unused_imports,
    clippy::disallowed_methods,
    clippy::disallowed_types
)]

pub mod clients;
pub mod disk;

pub use tailwater_kit::*;
