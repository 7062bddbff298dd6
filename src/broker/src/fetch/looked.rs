//! The read results of a fetch's partitions, keyed by slot index.

use super::read::ReadOutcome;
use crate::Parts;

/// One read result per slot, sorted by slot index.
#[derive(Default)]
pub(super) struct Looked {
    found: Parts<(usize, ReadOutcome)>,
}

impl Looked {
    /// Collects results given in any order. Each slot must occur at most once.
    pub(super) fn new(mut found: Parts<(usize, ReadOutcome)>) -> Self {
        found.sort_unstable_by_key(|(place, _)| *place);
        Self { found }
    }

    pub(super) fn len(&self) -> usize {
        self.found.len()
    }

    fn index_of(&self, place: usize) -> Option<usize> {
        self.found.binary_search_by_key(&place, |(at, _)| *at).ok()
    }

    pub(super) fn get(&self, place: usize) -> Option<&ReadOutcome> {
        self.index_of(place).map(|index| &self.found[index].1)
    }

    pub(super) fn get_mut(&mut self, place: usize) -> Option<&mut ReadOutcome> {
        self.index_of(place).map(|index| &mut self.found[index].1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(usize, ReadOutcome)> {
        self.found.iter()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &ReadOutcome> {
        self.found.iter().map(|(_, outcome)| outcome)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ReadOutcome> {
        self.found.iter_mut().map(|(_, outcome)| outcome)
    }

    /// Returns the total record bytes.
    pub(super) fn bytes(&self) -> usize {
        self.values().map(|outcome| outcome.bytes).sum()
    }

    /// Drops the records; the next read pass reads them again.
    pub(super) fn forget_records(&mut self) {
        for outcome in self.values_mut() {
            outcome.records = Parts::new();
            outcome.bytes = 0;
        }
    }

    /// Merges the results of a later read pass, which replace earlier results for the same slot.
    pub(super) fn update(&mut self, later: Looked) {
        if self.iter().all(|(place, _)| later.get(*place).is_some()) {
            *self = later;
            return;
        }
        let earlier = std::mem::replace(&mut self.found, later.found);
        self.found.extend(earlier);
        // The sort is stable, so the later result stays first.
        self.found.sort_by_key(|(place, _)| *place);
        self.found.dedup_by_key(|(place, _)| *place);
    }
}

impl IntoIterator for Looked {
    type Item = (usize, ReadOutcome);
    type IntoIter = smallvec::IntoIter<[(usize, ReadOutcome); 1]>;

    fn into_iter(self) -> Self::IntoIter {
        self.found.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BrokerError;

    fn found(places: &[usize], log_start_offset: i64) -> Looked {
        let outcome = |place: &usize| {
            let failed = ReadOutcome::failed(BrokerError::ShuttingDown);
            (
                *place,
                ReadOutcome {
                    log_start_offset,
                    ..failed
                },
            )
        };
        Looked::new(places.iter().map(outcome).collect())
    }

    #[test]
    fn of_a_place_that_was_looked_at_twice_the_later_outcome_counts() {
        let mut looked = found(&[5, 1, 3], 0);
        looked.update(found(&[3, 0], 1));
        let all: Vec<_> = looked
            .iter()
            .map(|(place, outcome)| (*place, outcome.log_start_offset))
            .collect();
        assert_eq!(all, [(0, 1), (1, 0), (3, 1), (5, 0)]);
        assert!(looked.get(2).is_none() && looked.get_mut(5).is_some());
    }
}
