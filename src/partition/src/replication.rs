//! The interface between a replica and the fetch path.
//!
//! On a leader, [`Partition::record_follower_fetch`] records each follower's progress. On a
//! follower, [`Partition::followed_leader`] tells the fetcher where to fetch from, and
//! [`Partition::follow_high_watermark`] applies the high watermark in the response.

use tailwater_metadata::{NO_LEADER, PartitionState};

use crate::isr::Isr;
use crate::{Partition, PartitionError};

/// What a follower's fetch request says about its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerFetch {
    /// The follower's broker ID.
    pub broker_id: i32,
    /// The follower's broker epoch (KIP-903).
    pub broker_epoch: i64,
    /// The fetch offset. The follower has durably stored all records below it.
    pub offset: i64,
    /// The follower's log start offset.
    pub log_start: i64,
}

/// A leader's view of one follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The follower's broker ID.
    pub broker_id: i32,
    /// Whether the follower is in the committed ISR.
    pub is_in_sync: bool,
    /// The follower's last fetch offset, or -1 if it has not fetched in this leader epoch.
    pub end_offset: i64,
    /// The follower's log start offset, or -1 if it has not fetched in this leader epoch.
    pub log_start: i64,
}

/// The leader that a follower replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowedLeader {
    /// The leader's broker ID.
    pub broker_id: i32,
    /// The leader epoch.
    pub leader_epoch: i32,
    /// Whether this replica is in the ISR.
    pub is_in_sync: bool,
}

impl Partition {
    /// Records a follower's fetch, which may advance the high watermark or propose an ISR
    /// expansion. The caller has checked that the fetch names the current leader epoch and that the
    /// follower's log does not diverge.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, the sender is not a replica, or its broker epoch is
    /// stale.
    pub fn record_follower_fetch(&self, fetch: FollowerFetch) -> Result<(), PartitionError> {
        self.check_available()?;
        let mut replica = self.replica().ok_or(PartitionError::WrongRole)?;

        // Ignore a fetch from an earlier process of the follower, whose log may since have been
        // lost (KIP-903).
        let registered = replica.context.broker_epoch_if(fetch.broker_id, |_| true);
        let is_stale = registered.is_some_and(|epoch| fetch.broker_epoch < epoch);
        if is_stale {
            return Err(PartitionError::WrongRole);
        }

        let current = replica.state.leader_epoch;
        let isr = replica.isr.as_mut().ok_or(PartitionError::WrongRole)?;
        if !(0..=self.log_end()).contains(&fetch.offset) {
            return Err(PartitionError::OffsetOutOfRange {
                offset: fetch.offset,
                log_start: self.log_start(),
                end: self.log_end(),
            });
        }

        // An unknown follower may have learned of a reassignment before this broker. As in Kafka,
        // this error makes the follower retry.
        let log_start_before =
            isr.record_fetch(fetch)
                .ok_or(PartitionError::UnknownLeaderEpoch {
                    got: current,
                    current,
                })?;
        if log_start_before != fetch.log_start {
            replica.context.low_watermark_changed.notify_all();
        }
        drop(replica);

        let before = self.high_watermark();
        self.advance();
        if self.high_watermark() > before
            && let Some(mut replica) = self.replica()
        {
            replica.record_ack(fetch.broker_id);
        }
        Ok(())
    }

    /// Returns the state that this replica last applied, which may be newer than the broker's
    /// metadata. `None` on a standalone broker.
    pub fn state(&self) -> Option<PartitionState> {
        Some(self.replica()?.state.clone())
    }

    /// Returns whether all replicas are in sync. Returns `false` without a controller, because the
    /// known ISR may then be stale.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        self.replica().is_none_or(|replica| {
            let state = &replica.state;
            let is_known = !state.isr.is_empty() && replica.context.has_controller();
            is_known && state.isr.len() == state.replicas.len()
        })
    }

    /// Returns whether the committed records are known to exist outside this replica too.
    pub(crate) fn has_other_in_sync_replica(&self) -> bool {
        self.replica().is_some_and(|replica| {
            let context = &replica.context;
            let isr = &replica.state.isr;
            // The bucket has all records of a diskless partition.
            self.is_diskless()
                || context.has_controller() && isr.iter().any(|id| *id != context.broker_id())
        })
    }

    /// Returns whether this replica is still building its copy of a compacted log, and must start
    /// again because `next` gives it another leader to copy from.
    ///
    /// Tombstones are kept only while a replica is out of sync, so the new leader may have removed
    /// one before this copy began. For example:
    ///
    /// 1. Replica B compacts away a record and its tombstone. Leader A still has both.
    /// 2. This replica is added, and copies the record from A, but not yet the tombstone.
    /// 3. B becomes the leader. This replica would never get the tombstone, and the key would
    ///    reappear.
    pub fn must_copy_again(&self, next: &PartitionState) -> bool {
        let Some(replica) = self.replica() else {
            return false;
        };
        let state = &replica.state;
        let id = replica.context.broker_id();

        let is_incomplete = (next.lost_replicas.contains(&id)
            || next.adding_replicas.contains(&id))
            && !next.isr.contains(&id)
            && !next.elr.contains(&id);
        // Discard the log only at a new leader epoch. Within an epoch, the leader could still add
        // this replica to the ISR because of an earlier fetch. A changed `reset` (a break in the
        // history, such as an unclean election) counts like a new leader.
        let has_new_source = next.leader_epoch > state.leader_epoch
            && ![NO_LEADER, id].contains(&next.leader)
            && (next.leader != state.leader || next.reset != state.reset);

        is_incomplete
            && has_new_source
            && self.topic().config.compact
            && self.log_end() > self.log_start()
    }

    /// Returns the status of each follower. Empty unless this replica is the leader.
    pub fn followers(&self) -> smallvec::SmallVec<FollowerStatus, 4> {
        let Some(replica) = self.replica() else {
            return smallvec::SmallVec::new();
        };
        replica.isr.iter().flat_map(Isr::followers).collect()
    }

    /// Returns the leader to fetch from, or `None` if this replica leads or is offline, or the
    /// partition has no leader. A response of that leader may be applied only while its epoch is
    /// still the one returned here.
    pub fn followed_leader(&self) -> Option<FollowedLeader> {
        let replica = self.replica()?;
        let state = &replica.state;
        let own_id = replica.context.broker_id();
        let follows = ![NO_LEADER, own_id].contains(&state.leader) && self.log().health().is_ok();
        follows.then(|| FollowedLeader {
            broker_id: state.leader,
            leader_epoch: state.leader_epoch,
            is_in_sync: state.isr.contains(&own_id),
        })
    }

    /// Returns whether this is a replica in a cluster that does not lead, even if no other replica
    /// does, or is [recovering](Self::is_recovering).
    #[inline]
    pub fn is_follower(&self) -> bool {
        self.replica().is_some_and(|replica| replica.isr.is_none()) || self.is_recovering()
    }

    /// Raises a follower's high watermark to the leader's, but not beyond the records that it has
    /// stored. The caller has checked that the logs do not diverge.
    pub fn follow_high_watermark(&self, leader_high_watermark: i64) {
        if let Some(mut replica) = self.replica() {
            replica.leader_high_watermark =
                replica.leader_high_watermark.max(leader_high_watermark);
        }
        self.advance();
    }
}
