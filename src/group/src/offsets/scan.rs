//! The two operations that go through the committed offsets of all consumer groups.
//!
//! - [`Offsets::next_topic`] supplies the consumer lag metrics. Each call returns the offsets of
//!   one group in one topic, and the caller passes that group and topic back to get the next. The
//!   coordinator can therefore do other work between calls.
//! - [`Offsets::clamp`] is for a restore, which rebuilds the logs from a backup. If a group has
//!   committed offset 120 and the restored log ends at 100, `clamp` returns a record for
//!   `__consumer_offsets` that lowers the committed offset to 100.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use tailwater_coordinator::{Record, Topics};

use super::Offsets;
use super::expire::is_of_deleted_topic;
use crate::records::OffsetValue;

/// The position of a scan of committed offsets: the group and topic that it returned last.
#[derive(Debug, Clone)]
pub struct OffsetsCursor {
    /// The group ID.
    pub group: Arc<str>,
    /// The topic name.
    pub topic: Arc<str>,
}

/// The committed offsets of one group in one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicOffsets {
    /// The group ID.
    pub group: Arc<str>,
    /// The topic's name.
    pub topic: Arc<str>,
    /// Pairs of partition index and offset. Omits negative offsets and those of a deleted topic, so
    /// it may be empty.
    pub offsets: Vec<(i32, i64)>,
}

impl Offsets {
    /// Returns the records that lower every committed offset beyond `end_offset(topic, partition)`
    /// to that offset. A restore needs them, because a restored log can end before the offsets that
    /// were committed for it.
    pub(crate) fn clamp(&self, end_offset: &dyn Fn(&str, i32) -> i64) -> Vec<Record> {
        let mut records = Vec::new();
        for (group, by_topic) in &self.by_group {
            for (topic, partitions) in by_topic {
                for (partition, value) in partitions {
                    let offset = end_offset(topic, *partition);
                    if value.offset > offset {
                        let clamped = OffsetValue {
                            offset,
                            leader_epoch: -1,
                            ..value.clone()
                        };
                        records.push(super::key(group, topic, *partition).record(clamped.encode()));
                    }
                }
            }
        }
        records
    }

    /// Returns the offsets of the first group and topic that sort after `after`, which is the group
    /// and topic of the previous result. Returns `None` after the last.
    pub(crate) fn next_topic(
        &self,
        after: Option<&OffsetsCursor>,
        topics: &dyn Topics,
    ) -> Option<TopicOffsets> {
        let first_group = after.map_or(Unbounded, |last| Included(&*last.group));
        let mut groups = self.by_group.range::<str, _>((first_group, Unbounded));
        groups.find_map(|(group, by_topic)| {
            let first_topic = match after {
                Some(last) if last.group == *group => Excluded(&*last.topic),
                _ => Unbounded,
            };
            let (topic, partitions) = by_topic.range::<str, _>((first_topic, Unbounded)).next()?;
            let valid = partitions.iter().filter(|(_, value)| {
                value.offset >= 0 && !is_of_deleted_topic(topics, topic, value)
            });
            Some(TopicOffsets {
                group: Arc::clone(group),
                topic: Arc::clone(topic),
                offsets: valid.map(|(index, value)| (*index, value.offset)).collect(),
            })
        })
    }
}
