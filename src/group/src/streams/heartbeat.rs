//! StreamsGroupHeartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_codec::kafka::flexible::Field as _;
use tailwater_codec::messages::{
    EndpointPartitions, InternalTopic, StreamsGroupHeartbeatRequest as Request,
    StreamsGroupHeartbeatResponse as Response, TopicNamePartitions,
};

use super::member::{MemberValue, Task, Tasks, task_ids};
use super::topology::{ConfiguredTopology, Status, sources, topology_topics, validated};
use super::{StreamsGroup, assignor};
use crate::groups::Groups;
use crate::modern::{ModernGroup as _, RecordType, check_names, hash_topics, require};
use crate::step::Step;
use crate::{GroupError, Identity, state_log};

const MEMBER_BYTES_MAX: usize = 8 << 10;
/// The estimated memory of one copy of a task, in the target and the current assignment.
const TASK_BYTES: u64 = 128;

/// The result of a heartbeat.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamsHeartbeatReply {
    /// The response.
    pub response: Response,
    /// The internal topics that the caller should create with the member's permissions. The last status names them.
    pub missing_topics: Vec<InternalTopic>,
}

fn check(request: &Request) -> Result<(), GroupError> {
    check_names(
        &request.group_id,
        &request.member_id,
        request.rack_id.as_deref(),
    )?;
    let tasks = [
        &request.active_tasks,
        &request.standby_tasks,
        &request.warmup_tasks,
    ]
    .map(|it| it.as_ref().map(Vec::len));
    require(
        request.instance_id.is_none(),
        "group.instance.id cannot be used with group.protocol=streams.",
    )?;
    require(
        request.task_offsets.is_none() && request.task_end_offsets.is_none() && tasks[2] <= Some(0),
        "Warm-up tasks and task offsets are not supported.",
    )?;
    require(
        request.member_epoch >= -1,
        "The member epoch must be -1 or more.",
    )?;
    require(
        tasks == [None; 3] || !tasks.contains(&None),
        "The three lists of tasks must be sent together.",
    )?;
    require(
        request.topology.is_some() == (request.member_epoch == 0),
        "A member must send its topology when it joins, and only then.",
    )?;
    require(
        request.member_epoch != 0 || tasks == [Some(0); 3] && request.rebalance_timeout_ms != -1,
        "A joining member must send a rebalance timeout and empty lists of tasks.",
    )
}

impl Groups {
    pub(crate) fn streams_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &Request,
    ) -> Result<StreamsHeartbeatReply, GroupError> {
        check(request)?;
        self.change_modern(
            step,
            &request.group_id,
            request.member_epoch == 0,
            |group: &mut StreamsGroup, step| group.heartbeat(step, identity, request),
        )
    }
}

impl StreamsGroup {
    fn heartbeat(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &Request,
    ) -> Result<StreamsHeartbeatReply, GroupError> {
        let id = &request.member_id;
        let epoch = request.member_epoch;
        let owned = request
            .active_tasks
            .as_ref()
            .zip(request.standby_tasks.as_ref())
            .map(|(active, standby)| Tasks::new(active, standby));
        let known = self.members.get(id).map(|it| {
            if owned
                .as_ref()
                .is_some_and(|owned| owned.without(&it.assigned).is_empty())
            {
                (it.epoch, it.previous_epoch)
            } else {
                (it.epoch, it.epoch)
            }
        });
        self.base.check_epoch(step, epoch, known)?;
        // A task's partition may be missing, because its topic can have been created again.
        let parts = BTreeSet::from_iter(
            self.topology
                .subtopologies
                .iter()
                .map(|it| &it.subtopology_id),
        );
        require(
            owned
                .iter()
                .flat_map(Tasks::all)
                .all(|(part, partition)| parts.contains(part) && *partition >= 0),
            "A reported task is not in the topology.",
        )?;
        if step.inputs.is_disk_full {
            // The member repeats what it has reported.
            known.inspect(|_| self.base.touch(step, id, None));
            return if epoch > 0 && owned.is_none() {
                Ok(self.reply(step, request, false))
            } else {
                Err(GroupError::CoordinatorNotAvailable)
            };
        }
        let has_changed = epoch >= 0 && self.update_member(step, identity, request)?;
        if request.shutdown_application {
            self.shutdown_requester.get_or_insert_with(|| id.clone());
        }
        if epoch < 0 {
            self.end_session(step, id, state_log::MEMBER_LEFT);
            let response = Response {
                member_id: id.clone(),
                member_epoch: epoch,
                status: Some(Vec::new()),
                ..Default::default()
            };
            return Ok(StreamsHeartbeatReply {
                response,
                missing_topics: Vec::new(),
            });
        }
        self.base.touch(step, id, None);
        self.update_target(step, has_changed)?;
        let has_new_tasks = self.reconcile(step, id, owned.as_ref());
        // A member reports its tasks after a lost response.
        let is_outdated = owned.is_some_and(|owned| owned != self.members[id].assigned);
        Ok(self.reply(step, request, epoch == 0 || has_new_tasks || is_outdated))
    }

    /// Stores the member, and the topology of a group's first member. Returns whether the member has changed.
    fn update_member(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &Request,
    ) -> Result<bool, GroupError> {
        let id = &request.member_id;
        let topology = request.topology.as_ref().map(validated).transpose()?;
        let stored = self.members.get(id).map(|it| &it.metadata);
        let old = stored
            .filter(|_| topology.is_none())
            .cloned()
            .unwrap_or_default();
        let metadata = MemberValue {
            instance_id: None,
            rack_id: request.rack_id.clone().or(old.rack_id),
            client_id: identity.client_id.clone(),
            client_host: identity.client_host.clone(),
            rebalance_timeout_ms: Some(request.rebalance_timeout_ms)
                .filter(|it| *it != -1)
                .unwrap_or(old.rebalance_timeout_ms),
            topology_epoch: topology.as_ref().map_or(old.topology_epoch, |it| it.epoch),
            process_id: request.process_id.clone().unwrap_or(old.process_id),
            user_endpoint: request.user_endpoint.clone().or(old.user_endpoint),
            client_tags: request.client_tags.clone().unwrap_or(old.client_tags),
        };
        let has_changed = stored != Some(&metadata);
        let bytes = metadata.encoded(0).len();
        require(
            stored.is_none_or(|it| it.process_id == metadata.process_id),
            "A member cannot move to another process.",
        )?;
        require(
            bytes <= MEMBER_BYTES_MAX,
            "The member's IDs, endpoint and tags exceed 8 KiB.",
        )?;
        if has_changed {
            step.memory_budget
                .reserve_new(3 * self.base.store.cost(id.len(), bytes))?;
        }
        if let Some(topology) = topology.filter(|it| {
            *it != self.topology && (self.members.is_empty() || it.epoch >= self.topology.epoch)
        }) {
            require(
                self.members.is_empty(),
                "The topology differs from that of the group's members. Stop them all before you start a changed application.",
            )?;
            ConfiguredTopology::new(&topology, step.topics)?;
            step.memory_budget
                .reserve_new(self.base.store.cost(0, topology.encoded(0).len()))?;
            self.base
                .store
                .put(step, RecordType::StreamsTopology, "", &topology);
            self.topology = topology;
            self.metadata_version = None;
        }
        if self.members.is_empty() {
            self.delayed_until =
                step.after_ms(self.base.setting(step, "initial.rebalance.delay.ms"));
        }
        if has_changed {
            self.base
                .store
                .put(step, RecordType::StreamsMember, id, &metadata);
            self.members.entry(id.clone()).or_default().metadata = metadata;
            self.raise_endpoint_epoch(step);
        }
        Ok(has_changed)
    }

    /// Follows changes of members, topics and `streams.num.standby.replicas`.
    fn update_target(
        &mut self,
        step: &mut Step<'_>,
        has_new_member: bool,
    ) -> Result<(), GroupError> {
        let standbys = self.base.setting(step, "num.standby.replicas");
        let version = Some(step.topics.version());
        let mut hash = self.base.epoch.metadata_hash;
        if self.metadata_version != version {
            self.configured = ConfiguredTopology::new(&self.topology, step.topics)?;
            self.metadata_version = version;
            hash = hash_topics(step.topics, topology_topics(&self.topology)) ^ i64::from(standbys);
        }
        if has_new_member || hash != self.base.epoch.metadata_hash {
            self.base.raise_epoch(step, RecordType::StreamsEpoch, hash);
        }
        if self.target.epoch == self.base.epoch.epoch || step.inputs.now < self.delayed_until {
            return Ok(());
        }
        let members = Vec::from_iter(
            self.members
                .values()
                .map(|it| (&it.metadata.process_id, &it.target)),
        );
        let targets = assignor::assign(&self.configured.tasks, &members, standbys as usize);
        let added = targets
            .iter()
            .flat_map(Tasks::all)
            .count()
            .saturating_sub(members.iter().flat_map(|it| it.1.all()).count());
        step.memory_budget
            .reserve_growth(added as u64 * TASK_BYTES)?;
        for ((id, member), target) in self.members.iter_mut().zip(targets) {
            self.base
                .store
                .put(step, RecordType::StreamsTarget, id, &target.to_assignment());
            member.target = target;
        }
        self.target.epoch = self.base.epoch.epoch;
        self.base
            .store
            .put(step, RecordType::StreamsTargetEpoch, "", &self.target);
        state_log::assigned(
            &self.base.store.group,
            self.target.epoch,
            self.members.len(),
        );
        Ok(())
    }

    /// Moves a member towards its target. Returns whether its tasks have changed.
    fn reconcile(&mut self, step: &mut Step<'_>, id: &Arc<str>, owned: Option<&Tasks>) -> bool {
        let member = &self.members[id];
        let epoch = self.target.epoch.max(1);
        if member.is_reconciled(epoch) {
            return false;
        }
        let before = member.assigned.clone();
        let mut blocked = Tasks::default();
        for (_, other) in self.members.iter().filter(|(other, _)| *other != id) {
            for tasks in [&other.assigned, &other.revoked] {
                blocked
                    .active
                    .extend(tasks.active.intersection(&member.target.active).cloned());
                if other.metadata.process_id == member.metadata.process_id {
                    blocked.active.extend(tasks.standby.iter().cloned());
                    blocked.standby.extend(tasks.all().cloned());
                }
            }
        }
        let member = self.members.entry(id.clone()).or_default();
        member.reconcile(epoch, owned, &blocked);
        if !member.revoked.is_empty() {
            let deadline = *member
                .revocation_deadline
                .get_or_insert(step.after_ms(member.metadata.rebalance_timeout_ms));
            self.base.touch(step, id, Some(deadline));
        }
        self.base
            .store
            .put(step, RecordType::StreamsCurrent, id, &member.to_value());
        let has_changed = member.assigned != before;
        if has_changed {
            self.raise_endpoint_epoch(step);
        }
        has_changed
    }

    fn reply(&self, step: &Step<'_>, request: &Request, with_tasks: bool) -> StreamsHeartbeatReply {
        let member = &self.members[&request.member_id];
        let statuses = [
            (member.metadata.topology_epoch < self.topology.epoch)
                .then(|| Status::StaleTopology.with("The group has a newer topology.")),
            self.shutdown_requester.as_ref().map(|id| {
                Status::ShutdownApplication.with(format!(
                    "Member {id} has asked the application to shut down."
                ))
            }),
            (step.inputs.now < self.delayed_until)
                .then(|| Status::AssignmentDelayed.with("The group is waiting for more members.")),
            self.configured.status.clone(),
        ];
        let has_endpoints = self
            .members
            .values()
            .any(|it| it.metadata.user_endpoint.is_some());
        let endpoint_information_epoch = if has_endpoints {
            self.endpoint_epoch
        } else {
            0
        };
        let response = Response {
            member_id: request.member_id.clone(),
            member_epoch: member.epoch,
            heartbeat_interval_ms: self.base.setting(step, "heartbeat.interval.ms"),
            status: Some(statuses.into_iter().flatten().collect()),
            active_tasks: with_tasks.then(|| task_ids(&member.assigned.active)),
            standby_tasks: with_tasks.then(|| task_ids(&member.assigned.standby)),
            warmup_tasks: with_tasks.then(Vec::new),
            endpoint_information_epoch,
            partitions_by_user_endpoint: (endpoint_information_epoch
                != request.endpoint_information_epoch)
                .then(|| self.endpoints()),
            ..Default::default()
        };
        StreamsHeartbeatReply {
            response,
            missing_topics: self.configured.missing.clone(),
        }
    }

    fn endpoints(&self) -> Vec<EndpointPartitions> {
        let parts = BTreeMap::from_iter(
            self.topology
                .subtopologies
                .iter()
                .map(|it| (&it.subtopology_id, it)),
        );
        let partitions = |tasks: &BTreeSet<Task>| {
            let mut all = Vec::new();
            for ids in task_ids(tasks) {
                for name in parts
                    .get(&ids.subtopology_id)
                    .into_iter()
                    .flat_map(|it| sources(it))
                {
                    let partitions = Vec::from_iter(
                        ids.partitions
                            .iter()
                            .copied()
                            .take_while(|it| Some(it) < self.configured.partitions.get(name)),
                    );
                    all.extend((!partitions.is_empty()).then(|| TopicNamePartitions {
                        topic_name: name.clone(),
                        partitions,
                    }));
                }
            }
            all
        };
        let endpoints = self.members.values().filter_map(|it| {
            Some(EndpointPartitions {
                user_endpoint: it.metadata.user_endpoint.clone()?,
                active_partitions: partitions(&it.assigned.active),
                standby_partitions: partitions(&it.assigned.standby),
            })
        });
        endpoints.collect()
    }
}
