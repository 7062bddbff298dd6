//! The tail of a log: its unflushed extents, preceded by flushed extents that are still cached in memory for caught-up
//! consumers. This module does no I/O.
//!
//! Invariants: extents are contiguous; flushed extents come first; every flushed extent is in memory.

use bytes::Bytes;
use tailwater_shards::planted::{self, Planted};

use crate::deque::PagedDeque;
use crate::wal::gather::Span;
use crate::wal::tenant::{Run, WalPosition};

#[derive(Debug, Default)]
pub(crate) struct Tail {
    runs: PagedDeque<Run>,
}

impl Tail {
    pub(crate) fn push(&mut self, run: Run) {
        if let Some(last) = self.runs.back() {
            assert_eq!(last.span.end, run.span.base, "extents must be contiguous");
        }
        self.runs.push_back(run);
    }

    /// Returns the base offset of the first extent.
    pub(crate) fn first_offset(&self) -> Option<i64> {
        self.runs.front().map(|run| run.span.base)
    }

    pub(crate) fn front(&self) -> Option<&Run> {
        self.runs.front()
    }

    /// Returns the extent that contains `offset`.
    pub(crate) fn at(&self, offset: i64) -> Option<&Run> {
        let index = self.index_of(offset)?;
        self.runs.get(index)
    }

    fn index_of(&self, offset: i64) -> Option<usize> {
        let index = self.runs.partition_point(|run| run.span.end <= offset);
        self.runs
            .get(index)
            .filter(|run| run.span.base <= offset)
            .map(|_| index)
    }

    /// Iterates over the extents, starting with the one that contains `offset`.
    pub(crate) fn from(&self, offset: i64) -> impl Iterator<Item = &Run> {
        let begin = self.index_of(offset).unwrap_or(self.runs.len());
        self.runs.range(begin..self.runs.len())
    }

    /// Iterates over the extents that are not completely flushed to a segment.
    pub(crate) fn outstanding(&self) -> impl DoubleEndedIterator<Item = &Run> {
        let begin = self.runs.partition_point(|run| run.in_segment);
        self.runs.range(begin..self.runs.len())
    }

    /// Returns the unflushed extent that contains this byte position of the segment.
    pub(crate) fn outstanding_at(&self, segment: i64, position: u64) -> Option<&Run> {
        let is_before = |run: &Run| {
            run.in_segment || (run.span.segment, run.end_position()) <= (segment, position)
        };
        let run = self.runs.get(self.runs.partition_point(is_before))?;
        let holds = run.span.segment == segment && run.span.position <= position;
        holds.then_some(run)
    }

    /// Records that the first `upto` bytes of the segment file are durable. Returns the number of bytes that no longer
    /// depend on the WAL.
    pub(crate) fn now_in_segment(&mut self, segment: i64, upto: u64) -> u64 {
        let mut bytes = 0;
        let begin = self.runs.partition_point(|run| run.in_segment);
        for index in begin..self.runs.len() {
            let run = &mut self.runs[index];
            let reaches = planted::twist(Planted::HalfRunInSegment, run.end_position(), |_| {
                run.span.position
            });
            if run.span.segment != segment || reaches > upto {
                break;
            }
            run.in_segment = true;
            bytes += u64::from(run.len);
        }
        self.drop_forgotten(begin);
        bytes
    }

    /// Releases the memory of the extent at `base`, if it still belongs to the WAL batch at `lsn`.
    pub(crate) fn forget_memory(&mut self, base: i64, lsn: u64) {
        let Some(index) = self.index_of(base) else {
            return;
        };
        let run = &mut self.runs[index];
        if run.lsn != lsn {
            return;
        }
        run.mem = None;
        if run.in_segment {
            self.runs.drop_front(index + 1);
        }
    }

    /// Drops flushed extents that are not in memory. Scans only from `newly`, the first newly flushed extent, because
    /// earlier ones are all in memory and there may be a million of them.
    fn drop_forgotten(&mut self, newly: usize) {
        // Eviction is oldest first, but an extent recovered from an old WAL was never in memory. Drop all extents
        // before such an extent too, to keep the tail contiguous.
        let in_segments = self.runs.partition_point(|run| run.in_segment);
        let hole = self
            .runs
            .range(newly..in_segments)
            .rposition(|run| run.mem.is_none());
        if let Some(hole) = hole {
            self.runs.drop_front(newly + hole + 1);
        }
    }

    /// Replaces the extents that exactly cover `span` with their relocated copy, a single extent at `place`.
    pub(crate) fn carried(
        &mut self,
        span: &Span,
        place: WalPosition,
        lsn: u64,
        mem: Bytes,
    ) -> bool {
        let Some(begin) = self.index_of(span.base) else {
            return false;
        };
        let end = self.runs.partition_point(|run| run.span.end <= span.end);
        let whole =
            self.runs.get(begin).is_some_and(|run| {
                (run.span.timeline, run.span.base) == (span.timeline, span.base)
            }) && end > begin
                && self
                    .runs
                    .get(end - 1)
                    .is_some_and(|run| run.span.end == span.end);
        if !whole {
            return false;
        }
        let len = u32::try_from(mem.len()).expect("an extent fits in its WAL batch");
        let in_segment = self.runs.range(begin..end).all(|run| run.in_segment);
        let run = Run {
            span: *span,
            len,
            place,
            lsn,
            mem: Some(mem),
            in_segment,
        };
        self.runs.replace(begin..end, run);
        true
    }

    /// Drops the extents of deleted segments, those with base offsets below `segment_base`. Returns the unflushed bytes
    /// dropped.
    pub(crate) fn drop_below(&mut self, segment_base: i64) -> u64 {
        let mut bytes = 0;
        while let Some(run) = self
            .runs
            .pop_front_if(|run| run.span.segment < segment_base)
        {
            if !run.in_segment {
                bytes += u64::from(run.len);
            }
        }
        bytes
    }

    pub(crate) fn check_invariants(&self) {
        self.runs.check_invariants();
        let mut before: Option<&Run> = None;
        for run in self.runs.iter() {
            assert!(run.span.base < run.span.end && run.len > 0);
            assert!(
                !run.in_segment || run.mem.is_some(),
                "a flushed extent in the tail must be in memory"
            );
            if let Some(before) = before {
                assert_eq!(before.span.end, run.span.base, "extents must be contiguous");
                assert!(
                    before.in_segment || !run.in_segment,
                    "flushed extents must precede unflushed ones"
                );
                if before.span.segment == run.span.segment {
                    assert_eq!(before.end_position(), run.span.position);
                }
            }
            before = Some(run);
        }
    }
}
