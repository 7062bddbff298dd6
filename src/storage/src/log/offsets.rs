//! The offsets of a log, which appends, the write-ahead log (WAL) and truncations advance or reset.
//!
//! An append raises the log end offset at once. The *written* offset follows when the records
//! survive a process crash, and the *durable* offset when they are fsynced. Likewise, a new log
//! start offset applies at once and becomes durable later. A log's *timeline* is a counter that
//! increases with every truncation.

use std::cell::Cell;

use crate::ids::Timeline;

/// The start and end offsets of a log, and how far the WAL has made each of them persistent.
///
/// Invariants:
///
/// - durable log start offset <= log start offset <= log end offset.
/// - durable offset <= written offset <= log end offset.
/// - Within one timeline, no offset decreases.
pub(super) struct LogOffsets {
    start: Cell<i64>,
    durable_start: Cell<i64>,
    end: Cell<i64>,
    written: Cell<i64>,
    durable: Cell<i64>,
    /// The high watermark of the last checkpoint entry, or 0. Never above the log end offset.
    high_watermark: Cell<i64>,
    /// The end of the last offset gap that a follower append left, or 0. Later batches are
    /// contiguous.
    gaps_upto: Cell<i64>,
    timeline: Cell<Timeline>,
}

impl LogOffsets {
    /// Creates the offsets of a log whose range `start..end` is entirely durable.
    pub(super) fn new(start: i64, end: i64, gaps_upto: i64, timeline: Timeline) -> Self {
        Self {
            start: Cell::new(start),
            durable_start: Cell::new(start),
            end: Cell::new(end),
            written: Cell::new(end),
            durable: Cell::new(end),
            high_watermark: Cell::new(0),
            gaps_upto: Cell::new(gaps_upto),
            timeline: Cell::new(timeline),
        }
    }

    /// Returns the log start offset.
    #[inline]
    pub(super) fn start(&self) -> i64 {
        self.start.get()
    }

    /// Returns the log start offset that is durable in the WAL. No data above it may be deleted.
    #[inline]
    pub(super) fn durable_start(&self) -> i64 {
        self.durable_start.get()
    }

    /// Returns the log end offset: the next offset to be assigned.
    #[inline]
    pub(super) fn end(&self) -> i64 {
        self.end.get()
    }

    /// Returns the offset below which all data survives a process crash.
    #[inline]
    pub(super) fn written(&self) -> i64 {
        self.written.get()
    }

    /// Returns the offset below which all data survives power loss.
    #[inline]
    pub(super) fn durable(&self) -> i64 {
        self.durable.get()
    }

    /// Returns the last high watermark that was recorded, or 0.
    pub(super) fn high_watermark(&self) -> i64 {
        self.high_watermark.get()
    }

    pub(super) fn record_high_watermark(&self, offset: i64) {
        self.high_watermark.set(offset.min(self.end()).max(0));
    }

    /// Returns the end of the last offset gap created by a follower append.
    #[inline]
    pub(super) fn gaps_upto(&self) -> i64 {
        self.gaps_upto.get()
    }

    /// Returns the current timeline, which every truncation increments.
    #[inline]
    pub(super) fn timeline(&self) -> Timeline {
        self.timeline.get()
    }

    /// Records the append of a batch that ends at offset `end`.
    #[inline]
    pub(super) fn advance_end(&self, end: i64) {
        debug_assert!(end > self.end());
        self.end.set(end);
    }

    /// Records that a follower append skipped the offsets just below `base_offset`.
    pub(super) fn record_gap(&self, base_offset: i64) {
        debug_assert!(base_offset < self.end());
        self.gaps_upto.set(base_offset);
    }

    /// Records that all data below `end` is written.
    #[inline]
    pub(super) fn advance_written(&self, end: i64) {
        assert!(end >= self.written() && end <= self.end());
        self.written.set(end);
    }

    /// Records that all data below `end` is durable.
    #[inline]
    pub(super) fn advance_durable(&self, end: i64) {
        assert!(end >= self.durable() && end <= self.written());
        self.durable.set(end);
    }

    /// Advances the log start offset. The change is not durable until
    /// [`Self::advance_durable_start`].
    pub(super) fn advance_start(&self, start: i64) {
        assert!(start >= self.start() && start <= self.end());
        self.start.set(start);
    }

    /// Records that the WAL entry that advanced the log start offset to `start` is durable.
    pub(super) fn advance_durable_start(&self, start: i64) {
        self.durable_start.update(|before| before.max(start));
    }

    /// Ends the log at `end` and starts the next timeline. No WAL entry of the log may be in
    /// flight.
    pub(super) fn truncate_to(&self, end: i64) {
        self.end.set(end);
        self.written.set(end);
        self.durable.set(end);
        self.high_watermark.update(|before| before.min(end));
        self.gaps_upto.update(|before| before.min(end));
        self.timeline.update(Timeline::next);
    }

    /// Truncates like [`Self::truncate_to`], to an empty log at `offset`.
    pub(super) fn restart_at(&self, offset: i64) {
        self.start.set(offset);
        self.durable_start.set(offset);
        self.truncate_to(offset);
    }

    /// Lowers the log start offset of a log that has just been restarted, to include remote
    /// records.
    pub(super) fn extend_back_to(&self, start: i64) {
        assert!(start <= self.start() && self.start() == self.end());
        self.start.set(start);
        self.durable_start.set(start);
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.durable_start() <= self.start());
        assert!(self.start() <= self.end());
        assert!(self.durable() <= self.written());
        assert!(self.written() <= self.end());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "end <= self.written()")]
    fn data_cannot_be_durable_before_it_is_written() {
        let offsets = LogOffsets::new(0, 10, 0, Timeline::FIRST);
        offsets.advance_end(20);
        offsets.advance_written(15);
        offsets.advance_durable(20);
    }

    #[test]
    fn restart_lowers_every_offset_and_starts_next_timeline() {
        let offsets = LogOffsets::new(10, 30, 20, Timeline::FIRST);
        offsets.restart_at(5);
        offsets.check_invariants();
        assert_eq!((offsets.durable_start(), offsets.start()), (5, 5));
        assert_eq!((offsets.durable(), offsets.end()), (5, 5));
        assert_eq!(offsets.gaps_upto(), 5);
        assert_eq!(offsets.timeline(), Timeline::FIRST.next());
    }
}
