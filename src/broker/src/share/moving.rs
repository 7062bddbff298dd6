//! Hands the share partitions of a partition to another shard, when the partition
//! [moves](crate::placement). Locks, their deadlines, the attached sessions and the lease all
//! continue, because the leader epoch stays the same.
//!
//! Acknowledgements wait while the partition is paused, and the move waits for the commit of those
//! that were applied earlier. Any other write of the state may still be in flight. The target then
//! repeats it with a higher sequence number, so the coordinator rejects the source's write if that
//! arrives later. A batch of dead letters blocks the move, and so does a new leader's wait for the
//! old leader's lease.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_storage::TopicPartition;

use super::partition::{MovedSharePartition, SharePartition};
use super::{ShareKey, Shares};
use crate::broker::BrokerShard;

/// The share group state of a partition between two shards.
pub(crate) struct MovedShares {
    /// The source's [`Shares::sequence`]. The coordinator may have stored that number for any
    /// group, also for one whose share partition has been closed since.
    sequence: i64,
    partitions: Vec<MovedSharePartition>,
}

impl Shares {
    /// Returns whether an acknowledgement for `tp` waits for its commit.
    pub(crate) fn has_pending_acknowledgements(&self, tp: TopicPartition) -> bool {
        let shares = self.open_in(tp);
        shares
            .iter()
            .any(|share| share.has_pending_acknowledgements())
    }

    /// Returns whether an acknowledgement for `tp` waits for a coordinator that has committed
    /// nothing for `duration`. A move would then pause the partition, only to be abandoned.
    pub(crate) fn is_stalled(&self, tp: TopicPartition, duration: Duration) -> bool {
        let shares = self.open_in(tp);
        shares
            .iter()
            .any(|share| share.has_pending_acknowledgements() && share.write_age() > duration)
    }

    /// Closes the share partitions of a partition that leaves this shard, and returns their state.
    /// Call this while the partition is still open.
    pub(crate) fn release(&self, tp: TopicPartition) -> MovedShares {
        let mut partitions = Vec::new();
        for share in self.open_in(tp) {
            self.partitions.borrow_mut().remove(&share.key);
            partitions.push(share.release());
        }
        MovedShares {
            sequence: self.sequence.get(),
            partitions,
        }
    }

    /// Returns the share partitions of all groups in `tp`.
    fn open_in(&self, tp: TopicPartition) -> Vec<Rc<SharePartition>> {
        let first = ShareKey::new(&Arc::default(), tp);
        let all = self.partitions.borrow();
        all.range(first..)
            .take_while(|(key, _)| key.tp == tp)
            .filter(|(_, share)| !share.is_closed())
            .map(|(_, share)| Rc::clone(share))
            .collect()
    }
}

impl BrokerShard {
    /// Continues the share partitions of a partition that has arrived on this shard.
    pub(crate) fn adopt_shares(self: &Rc<Self>, tp: TopicPartition, moved: MovedShares) {
        let sequence = &self.shares.sequence;
        sequence.set(sequence.get().max(moved.sequence));

        let Some(log) = self.replica(tp).filter(|_| !self.is_stopping()) else {
            return;
        };
        for share in moved.partitions {
            SharePartition::adopt(self, Rc::clone(&log), share);
        }
    }
}
