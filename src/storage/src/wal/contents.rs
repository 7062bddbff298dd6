//! Tracks whose records a WAL file has, so that the file can be freed and deleted records can be
//! [erased](crate::erasure). This module does no I/O.
//!
//! A recycled file has the batches of its current use, followed by the *residue* of earlier uses:
//!
//! ```text
//!   | header | current use      | residue           | zeros |
//!                               ^ current.end       ^ residue.end
//! ```
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::collections::BTreeMap;
use std::ops::Range;

use tailwater_shards::Instant;
use tailwater_shards::mutant::{self, Mutant};

use crate::config::BLOCK;
use crate::ids::TopicPartition;

/// The first offset of an entry without records, which no deletion reaches.
pub(super) const NO_RECORDS: i64 = i64::MAX;

/// The data of one or several uses of a file.
#[derive(Default)]
struct Layer {
    /// The file position after the data.
    end: u64,
    /// The logs with entries, each with the lowest offset of its records.
    first_offsets: BTreeMap<TopicPartition, i64>,
    /// The time by which the data must be erased, if it has deleted records.
    deadline: Option<Instant>,
}

impl Layer {
    fn add(&mut self, tp: TopicPartition, first_offset: i64) {
        let lowest = self.first_offsets.entry(tp).or_insert(first_offset);
        *lowest = first_offset.min(*lowest);
    }

    fn is_due(&self, horizon: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= horizon)
    }
}

/// The records in one WAL file.
#[derive(Default)]
pub(super) struct FileContents {
    current: Layer,
    residue: Layer,
}

impl FileContents {
    /// Records an entry of `tp` whose records start at `first_offset`, or that has [`NO_RECORDS`].
    pub(super) fn add(&mut self, tp: TopicPartition, first_offset: i64) {
        self.current.add(tp, first_offset);
    }

    /// Returns the logs with entries in the current use, sorted by ID.
    pub(super) fn logs(&self) -> Vec<TopicPartition> {
        self.current.first_offsets.keys().copied().collect()
    }

    /// Records that the current use ends at the file position `end`.
    pub(super) fn finish(&mut self, end: u64) {
        self.current.end = end;
    }

    /// Sets the deadline of the data that has records of `tp` below `end_offset`, unless that data
    /// has an earlier deadline.
    pub(super) fn mark_deleted(&mut self, tp: TopicPartition, end_offset: i64, deadline: Instant) {
        for layer in [&mut self.current, &mut self.residue] {
            let first_offset = layer.first_offsets.get(&tp);
            if first_offset.is_some_and(|first_offset| *first_offset < end_offset) {
                layer.deadline.get_or_insert(deadline);
            }
        }
    }

    pub(super) fn has_deleted_records(&self) -> bool {
        self.current.deadline.is_some() || self.residue.deadline.is_some()
    }

    pub(super) fn is_due(&self, horizon: Instant) -> bool {
        self.current.is_due(horizon) || self.residue.is_due(horizon)
    }

    /// Begins the next use of a freed file. Returns the range that the caller must overwrite with
    /// zeros, which is usually empty.
    pub(super) fn recycle(&mut self, horizon: Instant) -> Range<u64> {
        let mut remaining = std::mem::take(&mut self.current);
        let older = std::mem::take(&mut self.residue);
        let mut zeroed = remaining.end..remaining.end;

        // Before its deadline, leave the data for the next use to overwrite.
        if remaining.is_due(horizon) {
            zeroed.start = BLOCK;
            remaining = Layer::default();
        }

        // The last use has not reached the end of the residue, and the next one may not either.
        if older.end > zeroed.end {
            if older.deadline.is_some() {
                zeroed.end = older.end;
            } else {
                remaining.end = older.end;
                for (tp, first_offset) in older.first_offsets {
                    remaining.add(tp, first_offset);
                }
            }
        }

        let first_offsets = &mut remaining.first_offsets;
        first_offsets.retain(|_, first_offset| *first_offset != NO_RECORDS);
        if !mutant::is_injected(Mutant::WalResidueForgotten) {
            self.residue = remaining;
        }
        zeroed
    }
}
