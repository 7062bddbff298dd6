//! Shared helpers for tests of the broker binary: process control, raw requests and memory
//! monitoring. `docs/testing.md` explains which harness to use for what.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these tests run outside the simulator and panic on failure"
)]

pub mod disk;
mod process;
mod produce;
pub mod raw;
pub mod watch;

pub use process::*;
pub use produce::produce_one;
