//! Share groups (KIP-932).
//!
//! The members of a share group read the same partitions together, and acknowledge records
//! individually. This module handles membership and assignment, starting at
//! [`Groups::share_heartbeat`]. A heartbeat with member epoch 0 joins, and one with -1 leaves. Any
//! change of subscriptions or topics raises the group epoch. The `assignor` then balances the
//! partitions, and `assignment` hands them over in the members' heartbeats.
//!
//! The `state` module stores which records of each partition are finished; to *initialize* a
//! partition is to create that state. `window` is the state machine with which a partition's leader
//! locks and delivers records.
//!
//! Kafka keeps the delivery state in a separate share coordinator, so that a reset or a deletion
//! takes several steps that can each fail. Here the group coordinator stores it, and either is one
//! batch. FindCoordinator returns that coordinator for a share key, and it serves Kafka's five
//! state APIs. The cost is that all acknowledgements of a group go through one partition of
//! `__consumer_offsets`. Deltas are written only at `share.version=2`, when all nodes can read
//! them. The state includes the log's leader epoch, so that after an unclean election the offsets
//! beyond the divergence count as undelivered.

mod assignment;
#[cfg(test)]
mod assignment_tests;
mod assignor;
mod deltas;
mod runs;
mod state;
#[cfg(test)]
mod state_tests;
mod window;
#[cfg(test)]
mod window_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_codec::kafka::flexible::{Field as _, Text};
use tailwater_codec::messages::{
    DescribedShareAssignment, DescribedShareGroup, DescribedShareMember, DescribedTopicPartitions,
    ShareAssignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicIdPartitions,
};
use tailwater_coordinator::{RecordError, Topics};
use uuid::Uuid;

use self::assignment::{Coverage, MemberProgress};
pub use self::deltas::StateWrite;
use self::state::DeltaKey;
pub use self::state::{OffsetsChange, ShareOffset, ShareState, StateOperation, StateRequest};
pub use self::window::{Acquisition, DeadLetter, DeliveryRules, DeliveryWindow, HolderId};
use crate::groups::Groups;
use crate::modern::{
    GroupKind, MemberEpochs, Membership, ModernGroup, RecordType, check_names, decode, hash_topics,
    require, wrong_kind,
};
use crate::step::Step;
use crate::{CommitOffsets, GroupError, Identity, TopicIdPartition, state_log};

/// The most topic names in the subscriptions of all members together. A change of the group
/// visits them.
const SUBSCRIPTIONS_MAX: usize = 20_000;
/// Kafka's limit on the length of a topic name.
const TOPIC_NAME_BYTES_MAX: usize = 249;
/// Kafka's code for a stable member. A share group's members are always stable, because they have
/// nothing to revoke.
const MEMBER_STATE_STABLE: i8 = 0;

tailwater_codec::flexible_structs! {
    /// The record value of a member's metadata.
    struct MemberValue {
        rack_id: Option<Text>,
        client_id: Text,
        client_host: Text,
        topic_names: Vec<Text>,
    }

    /// The record value of a member's current assignment.
    struct CurrentValue {
        epoch: i32,
        previous_epoch: i32,
        state: i8,
        assigned: Vec<TopicIdPartitions>,
    }
}

#[derive(Debug, Default)]
struct Member {
    /// The member's metadata, whose topic names are sorted and unique.
    metadata: MemberValue,
    current: CurrentValue,
    progress: MemberProgress,
}

/// A share group: its members, and the delivery state of the partitions that it reads.
#[derive(Debug, Default)]
pub(crate) struct ShareGroup {
    base: Membership,
    members: BTreeMap<Arc<str>, Member>,
    coverage: Coverage,
    /// The snapshot of each partition's state, by topic ID and partition index.
    partitions: BTreeMap<TopicIdPartition, ShareState>,
    /// The changes to those states since their snapshots.
    deltas: BTreeMap<DeltaKey, ShareState>,
    /// The metadata version for which the subscribed topics have been initialized and hashed.
    metadata_version: Option<u64>,
}

impl GroupKind for ShareGroup {
    const NAME: &'static str = "share";
}

impl Groups {
    /// Handles ShareGroupHeartbeat.
    pub(crate) fn share_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &ShareGroupHeartbeatRequest,
    ) -> Result<ShareGroupHeartbeatResponse, GroupError> {
        check_names(
            &request.group_id,
            &request.member_id,
            request.rack_id.as_deref(),
        )?;

        let joins = request.member_epoch == 0;
        let names = request
            .subscribed_topic_names
            .as_deref()
            .unwrap_or_default();
        require(
            request.member_epoch >= -1,
            "The member epoch must be -1 or more.",
        )?;
        require(
            !joins || !names.is_empty(),
            "A joining member must subscribe to a topic.",
        )?;
        require(
            names.len() <= SUBSCRIPTIONS_MAX
                && names.iter().all(|name| name.len() <= TOPIC_NAME_BYTES_MAX),
            "The subscription has too many topics, or an overlong name.",
        )?;

        self.change_modern(
            step,
            &request.group_id,
            joins,
            |group: &mut ShareGroup, step| group.heartbeat(step, identity, request),
        )
    }
}

impl ShareGroup {
    /// Handles a validated heartbeat: a join, a leave, or a member's regular heartbeat.
    fn heartbeat(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &ShareGroupHeartbeatRequest,
    ) -> Result<ShareGroupHeartbeatResponse, GroupError> {
        let id = &request.member_id;
        let epoch = request.member_epoch;
        let member = self.members.get(id);
        let known_epochs = member.map(|member| MemberEpochs {
            current: member.current.epoch,
            previous: member.current.previous_epoch,
        });
        self.base.check_epoch(step, epoch, known_epochs)?;

        let response = ShareGroupHeartbeatResponse {
            member_id: Some(id.clone()),
            member_epoch: epoch,
            ..Default::default()
        };

        // While the disk is full, reject the heartbeats that may have to write.
        let is_full_request = request.subscribed_topic_names.is_some();
        if step.inputs.is_disk_full && (epoch <= 0 || is_full_request) {
            return Err(GroupError::CoordinatorNotAvailable);
        }

        if epoch < 0 {
            self.end_session(step, id, state_log::MEMBER_LEFT);
            return Ok(response);
        }

        // A request has the subscription only if the member joins, changes it, or repeats all
        // fields.
        let mut has_changed = false;
        if let Some(names) = &request.subscribed_topic_names {
            let stored_rack = || self.members.get(id)?.metadata.rack_id.clone();
            let metadata = MemberValue {
                rack_id: request.rack_id.clone().or_else(stored_rack),
                client_id: identity.client_id.clone(),
                client_host: identity.client_host.clone(),
                topic_names: BTreeSet::from_iter(names).into_iter().cloned().collect(),
            };
            has_changed = self.update_member(step, id, metadata)?;
        }

        // Extend the session, and bring the member's assignment up to date.
        self.extend_session(step, id);
        let mut has_new_assignment = false;
        if !step.inputs.is_disk_full {
            self.follow_topics(step, has_changed)?;
            has_new_assignment = self.assign(step, id, epoch);
        }

        let current = &self.members[id].current;
        let needs_assignment = is_full_request || has_new_assignment || current.epoch != epoch;
        Ok(ShareGroupHeartbeatResponse {
            member_epoch: current.epoch,
            heartbeat_interval_ms: self.base.setting(step, "heartbeat.interval.ms"),
            assignment: needs_assignment.then(|| ShareAssignment {
                topic_partitions: current.assigned.clone(),
            }),
            ..response
        })
    }

    /// Stores a member, and returns whether its subscription has changed.
    fn update_member(
        &mut self,
        step: &mut Step<'_>,
        id: &Arc<str>,
        metadata: MemberValue,
    ) -> Result<bool, GroupError> {
        if self
            .members
            .get(id)
            .is_some_and(|member| member.metadata == metadata)
        {
            return Ok(false);
        }

        // Check the group's limits.
        let others = self.members.iter().filter(|(other, _)| *other != id);
        let other_subscriptions: usize = others
            .map(|(_, member)| member.metadata.topic_names.len())
            .sum();
        if other_subscriptions + metadata.topic_names.len() > SUBSCRIPTIONS_MAX {
            return Err(GroupError::GroupMaxSizeReached);
        }
        let record_bytes = self.base.store.cost(id.len(), metadata.encoded(0).len());
        step.memory_budget.reserve_new(2 * record_bytes)?;

        // Initialize the partitions before storing the member, because that can still fail.
        let names = metadata.topic_names.iter();
        let subscribed = names.filter_map(|name| step.topics.by_name(name)).collect();
        self.initialize(step, subscribed)?;

        self.base
            .store
            .put(step, RecordType::ShareMember, id, &metadata);
        let member = self.members.entry(id.clone()).or_default();
        let has_changed = member.metadata.topic_names != metadata.topic_names;
        member.metadata = metadata;
        Ok(has_changed)
    }

    /// Initializes new partitions, and raises the epoch if the subscriptions or their topics have
    /// changed.
    fn follow_topics(
        &mut self,
        step: &mut Step<'_>,
        has_new_subscription: bool,
    ) -> Result<(), GroupError> {
        let topics = step.topics;
        if !has_new_subscription && self.metadata_version == Some(topics.version()) {
            return Ok(());
        }

        let members = self.members.values();
        let names: BTreeSet<_> = members
            .flat_map(|member| member.metadata.topic_names.iter().cloned())
            .collect();
        let hash = hash_topics(topics, &names);
        if has_new_subscription || hash != self.base.epoch.metadata_hash {
            self.base.raise_epoch(step, RecordType::ShareEpoch, hash);
        }

        let subscribed = names
            .iter()
            .filter_map(|name| topics.by_name(name))
            .collect();
        self.initialize(step, subscribed)?;
        self.metadata_version = Some(topics.version());
        Ok(())
    }

    /// Returns the group's ShareGroupDescribe entry.
    pub(crate) fn describe(&self, topics: &dyn Topics) -> DescribedShareGroup {
        let named = |topic: &TopicIdPartitions| {
            Some(DescribedTopicPartitions {
                topic_id: topic.topic_id,
                topic_name: topics.name_of(topic.topic_id)?.into(),
                partitions: topic.partitions.clone(),
            })
        };
        let members = self.members.iter().map(|(id, member)| {
            let assigned = member.current.assigned.iter();
            DescribedShareMember {
                member_id: id.clone(),
                rack_id: member.metadata.rack_id.clone(),
                member_epoch: member.current.epoch,
                client_id: member.metadata.client_id.clone(),
                client_host: member.metadata.client_host.clone(),
                subscribed_topic_names: member.metadata.topic_names.clone(),
                assignment: DescribedShareAssignment {
                    topic_partitions: assigned.filter_map(named).collect(),
                },
            }
        });

        DescribedShareGroup {
            group_state: self.state().into(),
            group_epoch: self.base.epoch.epoch,
            assignment_epoch: self.base.epoch.epoch,
            assignor_name: "simple".into(),
            members: members.collect(),
            ..Default::default()
        }
    }
}

impl ModernGroup for ShareGroup {
    fn base(&self) -> &Membership {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Membership {
        &mut self.base
    }

    fn replay(
        &mut self,
        record_type: RecordType,
        name: &Arc<str>,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        match (record_type, value) {
            (RecordType::ShareState | RecordType::ShareStateDelta, _) => self.replay_state(
                record_type,
                name,
                value.map(|value| decode(record_type, value)).transpose()?,
            ),
            (RecordType::ShareEpoch, Some(value)) => self.base.epoch = decode(record_type, value)?,
            (RecordType::ShareMember, Some(value)) => {
                self.members.entry(name.clone()).or_default().metadata = decode(record_type, value)?
            }
            (RecordType::ShareCurrent, Some(value)) => {
                self.members.entry(name.clone()).or_default().current = decode(record_type, value)?
            }
            (RecordType::ShareMember, None) => _ = self.members.remove(name),
            _ => {}
        }
        Ok(())
    }

    fn loaded(&mut self, step: &mut Step<'_>) {
        self.resume_assignments(step);
    }

    fn remove_member(&mut self, step: &mut Step<'_>, member: &Arc<str>) {
        self.members.remove(member);
        self.base
            .store
            .remove(step, RecordType::ShareCurrent, member);
        self.base
            .store
            .remove(step, RecordType::ShareMember, member);
        self.base
            .raise_epoch(step, RecordType::ShareEpoch, self.base.epoch.metadata_hash);
    }

    fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else {
            "Stable"
        }
    }

    fn is_idle(&self) -> bool {
        self.members.is_empty() && self.partitions.is_empty()
    }

    fn is_subscribed(&self, _: &str) -> bool {
        // The subscription only protects committed offsets from removal, and a share group has
        // none.
        false
    }

    fn check_commit(&self, _: &CommitOffsets, _: Uuid, _: i32) -> Result<(), GroupError> {
        self.check_offset_change()
    }

    fn check_offset_change(&self) -> Result<(), GroupError> {
        // A share group has no committed offsets.
        Err(wrong_kind(&self.base.store.group, "consumer"))
    }
}
