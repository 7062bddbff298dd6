//! Tracks a log's unflushed data, and selects the ranges to flush to segments or relocate within the WAL.

use std::cell::RefCell;
use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};

use super::{Log, LogState, WalExtent};
use crate::config::BLOCK;
use crate::segment::SegmentName;
use crate::segment::index::MemIndex;
use crate::wal::file::WalFile;

/// The byte range `from..upto` of a segment, to be flushed to its file.
pub(crate) struct FlushRange {
    pub(crate) name: SegmentName,
    pub(crate) from: u64,
    pub(crate) upto: u64,
    /// Whether `upto` is the end of a closed segment, so that the file is truncated to its exact length.
    pub(crate) completes: bool,
    /// Base offset of the next segment. Meaningful only if `completes` is set.
    pub(crate) end: i64,
    pub(crate) segment_bytes_max: u64,
    pub(crate) index: Option<Rc<RefCell<MemIndex>>>,
}

/// Returns the byte position up to which the segment's data is durable in the WAL, if it has durable unflushed extents.
fn durable_bytes(state: &LogState, base: i64, durable: i64) -> Option<u64> {
    let mut upto = None;
    for extent in state.tail.unflushed() {
        if extent.span.end > durable || extent.span.segment > base {
            break;
        }
        if extent.span.segment == base {
            upto = Some(extent.end_position());
        }
    }
    upto
}

impl Log {
    /// Returns the next range to flush from the oldest incompletely flushed segment, if there is at least one whole
    /// block or the segment is closed.
    pub(crate) fn next_flush(&self) -> Option<FlushRange> {
        if self.is_dropped() || self.health().is_err() {
            return None;
        }
        let state = self.inner.state.borrow();
        let durable = self.inner.durable.get();
        let first = state.tail.unflushed().next()?.span.segment;
        let at = state
            .segments
            .partition_point(|segment| segment.base < first);
        let segment = state.segments.get(at).filter(|found| found.base == first)?;
        let next = state.segments.get(at + 1);
        let durable_bytes = durable_bytes(&state, segment.base, durable)?;
        // The segment's aborted transactions are unknown until the recovered producer state has been replayed.
        let completes =
            segment.closed && durable_bytes == segment.len && !self.has_unread_producers();
        let upto = if completes {
            durable_bytes
        } else {
            durable_bytes - durable_bytes % BLOCK
        };
        let due = upto > segment.durable_len || (completes && !segment.is_complete());
        due.then(|| FlushRange {
            name: segment.name(),
            from: segment.durable_len,
            upto,
            completes,
            end: next.map_or_else(|| self.inner.appended.get(), |next| next.base),
            segment_bytes_max: self.inner.config.borrow().segment_bytes,
            index: segment.index.clone(),
        })
    }

    /// Returns whether the log has enough unflushed data to justify a write and an fsync.
    pub(crate) fn needs_flush(&self) -> bool {
        let shared = self.inner.shared.upgrade();
        shared.is_some_and(|shared| self.unflushed() >= shared.config.segment_flush_bytes)
    }

    /// Records that `piece` is durable in the segment file.
    pub(crate) fn complete_flush(&self, piece: &FlushRange) {
        let mut state = self.inner.state.borrow_mut();
        let Some(segment) = state
            .segments
            .iter_mut()
            .find(|s| s.base == piece.name.base)
        else {
            return;
        };
        assert_eq!(
            segment.durable_len, piece.from,
            "a segment has only one writer at a time"
        );
        segment.durable_len = piece.upto;
        if segment.is_complete() {
            segment.index = None;
        }
        let bytes = state.tail.mark_flushed(piece.name.base, piece.upto);
        drop(state);
        self.sub_unflushed(bytes);
        self.mark_changed();
    }

    /// Returns the unflushed extent that contains this byte position of the segment.
    pub(crate) fn extent_at_position(&self, base: i64, position: u64) -> Option<WalExtent> {
        let state = self.inner.state.borrow();
        state.tail.unflushed_at(base, position).cloned()
    }

    /// Returns whether any unflushed extent is in a WAL file that matches `is_old`.
    pub(crate) fn has_extents_in(&self, is_old: impl Fn(&WalFile) -> bool) -> bool {
        let state = self.inner.state.borrow();
        if mutant::is(Mutant::RelocationLost) {
            let last = state.tail.unflushed().next_back();
            return last.is_some_and(|extent| is_old(&extent.place.file));
        }
        state
            .tail
            .unflushed()
            .any(|extent| is_old(&extent.place.file))
    }

    /// Returns the durable, unflushed extents in WAL files that match `is_old`. Each group is contiguous within one
    /// segment, and is either at most `bytes_max` long or a single extent.
    pub(crate) fn extents_only_in(
        &self,
        is_old: impl Fn(&WalFile) -> bool,
        bytes_max: u64,
    ) -> Vec<Vec<WalExtent>> {
        let state = self.inner.state.borrow();
        let durable = self.inner.durable.get();
        let mut groups: Vec<Vec<WalExtent>> = Vec::new();
        let mut bytes = 0;
        for extent in state
            .tail
            .unflushed()
            .take_while(|extent| extent.span.end <= durable)
        {
            if !is_old(&extent.place.file) {
                continue;
            }
            bytes += u64::from(extent.len);
            let group = groups.last_mut().filter(|group| {
                let joins = group.last().is_some_and(|last| {
                    last.span.end == extent.span.base && last.span.segment == extent.span.segment
                });
                joins && bytes <= bytes_max
            });
            match group {
                Some(group) => group.push(extent.clone()),
                None => {
                    bytes = u64::from(extent.len);
                    groups.push(vec![extent.clone()]);
                }
            }
        }
        groups
    }

    /// Returns whether the oldest unflushed data belongs to a closed segment, which can be flushed completely instead
    /// of relocated.
    pub(crate) fn has_unflushed_closed_segment(&self) -> bool {
        let state = self.inner.state.borrow();
        let first = state
            .tail
            .unflushed()
            .next()
            .map(|extent| extent.span.segment);
        state
            .segments
            .iter()
            .any(|segment| Some(segment.base) == first && segment.closed)
    }

    /// Closes the active segment, so that the next append starts a new one.
    pub(crate) fn close_active(&self) {
        let mut state = self.inner.state.borrow_mut();
        if let Some(active) = state.segments.back_mut().filter(|active| active.len > 0) {
            active.closed = true;
            drop(state);
            self.mark_changed();
        }
    }
}
