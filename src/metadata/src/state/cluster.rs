//! The operations on the metadata state that only a cluster needs.
//!
//! [`MetadataState::into_cluster`] converts a standalone broker's metadata into the first state of
//! a cluster. [`MetadataState::apply_batch`] validates and applies the records that the active
//! controller replicates. The rest stores partition states and encodes the cluster's part of a
//! snapshot.
//!
//! A *generation* is one run of a broker's process, numbered at startup.

use std::sync::Arc;

use smallvec::SmallVec;
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

use super::MetadataState;
use crate::config::{
    BrokerScope, MIN_ISR_CONFIG, REPLICATED_MARKER, check_stored_broker, check_stored_topic,
};
use crate::{
    BrokerIds, ClusterImage, MetadataError, MetadataRecord, PRODUCER_IDS_PER_GENERATION,
    PartitionState, TRANSACTIONS_TOPIC, Topic, supported_features,
};

/// The highest metadata version that a snapshot may have. Broker epochs are versions, and must fit
/// in an `i64` with room to grow.
const VERSION_MAX: u64 = u64::MAX / 4;

impl MetadataState {
    /// Converts a standalone broker's metadata into the first state of a cluster, in which node
    /// `node_id` has the only replica of every partition. `generation` is that of the converting
    /// process, which must not have served any request. Leader epochs and producer IDs continue
    /// above their earlier values. A new cluster starts from an empty state in the same way.
    ///
    /// The partitions have no leader until the node has registered and is unfenced.
    ///
    /// # Errors
    /// `ReadOnlyBroker` for a view of a bucket, and `InvalidRequest` if the state already belongs
    /// to a cluster.
    pub fn into_cluster(
        mut self,
        cluster_id: Uuid,
        node_id: i32,
        generation: u64,
    ) -> Result<Self, MetadataError> {
        if let Some(cluster) = self.image.cluster() {
            return Err(MetadataError::InvalidRequest(format!(
                "The metadata already belongs to cluster {}.",
                cluster.id()
            )));
        }

        // Give every partition a stored state. A read-only broker, which only shows the topics in
        // another cluster's object store, cannot be converted: `check_writable` fails for its
        // topics.
        let topics: Vec<_> = self.image.topics().cloned().collect();
        for topic in topics {
            if topic.is_bucket_view() {
                topic.check_writable()?;
            }
            let state = |partition| converted_state(&topic, partition, generation, node_id);
            let mut overrides = topic.overrides.clone();
            if &*topic.name == TRANSACTIONS_TOPIC {
                // A standalone broker sets this to 1, which must not outlast the addition of
                // replicas.
                overrides.remove(MIN_ISR_CONFIG);
            }
            self.image.insert(Topic {
                overrides,
                states: (0..topic.partitions).map(state).collect(),
                ..Topic::clone(&topic)
            });
        }

        // In a cluster, `min.insync.replicas` can be set only for all brokers, so move this
        // broker's value there.
        let settings = self.image.settings().for_cluster();
        let mut defaults = settings.dynamic(BrokerScope::AllBrokers).clone();
        let mut own = settings.dynamic(BrokerScope::ThisBroker).clone();
        defaults.extend(own.remove_entry(MIN_ISR_CONFIG));
        // The marker says that the cluster has had three voters, and so replicates by default. It
        // may come from a restored backup, but the new cluster starts with one voter.
        defaults.remove(REPLICATED_MARKER);
        let settings = settings.with_dynamic(BrokerScope::AllBrokers, defaults);
        self.image.set_settings(Arc::new(settings));

        // Create the cluster image, with every feature at its highest level.
        let mut cluster = ClusterImage::new(cluster_id);
        if !own.is_empty() {
            cluster.broker_configs.insert_mut(node_id, own);
        }
        let features = supported_features(self.image.settings()).into_iter();
        cluster.features = features.map(|(name, (_, max))| (name, max)).collect();
        self.image.set_cluster(cluster);
        self.apply_own_configs();

        // Corruption may have lost allocation records, so skip the whole range of every generation
        // so far.
        let generations = i64::try_from(generation)
            .unwrap_or(i64::MAX)
            .saturating_add(1);
        let first_unused = generations.saturating_mul(PRODUCER_IDS_PER_GENERATION);
        self.image.raise_next_producer_id(first_unused);
        // Broker epochs are versions, and must be positive.
        self.image.set_version(self.version() + 1);
        Ok(self)
    }

    /// Applies one batch of a cluster's metadata log. Unlike [`Self::apply`], it does not trust the
    /// records, which come from another node.
    ///
    /// # Errors
    /// `StoredMetadata` if no controller would have written the batch. The state must then be
    /// discarded.
    pub fn apply_batch(&mut self, records: &[MetadataRecord]) -> Result<(), MetadataError> {
        let mut grown_topics = Vec::new();
        for record in records {
            match record {
                MetadataRecord::CreateTopic { id, overrides, .. }
                | MetadataRecord::CreateMirror { id, overrides, .. } => {
                    check_stored_topic(overrides)?;
                    grown_topics.push(*id);
                }
                MetadataRecord::SetPartitions { id, .. } | MetadataRecord::SetOrigin { id, .. } => {
                    grown_topics.push(*id)
                }
                MetadataRecord::SetTopicOverrides { overrides, .. } => {
                    check_stored_topic(overrides)?
                }
                MetadataRecord::SetBrokerValues { values, .. }
                | MetadataRecord::SetBrokerConfigs { values, .. } => check_stored_broker(values)?,
                _ => {}
            }
            self.apply(record)?;
        }

        // A batch that creates partitions must also give each of them a state.
        let mut topics = grown_topics
            .into_iter()
            .filter_map(|id| self.image.topic_by_id(id));
        match topics.find(|topic| i32::try_from(topic.states.len()) != Ok(topic.partitions)) {
            Some(topic) => Err(MetadataError::StoredMetadata(format!(
                "topic {} has partitions without a state",
                topic.id
            ))),
            None => Ok(()),
        }
    }

    /// Updates the settings with the dynamic configuration that the cluster has for this node.
    pub(super) fn apply_own_configs(&mut self) {
        let settings = self.image.settings();
        let node_id = settings.value("node.id").and_then(|id| id.parse().ok());
        let own = node_id.and_then(|id| self.image.cluster()?.broker_configs(id));
        let own = own.cloned().unwrap_or_default();
        if own != *settings.dynamic(BrokerScope::ThisBroker) {
            let settings = settings.with_dynamic(BrokerScope::ThisBroker, own);
            self.image.set_settings(Arc::new(settings));
        }
    }

    /// Replaces the states of some partitions. The states of new partitions must come in ascending
    /// order, without gaps.
    pub(super) fn set_states(
        &mut self,
        id: Uuid,
        states: &[(i32, PartitionState)],
    ) -> Result<(), MetadataError> {
        let invalid = || MetadataError::StoredMetadata(format!("topic {id} has no such partition"));
        let mut topic = Topic::clone(self.image.topic_by_id(id).ok_or_else(invalid)?);
        for (index, state) in states {
            if *index >= topic.partitions {
                return Err(invalid());
            }
            let index = usize::try_from(*index).map_err(|_| invalid())?;
            if index == topic.states.len() {
                topic.states.push_back_mut(state.clone());
            } else if !topic.states.set_mut(index, state.clone()) {
                return Err(invalid());
            }
        }
        self.image.insert(topic);
        Ok(())
    }

    /// Encodes the version, the cluster image, and the partition states of every topic in name
    /// order.
    pub(super) fn encode_cluster(&self, cluster: &ClusterImage, out: &mut Writer) {
        out.u64(self.version());
        cluster.encode(out);
        for topic in self.image.topics() {
            for state in &topic.states {
                state.encode(out);
            }
        }
    }

    pub(super) fn decode_cluster(
        &mut self,
        from: &mut Reader<'_>,
        has_log_shards: bool,
    ) -> Result<(), MetadataError> {
        let version = from.u64()?;
        if version > VERSION_MAX {
            let message = format!("metadata version {version} is out of range");
            return Err(MetadataError::StoredMetadata(message));
        }

        let cluster = ClusterImage::decode(from, has_log_shards)?;
        for values in cluster.broker_configs.values() {
            check_stored_broker(values)?;
        }
        self.image.set_cluster(cluster);
        self.apply_own_configs();

        let topics: Vec<_> = self.image.topics().cloned().collect();
        for topic in topics {
            let states = (0..topic.partitions).map(|_| PartitionState::decode(from));
            self.image.insert(Topic {
                states: states.collect::<Result<_, _>>()?,
                ..Topic::clone(&topic)
            });
        }

        self.image.set_version(version);
        Ok(())
    }
}

/// Returns the first state of a standalone partition in its cluster. The partition has no leader,
/// and its only replica is an eligible leader replica (KIP-966). The first election raises the
/// leader epoch.
fn converted_state(topic: &Topic, partition: i32, generation: u64, node_id: i32) -> PartitionState {
    let epoch = PartitionState::unreplicated(topic, partition, generation, node_id).leader_epoch;
    PartitionState {
        elr: SmallVec::from([node_id]),
        last_known_leader: node_id,
        ..PartitionState::new(SmallVec::from([node_id]), BrokerIds::new(), epoch)
    }
}
