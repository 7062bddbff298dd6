//! Cluster metadata: brokers, topics and partition leaders.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::messages::MetadataResponse;
use kafka_protocol::messages::metadata_response::{
    MetadataResponsePartition, MetadataResponseTopic,
};
use tailwater_security::is_reserved_topic;
use uuid::Uuid;

use crate::Address;

/// The brokers of a cluster and the requested topics.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The cluster ID.
    pub id: Option<String>,
    /// The ID of the broker advertised as the controller.
    pub controller: Option<i32>,
    /// The brokers by ID.
    pub brokers: BTreeMap<i32, Broker>,
    /// The topics by name.
    pub topics: BTreeMap<Arc<str>, Arc<Topic>>,
}

/// The metadata of a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// The advertised address.
    pub addr: Address,
    /// The broker's rack.
    pub rack: Option<String>,
}

/// The metadata of a topic.
#[derive(Debug, Clone)]
pub struct Topic {
    /// The topic name.
    pub name: Arc<str>,
    /// The topic ID, or nil from brokers before Kafka 2.8.
    pub id: Uuid,
    /// Whether this is an internal topic. The topics of Tailwater's services and jobs count also on
    /// Apache Kafka, which does not mark them.
    pub is_internal: bool,
    /// The Kafka error code, or 0 on success.
    pub error: i16,
    /// The partitions, sorted by index.
    pub partitions: Vec<Partition>,
}

/// The metadata of a partition.
#[derive(Debug, Clone)]
pub struct Partition {
    /// The partition index.
    pub index: i32,
    /// The leader's broker ID, or `None` during an election.
    pub leader: Option<i32>,
    /// The leader epoch, or -1 from old brokers.
    pub leader_epoch: i32,
    /// The broker IDs of the replicas.
    pub replicas: Vec<i32>,
    /// The broker IDs of the in-sync replicas.
    pub isr: Vec<i32>,
}

impl Cluster {
    pub(crate) fn of(response: MetadataResponse) -> Self {
        let brokers = response.brokers.into_iter().map(|broker| {
            let addr = Address::advertised(&broker.host, broker.port);
            let rack = broker.rack.map(|rack| rack.to_string());
            (broker.node_id.0, Broker { addr, rack })
        });
        let topics = response.topics.into_iter().map(Topic::of);
        Self {
            id: response.cluster_id.map(|id| id.to_string()),
            controller: (response.controller_id.0 >= 0).then_some(response.controller_id.0),
            brokers: brokers.collect(),
            topics: topics
                .map(|topic| (Arc::clone(&topic.name), Arc::new(topic)))
                .collect(),
        }
    }
}

impl Topic {
    fn of(topic: MetadataResponseTopic) -> Self {
        let mut partitions: Vec<_> = topic.partitions.into_iter().map(Partition::of).collect();
        partitions.sort_unstable_by_key(|partition| partition.index);
        let name = topic.name.as_ref().map_or("", |name| &**name);
        Self {
            name: Arc::from(name),
            id: topic.topic_id,
            is_internal: topic.is_internal || is_reserved_topic(name),
            error: topic.error_code,
            partitions,
        }
    }

    /// Returns the partition with this index.
    #[must_use]
    pub fn partition(&self, index: i32) -> Option<&Partition> {
        let found = self
            .partitions
            .binary_search_by_key(&index, |partition| partition.index);
        self.partitions.get(found.ok()?)
    }
}

impl Partition {
    fn of(mut partition: MetadataResponsePartition) -> Self {
        tailwater_wire::bucket_readers::remove(&mut partition);
        let ids =
            |ids: Vec<kafka_protocol::messages::BrokerId>| ids.iter().map(|id| id.0).collect();
        Self {
            index: partition.partition_index,
            leader: (partition.leader_id.0 >= 0).then_some(partition.leader_id.0),
            leader_epoch: partition.leader_epoch,
            replicas: ids(partition.replica_nodes),
            isr: ids(partition.isr_nodes),
        }
    }
}
