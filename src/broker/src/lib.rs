//! The broker: produce, fetch and offset requests, and the tasks that run the controller and the
//! coordinators.
//!
//! Implements Kafka's semantics for produce, fetch, offsets and metadata on top of the `partition`
//! crate. It is independent of the wire protocol, so gateways for other protocols can use it too:
//! requests and results are plain data, results are in request order, and every failure is a
//! [`BrokerError`] with a Kafka error code and message.
//!
//! A *shard* is a thread that is pinned to one CPU and owns some of the partitions. Shards exchange
//! messages through bounded queues, the *mesh*. Each shard has one [`Broker`], and any of them can
//! handle any request: work for another shard's partitions is forwarded in one message per request
//! and shard. With shard-direct routing, clients see each shard as a separate broker, and
//! [`Broker::direct`] serves that shard only.

mod admin;
mod broker;
mod clamp_warning;
mod cluster;
mod control_plane;
mod coordinator;
mod cross_shard;
mod error;
pub mod fetch;
mod group;
pub mod link;
pub mod metrics;
pub mod offsets;
mod placement;
pub mod produce;
mod producer_ids;
mod producer_memory;
mod remote;
mod replica_manager;
mod response_budget;
pub mod response_memory;
pub mod restore;
mod routing;
mod schema_ids;
mod security;
mod shard_load;
pub mod share;
mod state_log;
#[cfg(test)]
mod tests;
pub mod transaction;

pub use broker::{
    Broker, BrokerConfig, BrokerMesh, BrokerMeshEnds, RecoveredMetadata, WeakBroker, broker_mesh,
    recovery_topics,
};
pub use cluster::BrokerHealth;
pub use control_plane::{BudgetWarning, ControlPlane};
pub use cross_shard::{ShardReply, ShardRequest};
pub use error::{BrokerError, PeerCallError, code_of};
pub use placement::{CompletedMove, MovePauses, ShardTable};
pub use remote::backup::{BackupError, MetadataBackup, choose_cluster, find_backup};
pub use remote::eviction::{UploadClient, UploadRequest, UploadResponse};
pub use remote::read_only::ReadOnlyError;
pub use remote::readiness::TakeoverObstacle;
pub use response_budget::ResponseBudget;
pub use schema_ids::{SchemaLogChunk, SchemaLogClient, SchemaLogPosition, SchemaLogRead};
pub use tailwater_coordinator::Owner;

/// A list that usually has one item and then needs no allocation.
pub type Parts<T> = smallvec::SmallVec<T, 1>;
