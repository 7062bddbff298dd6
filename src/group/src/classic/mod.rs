//! Groups of the classic protocol, including simple groups that only store offsets.
//!
//! ```text
//!        a member                  all have joined,            the leader
//!        joins                     or the timeout              sends SyncGroup
//!   Empty -------> PreparingRebalance -------> CompletingRebalance -------> Stable
//!     ^                |     ^                          |                     |
//!     +----------------+     +--------------------------+---------------------+
//!      no member is left       a member joins, leaves, times out or changes
//! ```
//!
//! In PreparingRebalance the members' JoinGroup requests wait for each other (`join` and
//! `rebalance`). In CompletingRebalance their SyncGroup requests wait for the leader's assignment
//! (`sync`). There is no Dead state, because a deleted group is removed. As in Kafka, only
//! completed rebalances are persisted, so members must rejoin if the coordinator reloads during
//! one.
//!
//! Invariants: all members share at least one protocol. A member has at most one waiting JoinGroup
//! and one waiting SyncGroup. The last record written describes the newest generation whose
//! assignments any member has seen.

mod describe;
mod join;
mod member;
mod migration;
mod rebalance;
mod subscription;
mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{Record, TimerId};

use crate::error::GroupError;
use crate::memory::{MEMBER_BYTES, group_bytes};
use crate::records::{GroupValue, Key};
use crate::snapshot::{SnapshotPosition, SnapshotSection};
use crate::step::Step;

pub(crate) use join::reject as reject_join;
pub(crate) use member::Member;
pub(crate) use subscription::CONSUMER;

/// The state of a classic group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Empty,
    PreparingRebalance,
    CompletingRebalance,
    Stable,
}

impl State {
    /// Returns Kafka's name for the state.
    pub(crate) fn name(self) -> &'static str {
        match self {
            State::Empty => "Empty",
            State::PreparingRebalance => "PreparingRebalance",
            State::CompletingRebalance => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }
}

/// The initial rebalance delay, during which a previously empty group waits for more members.
#[derive(Debug, Clone, Copy)]
struct InitialDelay {
    /// The length of the current delay.
    delay_ms: i32,
    /// The remaining time by which the delay may be extended.
    remaining_ms: i32,
    /// Whether a member joined during the current delay.
    new_member: bool,
}

/// The maximum memory used by a pending member ID until the member joins or times out.
const PENDING_BYTES: u64 = 1_300;

/// A classic group.
#[derive(Debug, Default)]
pub(crate) struct ClassicGroup {
    id: Arc<str>,
    state: State,
    /// The time of the last state change in Unix milliseconds. `None` if the group was never
    /// persisted, or its record predates this field.
    state_since_ms: Option<i64>,
    generation: i32,
    /// `None` until the first member joins.
    protocol_type: Option<Arc<str>>,
    /// The selected protocol (assignor) of the current generation.
    protocol: Option<Arc<str>>,
    leader: Option<Arc<str>>,
    members: BTreeMap<Arc<str>, Member>,
    /// Member IDs by instance ID.
    static_members: BTreeMap<Arc<str>, Arc<str>>,
    /// Member IDs issued with `MEMBER_ID_REQUIRED` that have not joined yet.
    pending: BTreeMap<Arc<str>, TimerId>,
    /// Members that have not synced in this generation.
    unsynced: BTreeSet<Arc<str>>,
    /// The number of members that support each protocol.
    supported: BTreeMap<Arc<str>, usize>,
    /// The number of members whose JoinGroup request is waiting for a reply.
    joining: usize,
    /// The subscribed topics, or `None` if they cannot be determined.
    subscribed: Option<BTreeSet<Arc<str>>>,
    /// The estimated memory usage of `subscribed`.
    subscribed_bytes: u64,
    /// An upper bound on the memory that `subscribed` will need for the subscriptions received
    /// since it was last recomputed. Subscriptions are parsed only when a join phase ends.
    unparsed_topic_bytes: u64,
    /// Present during the initial rebalance delay.
    initial: Option<InitialDelay>,
    join_timer: Option<TimerId>,
    sync_timer: Option<TimerId>,
    /// The encoded value of the last group record written, which snapshots copy. `None` if the
    /// group has no record.
    last_record: Option<Bytes>,
    /// The estimated size of the members' data.
    member_data_bytes: u64,
    /// The memory that the members and the group's record used when the last generation was
    /// persisted. It stays reserved until the next generation is persisted, so that other groups
    /// cannot take the memory that this group needs to rebalance.
    reserved_bytes: u64,
}

impl ClassicGroup {
    /// Creates an empty group.
    pub(crate) fn new(id: Arc<str>) -> ClassicGroup {
        ClassicGroup {
            id,
            ..ClassicGroup::default()
        }
    }

    /// Writes the record of a newly created group, so that it survives a restart before its first
    /// generation.
    pub(crate) fn record_created(&mut self, step: &mut Step<'_>) {
        if self.last_record.is_some() {
            return;
        }

        self.state_since_ms = Some(step.inputs.wall_ms);
        let value = GroupValue {
            protocol_type: Arc::from(""),
            generation: 0,
            protocol: None,
            leader: None,
            state_since_ms: step.inputs.wall_ms,
            members: Vec::new(),
        };
        let value = value.encode();
        self.last_record = Some(value.clone());
        step.record(self.key().record(value));
    }

    /// Builds a group from its record. Its timers start in [`ClassicGroup::loaded`].
    pub(crate) fn recorded(id: Arc<str>, bytes: &[u8], value: GroupValue) -> ClassicGroup {
        let mut group = ClassicGroup::new(id);

        // The record uses -1 for an unknown time, and an empty string for no protocol type.
        group.state_since_ms = Some(value.state_since_ms).filter(|at| *at != -1);
        group.generation = value.generation;
        group.protocol_type = Some(value.protocol_type).filter(|kind| !kind.is_empty());
        group.protocol = value.protocol;

        for recorded in value.members {
            let id = recorded.member.clone();
            let member = Member::recorded(recorded, group.protocol.clone());
            group.insert(id, member);
        }
        group.leader = value.leader;

        // Only completed rebalances are persisted, so a recorded group with members is stable.
        if !group.members.is_empty() {
            group.state = State::Stable;
        }
        group.update_subscribed_topics();
        group.last_record = Some(Bytes::copy_from_slice(bytes));

        // The record stores only the selected protocol, so reserve memory for one more protocol per
        // member, which members may send when they rejoin.
        let members = group.members.values();
        let rejoin_reserve: u64 = members.map(Member::rejoin_reserve_bytes).sum();
        group.reserved_bytes = group.members_bytes() + rejoin_reserve;
        group
    }

    /// Starts the session timers of a group loaded from the log.
    pub(crate) fn loaded(&mut self, step: &mut Step<'_>) {
        for (id, member) in &mut self.members {
            member.touch(step, &self.id, id, member.session_timeout_ms);
        }
        if self.members.len() > step.config.classic_members_max {
            self.prepare_rebalance(step, None, "group exceeds group.max.size");
        }
    }

    /// Returns the estimated memory usage, including the reservation for the next generation.
    pub(crate) fn bytes(&self) -> u64 {
        let pending = self.pending.len() as u64 * PENDING_BYTES;
        group_bytes(&self.id) + pending + self.members_bytes().max(self.reserved_bytes)
    }

    /// Returns the estimated current memory usage of the members and the group record.
    fn members_bytes(&self) -> u64 {
        let members = self.members.len() as u64 * MEMBER_BYTES;
        let subscribed = self.subscribed_bytes + self.unparsed_topic_bytes;
        members + self.member_data_bytes + self.last_record_bytes() + subscribed
    }

    fn last_record_bytes(&self) -> u64 {
        self.last_record
            .as_ref()
            .map_or(0, |value| value.len() as u64)
    }

    /// Reserves memory for the growth of existing members. Only the part that does not fit in
    /// `reserved_bytes` is taken from the coordinator's budget.
    fn reserve_growth(&self, step: &mut Step<'_>, bytes: u64) -> Result<(), GroupError> {
        let unused_reserve = self.reserved_bytes.saturating_sub(self.members_bytes());
        Ok(step
            .memory_budget
            .reserve_growth(bytes.saturating_sub(unused_reserve))?)
    }

    /// Returns the estimated size of all members except the given one.
    pub(crate) fn bytes_excluding(&self, member: &str, instance: Option<&Arc<str>>) -> u64 {
        let static_member_id = instance.and_then(|instance| self.static_members.get(instance));
        let id = static_member_id.map_or(member, |id| id);
        self.member_data_bytes - self.members.get(id).map_or(0, |member| member.bytes(id))
    }

    /// Returns whether the group can be dropped without a tombstone: it was never persisted and has
    /// no members.
    pub(crate) fn is_disposable(&self) -> bool {
        self.last_record.is_none() && self.members.is_empty() && self.pending.is_empty()
    }

    /// Returns whether the group has no members and no pending member IDs.
    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Empty && self.pending.is_empty()
    }

    fn is_leader(&self, member: &str) -> bool {
        self.leader.as_deref() == Some(member)
    }

    fn has_consumers(&self) -> bool {
        self.protocol_type.as_deref() == Some(CONSUMER)
    }

    /// Rejects an unknown member, or a static member that has been replaced.
    fn validate_member(&self, member: &str, instance: Option<&str>) -> Result<(), GroupError> {
        if let Some(instance) = instance {
            match self.static_members.get(instance) {
                None => return Err(GroupError::UnknownMemberId),
                Some(current) if &**current != member => return Err(GroupError::FencedInstanceId),
                Some(_) => {}
            }
        }
        if self.members.contains_key(member) {
            Ok(())
        } else {
            Err(GroupError::UnknownMemberId)
        }
    }

    fn transition(&mut self, step: &Step<'_>, state: State) {
        self.state = state;
        self.state_since_ms = Some(step.inputs.wall_ms);
    }

    /// Adds a member without triggering a rebalance.
    fn insert(&mut self, id: Arc<str>, member: Member) {
        if let Some(instance) = &member.instance {
            self.static_members.insert(instance.clone(), id.clone());
        }
        if self.leader.is_none() {
            self.leader = Some(id.clone());
        }

        for (name, _) in &member.protocols {
            *self.supported.entry(name.clone()).or_default() += 1;
        }
        self.joining += usize::from(member.join.is_some());
        self.member_data_bytes += member.bytes(&id);
        self.unparsed_topic_bytes += subscription::bytes_max(&member.protocols);

        let old = self.members.insert(id, member);
        debug_assert!(old.is_none(), "duplicate member ID");
    }

    /// Removes a member from all indexes and returns it. Its waiting requests are not completed.
    fn take(&mut self, id: &str) -> Option<Member> {
        let member = self.members.remove(id)?;
        self.uncount_protocols(&member);
        self.joining -= usize::from(member.join.is_some());
        self.member_data_bytes -= member.bytes(id);
        if let Some(instance) = &member.instance {
            self.static_members.remove(instance);
        }
        self.unsynced.remove(id);
        Some(member)
    }

    /// Removes a member's protocols from the counts in `supported`.
    fn uncount_protocols(&mut self, member: &Member) {
        for (name, _) in &member.protocols {
            if let Some(count) = self.supported.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    self.supported.remove(name);
                }
            }
        }
    }

    /// Removes a member or a pending member ID. Its waiting requests fail with `UNKNOWN_MEMBER_ID`.
    fn remove(&mut self, step: &mut Step<'_>, id: &str) {
        if let Some(mut member) = self.take(id) {
            member.cancel_timer(step);
            member.reject_join(step, GroupError::UnknownMemberId, &Arc::from(""));
            member.reject_sync(step, GroupError::UnknownMemberId);
        }
        if self.is_leader(id) {
            self.leader = self.members.keys().next().cloned();
        }
        if let Some(timer) = self.pending.remove(id) {
            step.timers.cancel(timer);
        }
    }

    /// Returns the largest rebalance timeout of any member.
    fn rebalance_timeout_ms(&self) -> i32 {
        let timeouts = self
            .members
            .values()
            .map(|member| member.rebalance_timeout_ms);
        timeouts.max().unwrap_or(0).max(0)
    }

    /// Recomputes the subscribed topics from the members' metadata.
    fn update_subscribed_topics(&mut self) {
        self.subscribed = self.subscribed_by_members();
        let names = self.subscribed.iter().flatten();
        self.subscribed_bytes = names
            .map(|name| name.len() as u64 + subscription::NAME_BYTES)
            .sum();
        self.unparsed_topic_bytes = 0;
    }

    /// Returns the union of the members' subscriptions. Returns `None` if the members are not
    /// consumers, or their metadata is malformed or names too many topics.
    fn subscribed_by_members(&self) -> Option<BTreeSet<Arc<str>>> {
        if !self.has_consumers() {
            return None;
        }
        if self.members.is_empty() {
            return Some(BTreeSet::new());
        }
        let protocol = self.protocol.as_deref()?;
        let members = self.members.values();
        subscription::topics(members.map(|member| member.metadata(Some(protocol))))
    }

    /// Writes the group's current state to the log.
    fn record(&mut self, step: &mut Step<'_>) {
        let protocol = self.protocol.as_deref();
        let members = self.members.iter();
        let value = GroupValue {
            protocol_type: self.protocol_type.clone().unwrap_or_else(|| Arc::from("")),
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            state_since_ms: self.state_since_ms.unwrap_or(-1),
            members: members
                .map(|(id, member)| member.to_record(id, protocol))
                .collect(),
        };
        let value = value.encode();
        self.last_record = Some(value.clone());
        self.reserved_bytes = self.members_bytes();
        step.record(self.key().record(value));
    }

    fn key(&self) -> Key {
        Key::Group {
            group: self.id.clone(),
        }
    }

    /// Appends the group's tombstone to `records`.
    pub(crate) fn tombstones(&self, records: &mut Vec<Record>) {
        records.push(self.key().tombstone());
    }

    /// Returns the group's snapshot record, unless the position `after` is already past it.
    pub(crate) fn snapshot_record(
        &self,
        after: &SnapshotPosition,
    ) -> Option<(SnapshotPosition, Record)> {
        if !after.is_before(SnapshotSection::Classic) {
            return None;
        }
        let record = self.key().record(self.last_record.clone()?);
        Some((SnapshotPosition::of(SnapshotSection::Classic), record))
    }

    /// Cancels all timers before the group is removed.
    pub(crate) fn cancel_timers(&mut self, step: &mut Step<'_>) {
        for member in self.members.values_mut() {
            member.cancel_timer(step);
        }
        for timer in std::mem::take(&mut self.pending).into_values() {
            step.timers.cancel(timer);
        }
        let timers = [self.join_timer.take(), self.sync_timer.take()];
        for timer in timers.into_iter().flatten() {
            step.timers.cancel(timer);
        }
    }
}

#[cfg(test)]
mod tests;
