//! Positions in the sequence of snapshot records, so that a snapshot can pause after any record and
//! resume later.
//!
//! A *snapshot* is the latest record of every key of a coordinator partition. Loading replays it in
//! place of the older log. It is taken in chunks, between which the coordinator handles requests.
//! The groups come in ID order, and each group's records are ordered by kind ([`SnapshotSection`])
//! and then by key. A [`SnapshotCursor`] names the last record of a chunk.
//!
//! Invariant: a record that does not change during the snapshot is emitted exactly once. A record
//! that does change is also written to the log after the snapshot's starting offset, so it does not
//! matter whether the snapshot emitted its old or its new value.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The kinds of a group's records, in snapshot order. Within a section, records are ordered by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SnapshotSection {
    /// The position before the first record.
    Start,
    /// The metadata of consumer-protocol members.
    MemberMetadata,
    /// The epoch of a consumer-protocol group.
    Epoch,
    /// The topics that match each regular expression of a consumer-protocol group.
    Regex,
    /// The target assignments of consumer-protocol members.
    Target,
    /// The epoch of those target assignments.
    TargetEpoch,
    /// The current assignments of consumer-protocol members.
    Current,
    /// The record of a classic group.
    Classic,
    /// The records of a share group or a streams group.
    Modern,
    /// The principals to which the group is charged.
    Ownership,
    /// The group's committed offsets.
    Offset,
}

/// The snapshot position just after one of a group's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotPosition {
    section: SnapshotSection,
    /// A member ID, regular expression or topic name. Empty in a section with a single record.
    key: Arc<str>,
    /// The partition, in the offset section.
    partition: i32,
}

impl SnapshotPosition {
    /// Returns the position before a group's first record.
    pub(crate) fn start() -> SnapshotPosition {
        SnapshotPosition::of(SnapshotSection::Start)
    }

    /// Returns the position after a single-record section.
    pub(crate) fn of(section: SnapshotSection) -> SnapshotPosition {
        SnapshotPosition::at(section, &Arc::from(""))
    }

    /// Returns the position after the record with this key.
    pub(crate) fn at(section: SnapshotSection, key: &Arc<str>) -> SnapshotPosition {
        SnapshotPosition {
            section,
            key: key.clone(),
            partition: 0,
        }
    }

    /// Returns the position after a partition's offset record.
    pub(crate) fn offset(topic: &Arc<str>, partition: i32) -> SnapshotPosition {
        SnapshotPosition {
            partition,
            ..SnapshotPosition::at(SnapshotSection::Offset, topic)
        }
    }

    /// Returns whether this position precedes `section`.
    pub(crate) fn is_before(&self, section: SnapshotSection) -> bool {
        self.section < section
    }

    /// Returns the topic and partition if this position is after an offset record.
    pub(crate) fn after_offset(&self) -> Option<(&str, i32)> {
        (self.section == SnapshotSection::Offset).then_some((&*self.key, self.partition))
    }

    /// Returns the entries of `all`, the map behind `section`, that come after this position: every
    /// entry if the section is still ahead, and none if it has been passed.
    pub(crate) fn rest<'a, V>(
        &self,
        section: SnapshotSection,
        all: &'a BTreeMap<Arc<str>, V>,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a V)> + use<'a, V> {
        let from = match self.section.cmp(&section) {
            std::cmp::Ordering::Less => Some(Bound::Unbounded),
            std::cmp::Ordering::Equal => Some(Bound::Excluded(&*self.key)),
            std::cmp::Ordering::Greater => None,
        };
        let rest = from.map(|from| all.range::<str, _>((from, Bound::Unbounded)));
        rest.into_iter().flatten()
    }
}

/// The position from which a snapshot resumes, within or at the end of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotCursor {
    pub(crate) group: Arc<str>,
    pub(crate) position: SnapshotPosition,
}

#[cfg(test)]
mod tests {
    use crate::testing::{Harness, simple_commit, to_commit};
    use crate::{GroupConfig, GroupCoordinatorShard};
    use std::sync::Arc;
    use tailwater_coordinator::TopicInfo;
    use tailwater_coordinator::{CoordinatorShard, Record};
    use uuid::Uuid;

    #[test]
    fn snapshots_large_group_in_small_chunks() {
        let mut harness = Harness::without_initial_delay();
        harness.stable("g", 20);
        let id = Uuid::from_u128(9);
        let partitions = 2_000;
        let wide = TopicInfo { id, partitions };
        harness.topics.0.insert("wide".into(), wide);
        let commits = (0..2_000).map(|partition| to_commit("wide", partition, 1));
        harness.commit(simple_commit("h", commits.collect()));
        let mut records = Vec::new();
        let mut cursor = None;
        let mut steps = 0;
        loop {
            let (some, next) = harness.coordinator.snapshot_after(cursor.as_ref(), 4_096);
            let bytes: usize = some.iter().map(Record::bytes).sum();
            let last = some.last().map_or(0, Record::bytes);
            assert!(
                bytes - last < 4_096,
                "a chunk must end with the record that reaches the size limit"
            );
            records.extend(some);
            steps += 1;
            cursor = next;
            if cursor.is_none() {
                break;
            }
        }
        assert!(steps > 20, "{steps}");
        assert_eq!(records, harness.coordinator.snapshot());
        let mut coordinator = GroupCoordinatorShard::new(Arc::new(GroupConfig::default()));
        for record in &records {
            coordinator.replay(record, None).unwrap();
        }
        assert_eq!(coordinator.snapshot(), records);
    }
}
