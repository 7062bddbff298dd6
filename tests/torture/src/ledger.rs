//! The ledger of which record the clients saw at which offset. The log is checked against it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use crate::record::Id;

/// Maximum number of violation messages kept. Further violations are only counted.
const BROKEN_MAX: usize = 20;

/// The topic number, partition and offset of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) topic: u32,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
}

/// The observations of all clients, shared between threads.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<Told>);

/// Everything that the clients have observed.
#[derive(Debug, Default)]
pub(crate) struct Told {
    /// The record at each position, as acknowledged to a producer or delivered to a consumer.
    pub(crate) claims: BTreeMap<Place, Id>,
    /// Number of acknowledged records, by writer.
    pub(crate) acknowledged: BTreeMap<u32, u64>,
    /// Number of records delivered to the tail consumer.
    pub(crate) shown: u64,
    /// Violations: errors and inconsistencies that no client should have seen.
    pub(crate) broken: Vec<String>,
    pub(crate) broken_count: usize,
}

impl Ledger {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Told> {
        self.0.lock().expect("the lock is not poisoned")
    }

    pub(crate) fn acknowledged(&self, place: Place, id: Id) {
        let mut told = self.lock();
        *told.acknowledged.entry(id.writer).or_default() += 1;
        told.claim(place, id, "acknowledged");
    }

    pub(crate) fn shown(&self, place: Place, id: Id) {
        let mut told = self.lock();
        told.shown += 1;
        told.claim(place, id, "consumed");
    }

    pub(crate) fn broken(&self, what: String) {
        self.lock().broken(what);
    }
}

impl Told {
    fn claim(&mut self, place: Place, id: Id, how: &str) {
        let before = self.claims.insert(place, id);
        if let Some(before) = before.filter(|before| *before != id) {
            self.broken(format!(
                "{place:?} was {before:?} and is now {how} as {id:?}"
            ));
        }
    }

    fn broken(&mut self, what: String) {
        self.broken_count += 1;
        if self.broken.len() < BROKEN_MAX {
            self.broken.push(what);
        }
    }

    /// Returns the observed records of a partition from `offset` on.
    pub(crate) fn claims_from(&self, topic: u32, partition: i32, offset: i64) -> BTreeMap<i64, Id> {
        let from = Place {
            topic,
            partition,
            offset,
        };
        let to = Place {
            offset: i64::MAX,
            ..from
        };
        self.claims
            .range(from..=to)
            .map(|(place, id)| (place.offset, *id))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_that_shows_two_records_is_a_broken_promise() {
        let ledger = Ledger::default();
        let place = Place {
            topic: 1,
            partition: 2,
            offset: 3,
        };
        let id = |number| Id { writer: 4, number };
        ledger.acknowledged(place, id(1));
        ledger.shown(place, id(1));
        assert_eq!(ledger.lock().broken_count, 0);
        ledger.shown(place, id(2));
        assert_eq!(ledger.lock().broken_count, 1);
    }
}
