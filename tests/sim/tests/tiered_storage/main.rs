//! Tests of tiered storage on whole simulated servers. `fixture` starts them with a simulated
//! bucket.
#![allow(clippy::unwrap_used, reason = "tests")]

mod bucket_failures;
mod crashes;
mod disaster_recovery;
mod diskless;
mod fixture;
mod full_disks;
mod histories;
mod log_capture;
mod log_manager;
mod moves;
mod mutants;
mod pausing_store;
mod read_only;
mod reads;
mod replication;
mod retention;
mod topic_deletion;
