//! Startup and shutdown: the public [`Server`](server::Server), the main task of each shard, and
//! the assignment of accepted connections to shards.
//!
//! This module assembles the others, and none of them depends on it.

mod acceptor;
mod barrier;
mod catch_up;
pub(crate) mod cluster_node;
mod iops_estimate;
mod per_shard;
mod restore_wait;
pub(crate) mod server;
pub(crate) mod server_context;
mod shard_main;
mod staging_probe;
mod startup;
