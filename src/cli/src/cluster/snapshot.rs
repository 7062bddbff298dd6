//! Reads a cluster's brokers, partitions and ongoing reassignments.
//!
//! The `cluster` commands read one [`Snapshot`] when they start, and compute their report or their
//! plan from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_client::{Broker, Cluster, Error, Partition, Reassignment, TopicPartition, block_on};
use tailwater_metadata::planner::Assignment;
use tailwater_settings::client::BlockingClient;

/// The per-broker configuration key that moves leaderships off a broker.
pub(super) const MAINTENANCE: &str = "broker.maintenance";
/// The per-broker configuration key that keeps new replicas off a broker (KIP-1066).
pub(super) const CORDONED: &str = "cordoned.log.dirs";

/// The brokers, partitions and reassignments of a cluster.
pub struct Snapshot {
    /// The unfenced brokers and all topics.
    pub cluster: Cluster,
    /// The registered brokers that are not running.
    pub fenced: BTreeMap<i32, Broker>,
    /// The ongoing reassignments.
    pub reassignments: BTreeMap<TopicPartition, Reassignment>,
}

/// Returns the partitions of all topics in `cluster`.
pub(super) fn partitions(cluster: &Cluster) -> impl Iterator<Item = (TopicPartition, &Partition)> {
    cluster.topics.values().flat_map(|topic| {
        let partitions = topic.partitions.iter();
        partitions.map(|partition| {
            (
                TopicPartition::new(Arc::clone(&topic.name), partition.index),
                partition,
            )
        })
    })
}

/// Returns the brokers of `ids` that are not in `removed`.
pub(super) fn without(ids: &[i32], removed: &[i32]) -> Vec<i32> {
    let kept = ids.iter().filter(|id| !removed.contains(id));
    kept.copied().collect()
}

impl Snapshot {
    /// Reads the cluster's current state.
    ///
    /// # Errors
    /// Fails if no broker responds, or the user is not authorized.
    pub fn read(client: &mut BlockingClient) -> Result<Self, Error> {
        // Read the reassignments first. In the other order, the metadata could have the extra
        // replicas of a reassignment that has ended and is no longer listed.
        let reassignments = block_on(client.reassignments())?;
        Ok(Self {
            cluster: block_on(client.describe(None))?,
            fenced: block_on(client.fenced_brokers())?,
            reassignments,
        })
    }

    /// Returns the partitions of all topics.
    pub fn partitions(&self) -> impl Iterator<Item = (TopicPartition, &Partition)> {
        partitions(&self.cluster)
    }

    /// Returns the registered brokers.
    pub(super) fn brokers(&self) -> impl Iterator<Item = (&i32, &Broker)> {
        self.fenced.iter().chain(&self.cluster.brokers)
    }

    /// Returns the replicas that each partition has once the ongoing reassignments are complete.
    pub(super) fn assignment(&self) -> Assignment {
        let target = |(name, partition): (TopicPartition, &Partition)| {
            let replicas = match self.reassignments.get(&name) {
                Some(ongoing) => without(&ongoing.replicas, &ongoing.removing),
                None => partition.replicas.clone(),
            };
            (name, replicas)
        };
        self.partitions().map(target).collect()
    }
}
