//! The internal topics that hold coordinator state. Each is created on the first FindCoordinator
//! request for it.

use std::time::Duration;

use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{CreateTopic, MetadataError, Requester};
use tailwater_transaction::TransactionCoordinatorShard;

use crate::BrokerError;
use crate::broker::Broker;
use crate::coordinator::{CoordinatorKind, InternalTopic};

/// The timeout for creating the topic during a FindCoordinator request.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(30);

/// The timeout for creating the topic in a cluster. It is short because a cluster may have no
/// controller for a long time, and the client retries.
const CLUSTER_CREATE_WAIT_MAX: Duration = Duration::from_secs(3);

/// The internal topics of all kinds of coordinator.
pub(super) const INTERNAL_TOPICS: &[&InternalTopic] = &[
    GroupCoordinatorShard::TOPIC,
    TransactionCoordinatorShard::TOPIC,
];

/// The cleanup policy of every internal topic.
const POLICY: (&str, &str) = ("cleanup.policy", "compact");

impl Broker {
    /// Creates `__consumer_offsets` if it does not exist, which starts the group coordinators.
    pub async fn ensure_group_coordinators(&self) -> Result<(), BrokerError> {
        ensure(self, GroupCoordinatorShard::TOPIC).await
    }

    /// Creates `__transaction_state` if it does not exist, which starts the transaction
    /// coordinators.
    pub async fn ensure_transaction_coordinators(&self) -> Result<(), BrokerError> {
        ensure(self, TransactionCoordinatorShard::TOPIC).await
    }
}

/// Builds the creation request for an internal topic.
pub(super) fn internal_topic(topic: &InternalTopic, settings: &BrokerSettings) -> CreateTopic {
    let segment_bytes = settings.value(topic.segment_bytes_key);
    let configs = topic.configs.iter().copied().chain([POLICY]);
    let configs = configs.map(|(name, value)| (name, Some(value)));
    let configs = configs.chain([("segment.bytes", segment_bytes)]);

    CreateTopic {
        name: topic.name.to_owned(),
        num_partitions: settings.number(topic.partitions_key),
        // -1 selects the broker's default, as in a CreateTopics request.
        replication_factor: -1,
        assignments: Vec::new(),
        configs: configs
            .map(|(name, value)| (name.to_owned(), value.map(str::to_owned)))
            .collect(),
    }
}

/// Creates the topic if it does not exist. On return, every shard of a standalone broker knows the
/// topic. A cluster node's metadata may still lack it.
async fn ensure(broker: &Broker, definition: &'static InternalTopic) -> Result<(), BrokerError> {
    if broker.image().topic(definition.name).is_some() {
        return Ok(());
    }

    let topic = internal_topic(definition, &broker.inner.settings());
    let wait_max = if broker.is_cluster_node() {
        CLUSTER_CREATE_WAIT_MAX
    } else {
        CREATE_WAIT_MAX
    };

    // The `false` is `validate_only`. It is fine if another request wins the race.
    let mut outcomes = broker
        .create_topics(Requester::Administrator, vec![topic], false, wait_max)
        .await;
    match outcomes.pop() {
        Some((_, Ok(_) | Err(BrokerError::Metadata(MetadataError::TopicAlreadyExists(_))))) => {
            Ok(())
        }
        Some((_, Err(error))) => Err(error),
        None => unreachable!("each topic has an outcome"),
    }
}
