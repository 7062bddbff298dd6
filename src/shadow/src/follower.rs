//! One partition that follows: who leads it at the source, what to ask for next, and how far it is.
//!
//! A leader may move while a fetch waits at the old one. So two fetchers may have asked for the same records: an
//! answer counts only if its [`Position`] is still the follower's, and its fetcher then has the follower to itself
//! until the records are durable.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::{Back, Replica};
use tailwater_client::Topic;
use tailwater_shards::{Instant, now, wall_clock_ms};
use uuid::Uuid;

use crate::board::Progress;
use crate::problem::Problem;
use crate::trouble::Trouble;

/// A source that has been silent for longer counts as that far ahead.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Who leads at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: i32,
    /// -1 from brokers before Kafka 2.1.
    pub(crate) epoch: i32,
}

/// What a follower asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) leader: Leader,
    pub(crate) offset: i64,
    pub(crate) last_epoch: i32,
}

/// A follower in a fetch.
pub(crate) struct Ask {
    pub(crate) follower: Rc<Follower>,
    pub(crate) position: Position,
}

/// The ends of the source's partition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceEnds {
    pub(crate) log_start: i64,
    pub(crate) last_stable_offset: i64,
    pub(crate) high_watermark: i64,
}

pub(crate) struct Follower {
    pub(crate) replica: Replica,
    pub(crate) topic: Arc<str>,
    /// The topic's id at the source.
    pub(crate) source_id: Uuid,
    state: RefCell<Following>,
}

#[derive(Default)]
struct Following {
    leader: Option<Leader>,
    is_claimed: bool,
    trouble: Option<Trouble>,
    /// The source's ends, and when they were asked for.
    heard: Option<(SourceEnds, Instant)>,
    /// The largest timestamp of the last batch that was copied.
    newest_ms: Option<i64>,
    /// When it last had all that the source had, in Unix ms. None while it is copied from the start.
    caught_up_ms: Option<i64>,
    /// The source has sent the same gap twice: its topic was compacted once, or does not say that it is.
    has_gaps: bool,
    /// The leader that has said that it has this copy's history, of a source whose fetches do not say so.
    agreed_with: Option<Leader>,
}

/// A follower that one fetcher has to itself, until this is dropped.
pub(crate) struct Claim<'a>(&'a Follower);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.state.borrow_mut().is_claimed = false;
    }
}

impl Ask {
    /// Whether its answer still counts.
    pub(crate) fn is_current(&self) -> bool {
        self.follower.position() == Some(self.position)
    }

    /// None if its answer counts no more.
    pub(crate) fn claim(&self) -> Option<Claim<'_>> {
        self.is_current().then(|| {
            self.follower.state.borrow_mut().is_claimed = true;
            Claim(&self.follower)
        })
    }
}

impl Follower {
    pub(crate) fn new(replica: Replica, topic: &Topic) -> Self {
        let state = Following {
            caught_up_ms: replica.appended_ms(),
            ..Following::default()
        };
        Self {
            replica,
            topic: Arc::clone(&topic.name),
            source_id: topic.id,
            state: RefCell::new(state),
        }
    }

    pub(crate) fn index(&self) -> i32 {
        self.replica.topic_partition().partition
    }

    /// A new leader is asked at once, whatever was wrong with the old one.
    pub(crate) fn route(&self, leader: Option<Leader>) {
        let mut state = self.state.borrow_mut();
        if std::mem::replace(&mut state.leader, leader) != leader
            && let Some(trouble) = &mut state.trouble
        {
            trouble.end_pause(now());
        }
    }

    /// None while it is not to be asked for.
    pub(crate) fn position(&self) -> Option<Position> {
        let state = self.state.borrow();
        let rests = state
            .trouble
            .as_ref()
            .is_some_and(|trouble| now() < trouble.until);
        let mut leader = state
            .leader
            .filter(|_| !rests && !state.is_claimed && self.replica.follows())?;
        if leader.epoch >= 0 {
            // Metadata may be stale. A leader that was deposed refuses a later epoch, so it takes no records back.
            leader.epoch = leader.epoch.max(self.replica.leader_epoch());
        }
        Some(Position {
            leader,
            offset: self.replica.end(),
            last_epoch: self.replica.last_epoch(),
        })
    }

    pub(crate) fn may_have_gaps(&self) -> bool {
        self.state.borrow().has_gaps || self.replica.is_compacted()
    }

    /// How to get back to a source whose `epoch` ends at `end`. Gaps tell of compaction where configurations are hidden.
    pub(crate) fn way_back(&self, epoch: i32, end: i64) -> Back {
        self.replica.way_back(epoch, end, self.may_have_gaps())
    }

    pub(crate) fn has_agreed_with(&self, leader: Leader) -> bool {
        self.state.borrow().agreed_with == Some(leader)
    }

    pub(crate) fn agree_with(&self, leader: Leader) {
        self.state.borrow_mut().agreed_with = Some(leader);
    }

    /// The source has answered a fetch that was sent then: with these ends, or that they are as before.
    pub(crate) fn hear(&self, ends: Option<SourceEnds>, asked_at: Instant) {
        let mut state = self.state.borrow_mut();
        let ends = ends.or(state.heard.map(|(ends, _)| ends));
        state.heard = ends.zip(Some(asked_at));
        if ends.is_some_and(|ends| ends.high_watermark <= self.replica.end()) {
            state.caught_up_ms = Some(wall_clock_ms());
        }
    }

    /// A copy from the start is not judged by when an earlier one had caught up.
    pub(crate) fn begin_anew(&self) {
        self.state.borrow_mut().caught_up_ms = None;
    }

    /// Whether it had caught up, and has since been behind for so long that a source which compacts may have removed
    /// tombstones and ends of transactions that it has not seen.
    pub(crate) fn may_miss_tombstones(&self) -> bool {
        self.state
            .borrow()
            .caught_up_ms
            .is_some_and(|at| wall_clock_ms() - at > self.replica.delete_retention_ms())
    }

    pub(crate) fn note_newest(&self, timestamp: i64) {
        self.state.borrow_mut().newest_ms = Some(timestamp).filter(|ms| *ms >= 0);
    }

    pub(crate) fn succeed(&self) {
        self.state.borrow_mut().trouble = None;
    }

    /// Leaves it out of fetches for a while.
    pub(crate) fn fail(&self, problem: Problem) {
        let mut state = self.state.borrow_mut();
        let before = state.trouble.take();
        let is_repeated = before.as_ref().is_some_and(|had| had.problem == problem);
        state.has_gaps |= is_repeated && matches!(problem, Problem::Gap { .. });
        let trouble = state.trouble.insert(Trouble::after(before, problem, now()));
        if trouble.is_news && self.replica.follows() {
            let problem = &trouble.problem;
            tracing::warn!(topic = %self.topic, partition = self.index(), "shadow: {problem}");
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        let state = self.state.borrow();
        let (end, stable_end) = (
            self.replica.high_watermark(),
            self.replica.last_stable_offset(),
        );
        let mut problem = match state.leader {
            None => Some(Problem::NoLeader),
            Some(_) => state
                .trouble
                .as_ref()
                .map(|trouble| trouble.problem.clone()),
        };
        let mut progress = Progress {
            in_transaction: stable_end < end,
            ..Progress::default()
        };
        if let Some((source, asked_at)) = state.heard {
            let silent = asked_at.elapsed();
            progress.known = 1;
            progress.source_end = source.high_watermark.max(end);
            progress.behind_records = source.high_watermark.saturating_sub(end).max(0);
            progress.silent_ms = silent.as_millis() as u64;
            let newest_ms = state.newest_ms.filter(|_| progress.behind_records > 0);
            let age_ms =
                newest_ms.map_or(0, |newest_ms| (wall_clock_ms() - newest_ms).max(0) as u64);
            progress.behind_ms = age_ms.max(if silent > SILENCE_MAX {
                progress.silent_ms
            } else {
                0
            });
            if end == source.high_watermark
                && stable_end < source.last_stable_offset
                && !state.is_claimed
            {
                problem.get_or_insert(Problem::MarkerMissed(stable_end));
            }
        }
        progress.problem = problem.map(|problem| format!("partition {}: {problem}", self.index()));
        progress
    }
}
