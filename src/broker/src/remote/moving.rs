//! Hands a partition's pending work on the bucket (the object store) to another shard, when the
//! partition [moves](crate::placement). Uploads block moves, so none is in flight.

use std::rc::Rc;

use tailwater_partition::Partition;

use super::snapshot::PendingSnapshot;
use crate::broker::BrokerShard;

/// What a partition still had to do when it left its shard.
#[derive(Default)]
pub(crate) struct MovedRemoteWork {
    is_compaction_held: bool,
    pending_snapshot: Option<PendingSnapshot>,
}

impl BrokerShard {
    /// Removes and returns the work of a partition that leaves this shard.
    pub(crate) fn release_remote_work(&self, partition: &Rc<Partition>) -> MovedRemoteWork {
        let Some(remote) = &self.remote else {
            return MovedRemoteWork::default();
        };
        MovedRemoteWork {
            is_compaction_held: remote.compaction_holds.release(partition),
            pending_snapshot: remote.pending_snapshots.borrow_mut().remove(partition.tp()),
        }
    }

    /// Continues the work of a partition that has arrived on this shard.
    pub(crate) fn adopt_remote_work(&self, partition: &Rc<Partition>, work: &MovedRemoteWork) {
        self.finish_disabling_tiering(partition);
        let Some(remote) = &self.remote else {
            return;
        };

        if work.is_compaction_held {
            remote.compaction_holds.insert(partition);
        }
        if work.pending_snapshot.is_some() {
            let mut pending = remote.pending_snapshots.borrow_mut();
            pending.add(partition, work.pending_snapshot);
        }
    }

    /// Starts the uploads of a partition that has arrived and accepts changes again, without
    /// waiting for the log manager's next scan.
    pub(crate) fn resume_tiering(&self, partition: &Partition) {
        if let Some(remote) = &self.remote
            && partition.uses_tiering()
        {
            remote.tiering_scan_due.notify_one();
        }
    }
}
