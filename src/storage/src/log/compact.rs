//! Selects a log's segments for compaction and swaps in the compacted result.
//!
//! Only closed, fully flushed segments other than the last are eligible, so compaction never touches the active segment
//! or data that depends on the WAL. This module deletes nothing: the files returned by [`Log::replace`] may be deleted
//! once a checkpoint without them is durable.

use tailwater_shards::mutant::{self, Mutant};

use super::{Log, LogState};
use crate::config::Compaction;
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

/// A segment file that its log no longer references and that awaits deletion.
#[derive(Debug)]
pub(crate) struct ObsoleteSegment {
    pub(crate) name: SegmentName,
    pub(crate) lease: Lease,
}

impl From<Segment> for ObsoleteSegment {
    fn from(segment: Segment) -> Self {
        Self {
            name: segment.name(),
            lease: segment.lease,
        }
    }
}

/// Iterates over the closed segments, except the last segment, that end at or below `durable`, each with its end
/// offset.
fn closed(state: &LogState, durable: i64) -> impl Iterator<Item = (&Segment, i64)> {
    let ends = state.segments.iter().skip(1).map(|next| next.base);
    state
        .segments
        .iter()
        .zip(ends)
        .take_while(move |(segment, end)| segment.closed && *end <= durable)
}

impl Log {
    /// Returns the compaction settings, or `None` if the log is not compacted or cannot be.
    pub(crate) fn compaction(&self) -> Option<Compaction> {
        if self.is_dropped() || self.health().is_err() || self.inner.uncleanable.get() {
            return None;
        }
        self.inner.config.borrow().compact.clone()
    }

    /// Returns the first dirty offset, at which the next offset map starts.
    pub(crate) fn first_dirty(&self) -> i64 {
        self.inner
            .cleaned_upto
            .get()
            .max(self.inner.log_start.get())
    }

    /// Returns the offset below which compaction, including an interrupted one, may have removed records.
    pub fn cleaned_end(&self) -> i64 {
        let state = self.inner.state.borrow();
        let bases = state.segments.iter().skip(1).map(|next| next.base);
        let ends = bases.chain([self.inner.appended.get()]);
        let cleaned = state.segments.iter().zip(ends);
        let cleaned = cleaned.filter(|(segment, _)| segment.version > 0);
        let ends = cleaned.map(|(_, end)| end);
        ends.max().unwrap_or(0).max(self.inner.cleaned_upto.get())
    }

    /// Records that compaction has processed all records below `upto`.
    pub(crate) fn set_cleaned(&self, upto: i64) {
        let before = self.inner.cleaned_upto.get();
        self.inner.cleaned_upto.set(before.max(upto));
        self.mark_changed();
    }

    /// Returns `segment.bytes`.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.inner.config.borrow().segment_bytes
    }

    /// Excludes the log from compaction until the next restart, because a segment is corrupt.
    pub(crate) fn mark_uncleanable(&self) {
        self.inner.uncleanable.set(true);
    }

    /// Returns whether the log still needs a sweep for orphan files left by a compaction or truncation. This also
    /// applies if compaction has since been disabled.
    pub(crate) fn wants_sweep(&self) -> bool {
        let compacts = self.inner.config.borrow().compact.is_some();
        (compacts || self.inner.was_compacted.get() || self.timeline() > Timeline::FIRST)
            && !self.inner.swept.get()
            && !self.inner.uncleanable.get()
            && !self.is_dropped()
            && self.health().is_ok()
    }

    /// Marks the log as swept. Returns `true` on the first call only.
    pub(crate) fn take_unswept(&self) -> bool {
        !self.inner.swept.replace(true)
    }

    /// Returns the names of the segments that have durable data in a file.
    pub(crate) fn names_with_file(&self) -> Vec<SegmentName> {
        let state = self.inner.state.borrow();
        let segments = state.segments.iter();
        let with_file = segments.filter(|segment| segment.durable_len > 0);
        with_file.map(Segment::name).collect()
    }

    pub(crate) fn has_segment(&self, name: SegmentName) -> bool {
        let state = self.inner.state.borrow();
        let index = state
            .segments
            .partition_point(|segment| segment.base < name.base);
        let segment = state.segments.get(index);
        segment.is_some_and(|segment| segment.name() == name)
    }

    /// Computes the dirty ratio like Kafka's `LogCleanerManager`. Returns `None` if there is nothing to compact.
    pub(crate) fn dirty_stats(&self, now_ms: i64) -> Option<DirtyStats> {
        let compaction = self.compaction()?;
        let first_dirty = self.first_dirty();
        let cleanable_end = self.cleanable_end();
        let state = self.inner.state.borrow();
        let (mut clean, mut dirty, mut overdue) = (0, 0, false);
        for (segment, end) in closed(&state, cleanable_end) {
            if end <= first_dirty {
                clean += segment.len;
                continue;
            }
            if is_young(segment, &compaction, now_ms) {
                break;
            }
            dirty += segment.len;
            overdue |= now_ms.saturating_sub(segment.created_ms) > compaction.lag_max_ms;
        }
        if dirty == 0 {
            return None;
        }
        let ratio = u128::from(dirty) * 1_000_000 / u128::from(clean + dirty);
        let ratio = u32::try_from(ratio).expect("ratio is at most one million");
        Some(DirtyStats {
            ratio,
            due: overdue || ratio > compaction.dirty_ratio_min,
        })
    }

    /// Returns the segments that may be compacted now, starting with the log's first segment.
    pub(crate) fn clean_sources(&self, now_ms: i64) -> Vec<CleanSource> {
        let Some(compaction) = self.compaction() else {
            return Vec::new();
        };
        let first_dirty = self.first_dirty();
        let cleanable_end = self.cleanable_end();
        let state = self.inner.state.borrow();
        let mut sources: Vec<CleanSource> = closed(&state, cleanable_end)
            .take_while(|(segment, end)| {
                let young = is_young(segment, &compaction, now_ms);
                segment.is_complete() && !(*end > first_dirty && young)
            })
            .map(|(segment, end)| source(segment, end))
            .collect();
        if mutant::is(Mutant::ActiveSegmentCleaned)
            && let Some(active) = state.segments.back()
            && sources.len() + 1 == state.segments.len()
        {
            sources.push(source(active, self.inner.durable.get()));
        }
        sources
    }

    /// Replaces `sources` with `new`, their compacted version, whose file must be durable. With `None`, only removes
    /// them. Returns the obsolete files, or `None` if the log changed concurrently and nothing was replaced.
    pub(crate) fn replace(
        &self,
        sources: &[CleanSource],
        new: Option<Segment>,
    ) -> Option<Vec<ObsoleteSegment>> {
        if self.is_dropped() || self.health().is_err() {
            return None;
        }
        let mut state = self.inner.state.borrow_mut();
        let first = sources.first()?.name.base;
        let begin = state
            .segments
            .partition_point(|segment| segment.base < first);
        let end = begin + sources.len();
        let there = state.segments.iter().skip(begin).map(Segment::name);
        if !there
            .take(sources.len())
            .eq(sources.iter().map(|source| source.name))
        {
            return None;
        }
        // Drop the cached batches of the replaced segments, because their byte positions differ in the new segment.
        let kept_from = state.segments.get(end).map_or(i64::MAX, |next| next.base);
        let unflushed = state.tail.drop_below(kept_from);
        if !mutant::is(Mutant::ActiveSegmentCleaned) {
            assert_eq!(unflushed, 0, "only fully flushed segments are compacted");
        }
        let obsolete = state
            .segments
            .drain(begin..end)
            .map(ObsoleteSegment::from)
            .collect();
        self.inner.aborted.borrow_mut().forget(first..kept_from);
        self.count_aborted_trim();
        if let Some(new) = new {
            assert!(new.is_complete() && new.base == first && new.version > 0);
            state.segments.insert(begin, new);
        }
        drop(state);
        self.inner.has_gaps.set(true);
        self.mark_changed();
        Some(obsolete)
    }
}

/// Returns whether the segment is too young to compact under `min.compaction.lag.ms`.
fn is_young(segment: &Segment, compaction: &Compaction, now_ms: i64) -> bool {
    compaction.lag_min_ms > 0 && segment.newest_ms() > now_ms.saturating_sub(compaction.lag_min_ms)
}

pub(super) fn source(segment: &Segment, end: i64) -> CleanSource {
    CleanSource {
        name: segment.name(),
        _lease: segment.lease.clone(),
        len: segment.durable_len,
        end,
        created_ms: segment.created_ms,
        modified_ms: segment.modified_ms,
    }
}
