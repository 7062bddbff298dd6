//! The metadata with which one node continues after the quorum is lost.

use smallvec::smallvec;
use uuid::Uuid;

use super::MetadataState;
use crate::cluster::{PRODUCER_ID_GAP, RECOVERY_LEVEL};
use crate::{
    BrokerIds, LEADER_EPOCH_GAP, LogReset, METADATA_FORMAT_FEATURE, MetadataError, PartitionState,
    Topic,
};

/// The distance by which the metadata version, and so every new broker epoch, rises above the lost quorum's.
const VERSION_GAP: u64 = 1 << 32;

impl MetadataState {
    /// Returns the first state of the quorum `quorum_id`, in which `survivor` is the only broker and all other replicas
    /// are lost. Epochs and producer IDs continue far above those that the survivor has seen.
    ///
    /// # Errors
    /// `StoredMetadata` if the state is not that of a cluster.
    pub fn into_recovered(mut self, survivor: i32, quorum_id: Uuid) -> Result<Self, MetadataError> {
        let cluster = self.image.cluster_mut()?;
        let others: Vec<i32> = cluster
            .brokers
            .keys()
            .copied()
            .filter(|id| *id != survivor)
            .collect();
        for id in others {
            cluster.brokers.remove_mut(&id);
            cluster.broker_configs.remove_mut(&id);
        }
        // It must not be elected before its next process has registered.
        if let Some(own) = cluster.brokers.get_mut(&survivor) {
            own.is_fenced = true;
        }
        cluster.recovered_quorums.push(quorum_id);
        let level = cluster
            .features
            .entry(METADATA_FORMAT_FEATURE.to_owned())
            .or_default();
        *level = RECOVERY_LEVEL.max(*level);

        let topics: Vec<_> = self.image.topics().cloned().collect();
        for topic in topics {
            let states = topic
                .states
                .iter()
                .map(|state| recovered_state(&topic, state, survivor));
            self.image.insert(Topic {
                states: states.collect(),
                ..Topic::clone(&topic)
            });
        }
        self.image.raise_next_producer_id(
            self.image
                .next_producer_id()
                .saturating_add(PRODUCER_ID_GAP),
        );
        self.image.set_version(self.version() + VERSION_GAP);
        Ok(self)
    }
}

fn recovered_state(topic: &Topic, old: &PartitionState, survivor: i32) -> PartitionState {
    let leader_epoch = old.leader_epoch.saturating_add(LEADER_EPOCH_GAP);
    let others: BrokerIds = old
        .replicas
        .iter()
        .copied()
        .filter(|id| *id != survivor)
        .collect();
    let mut state = PartitionState {
        partition_epoch: old.partition_epoch.saturating_add(LEADER_EPOCH_GAP),
        lost_replicas: others.clone(),
        reset: Some(LogReset {
            leader_epoch,
            adopts_bucket: topic.can_adopt_bucket(),
        }),
        ..PartitionState::new(old.replicas.clone(), BrokerIds::new(), leader_epoch)
    };
    if old.replicas.contains(&survivor) {
        (state.elr, state.last_known_leader) = (smallvec![survivor], survivor);
        // Replicas that are being added do not count toward `min.insync.replicas`, so the survivor can commit alone.
        state.adding_replicas = others;
    }
    state
}
