//! The detection of keys that arrive out of order from several partitions. In the buffer, records no longer have those.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use tailwater_client::Record;
use tailwater_jobs::InputPartition;

/// The keys of one generation, which takes about 13 MB. When it is full, the previous one is forgotten.
const GENERATION_KEYS_MAX: usize = 400_000;

/// The partition and the latest timestamp of recent keys, by their hash.
#[derive(Default)]
pub(crate) struct RecentKeys {
    hasher: RandomState,
    current: HashMap<u64, (i32, i64)>,
    previous: HashMap<u64, (i32, i64)>,
}

impl RecentKeys {
    /// Notes a record. Returns `false` if another partition had its key at the same time or later.
    pub(crate) fn admit(&mut self, (topic, partition): &InputPartition, record: &Record) -> bool {
        let Some(key) = &record.key else {
            return true;
        };
        let hash = self.hasher.hash_one((topic, key));
        let last = self.current.get(&hash).or_else(|| self.previous.get(&hash));
        let (last_partition, last_ms) = last.copied().unwrap_or((*partition, i64::MIN));
        if last_partition != *partition && last_ms >= record.timestamp {
            return false;
        }
        if self.current.len() >= GENERATION_KEYS_MAX {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current
            .insert(hash, (*partition, last_ms.max(record.timestamp)));
        true
    }
}
