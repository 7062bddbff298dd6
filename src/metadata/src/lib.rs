//! Cluster metadata: topics, configuration, ACLs, credentials and quotas, and the controller that
//! changes them.
//!
//! The design follows Kafka's KRaft controller (KIP-631):
//!
//! - A [`MetadataImage`] is an immutable version of all metadata. Every shard (one thread per
//!   core) holds the latest one.
//! - The [`Controller`] validates each [`ControllerRequest`] and returns a [`Decision`]: the
//!   response, and the [`MetadataRecord`]s that must be durable before the response is sent.
//! - [`MetadataState`] rebuilds the image from a snapshot and the records after it.
//! - [`config`] defines Kafka's topic and broker configuration keys and resolves their effective
//!   values.
//!
//! The crate does no I/O and has no clock. Storing the records and publishing images to the shards
//! is the caller's job. Every failure is a [`MetadataError`], which has a Kafka
//! [error code](error_code) and message.
//!
//! # Example
//!
//! Create a topic, then recover it from the records as a restart would:
//!
//! ```
//! use std::sync::Arc;
//! use tailwater_metadata::request::CreateTopicsRequest;
//! use tailwater_metadata::{Controller, CreateTopic, MetadataRecord, MetadataState, Nodes};
//! use tailwater_metadata::Requester;
//! use uuid::Uuid;
//!
//! let generation = 1;
//! let mut controller = Controller::new(MetadataState::new(Arc::default()), generation, Nodes::one(1));
//!
//! let topic = CreateTopic {
//!     name: "orders".to_owned(),
//!     num_partitions: 3,
//!     replication_factor: 1,
//!     assignments: Vec::new(),
//!     configs: Vec::new(),
//! };
//! let request = CreateTopicsRequest {
//!     topics: vec![(topic, Uuid::from_u128(42))],
//!     validate_only: false,
//!     requester: Requester::Administrator,
//! };
//! let decision = controller.handle(request.into());
//! let log = decision.records.iter().map(MetadataRecord::encode);
//!
//! let recovered = MetadataState::replay(Arc::default(), None, log)?;
//! assert_eq!(recovered.image().topic("orders").map(|topic| topic.partitions), Some(3));
//! # Ok::<(), tailwater_metadata::MetadataError>(())
//! ```

pub mod access_history;
pub mod balancer;
mod bucket_readers;
mod cluster;
pub mod cluster_request;
pub mod config;
mod controller;
mod coordinator_topics;
mod error;
pub mod error_code;
#[cfg(test)]
mod golden;
mod image;
mod journal_mark;
mod ledger;
mod limits;
pub mod link;
mod nodes;
mod origin;
mod partition_state;
mod placement;
pub mod planner;
mod record;
pub mod replica_report;
pub mod request;
mod restorable_topic;
pub mod security;
mod state;
mod topic_admin;
mod topic_name;
mod topic_ref;

pub use bucket_readers::BucketReaders;
pub use cluster::{
    BrokerIdentity, BrokerRegistration, ClusterImage, Endpoint, KAFKA_METADATA_VERSION,
    METADATA_FORMAT_FEATURE, SECOND_LEVEL, SHARE_FEATURE, STREAMS_FEATURE, supported_features,
};
pub use cluster::{LEADER_EPOCH_GAP, PRODUCER_ID_GAP};
pub use controller::{
    AlteredCredentials, Controller, ControllerConfig, Decision, PRODUCER_ID_BLOCK,
    PRODUCER_IDS_PER_GENERATION, QuotaAlteration, REMOTE_DELETIONS_MAX, SecurityError,
    SecurityResult, SourceEpoch, SourceTopic, Upsertion, broker_scope, unexpected_broker_id,
    unknown_resource,
};
pub use error::MetadataError;
pub use image::{MetadataImage, Topic};
pub use journal_mark::{JournalMark, JournalMarkUpdate};
pub use ledger::{
    Budget, BudgetRejection, BudgetStatus, BudgetUnit, BudgetUtilization, Item, OwnedItem,
    OwnedItems, Requester, Utilization,
};
pub use nodes::{Nodes, SHARD_IDS, ShardConfigs};
pub use origin::{Handover, Origin, Phase};
pub use partition_state::{BrokerIds, LogReset, NO_LEADER, PartitionState};
pub use placement::{
    Placement, PlacementCause, PlacementReason, SLOTS_MAX, Saturation, ShardLoad, ShardMeasurement,
    TopicWork, Work,
};
pub use record::MetadataRecord;
pub use request::{ControllerCall, ControllerRequest, ControllerResponse};
pub use restorable_topic::{DELETION_GRACE_CONFIG, RestorableTopic};
pub use state::MetadataState;
pub use topic_admin::{CreatePartitions, CreateTopic, CreatedTopic, DeletedTopic};
pub use topic_name::check_topic_name;
pub use topic_ref::{TopicKey, TopicTarget};

/// The internal topic that stores groups and committed offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The internal topic that stores transaction state.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";
