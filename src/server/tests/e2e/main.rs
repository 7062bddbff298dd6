//! End-to-end tests under simulation: the full server, with Kafka protocol clients on the simulated
//! network.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs)]

mod admin;
mod batch_sizes;
mod client;
mod cluster;
mod cluster_node;
mod connection_migration;
mod groups;
mod hostile;
mod lifecycle;
mod limits;
mod log_shards;
mod own_client;
mod produce_and_fetch;
mod regex_subscriptions;
mod request_fairness;
mod requests;
mod resource_limits;
mod security;
mod shard_direct;
