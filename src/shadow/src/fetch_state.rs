//! The fetch state of one mirrored partition: its source leader, next fetch position and lag.
//!
//! The leader may change while a fetch waits at the old leader, so two fetchers can request the same records. A
//! response is used only if its [`Position`] is still current, and its fetcher then has exclusive access to the
//! partition until the records are durable.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::ShadowPartition;
use tailwater_client::Topic;
use tailwater_partition::Truncation;
use tailwater_shards::{Instant, now, wall_clock_ms};
use uuid::Uuid;

use crate::backoff::Backoff;
use crate::error::ShadowError;
use crate::shared_state::Progress;

/// If the source has not responded for longer than this, the elapsed time is reported as lag.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A partition's leader in the source cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: i32,
    /// The leader epoch, or -1 from brokers before Kafka 2.1.
    pub(crate) epoch: i32,
}

/// The leader, offset and last fetched epoch of a partition's next fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) leader: Leader,
    pub(crate) offset: i64,
    pub(crate) last_epoch: i32,
}

/// One partition of a fetch request, with the position that was requested.
pub(crate) struct PartitionFetch {
    pub(crate) fetch_state: Rc<ShadowFetchState>,
    pub(crate) position: Position,
}

/// The log start offset, last stable offset and high watermark of a source partition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceOffsets {
    pub(crate) log_start: i64,
    pub(crate) last_stable_offset: i64,
    pub(crate) high_watermark: i64,
}

pub(crate) struct ShadowFetchState {
    pub(crate) replica: ShadowPartition,
    pub(crate) topic: Arc<str>,
    /// The topic ID in the source cluster.
    pub(crate) source_id: Uuid,
    state: RefCell<FetchStateInner>,
}

#[derive(Default)]
struct FetchStateInner {
    leader: Option<Leader>,
    is_claimed: bool,
    backoff: Option<Backoff>,
    /// The source's latest offsets, and when the fetch that returned them was sent.
    last_response: Option<(SourceOffsets, Instant)>,
    /// The maximum timestamp of the last mirrored batch.
    newest_ms: Option<i64>,
    /// When the partition was last caught up, in Unix milliseconds. `None` while it is being mirrored from the start.
    caught_up_ms: Option<i64>,
    /// Whether the source cluster has returned the same offset gap twice. The gap is then accepted as real: the topic
    /// was once compacted, or the source does not report that it is compacted.
    has_gaps: bool,
    /// The last leader confirmed not to diverge from the local log. Used for sources whose Fetch version does not
    /// report divergence.
    verified_leader: Option<Leader>,
}

/// A guard that gives one fetcher exclusive access to a partition.
pub(crate) struct Claim<'a>(&'a ShadowFetchState);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.state.borrow_mut().is_claimed = false;
    }
}

impl PartitionFetch {
    /// Returns whether the requested position is still current, so that the response can be used.
    pub(crate) fn is_current(&self) -> bool {
        self.fetch_state.position() == Some(self.position)
    }

    /// Takes exclusive access to the partition, or returns `None` if the response is stale.
    pub(crate) fn claim(&self) -> Option<Claim<'_>> {
        self.is_current().then(|| {
            self.fetch_state.state.borrow_mut().is_claimed = true;
            Claim(&self.fetch_state)
        })
    }
}

impl ShadowFetchState {
    pub(crate) fn new(replica: ShadowPartition, topic: &Topic) -> Self {
        let state = FetchStateInner {
            caught_up_ms: replica.appended_ms(),
            ..FetchStateInner::default()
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

    /// Sets the source leader. A leader change cancels any backoff.
    pub(crate) fn route(&self, leader: Option<Leader>) {
        let mut state = self.state.borrow_mut();
        if std::mem::replace(&mut state.leader, leader) != leader
            && let Some(backoff) = &mut state.backoff
        {
            backoff.cancel_backoff(now());
        }
    }

    /// Returns the next fetch position, or `None` while the partition must not be fetched.
    pub(crate) fn position(&self) -> Option<Position> {
        let state = self.state.borrow();
        let is_backing_off = state
            .backoff
            .as_ref()
            .is_some_and(|backoff| now() < backoff.until);
        let mut leader = state
            .leader
            .filter(|_| !is_backing_off && !state.is_claimed && self.replica.follows())?;
        if leader.epoch >= 0 {
            // The source's metadata may be stale, so send the highest known leader epoch. A deposed leader rejects a
            // newer epoch, and therefore cannot cause a truncation.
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

    /// Returns the truncation needed to match the source cluster, in which leader epoch `epoch` ends at offset `end`. A
    /// partition with offset gaps is treated as compacted, because the source's topic configuration may not be
    /// readable.
    pub(crate) fn truncation_for(&self, epoch: i32, end: i64) -> Truncation {
        self.replica
            .truncation_for(epoch, end, self.may_have_gaps())
    }

    pub(crate) fn is_verified_against(&self, leader: Leader) -> bool {
        self.state.borrow().verified_leader == Some(leader)
    }

    pub(crate) fn mark_verified(&self, leader: Leader) {
        self.state.borrow_mut().verified_leader = Some(leader);
    }

    /// Records a response to the fetch sent at `requested_at`. `ends` is `None` if the source's offsets are unchanged.
    pub(crate) fn record_response(&self, ends: Option<SourceOffsets>, requested_at: Instant) {
        let mut state = self.state.borrow_mut();
        let ends = ends.or(state.last_response.map(|(ends, _)| ends));
        state.last_response = ends.zip(Some(requested_at));
        if ends.is_some_and(|ends| ends.high_watermark <= self.replica.end()) {
            state.caught_up_ms = Some(wall_clock_ms());
        }
    }

    /// Clears the caught-up time, which does not apply when mirroring restarts from the beginning.
    pub(crate) fn reset(&self) {
        self.state.borrow_mut().caught_up_ms = None;
    }

    /// Returns whether the partition was once caught up and has since lagged for so long that compaction at the source
    /// may have removed tombstones or transaction markers that were never fetched.
    pub(crate) fn may_miss_tombstones(&self) -> bool {
        self.state
            .borrow()
            .caught_up_ms
            .is_some_and(|at| wall_clock_ms() - at > self.replica.delete_retention_ms())
    }

    pub(crate) fn set_newest_timestamp(&self, timestamp: i64) {
        self.state.borrow_mut().newest_ms = Some(timestamp).filter(|ms| *ms >= 0);
    }

    pub(crate) fn succeed(&self) {
        self.state.borrow_mut().backoff = None;
    }

    /// Records an error and excludes the partition from fetches for a backoff period.
    pub(crate) fn fail(&self, problem: ShadowError) {
        let mut state = self.state.borrow_mut();
        let before = state.backoff.take();
        let is_repeated = before.as_ref().is_some_and(|had| had.problem == problem);
        state.has_gaps |= is_repeated && matches!(problem, ShadowError::Gap { .. });
        let backoff = state.backoff.insert(Backoff::after(before, problem, now()));
        if backoff.should_log && self.replica.follows() {
            let problem = &backoff.problem;
            tracing::warn!(topic = %self.topic, partition = self.index(), error = %problem, "shadow: cannot mirror partition");
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        let state = self.state.borrow();
        let (end, stable_end) = (
            self.replica.high_watermark(),
            self.replica.last_stable_offset(),
        );
        let mut problem = match state.leader {
            None => Some(ShadowError::NoLeader),
            Some(_) => state
                .backoff
                .as_ref()
                .map(|backoff| backoff.problem.clone()),
        };
        let mut progress = Progress {
            in_transaction: stable_end < end,
            ..Progress::default()
        };
        if let Some((source, requested_at)) = state.last_response {
            let silent = requested_at.elapsed();
            progress.known = 1;
            progress.source_end = source.high_watermark.max(end);
            progress.lag_records = source.high_watermark.saturating_sub(end).max(0);
            progress.silent_ms = silent.as_millis() as u64;
            let newest_ms = state.newest_ms.filter(|_| progress.lag_records > 0);
            let age_ms =
                newest_ms.map_or(0, |newest_ms| (wall_clock_ms() - newest_ms).max(0) as u64);
            progress.lag_ms = age_ms.max(if silent > SILENCE_MAX {
                progress.silent_ms
            } else {
                0
            });
            if end == source.high_watermark
                && stable_end < source.last_stable_offset
                && !state.is_claimed
            {
                problem.get_or_insert(ShadowError::MarkerMissed(stable_end));
            }
        }
        progress.problem = problem.map(|problem| format!("partition {}: {problem}", self.index()));
        progress
    }
}
