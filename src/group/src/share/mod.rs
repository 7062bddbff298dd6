//! Share groups (KIP-932): membership here, the durable state of their partitions in `state`, and the state machine that a
//! partition's leader runs in `window`. See `docs/decisions/share-groups.md`.

mod state;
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

pub use self::state::{OffsetsChange, ShareOffset, ShareState, StateOperation, StateRequest};
pub use self::window::{Acquisition, DeadLetter, DeliveryRules, DeliveryWindow, HolderId};
use crate::groups::Groups;
use crate::modern::{
    GroupKind, Membership, ModernGroup, RecordType, check_names, decode, hash_topics, require,
    wrong_kind,
};
use crate::step::Step;
use crate::{CommitOffsets, GroupError, Identity, state_log};

/// The most topic names in the subscriptions of all members together. Assigning a member visits them.
const SUBSCRIPTIONS_MAX: usize = 20_000;

tailwater_codec::flexible_structs! {
    struct MemberValue {
        rack_id: Option<Text>,
        client_id: Text,
        client_host: Text,
        topic_names: Vec<Text>,
    }

    struct CurrentValue {
        epoch: i32,
        previous_epoch: i32,
        state: i8,
        assigned: Vec<TopicIdPartitions>,
    }
}

#[derive(Debug, Default)]
struct Member {
    /// Its topic names are sorted.
    metadata: MemberValue,
    current: CurrentValue,
}

#[derive(Debug, Default)]
pub(crate) struct ShareGroup {
    base: Membership,
    members: BTreeMap<Arc<str>, Member>,
    partitions: BTreeMap<(Uuid, i32), ShareState>,
    /// The metadata version for which the subscribed topics have been initialized and hashed.
    metadata_version: Option<u64>,
}

impl GroupKind for ShareGroup {
    const NAME: &'static str = "share";
}

impl Groups {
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
            names.len() <= SUBSCRIPTIONS_MAX && names.iter().all(|it| it.len() < 250),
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
    fn heartbeat(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &ShareGroupHeartbeatRequest,
    ) -> Result<ShareGroupHeartbeatResponse, GroupError> {
        let id = &request.member_id;
        let epoch = request.member_epoch;
        self.base.check_epoch(
            step,
            epoch,
            self.members
                .get(id)
                .map(|it| (it.current.epoch, it.current.previous_epoch)),
        )?;
        let response = ShareGroupHeartbeatResponse {
            member_id: Some(id.clone()),
            member_epoch: epoch,
            ..Default::default()
        };
        let is_full_request = request.subscribed_topic_names.is_some();
        if step.inputs.is_disk_full && (epoch <= 0 || is_full_request) {
            return Err(GroupError::CoordinatorNotAvailable);
        }
        if epoch < 0 {
            self.end_session(step, id, state_log::MEMBER_LEFT);
            return Ok(response);
        }
        let mut has_changed = false;
        if let Some(names) = &request.subscribed_topic_names {
            has_changed = self.update_member(
                step,
                id,
                MemberValue {
                    rack_id: request
                        .rack_id
                        .clone()
                        .or_else(|| self.members.get(id)?.metadata.rack_id.clone()),
                    client_id: identity.client_id.clone(),
                    client_host: identity.client_host.clone(),
                    topic_names: BTreeSet::from_iter(names).into_iter().cloned().collect(),
                },
            )?;
        }
        self.base.touch(step, id, None);
        if !step.inputs.is_disk_full {
            self.follow_topics(step, has_changed)?;
            self.assign(step, id);
        }
        let current = &self.members[id].current;
        Ok(ShareGroupHeartbeatResponse {
            member_epoch: current.epoch,
            heartbeat_interval_ms: self.base.setting(step, "heartbeat.interval.ms"),
            assignment: (is_full_request || current.epoch != epoch).then(|| ShareAssignment {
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
            .is_some_and(|it| it.metadata == metadata)
        {
            return Ok(false);
        }
        let others = self
            .members
            .iter()
            .filter(|(other, _)| *other != id)
            .map(|(_, it)| it.metadata.topic_names.len());
        if others.sum::<usize>() + metadata.topic_names.len() > SUBSCRIPTIONS_MAX {
            return Err(GroupError::GroupMaxSizeReached);
        }
        step.memory_budget
            .reserve_new(2 * self.base.store.cost(id.len(), metadata.encoded(0).len()))?;
        let topics = step.topics;
        self.initialize(
            step,
            metadata
                .topic_names
                .iter()
                .filter_map(|name| topics.by_name(name))
                .collect(),
        )?;
        self.base
            .store
            .put(step, RecordType::ShareMember, id, &metadata);
        let member = self.members.entry(id.clone()).or_default();
        Ok(
            std::mem::replace(&mut member.metadata, metadata).topic_names
                != member.metadata.topic_names,
        )
    }

    /// Initializes new partitions, and raises the epoch if the subscriptions or their topics have changed.
    fn follow_topics(
        &mut self,
        step: &mut Step<'_>,
        has_new_subscription: bool,
    ) -> Result<(), GroupError> {
        let topics = step.topics;
        if !has_new_subscription && self.metadata_version == Some(topics.version()) {
            return Ok(());
        }
        let names = BTreeSet::from_iter(
            self.members
                .values()
                .flat_map(|it| it.metadata.topic_names.iter().cloned()),
        );
        let hash = hash_topics(topics, &names);
        if has_new_subscription || hash != self.base.epoch.metadata_hash {
            self.base.raise_epoch(step, RecordType::ShareEpoch, hash);
        }
        self.initialize(
            step,
            names
                .iter()
                .filter_map(|name| topics.by_name(name))
                .collect(),
        )?;
        self.metadata_version = Some(topics.version());
        Ok(())
    }

    /// Brings a member to the group's epoch. Each topic's partitions go round-robin to its subscribers, or the subscribers to
    /// the partitions if there are more of them. Nothing has to be revoked first, because records are locked individually.
    fn assign(&mut self, step: &mut Step<'_>, id: &Arc<str>) {
        let member = &self.members[id];
        let epoch = self.base.epoch.epoch;
        if member.current.epoch == epoch {
            return;
        }
        let mut ranks = BTreeMap::from_iter(
            member
                .metadata
                .topic_names
                .iter()
                .map(|name| (name, (0, 0))),
        );
        for (other, Member { metadata, .. }) in &self.members {
            for name in &metadata.topic_names {
                ranks.entry(name).and_modify(|(rank, count)| {
                    (*rank, *count) = (*rank + i32::from(other < id), *count + 1)
                });
            }
        }
        let assigned = ranks.into_iter().filter_map(|(name, (rank, count))| {
            let topic = step.topics.by_name(name)?;
            Some(TopicIdPartitions {
                topic_id: topic.id,
                partitions: (rank % topic.partitions..topic.partitions)
                    .step_by(count)
                    .collect(),
            })
        });
        let current = CurrentValue {
            epoch,
            previous_epoch: member.current.epoch,
            state: 0,
            assigned: assigned.collect(),
        };
        self.base
            .store
            .put(step, RecordType::ShareCurrent, id, &current);
        self.members.entry(id.clone()).or_default().current = current;
    }

    pub(crate) fn describe(&self, topics: &dyn Topics) -> DescribedShareGroup {
        let named = |it: &TopicIdPartitions| {
            Some(DescribedTopicPartitions {
                topic_id: it.topic_id,
                topic_name: topics.name_of(it.topic_id)?.into(),
                partitions: it.partitions.clone(),
            })
        };
        let members = self
            .members
            .iter()
            .map(|(id, Member { metadata, current })| DescribedShareMember {
                member_id: id.clone(),
                rack_id: metadata.rack_id.clone(),
                member_epoch: current.epoch,
                client_id: metadata.client_id.clone(),
                client_host: metadata.client_host.clone(),
                subscribed_topic_names: metadata.topic_names.clone(),
                assignment: DescribedShareAssignment {
                    topic_partitions: current.assigned.iter().filter_map(named).collect(),
                },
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
            (RecordType::ShareState, _) => {
                self.replay_state(name, value.map(|it| decode(record_type, it)).transpose()?)
            }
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
        self.members
            .keys()
            .for_each(|id| self.base.touch(step, id, None));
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
        false
    }

    fn check_commit(&self, _: &CommitOffsets, _: Uuid, _: i32) -> Result<(), GroupError> {
        self.check_offset_access(None, -1)
    }

    fn check_offset_access(&self, _: Option<&str>, _: i32) -> Result<(), GroupError> {
        Err(wrong_kind(&self.base.store.group, "consumer"))
    }
}
