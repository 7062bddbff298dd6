//! Tests in the simulator, with all members on one shard.

mod conformance;
mod durability;
mod elections;
mod harness;
mod hostile;
mod replication;
