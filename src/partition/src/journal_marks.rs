//! A diskless leader's part in recording [`JournalMark`]s, by which a takeover detects that the
//! bucket has lost records.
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
    /// Whether the controller does not respond. Writes then fail as on a former leader, which this
    /// broker may be.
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
                // A manifest session commits two manifests at its start. The first only fences the
                // previous leader, and the second names the journal.
                manifest: stream.entry().session + 1,
                end_offset: stream.committed_end(),
            },
            lost: None,
        }
    }

    /// Lets the high watermark reach an accepted mark, unless another takeover has begun since.
    pub fn confirm_mark(&self, accepted: &JournalMarkUpdate) {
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
