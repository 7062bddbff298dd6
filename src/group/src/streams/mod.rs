//! Streams groups (KIP-1071), in which the coordinator divides the work of a Kafka Streams
//! application among the members.
//!
//! - The *topology* describes the application, and consists of subtopologies. The first member
//!   sends it.
//! - A *task* is one partition of one subtopology. It is *active* on one member.
//! - A *standby* is a copy of a task on a member in another process.
//!
//! The `topology` module derives the tasks from the topics, `assignor` computes a target
//! assignment, and `heartbeat` moves each member towards its target as in KIP-848. With
//! `static_members`, a member that restarts keeps its tasks.
//!
//! Invariant: a task becomes active on a member only after its previous owner has released it or
//! was removed, and a process never has two copies of a task.

mod assignor;
mod heartbeat;
mod member;
mod static_members;
mod task_offsets;
#[cfg(test)]
mod tests;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_codec::messages::{
    DescribedStreamsGroup, DescribedStreamsMember, DescribedSubtopology, DescribedTopology,
    InternalTopic, TaskAssignment, Topology,
};
use tailwater_coordinator::RecordError;
use uuid::Uuid;

pub use self::assignor::STREAMS_ASSIGNOR;
pub use self::heartbeat::StreamsHeartbeatReply;
use self::member::{Member, Task, Tasks};
use self::topology::{ConfiguredTopology, sources};
pub use self::topology::{MISSING_CLIENT_TAGS, topology_topics};
use crate::modern::{GroupKind, Membership, ModernGroup, RecordType, decode};
use crate::step::Step;
use crate::{CommitOffsets, GroupError};

tailwater_codec::flexible_structs! {
    /// The record value with the group epoch for which the target assignment was computed.
    struct TargetEpochValue {
        epoch: i32,
    }
}

/// A streams group: its members, its topology and the target assignment's epoch.
#[derive(Debug, Default)]
pub(crate) struct StreamsGroup {
    base: Membership,
    members: BTreeMap<Arc<str>, Member>,
    topology: Topology,
    /// The topology's tasks, given the topics that exist.
    configured: ConfiguredTopology,
    /// The metadata version that `configured` and the epoch's hash reflect.
    metadata_version: Option<u64>,
    target: TargetEpochValue,
    /// The end of the initial rebalance delay.
    delayed_until: Duration,
    /// The member that has asked the whole application to shut down.
    shutdown_requester: Option<Arc<str>>,
    /// A positive number that changes with any member's tasks or *endpoint*, the address at which
    /// it serves interactive queries. A member that reports another number is sent all endpoints
    /// again.
    endpoint_epoch: i32,
}

impl GroupKind for StreamsGroup {
    const NAME: &'static str = "streams";
}

impl StreamsGroup {
    /// Changes the endpoint epoch. The new number is taken from the log end offset, so that it
    /// differs from those of earlier coordinators.
    fn raise_endpoint_epoch(&mut self, step: &Step<'_>) {
        self.endpoint_epoch = (step.inputs.log_end % i64::from(i32::MAX)) as i32 + 1;
    }

    /// Deletes a member and its records without starting a rebalance, and returns it.
    fn delete_member(&mut self, step: &mut Step<'_>, id: &Arc<str>) -> Member {
        for record_type in [
            RecordType::StreamsCurrent,
            RecordType::StreamsTarget,
            RecordType::StreamsMember,
        ] {
            self.base.store.remove(step, record_type, id);
        }

        let member = self.members.remove(id).unwrap_or_default();
        self.base.transient_bytes -= member.offsets.bytes();
        member
    }

    /// Records that the members' targets are those of the current group epoch.
    fn set_target_epoch(&mut self, step: &mut Step<'_>) {
        self.target.epoch = self.base.epoch.epoch;
        self.base
            .store
            .put(step, RecordType::StreamsTargetEpoch, "", &self.target);
    }

    /// Withdraws a request to shut down once all members have stopped, so that the application can
    /// start again.
    fn forget_completed_shutdown(&mut self) {
        if self.members.values().all(Member::has_departed) {
            self.shutdown_requester = None;
        }
    }

    /// Returns the group's StreamsGroupDescribe entry.
    pub(crate) fn describe(&self) -> DescribedStreamsGroup {
        // Report each internal topic with the partition count that the coordinator has derived.
        let sized = |topic: &InternalTopic| {
            let configured = self.configured.partitions.get(&topic.name).copied();
            InternalTopic {
                partitions: configured.unwrap_or(topic.partitions),
                ..topic.clone()
            }
        };
        let parts = self
            .topology
            .subtopologies
            .iter()
            .map(|part| DescribedSubtopology {
                subtopology_id: part.subtopology_id.clone(),
                source_topics: part.source_topics.clone(),
                repartition_sink_topics: part.repartition_sink_topics.clone(),
                state_changelog_topics: part.state_changelog_topics.iter().map(sized).collect(),
                repartition_source_topics: part
                    .repartition_source_topics
                    .iter()
                    .map(sized)
                    .collect(),
            });

        let members = self.members.iter().map(|(id, member)| {
            let metadata = member.metadata.clone();
            DescribedStreamsMember {
                member_id: id.clone(),
                member_epoch: member.epoch,
                instance_id: metadata.instance_id,
                rack_id: metadata.rack_id,
                client_id: metadata.client_id,
                client_host: metadata.client_host,
                topology_epoch: metadata.topology_epoch,
                process_id: metadata.process_id,
                user_endpoint: metadata.user_endpoint,
                client_tags: metadata.client_tags,
                task_offsets: task_offsets::to_list(&member.offsets.local),
                task_end_offsets: task_offsets::to_list(&member.offsets.end),
                assignment: member.assigned.to_assignment(),
                target_assignment: member.target.to_assignment(),
                is_classic: false,
            }
        });

        DescribedStreamsGroup {
            group_state: self.state().into(),
            group_epoch: self.base.epoch.epoch,
            assignment_epoch: self.target.epoch,
            topology: Some(DescribedTopology {
                epoch: self.topology.epoch,
                subtopologies: Some(parts.collect()),
            }),
            members: members.collect(),
            assignor_name: Some(STREAMS_ASSIGNOR.into()),
            ..Default::default()
        }
    }
}

impl ModernGroup for StreamsGroup {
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
        let Some(value) = value else {
            // A member's other records are deleted in the same batch.
            if record_type == RecordType::StreamsMember {
                self.members.remove(name);
            }
            return Ok(());
        };

        // `name` is a member ID only in a member's records, so only those arms create the entry.
        let member = self.members.entry(name.clone());
        match record_type {
            RecordType::StreamsEpoch => self.base.epoch = decode(record_type, value)?,
            RecordType::StreamsTargetEpoch => self.target = decode(record_type, value)?,
            RecordType::StreamsTopology => self.topology = decode(record_type, value)?,
            RecordType::StreamsMember => member.or_default().metadata = decode(record_type, value)?,
            RecordType::StreamsCurrent => member.or_default().restore(decode(record_type, value)?),
            RecordType::StreamsTarget => {
                let tasks: TaskAssignment = decode(record_type, value)?;
                member.or_default().target = Tasks::new(&tasks.active_tasks, &tasks.standby_tasks);
            }
            _ => {}
        }
        Ok(())
    }

    fn loaded(&mut self, step: &mut Step<'_>) {
        for id in self.members.keys() {
            self.base.touch(step, id, None);
        }

        // If the topology cannot be configured, the next heartbeat reports the error.
        self.configured = ConfiguredTopology::new(&self.topology, step.topics).unwrap_or_default();
        self.raise_endpoint_epoch(step);
    }

    fn remove_member(&mut self, step: &mut Step<'_>, member: &Arc<str>) {
        self.delete_member(step, member);
        self.base.raise_epoch(
            step,
            RecordType::StreamsEpoch,
            self.base.epoch.metadata_hash,
        );
        self.raise_endpoint_epoch(step);
        self.forget_completed_shutdown();

        // An empty group gets no heartbeat, but its target assignment is known: it is empty.
        if self.members.is_empty() {
            self.set_target_epoch(step);
        }
    }

    fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if self.configured.status.is_some() {
            "NotReady"
        } else if self.target.epoch != self.base.epoch.epoch {
            "Assigning"
        } else if self
            .members
            .values()
            .all(|member| member.is_reconciled(self.target.epoch))
        {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    fn is_idle(&self) -> bool {
        self.members.is_empty()
    }

    fn is_subscribed(&self, topic: &str) -> bool {
        !self.is_idle()
            && self
                .topology
                .subtopologies
                .iter()
                .flat_map(sources)
                .any(|source| **source == *topic)
    }

    fn check_commit(
        &self,
        commit: &CommitOffsets,
        topic: Uuid,
        partition: i32,
    ) -> Result<(), GroupError> {
        let epoch = commit.generation_or_epoch;
        let in_transaction = commit.transaction.is_some();

        // A non-member may commit to an empty group, or in a transaction.
        let is_anonymous = commit.member.is_empty() && commit.instance.is_none();
        if epoch < 0 && (self.members.is_empty() || in_transaction && is_anonymous) {
            return Ok(());
        }

        let member = self
            .members
            .get(&commit.member)
            .ok_or(GroupError::UnknownMemberId)?;
        if !commit.supports_member_epochs && !in_transaction {
            return Err(GroupError::UnsupportedVersion);
        }

        // An older epoch is accepted if the member has had the partition's task since then
        // (KIP-1251). For example, a member that got the task in epoch 3 and is now in epoch 5 may
        // commit with epoch 3, 4 or 5.
        let subtopology = self.configured.readers.get(&topic);
        let active_since =
            subtopology.and_then(|id| member.active_since.get(&Task::new(id, partition)));
        let oldest_epoch = *active_since.unwrap_or(&member.epoch);
        if (oldest_epoch..=member.epoch).contains(&epoch) {
            Ok(())
        } else {
            Err(GroupError::StaleMemberEpoch)
        }
    }

    fn check_fetch(&self, member: Option<&str>, epoch: i32) -> Result<(), GroupError> {
        match self.members.get(member.unwrap_or_default()) {
            None if member.is_some() || epoch >= 0 => Err(GroupError::UnknownMemberId),
            Some(member) if member.epoch != epoch => Err(GroupError::StaleMemberEpoch),
            _ => Ok(()),
        }
    }

    fn check_invariants(&self) {
        let mut active = BTreeSet::new();
        let mut copies = BTreeSet::new();
        let mut instances = BTreeSet::new();
        for member in self.members.values() {
            assert!(
                member.active_since.keys().all(|task| active.insert(task)),
                "a task is active twice"
            );

            // A task that is becoming a standby is both assigned and revoked.
            let tasks: BTreeSet<_> = member.assigned.all().chain(member.revoked.all()).collect();
            assert!(
                tasks
                    .into_iter()
                    .all(|task| copies.insert((&member.metadata.process_id, task))),
                "a process has a task twice"
            );
            if let Some(instance) = &member.metadata.instance_id {
                assert!(
                    instances.insert(instance),
                    "two members have one instance ID"
                );
            }
        }

        let offsets = self.members.values().map(|member| member.offsets.bytes());
        assert_eq!(self.base.transient_bytes, offsets.sum::<u64>());
    }
}
