//! The metadata with which one node continues after the quorum is lost, or after a restore from the
//! bucket.
//!
//! The lost quorum may have got further than the surviving node knows. Every counter therefore
//! jumps by a large gap, so that no epoch, version or producer ID is used twice. For a partition on
//! brokers 1, 2 and 3, of which 1 survives:
//!
//! ```text
//!            leader   leader epoch   ISR     ELR   lost   adding
//!   before   2        7              1 2 3
//!   after    none     10007                  1     2 3    2 3
//! ```
//!
//! Broker 1 is elected from the ELR once it has registered again. The replicas on 2 and 3 count as
//! being added, so that broker 1 can commit alone until new brokers with those IDs have caught up.

use std::collections::BTreeMap;
use std::sync::Arc;

use smallvec::SmallVec;
use uuid::Uuid;

use super::MetadataState;
use crate::cluster::PRODUCER_ID_GAP;
use crate::config::{BrokerScope, REPLICATED_MARKER, REPLICATING_VOTERS_MIN};
use crate::{BrokerIds, LEADER_EPOCH_GAP, LogReset, MetadataError, PartitionState, Topic};

/// The distance by which the metadata version, and so every new broker epoch, rises above the lost
/// quorum's.
const VERSION_GAP: u64 = 1 << 32;

impl MetadataState {
    /// Returns the first state of the quorum `quorum_id`, in which `survivor` is the only broker
    /// and all other replicas are lost. Epochs and producer IDs continue far above those that the
    /// survivor has seen.
    ///
    /// # Errors
    /// `StoredMetadata` if the state is not that of a cluster.
    pub fn into_recovered(mut self, survivor: i32, quorum_id: Uuid) -> Result<Self, MetadataError> {
        let cluster = self.image.cluster_mut()?;

        // Unregister all other brokers.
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
        // Fence the survivor, so that it is not elected before its next process has registered.
        if let Some(own) = cluster.brokers.get_mut(&survivor) {
            own.is_fenced = true;
        }
        cluster.recovered_quorums.push(quorum_id);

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

        let next_producer_id = self
            .image
            .next_producer_id()
            .saturating_add(PRODUCER_ID_GAP);
        self.image.raise_next_producer_id(next_producer_id);
        self.image.set_version(self.version() + VERSION_GAP);
        Ok(self)
    }

    /// Adds empty replicas to a cluster that was restored from a backup and
    /// [converted](Self::into_cluster), so that it has only one replica of each partition. The new
    /// replicas go to `others`, the other voters, up to each topic's replication factor in
    /// `factors`.
    ///
    /// They count toward `min.insync.replicas` at once, so the restored node does not acknowledge
    /// records alone. The new `quorum_id` keeps the nodes of the old cluster out.
    ///
    /// # Errors
    /// `StoredMetadata` if the state is not that of a cluster.
    pub fn into_restored_cluster(
        mut self,
        others: &[i32],
        factors: &BTreeMap<Uuid, u16>,
        quorum_id: Uuid,
    ) -> Result<Self, MetadataError> {
        self.image.cluster_mut()?.recovered_quorums.push(quorum_id);
        if others.len() + 1 >= REPLICATING_VOTERS_MIN {
            // A topic that is created before the others have joined must not default to one
            // replica.
            let settings = self.image.settings();
            let scope = BrokerScope::AllBrokers;
            let mut defaults = settings.dynamic(scope).clone();
            defaults.insert(REPLICATED_MARKER.to_owned(), "true".to_owned());
            let settings = settings.with_dynamic(scope, defaults);
            self.image.set_settings(Arc::new(settings));
        }

        // Assign the followers round robin. They count as lost until they have caught up.
        let mut followers = others.iter().copied().cycle();
        let mut placed = 0;
        let topics: Vec<_> = self.image.topics().cloned().collect();
        for topic in topics {
            let factor = factors.get(&topic.id).copied().unwrap_or(1);
            let factor = usize::from(factor).clamp(1, others.len() + 1);
            let states = topic.states.iter().cloned().map(|mut state| {
                state.lost_replicas = followers.by_ref().take(factor - 1).collect();
                state.replicas.extend(&state.lost_replicas);
                // Rotate the replicas, so that the preferred leaders are spread over the brokers.
                state.replicas.rotate_left(placed % factor);
                placed += 1;
                state
            });
            self.image.insert(Topic {
                states: states.collect(),
                ..Topic::clone(&topic)
            });
        }
        Ok(self)
    }
}

/// Returns a partition's first state after a recovery. See the module's example.
fn recovered_state(topic: &Topic, old: &PartitionState, survivor: i32) -> PartitionState {
    let leader_epoch = old.leader_epoch.saturating_add(LEADER_EPOCH_GAP);
    let others: BrokerIds = old
        .replicas
        .iter()
        .copied()
        .filter(|id| *id != survivor)
        .collect();

    // The reset tells the next leader that its log may disagree with object storage. Where possible
    // it takes the uploaded records, because the survivor may have been behind.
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
        state.elr = SmallVec::from([survivor]);
        state.last_known_leader = survivor;
        // Replicas that are being added do not count toward `min.insync.replicas`, so the survivor
        // can commit alone.
        state.adding_replicas = others;
    }
    state
}
