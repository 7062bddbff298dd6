//! Read-only queries of a consumer-protocol group: descriptions, and validation of offset commits
//! and fetches.

use std::sync::Arc;

use tailwater_coordinator::Topics;
use uuid::Uuid;

use super::group::ConsumerGroup;
use super::member::{Member, named};
use crate::config::GroupConfig;
use crate::error::GroupError;
use crate::reply::{ConsumerDescription, ConsumerMember};
use crate::request::CommitOffsets;

impl ConsumerGroup {
    /// Returns the number of members.
    pub(crate) fn members(&self) -> usize {
        self.members.len()
    }

    /// Returns the group's ConsumerGroupDescribe entry.
    pub(crate) fn describe(
        &self,
        topics: &dyn Topics,
        config: &GroupConfig,
    ) -> ConsumerDescription {
        ConsumerDescription {
            state: self.state(),
            group_epoch: self.epoch,
            assignment_epoch: self.target_epoch,
            assignor: Arc::from(self.assignor(config).name()),
            members: self
                .members
                .values()
                .map(|member| self.describe_member(member, topics))
                .collect(),
        }
    }

    fn describe_member(&self, member: &Member, topics: &dyn Topics) -> ConsumerMember {
        let partitions = self
            .targets
            .get(&member.id)
            .into_iter()
            .flat_map(|target| &target.partitions);
        let target =
            partitions.map(|(topic, partitions)| (*topic, partitions.iter().copied().collect()));

        let meta = &member.meta;
        ConsumerMember {
            member: member.id.clone(),
            instance: meta.instance.clone(),
            rack: meta.rack.clone(),
            member_epoch: member.epoch,
            client_id: meta.client_id.clone(),
            client_host: meta.client_host.clone(),
            topic_names: meta.topic_names.to_vec(),
            topic_regex: meta.topic_regex.clone(),
            assignment: named(topics, member.owned()),
            target: named(topics, target),
            classic: member.is_classic(),
        }
    }

    /// Validates the member epoch of an offset commit. An older epoch is accepted for a partition
    /// that the member has owned since that epoch (KIP-1251). For example, a member that got the
    /// partition in epoch 3 and is now in epoch 5 may commit with epoch 3, 4 or 5.
    pub(crate) fn check_commit(
        &self,
        commit: &CommitOffsets,
        topic: Uuid,
        partition: i32,
    ) -> Result<(), GroupError> {
        let epoch = commit.generation_or_epoch;

        // A non-member may commit to an empty group, or in a transaction.
        if epoch < 0 && self.members.is_empty() {
            return Ok(());
        }
        let in_transaction = commit.transaction.is_some();
        if in_transaction && epoch < 0 && commit.member.is_empty() && commit.instance.is_none() {
            return Ok(());
        }

        let member = self
            .members
            .get(&commit.member)
            .ok_or(GroupError::UnknownMemberId)?;

        // OffsetCommit has member epochs only from version 9 on.
        if !member.is_classic() && !commit.supports_member_epochs && !in_transaction {
            return Err(GroupError::UnsupportedVersion);
        }

        let assignment_epoch = member.epoch_of(topic, partition);
        let is_assigned_at_epoch =
            assignment_epoch.is_some_and(|assignment_epoch| epoch >= assignment_epoch);
        if epoch == member.epoch || (epoch < member.epoch && is_assigned_at_epoch) {
            return Ok(());
        }
        Err(stale(member))
    }

    /// Validates the member ID and epoch of an offset fetch.
    pub(crate) fn check_fetch(&self, member: Option<&str>, epoch: i32) -> Result<(), GroupError> {
        // A non-member, such as an admin client, sends no member ID and a negative epoch.
        if member.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = self.members.get(member.unwrap_or_default());
        let member = member.ok_or(GroupError::UnknownMemberId)?;
        if epoch == member.epoch {
            Ok(())
        } else {
            Err(stale(member))
        }
    }
}

/// Returns the error for an outdated epoch, in the member's protocol.
fn stale(member: &Member) -> GroupError {
    if member.is_classic() {
        GroupError::IllegalGeneration
    } else {
        GroupError::StaleMemberEpoch
    }
}
