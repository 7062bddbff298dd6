//! The leadership and replicas of a partition.

use smallvec::{SmallVec, smallvec};
use tailwater_shards::mutant::{self, Mutant};

use crate::Topic;

/// A list of broker IDs. The usual replication factors need no allocation.
pub type BrokerIds = SmallVec<[i32; 4]>;

/// A partition's leader, leader epoch, replicas and in-sync replicas, like Kafka's `PartitionRegistration`.
///
/// It is derived on demand and not stored, because every partition has exactly one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionState {
    /// The broker ID of the leader.
    pub leader: i32,
    /// The leader epoch. A shadow topic has its source's, or -1 if that is unknown.
    pub leader_epoch: i32,
    /// The brokers that hold a replica, including the leader.
    pub replicas: BrokerIds,
    /// The in-sync replicas: a subset of `replicas` that includes the leader.
    pub isr: BrokerIds,
}

impl PartitionState {
    /// Derives the state of a partition whose only replica is on broker `leader`, in the given generation (process
    /// run).
    #[inline]
    pub fn unreplicated(topic: &Topic, partition: i32, generation: u64, leader: i32) -> Self {
        Self {
            leader,
            leader_epoch: leader_epoch(topic, partition, generation),
            replicas: smallvec![leader],
            isr: smallvec![leader],
        }
    }
}

/// Derives a leader epoch from the generation, so that it increases on every restart without a write per partition.
fn leader_epoch(topic: &Topic, partition: i32, generation: u64) -> i32 {
    if let Some(origin) = &topic.origin {
        return origin.leader_epoch(partition, generation);
    }
    if mutant::is(Mutant::EpochNotRaised) {
        return 0;
    }
    let restarts = generation.saturating_sub(topic.created_generation);
    i32::try_from(restarts).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use uuid::Uuid;

    use super::*;
    use crate::config::{BrokerSettings, TopicConfig};
    use crate::{Origin, Phase};

    fn topic(origin: Option<Origin>) -> Topic {
        Topic {
            name: "t".into(),
            id: Uuid::from_u128(1),
            partitions: 2,
            created_generation: 3,
            overrides: BTreeMap::new(),
            config: TopicConfig::resolve(&BrokerSettings::default(), &BTreeMap::new()),
            origin: origin.map(Arc::new),
        }
    }

    #[test]
    fn leader_is_the_only_replica_and_epoch_counts_restarts() {
        let state = PartitionState::unreplicated(&topic(None), 1, 5, 7);
        assert_eq!((state.leader, state.leader_epoch), (7, 2));
        assert_eq!((&state.replicas[..], &state.isr[..]), (&[7][..], &[7][..]));
        assert!(!state.replicas.spilled() && !state.isr.spilled());
    }

    #[test]
    fn shadow_partition_keeps_source_epoch_until_promotion() {
        let epoch = |phase| {
            let origin = Origin {
                source: "source:9092".into(),
                cluster_id: "cluster".into(),
                topic_id: Uuid::nil(),
                epochs: vec![10, 20],
                phase,
            };
            PartitionState::unreplicated(&topic(Some(origin)), 1, 5, 7).leader_epoch
        };
        assert_eq!(epoch(Phase::Following), 20);
        assert_eq!(epoch(Phase::Promoting { generation: 5 }), 21);
        assert_eq!(epoch(Phase::Promoting { generation: 4 }), 22);
    }
}
