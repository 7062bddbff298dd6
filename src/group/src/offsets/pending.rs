//! Pending transactional offsets, which take effect when their transaction commits.
//!
//! As in Kafka, the latest record for a partition wins, whether or not it is transactional: a pending offset that is
//! superseded before its transaction ends never takes effect. While a partition has a pending offset, fetches that
//! require stable offsets fail for it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use tailwater_coordinator::Topics;

use super::expire::is_of_deleted_topic;
use super::{bytes_of, topic_bytes};
use crate::records::OffsetValue;

/// A group ID, topic name and partition index.
pub(crate) type OffsetKey = (Arc<str>, Arc<str>, i32);

#[derive(Debug, PartialEq)]
struct PendingOffset {
    /// A sequence number that reflects the record's order in the log.
    order: u64,
    value: OffsetValue,
    /// Whether the offset has not been superseded by a later record.
    counts: bool,
}

/// The pending offsets of all open transactions.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// Each partition's pending offsets, by producer ID.
    by_partition: BTreeMap<OffsetKey, BTreeMap<i64, PendingOffset>>,
    by_producer: BTreeMap<i64, BTreeSet<OffsetKey>>,
    last_order: u64,
    /// The estimated memory usage.
    bytes: u64,
}

fn bytes(key: &OffsetKey, waiting: &PendingOffset) -> u64 {
    key.0.len() as u64 + topic_bytes(&key.1) + bytes_of(&waiting.value)
}

impl Pending {
    /// Returns the estimated memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether an open transaction may still change a partition's offset. Offsets of a
    /// deleted topic of the same name do not count.
    pub(crate) fn has(
        &self,
        topics: &dyn Topics,
        group: &Arc<str>,
        topic: &Arc<str>,
        partition: i32,
    ) -> bool {
        if self.by_partition.is_empty() {
            return false;
        }
        let key = (group.clone(), topic.clone(), partition);
        let all = self.by_partition.get(&key).into_iter();
        all.flat_map(BTreeMap::values)
            .any(|waiting| !is_of_deleted_topic(topics, topic, &waiting.value))
    }

    /// Returns the next partition with pending offsets, in key order.
    pub(super) fn next_partition(&self, after: Option<&OffsetKey>) -> Option<&OffsetKey> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self
            .by_partition
            .range::<OffsetKey, _>((from, Bound::Unbounded));
        rest.next().map(|(key, _)| key)
    }

    /// Returns whether a group has any pending offset.
    pub(crate) fn has_any(&self, group: &str) -> bool {
        self.partitions(group).next().is_some()
    }

    /// Returns the partitions for which a group has pending offsets.
    pub(crate) fn partitions(&self, group: &str) -> impl Iterator<Item = (&Arc<str>, i32)> {
        let from: OffsetKey = (Arc::from(group), Arc::from(""), i32::MIN);
        let all = if self.by_partition.is_empty() {
            None
        } else {
            Some(
                self.by_partition
                    .range((Bound::Included(from), Bound::Unbounded)),
            )
        };
        let all = all.into_iter().flatten();
        let in_group = all.take_while(move |((key_group, ..), _)| **key_group == *group);
        in_group.map(|((_, topic, partition), _)| (topic, *partition))
    }

    /// Stores a pending offset until its transaction ends.
    pub(crate) fn put(&mut self, producer_id: i64, key: OffsetKey, value: OffsetValue) {
        self.last_order += 1;
        let waiting = PendingOffset {
            order: self.last_order,
            value,
            counts: true,
        };
        self.bytes += bytes(&key, &waiting);
        let keys = self.by_producer.entry(producer_id).or_default();
        keys.insert(key.clone());
        let all = self.by_partition.entry(key.clone()).or_default();
        if let Some(old) = all.insert(producer_id, waiting) {
            self.bytes -= bytes(&key, &old);
        }
    }

    /// Marks a partition's pending offsets as superseded by a non-transactional commit.
    pub(crate) fn supersede(&mut self, group: &Arc<str>, topic: &Arc<str>, partition: i32) {
        self.supersede_before((group.clone(), topic.clone(), partition), u64::MAX);
    }

    fn supersede_before(&mut self, key: OffsetKey, order: u64) {
        if let Some(all) = self.by_partition.get_mut(&key) {
            let earlier = all.values_mut().filter(|waiting| waiting.order < order);
            earlier.for_each(|waiting| waiting.counts = false);
        }
    }

    /// Discards all pending offsets of a partition whose offset was deleted.
    pub(crate) fn remove(&mut self, group: &Arc<str>, topic: &Arc<str>, partition: i32) {
        let key = (group.clone(), topic.clone(), partition);
        for (producer_id, waiting) in self.by_partition.remove(&key).unwrap_or_default() {
            self.bytes -= bytes(&key, &waiting);
            self.unlink_producer(producer_id, &key);
        }
    }

    fn unlink_producer(&mut self, producer_id: i64, key: &OffsetKey) {
        if let Some(keys) = self.by_producer.get_mut(&producer_id) {
            keys.remove(key);
            if keys.is_empty() {
                self.by_producer.remove(&producer_id);
            }
        }
    }

    /// Removes a transaction's pending offsets. Returns each partition with the offset to apply, or `None` if it was
    /// aborted or superseded.
    pub(crate) fn end(
        &mut self,
        producer_id: i64,
        commits: bool,
    ) -> Vec<(OffsetKey, Option<OffsetValue>)> {
        let keys = self.by_producer.remove(&producer_id).unwrap_or_default();
        let mut ended = Vec::with_capacity(keys.len());
        for key in keys {
            let Some(all) = self.by_partition.get_mut(&key) else {
                continue;
            };
            let Some(waiting) = all.remove(&producer_id) else {
                continue;
            };
            self.bytes -= bytes(&key, &waiting);
            if all.is_empty() {
                self.by_partition.remove(&key);
            }
            let counts = commits && waiting.counts;
            if counts {
                self.supersede_before(key.clone(), waiting.order);
            }
            ended.push((key, counts.then_some(waiting.value)));
        }
        ended
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        let mut sum = 0;
        for (key, all) in &self.by_partition {
            assert!(!all.is_empty(), "partition entry has no pending offsets");
            for (producer_id, waiting) in all {
                assert!(self.by_producer[producer_id].contains(key));
                sum += bytes(key, waiting);
            }
        }
        assert_eq!(
            sum, self.bytes,
            "memory accounting of pending offsets is wrong"
        );
        let by_partition: usize = self.by_partition.values().map(BTreeMap::len).sum();
        let by_producer: usize = self.by_producer.values().map(BTreeSet::len).sum();
        assert_eq!(by_partition, by_producer);
    }
}
