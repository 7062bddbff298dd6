//! The operations that background tasks perform on a log: segment flush, relocation, retention,
//! compaction and checkpoints.
//!
//! An append first lands in the write-ahead log (WAL), as part of an *extent*: a run of the log's
//! record batches. The log's *tail* lists its recent extents. From there:
//!
//! - A *segment flush* copies extents to their segment file ([`Log::next_flush`], then
//!   [`Log::complete_flush`]). Until then they are *unflushed*. A segment is *complete* once it is
//!   closed and entirely flushed.
//! - *Relocation* instead copies unflushed extents to the newest WAL file, so that an old one can
//!   be freed ([`Log::relocation_groups`]).
//! - Retention removes segments ([`Log::retained_from`], then [`Log::trim`]), and compaction
//!   replaces them ([`Log::clean_sources`], then [`Log::replace`]). Both stop at offsets that come
//!   from the *observer*, the partition that owns the log.
//! - A *checkpoint* stores the resulting state for recovery ([`Log::checkpoint_entry`]).
//!
//! This module deletes no files. [`Log::trim`] returns only segments below the durable local log
//! start offset, which may be deleted at once. The files returned by [`Log::replace`] may be
//! deleted once a checkpoint without them is durable.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};

use super::cleaner::DirtyStats;
use super::{
    CheckpointScope, CleanSource, FlushRange, LastBatches, Log, LogCheckpoint, ObsoleteSegment,
    RecoveredProducers, SegmentMetadata, WalExtent, retention,
};
use crate::checkpoint::format::CheckpointRecord;
use crate::config::{BLOCK, Compaction};
use crate::erasure::record_deletion;
use crate::error::StorageError;
use crate::segment::{Segment, SegmentName};
use crate::storage::StorageShard;
use crate::wal::Wal;
use crate::wal::file::WalFile;

/// The guard of [`Log::pause_compaction`].
#[must_use]
pub struct CompactionPause(Log);

impl Drop for CompactionPause {
    fn drop(&mut self) {
        self.0.inner.cleaner.pauses.update(|pauses| pauses - 1);
    }
}

/// Returns whether the extent's records are only in the WAL and in the tail cache, there under an
/// LSN up to `horizon`.
fn is_cached_upto(extent: &WalExtent, horizon: u64) -> bool {
    extent.lsn <= horizon && extent.mem.is_some() && !extent.is_external()
}

/// Segment flush and relocation.
impl Log {
    /// Returns the bytes that are durable in the WAL but not yet flushed to a segment.
    pub(crate) fn unflushed(&self) -> u64 {
        self.inner.flush.unflushed_bytes()
    }

    /// Returns whether the log has enough unflushed data to justify a write and an fsync, or has
    /// left an unflushed segment behind while its newer records bypass the WAL.
    pub(crate) fn needs_flush(&self) -> bool {
        let shared = self.inner.shared.upgrade();
        shared.is_some_and(|shared| self.inner.flush.is_segment_flush_due(&shared.config))
            || self.inner.has_unflushed_segment_before_bypass()
    }

    /// Returns whether the log's last append through the WAL was write-cached.
    pub(crate) fn is_write_cached(&self) -> bool {
        self.inner.flush.is_write_cached()
    }

    /// Returns whether an unflushed extent is in the tail cache under an LSN up to `horizon`.
    pub(crate) fn has_cached_unflushed_upto(&self, horizon: u64) -> bool {
        let tail = self.inner.tail.borrow();
        let mut extents = tail.unflushed();
        extents.any(|extent| is_cached_upto(extent, horizon))
    }

    /// Postpones the eviction of the unflushed extents that are in the tail cache under an LSN up
    /// to `horizon`. Returns the memory that their copies take.
    pub(crate) fn recache_unflushed_upto(&self, wal: &Wal, horizon: u64) -> usize {
        let listener = self.wal_listener();
        let durable = self.inner.offsets.durable();

        let mut bytes = 0;
        self.inner.tail.borrow_mut().change_unflushed(|extent| {
            // An extent that is not durable may be unwritten, and must then stay under its own LSN.
            if is_cached_upto(extent, horizon) && extent.span.end <= durable {
                bytes += wal.recache(&listener, extent);
            }
        });
        bytes
    }

    /// Returns the next range to flush from the oldest incompletely flushed segment, if there is at
    /// least one whole block or the segment is closed.
    pub(crate) fn next_flush(&self) -> Option<FlushRange> {
        let inner = &self.inner;
        if !inner.health.is_available() {
            return None;
        }

        // Find the oldest segment with unflushed data, and how much of it is durable in the WAL.
        let segments = inner.segments.borrow();
        let tail = inner.tail.borrow();
        let segment = segments.by_base(tail.first_unflushed_segment()?)?;
        let next_base = segments.next_base(segment.base);
        let durable_in_wal = tail.durable_position(segment.base, inner.offsets.durable())?;

        // Only the flush that completes a segment may write a partial block. Other flushes round
        // their end position down to a whole block.
        let completes = segment.closed && durable_in_wal == segment.len && !self.awaits_replay();
        let upto = if completes {
            durable_in_wal
        } else if self.is_replicated() {
            // Leave at least one byte unflushed, so that a later flush has to complete the segment.
            // That flush writes the index, and so replaces any index file from before a truncation.
            (durable_in_wal - 1) / BLOCK * BLOCK
        } else {
            durable_in_wal - durable_in_wal % BLOCK
        };

        let is_due = upto > segment.durable_len || (completes && !segment.is_complete());
        if !is_due {
            return None;
        }
        Some(FlushRange {
            name: segment.name(),
            from: segment.durable_len,
            upto,
            completes,
            end: next_base.unwrap_or(inner.offsets.end()),
            segment_bytes_max: inner.config.borrow().segment_bytes,
            index: segment.index.clone(),
        })
    }

    /// Returns whether segments must not be completed yet.
    ///
    /// Completing a segment writes its file of aborted transactions. After a restart, those are
    /// unknown until the partition has replayed the recovered producer state. A cluster node does
    /// not wait for that: it may not open the log for a long time, and the WAL files must be freed
    /// meanwhile.
    fn awaits_replay(&self) -> bool {
        self.inner.observer.needs_replay() && !self.is_replicated()
    }

    /// Writes the transaction index file of a segment that ends at offset `end`, if it has aborted
    /// transactions. If the aborted transactions are not all known yet, they stay in the log's
    /// checkpoint entry instead.
    pub(crate) async fn write_aborted(
        &self,
        shared: &StorageShard,
        name: SegmentName,
        end: i64,
    ) -> Result<(), StorageError> {
        let inner = &self.inner;
        if inner.observer.needs_replay() {
            return Ok(());
        }
        inner
            .txn_index
            .write_file(shared, inner.tp, name, end)
            .await
    }

    /// Records that `range` is durable in the segment file.
    pub(crate) fn complete_flush(&self, range: &FlushRange) {
        let inner = &self.inner;
        let base = range.name.base;
        let is_marked = inner
            .segments
            .borrow_mut()
            .mark_flushed(base, range.from..range.upto);

        // The segment was removed during the flush.
        if !is_marked {
            return;
        }
        inner.release_flushed();
        self.mark_changed();
    }

    /// Returns the unflushed extent that contains this byte position of the segment.
    pub(crate) fn extent_at_position(&self, base: i64, position: u64) -> Option<WalExtent> {
        self.inner
            .tail
            .borrow()
            .unflushed_at(base, position)
            .cloned()
    }

    /// Returns whether any unflushed extent is in a WAL file that matches `is_old`.
    pub(crate) fn has_extents_in(&self, is_old: impl Fn(&WalFile) -> bool) -> bool {
        self.inner.tail.borrow().has_unflushed_in(is_old)
    }

    /// Returns the durable, unflushed extents in WAL files that match `is_old`, grouped for
    /// relocation in pieces of about `bytes_max`.
    pub(crate) fn relocation_groups(
        &self,
        is_old: impl Fn(&WalFile) -> bool,
        bytes_max: u64,
    ) -> Vec<Vec<WalExtent>> {
        let tail = self.inner.tail.borrow();
        tail.relocation_groups(is_old, self.inner.offsets.durable(), bytes_max)
    }

    /// Returns whether the oldest unflushed data belongs to a closed segment, which can be flushed
    /// completely instead of relocated.
    pub(crate) fn has_unflushed_closed_segment(&self) -> bool {
        let first = self.inner.tail.borrow().first_unflushed_segment();
        let segments = self.inner.segments.borrow();
        first
            .and_then(|base| segments.by_base(base))
            .is_some_and(|segment| segment.closed)
    }

    /// Closes the active segment, so that the next append starts a new one.
    pub(crate) fn close_active(&self) {
        if self.inner.segments.borrow_mut().close_active() {
            self.mark_changed();
        }
    }
}

/// Retention. The new log start offset first becomes durable in the WAL; only then are segments
/// removed.
impl Log {
    /// Returns the log start offset that `retention.ms` and `retention.bytes` call for. See
    /// [`retention::retained_from`].
    pub(crate) fn retained_from(&self, now_ms: Option<i64>) -> i64 {
        if self.has_remote_only_records() {
            // An expired local segment says nothing about the remote ones before it.
            return self.log_start();
        }

        let inner = &self.inner;
        let committed = mutant::mutate(
            Mutant::RetentionPassesHighWatermark,
            self.committed_end(),
            |_| inner.offsets.durable(),
        );
        let segments = inner.segments.borrow();
        let config = inner.config.borrow();
        retention::retained_from(&segments, &inner.offsets, committed, &config, now_ms)
    }

    /// Advances the log start offset to `offset` on behalf of retention, and logs the deletion.
    /// `limit` names the topic configuration that calls for it.
    ///
    /// # Errors
    /// Fails like [`Log::advance_log_start`].
    pub fn expire_before(&self, offset: i64, limit: &'static str) -> Result<(), StorageError> {
        let from = self.log_start();
        self.advance_log_start(offset)?;

        // The target is that of state changes, whose rate is limited.
        let to = self.log_start();
        if to > from {
            tracing::info!(
                target: "tailwater::state",
                partition = %self.topic_partition(),
                from,
                to,
                reason = limit,
                "records deleted by retention"
            );
        }
        Ok(())
    }

    /// Returns the offset below which all records are durable and, in a replica, committed.
    pub(super) fn committed_end(&self) -> i64 {
        let durable = self.inner.offsets.durable();
        self.high_watermark().unwrap_or(durable).min(durable)
    }

    /// Returns the high watermark of a replica, or `None` if the log is not replicated.
    fn high_watermark(&self) -> Option<i64> {
        self.inner.observer.get()?.high_watermark()
    }

    /// Returns the first segment's newest timestamp if that timestamp is in the future and is the
    /// only reason why `retention.ms` does not delete the segment. Reports each segment only once.
    pub(crate) fn take_future_timestamp_warning(&self, now_ms: i64) -> Option<i64> {
        let inner = &self.inner;
        let segments = inner.segments.borrow();
        let config = inner.config.borrow();
        let first = segments.first()?;
        let is_blocked = retention::is_blocked_by_future_timestamp(first, &config, now_ms);
        if is_blocked && inner.cleaner.take_future_warning(first.base) {
            return Some(first.newest_ms());
        }
        None
    }

    /// Removes the segments that are entirely below the durable local log start offset and have no
    /// writes in flight. Returns them so that the caller can delete their files.
    pub(crate) fn trim(&self) -> Vec<Segment> {
        let inner = &self.inner;
        let offsets = &inner.offsets;
        let log_start = mutant::mutate(
            Mutant::TrimmedBeforeLogStartDurable,
            offsets.durable_start(),
            |_| offsets.start(),
        );
        let log_start = mutant::mutate(Mutant::TrimmedOneTooFar, log_start, |start| start + 1);

        // With tiered storage, segments that have a remote copy can go earlier.
        let log_start = log_start.max(self.durable_offloaded_end());

        let mut segments = inner.segments.borrow_mut();
        let removed = segments.remove_below(log_start.min(offsets.durable()), offsets.end());
        if removed.is_empty() {
            return removed;
        }

        // Drop the rest of the log's state for the removed segments.
        let kept_from = segments.first().map_or(i64::MAX, |first| first.base);
        drop(segments);
        let bytes = inner.tail.borrow_mut().drop_below(kept_from);
        inner.txn_index.remove_below(kept_from);
        inner.flush.release(bytes);
        // Extents count as flushed only in order. Later ones that were written directly to their
        // segment file may only have been waiting for the removed segments.
        inner.release_flushed();
        self.mark_changed();
        self.erase_below(kept_from.min(offsets.end()));
        removed
    }

    /// Schedules the erasure of the WAL's copies of deleted records below `end_offset`.
    pub(super) fn erase_below(&self, end_offset: i64) {
        if let Ok(shared) = self.shared() {
            record_deletion(&shared, self.inner.tp, end_offset);
        }
    }

    /// Returns the segments that have data in their files, but are not complete.
    pub(crate) fn partly_flushed_segments(&self) -> Vec<SegmentName> {
        let segments = self.inner.segments.borrow();
        let is_partial = |segment: &&Segment| segment.durable_len > 0 && !segment.is_complete();
        segments
            .iter()
            .filter(is_partial)
            .map(Segment::name)
            .collect()
    }
}

/// Compaction.
impl Log {
    /// Returns the compaction settings, or `None` if the log is not compacted or cannot be.
    pub(crate) fn compaction(&self) -> Option<Compaction> {
        // Besides damage and pauses, records that exist only in remote storage rule compaction out,
        // because it sees only the local segments.
        let cleaner = &self.inner.cleaner;
        if !self.inner.health.is_available()
            || self.is_moving()
            || cleaner.is_uncleanable()
            || cleaner.pauses.get() > 0
            || self.has_remote_only_records()
        {
            return None;
        }
        self.inner.config.borrow().compact.clone()
    }

    /// Keeps compaction passes from starting until the returned guard is dropped. A pass that is
    /// running continues.
    pub fn pause_compaction(&self) -> CompactionPause {
        self.inner.cleaner.pauses.update(|pauses| pauses + 1);
        CompactionPause(self.clone())
    }

    /// Returns the first dirty offset, at which the next offset map starts.
    pub(crate) fn first_dirty(&self) -> i64 {
        self.inner.cleaner.first_dirty(&self.inner.offsets)
    }

    /// Returns the offset below which compaction, including an interrupted one, may have removed
    /// records.
    pub fn cleaned_end(&self) -> i64 {
        let inner = &self.inner;
        inner
            .cleaner
            .cleaned_end(&inner.segments.borrow(), inner.offsets.end())
    }

    /// Returns the offset below which compaction may run: all records below it are committed, and
    /// no transaction is open there.
    pub(super) fn cleanable_end(&self) -> i64 {
        let committed = self.committed_end();
        let observer = self.inner.observer.get();
        observer.map_or(committed, |observer| observer.stable_end().min(committed))
    }

    /// Returns the last offset of each known producer's last batch, by producer ID. Compaction
    /// retains these batches, or with `None` the batches of all producers. See
    /// [`LogObserver::last_batches`](super::LogObserver::last_batches).
    pub(crate) fn last_batches(&self) -> Option<LastBatches> {
        self.inner.observer.get()?.last_batches()
    }

    /// Returns whether every replica has all committed records. True if the log has no observer.
    /// See [`LogObserver::is_fully_replicated`](super::LogObserver::is_fully_replicated).
    pub(crate) fn is_fully_replicated(&self) -> bool {
        let observer = self.inner.observer.get();
        observer.is_none_or(|observer| observer.is_fully_replicated())
    }

    /// Records that compaction has processed all records below `upto`.
    pub(crate) fn set_cleaned(&self, upto: i64) {
        self.inner.cleaner.advance(upto);
        self.mark_changed();
    }

    /// Returns `segment.bytes`.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.inner.config.borrow().segment_bytes
    }

    /// Excludes the log from compaction until the next restart, because a segment is corrupt.
    pub(crate) fn mark_uncleanable(&self) {
        self.inner.cleaner.mark_uncleanable();
    }

    /// Returns whether the log still needs a *sweep*, which deletes the files that belong to no
    /// segment. A compaction or truncation can leave such files, so this also applies if compaction
    /// has since been disabled.
    pub(crate) fn wants_sweep(&self) -> bool {
        let inner = &self.inner;
        inner
            .cleaner
            .needs_sweep(&inner.config.borrow(), self.timeline())
            && inner.health.is_available()
            && !self.is_moving()
    }

    /// Marks the log as swept. Returns `true` on the first call only.
    pub(crate) fn mark_swept(&self) -> bool {
        self.inner.cleaner.mark_swept()
    }

    /// Returns the names of the segments that have durable data in a file.
    pub(crate) fn names_with_file(&self) -> Vec<SegmentName> {
        let segments = self.inner.segments.borrow();
        let with_file = segments.iter().filter(|segment| segment.durable_len > 0);
        with_file.map(Segment::name).collect()
    }

    pub(crate) fn has_segment(&self, name: SegmentName) -> bool {
        self.inner.segments.borrow().by_name(name).is_some()
    }

    /// Returns whether a segment that is created later could have this name. A new segment has
    /// never been compacted (version 0), belongs to the current timeline (truncation count), and
    /// starts at or after the log end offset.
    pub(crate) fn may_create(&self, name: SegmentName) -> bool {
        name.version == 0
            && name.timeline == self.timeline()
            && name.base >= self.inner.offsets.end()
    }

    /// Returns the compaction backlog, or `None` if there is nothing to compact.
    pub(crate) fn dirty_stats(&self, now_ms: Option<i64>) -> Option<DirtyStats> {
        let compaction = self.compaction()?;
        let end = self.cleanable_end();
        let segments = self.inner.segments.borrow();
        let offsets = &self.inner.offsets;
        self.inner
            .cleaner
            .dirty_stats(&segments, offsets, end, &compaction, now_ms)
    }

    /// Returns the segments that may be compacted now, starting with the log's first segment.
    pub(crate) fn clean_sources(&self, now_ms: Option<i64>) -> Vec<CleanSource> {
        let Some(compaction) = self.compaction() else {
            return Vec::new();
        };
        let end = self.cleanable_end();
        let segments = self.inner.segments.borrow();
        let offsets = &self.inner.offsets;
        self.inner
            .cleaner
            .sources(&segments, offsets, end, &compaction, now_ms)
    }

    /// Replaces `sources` with `new`, their compacted version, whose file must be durable. With
    /// `None`, only removes them. Returns the obsolete files, or `None` if the log changed
    /// concurrently and nothing was replaced.
    pub(crate) fn replace(
        &self,
        sources: &[CleanSource],
        new: Option<Segment>,
    ) -> Option<Vec<ObsoleteSegment>> {
        let inner = &self.inner;
        if !inner.health.is_available() {
            return None;
        }
        let names = sources.iter().map(|source| source.name);
        let (replaced, obsolete) = inner.segments.borrow_mut().replace(names, new)?;

        // Drop the cached batches of the replaced segments, because their byte positions differ in
        // the new segment.
        let unflushed = inner.tail.borrow_mut().drop_below(replaced.end);
        if !mutant::is_injected(Mutant::ActiveSegmentCleaned) {
            assert_eq!(unflushed, 0, "only fully flushed segments are compacted");
        }
        self.erase_below(replaced.end);
        inner.txn_index.remove_compacted(replaced);
        inner.cleaner.mark_compacted();
        self.mark_changed();
        Some(obsolete)
    }
}

/// Checkpoints.
impl Log {
    /// Marks the log for inclusion in the next checkpoint.
    pub(crate) fn mark_changed(&self) {
        self.inner.mark_changed();
    }

    pub(crate) fn clear_changed(&self) {
        self.inner.changed.set(false);
    }

    /// See [`LogObserver::prepare_checkpoint`](super::LogObserver::prepare_checkpoint).
    pub(crate) fn prepare_checkpoint(&self) -> usize {
        let observer = self.inner.observer.get();
        observer.map_or(0, |observer| observer.prepare_checkpoint())
    }

    /// Adds the log's [entry](Self::checkpoint_entry) to a checkpoint, with its producer state in
    /// pieces if the observer has them.
    pub(crate) fn add_to_checkpoint(&self, record: &mut CheckpointRecord, scope: CheckpointScope) {
        let observer = self.inner.observer.get();
        let Some(pieces) = observer.and_then(|observer| observer.producer_pieces(scope)) else {
            return record.partitions.push(self.checkpoint_entry());
        };

        let entry = self.checkpoint_entry_with(RecoveredProducers {
            snapshot: Some((self.inner.offsets.end(), Bytes::new())),
            batches: Vec::new(),
        });
        record
            .producer_pieces
            .insert(record.partitions.len(), pieces);
        record.partitions.push(entry);
    }

    /// Returns the log's current checkpoint entry. All appended data must be durable before the
    /// entry is written, because the entry holds the producer state as of the log end offset.
    pub(crate) fn checkpoint_entry(&self) -> LogCheckpoint {
        let inner = &self.inner;
        self.checkpoint_entry_with(inner.observer.producer_state(inner.offsets.end()))
    }

    fn checkpoint_entry_with(&self, producers: RecoveredProducers) -> LogCheckpoint {
        let inner = &self.inner;
        if let Some(high_watermark) = self.high_watermark() {
            inner.offsets.record_high_watermark(high_watermark);
            // The high watermark can still advance without another change to the log, so include
            // the log in the next checkpoint too.
            if high_watermark < inner.offsets.end() {
                self.mark_changed();
            }
        }

        let segments = inner.segments.borrow();
        let offsets = &inner.offsets;
        // The unflushed tail starts with the first unflushed extent. If every extent is flushed, it
        // starts at the durable offset: data above that offset is not in a WAL batch yet.
        let mut first_unflushed = inner
            .tail
            .borrow()
            .unflushed()
            .next()
            .map(|extent| extent.span.base);
        if mutant::is_injected(Mutant::CheckpointPassesTail) {
            first_unflushed = None;
        }
        let tail_offset = first_unflushed.unwrap_or(offsets.durable());

        let log_start = mutant::mutate(Mutant::LogStartLostAtCheckpoint, offsets.start(), |_| {
            segments.first().map_or(0, |first| first.base)
        });

        let entry = LogCheckpoint {
            tp: inner.tp,
            dropped: inner.health.is_dropped(),
            log_start,
            tail_offset,
            end: offsets.end(),
            high_watermark: offsets.high_watermark(),
            segments: segments.iter().map(SegmentMetadata::of).collect(),
            epochs: inner.epochs.to_vec(),
            producers,
            aborted: inner.txn_index.snapshot(),
            corruption: inner.health.check_online().err(),
            cleaned_upto: inner.cleaner.cleaned_upto(),
            has_gaps: inner.cleaner.has_gaps(),
            gaps_upto: offsets.gaps_upto(),
            timeline: offsets.timeline(),
            remote: self.remote_checkpoint(),
            earlier_timelines: inner.tail.borrow().unflushed_before(offsets.timeline()),
        };

        // A corrupt log's offsets may contradict each other, which the decoder would reject.
        match entry.corruption {
            None => entry,
            Some(_) => entry.normalized(),
        }
    }
}
