//! ConsumerGroupHeartbeat handling (KIP-848): joining, staying in and leaving a group.
//!
//! The request's member epoch says what the member wants: 0 joins, -1 leaves, and -2 leaves
//! temporarily (static members only). Fields that have not changed are omitted, as `None` or -1.
//!
//! [`ConsumerGroup::heartbeat`] stores the member's subscription, and bumps the group epoch if
//! anything has changed. It then updates the target assignment, and moves the member one step
//! towards its target. A request is fully validated before the first change, so a rejected request
//! modifies no persistent state. Records to write are appended to `out`.
//!
//! Source: Kafka's `GroupMetadataManager.consumerGroupHeartbeat`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Record, StepContext, Topics};
use uuid::Uuid;

use super::group::{ConsumerGroup, after};
use super::member::{Member, MemberState, Owned, STATIC_LEAVE_EPOCH};
use super::regex::scoped_key;
use super::timers::DeadlineKind;
use crate::assignor::Assignor;
use crate::config::GroupConfig;
use crate::error::GroupError;
use crate::records::ConsumerMemberValue;
use crate::reply::ConsumerHeartbeatReply;
use crate::request::{ConsumerHeartbeat, RegexMatches};
use crate::state_log;

/// The member epoch that signals leaving the group.
const LEAVE_EPOCH: i32 = -1;

/// The most member deadlines that one step handles. The group's timer then expires again at once.
const DEADLINES_PER_STEP_MAX: usize = 16;

/// The read-only inputs with which a consumer-protocol group handles an event.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) inputs: &'a StepContext,
    pub(crate) config: &'a GroupConfig,
    pub(crate) topics: &'a dyn Topics,
}

/// The change of group protocol, if any, that an event requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProtocolChange {
    /// The group keeps its protocol.
    Unchanged,
    /// The last consumer-protocol members are leaving, so the caller must convert the group to a
    /// classic group without them.
    Downgrade {
        /// The members that are leaving. They have not been removed yet.
        leaving: BTreeSet<Arc<str>>,
        /// Whether the remaining members must rejoin.
        rebalance: bool,
    },
}

/// Validates the fields of a heartbeat that do not depend on the group's state.
pub(crate) fn check_heartbeat(
    request: &ConsumerHeartbeat,
    config: &GroupConfig,
) -> Result<(), GroupError> {
    let invalid = |message: &str| Err(GroupError::InvalidRequest(message.to_owned()));
    let is_empty = |text: &Option<Arc<str>>| text.as_deref() == Some("");
    let joins = request.member_epoch == 0;
    if request.member.is_empty() && !(joins && request.allows_empty_member_id) {
        return invalid("MemberId can't be empty.");
    }
    if request.group.is_empty() {
        return invalid("GroupId can't be empty.");
    }
    if is_empty(&request.instance) {
        return invalid("InstanceId can't be empty.");
    }
    if is_empty(&request.rack) {
        return invalid("RackId can't be empty.");
    }

    if joins {
        if request.rebalance_timeout_ms == -1 {
            return invalid("RebalanceTimeoutMs must be provided in first request.");
        }
        if request.owned.as_ref().is_none_or(|owned| !owned.is_empty()) {
            return invalid("TopicPartitions must be empty when (re-)joining.");
        }
        if request.topic_names.is_none() && request.topic_regex.is_none() {
            return invalid(
                "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when \
                 (re-)joining.",
            );
        }
    }

    if request.member_epoch == STATIC_LEAVE_EPOCH && request.instance.is_none() {
        return invalid("InstanceId can't be null.");
    }
    if request.member_epoch < STATIC_LEAVE_EPOCH {
        return invalid("MemberEpoch is invalid.");
    }

    let Some(assignor) = &request.assignor else {
        return Ok(());
    };
    let known = &config.consumer_assignors;
    if Assignor::by_name(assignor).is_some_and(|requested| known.contains(&requested)) {
        return Ok(());
    }
    let names: Vec<&str> = known.iter().map(|known| known.name()).collect();
    Err(GroupError::UnsupportedAssignor(format!(
        "ServerAssignor {assignor} is not supported. Supported assignors: {}.",
        names.join(", ")
    )))
}

/// The member that a request refers to, before the request is applied.
pub(super) struct ResolvedMember {
    /// The member's state. For a static replacement, this is the previous holder's state under the
    /// new member ID.
    pub(super) member: Member,
    /// The ID of the member being replaced, which held the same instance ID.
    pub(super) replaces: Option<Arc<str>>,
}

impl ConsumerGroup {
    /// Handles a heartbeat that has passed [`check_heartbeat`].
    pub(crate) fn heartbeat(
        &mut self,
        context: &Context<'_>,
        request: &ConsumerHeartbeat,
        out: &mut Vec<Record>,
    ) -> Result<(ConsumerHeartbeatReply, ProtocolChange), GroupError> {
        if request.member_epoch == LEAVE_EPOCH || request.member_epoch == STATIC_LEAVE_EPOCH {
            return self.leave(context, request, out);
        }

        // Validate the request, without changing the group.
        let id = match &*request.member {
            "" => Arc::from(context.inputs.new_id.to_string()),
            _ => request.member.clone(),
        };
        self.check_group_size(&id, request.instance.as_ref(), context.config)?;
        let found = self.resolve_member(&id, request)?;
        let meta = merged_metadata(request, &found.member.meta);
        let session_deadline = self.session_deadline(context);

        // A subscription by regular expression needs the list of matching topics. If the group's
        // list is out of date, fail with `UnresolvedRegex`, so that the caller computes the list
        // and repeats the request.
        let matches = self.needed_matches(context, &meta, request);
        if matches.is_err() && self.members.contains_key(&id) {
            // Extend the session, so that it does not expire while the caller matches the member's
            // regular expression against the topics.
            self.timers
                .set(&id, DeadlineKind::Session, session_deadline);
        }
        let matches = matches?;
        self.check_memory(context, &found, &meta, self.new_matches(&meta, matches))?;

        // Apply the subscription, bump the group epoch if necessary, and move the member towards
        // its target.
        let assigned_before = found.member.assigned.clone();
        let has_new_preference = meta.assignor != found.member.meta.assignor;
        let assignor_before = has_new_preference.then(|| self.assignor(context.config));
        self.replace_static_member(&found, out);
        let changed = self.subscribe(context, found.member, meta, matches, out);

        // The member's preference may have given another assignor the majority.
        let has_new_assignor =
            assignor_before.is_some_and(|before| before != self.assignor(context.config));
        if has_new_assignor && !changed {
            state_log::rebalance_started(&self.id, Some(&id), "preferred assignor changed");
        }
        self.refresh(context, changed || has_new_assignor, out);
        self.update_target_assignment(context, out);
        let member = self.reconcile(context, &id, changed, request.owned.as_deref(), out);

        // The join and sync deadlines apply only to classic-protocol members.
        self.timers
            .set(&id, DeadlineKind::Session, session_deadline);
        self.timers.cancel(&id, DeadlineKind::Join);
        self.timers.cancel(&id, DeadlineKind::Sync);

        // A client sends all fields when it joins or has lost a response, so it then needs its
        // assignment again.
        let is_full_request = request.rebalance_timeout_ms != -1
            && (request.topic_names.is_some() || request.topic_regex.is_some())
            && request.owned.is_some();
        let sends_assignment =
            request.member_epoch == 0 || is_full_request || member.assigned != assigned_before;
        let reply = ConsumerHeartbeatReply {
            member: id,
            member_epoch: member.epoch,
            heartbeat_interval_ms: self.heartbeat_interval_ms(context),
            assignment: sends_assignment.then(|| member.assignment()),
        };
        Ok((reply, ProtocolChange::Unchanged))
    }

    /// Handles a heartbeat while the disk is full. The member's timers are extended but its state
    /// does not change. A heartbeat that reports a change fails with a retriable error.
    pub(crate) fn heartbeat_read_only(
        &mut self,
        context: &Context<'_>,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        // Joining and leaving need records.
        if request.member_epoch <= 0 {
            return Err(GroupError::CoordinatorNotAvailable);
        }

        let ResolvedMember { member, .. } = self.resolve_member(&request.member, request)?;
        let session = self.session_deadline(context);
        self.timers.set(&member.id, DeadlineKind::Session, session);

        // A revocation cannot be recorded now, so do not hold the member to its deadline.
        if member.state == MemberState::UnrevokedPartitions {
            let at = after(context.inputs, member.meta.rebalance_timeout_ms);
            self.timers
                .set(&member.id, DeadlineKind::Rebalance(member.epoch), at);
        }

        if request.owned.is_some() || merged_metadata(request, &member.meta) != member.meta {
            return Err(GroupError::CoordinatorNotAvailable);
        }
        Ok(ConsumerHeartbeatReply {
            member: member.id,
            member_epoch: member.epoch,
            heartbeat_interval_ms: self.heartbeat_interval_ms(context),
            assignment: None,
        })
    }

    /// Returns when a session that is extended now will expire.
    fn session_deadline(&self, context: &Context<'_>) -> Duration {
        after(
            context.inputs,
            self.session_timeout_ms(context.config, context.topics),
        )
    }

    fn heartbeat_interval_ms(&self, context: &Context<'_>) -> i32 {
        context
            .topics
            .group_setting(&self.id, "consumer.heartbeat.interval.ms")
            .unwrap_or(context.config.consumer_heartbeat_interval_ms)
    }

    /// Rejects a new member if the group is at its maximum size. A restarted static member takes
    /// the place of its predecessor, and is not new.
    pub(super) fn check_group_size(
        &self,
        id: &str,
        instance: Option<&Arc<str>>,
        config: &GroupConfig,
    ) -> Result<(), GroupError> {
        let is_known = self.members.contains_key(id)
            || instance.is_some_and(|instance| self.static_members.contains_key(instance));
        if !is_known && self.members.len() >= config.consumer_members_max {
            return Err(GroupError::GroupMaxSizeReached);
        }
        Ok(())
    }

    /// Finds or creates the member that a heartbeat is for, and checks its instance ID and epoch.
    fn resolve_member(
        &self,
        id: &Arc<str>,
        request: &ConsumerHeartbeat,
    ) -> Result<ResolvedMember, GroupError> {
        let joins = request.member_epoch == 0;
        let static_member_id = request
            .instance
            .as_ref()
            .and_then(|instance| self.static_members.get(instance));
        let known = match (&request.instance, static_member_id) {
            // Reject only a different member that claims this instance ID. Kafka also rejects a
            // join by the ID's current holder, but such a join may be a retry after a lost
            // response.
            (Some(instance), Some(static_member)) if joins && static_member != id => {
                let static_member = &self.members[static_member];
                if !static_member.is_classic() && static_member.epoch != STATIC_LEAVE_EPOCH {
                    return Err(GroupError::UnreleasedInstanceId(format!(
                        "Static member {id} with instance id {instance} cannot join the group \
                         because the instance id is owned by {} member.",
                        static_member.id
                    )));
                }
                return Ok(self.replacing(static_member, id));
            }
            (Some(_), Some(static_member)) if static_member != id => {
                return Err(GroupError::FencedInstanceId);
            }
            (Some(_), None) if !joins => return Err(GroupError::UnknownMemberId),
            _ => self.members.get(id),
        };

        let Some(member) = known else {
            if !joins {
                return Err(GroupError::UnknownMemberId);
            }
            return Ok(ResolvedMember {
                member: Member::new(id.clone()),
                replaces: None,
            });
        };
        check_epoch(member, request)?;
        Ok(ResolvedMember {
            member: member.clone(),
            replaces: None,
        })
    }

    /// Returns the initial state of a member that replaces `static_member`.
    pub(super) fn replacing(&self, static_member: &Member, id: &Arc<str>) -> ResolvedMember {
        let mut member = static_member.clone();
        member.id = id.clone();
        member.epoch = 0;
        member.previous_epoch = 0;
        ResolvedMember {
            member,
            replaces: Some(static_member.id.clone()),
        }
    }

    /// Replaces a static member with its successor, which inherits the target and current
    /// assignment.
    pub(super) fn replace_static_member(&mut self, found: &ResolvedMember, out: &mut Vec<Record>) {
        let Some(static_member) = &found.replaces else {
            return;
        };
        let target = self
            .targets
            .get(static_member)
            .map(|target| target.partitions.clone())
            .unwrap_or_default();
        let id = found.member.id.clone();

        self.timers.cancel_all(static_member);
        self.remove(static_member, out);
        self.set_member_metadata(&id, found.member.meta.clone(), out);
        self.set_target(&id, target, out);
        // A job in flight knows this target under the old ID, and may give its partitions to
        // others.
        self.awaits_job = false;
        self.set_current(found.member.clone(), out);
    }

    /// Applies a member's subscription and, if the request has them, the topics that now match its
    /// regular expression. Returns whether the subscription or its topics have changed.
    pub(super) fn subscribe(
        &mut self,
        context: &Context<'_>,
        member: Member,
        meta: ConsumerMemberValue,
        matches: Option<&RegexMatches>,
        out: &mut Vec<Record>,
    ) -> bool {
        let is_new = !self.members.contains_key(&member.id);
        if is_new || meta != member.meta {
            self.set_member_metadata(&member.id, meta.clone(), out);
        }

        let regex_changed = self.update_regex(context, &member.meta, &meta, matches, out);
        let changed = regex_changed || member.meta.topic_names != meta.topic_names;
        if changed {
            let reason = if is_new {
                state_log::MEMBER_JOINED
            } else {
                "member's subscription changed"
            };
            state_log::rebalance_started(&self.id, Some(&member.id), reason);
        }
        changed
    }

    /// Moves a member one step towards its target assignment.
    pub(super) fn reconcile(
        &mut self,
        context: &Context<'_>,
        id: &Arc<str>,
        subscription_changed: bool,
        reported_owned: Option<&[(Uuid, Vec<i32>)]>,
        out: &mut Vec<Record>,
    ) -> Member {
        let member = &self.members[id];
        let next = self.step(context, member, subscription_changed, reported_owned);
        if next == *member {
            return next;
        }

        // A member that must revoke partitions has its rebalance timeout to do so.
        if !next.is_classic() {
            let due = DeadlineKind::Rebalance(next.epoch);
            if next.state == MemberState::UnrevokedPartitions {
                let at = after(context.inputs, next.meta.rebalance_timeout_ms);
                self.timers.set(id, due, at);
            } else {
                self.timers.cancel(id, due);
            }
        }
        self.set_current(next.clone(), out);
        next
    }

    /// Handles a heartbeat with which a member leaves, for good or temporarily.
    fn leave(
        &mut self,
        context: &Context<'_>,
        request: &ConsumerHeartbeat,
        out: &mut Vec<Record>,
    ) -> Result<(ConsumerHeartbeatReply, ProtocolChange), GroupError> {
        let reply = ConsumerHeartbeatReply {
            member: request.member.clone(),
            member_epoch: request.member_epoch,
            heartbeat_interval_ms: 0,
            assignment: None,
        };

        let id = match &request.instance {
            None => &request.member,
            Some(instance) => {
                let static_member = self.static_members.get(instance);
                let static_member = static_member.ok_or(GroupError::UnknownMemberId)?;
                if *static_member != request.member {
                    return Err(GroupError::FencedInstanceId);
                }
                static_member
            }
        };
        let member = self.members.get(id).ok_or(GroupError::UnknownMemberId)?;

        // A static member that leaves temporarily keeps its assignment for its successor.
        if request.member_epoch == STATIC_LEAVE_EPOCH {
            let mut departed = member.clone();
            departed.epoch = STATIC_LEAVE_EPOCH;
            departed.to_revoke = Owned::new();

            self.timers
                .cancel(&departed.id, DeadlineKind::ANY_REBALANCE);
            self.set_current(departed, out);
            return Ok((reply, ProtocolChange::Unchanged));
        }

        let leaving = BTreeSet::from([id.clone()]);
        let protocol_change = self.remove_members(context, leaving, state_log::MEMBER_LEFT, out);
        Ok((reply, protocol_change))
    }

    /// Removes members, or requests a downgrade if only classic-protocol members would remain.
    pub(super) fn remove_members(
        &mut self,
        context: &Context<'_>,
        leaving: BTreeSet<Arc<str>>,
        reason: &'static str,
        out: &mut Vec<Record>,
    ) -> ProtocolChange {
        if leaving.is_empty() {
            return ProtocolChange::Unchanged;
        }
        if self.may_downgrade(&leaving, context.config) {
            return ProtocolChange::Downgrade {
                leaving,
                rebalance: true,
            };
        }

        for id in &leaving {
            state_log::rebalance_started(&self.id, Some(id), reason);
            self.timers.cancel_all(id);
            let regex = self.members[id].regex().cloned();
            self.remove(id, out);
            if let Some(regex) = regex {
                self.drop_regex(&regex, out);
            }
        }

        // Bump the group epoch. The next heartbeat then reassigns the members' partitions.
        self.metadata_hash = self.hash_of_topics(context.topics);
        self.set_epoch(self.epoch + 1, out);

        // An empty group gets no heartbeat, but its target assignment is known: it is empty.
        if self.members.is_empty() {
            self.finish_assignment(self.epoch, out);
        }
        ProtocolChange::Unchanged
    }

    /// Returns whether the group can be downgraded once the members in `leaving` are gone.
    pub(super) fn may_downgrade(&self, leaving: &BTreeSet<Arc<str>>, config: &GroupConfig) -> bool {
        let mut remaining = self
            .members
            .values()
            .filter(|member| !leaving.contains(&member.id))
            .peekable();
        let remaining_count = self.members.len() - leaving.len();
        remaining.peek().is_some()
            && remaining.all(Member::is_classic)
            && remaining_count <= config.classic_members_max
            && config.consumer_migration.allows_downgrade()
    }

    /// Removes the members whose deadlines have expired. Stops early if the group must be
    /// downgraded.
    pub(crate) fn on_deadline(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Record>,
    ) -> ProtocolChange {
        for _ in 0..DEADLINES_PER_STEP_MAX {
            let Some((id, due)) = self.timers.pop(context.inputs.now) else {
                break;
            };
            let Some(member) = self.members.get(&id) else {
                continue;
            };

            // A revocation deadline is obsolete once the member has left that epoch.
            if matches!(due, DeadlineKind::Rebalance(epoch) if epoch != member.epoch) {
                continue;
            }

            let reason = match due {
                DeadlineKind::Session => state_log::SESSION_EXPIRED,
                DeadlineKind::Rebalance(_) => "member did not revoke its partitions in time",
                DeadlineKind::Join => state_log::JOIN_MISSED,
                DeadlineKind::Sync => state_log::SYNC_MISSED,
            };
            let protocol_change = self.remove_members(context, BTreeSet::from([id]), reason, out);
            if protocol_change != ProtocolChange::Unchanged {
                return protocol_change;
            }
        }
        ProtocolChange::Unchanged
    }
}

/// Merges a heartbeat into a member's metadata. Absent fields keep their previous values.
fn merged_metadata(
    request: &ConsumerHeartbeat,
    before: &ConsumerMemberValue,
) -> ConsumerMemberValue {
    let or = |new: &Option<Arc<str>>, old: &Option<Arc<str>>| new.clone().or_else(|| old.clone());
    let topic_regex = or(&request.topic_regex, &before.topic_regex);
    ConsumerMemberValue {
        instance: or(&request.instance, &before.instance),
        rack: or(&request.rack, &before.rack),
        client_id: request.identity.client_id.clone(),
        client_host: request.identity.client_host.clone(),
        topic_names: match &request.topic_names {
            Some(names) => sorted(names),
            None => before.topic_names.clone(),
        },
        scoped_regex: scoped_key(topic_regex.as_deref(), request.access_scope.as_deref()),
        topic_regex,
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            -1 => before.rebalance_timeout_ms,
            timeout => timeout,
        },
        assignor: or(&request.assignor, &before.assignor),
        classic: None,
    }
}

/// Returns the names sorted and deduplicated.
pub(super) fn sorted(names: &[Arc<str>]) -> Arc<[Arc<str>]> {
    let mut names = names.to_vec();
    names.sort_unstable();
    names.dedup();
    names.into()
}

/// Fences a member whose epoch differs from the coordinator's. Because a response may have been
/// lost, the previous epoch is accepted if the member owns only partitions that are assigned to it.
fn check_epoch(member: &Member, request: &ConsumerHeartbeat) -> Result<(), GroupError> {
    let request_epoch = request.member_epoch;
    let fenced = |than: &str| {
        GroupError::FencedMemberEpoch(format!(
            "The request has a {than} member epoch ({request_epoch}) than the coordinator ({}). \
             Give up all partitions, and rejoin the group.",
            member.epoch
        ))
    };
    if request_epoch > member.epoch {
        return Err(fenced("greater"));
    }

    // Epoch 0 is a rejoin, which is always allowed. Any other older epoch must be the previous one,
    // from a member that owns nothing beyond its assignment.
    let owned = request.owned.as_deref();
    let owns_subset = owned.is_some_and(|owned| {
        owned.iter().all(|(topic, partitions)| {
            let topic_partitions = member.assigned.get(topic);
            topic_partitions.is_some_and(|assigned| {
                partitions
                    .iter()
                    .all(|partition| assigned.contains_key(partition))
            })
        })
    });
    if request_epoch != 0
        && request_epoch < member.epoch
        && !(request_epoch == member.previous_epoch && owns_subset)
    {
        return Err(fenced("smaller"));
    }

    // A member whose state was written by a later version must first give up all partitions.
    let owns_nothing = owned.is_some_and(<[_]>::is_empty);
    if member.state == MemberState::Unknown && !owns_nothing {
        return Err(GroupError::FencedMemberEpoch(
            "A later version has stored this member's state. Give up all partitions, and rejoin \
             the group."
                .to_owned(),
        ));
    }
    Ok(())
}
