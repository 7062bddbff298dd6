//! A limit on concurrent uses of a resource, in total and by each client or user.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::lock;

type Counts<K> = Arc<Mutex<BTreeMap<K, usize>>>;

/// Counts the permits that each key holds.
pub(crate) struct Quota<K> {
    counts: Counts<K>,
    total_max: usize,
    per_key_max: usize,
}

/// One use of a [`Quota`], which ends when it is dropped.
pub(crate) struct QuotaPermit<K: Ord + Clone> {
    counts: Counts<K>,
    key: K,
}

impl<K: Ord + Clone> Quota<K> {
    pub(crate) fn new(total_max: usize, per_key_max: usize) -> Self {
        Self {
            counts: Arc::default(),
            total_max,
            per_key_max,
        }
    }

    /// Returns a permit, or `None` at either limit.
    pub(crate) fn try_acquire(&self, key: K) -> Option<QuotaPermit<K>> {
        let mut held = lock(&self.counts);
        let of_key = held.get(&key).copied().unwrap_or(0);
        if of_key >= self.per_key_max || held.values().sum::<usize>() >= self.total_max {
            return None;
        }
        held.insert(key.clone(), of_key + 1);
        let counts = Arc::clone(&self.counts);
        Some(QuotaPermit { counts, key })
    }
}

impl<K: Ord + Clone> Drop for QuotaPermit<K> {
    fn drop(&mut self) {
        let mut held = lock(&self.counts);
        if let Some(count @ 2..) = held.remove(&self.key) {
            held.insert(self.key.clone(), count - 1);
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
        assert!(lock(&quota.counts).is_empty());
    }
}
