//! Online conversion of a group between the classic and consumer (KIP-848) protocols.
//!
//! [`ConsumerGroup::from_classic`] upgrades a classic group when the first consumer-protocol member
//! joins. It decodes each member's subscription and assignment, which a classic group keeps as
//! opaque bytes. [`ConsumerGroup::to_classic`] encodes the assignments again when the last
//! consumer-protocol member leaves. The members keep their partitions in both directions, and
//! offsets are not affected.
//!
//! Source: Kafka's `ConsumerGroup.fromClassicGroup` and `ClassicGroup.fromConsumerGroup`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::consumer_protocol::{Assignment, ElementBudget, Subscription};
use tailwater_coordinator::Record;

use super::classic::embedded_assignment;
use super::group::ConsumerGroup;
use super::heartbeat::Context;
use super::heartbeat::sorted;
use super::member::{Member, Owned, Target};
use crate::TopicIdPartition;
use crate::assignor::Partitions;
use crate::error::GroupError;
use crate::records::{ClassicMetadata, ConsumerMemberValue};

/// The state of a classic group that a migration preserves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClassicState {
    pub(crate) group: Arc<str>,
    pub(crate) generation: i32,
    /// The selected protocol, or empty if there is none.
    pub(crate) protocol: Arc<str>,
    pub(crate) members: Vec<ClassicStateMember>,
}

/// The state of a classic group member that a migration preserves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClassicStateMember {
    pub(crate) id: Arc<str>,
    pub(crate) instance: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) client_host: Arc<str>,
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) session_timeout_ms: i32,
    pub(crate) protocols: Vec<(Arc<str>, Bytes)>,
    pub(crate) assignment: Bytes,
}

fn upgrade_error(group: &str, reason: &str) -> GroupError {
    GroupError::GroupIdNotFound(format!(
        "Cannot upgrade classic group {group} to consumer group because {reason}."
    ))
}

impl ConsumerGroup {
    /// Converts a classic group to the consumer protocol. Members keep their assignments, and the
    /// generation becomes the epoch. Emits the new group's records; the caller writes the classic
    /// group's tombstone.
    pub(crate) fn from_classic(
        context: &Context<'_>,
        state: &ClassicState,
        out: &mut Vec<Record>,
    ) -> Result<ConsumerGroup, GroupError> {
        if !context.config.consumer_migration.allows_upgrade() {
            return Err(upgrade_error(&state.group, "online upgrade is disabled"));
        }
        if state.members.len() > context.config.consumer_members_max {
            let reason = "the group size exceeds the consumer group maximum size";
            return Err(upgrade_error(&state.group, reason));
        }

        let mut group = ConsumerGroup::new(state.group.clone());
        group.epoch = state.generation;
        group.target_epoch = state.generation;

        // Each member's current assignment also becomes its target. `budget` limits the topic names
        // and partitions that are decoded for all members together.
        let mut already_assigned = BTreeSet::new();
        let mut budget = ElementBudget::for_group();
        for classic in &state.members {
            let member =
                upgrade_member(context, state, classic, &mut already_assigned, &mut budget)?;
            let target: Partitions = member
                .assigned
                .iter()
                .map(|(topic, partitions)| (*topic, partitions.keys().copied().collect()))
                .collect();
            group.apply_member_metadata(&member.id, member.meta.clone());
            group.apply_target(&member.id, Some(Target::new(target)));
            group.apply_current(member);
        }

        // Write all records of the new group, and start the members' timers.
        group.snapshot(out);
        group.loaded(context.inputs, context.config, context.topics);
        Ok(group)
    }

    /// Converts this group to a classic group without the members in `leaving`. Emits tombstones
    /// for all of this group's records; the caller writes the classic group's record.
    pub(crate) fn to_classic(
        &self,
        context: &Context<'_>,
        leaving: &BTreeSet<Arc<str>>,
        out: &mut Vec<Record>,
    ) -> ClassicState {
        self.tombstones(out);
        let remaining = self
            .members
            .values()
            .filter(|member| !leaving.contains(&member.id));
        let members: Vec<ClassicStateMember> = remaining
            .filter_map(|member| {
                let classic = member.meta.classic.as_ref()?;
                Some(ClassicStateMember {
                    id: member.id.clone(),
                    instance: member.meta.instance.clone(),
                    client_id: member.meta.client_id.clone(),
                    client_host: member.meta.client_host.clone(),
                    rebalance_timeout_ms: member.meta.rebalance_timeout_ms,
                    session_timeout_ms: classic.session_timeout_ms,
                    protocols: classic.protocols.clone(),
                    assignment: embedded_assignment(member, context.topics),
                })
            })
            .collect();
        ClassicState {
            group: self.id.clone(),
            generation: self.epoch,
            protocol: common_protocol(&members),
            members,
        }
    }
}

/// Selects the protocol with the most votes. Each member votes for its most preferred protocol
/// among those that all members support.
fn common_protocol(members: &[ClassicStateMember]) -> Arc<str> {
    let mut known: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
    for (name, _) in members.iter().flat_map(|member| &member.protocols) {
        *known.entry(name).or_default() += 1;
    }
    let is_common = |name: &Arc<str>| known.get(name) == Some(&members.len());

    let mut votes: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
    for member in members {
        if let Some((name, _)) = member.protocols.iter().find(|(name, _)| is_common(name)) {
            *votes.entry(name).or_default() += 1;
        }
    }
    let chosen = votes.into_iter().max_by_key(|(_, count)| *count);
    chosen.map_or_else(|| Arc::from(""), |(name, _)| name.clone())
}

/// Converts a classic member, keeping its assignment. Partitions already in `already_assigned`
/// belong to another member and are skipped; the following rebalance resolves the conflict.
fn upgrade_member(
    context: &Context<'_>,
    state: &ClassicState,
    classic: &ClassicStateMember,
    already_assigned: &mut BTreeSet<TopicIdPartition>,
    budget: &mut ElementBudget,
) -> Result<Member, GroupError> {
    let malformed = |_| upgrade_error(&state.group, "the embedded consumer protocol is malformed");

    // Decode the member's metadata for the group's protocol, or else for its preferred protocol.
    let mut protocols = classic.protocols.iter();
    let metadata = protocols
        .find(|(name, _)| *name == state.protocol)
        .or_else(|| classic.protocols.first())
        .map(|(_, metadata)| metadata.clone())
        .unwrap_or_default();
    let subscription = Subscription::decode(&metadata, budget).map_err(malformed)?;
    let assignment = Assignment::decode(&classic.assignment, budget).map_err(malformed)?;

    // User data belongs to a client-side assignor, and the coordinator's assignments have none.
    if assignment.has_user_data {
        let reason = "an unsupported custom assignor is in use. Please refer to the documentation \
                      or switch to a default assignor before re-attempting the upgrade";
        return Err(upgrade_error(&state.group, reason));
    }

    let mut assigned = Owned::new();
    let topic_names = sorted(&subscription.topics);
    for (name, partitions) in &assignment.partitions {
        // Skip assigned topics that the member does not subscribe to. The group leader chose these
        // names, and only the member's subscription was checked against ACLs.
        let is_subscribed = topic_names.binary_search(name).is_ok();
        let Some(topic) = context.topics.by_name(name).filter(|_| is_subscribed) else {
            continue;
        };
        // The leader may have assigned partitions that do not exist.
        let partitions = partitions.iter().copied();
        for partition in partitions.filter(|partition| (0..topic.partitions).contains(partition)) {
            if already_assigned.insert(TopicIdPartition::new(topic.id, partition)) {
                let topic_partitions = assigned.entry(topic.id).or_default();
                topic_partitions.insert(partition, state.generation);
            }
        }
    }

    let mut member = Member::new(classic.id.clone());
    member.epoch = state.generation;
    member.previous_epoch = state.generation;
    member.assigned = assigned;
    member.meta = ConsumerMemberValue {
        instance: classic.instance.clone(),
        rack: subscription.rack,
        client_id: classic.client_id.clone(),
        client_host: classic.client_host.clone(),
        topic_names,
        topic_regex: None,
        scoped_regex: None,
        rebalance_timeout_ms: classic.rebalance_timeout_ms,
        assignor: None,
        classic: Some(ClassicMetadata {
            session_timeout_ms: classic.session_timeout_ms,
            protocols: classic.protocols.clone(),
        }),
    };
    Ok(member)
}
