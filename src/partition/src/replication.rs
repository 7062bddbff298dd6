//! The interface between a replica and the fetch path.

#![allow(unused_variables)]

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
    /// Records a follower's fetch, which may advance the high watermark or propose an ISR expansion. The caller has
    /// checked that the fetch names the current leader epoch and that the follower's log does not diverge.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, the sender is not a replica, or its broker epoch is stale.
    pub fn record_follower_fetch(&self, fetch: FollowerFetch) -> Result<(), PartitionError> {
        todo!("replicas")
    }

    /// Returns the status of each follower. Empty unless this replica is the leader.
    pub fn followers(&self) -> smallvec::SmallVec<[FollowerStatus; 4]> {
        todo!("replicas")
    }

    /// Returns the leader to fetch from, or `None` if this replica leads or the partition has no leader.
    pub fn followed_leader(&self) -> Option<FollowedLeader> {
        todo!("replicas")
    }

    /// Raises a follower's high watermark to the leader's, but not beyond the records that it has stored. The caller
    /// has checked that the logs do not diverge.
    pub fn follow_high_watermark(&self, leader_high_watermark: i64) {
        todo!("replicas")
    }
}
