//! Simulates a complete shadow broker, including its network layer, against a model of its source. The two source
//! brokers randomly change leaders and truncate their logs, while the shadow suffers kills and power losses.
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
