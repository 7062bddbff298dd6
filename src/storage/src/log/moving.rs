//! A log's side of its [move](crate::log_move) to another shard.

use super::Log;
use super::health::MoveStage;
use crate::error::StorageError;
use crate::segment::Segment;
use crate::storage::StorageShard;
use crate::wal::write_queue::{Mark, PendingEntry};

impl Log {
    /// Makes the log reject changes, so that it can move to another shard. It can still be read.
    ///
    /// # Errors
    /// Fails if the log is dropped, offline, being truncated or moving already.
    pub fn begin_move(&self) -> Result<(), StorageError> {
        self.inner.health.check_writable()?;
        self.inner.health.set_move_stage(Some(MoveStage::Draining));
        Ok(())
    }

    /// Lets the log accept changes again, because its move was abandoned or is durable.
    pub fn end_move(&self) {
        self.inner.health.set_move_stage(None);
        self.start_cleaner_if_needed();

        // Segments that were due for deletion have been kept during the move.
        if self.local_log_start() > 0
            && let Ok(shared) = self.shared()
        {
            shared.trim_wanted.borrow_mut().insert(self.inner.tp);
            shared.wal.signals.needs_segment_flush.notify_one();
        }
    }

    /// Returns whether the log rejects changes because it is leaving this shard or has just
    /// arrived.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.inner.health.move_stage().is_some()
    }

    /// Returns whether the log is moving, and depends on nothing but its complete segments. A log
    /// with unreadable records stays, because only its shard knows of that damage.
    #[must_use]
    pub fn can_be_released(&self) -> bool {
        let inner = &self.inner;
        inner.health.move_stage() == Some(MoveStage::Quiescent)
            && self.is_available()
            && self.damage().is_none()
            && inner.segments.borrow().iter().all(Segment::is_complete)
    }

    /// Records that no change of a moving log is in flight any more.
    pub(crate) fn mark_quiescent(&self) {
        assert!(self.is_moving(), "the log still accepts changes");
        self.inner.health.set_move_stage(Some(MoveStage::Quiescent));
    }

    /// Returns whether the cleaner is working on this log.
    pub(crate) fn is_being_compacted(&self) -> bool {
        self.shared()
            .is_ok_and(|shared| shared.cleaner.current.get() == Some(self.inner.tp))
    }

    /// Makes a log that has just arrived reject changes.
    pub(crate) fn begin_adoption(&self) {
        self.inner.health.set_move_stage(Some(MoveStage::Adopting));
    }

    /// Lets a log accept changes, now that a checkpoint of its new shard has it.
    pub(crate) fn end_adoption(&self, shared: &StorageShard) {
        // Record the new timeline in the WAL too, so that recovery notices if the checkpoint is
        // lost. The old shard's tombstone would otherwise make the log look deleted.
        if !self.is_dropped() {
            let entry = PendingEntry::Mark {
                log: self.wal_listener(),
                mark: Mark::Truncated,
                offset: self.inner.offsets.end(),
            };
            shared.wal.push(entry, None);
        }
        self.end_move();
    }
}
