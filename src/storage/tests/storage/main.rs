//! Storage tests under the simulator, with one file per property and a shared harness.
//!
//! A model outside the simulated machine records what was appended and acknowledged. After each
//! restart it is compared with the recovered logs.
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::large_futures,
    clippy::print_stderr,
    reason = "tests"
)]

mod bit_rot;
mod bypass;
mod checks;
mod cloud_volume;
mod cluster_node;
mod compaction;
mod compaction_edges;
mod compaction_model;
mod corruption;
mod crashes;
mod encryption;
mod end_marker;
mod erasure;
mod failed_sync;
mod full_disk;
mod group_commit;
mod harness;
mod lifetimes;
mod many_partitions;
mod memory;
mod metadata;
mod moves;
mod mutants;
mod read_ahead;
mod reads;
mod real_disk;
mod replica_truncation;
mod returning_replicas;
mod rounds;
mod single_shard;
mod staging;
mod startup;
mod tiered;
mod torn_writes;
mod truncation;
