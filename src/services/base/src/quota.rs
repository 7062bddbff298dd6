//! A limit on concurrent uses of a resource, in total and for each key, such as a user or an
//! address.
//!
//! A [`Quota`] is a pair of counters that never waits: [`Quota::try_acquire`] returns `None` at a
//! limit, and the caller rejects the request. Dropping the [`QuotaPermit`] releases its units. It
//! is unrelated to Kafka's client quotas.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use crate::lock;

#[derive(Debug)]
struct Counts<K> {
    by_key: HashMap<K, usize>,
    total: usize,
}

/// Counts the permits that each key holds.
#[derive(Debug)]
pub struct Quota<K> {
    counts: Arc<Mutex<Counts<K>>>,
    total_max: usize,
    per_key_max: usize,
}

/// One use of a [`Quota`], which ends when it is dropped.
#[derive(Debug)]
pub struct QuotaPermit<K: Eq + Hash + Clone> {
    counts: Arc<Mutex<Counts<K>>>,
    key: K,
    units: usize,
}

impl<K: Eq + Hash + Clone> Quota<K> {
    /// Creates a quota of `total_max` permits, of which one key may hold `per_key_max`.
    #[must_use]
    pub fn new(total_max: usize, per_key_max: usize) -> Self {
        Self {
            counts: Arc::new(Mutex::new(Counts {
                by_key: HashMap::new(),
                total: 0,
            })),
            total_max,
            per_key_max,
        }
    }

    /// Creates a quota that only counts its permits.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::new(usize::MAX, usize::MAX)
    }

    /// Returns a permit, or `None` at either limit.
    pub fn try_acquire(&self, key: K) -> Option<QuotaPermit<K>> {
        self.try_acquire_many(key, 1)
    }

    /// Returns a permit that counts as `units` permits, for example one for each byte, or `None` at
    /// either limit.
    pub fn try_acquire_many(&self, key: K, units: usize) -> Option<QuotaPermit<K>> {
        let mut permit = QuotaPermit {
            counts: Arc::clone(&self.counts),
            key,
            units: 0,
        };
        self.try_grow(&mut permit, units).then_some(permit)
    }

    /// Adds `units` to a permit of this quota. Returns `false` at either limit.
    pub(crate) fn try_grow(&self, permit: &mut QuotaPermit<K>, units: usize) -> bool {
        let mut held = lock(&self.counts);
        let of_key = held.by_key.get(&permit.key).copied().unwrap_or(0);
        if units > self.per_key_max - of_key || units > self.total_max - held.total {
            return false;
        }
        held.by_key.insert(permit.key.clone(), of_key + units);
        held.total += units;
        permit.units += units;
        true
    }
}

impl<K: Eq + Hash + Clone> QuotaPermit<K> {
    /// Returns the number of permits that this one counts as.
    #[must_use]
    pub fn units(&self) -> usize {
        self.units
    }

    /// Returns the number of permits that this one's key holds in all.
    #[must_use]
    pub fn units_of_key(&self) -> usize {
        let counts = lock(&self.counts);
        counts.by_key.get(&self.key).copied().unwrap_or(0)
    }
}

impl<K: Eq + Hash + Clone> Drop for QuotaPermit<K> {
    fn drop(&mut self) {
        let mut held = lock(&self.counts);
        held.total -= self.units;
        if let Some(count) = held.by_key.get_mut(&self.key) {
            *count -= self.units;
            if *count == 0 {
                held.by_key.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_permits_per_key_and_in_total() {
        let quota = Quota::new(5, 2);
        let fill = |key: u8| -> Vec<_> { std::iter::from_fn(|| quota.try_acquire(key)).collect() };
        let held = [0, 1, 2, 3].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [2, 2, 1, 0]);
        drop(held);
        let counts = lock(&quota.counts);
        assert!(counts.by_key.is_empty() && counts.total == 0);
    }
}
