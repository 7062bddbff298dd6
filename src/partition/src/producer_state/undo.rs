//! Undo information for the producer state of a replica's batches above the high watermark.
//!
//! After an election, a replica usually truncates a few recent batches. Restoring their producers'
//! earlier state avoids a replay of the log, which remains the fallback when the information does
//! not reach back far enough. Producers that were evicted meanwhile stay evicted.
//!
//! Before each batch or marker changes a producer, [`ProducerStates::save_for_undo`] saves a copy
//! of that producer. A truncation restores the copies with [`ProducerStates::roll_back`].
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::borrow::Cow;
use std::collections::VecDeque;

use tailwater_shards::mutant::{self, Mutant};

use super::{Producer, ProducerStates};

/// The most batches that can be undone. Beyond that, the oldest entry is dropped.
const ENTRIES_MAX: usize = 4096;
/// The capacity that an empty undo log may keep.
const IDLE_CAPACITY_MAX: usize = 16;

/// A producer's state before one of its batches or markers.
#[derive(Clone, Debug)]
struct UndoEntry {
    /// The last offset of the batch or marker.
    offset: i64,
    producer_id: i64,
    /// `None` if the producer was unknown.
    before: Option<Producer>,
}

/// The undo entries of a partition, in offset order.
#[derive(Debug)]
pub(super) struct UndoLog {
    entries: VecDeque<UndoEntry>,
    /// Every batch and marker of a producer that ends at or above this offset has an entry.
    complete_from: i64,
}

impl UndoLog {
    /// Drops the entries below `offset`.
    pub(super) fn forget_below(&mut self, offset: i64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.offset < offset) {
            self.complete_from = entry.offset + 1;
        }
        if self.entries.is_empty() {
            self.entries.shrink_to(IDLE_CAPACITY_MAX);
        }
    }

    fn push(&mut self, entry: UndoEntry) {
        if self.entries.len() == ENTRIES_MAX {
            self.forget_below(self.entries[0].offset + 1);
        }
        self.entries.push_back(entry);
    }
}

/// The changes that return the producer state to an earlier offset. They are copied out of the undo
/// log, which may be trimmed while the truncation is prepared.
pub(crate) struct Rollback {
    offset: i64,
    entries: Vec<UndoEntry>,
}

impl ProducerStates {
    /// Starts keeping undo information for the batches from now on.
    pub(crate) fn enable_undo(&mut self) {
        let producers = self.producers.iter();
        let last = producers.map(|(_, producer)| producer.last_offset()).max();
        self.undo = Some(Box::new(UndoLog {
            entries: VecDeque::new(),
            complete_from: last.map_or(0, |last| last + 1),
        }));
    }

    /// Saves a producer's state before its batch or marker that ends at `offset` is recorded.
    #[inline]
    pub(super) fn save_for_undo(&mut self, producer_id: i64, offset: i64) {
        if let Some(undo) = &mut self.undo {
            undo.push(UndoEntry {
                offset,
                producer_id,
                before: self.producers.get(producer_id).map(Cow::into_owned),
            });
        }
    }

    /// Returns the rollback of all batches that are not entirely below `offset`, or `None` if that
    /// takes a replay.
    pub(crate) fn rollback_to(&self, offset: i64) -> Option<Rollback> {
        let undo = self
            .undo
            .as_ref()
            .filter(|undo| undo.complete_from <= offset)?;
        let first = undo.entries.partition_point(|entry| entry.offset < offset);
        let entries = undo.entries.range(first..).cloned().collect();
        Some(Rollback { offset, entries })
    }

    /// Applies a rollback. No batch may have been recorded since it was created.
    pub(crate) fn roll_back(&mut self, rollback: Rollback) {
        let Rollback { offset, entries } = rollback;

        // Restore the newest entry first, so that each producer ends with its oldest saved state.
        for entry in entries.into_iter().rev() {
            let id = entry.producer_id;
            if let Some(first) = self.producers.get(id).and_then(|after| after.open_from) {
                self.transactions.open.remove(&first);
            }
            let before = mutant::mutate(Mutant::ProducerStateNotTruncated, entry.before, |_| None);
            match before {
                Some(before) => self.restore(id, before),
                None => drop(self.producers.remove(id)),
            }
        }

        self.transactions.truncate_to(offset);
        if let Some(undo) = &mut self.undo {
            undo.entries.retain(|entry| entry.offset < offset);
            undo.complete_from = undo.complete_from.min(offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_record::EndTxnMarker;
    use tailwater_storage::BatchSummary;

    use super::*;
    use crate::producer_state::SnapshotFormat;
    use crate::producer_state::tests::producers_of;

    /// Returns batches of two offsets each from three producers, with transactions, markers and
    /// epoch bumps.
    fn history(count: i64) -> Vec<BatchSummary> {
        let batch = |index: i64| {
            let producer_id = index % 3;
            let step = index / 3;
            let ends = producer_id > 0 && step % 8 == 7;
            let sequence = i32::try_from(step * 2).unwrap();
            BatchSummary {
                base_offset: 2 * index + i64::from(ends),
                last_offset: 2 * index + 1,
                producer_id,
                producer_epoch: i16::try_from((step + 1) / 8 * (producer_id / 2)).unwrap(),
                base_sequence: sequence,
                last_sequence: sequence + 1,
                max_timestamp: 0,
                is_transactional: producer_id > 0,
                marker: ends.then_some(EndTxnMarker {
                    commits: producer_id == 1,
                    coordinator_epoch: sequence,
                }),
            }
        };
        (0..count).map(batch).collect()
    }

    fn replica(snapshot: &[u8], batches: &[BatchSummary]) -> ProducerStates {
        let recovered = ProducerStates::recover(Some(snapshot), batches, i64::MAX, 0, true);
        recovered.unwrap().0
    }

    #[test]
    fn rollback_gives_same_state_as_replay() {
        let batches = history(60);
        for offset in 0..=120 {
            let mut states = replica(&[], &batches);
            for offset in [offset, offset / 2] {
                states.roll_back(states.rollback_to(offset).unwrap());
                let replayed = replica(&[], &batches[..offset as usize / 2]);
                states.check_invariants(offset);
                assert_eq!(producers_of(&states), producers_of(&replayed), "{offset}");
                assert_eq!(states.transactions.open, replayed.transactions.open);
            }
            let mut replayed = replica(&[], &batches[..offset as usize / 4]);
            assert_eq!(
                states.advance_stable_end(offset / 4),
                replayed.advance_stable_end(offset / 4)
            );
        }
    }

    #[test]
    fn rollback_is_unavailable_below_high_watermark_snapshot_and_limit() {
        let lowest = |states: &ProducerStates| (0..).find(|at| states.rollback_to(*at).is_some());
        let batches = history(ENTRIES_MAX as i64 + 5);
        let mut states = replica(&[], &batches[..10]);
        states.advance_stable_end(8);
        assert_eq!(lowest(&states), Some(8));
        assert_eq!(
            lowest(&replica(
                &states.snapshot(SnapshotFormat::Paged),
                &batches[10..20]
            )),
            Some(20)
        );
        assert_eq!(lowest(&replica(&[], &batches)), Some(10));
    }
}
