//! Tests of a replicated cluster in the simulator. `tailwater_sim::cluster` describes the fixture.
#![allow(clippy::unwrap_used, reason = "tests")]

mod fixture;
mod histories;
