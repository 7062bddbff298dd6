//! The cache in which `RegistryClient` keeps the registry's responses for a few seconds.
//!
//! The caller gives each entry a lifetime and a *weight*, which is an estimate of its memory in
//! bytes. There is no background task: lookups ignore expired entries, and each insertion removes
//! them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The maximum number of entries.
const ENTRIES_MAX: usize = 1_000;
/// The maximum total weight of the entries, in bytes.
const WEIGHT_MAX: usize = 32 << 20;

/// A map whose entries expire. When a limit is reached, the entries that expire soonest are
/// evicted.
#[derive(Debug)]
pub(crate) struct ExpiringCache<K, V>(Mutex<BTreeMap<K, Entry<V>>>);

#[derive(Debug)]
struct Entry<V> {
    value: V,
    weight: usize,
    expires: Instant,
}

impl<K, V> Default for ExpiringCache<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone, V: Clone> ExpiringCache<K, V> {
    pub(crate) fn get(&self, key: &K, now: Instant) -> Option<V> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.get(key).filter(|entry| now < entry.expires)?;
        Some(entry.value.clone())
    }

    /// Adds or replaces an entry, and frees the entries that have expired.
    pub(crate) fn insert(&self, key: K, value: V, weight: usize, now: Instant, lifetime: Duration) {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|other, entry| *other != key && now < entry.expires);

        // Evict until the new entry fits. An entry above the weight limit is still added, alone.
        let mut total_weight = weight + entries.values().map(|entry| entry.weight).sum::<usize>();
        while total_weight > WEIGHT_MAX || entries.len() >= ENTRIES_MAX {
            let Some((first, entry)) = entries.iter().min_by_key(|(_, entry)| entry.expires) else {
                break;
            };
            total_weight -= entry.weight;
            let first = first.clone();
            entries.remove(&first);
        }

        let entry = Entry {
            value,
            weight,
            expires: now + lifetime,
        };
        entries.insert(key, entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_at_both_limits_and_expires() {
        let cache = ExpiringCache::default();
        let now = Instant::now();
        let after = |seconds: usize| Duration::from_secs(1 + seconds as u64);
        (0..=ENTRIES_MAX).for_each(|key| cache.insert(key, key, 1, now, after(key)));
        assert_eq!((cache.get(&0, now), cache.get(&1, now)), (None, Some(1)));
        assert_eq!(cache.get(&1, now + after(1)), None);
        cache.insert(0, 0, WEIGHT_MAX, now, after(0));
        assert_eq!(cache.get(&ENTRIES_MAX, now), None);
        cache.insert(1, 1, 0, now + after(0), after(0));
        assert_eq!(cache.0.lock().unwrap().len(), 1);
    }
}
