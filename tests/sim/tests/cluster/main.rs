//! Tests of a replicated cluster in the simulator. `tailwater_sim::cluster` describes the fixture.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "tests, some of which report measurements"
)]

mod availability;
mod balancing;
mod clocks;
mod coordinators;
mod damaged_nodes;
mod eager_producer;
mod elections;
mod evicted_producers;
mod failures;
mod first_batch;
mod fixture;
mod handovers;
mod histories;
mod isr;
mod log_divergence;
mod mild_trouble;
mod nodes;
mod pauses;
mod pipelining;
mod promotion;
mod quorum_loss;
mod read_your_writes;
mod requests_during_moves;
mod scale;
mod scenario;
mod scenario_mutants;
mod schema_validation;
mod shards;
mod share_groups;
mod share_members;
mod steady_producer;
mod wal_bypass;
mod write_caching;
