//! Broker tests in the deterministic simulator. Each tests one property, usually across two or more shards.

mod cluster_node;
mod cold_fetching;
mod compacting;
mod coordinator_failover;
mod deleted_topics;
mod fetching;
mod group_batches;
mod group_memory;
mod group_snapshots;
mod groups;
mod groups_full_disk;
mod harness;
mod high_watermark;
mod isr;
mod metadata;
mod producing;
mod recovery;
mod replica_fetching;
mod replica_roles;
mod routing;
mod scaling;
mod sessions;
mod transaction_add_partitions;
mod transaction_power_loss;
mod transactions;
mod transactions_rejected;
