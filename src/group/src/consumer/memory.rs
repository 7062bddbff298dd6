//! Memory accounting and limits for consumer-protocol (KIP-848) groups.
//!
//! Before a join or a subscription change is applied, [`ConsumerGroup::check_memory`] estimates its
//! cost, and rejects it if that exceeds the coordinator's remaining memory budget. The coordinator
//! cannot reject partitions that are added to a topic. A group that lacks memory for those
//! partitions leaves them unassigned, and keeps its current ones.
//!
//! The functions here only check: they reserve from a copy of the budget. Memory is counted when
//! the group stores the change.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_coordinator::Topics;
use uuid::Uuid;

use super::group::ConsumerGroup;
use super::heartbeat::{Context, ResolvedMember};
use crate::assignor::Partitions;
use crate::error::GroupError;
use crate::memory::MEMBER_BYTES;
use crate::records::{ConsumerMemberValue, RegexValue};

impl ConsumerGroup {
    /// Checks that there is memory for a new member or for the growth of its metadata, and for the
    /// partitions of topics that are new to the group. `matched` lists the topics that match the
    /// member's regular expression, if the group has not stored them yet.
    pub(super) fn check_memory(
        &self,
        context: &Context<'_>,
        found: &ResolvedMember,
        meta: &ConsumerMemberValue,
        matched: &[Arc<str>],
    ) -> Result<(), GroupError> {
        let id = &found.member.id;
        let before = &found.member.meta;
        let is_new = found.replaces.is_none() && !self.members.contains_key(id);
        if !is_new && meta == before {
            return Ok(());
        }

        // Count the partitions of the topics that this member is the first to subscribe to.
        let mut partitions = 0;
        for name in meta.topic_names.iter() {
            if let Some(topic) = context.topics.by_name(name)
                && before.topic_names.binary_search(name).is_err()
                && !self.is_subscribed_to(name)
            {
                partitions += topic.partitions;
            }
        }

        // Add the partitions of the topics that match a new regular expression, and the partitions
        // that were added to subscribed topics since the group last looked.
        let subscribed = u64::try_from(partitions).unwrap_or(0) * NEW_PARTITION_BYTES
            + self.new_partition_bytes(context.topics, matched.iter().map(|name| &**name));
        let grown = self.grown_bytes(context.topics);
        let bytes = member_metadata_bytes(id, meta) + names_bytes(matched) + subscribed + grown;

        // Existing members have a slightly higher limit, so that they keep working when no new
        // members are admitted.
        let mut memory_budget = context.inputs.memory_budget;
        if is_new {
            memory_budget.reserve_new(bytes + MEMBER_BYTES)?;
        } else {
            memory_budget
                .reserve_growth(bytes.saturating_sub(member_metadata_bytes(id, before)))?;
        }
        Ok(())
    }

    /// Returns whether the memory budget is too small for the partitions added since the group last
    /// checked its topics.
    pub(super) fn lacks_memory_for_new_partitions(&self, context: &Context<'_>) -> bool {
        let mut memory_budget = context.inputs.memory_budget;
        memory_budget
            .reserve_growth(self.grown_bytes(context.topics))
            .is_err()
    }

    /// Returns whether there is memory to replace `known`, the topics stored for a regular
    /// expression, with its new matching topics.
    pub(super) fn has_memory_for_matches(
        &self,
        context: &Context<'_>,
        known: &[Arc<str>],
        matched: &[Arc<str>],
    ) -> bool {
        let added = matched
            .iter()
            .filter(|name| known.binary_search(name).is_err());
        let bytes = names_bytes(matched).saturating_sub(names_bytes(known))
            + self.new_partition_bytes(context.topics, added.map(|name| &**name))
            + self.grown_bytes(context.topics);
        let mut memory_budget = context.inputs.memory_budget;
        memory_budget.reserve_growth(bytes).is_ok()
    }

    /// Returns the memory needed for partitions added since the group last saw the topics.
    fn grown_bytes(&self, topics: &dyn Topics) -> u64 {
        if self.topics_seen == Some(topics.version()) {
            return 0;
        }
        self.unassigned_bytes(topics)
    }

    /// Returns the memory needed for the subscribed partitions that are in no target assignment.
    pub(super) fn unassigned_bytes(&self, topics: &dyn Topics) -> u64 {
        self.new_partition_bytes(
            topics,
            self.subscribed_names().into_iter().map(|name| &**name),
        )
    }

    /// Returns the memory needed for the partitions of these topics that no target assignment
    /// covers yet.
    fn new_partition_bytes<'a>(
        &self,
        topics: &dyn Topics,
        names: impl Iterator<Item = &'a str>,
    ) -> u64 {
        // The counts are computed only if a topic exists, because that copies a map.
        let mut assigned_counts = None;
        let mut new_partitions = 0;
        for topic in names.filter_map(|name| topics.by_name(name)) {
            let counts = assigned_counts.get_or_insert_with(|| self.assigned_partition_counts());
            let assigned = counts.get(&topic.id).copied().unwrap_or(0);
            new_partitions += u64::try_from(topic.partitions - assigned).unwrap_or(0);
        }
        new_partitions * NEW_PARTITION_BYTES
    }

    /// Returns the number of partitions of each topic that the target assignment covers.
    pub(super) fn assigned_partition_counts(&self) -> BTreeMap<Uuid, i32> {
        if !self.partition_counts.is_empty() {
            return self.partition_counts.clone();
        }

        // The counts are not persisted, so after a load derive them from the targets.
        let mut partition_counts = BTreeMap::new();
        for (topic, partitions) in self.targets.values().flat_map(|target| &target.partitions) {
            let count = partition_counts.entry(*topic).or_insert(0);
            let end = partitions.last().map_or(0, |last| last + 1);
            *count = end.max(*count);
        }
        partition_counts
    }
}

/// The estimated memory usage of one owned partition.
pub(super) const PARTITION_BYTES: u64 = 96;

/// The estimated memory usage of a newly subscribed partition: its ownership entry and its entry in
/// a target assignment.
const NEW_PARTITION_BYTES: u64 = PARTITION_BYTES + TARGET_PARTITION_BYTES;

/// The estimated memory usage of one partition in a target assignment.
const TARGET_PARTITION_BYTES: u64 = PARTITION_BYTES / 4;

// The estimated overheads of the group's other entries, excluding their strings.
const NAME_BYTES: u64 = 32;
const PROTOCOL_BYTES: usize = 64;
const METADATA_BYTES: usize = 256;
const TARGET_BYTES: u64 = 64;
const TARGET_TOPIC_BYTES: u64 = 128;
const REGEX_BYTES: u64 = 128;

fn names_bytes(names: &[Arc<str>]) -> u64 {
    names.iter().map(|name| name_bytes(name)).sum()
}

fn name_bytes(name: &str) -> u64 {
    name.len() as u64 + NAME_BYTES
}

pub(super) fn member_metadata_bytes(id: &str, meta: &ConsumerMemberValue) -> u64 {
    let classic = meta.classic.as_ref().map_or(0, |classic| {
        let protocols = classic.protocols.iter();
        protocols
            .map(|(name, bytes)| name.len() + bytes.len() + PROTOCOL_BYTES)
            .sum()
    });
    let texts = [
        &meta.instance,
        &meta.rack,
        &meta.topic_regex,
        &meta.scoped_regex,
        &meta.assignor,
    ];
    let texts: usize = texts.into_iter().flatten().map(|text| text.len()).sum();
    let member_bytes =
        texts + classic + meta.client_id.len() + meta.client_host.len() + id.len() + METADATA_BYTES;
    member_bytes as u64 + names_bytes(&meta.topic_names)
}

pub(super) fn target_bytes(target: &Partitions) -> u64 {
    let lists = target.values();
    TARGET_BYTES
        + lists
            .map(|list| TARGET_TOPIC_BYTES + TARGET_PARTITION_BYTES * list.len() as u64)
            .sum::<u64>()
}

pub(super) fn regex_bytes(regex: &str, value: &RegexValue) -> u64 {
    REGEX_BYTES + regex.len() as u64 + names_bytes(&value.topics)
}
