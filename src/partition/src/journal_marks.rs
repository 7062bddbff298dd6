//! How a leader tells the controller which of its records are in object storage. A later leader
//! that loads the records from there can then notice that some were lost.
//!
//! - The *bucket* is the object store.
//! - The *journal* is a log of objects in the bucket.
//! - A *diskless* partition commits its records by uploading them to the journal.
//! - A *mark* ([`JournalMark`]) is an entry in the cluster's metadata which says "the bucket has
//!   this partition's records up to this offset".
//! - A *takeover* is a new leader's loading of the records from the bucket. If they end below the
//!   mark, records were lost.
//! - A *shard* is one of the broker's per-core threads.
//!
//! After each upload, the partition joins the shard's [`MarkQueue`]. A broker task sends
//! [`Partition::next_mark`] to the controller, and then calls [`Partition::confirm_mark`].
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
    /// Returns a partition's mark, from metadata that is at least as new as the partition's role.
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
                // The mark also names the oldest manifest (the partition's index in the bucket)
                // that leads to these records. A takeover commits two manifests. Number `session`
                // only fences the previous leader, and the next one names this leader's journal.
                manifest: stream.entry().session + 1,
                end_offset: stream.committed_end(),
            },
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

    /// Fails the writes that wait for a mark. Call it after setting [`MarkQueue::is_stalled`].
    pub fn handle_mark_stall(&self) {
        if let Some(diskless) = &self.diskless {
            diskless.waiters.borrow_mut().wake_upto(i64::MAX);
        }
    }
}
