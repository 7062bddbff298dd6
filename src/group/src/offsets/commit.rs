//! OffsetCommit, TxnOffsetCommit and OffsetDelete handling.
//!
//! [`Groups::commit`] checks that the partitions exist and that the sender may commit for the
//! group. It then emits one record for each accepted offset, and stores the offset. An offset that
//! is committed in a transaction is stored as *pending*, and takes effect only when the transaction
//! commits. [`Groups::delete_offsets`] emits tombstones, except for topics to which the group still
//! subscribes.

use std::sync::Arc;

use tailwater_coordinator::{ProducerIdAndEpoch, Topics};
use uuid::Uuid;

use super::{OffsetKey, key};
use crate::error::GroupError;
use crate::groups::{Groups, STRING_BYTES_MAX};
use crate::memory::group_bytes;
use crate::records::OffsetValue;
use crate::request::{CommitOffsets, DeleteOffsets, OffsetToCommit, TopicRef};
use crate::step::Step;

/// Resolves a topic reference to its name and ID, and checks that the partition exists.
fn resolve(
    topics: &dyn Topics,
    topic: &TopicRef,
    partition: i32,
) -> Result<(Arc<str>, Uuid), GroupError> {
    let name: Arc<str> = match topic {
        TopicRef::Name(name) => name.clone(),
        TopicRef::Id(id) => Arc::from(topics.name_of(*id).ok_or(GroupError::UnknownTopicId)?),
    };
    match topics.by_name(&name) {
        Some(info) if (0..info.partitions).contains(&partition) => Ok((name, info.id)),
        _ => Err(GroupError::UnknownTopicOrPartition),
    }
}

impl Groups {
    /// Handles OffsetCommit, with one result per offset. The accepted offsets are written
    /// atomically.
    pub(crate) fn commit(
        &mut self,
        step: &mut Step<'_>,
        commit: &CommitOffsets,
    ) -> Vec<Result<(), GroupError>> {
        let offsets = commit.offsets.iter();
        let resolved: Vec<_> = offsets
            .map(|offset| resolve(step.topics, &offset.topic, offset.partition))
            .collect();

        // As in Kafka, the member is not validated if none of the partitions exists.
        let allowed = if resolved.iter().any(Result::is_ok) {
            self.may_commit(step, commit)
        } else {
            Ok(())
        };

        let offsets = commit.offsets.iter().zip(resolved);
        offsets
            .map(|(offset, resolved)| {
                let (topic, id) = resolved?;
                allowed.clone()?;
                if let Some(group) = self.find(&commit.group) {
                    let valid = group.validate_offset(commit, id, offset.partition);
                    valid.map_err(|error| error.for_transaction(commit))?;
                }
                self.commit_one(step, commit, offset, &topic, id)
            })
            .collect()
    }

    /// Checks the parts of a commit that apply to all its offsets, and extends the member's
    /// session.
    fn may_commit(
        &mut self,
        step: &mut Step<'_>,
        commit: &CommitOffsets,
    ) -> Result<(), GroupError> {
        match self.find(&commit.group) {
            Some(group) => {
                group.validate_commit(commit)?;
                self.touch_session_on_commit(step, &commit.group, &commit.member);
                Ok(())
            }
            // A client that is not a member sends a negative generation. Its commit creates a group
            // that only stores offsets.
            None if commit.generation_or_epoch < 0 => self
                .check_can_create(step, &commit.group)
                .map_err(GroupError::for_commit),
            None if commit.is_from_older_producer() => Err(GroupError::IllegalGeneration),
            None => Err(not_found(&commit.group)),
        }
    }

    /// Writes and applies one offset. `id` is the topic's ID.
    fn commit_one(
        &mut self,
        step: &mut Step<'_>,
        commit: &CommitOffsets,
        offset: &OffsetToCommit,
        topic: &Arc<str>,
        id: Uuid,
    ) -> Result<(), GroupError> {
        let metadata = offset.metadata.clone().unwrap_or_else(|| Arc::from(""));

        // As in Kafka, the configured limit counts UTF-16 code units. The record's format also
        // limits the bytes.
        let units = metadata.encode_utf16().count();
        if units > step.config.offset_metadata_max || metadata.len() > STRING_BYTES_MAX {
            return Err(GroupError::OffsetMetadataTooLarge);
        }

        // Old request versions have their own retention time, where -1 means the broker's default.
        let expire_ms = commit.retention_ms.filter(|ms| *ms != -1);
        let value = OffsetValue {
            offset: offset.offset,
            leader_epoch: offset.leader_epoch,
            metadata,
            commit_ms: step.inputs.wall_ms,
            expire_ms: expire_ms.map(|ms| step.inputs.wall_ms.saturating_add(ms)),
            topic: id,
        };

        self.reserve_memory(step, commit, topic, offset.partition, &value)?;
        step.record(key(&commit.group, topic, offset.partition).record(value.encode()));
        self.create_if_missing(&commit.group);

        // A transactional offset takes effect only when its transaction commits. An ordinary offset
        // takes effect now, and overrides the partition's pending offsets, because it is later in
        // the log.
        let group = &commit.group;
        let partition = offset.partition;
        if let Some(transaction) = commit.transaction {
            let producer_id = transaction.producer_id;
            step.outcome.transaction =
                Some(ProducerIdAndEpoch::new(producer_id, transaction.epoch));
            let offset_key = OffsetKey {
                group: group.clone(),
                topic: topic.clone(),
                partition,
            };
            self.pending.put(producer_id, offset_key, value);
        } else {
            self.offsets.put(group, topic, partition, value);
            self.pending.supersede(group, topic, partition);
        }
        Ok(())
    }

    /// Reserves memory for an offset. Replacing an existing offset needs no extra memory unless its
    /// metadata grows, so groups can keep committing at the memory limit. A transactional offset
    /// does, because it is kept beside the existing offset until the transaction ends.
    fn reserve_memory(
        &self,
        step: &mut Step<'_>,
        commit: &CommitOffsets,
        topic: &Arc<str>,
        partition: i32,
        value: &OffsetValue,
    ) -> Result<(), GroupError> {
        let group = &commit.group;
        let pending_bytes = commit.transaction.map_or(0, |transaction| {
            let key = OffsetKey::new(group, topic, partition);
            self.pending.growth(transaction.producer_id, &key, value)
        });

        let reserved = match self.offsets.find(group, topic, partition) {
            Some(before) => {
                let more = super::bytes_of(value).saturating_sub(super::bytes_of(before));
                step.memory_budget.reserve_growth(more.max(pending_bytes))
            }
            None => {
                let new_group_bytes = match self.find(group) {
                    Some(_) => 0,
                    None => group_bytes(group),
                };
                let more = self.offsets.growth(group, topic, value).max(pending_bytes);
                step.memory_budget.reserve_new(new_group_bytes + more)
            }
        };
        reserved.map_err(|full| GroupError::from(full).for_commit())
    }

    /// Returns whether a partition has a committed offset, or a pending one in an open transaction.
    fn has_offset(
        &self,
        step: &Step<'_>,
        group: &Arc<str>,
        topic: &Arc<str>,
        partition: i32,
    ) -> bool {
        self.offsets.find(group, topic, partition).is_some()
            || self.pending.has(step.topics, group, topic, partition)
    }

    /// Handles OffsetDelete, with one result per partition.
    pub(crate) fn delete_offsets(
        &mut self,
        step: &mut Step<'_>,
        delete: &DeleteOffsets,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let group = self
            .find(&delete.group)
            .ok_or_else(|| not_found(&delete.group))?;
        group.validate_offset_delete()?;

        // Decide on every partition first, and delete afterwards.
        let mut results = Vec::new();
        let mut deleted = Vec::new();
        for (topic, partitions) in &delete.topics {
            let subscribed = group.is_subscribed(topic);
            for partition in partitions {
                let has_offset = self.has_offset(step, &delete.group, topic, *partition);
                let named = TopicRef::Name(topic.clone());
                let exists = resolve(step.topics, &named, *partition).is_ok();
                if !exists && !has_offset {
                    results.push(Err(GroupError::UnknownTopicOrPartition));
                } else if subscribed {
                    results.push(Err(GroupError::GroupSubscribedToTopic));
                } else {
                    if has_offset {
                        deleted.push((topic, *partition));
                    }
                    results.push(Ok(()));
                }
            }
        }

        for (topic, partition) in deleted {
            // The request may list a partition twice.
            if self.has_offset(step, &delete.group, topic, partition) {
                step.record(key(&delete.group, topic, partition).tombstone());
                self.offsets.remove(&delete.group, topic, partition);
                self.pending.remove(&delete.group, topic, partition);
            }
        }
        self.remove_if_unused(step, &delete.group);
        Ok(results)
    }
}

/// Builds the error for a group that does not exist.
pub(crate) fn not_found(group: &str) -> GroupError {
    GroupError::GroupIdNotFound(format!("Group {group} not found."))
}
