//! The committed offsets of a coordinator partition's groups.
//!
//! [`Offsets`] stores them by group, topic and partition, and accounts for their memory. The
//! `commit` and `fetch` modules handle requests, `pending` holds the offsets of open transactions,
//! and `expire` removes offsets that are too old or whose topic was deleted.

mod commit;
mod expire;
mod fetch;
mod pending;
mod scan;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

pub(crate) use commit::not_found;
pub(crate) use expire::{DeletionScan, ScanPosition};
pub(crate) use pending::{OffsetKey, Pending};

use tailwater_coordinator::Record;

use crate::memory::{COMMITTED_BYTES, METADATA_BYTES, MemoryUsage, OFFSET_BYTES, TOPIC_BYTES};
use crate::records::{Key, OffsetValue};
use crate::snapshot::{SnapshotPosition, SnapshotSection};

pub use scan::{OffsetsCursor, TopicOffsets};

/// Offsets of a topic, by partition.
pub(crate) type ByPartition = BTreeMap<i32, OffsetValue>;
/// Offsets of a group, by topic.
pub(crate) type ByTopic = BTreeMap<Arc<str>, ByPartition>;

/// Committed offsets by group. Groups and topics without offsets have no entry.
#[derive(Debug, Default)]
pub(crate) struct Offsets {
    by_group: BTreeMap<Arc<str>, ByTopic>,
    pub(crate) memory: MemoryUsage,
}

/// Returns the estimated memory usage of one offset.
fn bytes_of(value: &OffsetValue) -> u64 {
    OFFSET_BYTES + METADATA_BYTES.max(value.metadata.len() as u64)
}

/// Returns the estimated overhead of one topic in a group's offset map.
fn topic_bytes(topic: &str) -> u64 {
    TOPIC_BYTES + topic.len() as u64
}

/// Returns the estimated overhead of a group's offset map.
fn committed_bytes(group: &str) -> u64 {
    COMMITTED_BYTES + group.len() as u64
}

fn key(group: &Arc<str>, topic: &Arc<str>, partition: i32) -> Key {
    Key::Offset {
        group: group.clone(),
        topic: topic.clone(),
        partition,
    }
}

/// Builds the tombstone for a partition's offset.
pub(crate) fn offset_tombstone(group: &Arc<str>, topic: &Arc<str>, partition: i32) -> Record {
    key(group, topic, partition).tombstone()
}

impl Offsets {
    /// Returns the estimated memory usage of a group's offsets.
    pub(crate) fn bytes_of_group(&self, group: &str) -> u64 {
        let Some(topics) = self.of(group) else {
            return 0;
        };
        let mut bytes = committed_bytes(group);
        for (topic, partitions) in topics {
            bytes += topic_bytes(topic) + partitions.values().map(bytes_of).sum::<u64>();
        }
        bytes
    }

    /// Returns a group's offsets.
    pub(crate) fn of(&self, group: &str) -> Option<&ByTopic> {
        self.by_group.get(group)
    }

    /// Returns a group's offset for one partition.
    pub(crate) fn find(&self, group: &str, topic: &str, partition: i32) -> Option<&OffsetValue> {
        self.of(group)?.get(topic)?.get(&partition)
    }

    /// Returns whether a group has any committed offset.
    pub(crate) fn has(&self, group: &str) -> bool {
        self.by_group.contains_key(group)
    }

    /// Stores an offset, replacing the previous one.
    pub(crate) fn put(
        &mut self,
        group: &Arc<str>,
        topic: &Arc<str>,
        partition: i32,
        value: OffsetValue,
    ) {
        let added = self.growth(group, topic, &value);
        let topics = self.by_group.entry(group.clone()).or_default();
        let old = topics
            .entry(topic.clone())
            .or_default()
            .insert(partition, value);
        let replaced = old.as_ref().map_or(0, bytes_of);
        self.memory.resize(group, replaced, added);
    }

    /// Returns the estimated memory for an offset, including any new group or topic entry.
    fn growth(&self, group: &str, topic: &str, value: &OffsetValue) -> u64 {
        let names = match self.of(group) {
            None => committed_bytes(group) + topic_bytes(topic),
            Some(topics) if !topics.contains_key(topic) => topic_bytes(topic),
            Some(_) => 0,
        };
        names + bytes_of(value)
    }

    /// Removes an offset.
    pub(crate) fn remove(&mut self, group: &str, topic: &str, partition: i32) {
        let Some(topics) = self.by_group.get_mut(group) else {
            return;
        };
        let Some(partitions) = topics.get_mut(topic) else {
            return;
        };

        let old = partitions.remove(&partition);
        let mut freed = old.as_ref().map_or(0, bytes_of);
        if partitions.is_empty() {
            topics.remove(topic);
            freed += topic_bytes(topic);
        }
        if topics.is_empty() {
            self.by_group.remove(group);
            freed += committed_bytes(group);
        }
        self.memory.resize(group, freed, 0);
    }

    /// Removes all offsets of a group and emits their tombstones.
    pub(crate) fn remove_all(&mut self, group: &Arc<str>, records: &mut Vec<Record>) {
        let freed = self.bytes_of_group(group);
        self.memory.resize(group, freed, 0);
        for (topic, partitions) in self.by_group.remove(group).unwrap_or_default() {
            for partition in partitions.into_keys() {
                records.push(key(group, &topic, partition).tombstone());
            }
        }
    }

    /// Returns the snapshot records of a group's offsets after the position `after`.
    pub(crate) fn snapshot_records(
        &self,
        group: &Arc<str>,
        after: &SnapshotPosition,
    ) -> impl Iterator<Item = (SnapshotPosition, Record)> {
        let topics = self.of(group);
        // Finish the partially emitted topic, then continue with the following ones.
        let partial_topic = after.after_offset().and_then(|(topic, partition)| {
            let (topic, partitions) = topics?.get_key_value(topic)?;
            let rest = (Bound::Excluded(partition), Bound::Unbounded);
            Some((topic, partitions.range(rest)))
        });
        let rest = topics.map(|topics| after.rest(SnapshotSection::Offset, topics));
        let rest = rest.into_iter().flatten();
        let rest = rest.map(|(topic, partitions)| (topic, partitions.range(..)));

        let all = partial_topic.into_iter().chain(rest);
        let group = group.clone();
        all.flat_map(move |(topic, partitions)| {
            let group = group.clone();
            partitions.map(move |(partition, value)| {
                let record = key(&group, topic, *partition).record(value.encode());
                (SnapshotPosition::offset(topic, *partition), record)
            })
        })
    }

    /// Returns whether the predicate holds for every group that has offsets.
    pub(crate) fn all_groups(&self, predicate: impl Fn(&Arc<str>) -> bool) -> bool {
        self.by_group.keys().all(predicate)
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        let mut bytes = 0;
        for (group, topics) in &self.by_group {
            assert!(!topics.is_empty(), "offset map has an empty group entry");
            assert!(
                topics.values().all(|partitions| !partitions.is_empty()),
                "offset map has an empty topic entry"
            );
            bytes += self.bytes_of_group(group);
        }
        assert_eq!(
            bytes,
            self.memory.total(),
            "memory accounting of offsets is wrong"
        );
    }
}

#[cfg(test)]
mod tests;
