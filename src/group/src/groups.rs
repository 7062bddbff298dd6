//! The groups and offsets of one coordinator partition, with request dispatch and log replay.
//!
//! [`Groups::handle`] dispatches requests, [`Groups::due`] timers and [`Groups::replay`] log
//! records. Handling one request or timer is a *step*, and [`Step`] collects its records and
//! replies. Every change to a group goes through [`Groups::change`], which keeps the memory
//! accounting current. Other modules add further handlers: `migration` for consumer-protocol
//! (KIP-848) groups, `modern` for share and streams groups, and `offsets` for offsets.
//!
//! Invariants: every group ID that has offsets has a group entry, and the memory usage of every
//! group is accounted for. If a client commits offsets without joining, the entry is an empty
//! classic group that has no record of its own.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use tailwater_coordinator::{Record, RecordError, ReplyTo, TimerId};

use crate::assignment_queue::AssignmentQueue;
use crate::classic::{self, ClassicGroup};
use crate::error::GroupError;
use crate::group::Group;
use crate::memory::{MemoryUsage, SizeChange, group_bytes};
use crate::offsets::{
    DeletionScan, OffsetKey, Offsets, Pending, ScanPosition, not_found, offset_tombstone,
};
use crate::ownership::Ownership;
use crate::records::{GroupValue, Key, OffsetValue};
use crate::reply::{Description, Listed, Reply};
use crate::request::{Heartbeat, JoinGroup, LeaveGroup, ListGroups, Request, SyncGroup};
use crate::share::{OffsetsChange, ShareGroup, StateOperation};
use crate::snapshot::{SnapshotCursor, SnapshotPosition};
use crate::state_log;
use crate::step::Step;
use crate::streams::StreamsGroup;
use crate::timers::Timer;

/// The maximum number of protocols in a JoinGroup request, because they are compared pairwise.
const PROTOCOLS_MAX: usize = 100;

/// The approximate number of groups and member sessions whose timers are started in one step of
/// loading, which keeps the step under a millisecond. A group's sessions are never split across
/// steps.
const SESSIONS_PER_STEP_MAX: usize = 1_000;

/// The maximum length of a string in a record.
pub(crate) const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// All groups of a coordinator partition, with their offsets.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    pub(crate) by_id: BTreeMap<Arc<str>, Group>,
    pub(crate) offsets: Offsets,
    /// Offsets committed by open transactions.
    pub(crate) pending: Pending,
    pub(crate) ownership: Ownership,
    pub(crate) assignments: AssignmentQueue,
    /// The timer for the next scan for expired offsets.
    pub(crate) retention_timer: Option<TimerId>,
    /// The timer that resumes an unfinished removal of deleted topics' offsets.
    pub(crate) deleted_topics_timer: Option<TimerId>,
    /// The position of the scan for expired offsets, if one is in progress.
    pub(crate) expiry_scan: Option<ScanPosition>,
    /// The position of the scan for offsets of deleted topics, if one is in progress.
    pub(crate) deleted_topics_scan: Option<DeletionScan>,
    /// The last group, in ID order, whose session timers have been started after loading.
    last_started_group: Option<Arc<str>>,
    /// The estimated memory usage of the groups, excluding offsets.
    memory: MemoryUsage,
}

impl Groups {
    /// Returns the estimated memory usage of groups and offsets.
    pub(crate) fn bytes(&self) -> u64 {
        let offsets = self.offsets.memory.total() + self.pending.memory.total();
        self.memory.total() + offsets + self.ownership.bytes()
    }

    /// Returns the estimated memory usage of one group and its offsets, all of which it visits.
    pub(crate) fn bytes_of(&self, id: &str) -> u64 {
        let offsets = self.offsets.bytes_of_group(id) + self.pending.bytes_of_group(id);
        self.find(id).map_or(0, Group::bytes) + offsets
    }

    /// Returns how the size of each group has changed since the last call.
    pub(crate) fn take_size_changes(&mut self) -> BTreeMap<Arc<str>, SizeChange> {
        let mut changes = BTreeMap::new();
        self.memory.move_changes_to(&mut changes);
        self.offsets.memory.move_changes_to(&mut changes);
        self.pending.memory.move_changes_to(&mut changes);
        changes
    }

    /// Looks up a group by ID.
    pub(crate) fn find(&self, group: &str) -> Option<&Group> {
        self.by_id.get(group)
    }

    /// Modifies a group if it exists, and updates the memory accounting.
    pub(crate) fn change<R>(
        &mut self,
        id: &str,
        change: impl FnOnce(&mut Group) -> R,
    ) -> Option<R> {
        let group = self.by_id.get_mut(id)?;
        let before = group.bytes();
        let result = change(group);
        self.memory.resize(id, before, group.bytes());
        Some(result)
    }

    /// Modifies a group if it exists and is a classic group.
    pub(crate) fn change_classic<R>(
        &mut self,
        group: &str,
        change: impl FnOnce(&mut ClassicGroup) -> R,
    ) -> Option<R> {
        self.change(group, |group| match group {
            Group::Classic(group) => Some(change(group)),
            _ => None,
        })?
    }

    /// Inserts a group, replacing any group with the same ID.
    pub(crate) fn insert(&mut self, id: Arc<str>, group: Group) {
        let before = self.find(&id).map_or(0, Group::bytes);
        self.memory.resize(&id, before, group.bytes());
        self.by_id.insert(id, group);
    }

    /// Removes a group and cancels its timers. Its offsets are kept.
    pub(crate) fn remove_group(&mut self, step: &mut Step<'_>, id: &str) {
        if let Some(mut group) = self.by_id.remove(id) {
            self.memory.resize(id, group.bytes(), 0);
            group.cancel_timers(step);
            self.assignments.waiting.remove(id);
        }
    }

    /// Returns whether a group has committed offsets, or pending offsets in an open transaction.
    pub(crate) fn has_offsets(&self, id: &str) -> bool {
        self.offsets.has(id) || self.pending.has_any(id)
    }

    /// Removes a group that existed only to hold offsets, once it has none left.
    pub(crate) fn remove_if_unused(&mut self, step: &mut Step<'_>, id: &str) {
        if !self.has_offsets(id) && self.by_id.get(id).is_some_and(Group::is_disposable) {
            self.remove_group(step, id);
        }
    }

    /// Creates an empty group if none exists with this ID.
    pub(crate) fn create_if_missing(&mut self, id: &Arc<str>) {
        if !self.by_id.contains_key(id) {
            self.insert(id.clone(), Group::Classic(ClassicGroup::new(id.clone())));
        }
    }

    /// Checks that the ID's length, the group limit and the memory budget allow a new group.
    pub(crate) fn check_can_create(&self, step: &Step<'_>, group: &str) -> Result<(), GroupError> {
        if group.len() > STRING_BYTES_MAX {
            return Err(GroupError::InvalidGroupId);
        }

        let groups_max = step.config.groups_max;
        self.ownership
            .check_group_count(step.inputs.payer.as_ref(), self.by_id.len(), groups_max)
            .map_err(|rejection| {
                GroupError::LimitReached(format!(
                    "The coordinator has a limit of {groups_max} groups; {rejection}. Delete \
                     unused groups."
                ))
            })?;

        // Reserve from a copy of the budget, because this is only a check.
        let mut memory_budget = step.memory_budget;
        Ok(memory_budget.reserve_new(group_bytes(group))?)
    }

    /// Applies a record from the log.
    pub(crate) fn replay(&mut self, record: &Record) -> Result<(), RecordError> {
        // `Key` does not cover the records of share and streams groups.
        let Some(key) = Key::decode(&record.key)? else {
            return self.replay_modern(record);
        };

        match (key, &record.value) {
            (
                Key::Offset {
                    group,
                    topic,
                    partition,
                },
                value,
            ) => {
                if let Some(value) = value {
                    let value = OffsetValue::decode(value)?;
                    self.offsets.put(&group, &topic, partition, value);
                    self.pending.supersede(&group, &topic, partition);
                    self.create_if_missing(&group);
                } else {
                    self.offsets.remove(&group, &topic, partition);
                    self.pending.remove(&group, &topic, partition);
                    self.remove_if_unused_in_replay(&group);
                }
            }
            (Key::Group { group }, Some(value)) => {
                let decoded = GroupValue::decode(value)?;
                let recorded = ClassicGroup::recorded(group.clone(), value, decoded);
                self.insert(group, Group::Classic(recorded));
            }
            (Key::Group { group }, None) => {
                // This tombstone deletes only a classic group. After a change of protocol, the ID
                // may already belong to a group of another kind.
                if matches!(self.find(&group), Some(Group::Classic(_))) {
                    self.replay_group_tombstone(&group);
                }
            }
            (Key::Ownership { group }, value) => self.replay_ownership(&group, value.as_deref())?,
            (key, value) => self.replay_consumer(&key, value.as_deref())?,
        }
        Ok(())
    }

    /// Applies a record of an open transaction. Only offset commits can be transactional.
    pub(crate) fn replay_pending(
        &mut self,
        record: &Record,
        producer_id: i64,
    ) -> Result<(), RecordError> {
        if let Some(Key::Offset {
            group,
            topic,
            partition,
        }) = Key::decode(&record.key)?
            && let Some(value) = &record.value
        {
            let value = OffsetValue::decode(value)?;
            self.create_if_missing(&group);
            self.pending.put(
                producer_id,
                OffsetKey {
                    group,
                    topic,
                    partition,
                },
                value,
            );
        }
        Ok(())
    }

    /// Completes a transaction, and applies its pending offsets if it commits.
    pub(crate) fn end_transaction(&mut self, producer_id: i64, commits: bool) {
        for (key, value) in self.pending.end(producer_id, commits) {
            let OffsetKey {
                group,
                topic,
                partition,
            } = key;
            if let Some(value) = value {
                self.offsets.put(&group, &topic, partition, value);
            }
            self.remove_if_unused_in_replay(&group);
        }
    }

    /// Removes a group whose tombstone was replayed. If it still has offsets, an empty group takes
    /// its place.
    pub(crate) fn replay_group_tombstone(&mut self, id: &Arc<str>) {
        if let Some(old) = self.by_id.remove(id) {
            self.memory.resize(id, old.bytes(), 0);
        }
        if self.has_offsets(id) {
            self.create_if_missing(id);
        }
    }

    /// Like [`Groups::remove_if_unused`], for use during replay when no timers are scheduled.
    fn remove_if_unused_in_replay(&mut self, id: &str) {
        if !self.has_offsets(id) && self.by_id.get(id).is_some_and(Group::is_disposable) {
            let old = self.by_id.remove(id);
            self.memory.resize(id, old.map_or(0, |old| old.bytes()), 0);
        }
    }

    /// Handles a request.
    pub(crate) fn handle(&mut self, step: &mut Step<'_>, to: ReplyTo, request: &Request) {
        if self.reject_too_large(step, to, request) {
            return;
        }

        let reply = match request {
            Request::Join(join) => return self.join(step, to, join),
            Request::Sync(sync) => return self.sync(step, to, sync),
            Request::Heartbeat(heartbeat) => Reply::Heartbeat(self.heartbeat(step, heartbeat)),
            Request::Leave(leave) => self.leave(step, leave),
            Request::Commit(commit) => Reply::Committed(self.commit(step, commit)),
            Request::Fetch(fetch) => Reply::Fetched(self.fetch(step, fetch)),
            Request::DeleteOffsets(delete) => {
                Reply::OffsetsDeleted(self.delete_offsets(step, delete))
            }
            Request::Describe(group) => Reply::Described(self.describe(group)),
            Request::List(filters) => Reply::Listed(self.list(filters)),
            Request::Delete(group) => Reply::Deleted(self.delete(step, group)),
            Request::ConsumerHeartbeat(heartbeat) => {
                Reply::ConsumerHeartbeat(self.consumer_heartbeat(step, heartbeat))
            }
            Request::ConsumerDescribe(group) => {
                Reply::ConsumerDescribed(self.describe_consumer(step, group))
            }
            Request::ShareHeartbeat(identity, request) => {
                Reply::ShareHeartbeat(self.share_heartbeat(step, identity, request))
            }
            Request::ShareDescribe(id) => Reply::ShareDescribed(
                self.find_modern(id)
                    .map(|group: &ShareGroup| group.describe(step.topics)),
            ),
            Request::ShareOffsets(id) => Reply::ShareOffsets(
                self.find_modern(id)
                    .map(|group: &ShareGroup| group.offsets(step.topics)),
            ),
            Request::ChangeShareOffsets(id, change) => {
                let may_create = matches!(change, OffsetsChange::Reset(_));
                Reply::ShareOffsets(self.change_modern(
                    step,
                    id,
                    may_create,
                    |group: &mut ShareGroup, step| group.change_offsets(step, change),
                ))
            }
            Request::ShareState(request) => {
                let may_create = matches!(request.operation, StateOperation::Initialize(_));
                Reply::ShareState(self.change_modern(
                    step,
                    &request.group,
                    may_create,
                    |group: &mut ShareGroup, step| group.access_state(step, request),
                ))
            }
            Request::StreamsHeartbeat(identity, request) => Reply::StreamsHeartbeat(
                self.streams_heartbeat(step, identity, request)
                    .map(Box::new),
            ),
            Request::StreamsDescribe(id) => {
                Reply::StreamsDescribed(self.find_modern(id).map(StreamsGroup::describe))
            }
        };

        step.reply(to, reply);
    }

    /// Handles JoinGroup for a group of any kind, and creates a classic group if the ID is unused.
    fn join(&mut self, step: &mut Step<'_>, to: ReplyTo, join: &JoinGroup) {
        if let Err(error) = self.validate_join(step, join) {
            return classic::reject_join(step, to, error, &join.member);
        }

        // A stopped Kafka Streams application can return to the classic protocol: a new member
        // replaces its empty streams group. Share groups and active streams groups reject the join.
        if let Some(Group::Modern(group)) = self.find(&join.group) {
            let is_streams_group = self.find_modern::<StreamsGroup>(&join.group).is_ok();
            if !is_streams_group || !group.is_idle() || !join.member.is_empty() {
                return classic::reject_join(
                    step,
                    to,
                    GroupError::InconsistentGroupProtocol,
                    &join.member,
                );
            }

            group.base().store.tombstones(&mut step.outcome.records);
            self.remove_group(step, &join.group);
            if self.has_offsets(&join.group) {
                self.create_if_missing(&join.group);
            }
        }

        // A consumer-protocol group admits classic members too, and handles their joins itself.
        if self.join_consumer(step, to, join) {
            return;
        }
        if self.by_id.contains_key(&join.group) {
            self.change_classic(&join.group, |group| group.join(step, to, join));
            return;
        }

        // Keep a new group only if the join has left something in it.
        let mut group = ClassicGroup::new(join.group.clone());
        group.join(step, to, join);
        if !group.is_disposable() {
            group.record_created(step);
            self.insert(join.group.clone(), Group::Classic(group));
        } else if self.has_offsets(&join.group) {
            // The join was rejected after an empty consumer-protocol group had made way for it.
            // Offsets without a group would be left out of the next snapshot.
            self.create_if_missing(&join.group);
        }
    }

    fn validate_join(&self, step: &Step<'_>, join: &JoinGroup) -> Result<(), GroupError> {
        let config = step.config;
        let timeouts = config.session_timeout_min_ms..=config.session_timeout_max_ms;
        if join.group.is_empty() {
            return Err(GroupError::InvalidGroupId);
        }
        if !timeouts.contains(&join.session_timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout);
        }

        // These strings end up in the group's record, whose format limits their length.
        let identity = [&join.identity.client_id, &join.identity.client_host];
        let names = join.protocols.iter().map(|(name, _)| name);
        let mut texts = names
            .chain(identity)
            .chain([&join.protocol_type])
            .chain(&join.instance);
        if texts.any(|text| text.len() > STRING_BYTES_MAX) {
            return Err(GroupError::InvalidRequest(
                "A string exceeds the maximum length of 32767 bytes.".into(),
            ));
        }
        if join.protocols.len() > PROTOCOLS_MAX {
            let reason = format!("A member may list at most {PROTOCOLS_MAX} protocols.");
            return Err(GroupError::InvalidRequest(reason));
        }

        // Only a member without an ID may create a group.
        if self.by_id.contains_key(&join.group) {
            Ok(())
        } else if join.member.is_empty() {
            self.check_can_create(step, &join.group)
        } else {
            Err(GroupError::UnknownMemberId)
        }
    }

    /// Handles SyncGroup. A consumer-protocol group can have classic members, so the request goes
    /// to `sync_consumer` if the group exists but is not classic. Heartbeat and LeaveGroup do the
    /// same.
    fn sync(&mut self, step: &mut Step<'_>, to: ReplyTo, sync: &SyncGroup) {
        match self.change_classic(&sync.group, |group| group.sync(step, to, sync)) {
            Some(()) => {}
            None if self.by_id.contains_key(&sync.group) => self.sync_consumer(step, to, sync),
            None => step.reply(to, Reply::Synced(Err(unknown(&sync.group)))),
        }
    }

    fn heartbeat(&mut self, step: &mut Step<'_>, heartbeat: &Heartbeat) -> Result<(), GroupError> {
        match self.change_classic(&heartbeat.group, |group| group.heartbeat(step, heartbeat)) {
            Some(result) => result,
            None if self.by_id.contains_key(&heartbeat.group) => {
                self.heartbeat_consumer(step, heartbeat)
            }
            None => Err(unknown(&heartbeat.group)),
        }
    }

    fn leave(&mut self, step: &mut Step<'_>, leave: &LeaveGroup) -> Reply {
        match self.change_classic(&leave.group, |group| group.leave(step, leave)) {
            Some(results) => Reply::Left(Ok(results)),
            None if self.find_modern::<StreamsGroup>(&leave.group).is_ok() => {
                Reply::Left(self.leave_streams(step, leave))
            }
            None if self.by_id.contains_key(&leave.group) => self.leave_consumer(step, leave),
            None => Reply::Left(Err(unknown(&leave.group))),
        }
    }

    /// Treats an offset commit by a classic group member as a heartbeat that extends its session.
    pub(crate) fn touch_session_on_commit(
        &mut self,
        step: &mut Step<'_>,
        group: &str,
        member: &Arc<str>,
    ) {
        self.change_classic(group, |group| group.touch_session_on_commit(step, member));
    }

    fn describe(&self, id: &str) -> Result<Description, GroupError> {
        match self.find(id) {
            Some(Group::Classic(group)) => Ok(group.describe()),
            Some(_) => Err(GroupError::GroupIdNotFound(format!(
                "Group {id} is not a classic group."
            ))),
            None => Err(not_found(id)),
        }
    }

    fn list(&self, filters: &ListGroups) -> Vec<Listed> {
        let matches = |filter: &[Arc<str>], name: &str| {
            filter.is_empty()
                || filter
                    .iter()
                    .any(|wanted| wanted.trim().eq_ignore_ascii_case(name))
        };
        let groups = self.by_id.values().map(Group::listed);
        groups
            .filter(|listed| matches(&filters.states, listed.state))
            .filter(|listed| matches(&filters.types, listed.kind))
            .map(|listed| Listed {
                holdings: self.ownership.holdings(&listed.group),
                ..listed
            })
            .collect()
    }

    fn delete(&mut self, step: &mut Step<'_>, id: &Arc<str>) -> Result<(), GroupError> {
        let group = self.by_id.get(id).ok_or_else(|| not_found(id))?;
        group.validate_delete()?;

        // Delete the offsets of open transactions, then the committed offsets, and the group last.
        let pending = self.pending.partitions(id);
        let pending: Vec<_> = pending
            .map(|(topic, partition)| (topic.clone(), partition))
            .collect();
        for (topic, partition) in pending {
            // Partitions that also have a committed offset get their tombstone below.
            if self.offsets.find(id, &topic, partition).is_none() {
                step.record(offset_tombstone(id, &topic, partition));
            }
            self.pending.remove(id, &topic, partition);
        }
        self.offsets.remove_all(id, &mut step.outcome.records);
        group.tombstones(&mut step.outcome.records);

        state_log::deleted(id, "requested");
        self.remove_group(step, id);
        Ok(())
    }

    /// Starts the session timers of the next groups in ID order, up to about
    /// [`SESSIONS_PER_STEP_MAX`] groups and members. Returns whether more groups may remain.
    pub(crate) fn begin_sessions(&mut self, step: &mut Step<'_>) -> bool {
        let mut started = 0;
        while started < SESSIONS_PER_STEP_MAX {
            let after = self.last_started_group.as_deref();
            let from = after.map_or(Bound::Unbounded, Bound::Excluded);
            let mut groups = self.by_id.range::<str, _>((from, Bound::Unbounded));
            let Some(id) = groups.next().map(|(id, _)| id.clone()) else {
                return false;
            };

            started += 1;
            self.change(&id, |group| {
                group.loaded(step);
                started += group.members();
            });
            self.last_started_group = Some(id);
        }
        true
    }

    /// Finishes loading after all records have been replayed.
    pub(crate) fn loaded(&mut self, step: &mut Step<'_>) {
        while self.begin_sessions(step) {}
        self.set_retention_timer(step, step.config.offsets_retention_check_ms.max(1));

        // A topic may have been deleted just before the last shutdown, and possibly re-created
        // since.
        self.topics_deleted(step);
    }

    /// Handles one expired timer.
    pub(crate) fn due(&mut self, step: &mut Step<'_>, id: TimerId, timer: &Timer) {
        match timer {
            Timer::Retention => self.expire(step),
            Timer::DeletedTopics => self.remove_deleted_topics(step),
            Timer::Consumer(group) => self.consumer_due(step, group),
            Timer::Modern(group) => self.modern_due(step, group),
            Timer::Session(group, member) => {
                self.change_classic(group, |group| group.session_due(step, member, id));
            }
            Timer::Pending(group, member) => {
                self.change_classic(group, |group| group.pending_due(step, member, id));
            }
            Timer::Join(group) => {
                self.change_classic(group, |group| group.join_due(step, id));
            }
            Timer::Sync(group) => {
                self.change_classic(group, |group| group.sync_due(step, id));
            }
        }
    }

    /// Returns the snapshot records of groups and offsets after the cursor `after`, stopping once
    /// they reach `bytes`.
    pub(crate) fn snapshot_after(
        &self,
        after: Option<&SnapshotCursor>,
        bytes: usize,
    ) -> (Vec<Record>, Option<SnapshotCursor>) {
        let from = after.map_or(Bound::Unbounded, |after| Bound::Included(&*after.group));
        let mut records = Vec::new();
        let mut chunk_bytes = 0;
        for (id, group) in self.by_id.range::<str, _>((from, Bound::Unbounded)) {
            // Resume inside the cursor's group. Later groups start at their first record.
            let cursor = after.filter(|after| after.group == *id);
            let position =
                cursor.map_or_else(SnapshotPosition::start, |cursor| cursor.position.clone());
            let snapshot_records = group
                .snapshot_records(&position)
                .chain(self.ownership.snapshot_record(id, &position))
                .chain(self.offsets.snapshot_records(id, &position));
            for (position, record) in snapshot_records {
                chunk_bytes += record.bytes();
                records.push(record);
                if chunk_bytes >= bytes {
                    let group = id.clone();
                    return (records, Some(SnapshotCursor { group, position }));
                }
            }
        }
        (records, None)
    }

    /// Panics if an invariant is violated. Returns the scheduled timers and the waiting requests.
    pub(crate) fn check_invariants(&self) -> (Vec<TimerId>, Vec<ReplyTo>) {
        self.offsets.check_invariants();
        self.pending.check_invariants();
        assert!(self.offsets.all_groups(|id| self.by_id.contains_key(id)));
        let bytes: u64 = self.by_id.values().map(Group::bytes).sum();
        assert_eq!(
            bytes,
            self.memory.total(),
            "memory accounting of groups is wrong"
        );
        self.check_accounts();

        let scan_timers = [self.retention_timer, self.deleted_topics_timer];
        let mut timers: Vec<TimerId> = scan_timers.into_iter().flatten().collect();
        let mut waiting = Vec::new();
        for (id, group) in &self.by_id {
            assert!(
                !group.is_disposable() || self.has_offsets(id),
                "group {id} has no record, members or offsets"
            );
            timers.extend(group.check_invariants());
            waiting.extend(group.waiting());
        }
        (timers, waiting)
    }
}

/// Returns the error for a member request to a group that does not exist.
fn unknown(group: &str) -> GroupError {
    if group.is_empty() {
        GroupError::InvalidGroupId
    } else {
        GroupError::UnknownMemberId
    }
}
