//! The state machine for the groups and offsets of one `__consumer_offsets` partition.
//!
//! The broker's coordinator runtime creates a [`GroupCoordinatorShard`] when it becomes the
//! partition's leader. It loads the state by calling `replay` for each record, then `prepare` until
//! that returns `false`, and then `loaded`. From then on it calls `handle` for each request and
//! `tick` when a timer is due. Each such call is a *step*: it changes the state at once, and
//! returns the records to write and the replies to send once those records are durable. As in
//! Kafka's coordinator, "shard" here means the state of one partition, not a thread.
//!
//! Invariants: every reply follows from records that have already been emitted, and
//! [`GroupCoordinatorShard::replay`] of all those records yields the same
//! [`GroupCoordinatorShard::snapshot`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{
    Charges, CoordinatorShard, Owner, Record, RecordError, ReplyTo, StepContext, Topics,
};

use crate::CoordinatorResult;
use crate::config::GroupConfig;
use crate::consumer::{AssignmentJob, ComputedAssignment};
use crate::group::Group;
use crate::groups::Groups;
use crate::modern::GroupKind as _;
use crate::offsets::{OffsetsCursor, TopicOffsets};
use crate::reply::Reply;
use crate::request::Request;
use crate::share::ShareGroup;
use crate::snapshot::SnapshotCursor;
use crate::step::Step;
use crate::timers::Timers;

/// The most timers that one tick handles. The next tick is then due at once.
const TIMERS_PER_TICK_MAX: usize = 32;

/// The group coordinator's state machine for one `__consumer_offsets` partition.
#[derive(Debug)]
pub struct GroupCoordinatorShard {
    config: Arc<GroupConfig>,
    groups: Groups,
    timers: Timers,
    /// The requests whose replies are deferred and whose clients are still connected.
    parked: BTreeSet<ReplyTo>,
}

impl CoordinatorShard for GroupCoordinatorShard {
    type Request = Request;
    type Reply = Reply;
    type Work = AssignmentJob;
    type Config = GroupConfig;
    type Cursor = SnapshotCursor;

    /// Creates a state machine without groups.
    fn new(config: Arc<GroupConfig>) -> GroupCoordinatorShard {
        GroupCoordinatorShard {
            config,
            groups: Groups::default(),
            timers: Timers::default(),
            parked: BTreeSet::new(),
        }
    }

    fn batch_bytes_max(&self) -> u64 {
        self.config.batch_bytes_max
    }

    fn snapshot_bytes_min(&self) -> u64 {
        self.config.snapshot_bytes_min
    }

    fn may_write(request: &Request) -> bool {
        request.may_write()
    }

    fn reply_bytes(reply: &Reply) -> usize {
        reply.state_bytes()
    }

    fn is_at_limit(reply: &Reply) -> bool {
        reply.is_at_limit()
    }

    /// Returns the estimated memory usage of groups and offsets.
    fn bytes(&self) -> u64 {
        self.groups.bytes()
    }

    fn take_charges(&mut self) -> Charges {
        std::mem::take(&mut self.groups.ownership.charges)
    }

    fn payer(&self, request: &Request, requester: Option<Owner>) -> Option<Owner> {
        self.groups.ownership.payer(request, requester)
    }

    fn shared_account(&self, request: &Request, payer: &Owner) -> Option<Arc<str>> {
        self.groups.ownership.shared_account(request, payer)
    }

    /// Applies a record from the log. Unknown record types are skipped, as in Kafka.
    fn replay(&mut self, record: &Record, transaction: Option<i64>) -> Result<(), RecordError> {
        let replayed = if let Some(producer_id) = transaction {
            self.groups.replay_pending(record, producer_id)
        } else {
            debug_assert_eq!(
                self.timers.len(),
                0,
                "replay must finish before any event is handled"
            );
            self.groups.replay(record)
        };
        self.groups.charge_without_records();
        replayed
    }

    /// Applies a transaction marker, which commits or discards the producer's pending offsets.
    fn replay_txn_marker(&mut self, producer_id: i64, commits: bool) {
        self.groups.end_transaction(producer_id, commits);
        self.groups.charge_without_records();
    }

    /// Starts the members' session timers after replay, for a limited number of groups so that the
    /// call stays short. Returns whether more groups remain.
    fn prepare(&mut self, inputs: &StepContext, topics: &dyn Topics) -> bool {
        // Nothing can be written before the coordinator is active.
        let read_only = StepContext {
            is_disk_full: true,
            ..inputs.clone()
        };
        let mut has_more = false;
        let outcome = self.step(&read_only, topics, |groups, step| {
            has_more = groups.begin_sessions(step);
        });
        assert!(
            outcome.records.is_empty() && outcome.replies.is_empty(),
            "starting sessions must not produce records or replies"
        );
        has_more
    }

    /// Finishes loading: starts any remaining session timers and the background tasks.
    fn loaded(&mut self, inputs: &StepContext, topics: &dyn Topics) -> CoordinatorResult {
        self.step(inputs, topics, Groups::loaded)
    }

    /// Handles a request. The reply is part of this result or a later one, unless the request is
    /// cancelled.
    fn handle(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
        to: ReplyTo,
        request: Request,
    ) -> CoordinatorResult {
        self.step(inputs, topics, |groups, step| {
            groups.handle(step, to, &request);
        })
    }

    /// Drops the reply to a waiting request whose client has disconnected. The member remains until
    /// its session expires.
    fn cancel(&mut self, to: ReplyTo) {
        self.parked.remove(&to);
    }

    /// Processes expired timers.
    fn tick(&mut self, inputs: &StepContext, topics: &dyn Topics) -> CoordinatorResult {
        self.step(inputs, topics, |groups, step| {
            // Timers set during this tick wait for the next one, even if they are already due.
            let newest = step.timers.newest();
            for _ in 0..TIMERS_PER_TICK_MAX {
                let Some((id, timer)) = step.timers.pop_due(step.inputs.now, newest) else {
                    break;
                };
                groups.due(step, id, &timer);
            }
        })
    }

    /// Returns when [`GroupCoordinatorShard::tick`] must be called next.
    fn next_deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// Starts removing the offsets of deleted topics. Fetches hide them until then.
    fn topics_deleted(&mut self, inputs: &StepContext, topics: &dyn Topics) -> CoordinatorResult {
        self.step(inputs, topics, Groups::topics_deleted)
    }

    /// Returns the next chunk of snapshot records after the cursor `after`, and a new cursor if
    /// more may follow. The chunk ends with the record that brings it to `bytes`.
    ///
    /// Other steps may run between calls. Replaying all chunks, followed by every record written
    /// since the first call, yields the same state as replaying the whole log.
    fn snapshot_after(
        &self,
        after: Option<&SnapshotCursor>,
        bytes: usize,
    ) -> (Vec<Record>, Option<SnapshotCursor>) {
        self.groups.snapshot_after(after, bytes)
    }

    /// Panics if an invariant is violated.
    fn check_invariants(&self) {
        let (timers, waiting) = self.groups.check_invariants();
        assert_eq!(
            timers.len(),
            self.timers.len(),
            "timer queue contains orphaned timers"
        );
        for timer in timers {
            assert!(self.timers.is_set(timer), "a timer is missing");
        }
        let waiting: BTreeSet<ReplyTo> = waiting.into_iter().collect();
        assert!(
            self.parked.is_subset(&waiting),
            "a deferred request belongs to no member"
        );
    }
}

impl GroupCoordinatorShard {
    /// Applies the result of the [`AssignmentJob`] that an earlier step has returned. No other job
    /// is started until this has been called.
    pub fn complete_assignment(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
        computed: ComputedAssignment,
    ) -> CoordinatorResult {
        self.step(inputs, topics, |groups, step| {
            groups.complete_assignment(step, computed)
        })
    }

    /// Returns the records that lower every committed offset beyond `end_offset(topic, partition)`
    /// to that offset. It changes no state and visits all offsets at once, so it is meant for an
    /// offline restore.
    pub fn clamp_offsets(&self, end_offset: &dyn Fn(&str, i32) -> i64) -> Vec<Record> {
        self.groups.offsets.clamp(end_offset)
    }

    /// Returns the records that rebuild the current state: the latest record for each key.
    pub fn snapshot(&self) -> Vec<Record> {
        self.groups.snapshot_after(None, usize::MAX).0
    }

    /// Returns the committed offsets of the first group and topic that sort after `after`. Other
    /// steps may run between calls.
    pub fn offsets_after(
        &self,
        after: Option<&OffsetsCursor>,
        topics: &dyn Topics,
    ) -> Option<TopicOffsets> {
        self.groups.offsets.next_topic(after, topics)
    }

    /// Returns the IDs of the share groups.
    pub fn share_groups(&self) -> Vec<Arc<str>> {
        let is_share = |group: &Group| match group {
            Group::Modern(modern) => modern.base().kind == ShareGroup::NAME,
            Group::Classic(_) | Group::Consumer(_) => false,
        };
        self.groups
            .by_id
            .iter()
            .filter(|(_, group)| is_share(group))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Runs `handle` as one step, and returns the records, replies and work that it has produced.
    fn step(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
        handle: impl FnOnce(&mut Groups, &mut Step<'_>),
    ) -> CoordinatorResult {
        let mut step = Step {
            inputs,
            config: &self.config,
            topics,
            timers: &mut self.timers,
            parked: &mut self.parked,
            memory_budget: inputs.memory_budget,
            outcome: CoordinatorResult::default(),
        };
        handle(&mut self.groups, &mut step);
        self.groups.charge_step(&mut step);
        step.outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Harness, simple_commit, to_commit};

    #[test]
    fn load_starts_sessions_incrementally() {
        let mut harness = Harness::without_initial_delay();
        let (ids, generation) = harness.stable("g-member", 2);
        let config = Arc::new(GroupConfig::default());
        let mut coordinator = GroupCoordinatorShard::new(config.clone());
        let mut log = harness.log.clone();
        for number in 0..2_500 {
            let commit = simple_commit(&format!("g-{number}"), vec![to_commit("alpha", 0, 1)]);
            let to = ReplyTo(number);
            let inputs = harness.inputs();
            let outcome = coordinator.handle(&inputs, &harness.topics, to, Request::Commit(commit));
            log.extend(outcome.records);
        }
        let mut coordinator = GroupCoordinatorShard::new(config);
        for record in &log {
            coordinator.replay(record, None).unwrap();
        }
        let inputs = harness.inputs();
        let steps = (0..).take_while(|_| coordinator.prepare(&inputs, &harness.topics));
        assert_eq!(steps.count(), 2);
        coordinator.loaded(&inputs, &harness.topics);
        coordinator.check_invariants();
        let heartbeat = crate::testing::heartbeat("g-member", generation, &ids[1]);
        let outcome = coordinator.handle(
            &inputs,
            &harness.topics,
            ReplyTo(0),
            Request::Heartbeat(heartbeat),
        );
        let (_, reply) = &outcome.replies[0];
        assert_eq!(*reply, crate::Reply::Heartbeat(Ok(())));
    }
}
