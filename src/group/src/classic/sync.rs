//! SyncGroup, Heartbeat and LeaveGroup handling for classic groups.
//!
//! After the join phase, each member sends SyncGroup to get its assignment. The followers' requests
//! are *parked* (left without a reply) until the leader's request brings the assignments. The group
//! then writes its record, becomes stable and replies to all of them. A Heartbeat extends a
//! member's session and tells the member when it must rejoin. LeaveGroup removes members and starts
//! a rebalance.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::ReplyTo;

use super::{ClassicGroup, State};
use crate::error::GroupError;
use crate::reply::{MemberResult, Reply, Synced};
use crate::request::{Heartbeat, LeaveGroup, LeavingMember, SyncGroup};
use crate::state_log;
use crate::step::Step;

/// The fixed size of a group record: version, lengths, generation and timestamp.
const RECORD_BYTES: u64 = 24;

impl ClassicGroup {
    /// Handles SyncGroup. The reply is deferred until the leader has sent the assignment.
    pub(crate) fn sync(&mut self, step: &mut Step<'_>, to: ReplyTo, sync: &SyncGroup) {
        if let Err(error) = self.validate_sync(sync) {
            return step.reply(to, Reply::Synced(Err(error)));
        }
        match self.state {
            State::Empty => step.reply(to, Reply::Synced(Err(GroupError::UnknownMemberId))),
            State::PreparingRebalance => {
                step.reply(to, Reply::Synced(Err(GroupError::RebalanceInProgress)));
            }
            State::CompletingRebalance => self.sync_during_rebalance(step, to, sync),
            // The leader's assignment has already arrived, so reply at once.
            State::Stable => {
                self.mark_synced(step, &sync.member);
                if let Some(member) = self.members.get(&sync.member) {
                    let synced = self.synced(member.assignment.clone());
                    step.reply(to, Reply::Synced(Ok(synced)));
                }
            }
        }
    }

    fn validate_sync(&self, sync: &SyncGroup) -> Result<(), GroupError> {
        self.validate_member(&sync.member, sync.instance.as_deref())?;
        let differs = |reported: &Option<Arc<str>>, current: &Option<Arc<str>>| {
            reported.is_some() && current.is_some() && reported != current
        };
        if sync.generation != self.generation {
            Err(GroupError::IllegalGeneration)
        } else if differs(&sync.protocol_type, &self.protocol_type)
            || differs(&sync.protocol_name, &self.protocol)
        {
            Err(GroupError::InconsistentGroupProtocol)
        } else {
            Ok(())
        }
    }

    /// Defers a member's SyncGroup request. The leader's request carries the assignment, which
    /// completes all waiting requests.
    fn sync_during_rebalance(&mut self, step: &mut Step<'_>, to: ReplyTo, sync: &SyncGroup) {
        // The leader's request makes the group grow, so reserve memory before anything is changed.
        let is_leader = self.is_leader(&sync.member);
        if is_leader && let Err(full) = self.reserve_growth(step, self.growth_by(sync)) {
            return step.reply(to, Reply::Synced(Err(full)));
        }

        self.mark_synced(step, &sync.member);
        let Some(member) = self.members.get_mut(&sync.member) else {
            return;
        };
        // A retried SyncGroup supersedes the member's earlier one.
        member.reject_sync(step, GroupError::RebalanceInProgress);
        member.sync = Some(to);
        step.park(to);
        if is_leader {
            self.assign(step, &sync.assignments);
        }
    }

    /// Returns the additional memory that the leader's assignment needs, in the members and in the
    /// new group record.
    fn growth_by(&self, sync: &SyncGroup) -> u64 {
        let assigned = sync
            .assignments
            .iter()
            .map(|(_, assignment)| assignment.len() as u64);
        let assigned: u64 = assigned.sum();
        let members = self.members.values();
        let before: u64 = members.map(|member| member.assignment.len() as u64).sum();

        // Estimate the size of the new group record.
        let protocol = self.protocol.as_deref();
        let texts = [
            self.protocol_type.as_deref(),
            protocol,
            self.leader.as_deref(),
        ];
        let texts: usize = texts.into_iter().flatten().map(str::len).sum();
        let members = self.members.iter();
        let record: u64 = members
            .map(|(id, member)| member.record_bytes(id, protocol))
            .sum();
        let record = record + texts as u64 + RECORD_BYTES + assigned;

        assigned.saturating_sub(before) + record.saturating_sub(self.last_record_bytes())
    }

    /// Stores the leader's assignment and completes all waiting SyncGroup requests. A member that
    /// the leader omitted gets an empty assignment.
    fn assign(&mut self, step: &mut Step<'_>, assignments: &[(Arc<str>, Bytes)]) {
        // Copy each assignment, so that it does not keep the whole request frame alive.
        let by_member: BTreeMap<&Arc<str>, &Bytes> = assignments
            .iter()
            .map(|(member, assignment)| (member, assignment))
            .collect();
        for (id, member) in &mut self.members {
            let assignment = by_member
                .get(id)
                .map(|assignment| Bytes::copy_from_slice(assignment));
            self.member_data_bytes -= member.assignment.len() as u64;
            member.assignment = assignment.unwrap_or_default();
            self.member_data_bytes += member.assignment.len() as u64;
        }

        self.record(step);
        self.transition(step, State::Stable);
        state_log::assigned(&self.id, self.generation, self.members.len());

        // Reply to the members that are waiting. The others get their assignment when they ask.
        let template = self.synced(Bytes::new());
        for (id, member) in &mut self.members {
            let Some(to) = member.sync.take() else {
                continue;
            };
            let synced = Synced {
                assignment: member.assignment.clone(),
                ..template.clone()
            };
            step.complete_parked(to, Reply::Synced(Ok(synced)));
            // Restart the session, which could not expire while the member was waiting.
            member.touch(step, &self.id, id, member.session_timeout_ms);
        }
    }

    fn synced(&self, assignment: Bytes) -> Synced {
        Synced {
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol.clone(),
            assignment,
        }
    }

    /// Handles a Heartbeat request.
    pub(crate) fn heartbeat(
        &mut self,
        step: &mut Step<'_>,
        heartbeat: &Heartbeat,
    ) -> Result<(), GroupError> {
        self.validate_member(&heartbeat.member, heartbeat.instance.as_deref())?;
        if heartbeat.generation != self.generation {
            return Err(GroupError::IllegalGeneration);
        }
        self.touch_session(step, &heartbeat.member);
        match self.state {
            State::Empty => Err(GroupError::UnknownMemberId),
            State::PreparingRebalance => Err(GroupError::RebalanceInProgress),
            State::CompletingRebalance | State::Stable => Ok(()),
        }
    }

    /// Extends a member's session.
    fn touch_session(&mut self, step: &mut Step<'_>, member: &Arc<str>) {
        if let Some(found) = self.members.get_mut(member) {
            found.touch(step, &self.id, member, found.session_timeout_ms);
        }
    }

    /// Treats an offset commit as a heartbeat, except in CompletingRebalance.
    pub(crate) fn touch_session_on_commit(&mut self, step: &mut Step<'_>, member: &Arc<str>) {
        if matches!(self.state, State::Stable | State::PreparingRebalance) {
            self.touch_session(step, member);
        }
    }

    /// Handles LeaveGroup for each listed member, and triggers at most one rebalance.
    pub(crate) fn leave(&mut self, step: &mut Step<'_>, leave: &LeaveGroup) -> Vec<MemberResult> {
        let results: Vec<MemberResult> = leave
            .members
            .iter()
            .map(|leaving| MemberResult {
                member: leaving.member.clone(),
                instance: leaving.instance.clone(),
                result: self.leave_one(step, leaving),
            })
            .collect();

        if let Some(left) = results.iter().find(|left| left.result.is_ok()) {
            match self.state {
                State::Stable | State::CompletingRebalance => {
                    self.prepare_rebalance(step, Some(&left.member), state_log::MEMBER_LEFT)
                }
                State::PreparingRebalance => {
                    state_log::member_removed(&self.id, &left.member, state_log::MEMBER_LEFT);
                    self.maybe_complete_join(step);
                }
                State::Empty => {}
            }
        }
        results
    }

    /// Removes one member. An admin client may identify a static member by its instance ID alone.
    fn leave_one(
        &mut self,
        step: &mut Step<'_>,
        leaving: &LeavingMember,
    ) -> Result<(), GroupError> {
        let id = if leaving.member.is_empty() {
            let instance = leaving.instance.as_ref();
            let id = instance.and_then(|instance| self.static_members.get(instance));
            id.cloned().ok_or(GroupError::UnknownMemberId)?
        } else {
            // A pending member has an ID but has not joined yet (KIP-394). It may leave too.
            if !self.pending.contains_key(&leaving.member) {
                self.validate_member(&leaving.member, leaving.instance.as_deref())?;
            }
            leaving.member.clone()
        };
        self.remove(step, &id);
        Ok(())
    }
}
