//! How the leader of a diskless partition tells the controller which of its records are in the
//! *bucket* (object storage), so that a later leader notices if some are lost.
//!
//! 1. The leader uploads new batches, say up to offset 150, to the *journal*, a log of objects in
//!    the bucket. The partition then joins its shard's [`MarkQueue`].
//! 2. A broker task sends [`Partition::next_mark`] to the controller. This *mark* ([`JournalMark`])
//!    says "the bucket has this partition's records up to offset 150".
//! 3. When the controller has accepted the mark, the task calls [`Partition::confirm_mark`], and
//!    the high watermark advances to 150.
//!
//! The next leader loads the records from the bucket, which is called a *takeover*. If they end
//! below 150, it knows that records were lost.
//!
//! # Invariants
//!
//! - A mark covers only what the journal has committed.
//! - The high watermark does not pass the last mark that the controller has accepted.

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;
use tailwater_metadata::{JournalMark, JournalMarkUpdate};
use tailwater_storage::TopicPartition;
use tailwater_tiered::JournalStream;

use crate::{Partition, PartitionQueue};

/// A takeover's access to the marks in the metadata.
pub trait MarkStore {
    /// Returns a partition's mark, from metadata that already has the partition's current leader
    /// epoch.
    fn journal_mark(&self, tp: TopicPartition) -> JournalMark;

    /// Records marks durably, and returns for each whether it was accepted, or `None` if no
    /// controller responds.
    fn record_marks(
        &self,
        updates: Vec<JournalMarkUpdate>,
    ) -> LocalBoxFuture<'_, Option<Vec<bool>>>;
}

/// The partitions of one shard that wait for a mark.
#[derive(Default)]
pub struct MarkQueue {
    /// The partitions whose journal has committed more than their mark covers.
    pub partitions: PartitionQueue,
    /// Whether the controller does not respond. This broker may then have been replaced as the
    /// leader, so writes fail as they do on a former leader.
    pub is_stalled: Cell<bool>,
}

/// Returns the number of the oldest manifest (the partition's index in the bucket) that leads to
/// the records of `stream`.
///
/// A takeover commits two manifests. Manifest N, whose number identifies the session, fences the
/// previous leader. Manifest N+1 names this leader's journal.
fn journal_manifest(stream: &JournalStream) -> u64 {
    stream.entry().session + 1
}

impl Partition {
    /// Returns the mark for all that the journal has committed, or `None` unless this is a serving
    /// diskless leader.
    pub fn next_mark(&self) -> Option<JournalMarkUpdate> {
        Some(self.mark_update(&*self.journal_stream()?))
    }

    pub(crate) fn mark_update(&self, stream: &JournalStream) -> JournalMarkUpdate {
        JournalMarkUpdate {
            topic_id: self.tp().topic,
            partition: self.tp().partition,
            leader_epoch: self.leader_epoch(),
            mark: JournalMark {
                manifest: journal_manifest(stream),
                end_offset: stream.committed_end(),
            },
            // Only a takeover that has found records missing sets `lost`, to lower the stored mark.
            lost: None,
        }
    }

    /// Lets the high watermark reach an accepted mark, unless another takeover has begun since.
    pub fn confirm_mark(&self, accepted: &JournalMarkUpdate) {
        // The leader epoch and the manifest number together identify a takeover.
        let takeover = |update: &JournalMarkUpdate| (update.leader_epoch, update.mark.manifest);
        if let (Some(diskless), Some(next)) = (&self.diskless, self.next_mark())
            && takeover(&next) == takeover(accepted)
        {
            diskless.marked_end.set(accepted.mark.end_offset);
            self.advance();
        }
    }

    /// Wakes the writes that wait for a mark. Call it after setting [`MarkQueue::is_stalled`]: the
    /// writes then see that flag and fail.
    pub fn handle_mark_stall(&self) {
        if let Some(diskless) = &self.diskless {
            diskless.waiters.borrow_mut().wake_upto(i64::MAX);
        }
    }
}
