//! The state machine for the groups and offsets of one `__consumer_offsets` partition.
//!
//! It owns the groups, their timers and the requests that wait for other members. Invariants: every reply follows from
//! records that have already been emitted, and [`Coordinator::replay`] of all those records yields the same
//! [`Coordinator::snapshot`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Machine, Moment, Record, RecordError, ReplyTo, Topics};

use crate::Outcome;
use crate::config::GroupConfig;
use crate::groups::Groups;
use crate::parts::SnapshotCursor;
use crate::reply::Reply;
use crate::request::Request;
use crate::step::Step;
use crate::timers::Timers;

/// The group coordinator's state machine for one `__consumer_offsets` partition.
#[derive(Debug)]
pub struct Coordinator {
    config: Arc<GroupConfig>,
    groups: Groups,
    timers: Timers,
    parked: BTreeSet<ReplyTo>,
}

impl Machine for Coordinator {
    type Request = Request;
    type Reply = Reply;
    type Work = ();
    type Config = GroupConfig;
    type Cursor = SnapshotCursor;

    /// Creates a state machine without groups.
    fn new(config: Arc<GroupConfig>) -> Coordinator {
        Coordinator {
            config,
            groups: Groups::default(),
            timers: Timers::default(),
            parked: BTreeSet::new(),
        }
    }

    fn batch_and_snapshot_bytes(&self) -> (u64, u64) {
        (self.config.batch_bytes_max, self.config.snapshot_bytes_min)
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

    /// Applies a record from the log. Unknown record types are skipped, as in Kafka.
    fn replay(&mut self, record: &Record, transaction: Option<i64>) -> Result<(), RecordError> {
        if let Some(producer_id) = transaction {
            return self.groups.replay_pending(record, producer_id);
        }
        debug_assert_eq!(
            self.timers.len(),
            0,
            "replay must finish before any event is handled"
        );
        self.groups.replay(record)
    }

    /// Applies a transaction marker, which commits or discards the producer's pending offsets.
    fn replay_end(&mut self, producer_id: i64, commits: bool) {
        self.groups.end_transaction(producer_id, commits);
    }

    /// Starts the session timers of the next slice of groups after replay. Returns whether more groups remain.
    fn prepare(&mut self, moment: &Moment, topics: &dyn Topics) -> bool {
        let mut has_more = false;
        let outcome = self.step(moment, topics, |groups, step| {
            has_more = groups.begin_sessions(step);
        });
        assert!(
            outcome.records.is_empty() && outcome.replies.is_empty(),
            "starting sessions must not produce records or replies"
        );
        has_more
    }

    /// Finishes loading: starts any remaining session timers and the background tasks.
    fn loaded(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome {
        self.step(moment, topics, Groups::loaded)
    }

    /// Handles a request. The reply is part of this result or a later one, unless the request is
    /// [cancelled](Coordinator::cancel).
    fn handle(
        &mut self,
        moment: &Moment,
        topics: &dyn Topics,
        to: ReplyTo,
        request: Request,
    ) -> Outcome {
        self.step(moment, topics, |groups, step| {
            groups.handle(step, to, &request);
        })
    }

    /// Drops the reply to a waiting request whose client has disconnected. The member remains until its session
    /// expires.
    fn cancel(&mut self, to: ReplyTo) {
        self.parked.remove(&to);
    }

    /// Processes expired timers.
    fn tick(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome {
        self.step(moment, topics, |groups, step| {
            // Timers set during this tick wait for the next one, even if they are already due.
            let newest = step.timers.newest();
            while let Some((id, timer)) = step.timers.pop_due(step.moment.now, newest) {
                groups.due(step, id, &timer);
            }
        })
    }

    /// Returns when [`Coordinator::tick`] must be called next.
    fn next_deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// Starts removing the offsets of deleted topics. Fetches hide them until then.
    fn topics_deleted(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome {
        self.step(moment, topics, Groups::topics_deleted)
    }

    /// Returns the next chunk of snapshot records after the cursor `after`, and a new cursor if more may follow. The
    /// chunk ends with the record that brings it to `bytes`.
    ///
    /// Other steps may run between calls. Replaying all chunks, followed by every record written since the first call,
    /// yields the same state as replaying the whole log.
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
        assert!(self.parked.is_subset(&waiting), "a deferred request belongs to no member");
    }
}

impl Coordinator {
    /// Returns the records that rebuild the current state: the latest record for each key.
    pub fn snapshot(&self) -> Vec<Record> {
        self.groups.snapshot_after(None, usize::MAX).0
    }

    fn step(
        &mut self,
        moment: &Moment,
        topics: &dyn Topics,
        act: impl FnOnce(&mut Groups, &mut Step<'_>),
    ) -> Outcome {
        let mut step = Step {
            moment,
            config: &self.config,
            topics,
            timers: &mut self.timers,
            parked: &mut self.parked,
            room: moment.room,
            outcome: Outcome::default(),
        };
        act(&mut self.groups, &mut step);
        step.outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Rig, simple_commit, to_commit};

    #[test]
    fn many_groups_begin_their_sessions_in_steps() {
        let mut rig = Rig::eager();
        let (ids, generation) = rig.stable("g-member", 2);
        let config = Arc::new(GroupConfig::default());
        let mut machine = Coordinator::new(config.clone());
        let mut log = rig.log.clone();
        for number in 0..2_500 {
            let commit = simple_commit(&format!("g-{number}"), vec![to_commit("alpha", 0, 1)]);
            let to = ReplyTo(number);
            let moment = rig.moment();
            let outcome = machine.handle(&moment, &rig.topics, to, Request::Commit(commit));
            log.extend(outcome.records);
        }
        let mut machine = Coordinator::new(config);
        for record in &log {
            machine.replay(record, None).unwrap();
        }
        let moment = rig.moment();
        let steps = (0..).take_while(|_| machine.prepare(&moment, &rig.topics));
        assert_eq!(steps.count(), 2);
        machine.loaded(&moment, &rig.topics);
        machine.check_invariants();
        let beat = crate::testing::heartbeat("g-member", generation, &ids[1]);
        let outcome = machine.handle(&moment, &rig.topics, ReplyTo(0), Request::Heartbeat(beat));
        let (_, reply) = &outcome.replies[0];
        assert_eq!(*reply, crate::Reply::Heartbeat(Ok(())));
    }
}
