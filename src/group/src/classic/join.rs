//! JoinGroup handling for classic groups.
//!
//! [`ClassicGroup::join`] first checks the group's size, protocols and memory. It then tells three
//! cases apart:
//!
//! - A request without a member ID comes from a new member or from a restarted static member
//!   (KIP-345). A new member may first get just its ID, and is then *pending* until it joins again
//!   with that ID (KIP-394).
//! - A pending member is added to the group, which starts a rebalance.
//! - A known member starts a rebalance only if its metadata has changed or it is the leader.
//!
//! During a rebalance the request is *parked*: it gets its reply when all members have joined.

use std::sync::Arc;

use tailwater_coordinator::ReplyTo;

use super::member::{copy_protocols, joining_bytes};
use super::{ClassicGroup, Member, State, subscription};
use crate::error::GroupError;
use crate::memory::MEMBER_BYTES;
use crate::reply::{JoinRejection, Reply};
use crate::request::JoinGroup;
use crate::state_log;
use crate::step::Step;
use crate::timers::Timer;

/// The maximum length of the client ID or instance ID prefix in a generated member ID.
const PREFIX_BYTES_MAX: usize = 1024;

/// Generates a unique member ID: the instance ID or else the client ID, followed by a UUID.
pub(crate) fn generate_member_id(step: &Step<'_>, join: &JoinGroup) -> Arc<str> {
    let name = join.instance.as_ref().unwrap_or(&join.identity.client_id);
    let mut end = name.len().min(PREFIX_BYTES_MAX);
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    Arc::from(format!("{}-{}", &name[..end], step.inputs.new_id))
}

/// Rejects a JoinGroup request immediately.
pub(crate) fn reject(step: &mut Step<'_>, to: ReplyTo, error: GroupError, member: &Arc<str>) {
    step.reply(
        to,
        Reply::Joined(Err(JoinRejection {
            error,
            member: member.clone(),
        })),
    );
}

impl ClassicGroup {
    /// Handles JoinGroup. The reply may be deferred until the other members have joined.
    pub(crate) fn join(&mut self, step: &mut Step<'_>, to: ReplyTo, join: &JoinGroup) {
        if !self.accepts(step, join) {
            // The remaining members may have been waiting only for this one.
            self.remove(step, &join.member);
            self.maybe_complete_join(step);
            return reject(step, to, GroupError::GroupMaxSizeReached, &Arc::from(""));
        }
        if !self.supports(join) {
            return reject(
                step,
                to,
                GroupError::InconsistentGroupProtocol,
                &join.member,
            );
        }
        if let Err(error) = self.reserve_memory(step, join) {
            return reject(step, to, error, &join.member);
        }

        if join.member.is_empty() {
            self.join_unknown(step, to, join);
        } else if self.pending.contains_key(&join.member) && join.instance.is_none() {
            self.add_then_rebalance(step, to, join, join.member.clone());
        } else {
            self.join_known(step, to, join);
        }
    }

    /// Reserves the memory that a join adds to the group's members and to the group's record in
    /// `__consumer_offsets`.
    fn reserve_memory(&self, step: &mut Step<'_>, join: &JoinGroup) -> Result<(), GroupError> {
        let static_member_id = join
            .instance
            .as_ref()
            .and_then(|instance| self.static_members.get(instance));
        let id = static_member_id.unwrap_or(&join.member);

        // The member's data counts twice, because the group also keeps its encoded record.
        let bytes = joining_bytes(join);
        let names = subscription::bytes_max(&join.protocols);
        match self.members.get(id) {
            Some(member) => {
                let before = member.bytes(id) - member.assignment.len() as u64;
                let names = names.saturating_sub(subscription::bytes_max(&member.protocols));
                self.reserve_growth(step, 2 * bytes.saturating_sub(before) + names)
            }
            None => Ok(step
                .memory_budget
                .reserve_new(2 * bytes + names + MEMBER_BYTES)?),
        }
    }

    /// Returns whether the group's size limit admits this member. During a rebalance only members
    /// that have rejoined count, so the last to arrive are rejected. Member IDs that were issued
    /// but have not joined yet are limited too, so that a client cannot allocate them without
    /// bound.
    fn accepts(&self, step: &Step<'_>, join: &JoinGroup) -> bool {
        // A restarted static member has no ID, and takes the place of its predecessor.
        let member = match &join.instance {
            Some(instance) if join.member.is_empty() => {
                self.static_members.get(instance).unwrap_or(&join.member)
            }
            _ => &join.member,
        };

        let max = step.config.classic_members_max;
        if member.is_empty() && self.pending.len() >= max {
            return false;
        }
        match self.state {
            State::Empty => true,
            State::PreparingRebalance => {
                let is_waiting = self
                    .members
                    .get(member)
                    .is_some_and(|member| member.join.is_some());
                is_waiting || self.joining < max
            }
            State::CompletingRebalance | State::Stable => {
                self.members.contains_key(member) || self.members.len() < max
            }
        }
    }

    /// Returns whether the joining member has the group's protocol type and a protocol that all
    /// members support.
    fn supports(&self, join: &JoinGroup) -> bool {
        if self.state == State::Empty {
            return !join.protocol_type.is_empty() && !join.protocols.is_empty();
        }
        let all = self.members.len();
        let supported = |name: &Arc<str>| self.supported.get(name).copied().unwrap_or(0) == all;
        self.protocol_type.as_ref() == Some(&join.protocol_type)
            && join.protocols.iter().any(|(name, _)| supported(name))
    }

    /// Handles a JoinGroup request without a member ID.
    fn join_unknown(&mut self, step: &mut Step<'_>, to: ReplyTo, join: &JoinGroup) {
        let id = generate_member_id(step, join);
        let replaced = join
            .instance
            .as_ref()
            .and_then(|instance| self.static_members.get(instance))
            .cloned();
        if let Some(old) = replaced {
            self.replace_static(step, to, join, &old, id);
        } else if join.instance.is_none() && join.requires_known_member_id {
            // Issue an ID, with which the member must join again within its session timeout
            // (KIP-394).
            let at = step.after_ms(join.session_timeout_ms);
            let timer = Timer::Pending(self.id.clone(), id.clone());
            let timer = step.timers.set(at, timer);
            self.pending.insert(id.clone(), timer);
            reject(step, to, GroupError::MemberIdRequired, &id);
        } else {
            self.add_then_rebalance(step, to, join, id);
        }
    }

    /// Adds a new member whose JoinGroup request waits for the rebalance, and starts that
    /// rebalance.
    fn add_then_rebalance(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        join: &JoinGroup,
        id: Arc<str>,
    ) {
        if let Some(timer) = self.pending.remove(&id) {
            step.timers.cancel(timer);
        }
        self.mark_new_member();
        if self.members.is_empty() {
            self.protocol_type = Some(join.protocol_type.clone());
        }

        // Park the request until the join phase completes.
        let mut member = Member::joining(join);
        member.join = Some(to);
        step.park(to);
        // A new member may not know its ID yet and so cannot send heartbeats. Use the new-member
        // join timeout instead of the session timeout.
        let timeout_ms = step.config.new_member_join_timeout_ms;
        member.touch(step, &self.id, &id, timeout_ms);

        self.insert(id.clone(), member);
        self.rebalance_or_complete(step, &id, state_log::MEMBER_JOINED);
    }

    /// Handles a JoinGroup request of an existing member.
    fn join_known(&mut self, step: &mut Step<'_>, to: ReplyTo, join: &JoinGroup) {
        let id = &join.member;
        if let Err(error) = self.validate_member(id, join.instance.as_deref()) {
            return reject(step, to, error, id);
        }

        let changed = self
            .members
            .get(id)
            .is_some_and(|member| !member.matches(join));
        let is_leader = self.is_leader(id);
        let rebalances = match self.state {
            State::Empty => return reject(step, to, GroupError::UnknownMemberId, id),
            State::PreparingRebalance => true,
            // An unchanged rejoin may be a retry after a lost response.
            State::CompletingRebalance => changed,
            // The leader rejoins when it has seen a change that needs a new assignment, such as a
            // new topic.
            State::Stable => changed || is_leader,
        };

        if rebalances {
            self.update(step, id, join);
            self.wait_in_join(step, id, to);
            let reason = if changed {
                "member's subscription or owned partitions changed"
            } else {
                "leader rejoined"
            };
            return self.rebalance_or_complete(step, id, reason);
        }

        // Nothing has changed, so repeat the response of the current generation.
        let members = if is_leader {
            self.joined_members()
        } else {
            Vec::new()
        };
        let joined = self.joined(id, members);
        step.reply(to, Reply::Joined(Ok(joined)));
    }

    /// Updates a member's protocols and timeouts from its new JoinGroup request.
    fn update(&mut self, step: &mut Step<'_>, id: &Arc<str>, join: &JoinGroup) {
        let Some(mut member) = self.members.remove(id) else {
            return;
        };

        // Take the member's old protocols out of the group's counts, and put its new ones in.
        self.uncount_protocols(&member);
        self.member_data_bytes -= member.bytes(id);

        let names = subscription::bytes_max(&member.protocols);
        member.protocols = copy_protocols(&join.protocols);
        self.unparsed_topic_bytes +=
            subscription::bytes_max(&member.protocols).saturating_sub(names);
        member.has_denied_topics = join.has_denied_topics;
        member.rebalance_timeout_ms = join.rebalance_timeout_ms;
        member.session_timeout_ms = join.session_timeout_ms;

        for (name, _) in &member.protocols {
            *self.supported.entry(name.clone()).or_default() += 1;
        }
        self.member_data_bytes += member.bytes(id);

        // The new request supersedes an earlier one that is still waiting.
        if member.join.is_some() {
            self.joining -= 1;
            member.reject_join(step, GroupError::RebalanceInProgress, id);
        }
        self.members.insert(id.clone(), member);
    }

    /// Defers the reply to a member's JoinGroup request until the join phase completes.
    fn wait_in_join(&mut self, step: &mut Step<'_>, id: &Arc<str>, to: ReplyTo) {
        if let Some(member) = self.members.get_mut(id) {
            debug_assert!(
                member.join.is_none(),
                "the previous JoinGroup must have been completed"
            );
            member.join = Some(to);
            self.joining += 1;
            step.park(to);
        }
    }

    /// Handles a static member that rejoins without a member ID. The old member ID is fenced
    /// (KIP-345), and a stable group does not rebalance unless its selected protocol changes.
    fn replace_static(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        join: &JoinGroup,
        old: &Arc<str>,
        id: Arc<str>,
    ) {
        let old_leader = self.leader.clone();
        let was_leader = self.is_leader(old);
        let Some(mut member) = self.take(old) else {
            return reject(step, to, GroupError::UnknownMemberId, &id);
        };

        // Move the member to its new ID, with its assignment and its role. Requests that are still
        // waiting come from the old process, which is now fenced.
        member.cancel_timer(step);
        member.reject_join(step, GroupError::FencedInstanceId, old);
        member.reject_sync(step, GroupError::FencedInstanceId);
        member.is_new = false;
        self.insert(id.clone(), member);
        if was_leader {
            self.leader = Some(id.clone());
        }

        self.update(step, &id, join);
        if let Some(member) = self.members.get_mut(&id) {
            member.touch(step, &self.id, &id, member.session_timeout_ms);
        }

        match self.state {
            // No rebalance follows, so persist the new member ID now.
            State::Stable if self.select_protocol() == self.protocol => {
                self.record(step);
                self.reply_to_static_rejoin(step, to, join, &id, old_leader);
            }
            // Either the selected protocol changes, or the leader is computing an assignment for
            // the old member ID. Both need a new rebalance.
            State::Stable | State::CompletingRebalance => {
                self.wait_in_join(step, &id, to);
                self.prepare_rebalance(step, Some(&id), "static member rejoined");
            }
            State::PreparingRebalance | State::Empty => {
                self.wait_in_join(step, &id, to);
                self.maybe_complete_join(step);
            }
        }
    }

    /// Replies to a static member that rejoined a stable group. A leader that supports KIP-814 gets
    /// `skip_assignment`. An older client gets the previous leader ID, so that it does not act as
    /// leader.
    fn reply_to_static_rejoin(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        join: &JoinGroup,
        id: &Arc<str>,
        old_leader: Option<Arc<str>>,
    ) {
        let mut joined = self.joined(id, Vec::new());
        if join.can_skip_assignment {
            joined.skip_assignment = self.is_leader(id);
            if joined.skip_assignment {
                joined.members = self.joined_members();
            }
        } else if let Some(leader) = old_leader {
            joined.leader = leader;
        }
        step.reply(to, Reply::Joined(Ok(joined)));
    }
}
