//! *Pending* offsets: those that were committed in a transaction that is still open.
//!
//! TxnOffsetCommit stores them with [`Pending::put`], and the transaction's marker releases them
//! with [`Pending::end`]. While a partition has a pending offset, fetches that require stable
//! offsets fail for it.
//!
//! As in Kafka, the latest record for a partition wins, whether or not it is transactional. For
//! example, a transaction writes offset 10, an ordinary commit writes 20, and then the transaction
//! commits. The offset stays 20, because 10 was *superseded*.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use tailwater_coordinator::Topics;

use super::expire::is_of_deleted_topic;
use super::{bytes_of, topic_bytes};
use crate::memory::MemoryUsage;
use crate::records::OffsetValue;

/// The partition that an offset is committed for, with its group. Keys sort in the order of their
/// fields.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OffsetKey {
    pub(crate) group: Arc<str>,
    pub(crate) topic: Arc<str>,
    pub(crate) partition: i32,
}

impl OffsetKey {
    pub(super) fn new(group: &Arc<str>, topic: &Arc<str>, partition: i32) -> Self {
        Self {
            group: group.clone(),
            topic: topic.clone(),
            partition,
        }
    }
}

#[derive(Debug, PartialEq)]
struct PendingOffset {
    /// A sequence number that reflects the record's order in the log.
    order: u64,
    value: OffsetValue,
    /// Whether a later record for the partition has taken effect, so that this offset never will.
    is_superseded: bool,
}

/// The pending offsets of all open transactions.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// Each partition's pending offsets, by producer ID.
    by_partition: BTreeMap<OffsetKey, BTreeMap<i64, PendingOffset>>,
    by_producer: BTreeMap<i64, BTreeSet<OffsetKey>>,
    last_order: u64,
    pub(crate) memory: MemoryUsage,
}

/// Returns the estimated memory usage of one pending offset.
fn bytes(key: &OffsetKey, value: &OffsetValue) -> u64 {
    key.group.len() as u64 + topic_bytes(&key.topic) + bytes_of(value)
}

impl Pending {
    /// Returns the estimated memory usage of a group's pending offsets.
    pub(crate) fn bytes_of_group(&self, group: &str) -> u64 {
        let mut sum = 0;
        for (key, all) in self.of_group(group) {
            for pending in all.values() {
                sum += bytes(key, &pending.value);
            }
        }
        sum
    }

    /// Returns by how many bytes [`Pending::put`] would increase the memory usage.
    pub(super) fn growth(&self, producer_id: i64, key: &OffsetKey, value: &OffsetValue) -> u64 {
        let all = self.by_partition.get(key);
        let replaced = all.and_then(|all| all.get(&producer_id));
        bytes(key, value).saturating_sub(replaced.map_or(0, |old| bytes(key, &old.value)))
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
        let key = OffsetKey::new(group, topic, partition);
        let all = self.by_partition.get(&key).into_iter();
        all.flat_map(BTreeMap::values)
            .any(|pending| !is_of_deleted_topic(topics, topic, &pending.value))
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
        self.of_group(group)
            .map(|(key, _)| (&key.topic, key.partition))
    }

    /// Returns a group's partitions, each with its pending offsets by producer ID.
    fn of_group(
        &self,
        group: &str,
    ) -> impl Iterator<Item = (&OffsetKey, &BTreeMap<i64, PendingOffset>)> {
        let first = OffsetKey {
            group: Arc::from(group),
            topic: Arc::from(""),
            partition: i32::MIN,
        };
        let rest = self.by_partition.range(first..);
        rest.take_while(move |(key, _)| *key.group == *group)
    }

    /// Stores a pending offset until its transaction ends.
    pub(crate) fn put(&mut self, producer_id: i64, key: OffsetKey, value: OffsetValue) {
        self.last_order += 1;
        let pending = PendingOffset {
            order: self.last_order,
            value,
            is_superseded: false,
        };
        self.memory
            .resize(&key.group, 0, bytes(&key, &pending.value));

        let keys = self.by_producer.entry(producer_id).or_default();
        keys.insert(key.clone());
        let all = self.by_partition.entry(key.clone()).or_default();
        if let Some(old) = all.insert(producer_id, pending) {
            self.memory.resize(&key.group, bytes(&key, &old.value), 0);
        }
    }

    /// Marks a partition's pending offsets as superseded by a non-transactional commit.
    pub(crate) fn supersede(&mut self, group: &Arc<str>, topic: &Arc<str>, partition: i32) {
        self.supersede_before(OffsetKey::new(group, topic, partition), u64::MAX);
    }

    /// Marks a partition's pending offsets that were written before `order` as superseded.
    fn supersede_before(&mut self, key: OffsetKey, order: u64) {
        if let Some(all) = self.by_partition.get_mut(&key) {
            for pending in all.values_mut().filter(|pending| pending.order < order) {
                pending.is_superseded = true;
            }
        }
    }

    /// Discards all pending offsets of a partition whose offset was deleted.
    pub(crate) fn remove(&mut self, group: &Arc<str>, topic: &Arc<str>, partition: i32) {
        let key = OffsetKey::new(group, topic, partition);
        for (producer_id, pending) in self.by_partition.remove(&key).unwrap_or_default() {
            self.memory.resize(group, bytes(&key, &pending.value), 0);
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

    /// Removes a transaction's pending offsets. Returns each partition with the offset to apply, or
    /// `None` if it was aborted or superseded.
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
            let Some(pending) = all.remove(&producer_id) else {
                continue;
            };
            self.memory
                .resize(&key.group, bytes(&key, &pending.value), 0);
            if all.is_empty() {
                self.by_partition.remove(&key);
            }

            // An offset that takes effect supersedes the earlier offsets of other open
            // transactions.
            if commits && !pending.is_superseded {
                self.supersede_before(key.clone(), pending.order);
                ended.push((key, Some(pending.value)));
            } else {
                ended.push((key, None));
            }
        }
        ended
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        let mut sum = 0;
        for (key, all) in &self.by_partition {
            assert!(!all.is_empty(), "partition entry has no pending offsets");
            for (producer_id, pending) in all {
                assert!(self.by_producer[producer_id].contains(key));
                sum += bytes(key, &pending.value);
            }
        }
        assert_eq!(
            sum,
            self.memory.total(),
            "memory accounting of pending offsets is wrong"
        );
        let by_partition: usize = self.by_partition.values().map(BTreeMap::len).sum();
        let by_producer: usize = self.by_producer.values().map(BTreeSet::len).sum();
        assert_eq!(by_partition, by_producer);
    }
}
