//! The read results of a fetch's partitions, keyed by slot index.
//!
//! A *slot* is the fetch's state for one partition. A long-polling fetch reads several times, and
//! each read covers only the partitions that may have changed. [`ReadResults::update`] keeps the
//! latest result of each.

use super::ReadOutcome;
use crate::Parts;

/// One read result per slot, sorted by slot index.
#[derive(Default)]
pub(crate) struct ReadResults {
    found: Parts<(usize, ReadOutcome)>,
}

impl ReadResults {
    /// Collects results given in any order. Each slot must occur at most once.
    pub(crate) fn new(mut found: Parts<(usize, ReadOutcome)>) -> Self {
        found.sort_unstable_by_key(|(slot_index, _)| *slot_index);
        Self { found }
    }

    pub(crate) fn len(&self) -> usize {
        self.found.len()
    }

    fn index_of(&self, slot_index: usize) -> Option<usize> {
        self.found
            .binary_search_by_key(&slot_index, |(at, _)| *at)
            .ok()
    }

    pub(crate) fn get(&self, slot_index: usize) -> Option<&ReadOutcome> {
        self.index_of(slot_index).map(|index| &self.found[index].1)
    }

    pub(crate) fn get_mut(&mut self, slot_index: usize) -> Option<&mut ReadOutcome> {
        self.index_of(slot_index)
            .map(|index| &mut self.found[index].1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(usize, ReadOutcome)> {
        self.found.iter()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &ReadOutcome> {
        self.found.iter().map(|(_, outcome)| outcome)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut ReadOutcome> {
        self.found.iter_mut().map(|(_, outcome)| outcome)
    }

    /// Returns the total record bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.values().map(|outcome| outcome.bytes).sum()
    }

    /// Returns the memory that the records keep alive.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.values().map(|outcome| outcome.retained_bytes).sum()
    }

    /// Returns whether any partition was not read for lack of a prefetch.
    pub(crate) fn needs_prefetch(&self) -> bool {
        self.values().any(|outcome| outcome.needs_prefetch)
    }

    /// Drops the records; the next read pass reads them again.
    pub(crate) fn forget_records(&mut self) {
        for outcome in self.values_mut() {
            outcome.records = Parts::new();
            outcome.bytes = 0;
            outcome.retained_bytes = 0;
        }
    }

    /// Merges the results of a later read pass, which replace earlier results for the same slot.
    pub(crate) fn update(&mut self, later: ReadResults) {
        let replaces_all = self
            .iter()
            .all(|(slot_index, _)| later.get(*slot_index).is_some());
        if replaces_all {
            *self = later;
            return;
        }

        let earlier = std::mem::replace(&mut self.found, later.found);
        self.found.extend(earlier);
        // The sort is stable, so the later result for a slot stays first and survives the
        // deduplication.
        self.found.sort_by_key(|(slot_index, _)| *slot_index);
        self.found.dedup_by_key(|(slot_index, _)| *slot_index);
    }
}

impl IntoIterator for ReadResults {
    type Item = (usize, ReadOutcome);
    type IntoIter = smallvec::IntoIter<(usize, ReadOutcome), 1>;

    fn into_iter(self) -> Self::IntoIter {
        self.found.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BrokerError;

    fn found(slot_indexes: &[usize], log_start_offset: i64) -> ReadResults {
        let outcome = |slot_index: &usize| {
            let failed = ReadOutcome::failed(BrokerError::ShuttingDown);
            (
                *slot_index,
                ReadOutcome {
                    log_start_offset,
                    ..failed
                },
            )
        };
        ReadResults::new(slot_indexes.iter().map(outcome).collect())
    }

    #[test]
    fn later_result_replaces_earlier_for_same_slot() {
        let mut results = found(&[5, 1, 3], 0);
        results.update(found(&[3, 0], 1));
        let all: Vec<_> = results
            .iter()
            .map(|(slot_index, outcome)| (*slot_index, outcome.log_start_offset))
            .collect();
        assert_eq!(all, [(0, 1), (1, 0), (3, 1), (5, 0)]);
        assert!(results.get(2).is_none() && results.get_mut(5).is_some());
    }
}
