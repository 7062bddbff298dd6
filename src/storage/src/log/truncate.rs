//! Log truncation: removes a suffix of a log, or all of it. The removed records stay in the
//! write-ahead log (WAL), so recovery must be able to tell them from the records that reuse their
//! offsets. See docs/internals/storage.md.
//!
//! [`Log::truncate_to`] has these steps:
//!
//! 1. Wait until none of the log's changes is in flight.
//! 2. Change the log in memory. A cluster node usually [shortens](super::shorten) the affected
//!    segment. Otherwise the segment's surviving part is first copied to a new file.
//! 3. Increase the log's *timeline*, the counter by which recovery tells old records from new ones.
//! 4. Take a *checkpoint*, which stores the state of the shard's logs for recovery.
//! 5. Write a *mark*, an entry without records, to the WAL.
//! 6. Delete the old files.
//!
//! Invariants:
//!
//! - No surviving record is overwritten.
//! - A single checkpoint switches atomically from the old log to the new one.
//! - Until that checkpoint is durable, the WAL has no entry of the new timeline and no old file is
//!   deleted.
//!
//! A WAL entry cannot take the checkpoint's place. Recovery merges entries from many files and
//! generations in no particular order, and would also have to truncate segments, indexes and
//! producer snapshots.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::spawn;

use super::{AbortedTransaction, CleanSource, Log, ObsoleteSegment, Tail};
use crate::checkpoint::checkpointer::checkpoint_with_retry;
use crate::compaction::{self, CleanerError, CopiedPrefix};
use crate::erasure::ALL_OFFSETS;
use crate::error::{ReadError, StorageError};
use crate::ids::Timeline;
use crate::segment::writer::{flush_segments, remove_segment, shrink_segment};
use crate::segment::{Segment, SegmentName};
use crate::storage::StorageShard;
use crate::wal::write_queue::{Mark, PendingEntry};

/// The requested result of a truncation.
#[derive(Clone, Copy)]
pub(super) enum Target {
    /// Keep the batches that are entirely below this offset.
    Below(i64),
    /// Remove everything and restart the log at this offset.
    EmptyAt(i64),
}

/// The disk space that a truncation frees once it is durable.
pub(super) struct Leftovers {
    pub(super) obsolete: Vec<ObsoleteSegment>,
    /// The segment whose file may be longer than the segment, and the segment's length.
    pub(super) shortened: Option<(SegmentName, u64)>,
}

impl Leftovers {
    /// Shrinks the shortened segment's file, and deletes the obsolete files.
    async fn remove(self, shared: Rc<StorageShard>, log: Log) {
        if let Some((name, len)) = self.shortened {
            shrink_segment(&shared, &log, name, len).await;
        }
        let files = self.obsolete.into_iter().map(|file| (log.clone(), file));
        compaction::remove_obsolete(&shared, files.collect()).await;
    }
}

/// The part of a log that survives a truncation by copying.
enum Remainder {
    /// No record survives, and the log restarts at the offset `at`.
    Nothing { at: i64 },
    Prefix {
        /// Segments with base offsets below this are kept unchanged.
        keep_below: i64,
        /// The surviving prefix of the segment at `keep_below`, with its aborted transactions.
        partial: Option<(Segment, Vec<AbortedTransaction>)>,
        end: i64,
    },
}

impl Log {
    /// Removes every batch that contains `offset` or a higher one, and every leader epoch that
    /// starts there or later. The truncation is durable when this returns. Concurrent truncations
    /// share their checkpoint and fsyncs.
    ///
    /// Returns the new log end offset, which is below `offset` if `offset` was inside a batch or a
    /// gap. The log start offset is lowered if necessary. A truncation below the local log start
    /// offset removes all records.
    ///
    /// If the log changes, `on_truncated` is called with the new end offset at that moment. From
    /// then on, the log's [observer](super::LogObserver) must report the producer state as of that
    /// offset. Do not cancel the future except at shutdown, because the log rejects appends until
    /// it completes.
    ///
    /// # Errors
    /// A full disk, corruption or an I/O error leaves the log unchanged. After
    /// [`StorageError::ShuttingDown`], recovery finds either the old log or the new one.
    ///
    /// # Panics
    /// Panics if `offset` is negative or the recovered producer state has not been replayed.
    pub async fn truncate_to(
        &self,
        offset: i64,
        on_truncated: impl FnOnce(i64),
    ) -> Result<i64, StorageError> {
        assert!(offset >= 0, "offset must not be negative");
        self.inner.health.check_writable()?;

        // There is nothing to do if no record is at or above the offset, and no leader epoch starts
        // there. An epoch without records can start at the log end offset.
        let end = self.inner.offsets.end();
        let latest_epoch = self.inner.epochs.latest();
        let offset = offset.min(end);
        if offset == end && latest_epoch.is_none_or(|latest| latest.start_offset < offset) {
            return Ok(end);
        }

        let target = if offset <= self.log_start() {
            Target::EmptyAt(offset)
        } else if offset < self.local_log_start() {
            // The offset is among the records that exist only in remote storage, so all records are
            // removed.
            Target::EmptyAt(self.log_start())
        } else {
            Target::Below(offset)
        };
        Box::pin(self.truncate_to_target(target, Box::new(on_truncated))).await
    }

    /// Removes all records and epochs and restarts the log at `offset`, which may be below or above
    /// the old end offset. Otherwise behaves like [`Log::truncate_to`].
    ///
    /// # Errors
    /// Fails like [`Log::truncate_to`].
    ///
    /// # Panics
    /// Panics in the same cases as [`Log::truncate_to`].
    pub async fn restart_at(
        &self,
        offset: i64,
        on_truncated: impl FnOnce(i64),
    ) -> Result<i64, StorageError> {
        assert!(offset >= 0, "offset must not be negative");
        self.inner.health.check_writable()?;
        Box::pin(self.truncate_to_target(Target::EmptyAt(offset), Box::new(on_truncated))).await
    }

    /// Returns an offset from which a scan sees the first local batch of every transaction that is
    /// open at `offset`.
    #[must_use]
    pub fn replay_from(&self, offset: i64) -> i64 {
        // No transaction below a segment's `stable_end` was open when the segment was created, so
        // none is open at any later offset either. Take the highest such bound.
        let segments = self.inner.segments.borrow();
        let before = segments.iter().filter(|segment| segment.base < offset);
        before
            .map(|segment| segment.stable_end)
            .fold(self.local_log_start(), i64::max)
    }

    /// Returns the log's current timeline, a counter that increases with every truncation.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.inner.offsets.timeline()
    }

    /// Checks that the log has not been truncated since `timeline` was obtained, so that data read
    /// since then is still valid.
    ///
    /// # Errors
    /// Returns [`ReadError::Truncated`] otherwise.
    pub fn check_timeline(&self, timeline: Timeline) -> Result<(), ReadError> {
        if mutant::is_injected(Mutant::ReadCrossesTruncation) {
            return Ok(());
        }
        if self.timeline() == timeline {
            Ok(())
        } else {
            Err(ReadError::Truncated)
        }
    }

    pub(crate) fn is_truncating(&self) -> bool {
        self.inner.health.is_truncating()
    }

    /// Truncates the log and makes the truncation durable. Returns the new log end offset.
    async fn truncate_to_target(
        &self,
        target: Target,
        on_truncated: Box<dyn FnOnce(i64) + '_>,
    ) -> Result<i64, StorageError> {
        assert!(
            !self.inner.observer.needs_replay(),
            "recovered producer state must be replayed before truncation"
        );
        let shared = self.shared()?;

        // Truncate the log in memory. It rejects other changes from here on.
        self.inner.health.begin_truncation();
        let end_before = self.inner.offsets.end();
        let truncated = if self.can_shorten(&shared, target) {
            Box::pin(self.shorten(&shared, target)).await
        } else {
            Box::pin(self.truncate_by_copying(&shared, target)).await
        };
        let leftovers = truncated.map_err(|cleaner_error| {
            self.inner.health.end_truncation();
            cleaner_error.into_error(self)
        })?;

        self.inner.observer.clear_recovered_producers();
        self.mark_changed();
        let offset = self.inner.offsets.end();
        on_truncated(offset);

        // Many truncations remove only a leader epoch without records.
        if offset != end_before || matches!(target, Target::EmptyAt(_)) {
            self.erase_below(ALL_OFFSETS);
        }

        // Make the truncation durable with a checkpoint.
        if !mutant::is_injected(Mutant::TruncationNotCheckpointed) {
            checkpoint_with_retry(&shared).await?;
        }

        // Record the truncation in the WAL too, so that recovery notices if the checkpoint is lost.
        if !self.is_dropped() {
            let log = self.wal_listener();
            let mark = Mark::Truncated;
            let wal_seq = shared
                .wal
                .push(PendingEntry::Mark { log, mark, offset }, None);
            shared.wal.durable(wal_seq).await?;
        }

        self.inner.health.end_truncation();

        // Free the disk space in the background.
        if !leftovers.obsolete.is_empty() || leftovers.shortened.is_some() {
            spawn("remove-truncated", leftovers.remove(shared, self.clone())).detach();
        }
        self.observe();
        Ok(offset)
    }

    /// Truncates the log in memory, after copying the surviving part of the affected segment to a
    /// new file. The log is unchanged after an error.
    async fn truncate_by_copying(
        &self,
        shared: &Rc<StorageShard>,
        target: Target,
    ) -> Result<Leftovers, CleanerError> {
        let remainder = self.prepare_remainder(shared, target).await?;
        self.check_still_available()?;
        let (keep_below, partial, end) = match remainder {
            Remainder::Nothing { at } => return Ok(self.apply_restart(at)),
            Remainder::Prefix {
                keep_below,
                partial,
                end,
            } => (keep_below, partial, end),
        };

        let inner = &self.inner;
        let (prefix, aborted) = partial.unzip();
        let obsolete = inner.segments.borrow_mut().truncate(keep_below, prefix);
        inner
            .txn_index
            .truncate(keep_below, aborted.unwrap_or_default());
        inner.tail.replace(Tail::default());
        self.truncate_offsets_and_epochs(end);
        Ok(Leftovers {
            obsolete,
            shortened: None,
        })
    }

    /// Waits until none of the log's changes is queued or in flight. Large appends that bypass the
    /// WAL come first, because each ends with a WAL entry.
    pub(super) async fn wait_until_quiescent(
        &self,
        shared: &StorageShard,
    ) -> Result<(), StorageError> {
        if !mutant::is_injected(Mutant::TruncationOvertakesBypass) {
            self.drain_bypass().await?;
        }
        shared.wal.durable(shared.wal.last_wal_seq()).await
    }

    /// Fails if the log went offline or was dropped. The truncation must then stop, because the
    /// timeline that it would start may belong to a new log of the partition.
    pub(super) fn check_still_available(&self) -> Result<(), CleanerError> {
        Ok(self.inner.health.check_readable()?)
    }

    /// Returns the aborted transactions whose markers are in `base..end`, in order.
    pub(super) async fn aborted_in(
        &self,
        base: i64,
        end: i64,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        let mut aborted = self.aborted(base, end).await?;
        aborted.retain(|txn| (base..end).contains(&txn.last_offset));
        aborted.sort_unstable_by_key(|txn| txn.last_offset);
        Ok(aborted)
    }

    /// Finds what survives the truncation, and copies the surviving part of a segment that is cut.
    /// These are all the steps that can fail, and none makes a change that is visible to readers.
    async fn prepare_remainder(
        &self,
        shared: &Rc<StorageShard>,
        target: Target,
    ) -> Result<Remainder, CleanerError> {
        self.wait_until_quiescent(shared).await?;
        self.complete_segments(shared).await?;

        // Delete the files that belong to no segment now. If that sweep ran later, it could delete
        // the new copy, which belongs to no segment until the truncation is applied.
        compaction::sweep_once(shared, self).await?;

        let offset = match target {
            Target::EmptyAt(at) => return Ok(Remainder::Nothing { at }),
            Target::Below(offset) => offset,
        };

        // If the offset is at a segment boundary, whole segments are removed and nothing is copied.
        let Some(source) = self.segment_around(offset) else {
            return Ok(Remainder::Prefix {
                keep_below: offset,
                partial: None,
                end: offset,
            });
        };

        let base = source.name.base;
        let aborted = self.aborted_in(base, offset).await?;
        let CopiedPrefix { segment, end } =
            compaction::copy_below(shared, self, &source, offset).await?;
        Ok(if end > self.log_start() {
            Remainder::Prefix {
                keep_below: base,
                partial: segment.map(|segment| (segment, aborted)),
                end,
            }
        } else {
            Remainder::Nothing { at: end }
        })
    }

    /// Flushes all of the log's data to segments, so that no flush can run during the truncation.
    async fn complete_segments(&self, shared: &Rc<StorageShard>) -> Result<(), CleanerError> {
        let _exclusive = shared.lock_all_flushes().await;

        // Delete the segments that retention has released, rather than flush them.
        for segment in self.trim() {
            remove_segment(shared, self, segment.name()).await?;
        }

        self.close_active();
        if let Err(error) = flush_segments(shared, self).await {
            return Err(CleanerError::from_flush_error(error));
        }
        self.health().map_err(CleanerError::Corrupt)?;
        if self.is_dropped() || shared.stopping.get() {
            return Err(CleanerError::Stopped);
        }

        assert!(
            self.inner
                .segments
                .borrow()
                .iter()
                .all(Segment::is_complete),
            "all segments must be flushed before truncation"
        );
        Ok(())
    }

    /// Returns the segment that has offsets on both sides of the truncation point.
    fn segment_around(&self, offset: i64) -> Option<CleanSource> {
        let segments = self.inner.segments.borrow();
        let floor = segments.floor(offset - 1);
        let segment = floor.segment?;
        let end = floor.next_base.unwrap_or(self.inner.offsets.end());
        if offset >= end {
            return None;
        }
        Some(CleanSource::new(segment, end))
    }

    /// Ends the offsets, the epochs and the compacted range at `end`, and starts the next timeline.
    pub(super) fn truncate_offsets_and_epochs(&self, end: i64) {
        self.inner.offsets.truncate_to(end);
        self.inner.epochs.truncate_to(end);
        self.inner.cleaner.truncate_to(end);

        // Storing the remote state again clamps it to the new end offset.
        if let Some(remote) = self.remote_checkpoint() {
            self.store_remote(remote);
        }
    }

    /// Empties the log in memory and restarts it at offset `at`.
    pub(super) fn apply_restart(&self, at: i64) -> Leftovers {
        let inner = &self.inner;
        inner.offsets.restart_at(at);
        self.reset_remote();
        inner.epochs.clear_history();
        inner.cleaner.truncate_to(0);
        inner.txn_index.truncate(0, Vec::new());
        inner.tail.replace(Tail::default());
        inner.flush.release(inner.flush.unflushed_bytes());
        Leftovers {
            obsolete: inner.segments.borrow_mut().truncate(0, None),
            shortened: None,
        }
    }
}
