//! The rebalance state machine of a classic group.
//!
//! [`ClassicGroup::prepare_rebalance`] starts the join phase, in which all members must send
//! JoinGroup again. [`ClassicGroup::complete_join`] ends that phase when all have done so or the
//! rebalance timeout expires. It starts the next generation, selects a protocol and responds to the
//! members, which then have another rebalance timeout to send SyncGroup.
//!
//! The functions that end in `_due` handle expired timers. Each ignores a timer that the group has
//! since replaced. A *pending* member has been issued an ID, but has not joined with it yet
//! (KIP-394).

use std::sync::Arc;

use tailwater_coordinator::TimerId;

use super::{ClassicGroup, InitialDelay, State};
use crate::error::GroupError;
use crate::records::GroupValue;
use crate::reply::{Joined, JoinedMember, Reply};
use crate::state_log;
use crate::step::Step;
use crate::timers::Timer;

/// The minimum time by which the join phase is extended when no member has rejoined, however short
/// the members' rebalance timeouts are.
const REBALANCE_EXTENSION_MIN_MS: i32 = 1_000;

impl ClassicGroup {
    /// Starts a rebalance, or completes the join phase of the current one if all members have
    /// joined.
    pub(super) fn rebalance_or_complete(
        &mut self,
        step: &mut Step<'_>,
        member: &str,
        reason: &'static str,
    ) {
        match self.state {
            State::Empty | State::CompletingRebalance | State::Stable => {
                self.prepare_rebalance(step, Some(member), reason);
            }
            State::PreparingRebalance => self.maybe_complete_join(step),
        }
    }

    /// Starts a rebalance. Members that are waiting for an assignment must rejoin.
    pub(super) fn prepare_rebalance(
        &mut self,
        step: &mut Step<'_>,
        member: Option<&str>,
        reason: &'static str,
    ) {
        state_log::rebalance_started(&self.id, member, reason);

        // Abandon the sync phase of the current generation, if it is still in progress.
        if self.state == State::CompletingRebalance {
            self.clear_assignments(step);
        }
        self.unsynced.clear();
        self.cancel_sync_timer(step);

        // Start the join phase. It ends at once if all members are already waiting in JoinGroup.
        let was_empty = self.state == State::Empty;
        self.transition(step, State::PreparingRebalance);
        if was_empty {
            self.start_initial_delay(step);
        } else if self.have_all_joined() {
            self.complete_join(step);
        } else {
            self.set_join_timer(step, self.rebalance_timeout_ms());
        }
    }

    /// Starts the initial rebalance delay, so that members which start together share one
    /// rebalance.
    fn start_initial_delay(&mut self, step: &mut Step<'_>) {
        let delay_ms = step.config.initial_rebalance_delay_ms;
        let remaining_ms = self.rebalance_timeout_ms().saturating_sub(delay_ms).max(0);
        self.initial = Some(InitialDelay {
            delay_ms,
            remaining_ms,
            new_member: false,
        });
        self.set_join_timer(step, delay_ms);
    }

    /// Notes that a member has joined during the initial rebalance delay, which extends the delay.
    pub(super) fn mark_new_member(&mut self) {
        if let Some(initial) = &mut self.initial {
            initial.new_member = true;
        }
    }

    fn set_join_timer(&mut self, step: &mut Step<'_>, after_ms: i32) {
        if let Some(timer) = self.join_timer.take() {
            step.timers.cancel(timer);
        }
        let at = step.after_ms(after_ms);
        self.join_timer = Some(step.timers.set(at, Timer::Join(self.id.clone())));
    }

    fn have_all_joined(&self) -> bool {
        self.members.len() == self.joining && self.pending.is_empty()
    }

    /// Completes the join phase if all members have joined. The initial rebalance always waits out
    /// its delay.
    pub(super) fn maybe_complete_join(&mut self, step: &mut Step<'_>) {
        let ready = self.state == State::PreparingRebalance && self.initial.is_none();
        if ready && self.have_all_joined() {
            self.complete_join(step);
        }
    }

    /// Handles the expiry of the rebalance timeout or the initial rebalance delay.
    pub(crate) fn join_due(&mut self, step: &mut Step<'_>, due: TimerId) {
        if self.join_timer != Some(due) {
            return;
        }
        self.join_timer = None;

        match self.initial {
            // A member has joined during the initial delay, so wait for more.
            Some(initial) if initial.new_member && initial.remaining_ms > 0 => {
                let delay_ms = step
                    .config
                    .initial_rebalance_delay_ms
                    .min(initial.remaining_ms);
                self.initial = Some(InitialDelay {
                    delay_ms,
                    remaining_ms: (initial.remaining_ms - initial.delay_ms).max(0),
                    new_member: false,
                });
                self.set_join_timer(step, delay_ms);
            }
            _ => self.complete_join(step),
        }
    }

    /// Completes the join phase: removes dynamic members that have not rejoined, and starts the
    /// next generation.
    pub(super) fn complete_join(&mut self, step: &mut Step<'_>) {
        self.initial = None;
        if let Some(timer) = self.join_timer.take() {
            step.timers.cancel(timer);
        }

        self.remove_absent(step);
        if !self.elect_joined_leader() && !self.members.is_empty() {
            // Only static members remain and none has rejoined. Wait until one does or their
            // sessions expire.
            let extension_ms = self.rebalance_timeout_ms().max(REBALANCE_EXTENSION_MIN_MS);
            self.set_join_timer(step, extension_ms);
            return;
        }

        // Start the next generation. An empty group is persisted now, and any other group when its
        // leader has sent the assignment.
        self.generation = self.generation.saturating_add(1);
        if self.members.is_empty() {
            self.protocol = None;
            self.update_subscribed_topics();
            self.transition(step, State::Empty);
            self.record(step);
        } else {
            self.protocol = self.select_protocol();
            self.update_subscribed_topics();
            self.transition(step, State::CompletingRebalance);
            self.send_join_replies(step);
        }
    }

    /// Removes the dynamic members that have not rejoined. Static members stay until their sessions
    /// expire.
    fn remove_absent(&mut self, step: &mut Step<'_>) {
        let members = self.members.iter();
        let absent: Vec<Arc<str>> = members
            .filter(|(_, member)| member.join.is_none() && member.instance.is_none())
            .map(|(id, _)| id.clone())
            .collect();
        for id in absent {
            state_log::member_removed(&self.id, &id, state_log::JOIN_MISSED);
            self.remove(step, &id);
        }
    }

    /// Keeps the leader if it has rejoined, and otherwise elects a member that has rejoined.
    /// Returns `false` if no member has rejoined.
    fn elect_joined_leader(&mut self) -> bool {
        let has_joined = |id: &Arc<str>| {
            self.members
                .get(id)
                .is_some_and(|member| member.join.is_some())
        };
        if self.leader.as_ref().is_some_and(has_joined) {
            return true;
        }
        let mut members = self.members.iter();
        match members.find(|(_, member)| member.join.is_some()) {
            Some((id, _)) => {
                self.leader = Some(id.clone());
                true
            }
            None => false,
        }
    }

    /// Selects the protocol with the most votes among those that all members support. Each member
    /// votes for its most preferred one, and ties go to the first name in sort order.
    pub(super) fn select_protocol(&self) -> Option<Arc<str>> {
        let all = self.members.len();
        let mut votes = std::collections::BTreeMap::<&Arc<str>, usize>::new();
        for member in self.members.values() {
            let mut names = member.protocols.iter().map(|(name, _)| name);
            if let Some(name) = names.find(|name| self.supported.get(*name) == Some(&all)) {
                *votes.entry(name).or_default() += 1;
            }
        }

        let mut best: Option<(&Arc<str>, usize)> = None;
        for (name, count) in votes {
            if best.is_none_or(|(_, best_count)| count > best_count) {
                best = Some((name, count));
            }
        }
        best.map(|(name, _)| name.clone())
    }

    /// Returns the member list for the leader's JoinGroup response.
    pub(super) fn joined_members(&self) -> Vec<JoinedMember> {
        let protocol = self.protocol.as_deref();
        let members = self.members.iter();
        members
            .map(|(id, member)| JoinedMember {
                member: id.clone(),
                instance: member.instance.clone(),
                metadata: member.metadata(protocol),
            })
            .collect()
    }

    /// Builds a member's JoinGroup response for the current generation.
    pub(super) fn joined(&self, member: &Arc<str>, members: Vec<JoinedMember>) -> Joined {
        Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol.clone(),
            leader: self.leader.clone().unwrap_or_else(|| Arc::from("")),
            skip_assignment: false,
            member: member.clone(),
            members,
        }
    }

    /// Rewrites the record of the last persisted generation with the new member IDs of static
    /// members.
    ///
    /// A static member that restarts during a rebalance learns its new ID from the JoinGroup
    /// response, but the new generation is persisted only after SyncGroup. A coordinator that
    /// reloaded in between would know only the old ID, and would fence the member permanently.
    /// Kafka's coordinator has that problem.
    fn record_new_ids(&mut self, step: &mut Step<'_>) {
        if self.static_members.is_empty() {
            return;
        }
        let last_record = self.last_record.as_ref();
        let Some(mut value) = last_record.and_then(|value| GroupValue::decode(value).ok()) else {
            return;
        };

        let mut changed = false;
        for member in &mut value.members {
            let instance = member.instance.as_ref();
            let Some(id) = instance.and_then(|instance| self.static_members.get(instance)) else {
                continue;
            };
            if *id != member.member {
                if value.leader.as_ref() == Some(&member.member) {
                    value.leader = Some(id.clone());
                }
                member.member = id.clone();
                changed = true;
            }
        }

        if changed {
            let value = value.encode();
            self.last_record = Some(value.clone());
            step.record(self.key().record(value));
        }
    }

    /// Completes the waiting JoinGroup requests, and starts the timeout for SyncGroup.
    fn send_join_replies(&mut self, step: &mut Step<'_>) {
        self.record_new_ids(step);

        // Respond to each member and restart its session. Only the leader gets the member list.
        let ids: Vec<Arc<str>> = self.members.keys().cloned().collect();
        for id in ids {
            let members = if self.is_leader(&id) {
                self.joined_members()
            } else {
                Vec::new()
            };
            let joined = self.joined(&id, members);
            let Some(member) = self.members.get_mut(&id) else {
                continue;
            };
            if let Some(to) = member.join.take() {
                self.joining -= 1;
                step.complete_parked(to, Reply::Joined(Ok(joined)));
            }
            member.is_new = false;
            member.touch(step, &self.id, &id, member.session_timeout_ms);
            self.unsynced.insert(id);
        }

        let at = step.after_ms(self.rebalance_timeout_ms());
        self.sync_timer = Some(step.timers.set(at, Timer::Sync(self.id.clone())));
    }

    /// Handles the sync timeout by removing the members that have not sent SyncGroup.
    pub(crate) fn sync_due(&mut self, step: &mut Step<'_>, due: TimerId) {
        if self.sync_timer != Some(due) {
            return;
        }
        self.sync_timer = None;
        let late = std::mem::take(&mut self.unsynced);
        if late.is_empty() {
            return;
        }

        for id in &late {
            self.remove(step, id);
        }
        self.prepare_rebalance(step, late.first().map(|id| &**id), state_log::SYNC_MISSED);
    }

    /// Records that a member has sent SyncGroup.
    pub(super) fn mark_synced(&mut self, step: &mut Step<'_>, member: &str) {
        self.unsynced.remove(member);
        if self.unsynced.is_empty() {
            self.cancel_sync_timer(step);
        }
    }

    fn cancel_sync_timer(&mut self, step: &mut Step<'_>) {
        if let Some(timer) = self.sync_timer.take() {
            step.timers.cancel(timer);
        }
    }

    /// Clears all assignments and fails waiting SyncGroup requests with `REBALANCE_IN_PROGRESS`.
    fn clear_assignments(&mut self, step: &mut Step<'_>) {
        for (id, member) in &mut self.members {
            self.member_data_bytes -= member.assignment.len() as u64;
            member.assignment = bytes::Bytes::new();
            if member.sync.is_some() {
                member.reject_sync(step, GroupError::RebalanceInProgress);
                member.touch(step, &self.id, id, member.session_timeout_ms);
            }
        }
    }

    /// Handles a session timer, and removes the member if its session has expired.
    pub(crate) fn session_due(&mut self, step: &mut Step<'_>, id: &Arc<str>, due: TimerId) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        if !member.is_expired(step, &self.id, id, due) {
            return;
        }

        self.remove(step, id);
        match self.state {
            State::Stable | State::CompletingRebalance => {
                self.prepare_rebalance(step, Some(id), state_log::SESSION_EXPIRED)
            }
            State::PreparingRebalance => {
                state_log::member_removed(&self.id, id, state_log::SESSION_EXPIRED);
                if self.have_all_joined() {
                    self.complete_join(step);
                }
            }
            State::Empty => {}
        }
    }

    /// Expires a pending member ID that was never used to join.
    pub(crate) fn pending_due(&mut self, step: &mut Step<'_>, id: &Arc<str>, due: TimerId) {
        if self.pending.get(id) != Some(&due) {
            return;
        }
        self.pending.remove(id);
        if self.state == State::PreparingRebalance && self.have_all_joined() {
            self.complete_join(step);
        }
    }
}
