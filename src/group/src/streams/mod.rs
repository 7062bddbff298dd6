//! Streams groups (KIP-1071).
//!
//! Invariant: a task becomes active on a member only after its previous owner has released it or was removed, and a process
//! never has two copies of a task.

mod assignor;
mod heartbeat;
mod member;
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

pub use self::heartbeat::StreamsHeartbeatReply;
use self::member::{Member, Tasks};
pub use self::topology::topology_topics;
use self::topology::{ConfiguredTopology, sources};
use crate::modern::{GroupKind, Membership, ModernGroup, RecordType, decode};
use crate::step::Step;
use crate::{CommitOffsets, GroupError};

tailwater_codec::flexible_structs! {
    struct TargetEpochValue {
        epoch: i32,
    }
}

#[derive(Debug, Default)]
pub(crate) struct StreamsGroup {
    base: Membership,
    members: BTreeMap<Arc<str>, Member>,
    topology: Topology,
    configured: ConfiguredTopology,
    /// The metadata version that `configured` and the epoch's hash reflect.
    metadata_version: Option<u64>,
    target: TargetEpochValue,
    /// The end of the initial rebalance delay.
    delayed_until: Duration,
    /// The member that has asked the whole application to shut down.
    shutdown_requester: Option<Arc<str>>,
    /// A positive number that changes with any member's endpoint or tasks.
    endpoint_epoch: i32,
}

impl GroupKind for StreamsGroup {
    const NAME: &'static str = "streams";
}

impl StreamsGroup {
    /// Takes the new number from the log, so that it differs from those of earlier coordinators.
    fn raise_endpoint_epoch(&mut self, step: &Step<'_>) {
        self.endpoint_epoch = (step.inputs.log_end % i64::from(i32::MAX)) as i32 + 1;
    }

    pub(crate) fn describe(&self) -> DescribedStreamsGroup {
        let sized = |it: &InternalTopic| InternalTopic {
            partitions: self
                .configured
                .partitions
                .get(&it.name)
                .copied()
                .unwrap_or(it.partitions),
            ..it.clone()
        };
        let parts = self
            .topology
            .subtopologies
            .iter()
            .map(|it| DescribedSubtopology {
                subtopology_id: it.subtopology_id.clone(),
                source_topics: it.source_topics.clone(),
                repartition_sink_topics: it.repartition_sink_topics.clone(),
                state_changelog_topics: it.state_changelog_topics.iter().map(sized).collect(),
                repartition_source_topics: it.repartition_source_topics.iter().map(sized).collect(),
            });
        let members = self.members.iter().map(|(id, member)| {
            let metadata = member.metadata.clone();
            DescribedStreamsMember {
                member_id: id.clone(),
                member_epoch: member.epoch,
                rack_id: metadata.rack_id,
                client_id: metadata.client_id,
                client_host: metadata.client_host,
                topology_epoch: metadata.topology_epoch,
                process_id: metadata.process_id,
                user_endpoint: metadata.user_endpoint,
                client_tags: metadata.client_tags,
                assignment: member.assigned.to_assignment(),
                target_assignment: member.target.to_assignment(),
                ..Default::default()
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
        self.members
            .keys()
            .for_each(|id| self.base.touch(step, id, None));
        // The next heartbeat reports an error.
        self.configured = ConfiguredTopology::new(&self.topology, step.topics).unwrap_or_default();
        self.raise_endpoint_epoch(step);
    }

    fn remove_member(&mut self, step: &mut Step<'_>, member: &Arc<str>) {
        self.members.remove(member);
        for record_type in [
            RecordType::StreamsCurrent,
            RecordType::StreamsTarget,
            RecordType::StreamsMember,
        ] {
            self.base.store.remove(step, record_type, member);
        }
        self.base.raise_epoch(
            step,
            RecordType::StreamsEpoch,
            self.base.epoch.metadata_hash,
        );
        self.raise_endpoint_epoch(step);
        self.shutdown_requester.take_if(|_| self.members.is_empty());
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
            .all(|it| it.is_reconciled(self.target.epoch))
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
                .any(|it| **it == *topic)
    }

    fn check_commit(
        &self,
        commit: &CommitOffsets,
        topic: Uuid,
        partition: i32,
    ) -> Result<(), GroupError> {
        let epoch = commit.generation_or_epoch;
        let in_transaction = commit.transaction.is_some();
        if epoch < 0 && (self.members.is_empty() || in_transaction && commit.member.is_empty()) {
            return Ok(());
        }
        let member = self
            .members
            .get(&commit.member)
            .ok_or(GroupError::UnknownMemberId)?;
        if !commit.supports_member_epochs && !in_transaction {
            return Err(GroupError::UnsupportedVersion);
        }
        let since = self
            .configured
            .readers
            .get(&topic)
            .and_then(|id| member.active_since.get(&(id.clone(), partition)));
        (*since.unwrap_or(&member.epoch)..=member.epoch)
            .contains(&epoch)
            .then_some(())
            .ok_or(GroupError::StaleMemberEpoch)
    }

    fn check_offset_access(&self, member: Option<&str>, epoch: i32) -> Result<(), GroupError> {
        match self.members.get(member.unwrap_or_default()) {
            None if member.is_some() || epoch >= 0 => Err(GroupError::UnknownMemberId),
            Some(member) if member.epoch != epoch => Err(GroupError::StaleMemberEpoch),
            _ => Ok(()),
        }
    }

    fn check_invariants(&self) {
        let mut active = BTreeSet::new();
        let mut copies = BTreeSet::new();
        for member in self.members.values() {
            assert!(
                member.active_since.keys().all(|task| active.insert(task)),
                "a task is active twice"
            );
            let mut tasks = member.assigned.all().chain(member.revoked.all());
            assert!(
                tasks.all(|task| copies.insert((&member.metadata.process_id, task))),
                "a process has a task twice"
            );
        }
    }
}
