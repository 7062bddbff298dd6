//! Simulates a complete shadow broker, including its network layer, against a model of the source cluster that it
//! mirrors. The two source brokers randomly change leaders and truncate their logs, while the simulator injects kills
//! and power losses into the shadow.
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::large_futures,
    reason = "tests"
)]

mod failures;
mod fixture;
mod histories;
mod model;
mod source;
