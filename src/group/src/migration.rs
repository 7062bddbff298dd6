//! Request dispatch for consumer-protocol (KIP-848) groups, and migration between the two group
//! protocols.
//!
//! Every request and timer of an existing consumer-protocol group goes through
//! `Groups::with_consumer`. That includes JoinGroup, SyncGroup, Heartbeat and LeaveGroup, because
//! such a group can also have classic members. Afterwards `with_consumer` reschedules the group's
//! timer, downgrades the group if necessary, and starts an *assignment job*, which computes the
//! target assignment of a large group on another thread.
//!
//! A classic consumer group is upgraded when the first consumer-protocol member joins, and
//! downgraded when the last one leaves. Offsets are keyed by group ID, so migration does not affect
//! them.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_coordinator::{Record, RecordError, ReplyTo};

use crate::classic::ClassicGroup;
use crate::consumer::{
    ComputedAssignment, ConsumerGroup, Context, ProtocolChange, check_heartbeat,
};
use crate::error::GroupError;
use crate::group::Group;
use crate::groups::{Groups, STRING_BYTES_MAX};
use crate::modern::wrong_kind;
use crate::offsets::not_found;
use crate::records::Key;
use crate::reply::{ConsumerDescription, ConsumerHeartbeatReply, JoinRejection, Reply};
use crate::request::{ConsumerHeartbeat, Heartbeat, JoinGroup, LeaveGroup, SyncGroup};
use crate::step::Step;

/// The maximum number of topic names in a subscription, which limits the cost of sorting and
/// comparing them.
const NAMES_MAX: usize = 100_000;

/// Extracts the inputs that a consumer-protocol group needs from a step.
fn context<'a>(step: &Step<'a>) -> Context<'a> {
    Context {
        inputs: step.inputs,
        config: step.config,
        topics: step.topics,
    }
}

impl Groups {
    /// Handles ConsumerGroupHeartbeat.
    pub(crate) fn consumer_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        check_heartbeat(request, step.config)?;
        check_lengths(request)?;

        let id = &request.group;
        let joins = request.member_epoch == 0;
        match self.find(id) {
            // While the disk is full, existing members can keep their sessions alive, but nothing
            // may be written.
            Some(Group::Consumer(_)) if step.inputs.is_disk_full => {
                self.with_consumer(step, id, |group, context, _| {
                    let reply = group.heartbeat_read_only(context, request)?;
                    Ok((reply, ProtocolChange::Unchanged))
                })
            }
            _ if step.inputs.is_disk_full => Err(GroupError::CoordinatorNotAvailable),
            Some(Group::Consumer(_)) => self.with_consumer(step, id, |group, context, out| {
                group.heartbeat(context, request, out)
            }),
            Some(Group::Classic(_)) if joins => self.upgrade(step, request),
            Some(_) => Err(wrong_kind(id, "consumer")),
            None if !joins => Err(GroupError::GroupIdNotFound(format!(
                "Consumer group {id} not found."
            ))),
            None => {
                self.check_can_create(step, id)?;
                self.install_with_first_heartbeat(
                    step,
                    request,
                    ConsumerGroup::new(id.clone()),
                    Vec::new(),
                )
            }
        }
    }

    /// Upgrades a classic group to the consumer protocol. The group is unchanged on error.
    fn upgrade(
        &mut self,
        step: &mut Step<'_>,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        let id = &request.group;
        let Some(Group::Classic(classic)) = self.find(id) else {
            return Err(not_found(id));
        };

        // Collect the records separately, so that none is written if the upgrade fails.
        let mut records = Vec::new();
        if classic.is_recorded() {
            classic.tombstones(&mut records);
        }

        // Convert the group. An empty group has nothing to carry over. A group in which a member
        // subscribes to a topic that it may not describe stays classic, because the coordinator's
        // assignment would reveal whether that topic exists.
        let group = if classic.is_idle() {
            ConsumerGroup::new(id.clone())
        } else if classic.has_denied_topics() {
            return Err(GroupError::GroupIdNotFound(format!(
                "Cannot upgrade classic group {id} to consumer group because a member subscribes \
                 to a topic that it is not authorized to describe."
            )));
        } else if classic.is_consumer_protocol_type() {
            let state = classic.migration_state();
            ConsumerGroup::from_classic(&context(step), &state, &mut records)?
        } else {
            return Err(GroupError::GroupIdNotFound(format!(
                "Cannot upgrade classic group {id} to consumer group because the group does not \
                 use the consumer embedded protocol."
            )));
        };

        self.install_with_first_heartbeat(step, request, group, records)
    }

    /// Applies the first heartbeat to a newly built consumer-protocol group. On success, the group
    /// replaces any existing group with the same ID.
    fn install_with_first_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        request: &ConsumerHeartbeat,
        mut group: ConsumerGroup,
        mut records: Vec<Record>,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        // Try the heartbeat and reserve the memory before anything is changed.
        let (reply, _) = group.heartbeat(&context(step), request, &mut records)?;
        let id = &request.group;
        match self.find(id) {
            Some(old) => step
                .memory_budget
                .reserve_growth(group.bytes().saturating_sub(old.bytes()))?,
            None => step.memory_budget.reserve_new(group.bytes())?,
        }

        // Replace the old group.
        self.change_classic(id, |old| old.reject_waiting_requests(step));
        self.remove_group(step, id);
        step.outcome.records.append(&mut records);
        group.rearm(step);
        self.insert(id.clone(), Group::Consumer(group));
        self.schedule_assignment(step, id);
        Ok(reply)
    }

    /// Applies an event to a consumer-protocol group, then updates its timer and downgrades it if
    /// required.
    fn with_consumer<R>(
        &mut self,
        step: &mut Step<'_>,
        id: &str,
        handle: impl FnOnce(
            &mut ConsumerGroup,
            &Context<'_>,
            &mut Vec<Record>,
        ) -> Result<(R, ProtocolChange), GroupError>,
    ) -> Result<R, GroupError> {
        let acted = self.change(id, |group| match group {
            Group::Classic(_) => None,
            Group::Modern(_) => Some(Err(GroupError::UnknownMemberId)),
            Group::Consumer(group) => {
                let context = context(step);
                let result = handle(group, &context, &mut step.outcome.records);
                group.rearm(step);
                Some(result)
            }
        });
        let (reply, protocol_change) = acted.flatten().unwrap_or_else(|| Err(not_found(id)))?;

        if let ProtocolChange::Downgrade { leaving, rebalance } = protocol_change {
            self.downgrade(step, id, &leaving, rebalance);
        }
        self.schedule_assignment(step, id);
        Ok(reply)
    }

    /// Queues a group if it needs an assignment job, and starts the next job unless one is in
    /// flight.
    fn schedule_assignment(&mut self, step: &mut Step<'_>, id: &str) {
        if let Some((id, Group::Consumer(group))) = self.by_id.get_key_value(id)
            && group.needs_job
        {
            self.assignments.waiting.insert(id.clone());
        }

        // Skip the waiting groups that no longer need a job. Once a job has started, `pop` returns
        // `None`.
        while let Some(id) = self.assignments.pop() {
            if let Some(Group::Consumer(group)) = self.by_id.get_mut(&id)
                && let Some(job) = group.start_job(&context(step))
            {
                self.assignments.has_job_in_flight = true;
                step.outcome.work.push(job);
            }
        }
    }

    /// Applies the result of the assignment job in flight, unless its group has been deleted or
    /// downgraded.
    pub(crate) fn complete_assignment(
        &mut self,
        step: &mut Step<'_>,
        computed: ComputedAssignment,
    ) {
        let id = computed.group.clone();
        self.change(&id, |group| {
            if let Group::Consumer(group) = group {
                group.complete_job(&context(step), computed, &mut step.outcome.records);
            }
        });
        self.assignments.has_job_in_flight = false;
        self.schedule_assignment(step, &id);
    }

    /// Downgrades a group to the classic protocol, without the members in `leaving`.
    fn downgrade(
        &mut self,
        step: &mut Step<'_>,
        id: &str,
        leaving: &BTreeSet<Arc<str>>,
        rebalance: bool,
    ) {
        let Some(Group::Consumer(group)) = self.find(id) else {
            return;
        };
        let context = context(step);
        let state = group.to_classic(&context, leaving, &mut step.outcome.records);
        self.remove_group(step, id);
        let id = state.group.clone();
        let classic = ClassicGroup::from_downgrade(step, state, rebalance);
        self.insert(id, Group::Classic(classic));
    }

    /// Handles JoinGroup for a consumer-protocol group. Returns `false` if the caller must handle
    /// the request as a classic join: either there is no such group, or the group was empty and has
    /// been removed.
    pub(crate) fn join_consumer(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        join: &JoinGroup,
    ) -> bool {
        let Some(Group::Consumer(group)) = self.find(&join.group) else {
            return false;
        };

        // A new classic member replaces an empty consumer-protocol group with a classic group.
        if group.is_empty() && join.member.is_empty() {
            group.tombstones(&mut step.outcome.records);
            self.remove_group(step, &join.group);
            return false;
        }

        // An error response has a member ID, which the group may just have generated.
        let mut rejected = None;
        let joined = self.with_consumer(step, &join.group, |group, context, out| {
            group
                .join(context, join, out)
                .map_err(|JoinRejection { error, member }| {
                    rejected = Some(member);
                    error
                })
        });
        let reply = joined.map_err(|error| JoinRejection {
            error,
            member: rejected.unwrap_or_else(|| join.member.clone()),
        });
        step.reply(to, Reply::Joined(reply));
        true
    }

    /// Handles SyncGroup for a consumer-protocol group.
    pub(crate) fn sync_consumer(&mut self, step: &mut Step<'_>, to: ReplyTo, sync: &SyncGroup) {
        let synced = self.with_consumer(step, &sync.group, |group, context, _| {
            let synced = group.sync(context, sync)?;
            Ok((synced, ProtocolChange::Unchanged))
        });
        step.reply(to, Reply::Synced(synced));
    }

    /// Handles a classic Heartbeat for a consumer-protocol group.
    pub(crate) fn heartbeat_consumer(
        &mut self,
        step: &mut Step<'_>,
        heartbeat: &Heartbeat,
    ) -> Result<(), GroupError> {
        self.with_consumer(step, &heartbeat.group, |group, context, out| {
            group.classic_heartbeat(context, heartbeat, out)?;
            Ok(((), ProtocolChange::Unchanged))
        })
    }

    /// Handles LeaveGroup for a consumer-protocol group.
    pub(crate) fn leave_consumer(&mut self, step: &mut Step<'_>, leave: &LeaveGroup) -> Reply {
        Reply::Left(
            self.with_consumer(step, &leave.group, |group, context, out| {
                Ok(group.classic_leave(context, leave, out))
            }),
        )
    }

    /// Processes the expired deadlines of a consumer-protocol group.
    pub(crate) fn consumer_due(&mut self, step: &mut Step<'_>, id: &str) {
        // The only error is that the group has since been downgraded or deleted, which leaves
        // nothing to do.
        let _ = self.with_consumer(step, id, |group, context, out| {
            // The timer has fired, so it must not be cancelled when the next one is set.
            group.timer = None;
            Ok(((), group.on_deadline(context, out)))
        });
    }

    /// Handles ConsumerGroupDescribe.
    pub(crate) fn describe_consumer(
        &self,
        step: &Step<'_>,
        id: &str,
    ) -> Result<ConsumerDescription, GroupError> {
        if id.is_empty() {
            return Err(GroupError::InvalidGroupId);
        }
        match self.find(id) {
            Some(Group::Consumer(group)) => Ok(group.describe(step.topics, step.config)),
            Some(_) => Err(wrong_kind(id, "consumer")),
            None => Err(not_found(id)),
        }
    }

    /// Applies a log record of a consumer-protocol group.
    pub(crate) fn replay_consumer(
        &mut self,
        key: &Key,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let id = key.group();

        // A record with a value creates the group. A tombstone for a missing group needs no action.
        if !matches!(self.find(id), Some(Group::Consumer(_))) {
            if value.is_none() {
                return Ok(());
            }
            let group = ConsumerGroup::new(id.clone());
            self.insert(id.clone(), Group::Consumer(group));
        }

        let is_group_deleted = self.change(id, |group| match group {
            Group::Classic(_) | Group::Modern(_) => Ok(false),
            Group::Consumer(group) => group.replay(key, value),
        });
        if is_group_deleted.unwrap_or(Ok(false))? {
            self.replay_group_tombstone(id);
        }
        Ok(())
    }
}

/// Rejects IDs that are too long for a record key, and subscriptions with too many topics.
fn check_lengths(request: &ConsumerHeartbeat) -> Result<(), GroupError> {
    let member = [&request.group, &request.member];
    let mut texts = member.into_iter().chain(&request.instance);
    if texts.any(|text| text.len() > STRING_BYTES_MAX) {
        return Err(GroupError::InvalidRequest(
            "A string exceeds the maximum length of 32767 bytes.".into(),
        ));
    }

    let names = request.topic_names.as_ref().map_or(0, Vec::len);
    if names > NAMES_MAX {
        let reason = format!("A member may subscribe to at most {NAMES_MAX} topic names.");
        return Err(GroupError::InvalidRequest(reason));
    }
    Ok(())
}
