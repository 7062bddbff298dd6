//! The classic group's side of upgrades to, and downgrades from, the consumer protocol (KIP-848).
//!
//! The two kinds of group exchange their members and assignments as a [`ClassicState`]. For an
//! upgrade, [`ClassicGroup::migration_state`] exports that state. For a downgrade,
//! [`ClassicGroup::from_downgrade`] builds a stable classic group from it.

use std::sync::Arc;

use crate::consumer::{ClassicState, ClassicStateMember};
use crate::error::GroupError;
use crate::step::Step;

use super::{CONSUMER, ClassicGroup, Member, State};

impl ClassicGroup {
    /// Returns whether the group's protocol type is `consumer`.
    pub(crate) fn is_consumer_protocol_type(&self) -> bool {
        self.has_consumers()
    }

    /// Returns whether a member subscribes to a topic that it may not describe.
    pub(crate) fn has_denied_topics(&self) -> bool {
        self.members.values().any(|member| member.has_denied_topics)
    }

    /// Returns whether the group has a record in the log.
    pub(crate) fn is_recorded(&self) -> bool {
        self.last_record.is_some()
    }

    /// Returns the state that an upgrade preserves.
    pub(crate) fn migration_state(&self) -> ClassicState {
        let members = self.members.iter();
        ClassicState {
            group: self.id.clone(),
            generation: self.generation,
            protocol: self.protocol.clone().unwrap_or_else(|| Arc::from("")),
            members: members
                .map(|(id, member)| ClassicStateMember {
                    id: id.clone(),
                    instance: member.instance.clone(),
                    client_id: member.client_id.clone(),
                    client_host: member.client_host.clone(),
                    rebalance_timeout_ms: member.rebalance_timeout_ms,
                    session_timeout_ms: member.session_timeout_ms,
                    protocols: member.protocols.clone(),
                    assignment: member.assignment.clone(),
                })
                .collect(),
        }
    }

    /// Fails all waiting JoinGroup and SyncGroup requests with `REBALANCE_IN_PROGRESS` before an
    /// upgrade.
    pub(crate) fn reject_waiting_requests(&mut self, step: &mut Step<'_>) {
        for (id, member) in &mut self.members {
            self.joining -= usize::from(member.join.is_some());
            member.reject_join(step, GroupError::RebalanceInProgress, id);
            member.reject_sync(step, GroupError::RebalanceInProgress);
        }
    }

    /// Builds the classic group that results from a downgrade, writes its record and starts its
    /// session timers. `rebalance` is set if the members' assignments are out of date, for example
    /// because the last consumer-protocol member has left partitions behind.
    pub(crate) fn from_downgrade(
        step: &mut Step<'_>,
        state: ClassicState,
        rebalance: bool,
    ) -> ClassicGroup {
        let mut group = ClassicGroup::new(state.group);
        group.generation = state.generation;
        group.protocol_type = Some(Arc::from(CONSUMER));
        for member in state.members {
            group.insert(member.id.clone(), Member::from_migration_state(member));
        }

        // Persist the group as a stable generation, in which the members keep their assignments.
        group.protocol = group.select_protocol();
        group.update_subscribed_topics();
        group.transition(step, State::Stable);
        group.record(step);

        for (id, member) in &mut group.members {
            member.touch(step, &group.id, id, member.session_timeout_ms);
        }
        if rebalance {
            group.prepare_rebalance(step, None, "downgraded to the classic protocol");
        }
        group
    }
}
