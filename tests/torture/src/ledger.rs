//! The ledger of which record the clients saw at which offset. The log is checked against it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use crate::record::RecordId;

/// Maximum number of violation messages kept. Further violations are only counted.
const VIOLATIONS_MAX: usize = 20;

/// The topic number, partition and offset of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordPosition {
    pub(crate) topic: u32,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
}

/// The observations of all clients, shared between threads.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<Observations>);

/// Everything that the clients have observed.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The record at each position, as acknowledged to a producer or delivered to a consumer.
    pub(crate) claims: BTreeMap<RecordPosition, RecordId>,
    /// Number of acknowledged records, by writer.
    pub(crate) acknowledged: BTreeMap<u32, u64>,
    /// Number of records delivered to the tail consumer.
    pub(crate) shown: u64,
    /// Violations: errors and inconsistencies that no client should have seen.
    pub(crate) broken: Vec<String>,
    pub(crate) violation_count: usize,
}

impl Ledger {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().expect("the lock is not poisoned")
    }

    pub(crate) fn acknowledged(&self, place: RecordPosition, id: RecordId) {
        let mut observed = self.lock();
        *observed.acknowledged.entry(id.writer).or_default() += 1;
        observed.claim(place, id, "acknowledged");
    }

    pub(crate) fn shown(&self, place: RecordPosition, id: RecordId) {
        let mut observed = self.lock();
        observed.shown += 1;
        observed.claim(place, id, "consumed");
    }

    pub(crate) fn broken(&self, what: String) {
        self.lock().broken(what);
    }
}

impl Observations {
    fn claim(&mut self, place: RecordPosition, id: RecordId, how: &str) {
        let before = self.claims.insert(place, id);
        if let Some(before) = before.filter(|before| *before != id) {
            self.broken(format!(
                "{place:?} was {before:?} and is now {how} as {id:?}"
            ));
        }
    }

    fn broken(&mut self, what: String) {
        self.violation_count += 1;
        if self.broken.len() < VIOLATIONS_MAX {
            self.broken.push(what);
        }
    }

    /// Returns the observed records of a partition from `offset` on.
    pub(crate) fn claims_from(
        &self,
        topic: u32,
        partition: i32,
        offset: i64,
    ) -> BTreeMap<i64, RecordId> {
        let from = RecordPosition {
            topic,
            partition,
            offset,
        };
        let to = RecordPosition {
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
    fn two_records_at_one_offset_are_a_violation() {
        let ledger = Ledger::default();
        let place = RecordPosition {
            topic: 1,
            partition: 2,
            offset: 3,
        };
        let id = |number| RecordId { writer: 4, number };
        ledger.acknowledged(place, id(1));
        ledger.shown(place, id(1));
        assert_eq!(ledger.lock().violation_count, 0);
        ledger.shown(place, id(2));
        assert_eq!(ledger.lock().violation_count, 1);
    }
}
