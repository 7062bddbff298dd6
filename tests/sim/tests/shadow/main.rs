//! A whole shadow, sockets and all, beside a model of its source: two brokers that change their leader and their
//! history at random, while the shadow is killed and loses its power.
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::large_futures,
    reason = "tests"
)]

mod bad_days;
mod histories;
mod lab;
mod model;
mod source;
