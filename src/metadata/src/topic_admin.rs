//! Cluster metadata: the image that every shard holds, and the controller on shard 0 that changes it.

mod controller;
mod image;
mod limits;
mod origin;
mod record;
pub mod security;
mod service;
mod state;
mod topic_name;
mod topic_ref;

use crate::BrokerError;
use crate::config::Overrides;
use std::sync::Arc;
use uuid::Uuid;

pub use controller::{AlteredCredentials, SecurityError, SecurityResult, SourceTopic, Upsertion};
pub(crate) use controller::{
    Controller, PRODUCER_ID_BLOCK, PRODUCER_IDS_PER_GENERATION, broker_scope, unexpected_broker_id,
    unknown_resource,
};
pub use image::{MetadataImage, Topic};
pub use origin::{Handover, Origin, Phase, SOURCE_CONFIG};
pub(crate) use record::MetadataRecord;
pub(crate) use service::{ControllerService, MetadataDelta, new_topic_id};
pub use state::MetadataState;
pub use topic_name::check_topic_name;
pub use topic_ref::{TopicKey, TopicTarget};

/// The internal topic that stores groups and committed offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The internal topic that stores transaction state.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";

/// One topic of a CreateTopics request.
#[derive(Clone, Debug)]
pub struct CreateTopic {
    /// The topic's name.
    pub name: String,
    /// The partition count; -1 to use `num.partitions` or `assignments`.
    pub num_partitions: i32,
    /// The replication factor; -1 to use the default or `assignments`.
    pub replication_factor: i16,
    /// The manual replica assignment: each partition with its broker IDs. Empty if there is none.
    pub assignments: Vec<(i32, Vec<i32>)>,
    /// The configuration overrides.
    pub configs: Vec<(String, Option<String>)>,
}

/// A topic that was created, or only validated (`validate_only`).
#[derive(Clone, Debug)]
pub struct CreatedTopic {
    /// The topic's ID; nil with `validate_only`.
    pub id: Uuid,
    /// The partition count.
    pub partitions: i32,
    /// The replication factor, which is always 1.
    pub replication_factor: i16,
    /// The topic's configuration overrides; see
    /// [`Broker::created_topic_configs`](crate::Broker::created_topic_configs).
    pub(crate) overrides: Overrides,
}

/// The outcome for one topic of CreateTopics, in the request's order.
pub type CreateTopicOutcome = (String, Result<CreatedTopic, BrokerError>);

/// The outcome for one topic of DeleteTopics, in the request's order.
#[derive(Clone, Debug)]
pub struct DeletedTopic {
    /// The name or ID from the request.
    pub key: TopicKey,
    /// The topic's name, if known.
    pub name: Option<Arc<str>>,
    /// The topic's ID, if known.
    pub id: Option<Uuid>,
    /// `Ok` if the topic was deleted.
    pub result: Result<(), BrokerError>,
}

impl DeletedTopic {
    /// Creates a result that contains only the name or ID that the request gave.
    pub fn from_key(key: TopicKey, result: Result<(), BrokerError>) -> Self {
        let (name, id) = match &key {
            TopicKey::Name(name) => (Some(name.clone()), None),
            TopicKey::Id(id) => (None, Some(*id)),
        };
        Self {
            key,
            name,
            id,
            result,
        }
    }
}

/// One topic of a CreatePartitions request.
#[derive(Clone, Debug)]
pub struct CreatePartitions {
    /// The topic's name.
    pub name: String,
    /// The new total partition count.
    pub count: i32,
    /// The broker IDs of each new partition, if assigned manually.
    pub assignments: Option<Vec<Vec<i32>>>,
}
