//! The list of a log's segments: rolling, lookup by offset, and the changes that retention,
//! compaction and truncation make. This module does no I/O.
//!
//! An append is assigned its position in a segment at once, but reaches the file later, from the
//! write-ahead log. A segment's `len` therefore counts all appended bytes, and its `durable_len`
//! only those that are *flushed*: written to the file and fsynced. A segment is *complete* once it
//! is closed and entirely durable in its file.

use std::collections::VecDeque;
use std::ops::Range;

use crate::config::LogConfig;
use crate::deque::push_minimal_growth;
use crate::segment::{Lease, Segment, SegmentName};

/// Maximum segment size, because the index stores positions in 32 bits.
const SEGMENT_BYTES_MAX: u64 = u32::MAX as u64;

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

/// A segment with its end offset, which the segment itself does not store.
pub(super) struct BoundedSegment<'a> {
    /// The segment.
    pub(super) segment: &'a Segment,
    /// The base offset of the next segment, or the log end offset for the last one.
    pub(super) end: i64,
}

/// The segments on both sides of an offset.
pub(super) struct Floor<'a> {
    /// The last segment that starts at or below the offset.
    pub(super) segment: Option<&'a Segment>,
    /// The base offset of the first segment that starts above the offset.
    pub(super) next_base: Option<i64>,
}

/// The place of an appended batch.
pub(super) struct BatchPlacement {
    /// The base offset of the batch's segment.
    pub(super) segment_base: i64,
    /// The batch's byte position in that segment.
    pub(super) position: u64,
}

/// The segments of a log, oldest first. A segment ends where the next one starts, and the last one
/// (the active segment) at the log end offset.
///
/// Invariants: segments are sorted by base offset; only the last one may be open; no segment has
/// more durable bytes than appended bytes.
pub(super) struct SegmentList {
    segments: VecDeque<Segment>,
}

impl FromIterator<Segment> for SegmentList {
    fn from_iter<I: IntoIterator<Item = Segment>>(segments: I) -> Self {
        Self {
            segments: segments.into_iter().collect(),
        }
    }
}

impl SegmentList {
    pub(super) fn len(&self) -> usize {
        self.segments.len()
    }

    pub(super) fn first(&self) -> Option<&Segment> {
        self.segments.front()
    }

    #[inline]
    pub(super) fn active(&self) -> Option<&Segment> {
        self.segments.back()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Segment> {
        self.segments.iter()
    }

    /// Iterates over the segments, each with its end offset.
    pub(super) fn with_ends(&self, log_end: i64) -> impl Iterator<Item = BoundedSegment<'_>> {
        let ends = self.iter().skip(1).map(|next| next.base);
        self.iter()
            .zip(ends.chain([log_end]))
            .map(|(segment, end)| BoundedSegment { segment, end })
    }

    /// Iterates over the closed segments, except the last segment, that end at or below `upto`,
    /// each with its end offset.
    pub(super) fn closed_below(&self, upto: i64) -> impl Iterator<Item = BoundedSegment<'_>> {
        let ends = self.iter().skip(1).map(|next| next.base);
        self.iter()
            .zip(ends)
            .take_while(move |(segment, end)| segment.closed && *end <= upto)
            .map(|(segment, end)| BoundedSegment { segment, end })
    }

    /// Returns the total size in bytes, including unflushed data.
    pub(super) fn bytes(&self) -> u64 {
        self.iter().map(|segment| segment.len).sum()
    }

    /// Returns the number of segments with a base offset below `offset`.
    fn count_below(&self, offset: i64) -> usize {
        self.segments
            .partition_point(|segment| segment.base < offset)
    }

    /// Returns the segment with this base offset.
    pub(super) fn by_base(&self, base: i64) -> Option<&Segment> {
        let index = self.count_below(base);
        self.segments.get(index).filter(|found| found.base == base)
    }

    /// Returns the base offset of the segment that follows the one with this base offset.
    pub(super) fn next_base(&self, base: i64) -> Option<i64> {
        let next = self.segments.get(self.count_below(base) + 1)?;
        Some(next.base)
    }

    pub(super) fn by_name(&self, name: SegmentName) -> Option<&Segment> {
        let segment = self.by_base(name.base)?;
        (segment.name() == name).then_some(segment)
    }

    /// Finds the segments on both sides of `offset`.
    pub(super) fn floor(&self, offset: i64) -> Floor<'_> {
        let after = self
            .segments
            .partition_point(|segment| segment.base <= offset);
        let floor = after
            .checked_sub(1)
            .and_then(|index| self.segments.get(index));
        Floor {
            segment: floor,
            next_base: self.segments.get(after).map(|next| next.base),
        }
    }

    /// Returns whether a batch of `len` bytes that ends at offset `end` needs a new segment.
    #[inline]
    pub(super) fn must_roll(&self, config: &LogConfig, end: i64, len: u64, now_ms: i64) -> bool {
        let Some(active) = self.active() else {
            return true;
        };
        if active.closed {
            return true;
        }
        if active.len == 0 {
            return false;
        }

        // The active segment cannot be compacted, so roll it no later than `max.compaction.lag.ms`
        // after its creation.
        let lag_max_ms = config.compact.as_ref().map(|compact| compact.lag_max_ms);
        let segment_ms = lag_max_ms.map_or(config.segment_ms, |lag| lag.min(config.segment_ms));
        let is_full = active.len + len > config.segment_bytes.min(SEGMENT_BYTES_MAX);
        let is_old = now_ms.saturating_sub(active.created_ms) >= segment_ms;
        let overflows_relative_offset = end - 1 - active.base > i64::from(i32::MAX);
        is_full || is_old || overflows_relative_offset
    }

    /// Closes the active segment and makes `new` the active one.
    pub(super) fn roll(&mut self, new: Segment) {
        if let Some(active) = self.segments.back_mut() {
            active.closed = true;
        }
        push_minimal_growth(&mut self.segments, new);
    }

    /// Adds a batch of `len` bytes to the active segment, which must exist. Returns the segment's
    /// base offset and the batch's byte position in it.
    #[inline]
    pub(super) fn append(
        &mut self,
        base_offset: i64,
        len: u64,
        max_timestamp: i64,
        now_ms: i64,
    ) -> BatchPlacement {
        let segment = self.segments.back_mut().expect("an active segment exists");
        let position = segment.len;
        segment.len += len;
        segment.max_timestamp = segment.max_timestamp.max(max_timestamp);
        segment.modified_ms = now_ms;
        if let Some(index) = &segment.index {
            let relative = base_offset - segment.base;
            index.borrow_mut().note(relative, position, max_timestamp);
        }
        BatchPlacement {
            segment_base: segment.base,
            position,
        }
    }

    /// Sets [`Segment::stable_end`] of the active segment, if that segment starts at `base`.
    pub(super) fn set_stable_end(&mut self, base: i64, stable_end: i64) {
        if let Some(active) = self.segments.back_mut().filter(|last| last.base == base) {
            active.stable_end = stable_end;
        }
    }

    /// Closes the active segment. Returns `false` if there is none or it is empty.
    pub(super) fn close_active(&mut self) -> bool {
        let Some(active) = self.segments.back_mut().filter(|active| active.len > 0) else {
            return false;
        };
        active.closed = true;
        true
    }

    /// Records that `bytes` of the segment at `base` are durable in its file. Returns `false` if
    /// the segment has been removed.
    pub(super) fn mark_flushed(&mut self, base: i64, bytes: Range<u64>) -> bool {
        let index = self.count_below(base);
        let Some(segment) = self
            .segments
            .get_mut(index)
            .filter(|found| found.base == base)
        else {
            return false;
        };

        assert_eq!(
            segment.durable_len, bytes.start,
            "a segment has only one writer at a time"
        );
        segment.durable_len = bytes.end;

        // A complete segment has its index in a file, so free the one in memory.
        if segment.is_complete() {
            segment.index = None;
        }
        true
    }

    /// Removes and returns the segments that end at or below `upto`.
    pub(super) fn remove_below(&mut self, upto: i64, log_end: i64) -> Vec<Segment> {
        let expired = self.with_ends(log_end).take_while(|next| next.end <= upto);
        let count = expired.count();
        self.segments.drain(..count).collect()
    }

    /// Replaces the consecutive segments `old` with `new`, their compacted version. Returns the
    /// offset range that they covered (up to `i64::MAX` if no segment follows) and their files, or
    /// `None` without a change if `old` is empty or no longer matches the list.
    pub(super) fn replace(
        &mut self,
        old: impl ExactSizeIterator<Item = SegmentName>,
        new: Option<Segment>,
    ) -> Option<(Range<i64>, Vec<ObsoleteSegment>)> {
        let mut old = old.peekable();
        let first_base = old.peek()?.base;
        let begin = self.count_below(first_base);
        let end = begin + old.len();
        let current = self.iter().take(end).skip(begin).map(Segment::name);
        if !current.eq(old) {
            return None;
        }

        let next_base = self
            .segments
            .get(end)
            .map_or(i64::MAX, |segment| segment.base);
        let removed = self.segments.drain(begin..end);
        let obsolete = removed.map(ObsoleteSegment::from).collect();
        if let Some(new) = new {
            assert!(new.is_complete() && new.base == first_base && new.version > 0);
            self.segments.insert(begin, new);
        }
        Some((first_base..next_base, obsolete))
    }

    /// Replaces the segments that start at or above `base` with `prefix`, the surviving part of the
    /// first such segment. Returns the replaced files.
    pub(super) fn truncate(&mut self, base: i64, prefix: Option<Segment>) -> Vec<ObsoleteSegment> {
        let removed = self.segments.drain(self.count_below(base)..);
        let obsolete = removed.map(ObsoleteSegment::from).collect();
        self.segments.extend(prefix);
        obsolete
    }

    /// Keeps the first `len` bytes of the segment at `base`, and removes the segments after it. The
    /// segment stays open unless that would overwrite durable bytes of its file. If `len` is 0, it
    /// is removed too. Returns the files of the removed segments.
    pub(super) fn shorten(&mut self, base: i64, len: u64) -> Vec<ObsoleteSegment> {
        let mut kept = self.count_below(base);
        if len > 0 {
            kept += 1;
        }
        let removed = self.segments.drain(kept..);
        let with_file = removed.filter(|segment| segment.durable_len > 0);
        let obsolete = with_file.map(ObsoleteSegment::from).collect();

        // Cut the last remaining segment. If the cut is within the bytes in its file, close it, so
        // that new records go to a new file.
        if len > 0
            && let Some(last) = self.segments.back_mut()
        {
            assert!(last.base == base && len <= last.len && last.version == 0);
            last.len = len;
            last.closed = len <= last.durable_len;
            if last.closed {
                last.durable_len = len;
                last.index = None;
            } else if let Some(index) = &last.index {
                index.borrow_mut().truncate(len);
            }
        }
        obsolete
    }

    pub(super) fn check_invariants(&self) {
        assert!(
            self.iter().is_sorted_by_key(|segment| segment.base),
            "segments must be sorted by base offset"
        );
        assert!(
            self.segments
                .iter()
                .rev()
                .skip(1)
                .all(|segment| segment.closed),
            "only the last segment may be open"
        );
        for segment in &self.segments {
            assert!(segment.durable_len <= segment.len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Timeline;

    /// Returns segments of 100 bytes at the given base offsets.
    fn list(bases: &[i64]) -> SegmentList {
        let mut list = SegmentList::from_iter([]);
        for base in bases {
            list.roll(Segment::new(*base, Timeline::FIRST, 0));
            list.append(*base, 100, 0, 0);
        }
        list.check_invariants();
        list
    }

    fn bases(list: &SegmentList) -> Vec<i64> {
        list.iter().map(|segment| segment.base).collect()
    }

    #[test]
    fn removes_only_segments_entirely_below_offset() {
        let mut list = list(&[0, 10, 20]);
        assert_eq!(list.remove_below(19, 30).len(), 1);
        assert_eq!(bases(&list), [10, 20]);
        assert_eq!(list.remove_below(30, 30).len(), 2);
    }

    #[test]
    fn replaces_segments_only_if_all_are_still_listed() {
        let mut list = list(&[0, 10, 20, 30]);
        let names: Vec<_> = list.iter().map(Segment::name).collect();
        list.remove_below(10, 40);
        assert!(list.replace(names[..2].iter().copied(), None).is_none());
        assert_eq!(bases(&list), [10, 20, 30]);
        let (range, obsolete) = list.replace(names[1..3].iter().copied(), None).unwrap();
        assert_eq!((range, obsolete.len()), (10..30, 2));
        assert_eq!(bases(&list), [30]);
    }
}
