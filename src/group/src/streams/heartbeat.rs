//! StreamsGroupHeartbeat handling (KIP-1071).
//!
//! A Kafka Streams application's *topology* is divided into *tasks*, one for each partition of each
//! subtopology. The coordinator computes a *target* set of tasks for each member, and moves the
//! member towards it: the member gives up tasks first, and gets new ones once their owners have
//! released them.
//!
//! [`Groups::streams_heartbeat`] validates the request and finds or creates the group. Member epoch
//! 0 joins, -1 leaves, and -2 leaves temporarily (static members only). The group then stores the
//! member's changes, recomputes the target assignment if necessary, and moves the member by one
//! step. The response has the member's tasks and any *statuses*, which report conditions such as
//! missing topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_codec::kafka::flexible::Field as _;
use tailwater_codec::messages::{
    EndpointPartitions, InternalTopic, StreamsGroupHeartbeatRequest as Request,
    StreamsGroupHeartbeatResponse as Response, StreamsStatus, TopicNamePartitions, Topology,
};

use super::assignor::{self, Assignee};
use super::member::{MemberValue, STATIC_LEAVE_EPOCH, Task, Tasks, task_ids};
use super::topology::{ConfiguredTopology, Status, sources, topology_topics, validated};
use super::{StreamsGroup, task_offsets};
use crate::groups::Groups;
use crate::modern::{
    MemberEpochs, ModernGroup as _, NAME_BYTES_MAX, RecordType, check_names, hash_topics, require,
};
use crate::step::Step;
use crate::{GroupError, Identity, state_log};

/// The maximum encoded size of a member's metadata.
const MEMBER_BYTES_MAX: usize = 8 << 10;
/// The estimated memory of one copy of a task, in the target and the current assignment.
const TASK_BYTES: u64 = 128;

/// The result of a heartbeat.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamsHeartbeatReply {
    /// The response.
    pub response: Response,
    /// The internal topics that the caller should create with the member's permissions. The last
    /// entry of the response's `status` names them.
    pub missing_topics: Vec<InternalTopic>,
}

/// Validates the fields of a heartbeat that do not depend on the group's state.
fn check(request: &Request) -> Result<(), GroupError> {
    check_names(
        &request.group_id,
        &request.member_id,
        request.rack_id.as_deref(),
    )?;

    let instance = request.instance_id.as_ref();
    require(
        instance.is_none_or(|id| !id.trim().is_empty() && id.len() <= NAME_BYTES_MAX),
        "The instance ID must have 1 to 1024 bytes.",
    )?;
    require(
        request.member_epoch >= -1
            || (request.member_epoch == STATIC_LEAVE_EPOCH && instance.is_some()),
        "The member epoch must be -1 or more, or -2 for a member with an instance ID.",
    )?;
    task_offsets::check(request)?;

    let task_lists = [
        &request.active_tasks,
        &request.standby_tasks,
        &request.warmup_tasks,
    ];
    let lists_sent = task_lists.iter().filter(|list| list.is_some()).count();
    require(
        lists_sent == 0 || lists_sent == task_lists.len(),
        "The three lists of tasks must be sent together.",
    )?;

    let joins = request.member_epoch == 0;
    let has_empty_lists = task_lists
        .iter()
        .all(|list| list.as_ref().is_some_and(Vec::is_empty));
    require(
        request.topology.is_some() == joins,
        "A member must send its topology when it joins, and only then.",
    )?;
    require(
        !joins || (has_empty_lists && request.rebalance_timeout_ms != -1),
        "A joining member must send a rebalance timeout and empty lists of tasks.",
    )
}

/// Returns a member's metadata after a heartbeat. Omitted fields keep their `stored` values, except
/// in a join. An instance ID is always kept.
fn merged_metadata(
    identity: &Identity,
    request: &Request,
    stored: Option<&MemberValue>,
) -> MemberValue {
    let old = match stored {
        Some(stored) if request.member_epoch != 0 => stored.clone(),
        _ => MemberValue::default(),
    };
    let old_instance_id = stored.and_then(|stored| stored.instance_id.clone());

    // Sort the tags, so that a different order does not count as a change.
    let mut client_tags = request.client_tags.clone().unwrap_or(old.client_tags);
    client_tags.sort_by(|left, right| left.key.cmp(&right.key));

    MemberValue {
        instance_id: request.instance_id.clone().or(old_instance_id),
        rack_id: request.rack_id.clone().or(old.rack_id),
        client_id: identity.client_id.clone(),
        client_host: identity.client_host.clone(),
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            -1 => old.rebalance_timeout_ms,
            timeout => timeout,
        },
        topology_epoch: request
            .topology
            .as_ref()
            .map_or(old.topology_epoch, |topology| topology.epoch),
        process_id: request.process_id.clone().unwrap_or(old.process_id),
        user_endpoint: request.user_endpoint.clone().or(old.user_endpoint),
        client_tags,
    }
}

impl Groups {
    /// Handles StreamsGroupHeartbeat.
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
    /// Handles a heartbeat that has passed [`check`].
    fn heartbeat(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &Request,
    ) -> Result<StreamsHeartbeatReply, GroupError> {
        let id = &request.member_id;
        let epoch = request.member_epoch;
        let owned = match (&request.active_tasks, &request.standby_tasks) {
            (Some(active), Some(standby)) => Some(Tasks::new(active, standby)),
            _ => None,
        };

        // The successor of a static member owns nothing yet, and fits even in a full group.
        let predecessor = self.find_predecessor(request)?;
        if predecessor.is_none() {
            self.check_member(step, request, owned.as_ref())?;
        }

        // While the disk is full, keep the session alive but change nothing. A member that reports
        // tasks gets a retriable error, and will report them again.
        if step.inputs.is_disk_full {
            if self.members.contains_key(id) {
                self.base.touch(step, id, None);
            }
            return if epoch > 0 && owned.is_none() {
                Ok(self.reply(step, request, false))
            } else {
                Err(GroupError::CoordinatorNotAvailable)
            };
        }

        let needs_rebalance =
            epoch >= 0 && self.update_member(step, identity, request, predecessor.as_ref())?;
        if request.shutdown_application {
            self.shutdown_requester.get_or_insert_with(|| id.clone());
        }

        // A negative epoch means that the member is leaving.
        if epoch < 0 {
            if epoch == STATIC_LEAVE_EPOCH {
                self.depart(step, id);
            } else {
                self.end_session(step, id, state_log::MEMBER_LEFT);
            }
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
        self.update_task_offsets(step, request);
        self.update_target(step, needs_rebalance)?;
        let has_new_tasks = self.reconcile(step, id, owned.as_ref());

        // A member that has lost a response reports tasks that differ from its assignment, and
        // needs the assignment again.
        let is_outdated = owned.is_some_and(|owned| owned != self.members[id].assigned);
        Ok(self.reply(step, request, epoch == 0 || has_new_tasks || is_outdated))
    }

    /// Checks the member's epoch, and that the tasks which it reports as `owned` are in the
    /// topology.
    fn check_member(
        &self,
        step: &Step<'_>,
        request: &Request,
        owned: Option<&Tasks>,
    ) -> Result<(), GroupError> {
        // The previous epoch is accepted only if the member owns nothing beyond its assignment.
        let known_epochs = self.members.get(&request.member_id).map(|member| {
            let owns_subset = owned.is_some_and(|owned| owned.without(&member.assigned).is_empty());
            MemberEpochs {
                current: member.epoch,
                previous: if owns_subset {
                    member.previous_epoch
                } else {
                    member.epoch
                },
            }
        });
        self.base
            .check_epoch(step, request.member_epoch, known_epochs)?;

        // A task's partition need not exist, because its topic may have been re-created with fewer
        // partitions.
        let subtopologies = self.topology.subtopologies.iter();
        let ids: BTreeSet<_> = subtopologies
            .map(|subtopology| &subtopology.subtopology_id)
            .collect();
        let mut tasks = owned.into_iter().flat_map(Tasks::all);
        require(
            tasks.all(|task| ids.contains(&task.subtopology_id) && task.partition >= 0),
            "A reported task is not in the topology.",
        )
    }

    /// Stores the member, in place of its `predecessor` if it has one, and the topology of a
    /// group's first member. Returns whether the change needs a rebalance.
    fn update_member(
        &mut self,
        step: &mut Step<'_>,
        identity: &Identity,
        request: &Request,
        predecessor: Option<&Arc<str>>,
    ) -> Result<bool, GroupError> {
        let id = &request.member_id;
        let topology = request.topology.as_ref().map(validated).transpose()?;
        let stored = self.members.get(predecessor.unwrap_or(id));
        let stored = stored.map(|member| &member.metadata);
        let metadata = merged_metadata(identity, request, stored);

        // A static member's restart changes its client ID and perhaps its address, but its tasks
        // should stay.
        let has_changed = predecessor.is_some() || stored != Some(&metadata);
        let needs_rebalance = match stored {
            Some(stored) if metadata.instance_id.is_some() => {
                stored.differs_for_assignor(&metadata)
            }
            _ => has_changed,
        };

        // Validate the change and reserve its memory.
        let bytes = metadata.encoded(0).len();
        let has_moved = stored.is_some_and(|stored| stored.process_id != metadata.process_id);
        require(
            !has_moved || predecessor.is_some(),
            "A member cannot move to another process.",
        )?;
        require(
            bytes <= MEMBER_BYTES_MAX,
            "The member's IDs, endpoint and tags exceed 8 KiB.",
        )?;
        let cost = self.base.store.cost(id.len(), bytes);
        match stored {
            None => step.memory_budget.reserve_new(3 * cost)?,
            Some(stored) if has_changed => {
                let stored_id = predecessor.unwrap_or(id);
                let stored_bytes = stored.encoded(0).len();
                let stored_cost = self.base.store.cost(stored_id.len(), stored_bytes);
                let growth = cost.saturating_sub(stored_cost);
                step.memory_budget.reserve_growth(3 * growth)?;
            }
            Some(_) => {}
        }

        if let Some(topology) = topology {
            self.update_topology(step, topology)?;
        }
        // The first member starts the initial rebalance delay.
        if self.members.is_empty() {
            self.delayed_until =
                step.after_ms(self.base.setting(step, "initial.rebalance.delay.ms"));
        }

        if let Some(predecessor) = predecessor {
            self.replace(step, predecessor, id);
        }
        if has_changed {
            self.base
                .store
                .put(step, RecordType::StreamsMember, id, &metadata);
            self.members.entry(id.clone()).or_default().metadata = metadata;
            self.raise_endpoint_epoch(step);
        }
        Ok(needs_rebalance)
    }

    /// Stores a joining member's topology if the group is empty. A member with an older topology
    /// epoch may join a non-empty group, and is told that its topology is stale.
    fn update_topology(
        &mut self,
        step: &mut Step<'_>,
        topology: Topology,
    ) -> Result<(), GroupError> {
        let is_stale = !self.members.is_empty() && topology.epoch < self.topology.epoch;
        if topology == self.topology || is_stale {
            return Ok(());
        }
        require(
            self.members.is_empty(),
            "The topology differs from that of the group's members. Stop them all before you \
             start a changed application. Static members stay until their sessions expire.",
        )?;

        // Reject a topology that cannot be configured or does not fit in memory.
        ConfiguredTopology::new(&topology, step.topics)?;
        step.memory_budget
            .reserve_new(self.base.store.cost(0, topology.encoded(0).len()))?;

        self.base
            .store
            .put(step, RecordType::StreamsTopology, "", &topology);
        self.topology = topology;

        // Make `update_target` derive the tasks of the new topology.
        self.metadata_version = None;
        Ok(())
    }

    /// Bumps the group epoch and recomputes the target assignment after a change of members, topics
    /// or `streams.num.standby.replicas`.
    fn update_target(
        &mut self,
        step: &mut Step<'_>,
        has_member_changed: bool,
    ) -> Result<(), GroupError> {
        let standbys = self.base.setting(step, "num.standby.replicas");

        // After a metadata change, derive the tasks again. The hash includes the number of
        // standbys, so that changing that setting also raises the epoch.
        let version = Some(step.topics.version());
        let mut hash = self.base.epoch.metadata_hash;
        if self.metadata_version != version {
            self.configured = ConfiguredTopology::new(&self.topology, step.topics)?;
            self.metadata_version = version;
            hash = hash_topics(step.topics, topology_topics(&self.topology)) ^ i64::from(standbys);
        }

        if has_member_changed || hash != self.base.epoch.metadata_hash {
            self.base.raise_epoch(step, RecordType::StreamsEpoch, hash);
        }

        // Compute a new target if it is behind the group epoch and the initial rebalance delay is
        // over.
        if self.target.epoch == self.base.epoch.epoch || step.inputs.now < self.delayed_until {
            return Ok(());
        }

        let members = self.members.values().map(|member| Assignee {
            process_id: &member.metadata.process_id,
            previous: &member.target,
            local_state: &member.offsets.local,
        });
        let members: Vec<_> = members.collect();
        let targets = assignor::assign(&self.configured.tasks, &members, standbys as usize);

        // Reserve memory for any additional tasks before the new targets are stored.
        let tasks_before = members
            .iter()
            .flat_map(|member| member.previous.all())
            .count();
        let tasks_after = targets.iter().flat_map(Tasks::all).count();
        let added = tasks_after.saturating_sub(tasks_before);
        step.memory_budget
            .reserve_growth(added as u64 * TASK_BYTES)?;

        for ((id, member), target) in self.members.iter_mut().zip(targets) {
            self.base
                .store
                .put(step, RecordType::StreamsTarget, id, &target.to_assignment());
            member.target = target;
        }

        self.set_target_epoch(step);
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

        // A member may join before the first target is computed. It needs an epoch above 0 even
        // then, because epoch 0 means a join.
        let epoch = self.target.epoch.max(1);
        if member.is_reconciled(epoch) {
            return false;
        }

        let before = member.assigned.clone();
        let blocked = self.blocked_tasks(id);
        let member = self.members.entry(id.clone()).or_default();
        member.reconcile(epoch, owned, &blocked);

        // A member that does not give up its revoked tasks within its rebalance timeout loses its
        // session.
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

    /// Returns the tasks that a member must not get yet. A task is blocked if it is still active on
    /// another member, or if another member in the same process (application instance) still has a
    /// copy.
    fn blocked_tasks(&self, id: &Arc<str>) -> Tasks {
        let member = &self.members[id];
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
        blocked
    }

    /// Builds the response for a member that stays in the group. Its tasks are included if
    /// `with_tasks` is set.
    fn reply(&self, step: &Step<'_>, request: &Request, with_tasks: bool) -> StreamsHeartbeatReply {
        let member = &self.members[&request.member_id];

        let mut statuses = Vec::new();
        if member.metadata.topology_epoch < self.topology.epoch {
            statuses.push(Status::StaleTopology.with("The group has a newer topology."));
        }
        if let Some(id) = &self.shutdown_requester {
            statuses.push(Status::ShutdownApplication.with(format!(
                "Member {id} has asked the application to shut down."
            )));
        }
        if step.inputs.now < self.delayed_until {
            statuses.push(Status::AssignmentDelayed.with("The group is waiting for more members."));
        }
        statuses.extend(self.missing_tags_status(step, &member.metadata));
        statuses.extend(self.configured.status.clone());

        // The endpoints are sent only if they have changed since the member last saw them.
        let has_endpoints = self
            .members
            .values()
            .any(|member| member.metadata.user_endpoint.is_some());
        let endpoint_information_epoch = if has_endpoints {
            self.endpoint_epoch
        } else {
            0
        };
        let has_new_endpoints = endpoint_information_epoch != request.endpoint_information_epoch;

        let lag = step
            .topics
            .group_text(&self.base.store.group, "streams.acceptable.recovery.lag");
        let response = Response {
            member_id: request.member_id.clone(),
            member_epoch: member.epoch,
            heartbeat_interval_ms: self.base.setting(step, "heartbeat.interval.ms"),
            task_offset_interval_ms: self.base.setting(step, "task.offset.interval.ms"),
            acceptable_recovery_lag: lag.and_then(|lag| lag.parse().ok()).unwrap_or(-1),
            status: Some(statuses),
            active_tasks: with_tasks.then(|| task_ids(&member.assigned.active)),
            standby_tasks: with_tasks.then(|| task_ids(&member.assigned.standby)),
            warmup_tasks: with_tasks.then(Vec::new),
            endpoint_information_epoch,
            partitions_by_user_endpoint: has_new_endpoints.then(|| self.endpoints()),
            ..Default::default()
        };
        StreamsHeartbeatReply {
            response,
            missing_topics: self.configured.missing.clone(),
        }
    }

    /// Returns a status if a member lacks some of the client tags that the group asks for.
    fn missing_tags_status(&self, step: &Step<'_>, member: &MemberValue) -> Option<StreamsStatus> {
        const KEY: &str = "streams.rack.aware.assignment.tags";
        let required = step.topics.group_text(&self.base.store.group, KEY)?;
        let present: BTreeSet<&str> = member.client_tags.iter().map(|tag| &*tag.key).collect();
        let missing: Vec<&str> = required
            .split_terminator(',')
            .filter(|key| !present.contains(key))
            .collect();
        if missing.is_empty() {
            return None;
        }

        Some(Status::MissingClientTags.with(format!(
            "The group's {KEY} names tags that this member lacks. Set client.tag.NAME for each of: \
             {}.",
            missing.join(", ")
        )))
    }

    /// Returns the source partitions of each member that has an endpoint for interactive queries.
    fn endpoints(&self) -> Vec<EndpointPartitions> {
        let subtopologies = self.topology.subtopologies.iter();
        let subtopologies: BTreeMap<_, _> = subtopologies
            .map(|subtopology| (&subtopology.subtopology_id, subtopology))
            .collect();

        let source_partitions = |tasks: &BTreeSet<Task>| {
            let mut topics = Vec::new();
            for ids in task_ids(tasks) {
                let Some(subtopology) = subtopologies.get(&ids.subtopology_id) else {
                    continue;
                };
                for name in sources(subtopology) {
                    // A source topic may have fewer partitions than its subtopology has tasks.
                    let Some(count) = self.configured.partitions.get(name) else {
                        continue;
                    };
                    let existing = ids
                        .partitions
                        .iter()
                        .copied()
                        .take_while(|partition| partition < count);
                    let partitions: Vec<_> = existing.collect();
                    if !partitions.is_empty() {
                        topics.push(TopicNamePartitions {
                            topic_name: name.clone(),
                            partitions,
                        });
                    }
                }
            }
            topics
        };

        let endpoints = self.members.values().filter_map(|member| {
            Some(EndpointPartitions {
                user_endpoint: member.metadata.user_endpoint.clone()?,
                active_partitions: source_partitions(&member.assigned.active),
                standby_partitions: source_partitions(&member.assigned.standby),
            })
        });
        endpoints.collect()
    }
}
