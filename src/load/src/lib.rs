//! Measures Kafka-compatible brokers, for `tailwater bench`, `tailwater tune` and `tailwater-perf`.
//!
//! The [`generator`] sends a load and records its latencies in a [`histogram`]. A [`workload`] is a
//! load as a user describes it, and runs on a temporary topic. [`statistics`] tells differences
//! from noise, and [`report`] presents them. `docs/performance.md` describes the method.
//!
//! ```
//! use tailwater_load::statistics::{Change, ratio};
//!
//! let before = [100.0, 104.0, 98.0, 101.0, 99.0, 103.0];
//! let after = [150.0, 149.0, 155.0, 148.0, 160.0, 151.0];
//! let change = ratio(&after, &before).map(|ratio| ratio.change(0.05));
//! assert_eq!(change, Some(Change::Higher));
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "measurements use real clocks, threads, sockets and files"
)]

pub mod clock;
pub mod generator;
pub mod histogram;
pub mod host;
pub mod report;
pub mod statistics;
pub mod workload;
