//! The age of a group's oldest unconsumed record, for the column `lag_seconds` of `tailwater top`.
//!
//! Finding that record's timestamp takes a fetch, which is too expensive for every refresh.
//! [`RecordAges`] therefore caches the timestamp for each partition. While the committed offset
//! stays the same, the record is the same, so its age grows without a new fetch. Once the offset
//! moves, the age stays at its last value until the next fetch.

use std::collections::BTreeMap;

use tailwater_client::{Committed, TopicPartition};

use crate::groups::age_seconds;

/// The minimum interval between fetches from a partition whose committed offset keeps moving.
const MOVING_INTERVAL_MS: i64 = 30_000;
/// The interval for a partition whose committed offset stays the same. Retention may still remove
/// its record.
const UNMOVED_INTERVAL_MS: i64 = 600_000;

/// The cached timestamp of the record at one partition's committed offset.
#[derive(Debug)]
struct Lookup {
    offset: i64,
    timestamp_ms: Option<i64>,
    fetched_ms: i64,
    /// The last time at which `offset` was the committed one.
    confirmed_ms: i64,
}

/// The timestamps at one group's committed offsets.
#[derive(Debug, Default)]
pub(super) struct RecordAges(BTreeMap<TopicPartition, Lookup>);

impl RecordAges {
    /// Returns the highest age in seconds among the `lagging` partitions. Calls `fetch` for the
    /// timestamps that are due. Until then, a partition whose offset has moved keeps its last age.
    pub(super) fn oldest(
        &mut self,
        lagging: &Committed,
        now_ms: i64,
        fetch: impl FnOnce(&Committed) -> anyhow::Result<BTreeMap<TopicPartition, i64>>,
    ) -> anyhow::Result<Option<f64>> {
        // Evict the timestamps that are due to be fetched again.
        self.0.retain(|partition, known| {
            let is_unmoved = lagging.get(partition) == Some(&known.offset);
            if is_unmoved {
                known.confirmed_ms = now_ms;
            }
            let interval_ms = if is_unmoved && known.timestamp_ms.is_some() {
                UNMOVED_INTERVAL_MS
            } else {
                MOVING_INTERVAL_MS
            };
            now_ms < known.fetched_ms + interval_ms
        });

        // Fetch the timestamps of the lagging partitions that have no cached entry.
        let mut due = lagging.clone();
        due.retain(|partition, _| !self.0.contains_key(partition));
        if !due.is_empty() {
            let timestamps = fetch(&due)?;
            for (partition, offset) in due {
                let lookup = Lookup {
                    offset,
                    timestamp_ms: timestamps.get(&partition).copied(),
                    fetched_ms: now_ms,
                    confirmed_ms: now_ms,
                };
                self.0.insert(partition, lookup);
            }
        }

        // Measure each age at the time when its offset was last confirmed.
        let known = lagging.keys().filter_map(|partition| self.0.get(partition));
        Ok(known
            .filter_map(|lookup| age_seconds(lookup.timestamp_ms?, lookup.confirmed_ms))
            .reduce(f64::max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_again_only_after_the_offset_has_moved_and_the_interval_has_passed() {
        let mut ages = RecordAges::default();
        let mut fetches = 0;
        // Each record's timestamp equals its offset.
        let mut at = |offset, now_ms| {
            let lagging = Committed::from([(TopicPartition::new("t", 0), offset)]);
            let age = ages.oldest(&lagging, now_ms, |due| {
                fetches += 1;
                Ok(due.clone())
            });
            (age.unwrap(), fetches)
        };
        assert_eq!(at(1_000, 2_000), (Some(1.0), 1));
        assert_eq!(at(1_000, 61_000), (Some(60.0), 1));
        assert_eq!(at(60_000, 62_000), (Some(2.0), 2));
        assert_eq!(at(69_000, 70_000), (Some(2.0), 2));
    }
}
