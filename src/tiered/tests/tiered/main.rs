//! Tests of the bucket format on the simulated object store.
#![allow(clippy::unwrap_used, reason = "test helpers")]

mod failures;
mod format;
mod golden;
mod harness;
mod histories;
mod keys;
mod manifests;
mod uploads;
mod verification;
