//! Tracks how far one log has been compacted, and selects the segments to compact next. This module
//! does no I/O.
//!
//! The *cleaner*, which is the shard's compaction task, asks [`CleanerState::dirty_stats`] whether
//! a log is due, and [`CleanerState::sources`] which segments to rewrite. As in Kafka, records are
//! *dirty* until a compaction has processed them.
//!
//! A segment is eligible only if it is closed, is not the last, and is *fully flushed*: all its
//! records have been copied from the write-ahead log (WAL) to its file. Compaction therefore never
//! touches the active segment or data that depends on the WAL.
//!
//! A crash can leave *orphans*, files that belong to no segment. If [`CleanerState::needs_sweep`]
//! says that the log may have some, the cleaner deletes them in one *sweep* per broker run.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::Cell;

use tailwater_shards::mutant::{self, Mutant};

use super::offsets::LogOffsets;
use super::segments::{BoundedSegment, SegmentList};
use crate::config::{Compaction, LogConfig};
use crate::ids::Timeline;
use crate::segment::{Lease, Segment, SegmentName};

/// A log's compaction backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DirtyStats {
    /// Bytes not yet compacted, in millionths of all cleanable bytes.
    pub(crate) ratio: u32,
    /// Whether the dirty ratio or `max.compaction.lag.ms` calls for compaction now.
    pub(crate) due: bool,
}

/// An input segment of a compaction. Its file is not deleted while this value exists.
#[derive(Debug, Clone)]
pub(crate) struct CleanSource {
    pub(crate) name: SegmentName,
    pub(crate) _lease: Lease,
    pub(crate) len: u64,
    /// Base offset of the next segment.
    pub(crate) end: i64,
    pub(crate) created_ms: i64,
    pub(crate) modified_ms: i64,
}

impl CleanSource {
    pub(super) fn new(segment: &Segment, end: i64) -> Self {
        Self {
            name: segment.name(),
            _lease: segment.lease.clone(),
            len: segment.durable_len,
            end,
            created_ms: segment.created_ms,
            modified_ms: segment.modified_ms,
        }
    }
}

/// The progress of compaction and retention in one log. Checkpoints persist `cleaned_upto` and
/// `has_gaps`; the other fields last for one broker run.
///
/// Invariant: compaction has only processed durable records.
pub(super) struct CleanerState {
    cleaned_upto: Cell<i64>,
    has_gaps: Cell<bool>,
    /// Whether this or an earlier broker run is known to have compacted the log, or to have written
    /// large appends directly to its segment files. A crash during either can leave orphans.
    may_have_orphans: Cell<bool>,
    /// Whether the sweep for orphan files has run.
    swept: Cell<bool>,
    /// Whether compaction skips this log because a segment is corrupt.
    uncleanable: Cell<bool>,
    /// The number of guards that keep compaction passes from starting.
    pub(super) pauses: Cell<u32>,
    /// Base offset of the last segment for which a warning was logged that a future timestamp
    /// blocks retention.
    future_warning_segment: Cell<i64>,
}

impl CleanerState {
    pub(super) fn new(cleaned_upto: i64, has_gaps: bool) -> Self {
        Self {
            cleaned_upto: Cell::new(cleaned_upto),
            has_gaps: Cell::new(has_gaps),
            may_have_orphans: Cell::new(false),
            swept: Cell::new(false),
            uncleanable: Cell::new(false),
            pauses: Cell::new(0),
            future_warning_segment: Cell::new(-1),
        }
    }

    /// Returns the offset below which compaction has processed all records.
    pub(super) fn cleaned_upto(&self) -> i64 {
        self.cleaned_upto.get()
    }

    /// Returns whether compaction has removed records. Only then may offsets be missing at the end
    /// of a segment.
    pub(super) fn has_gaps(&self) -> bool {
        self.has_gaps.get()
    }

    pub(super) fn is_uncleanable(&self) -> bool {
        self.uncleanable.get()
    }

    /// Returns the first dirty offset, at which the next offset map starts.
    pub(super) fn first_dirty(&self, offsets: &LogOffsets) -> i64 {
        self.cleaned_upto().max(offsets.start())
    }

    /// Returns the offset below which compaction, including an interrupted one, may have removed
    /// records.
    pub(super) fn cleaned_end(&self, segments: &SegmentList, log_end: i64) -> i64 {
        // A segment's version counts its compactions.
        let cleaned = segments
            .with_ends(log_end)
            .filter(|bounded| bounded.segment.version > 0);
        let ends = cleaned.map(|bounded| bounded.end);
        ends.max().unwrap_or(0).max(self.cleaned_upto())
    }

    /// Records that compaction has processed all records below `upto`.
    pub(super) fn advance(&self, upto: i64) {
        self.cleaned_upto.update(|before| before.max(upto));
    }

    /// Records that a truncation removed the records at and above `offset`.
    pub(super) fn truncate_to(&self, offset: i64) {
        self.cleaned_upto.update(|before| before.min(offset));
    }

    /// Records that compaction has replaced segments.
    pub(super) fn mark_compacted(&self) {
        self.has_gaps.set(true);
    }

    pub(super) fn mark_uncleanable(&self) {
        self.uncleanable.set(true);
    }

    /// Records that the configuration `previous` was replaced, so that a sweep still runs if it
    /// enabled compaction.
    pub(super) fn config_replaced(&self, previous: &LogConfig) {
        let compacted = self.has_gaps() || previous.compact.is_some();
        self.may_have_orphans.update(|before| before || compacted);
    }

    /// Returns whether a compaction, truncation or large append may have left orphan files that no
    /// sweep has removed yet.
    pub(super) fn needs_sweep(&self, config: &LogConfig, timeline: Timeline) -> bool {
        // A timeline (truncation count) above the first means that the log has been truncated.
        let was_truncated = timeline > Timeline::FIRST;
        let may_have_orphans =
            config.compact.is_some() || self.may_have_orphans.get() || was_truncated;

        // The files of a corrupt log are left alone: an orphan may hold its missing records.
        may_have_orphans && !self.swept.get() && !self.is_uncleanable()
    }

    /// Requests a sweep, because an earlier process may have left a segment file whose records were
    /// never committed.
    pub(super) fn expect_orphans(&self) {
        self.may_have_orphans.set(true);
    }

    /// Marks the log as swept. Returns `true` on the first call only.
    pub(super) fn mark_swept(&self) -> bool {
        !self.swept.replace(true)
    }

    /// Records a warning that a future timestamp blocks retention of the segment at `base`. Returns
    /// `false` if the previous warning was for the same segment.
    pub(super) fn take_future_warning(&self, base: i64) -> bool {
        self.future_warning_segment.replace(base) != base
    }

    /// Computes the dirty ratio of the segments below `cleanable_end` like Kafka's
    /// `LogCleanerManager`. Returns `None` if there is nothing to compact.
    pub(super) fn dirty_stats(
        &self,
        segments: &SegmentList,
        offsets: &LogOffsets,
        cleanable_end: i64,
        compaction: &Compaction,
        now_ms: Option<i64>,
    ) -> Option<DirtyStats> {
        let first_dirty = self.first_dirty(offsets);

        // Add up the bytes that are already compacted, and the dirty bytes that are old enough.
        let mut clean_bytes = 0;
        let mut dirty_bytes = 0;
        let mut overdue = false;
        for BoundedSegment { segment, end } in segments.closed_below(cleanable_end) {
            if end <= first_dirty {
                clean_bytes += segment.len;
                continue;
            }
            if is_young(segment, compaction, now_ms) {
                break;
            }
            dirty_bytes += segment.len;
            let age_ms = now_ms.map(|now_ms| now_ms.saturating_sub(segment.created_ms));
            overdue |= age_ms > Some(compaction.lag_max_ms);
        }

        if dirty_bytes == 0 {
            return None;
        }
        let ratio = u128::from(dirty_bytes) * 1_000_000 / u128::from(clean_bytes + dirty_bytes);
        let ratio = u32::try_from(ratio).expect("ratio is at most one million");
        Some(DirtyStats {
            ratio,
            due: overdue || ratio > compaction.dirty_ratio_min,
        })
    }

    /// Returns the segments below `cleanable_end` that may be compacted now, starting with the
    /// log's first segment.
    pub(super) fn sources(
        &self,
        segments: &SegmentList,
        offsets: &LogOffsets,
        cleanable_end: i64,
        compaction: &Compaction,
        now_ms: Option<i64>,
    ) -> Vec<CleanSource> {
        let first_dirty = self.first_dirty(offsets);

        // Stop at the first segment that is not fully flushed, or that is dirty and too young.
        let mut sources: Vec<CleanSource> = segments
            .closed_below(cleanable_end)
            .take_while(|BoundedSegment { segment, end }| {
                let young = is_young(segment, compaction, now_ms);
                let is_dirty = *end > first_dirty;
                segment.is_complete() && !(is_dirty && young)
            })
            .map(|BoundedSegment { segment, end }| CleanSource::new(segment, end))
            .collect();

        if mutant::is_injected(Mutant::ActiveSegmentCleaned)
            && let Some(active) = segments.active()
            && sources.len() + 1 == segments.len()
        {
            sources.push(CleanSource::new(active, offsets.durable()));
        }
        sources
    }

    /// Asserts the invariant, given the log's durable offset.
    pub(super) fn check_invariants(&self, durable: i64) {
        assert!(
            (0..=durable).contains(&self.cleaned_upto()),
            "only durable records are compacted"
        );
    }
}

/// Returns whether the segment is too young to compact under `min.compaction.lag.ms`.
fn is_young(segment: &Segment, compaction: &Compaction, now_ms: Option<i64>) -> bool {
    // While the time is unknown, any segment may be young.
    let age_ms = now_ms.map_or(0, |now_ms| now_ms.saturating_sub(segment.newest_ms()));
    compaction.lag_min_ms > 0 && age_ms < compaction.lag_min_ms
}
