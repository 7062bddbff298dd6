//! Pauses the compaction of the logs that a node starts with, until they have been compared with
//! their copies in the bucket (the object store).
//!
//! The bucket has a copy of each compacted partition, its *snapshot*, which a *manifest* object
//! describes. Suppose a node is started from an old copy of its disks while the bucket is
//! unreachable. Its log ends at offset 100, and the snapshot at 150. The node writes other records
//! at offsets 100 to 150, in the same leader epoch: its log has *forked*. Only those batches show
//! the fork, so compaction must not remove them before the bucket is back.
//!
//! [`BrokerShard::hold_compaction`] therefore creates a *hold* for each compacted log at startup,
//! and a periodic task releases the holds of the logs that have not forked.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tailwater_metadata::config::BucketConflict;
use tailwater_partition::{Partition, TieringError};
use tailwater_shards::{sleep, spawn};
use tailwater_storage::{CompactionPause, TopicPartition};
use tailwater_tiered::RemoteError;

use crate::broker::BrokerShard;

/// The most manifests that a shard reads at a time.
const CONCURRENT_READS: usize = 8;

/// A replica that has not yet been found to agree with its snapshot. Dropping the hold lets
/// compaction resume.
struct CompactionHold {
    partition: Rc<Partition>,
    _pause: CompactionPause,
}

/// The holds of a shard.
#[derive(Default)]
pub(super) struct CompactionHolds(RefCell<BTreeMap<TopicPartition, CompactionHold>>);

impl CompactionHolds {
    /// Pauses a partition's compaction.
    pub(super) fn insert(&self, partition: &Rc<Partition>) {
        let hold = CompactionHold {
            partition: Rc::clone(partition),
            _pause: partition.pause_compaction(),
        };
        self.0.borrow_mut().insert(partition.tp(), hold);
    }

    /// Releases a partition's hold. Returns whether it had one.
    pub(super) fn release(&self, partition: &Rc<Partition>) -> bool {
        let mut holds = self.0.borrow_mut();
        let is_held = holds
            .get(&partition.tp())
            .is_some_and(|hold| Rc::ptr_eq(&hold.partition, partition));
        if is_held {
            holds.remove(&partition.tp());
        }
        is_held
    }

    fn partitions(&self) -> Vec<Rc<Partition>> {
        let holds = self.0.borrow();
        let held = holds.values().map(|hold| Rc::clone(&hold.partition));
        held.collect()
    }
}

impl BrokerShard {
    /// Holds the compaction of a newly opened partition. No hold is needed once this node knows a
    /// metadata backup, because the node has then confirmed that the bucket is its own.
    pub(crate) fn hold_compaction(&self, partition: &Rc<Partition>) {
        if let Some(remote) = &self.remote
            && !remote.config.is_read_only
            && partition.topic().config.compact
            && self.backup.borrow().is_none()
        {
            remote.compaction_holds.insert(partition);
        }
    }
}

/// Starts the task that releases this shard's holds.
pub(super) fn start(broker: &Rc<BrokerShard>, interval: Duration) {
    let broker = Rc::clone(broker);
    let task = async move {
        while !broker.is_stopping() {
            sleep(interval).await;
            Box::pin(release_unforked(&broker)).await;
        }
    };
    spawn("compaction holds", task).detach();
}

/// Compares each held log with its snapshot, and keeps only the holds that are still needed.
async fn release_unforked(broker: &BrokerShard) {
    let Some(remote) = &broker.remote else {
        return;
    };
    let Some(bucket) = broker.bucket() else {
        return;
    };

    // After one failed request, the rest of the round keeps its holds without asking the bucket.
    let is_unavailable = Cell::new(false);

    let needs_hold = async |partition: &Rc<Partition>| {
        let open = broker.replica(partition.tp());
        let is_still_open = open.is_some_and(|open| Rc::ptr_eq(&open, partition));
        // `Detached` means that the operator has given up the bucket, so a fork no longer
        // matters.
        if !is_still_open || broker.settings().bucket_conflict == BucketConflict::Detached {
            return false;
        }
        if is_unavailable.get() {
            return true;
        }

        match partition.is_forked(&bucket).await {
            // A damaged manifest must not stop compaction for good.
            Ok(false)
            | Err(TieringError::Remote(
                RemoteError::Missing { .. } | RemoteError::Corrupt { .. },
            )) => false,
            Err(TieringError::Remote(_)) => {
                is_unavailable.set(true);
                true
            }
            Ok(true) | Err(_) => true,
        }
    };

    // A hold stays registered during its check, so that a move to another shard takes it along.
    let check = async |partition: Rc<Partition>| {
        if !needs_hold(&partition).await {
            remote.compaction_holds.release(&partition);
        }
    };
    stream::iter(remote.compaction_holds.partitions())
        .for_each_concurrent(CONCURRENT_READS, &check)
        .await;
}
