//! Tracks where a log's most recent records are. Appends go to the write-ahead log (WAL) first and
//! are copied to their segment file later, so a reader finds them in memory or in the WAL. This
//! module does no I/O.
//!
//! The tail is a list of *extents*, which are runs of the log's record batches in the WAL. An
//! extent is *flushed* (`in_segment`) once its records have been copied to their segment file. It
//! then stays in the tail only while it is cached in memory for caught-up consumers:
//!
//! ```text
//!   oldest                                                    newest
//!   | flushed, in memory | unflushed: in the WAL, perhaps in memory |
//!     dropped on eviction  read from the WAL after eviction
//! ```
//!
//! An extent's `span` has its offsets (`base..end`), its segment (`segment_base`), its byte
//! position in that segment (`position`), and the log's truncation count (`timeline`).
//!
//! *Relocation* copies unflushed extents to the newest WAL file, so that an old file can be freed.
//! An *external* extent is a large append that was written directly to the segment file. The WAL
//! holds only its batch headers and its last block.
//!
//! Invariants: extents are contiguous; flushed extents come first; every flushed extent is in
//! memory; timelines never decrease.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};

use super::shorten::TruncationPoint;
use crate::deque::PagedDeque;
use crate::ids::Timeline;
use crate::wal::file::WalFile;
use crate::wal::listener::{WalExtent, WalPosition};
use crate::wal::write_queue::LogSpan;

/// A log's most recent extents, in offset order.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    extents: PagedDeque<WalExtent>,
}

impl Tail {
    pub(crate) fn push(&mut self, extent: WalExtent) {
        if let Some(last) = self.extents.back() {
            assert_eq!(
                last.span.end, extent.span.base,
                "extents must be contiguous"
            );
        }
        self.extents.push_back(extent);
    }

    /// Returns the base offset of the first extent.
    pub(crate) fn first_offset(&self) -> Option<i64> {
        self.extents.front().map(|extent| extent.span.base)
    }

    /// Returns the end offset of the last extent.
    pub(crate) fn end_offset(&self) -> Option<i64> {
        self.extents.back().map(|extent| extent.span.end)
    }

    pub(crate) fn front(&self) -> Option<&WalExtent> {
        self.extents.front()
    }

    /// Returns the extent that contains `offset`.
    pub(crate) fn at(&self, offset: i64) -> Option<&WalExtent> {
        let index = self.index_of(offset)?;
        self.extents.get(index)
    }

    /// Returns the index of the extent that contains `offset`.
    fn index_of(&self, offset: i64) -> Option<usize> {
        let index = self
            .extents
            .partition_point(|extent| extent.span.end <= offset);
        if self.extents.get(index)?.span.base > offset {
            return None;
        }
        Some(index)
    }

    /// Iterates over the extents, starting with the one that contains `offset`.
    pub(crate) fn from(&self, offset: i64) -> impl Iterator<Item = &WalExtent> {
        let begin = self.index_of(offset).unwrap_or(self.extents.len());
        self.extents.range(begin..self.extents.len())
    }

    /// Iterates over the extents that are not completely flushed to a segment.
    pub(crate) fn unflushed(&self) -> impl DoubleEndedIterator<Item = &WalExtent> {
        let begin = self.extents.partition_point(|extent| extent.in_segment);
        self.extents.range(begin..self.extents.len())
    }

    /// Returns the unflushed extent that contains this byte position of the segment.
    pub(crate) fn unflushed_at(&self, segment: i64, position: u64) -> Option<&WalExtent> {
        let is_before = |extent: &WalExtent| {
            extent.in_segment
                || (extent.span.segment_base, extent.end_position()) <= (segment, position)
        };
        let extent = self.extents.get(self.extents.partition_point(is_before))?;
        let contains = extent.span.segment_base == segment && extent.span.position <= position;
        contains.then_some(extent)
    }

    /// Returns the base offset of the segment that the oldest unflushed extent belongs to.
    pub(crate) fn first_unflushed_segment(&self) -> Option<i64> {
        self.unflushed()
            .next()
            .map(|extent| extent.span.segment_base)
    }

    /// Returns the byte position up to which the segment's data is durable in the WAL, if it has
    /// unflushed extents below `durable_offset`.
    pub(crate) fn durable_position(&self, segment_base: i64, durable_offset: i64) -> Option<u64> {
        let mut position = None;
        for extent in self.unflushed() {
            if extent.span.end > durable_offset || extent.span.segment_base > segment_base {
                break;
            }
            if extent.span.segment_base == segment_base {
                position = Some(extent.end_position());
            }
        }
        position
    }

    /// Returns whether any unflushed extent is in a WAL file that matches `is_old`.
    pub(crate) fn has_unflushed_in(&self, is_old: impl Fn(&WalFile) -> bool) -> bool {
        if mutant::is_injected(Mutant::RelocationLost) {
            let last = self.unflushed().next_back();
            return last.is_some_and(|extent| is_old(&extent.location.file));
        }
        self.unflushed().any(|extent| is_old(&extent.location.file))
    }

    /// Returns the unflushed extents below the offset `durable` in WAL files that match `is_old`.
    /// Each group is contiguous within one segment and timeline, and is either at most `bytes_max`
    /// long or a single extent. An external extent is always alone.
    pub(crate) fn relocation_groups(
        &self,
        is_old: impl Fn(&WalFile) -> bool,
        durable: i64,
        bytes_max: u64,
    ) -> Vec<Vec<WalExtent>> {
        let mut groups: Vec<Vec<WalExtent>> = Vec::new();
        let mut group_bytes = 0;
        for extent in self
            .unflushed()
            .take_while(|extent| extent.span.end <= durable)
        {
            if !is_old(&extent.location.file) {
                continue;
            }

            let bytes = extent.wal_bytes();
            if let Some(group) = groups.last_mut()
                && group.last().is_some_and(|last| can_merge(last, extent))
                && group_bytes + bytes <= bytes_max
            {
                group_bytes += bytes;
                group.push(extent.clone());
            } else {
                group_bytes = bytes;
                groups.push(vec![extent.clone()]);
            }
        }
        groups
    }

    /// Marks the extents as flushed that lie within the first `flushed_len` bytes of the segment
    /// file and below `durable_offset`. Returns the WAL bytes that are no longer needed.
    pub(crate) fn mark_flushed(
        &mut self,
        segment_base: i64,
        flushed_len: u64,
        durable_offset: i64,
    ) -> u64 {
        let mut bytes = 0;
        let begin = self.extents.partition_point(|extent| extent.in_segment);
        for index in begin..self.extents.len() {
            let extent = &mut self.extents[index];
            let end_position = mutant::mutate(
                Mutant::PartialExtentInSegment,
                extent.end_position(),
                |_| extent.span.position,
            );
            let is_in_file =
                extent.span.segment_base == segment_base && end_position <= flushed_len;
            if !is_in_file || extent.span.end > durable_offset {
                break;
            }
            extent.in_segment = true;
            bytes += extent.wal_bytes();
        }

        self.drop_evicted(begin);
        bytes
    }

    /// Sets the position in its WAL file of the extent at `base`.
    pub(crate) fn set_wal_position(&mut self, base: i64, position: u64) {
        if let Some(index) = self.index_of(base) {
            self.extents[index].location.position = position;
        }
    }

    /// Gives the extent at `base` its records, until [`Self::evict_memory`] is called with `lsn`.
    pub(crate) fn set_memory(&mut self, base: i64, lsn: u64, mem: Bytes) {
        if let Some(index) = self.index_of(base) {
            let extent = &mut self.extents[index];
            extent.lsn = lsn;
            extent.mem = Some(mem);
        }
    }

    /// Calls `change` on each unflushed extent.
    pub(crate) fn change_unflushed(&mut self, mut change: impl FnMut(&mut WalExtent)) {
        let begin = self.extents.partition_point(|extent| extent.in_segment);
        for index in begin..self.extents.len() {
            change(&mut self.extents[index]);
        }
    }

    /// Releases the memory of the extent at `base`, if it still belongs to the WAL batch at `lsn`.
    pub(crate) fn evict_memory(&mut self, base: i64, lsn: u64) {
        let Some(index) = self.index_of(base) else {
            return;
        };
        let extent = &mut self.extents[index];

        // The extent was relocated or recached, and now has newer memory.
        if extent.lsn != lsn {
            return;
        }
        extent.mem = None;

        // A flushed extent without memory leaves the tail, and so do all extents before it, to keep
        // the tail contiguous.
        if extent.in_segment {
            self.extents.drop_front(index + 1);
        }
    }

    /// Drops flushed extents that are not in memory. The scan starts at `first_new`, the first
    /// newly flushed extent, because the extents before it are all in memory and there may be a
    /// million of them.
    fn drop_evicted(&mut self, first_new: usize) {
        // The cache evicts oldest first, but an extent recovered from a previous run's WAL was
        // never in memory, so cached extents may precede it. Drop those too, to keep the remaining
        // extents contiguous.
        let in_segments = self.extents.partition_point(|extent| extent.in_segment);
        let last_evicted = self
            .extents
            .range(first_new..in_segments)
            .rposition(|extent| extent.mem.is_none());
        if let Some(last_evicted) = last_evicted {
            self.extents.drop_front(first_new + last_evicted + 1);
        }
    }

    /// Replaces the extents that exactly cover `span` with the single extent at `location`, their
    /// merged copy in a newer WAL file. Returns `false`, without a change, if no extents cover
    /// exactly that span any more. `lsn` identifies the copy's WAL batch, and `mem` has its bytes.
    pub(crate) fn relocated(
        &mut self,
        span: &LogSpan,
        location: WalPosition,
        lsn: u64,
        mem: Bytes,
    ) -> bool {
        let Some(begin) = self.index_of(span.base) else {
            return false;
        };
        let end = self
            .extents
            .partition_point(|extent| extent.span.end <= span.end);
        if end <= begin {
            return false;
        }

        // The log may have been truncated or trimmed while the copy was written.
        let first = &self.extents[begin].span;
        let last = &self.extents[end - 1].span;
        let is_same_timeline = first.timeline == span.timeline && last.timeline == span.timeline;
        if !is_same_timeline || first.base != span.base || last.end != span.end {
            return false;
        }

        if self.extents[begin].is_external() {
            // Only the entry was copied. The records stay in the memory that they have, if any.
            self.extents[begin].location = location;
            return true;
        }

        // Merge the extents into one, which has the copy's location and memory.
        let len = u32::try_from(mem.len()).expect("an extent fits in its WAL batch");
        let in_segment = self
            .extents
            .range(begin..end)
            .all(|extent| extent.in_segment);
        let extent = WalExtent {
            span: *span,
            len,
            location,
            external_body_len: None,
            lsn,
            mem: Some(mem),
            in_segment,
        };
        self.extents.replace(begin..end, extent);
        true
    }

    /// Drops the extents of deleted segments, those with base offsets below `segment_base`. Returns
    /// the unflushed bytes dropped.
    pub(crate) fn drop_below(&mut self, segment_base: i64) -> u64 {
        let mut bytes = 0;
        while let Some(extent) = self
            .extents
            .pop_front_if(|extent| extent.span.segment_base < segment_base)
        {
            if !extent.in_segment {
                bytes += extent.wal_bytes();
            }
        }
        bytes
    }

    /// Removes everything after `point`. Returns the unflushed bytes removed.
    pub(super) fn truncate(&mut self, point: TruncationPoint) -> u64 {
        let mut bytes = 0;

        // Shorten or remove the last extent, until none ends after the point.
        while let Some(index) = self.extents.len().checked_sub(1)
            && self.extents[index].span.end > point.end
        {
            let last = &mut self.extents[index];
            let kept_len = if last.span.base < point.end {
                u32::try_from(point.position - last.span.position).expect("inside an extent")
            } else {
                0
            };

            let wal_bytes_before = last.wal_bytes();
            last.span.end = point.end;
            last.len = kept_len;
            if !last.in_segment {
                let wal_bytes_after = if kept_len == 0 { 0 } else { last.wal_bytes() };
                bytes += wal_bytes_before - wal_bytes_after;
            }

            if kept_len == 0 {
                self.extents.drop_last();
                continue;
            }
            if let Some(mem) = &mut last.mem {
                mem.truncate(kept_len as usize);
            }
        }
        bytes
    }

    /// Returns the timelines before `current` that have unflushed extents, each with the end offset
    /// of its last one.
    pub(super) fn unflushed_before(&self, current: Timeline) -> Vec<(Timeline, i64)> {
        let mut timelines = Vec::new();
        let mut index = self.extents.partition_point(|extent| extent.in_segment);
        while let Some(timeline) = self.extents.get(index).map(|extent| extent.span.timeline)
            && timeline < current
        {
            // Jump to the first extent of a later timeline. The one before it ends this timeline.
            index = self
                .extents
                .partition_point(|extent| extent.span.timeline <= timeline);
            timelines.push((timeline, self.extents[index - 1].span.end));
        }
        timelines
    }

    pub(crate) fn check_invariants(&self) {
        self.extents.check_invariants();
        let mut before: Option<&WalExtent> = None;
        for extent in self.extents.iter() {
            assert!(extent.span.base < extent.span.end && extent.len > 0);
            assert!(
                !extent.in_segment || extent.mem.is_some(),
                "a flushed extent in the tail must be in memory"
            );
            if let Some(before) = before {
                assert_eq!(
                    before.span.end, extent.span.base,
                    "extents must be contiguous"
                );
                assert!(
                    before.in_segment || !extent.in_segment,
                    "flushed extents must precede unflushed ones"
                );
                assert!(before.span.timeline <= extent.span.timeline);
                if before.span.segment_base == extent.span.segment_base {
                    assert_eq!(before.end_position(), extent.span.position);
                }
            }
            before = Some(extent);
        }
    }
}

/// Returns whether `next` directly follows `previous`, so that one WAL entry can hold both extents.
fn can_merge(previous: &WalExtent, next: &WalExtent) -> bool {
    previous.span.end == next.span.base
        && previous.span.segment_base == next.span.segment_base
        && previous.span.timeline == next.span.timeline
        && !previous.is_external()
        && !next.is_external()
}
