//! The slowest recent requests, with their client and their time per stage.
//!
//! Each shard appends to its own short list. A reader locks the list, but the shard never waits for that lock: a
//! request that finishes while it is held is not recorded. Request kinds are opaque numbers here.
//!
//! Limits: the [`KEPT_MAX`] slowest requests of each of the current and the previous minute, and the last
//! [`EXPLAINED_MAX`] requests of clients that asked for a latency breakdown of every request.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::context::{self, ShardId};
use crate::latency::StageTimes;
use crate::time::{Instant, now, wall_clock_ms};

/// Number of slowest requests retained per shard and minute.
pub(crate) const KEPT_MAX: usize = 32;

/// Number of recent requests retained per shard for clients that asked for a latency breakdown.
pub(crate) const EXPLAINED_MAX: usize = 16;

const MINUTE: Duration = Duration::from_mins(1);

/// A request that was slow, or whose client asked for a latency breakdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowRequest {
    /// The request kind.
    pub kind: usize,
    /// The time spent in each stage.
    pub times: StageTimes,
    /// The completion time, in Unix milliseconds.
    pub ended_ms: i64,
    /// The client id.
    pub client: Arc<str>,
    /// The request's subject, such as a partition. May be empty.
    pub about: String,
}

/// One shard's retained requests.
#[derive(Debug, Default)]
struct Row {
    /// The latency that a request must exceed to enter the current minute's list of slowest requests.
    least_ns: AtomicU64,
    /// The end of the current minute.
    over_ns: AtomicU64,
    kept: Mutex<RetainedRequests>,
}

#[derive(Debug, Default)]
struct RetainedRequests {
    minute: Vec<SlowRequest>,
    before: Vec<SlowRequest>,
    explained: VecDeque<SlowRequest>,
}

/// The slowest requests of all shards. Clones share the lists, and any thread may read them.
#[derive(Clone, Debug)]
pub struct SlowRequestLog {
    rows: Arc<[Row]>,
}

impl SlowRequestLog {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            rows: (0..shards).map(|_| Row::default()).collect(),
        }
    }

    /// Returns a shard's slow requests, slowest first, and the requests retained for a latency breakdown.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn of_shard(&self, shard: ShardId) -> (Vec<SlowRequest>, Vec<SlowRequest>) {
        let kept = &self.rows[usize::from(shard.0)].kept;
        let kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
        let mut slow: Vec<SlowRequest> = kept.minute.iter().chain(&kept.before).cloned().collect();
        slow.sort_by_key(|slow| std::cmp::Reverse(slow.times.total()));
        (slow, kept.explained.iter().cloned().collect())
    }

    fn row(&self, shard: ShardId) -> &Row {
        &self.rows[usize::from(shard.0)]
    }
}

impl Row {
    fn is_slow(&self, nanos: u64, at: Instant) -> bool {
        nanos > self.least_ns.load(Ordering::Relaxed)
            || at.as_nanos() >= self.over_ns.load(Ordering::Relaxed)
    }

    fn keep(&self, slow: SlowRequest, explains: bool) {
        let Ok(mut kept) = self.kept.try_lock() else {
            return;
        };
        if explains {
            kept.explained.truncate(EXPLAINED_MAX - 1);
            kept.explained.push_front(slow);
            return;
        }
        let at = now();
        if at.as_nanos() >= self.over_ns.load(Ordering::Relaxed) {
            kept.before = std::mem::take(&mut kept.minute);
            let over = (at + MINUTE).as_nanos();
            self.over_ns.store(over, Ordering::Relaxed);
        }
        let total = slow.times.total();
        let index = kept
            .minute
            .partition_point(|other| other.times.total() >= total);
        kept.minute.truncate(KEPT_MAX - 1);
        let index = index.min(kept.minute.len());
        kept.minute.insert(index, slow);
        let last = kept.minute.get(KEPT_MAX - 1);
        let least = last.map_or(0, |last| last.times.total());
        self.least_ns.store(least, Ordering::Relaxed);
    }
}

/// Returns whether a request that took `nanos` is among the current shard's slowest.
pub fn is_slow(nanos: u64, at: Instant) -> bool {
    context::with(|context| context.metrics.slowest.row(context.id).is_slow(nanos, at))
}

/// Records a request on the current shard, either because it [`is_slow`] or, with `explains`, because its client asked
/// for a latency breakdown.
pub fn record_slow(
    kind: usize,
    times: StageTimes,
    client: Arc<str>,
    about: String,
    explains: bool,
) {
    let slow = SlowRequest {
        kind,
        times,
        ended_ms: wall_clock_ms(),
        client,
        about,
    };
    context::with(|context| context.metrics.slowest.row(context.id).keep(slow, explains));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Stage;
    use crate::sim::Simulation;
    use crate::{metrics, sleep};

    fn record(nanos: u64, explains: bool) {
        let mut times = StageTimes::default();
        times.add(Stage::WalFsync, nanos);
        if explains || is_slow(nanos, now()) {
            record_slow(0, times, Arc::from("c"), String::new(), explains);
        }
    }

    fn kept() -> (Vec<u64>, usize) {
        let (slow, explained) = metrics().slowest.of_shard(ShardId(0));
        let totals = slow.iter().map(|slow| slow.times.total());
        (totals.collect(), explained.len())
    }

    #[test]
    fn retains_slowest_requests_of_last_two_minutes() {
        Simulation::new(1).run(async {
            (1..=1_000).for_each(|nanos| record(nanos, false));
            let (slow, _) = kept();
            assert_eq!(
                slow,
                (1_001 - KEPT_MAX as u64..=1_000).rev().collect::<Vec<_>>()
            );
            assert!(!is_slow(500, now()));
            sleep(MINUTE).await;
            record(5, false);
            assert_eq!(
                kept().0.len(),
                KEPT_MAX + 1,
                "a new minute starts a new list"
            );
            assert_eq!(kept().0.last(), Some(&5));
            sleep(MINUTE).await;
            record(7, false);
            assert_eq!(kept().0, [7, 5]);
            (0..100).for_each(|_| record(1, true));
            assert_eq!(kept(), (vec![7, 5], EXPLAINED_MAX));
        });
    }
}
