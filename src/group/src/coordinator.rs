//! One machine: the groups and offsets of one partition of `__consumer_offsets`.
//!
//! Owns the groups, their timers and the askers that wait for other members. Invariants: what it
//! answers follows from records that it has given out; [`Coordinator::replay`] of all of them
//! makes a machine with the same [`Coordinator::snapshot`].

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

/// A group coordinator's state.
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

    /// A machine without groups.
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

    /// What groups and offsets take, about.
    fn bytes(&self) -> u64 {
        self.groups.bytes()
    }

    /// Records of kinds that are not known are skipped, as Kafka does.
    fn replay(&mut self, record: &Record, transaction: Option<i64>) -> Result<(), RecordError> {
        if let Some(producer_id) = transaction {
            return self.groups.replay_pending(record, producer_id);
        }
        debug_assert_eq!(
            self.timers.len(),
            0,
            "records are replayed before any event"
        );
        self.groups.replay(record)
    }

    /// Takes the end of a producer's transaction: the offsets that it has committed count, or not.
    fn replay_end(&mut self, producer_id: i64, commits: bool) {
        self.groups.end_transaction(producer_id, commits);
    }

    /// Begins the sessions of some groups, after all records have been replayed. Says whether there
    /// are more: a machine of many is made ready in steps.
    fn prepare(&mut self, moment: &Moment, topics: &dyn Topics) -> bool {
        let mut has_more = false;
        let outcome = self.step(moment, topics, |groups, step| {
            has_more = groups.begin_sessions(step);
        });
        assert!(
            outcome.records.is_empty() && outcome.replies.is_empty(),
            "a session that begins is nobody's business"
        );
        has_more
    }

    /// Starts to serve, after all records have been replayed: sessions begin anew, those that have
    /// not begun yet.
    fn loaded(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome {
        self.step(moment, topics, Groups::loaded)
    }

    /// Handles a request. The reply is in this outcome or in a later one; there is always one,
    /// unless the asker is [cancelled](Coordinator::cancel).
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

    /// Forgets an asker that has gone: it gets no reply. Its member stays until its session ends.
    fn cancel(&mut self, to: ReplyTo) {
        self.parked.remove(&to);
    }

    /// Does what is due.
    fn tick(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome {
        self.step(moment, topics, |groups, step| {
            // What is set on the way and is due at once waits for the next tick.
            let newest = step.timers.newest();
            while let Some((id, timer)) = step.timers.pop_due(step.moment.now, newest) {
                groups.due(step, id, &timer);
            }
        })
    }

    /// When [`Coordinator::tick`] is to be called next.
    fn next_deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// Takes notice that topics were deleted: their offsets are removed, and none of them is shown
    /// any more.
    fn topics_deleted(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome {
        self.step(moment, topics, Groups::topics_deleted)
    }

    /// Some of the records that rebuild the machine: those behind `after`, until they have `bytes`
    /// or one is longer; and where to go on, if there may be more.
    ///
    /// Steps may be made between two calls. Whoever replays what all calls gave, and then every
    /// record since the first one, has the machine that all records make.
    fn snapshot_after(
        &self,
        after: Option<&SnapshotCursor>,
        bytes: usize,
    ) -> (Vec<Record>, Option<SnapshotCursor>) {
        self.groups.snapshot_after(after, bytes)
    }

    /// Panics if the machine contradicts itself.
    fn check_invariants(&self) {
        let (timers, waiting) = self.groups.check_invariants();
        assert_eq!(
            timers.len(),
            self.timers.len(),
            "timers that nobody waits for"
        );
        for timer in timers {
            assert!(self.timers.is_set(timer), "a timer is missing");
        }
        let waiting: BTreeSet<ReplyTo> = waiting.into_iter().collect();
        assert!(self.parked.is_subset(&waiting), "who waits in vain");
    }
}

impl Coordinator {
    /// Records that rebuild the machine: the newest of each key.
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
