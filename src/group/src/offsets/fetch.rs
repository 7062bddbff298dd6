//! OffsetFetch handling: returns a group's committed offsets, for the requested partitions or for
//! all that have one.
//!
//! A partition without an offset gets -1. So does a partition whose offset belongs to a deleted
//! topic: those offsets are removed in the background, so each offset's topic ID is checked here.
//! If an open transaction has committed an offset for a partition, a request with `require_stable`
//! gets `UNSTABLE_OFFSET_COMMIT` for it (KIP-447).

use std::sync::Arc;

use crate::error::GroupError;
use crate::groups::Groups;
use crate::records::OffsetValue;
use crate::reply::{FetchedOffset, FetchedOffsets};
use crate::request::{FetchOffsets, OffsetSelection, TopicRef};
use crate::step::Step;

use super::ByPartition;
use super::expire::is_of_deleted_topic;

fn committed(partition: i32, value: &OffsetValue) -> FetchedOffset {
    FetchedOffset {
        partition,
        offset: value.offset,
        leader_epoch: value.leader_epoch,
        metadata: Some(value.metadata.clone()),
        error: None,
    }
}

fn no_offset(partition: i32, error: Option<GroupError>) -> FetchedOffset {
    FetchedOffset {
        partition,
        offset: -1,
        leader_epoch: -1,
        metadata: Some(Arc::from("")),
        error,
    }
}

fn visible_offsets(
    partitions: &ByPartition,
    is_visible: impl Fn(&OffsetValue) -> bool,
) -> Vec<FetchedOffset> {
    let partitions = partitions.iter().filter(|(_, value)| is_visible(value));
    partitions
        .map(|(partition, value)| committed(*partition, value))
        .collect()
}

impl Groups {
    /// Handles OffsetFetch. An unknown group is treated as having no committed offsets.
    pub(crate) fn fetch(
        &self,
        step: &Step<'_>,
        fetch: &FetchOffsets,
    ) -> Result<FetchedOffsets, GroupError> {
        if let Some(group) = self.find(&fetch.group) {
            group.validate_fetch(fetch)?;
        }

        let topics = match &fetch.wanted {
            OffsetSelection::All => {
                let topics = self.offsets.of(&fetch.group).into_iter().flatten();
                topics
                    .map(|(topic, partitions)| {
                        let mut visible = visible_offsets(partitions, |value| {
                            !is_of_deleted_topic(step.topics, topic, value)
                        });
                        self.hide_unstable(step, fetch, topic, &mut visible);
                        (TopicRef::Name(topic.clone()), visible)
                    })
                    .filter(|(_, visible)| !visible.is_empty())
                    .collect()
            }
            OffsetSelection::Of(wanted) => {
                let wanted = wanted.iter();
                wanted
                    .map(|(topic, partitions)| {
                        let found = self.fetch_topic(step, fetch, topic, partitions);
                        (topic.clone(), found)
                    })
                    .collect()
            }
        };
        Ok(FetchedOffsets { topics })
    }

    /// If the request requires stable offsets, replaces each offset that has a pending
    /// transactional commit with `UNSTABLE_OFFSET_COMMIT`.
    fn hide_unstable(
        &self,
        step: &Step<'_>,
        fetch: &FetchOffsets,
        topic: &Arc<str>,
        found: &mut [FetchedOffset],
    ) {
        if !fetch.require_stable {
            return;
        }
        for offset in found {
            if self
                .pending
                .has(step.topics, &fetch.group, topic, offset.partition)
            {
                *offset = no_offset(offset.partition, Some(GroupError::UnstableOffsetCommit));
            }
        }
    }

    /// Returns the offsets of the requested partitions of one topic.
    fn fetch_topic(
        &self,
        step: &Step<'_>,
        fetch: &FetchOffsets,
        topic: &TopicRef,
        partitions: &[i32],
    ) -> Vec<FetchedOffset> {
        let name = match topic {
            TopicRef::Name(name) => Some(&**name),
            TopicRef::Id(id) => step.topics.name_of(*id),
        };
        let Some(name) = name else {
            let unknown = |partition: &i32| no_offset(*partition, Some(GroupError::UnknownTopicId));
            return partitions.iter().map(unknown).collect();
        };

        let mut found = Vec::with_capacity(partitions.len());
        for &partition in partitions {
            found.push(match self.offsets.find(&fetch.group, name, partition) {
                Some(value) if !is_of_deleted_topic(step.topics, name, value) => {
                    committed(partition, value)
                }
                _ => no_offset(partition, None),
            });
        }
        self.hide_unstable(step, fetch, &Arc::from(name), &mut found);
        found
    }
}
