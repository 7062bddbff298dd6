//! The leadership and replicas of a partition, and their encoding in metadata records and
//! snapshots. The controller decides every new [`PartitionState`], and brokers read it to find out
//! what they lead and follow.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_mutant::{self as mutant, Mutant};

use crate::Topic;

/// A list of broker IDs. The usual replication factors need no allocation.
pub type BrokerIds = SmallVec<i32, 4>;

/// The encoded size of a state whose lists are empty.
pub(crate) const STATE_BYTES_MIN: usize = 10 * 4 + 1;

/// The flags of an encoded state.
const HAS_RESET: u8 = 1;
const IS_BALANCING: u8 = 2;
const IS_DISPLACED: u8 = 4;
/// Release 0.1.0 ignores this flag, so it needs no feature level.
const IS_HANDING_OVER: u8 = 8;

/// The value of [`PartitionState::leader`] while a partition has no leader.
pub const NO_LEADER: i32 = -1;

/// A partition's leader, epochs and replica sets, like Kafka's `PartitionRegistration`.
///
/// A cluster stores it in [`Topic::states`]. A standalone broker [derives](Self::unreplicated) it
/// on demand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The broker ID of the leader, or [`NO_LEADER`].
    pub leader: i32,
    /// The leader epoch, which increases whenever `leader` changes, or a replica is removed or
    /// reported as lost. The epoch of a mirror is never below the epochs of its source's batches.
    pub leader_epoch: i32,
    /// The partition epoch, which increases with every change to this state.
    pub partition_epoch: i32,
    /// The brokers that hold a replica. The first is the preferred leader.
    pub replicas: BrokerIds,
    /// The in-sync replicas: a subset of `replicas` that includes the leader. Empty if there is no
    /// leader.
    pub isr: BrokerIds,
    /// The eligible leader replicas (KIP-966): replicas outside the ISR that have every committed
    /// record.
    pub elr: BrokerIds,
    /// While the partition has no leader, the replica to elect if the ISR and the ELR are both
    /// empty: normally its last leader. Otherwise [`NO_LEADER`].
    pub last_known_leader: i32,
    /// The members of `replicas` whose log is known to be lost or corrupt, until they rejoin the
    /// ISR. Only an unclean election can choose them, and only if no other replica is available.
    pub lost_replicas: BrokerIds,
    /// The members of `replicas` that an ongoing reassignment adds.
    pub adding_replicas: BrokerIds,
    /// The members of `replicas` that an ongoing reassignment removes.
    pub removing_replicas: BrokerIds,
    /// The last event after which the log may differ from the bucket. Only clusters with a bucket
    /// record it.
    pub reset: Option<LogReset>,
    /// Whether the [balancer](crate::balancer) started the ongoing reassignment.
    pub is_balancing: bool,
    /// The broker to which a diskless partition is assigned, while another broker has its only
    /// replica because of a restart or a failure. It is the partition's preferred leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub displaced_from: Option<i32>,
    /// Whether another replica is to lead as soon as the leader has
    /// [resigned](crate::replica_report::ReplicaStatus::Resigned). Only a new leader epoch ends it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_handing_over: bool,
}

/// A break in a partition's history: an unclean election, the recovery of a lost metadata quorum,
/// or the resolution of a conflict with another copy of the cluster.
///
/// After a break, the leader's log may disagree with the records that earlier leaders uploaded to
/// the bucket (the object store). A leader discards records only if a break explains the
/// difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogReset {
    /// The first leader epoch after the break.
    pub leader_epoch: i32,
    /// Whether the bucket's earlier records replace those of the log, instead of the reverse.
    pub adopts_bucket: bool,
}

impl PartitionState {
    /// Derives the state of a partition whose only replica is on broker `leader`, in the given
    /// generation (process run).
    #[inline]
    pub fn unreplicated(topic: &Topic, partition: i32, generation: u64, leader: i32) -> Self {
        let epoch = leader_epoch(topic, partition, generation);
        Self::new(SmallVec::from([leader]), SmallVec::from([leader]), epoch)
    }

    /// Creates the state of a new partition, which the first member of `isr` leads.
    #[inline]
    pub fn new(replicas: BrokerIds, isr: BrokerIds, leader_epoch: i32) -> Self {
        Self {
            leader: isr.first().copied().unwrap_or(NO_LEADER),
            leader_epoch,
            partition_epoch: 0,
            replicas,
            isr,
            elr: BrokerIds::new(),
            last_known_leader: NO_LEADER,
            lost_replicas: BrokerIds::new(),
            adding_replicas: BrokerIds::new(),
            removing_replicas: BrokerIds::new(),
            reset: None,
            is_balancing: false,
            displaced_from: None,
            is_handing_over: false,
        }
    }

    /// Returns the ISR size below which the high watermark does not advance, given
    /// `min.insync.replicas`. As in Kafka 4, the result is capped at the number of replicas, not
    /// counting the replicas that a reassignment is adding.
    pub fn effective_min_isr(&self, configured: i32) -> usize {
        let configured = usize::try_from(configured).unwrap_or(1);
        let existing_replicas = self
            .replicas
            .len()
            .saturating_sub(self.adding_replicas.len());
        configured.min(existing_replicas)
    }

    /// Returns the broker that should lead when all brokers are healthy.
    pub fn preferred_leader(&self) -> Option<i32> {
        self.displaced_from.or(self.replicas.first().copied())
    }

    /// Returns whether a reassignment is in progress.
    pub(crate) fn is_reassigning(&self) -> bool {
        !self.adding_replicas.is_empty() || !self.removing_replicas.is_empty()
    }

    /// Returns whether the balancer is copying the partition to this broker. Such a copy is always
    /// throttled.
    pub fn is_balancing_to(&self, broker_id: i32) -> bool {
        self.is_balancing && self.adding_replicas.contains(&broker_id)
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.reset.is_some() {
            flags |= HAS_RESET;
        }
        if self.is_balancing {
            flags |= IS_BALANCING;
        }
        if self.displaced_from.is_some() {
            flags |= IS_DISPLACED;
        }
        if self.is_handing_over {
            flags |= IS_HANDING_OVER;
        }
        flags
    }

    pub(crate) fn encode(&self, out: &mut Writer) {
        out.i32(self.leader);
        out.i32(self.leader_epoch);
        out.i32(self.partition_epoch);
        encode_ids(&self.replicas, out);
        encode_ids(&self.isr, out);
        encode_ids(&self.elr, out);
        out.i32(self.last_known_leader);
        encode_ids(&self.lost_replicas, out);
        encode_ids(&self.adding_replicas, out);
        encode_ids(&self.removing_replicas, out);

        out.u8(self.flags());
        if let Some(reset) = self.reset {
            out.i32(reset.leader_epoch);
            out.u8(reset.adopts_bucket.into());
        }
        if let Some(id) = self.displaced_from {
            out.i32(id);
        }
    }

    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut state = Self {
            leader: from.i32()?,
            leader_epoch: from.i32()?,
            partition_epoch: from.i32()?,
            replicas: decode_ids(from)?,
            isr: decode_ids(from)?,
            elr: decode_ids(from)?,
            last_known_leader: from.i32()?,
            lost_replicas: decode_ids(from)?,
            adding_replicas: decode_ids(from)?,
            removing_replicas: decode_ids(from)?,
            reset: None,
            is_balancing: false,
            displaced_from: None,
            is_handing_over: false,
        };

        let flags = from.u8()?;
        state.is_balancing = flags & IS_BALANCING != 0;
        state.is_handing_over = flags & IS_HANDING_OVER != 0;
        if flags & HAS_RESET != 0 {
            state.reset = Some(LogReset {
                leader_epoch: from.i32()?,
                adopts_bucket: from.u8()? != 0,
            });
        }
        if flags & IS_DISPLACED != 0 {
            state.displaced_from = Some(from.i32()?);
        }
        Ok(state)
    }
}

fn encode_ids(ids: &BrokerIds, out: &mut Writer) {
    out.count(ids.len());
    for id in ids {
        out.i32(*id);
    }
}

fn decode_ids(from: &mut Reader<'_>) -> Result<BrokerIds, DecodeError> {
    (0..from.count(4)?).map(|_| from.i32()).collect()
}

/// Derives a leader epoch from the generation, so that it increases on every restart without a
/// write per partition.
fn leader_epoch(topic: &Topic, partition: i32, generation: u64) -> i32 {
    if let Some(origin) = &topic.origin {
        return origin.leader_epoch(partition, generation);
    }

    // A deliberate bug, which only the simulator's self-test enables.
    if mutant::is_injected(Mutant::EpochNotRaised) {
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
            states: rpds::VectorSync::new_sync(),
            placement: crate::Placement { first: 0, width: 1 },
            placement_cause: crate::PlacementCause::default(),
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
    fn mirror_partition_keeps_source_epoch_until_promotion() {
        let epoch = |phase| {
            let origin = Origin {
                source: "source:9092".into(),
                cluster_id: "cluster".into(),
                topic_id: Uuid::nil(),
                epochs: vec![10, 20],
                phase,
                ..Origin::default()
            };
            PartitionState::unreplicated(&topic(Some(origin)), 1, 5, 7).leader_epoch
        };
        assert_eq!(epoch(Phase::Following), 20);
        assert_eq!(epoch(Phase::Promoting { generation: 5 }), 21);
        assert_eq!(epoch(Phase::Promoting { generation: 4 }), 22);
    }
}
