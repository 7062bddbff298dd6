//! The broker: partitions, producer state, topics and their configuration, and fetches.
//!
//! Implements Kafka's semantics for produce, fetch, offsets and metadata on top of the `storage` logs and the
//! cross-shard mesh. It is independent of the wire protocol, so gateways for other protocols can use it too: requests
//! and results are plain data, results are in request order, and every failure is a [`BrokerError`] with a Kafka error
//! code and message.
//!
//! Each shard has one [`Broker`], and any of them can handle any request: work for another shard's partitions is
//! forwarded in one message per request and shard. With shard-direct routing, clients see each shard as a separate
//! broker, and [`Broker::direct`] serves that shard only.

mod ack_waiter;
mod admin;
mod apply_metadata;
mod broker;
mod codec;
pub mod config;
mod coordinator;
mod cross_shard;
mod error;
pub mod error_code;
pub mod fetch;
mod group;
pub mod metadata;
mod nodes;
pub mod offsets;
mod partition;
mod partition_table;
pub mod produce;
mod producer_ids;
mod producer_state;
mod response_budget;
mod routing;
mod serve;
mod shadow;
#[cfg(test)]
mod tests;
pub mod transaction;

pub use broker::{
    Broker, BrokerConfig, BrokerMesh, BrokerMeshEnds, RecoveredMetadata, broker_mesh,
};
pub use config::BrokerSettings;
pub use cross_shard::{ShardReply, ShardRequest};
pub use error::{BrokerError, code_of};
pub use nodes::{Nodes, SHARD_IDS, ShardConfigs};
pub use partition::{HighWatermark, LastStableOffset, PartitionStats, Truncation};
pub use response_budget::ResponseBudget;
pub use shadow::ShadowPartition;

/// A list that usually has one item and then needs no allocation.
pub type Parts<T> = smallvec::SmallVec<[T; 1]>;
