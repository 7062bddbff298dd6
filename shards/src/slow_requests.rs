//! The slowest recent requests, with their client and their time per stage.
//!
//! After each request, a shard asks [`is_slow`], which only loads two atomics, and then calls
//! [`record_slow`] if needed. That adds the request to the shard's own short list. A reader locks
//! the list, but the shard never waits for that lock: a request that finishes while the lock is
//! held is not recorded. Request kinds are opaque numbers here.
//!
//! A shard keeps the [`KEPT_MAX`] slowest requests of each of the current and the previous minute,
//! and the last [`EXPLAINED_MAX`] requests of clients that asked for a latency breakdown of every
//! request. With a [`TracePolicy`], up to [`TRACED_MAX`] requests also wait for an exporter.
//! Further requests are counted and dropped.
//!
//! While a [`Capture`] runs, every request counts as slow, so that the capture can add those that
//! it selects to a histogram.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::latency::{Snapshot, StageTimes};
use crate::time::{Instant, now};
use crate::wall_clock::wall_clock_ms;
use crate::{ShardId, context};

/// Number of slowest requests retained per shard and minute.
pub(crate) const KEPT_MAX: usize = 32;

/// Number of recent requests retained per shard for clients that asked for a latency breakdown.
pub(crate) const EXPLAINED_MAX: usize = 16;

/// Number of requests per shard that may wait for the trace exporter.
pub(crate) const TRACED_MAX: usize = 256;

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

/// The rule that selects requests for a trace exporter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TracePolicy {
    /// Every request that takes longer than this is selected.
    pub threshold: Duration,
    /// Each shard also selects the first request that completes this long after its previous
    /// sample.
    pub sample_interval: Option<Duration>,
}

/// A function that selects the requests of a [`Capture`]. It runs on the shards for each request.
type RequestFilter = Arc<dyn Fn(&SlowRequest) -> bool + Send + Sync>;

/// One shard's part of a [`Capture`].
struct ShardCapture {
    filter: RequestFilter,
    requests: Snapshot,
}

impl std::fmt::Debug for ShardCapture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardCapture").finish_non_exhaustive()
    }
}

/// A running measurement of selected requests, from [`SlowRequestLog::capture`]. Dropping it ends
/// the measurement.
pub struct Capture {
    log: SlowRequestLog,
    /// The filter, whose address identifies the capture in each shard's list.
    filter: RequestFilter,
}

impl Capture {
    /// Ends the measurement, and returns the selected requests of `shards`.
    pub fn finish(self, shards: &[ShardId]) -> Snapshot {
        let mut requests = Snapshot::empty();
        for shard in shards {
            if let Some(capture) = self.log.row(*shard).end_capture(&self.filter) {
                requests.merge(&capture.requests);
            }
        }
        requests
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        for row in self.log.rows.iter() {
            row.end_capture(&self.filter);
        }
    }
}

impl std::fmt::Debug for Capture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Capture").finish_non_exhaustive()
    }
}

/// One shard's retained requests. The two atomics combine the conditions of the list of slowest
/// requests and of the [`TracePolicy`], so that tracing adds no work to a request that is not
/// selected.
#[derive(Debug, Default)]
struct Row {
    /// The latency that a request must exceed to be recorded.
    latency_threshold_ns: AtomicU64,
    /// The time from which the next request is recorded, whatever its latency.
    record_next_from_ns: AtomicU64,
    kept: Mutex<RetainedRequests>,
}

/// The lists of one shard.
#[derive(Debug, Default)]
struct RetainedRequests {
    /// The slowest requests of the current minute, slowest first.
    minute: Vec<SlowRequest>,
    /// The slowest requests of the previous minute, slowest first.
    before: Vec<SlowRequest>,
    /// The requests of clients that asked for a latency breakdown, newest first.
    explained: VecDeque<SlowRequest>,
    minute_end_ns: u64,
    policy: Option<TracePolicy>,
    /// The time from which the next request is sampled for tracing.
    next_sample_ns: u64,
    /// The requests that wait for the trace exporter.
    traced: Vec<SlowRequest>,
    traces_dropped: u64,
    captures: Vec<ShardCapture>,
}

impl RetainedRequests {
    /// Queues the request for the exporter if the policy selects it.
    fn trace(&mut self, request: &SlowRequest, at: Instant) {
        let Some(policy) = self.policy else {
            return;
        };

        // Select the request if a sample is due, or else if it exceeds the threshold.
        if let Some(interval) = policy.sample_interval
            && at.as_nanos() >= self.next_sample_ns
        {
            self.next_sample_ns = (at + interval).as_nanos();
        } else if Duration::from_nanos(request.times.total()) <= policy.threshold {
            return;
        }

        if self.traced.len() < TRACED_MAX {
            self.traced.push(request.clone());
        } else {
            self.traces_dropped += 1;
        }
    }

    /// Adds the request to the current minute's list if it is among the slowest.
    fn rank(&mut self, request: SlowRequest, at: Instant) {
        // Start a new list when the minute is over.
        if at.as_nanos() >= self.minute_end_ns {
            self.before = std::mem::take(&mut self.minute);
            self.minute_end_ns = (at + MINUTE).as_nanos();
        }

        let total = request.times.total();
        let index = self
            .minute
            .partition_point(|other| other.times.total() >= total);
        if index < KEPT_MAX {
            self.minute.truncate(KEPT_MAX - 1);
            self.minute.insert(index, request);
        }
    }
}

/// The requests that one shard has kept for inspection.
#[derive(Debug)]
pub struct KeptRequests {
    /// The slow requests, slowest first.
    pub slow: Vec<SlowRequest>,
    /// The requests of clients that asked for a latency breakdown, newest first.
    pub explained: Vec<SlowRequest>,
}

/// The requests that one shard has queued for export as traces.
#[derive(Debug)]
pub struct TracedRequests {
    /// The queued requests.
    pub requests: Vec<SlowRequest>,
    /// The number of requests dropped at a full queue since the queue was last taken.
    pub dropped: u64,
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

    /// Returns the requests that a shard has kept.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn of_shard(&self, shard: ShardId) -> KeptRequests {
        let kept = &self.rows[usize::from(shard.0)].kept;
        let kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
        let mut slow: Vec<SlowRequest> = kept.minute.iter().chain(&kept.before).cloned().collect();
        slow.sort_by_key(|slow| std::cmp::Reverse(slow.times.total()));
        KeptRequests {
            slow,
            explained: kept.explained.iter().cloned().collect(),
        }
    }

    /// Makes every shard queue the requests that `policy` selects, for
    /// [`take_traced`](Self::take_traced).
    pub fn set_trace_policy(&self, policy: TracePolicy) {
        for row in self.rows.iter() {
            let mut kept = row.kept.lock().unwrap_or_else(PoisonError::into_inner);
            kept.policy = Some(policy);
            row.publish_conditions(&kept);
        }
    }

    /// Removes and returns a shard's queued requests.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn take_traced(&self, shard: ShardId) -> TracedRequests {
        let kept = &self.row(shard).kept;
        let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
        let dropped = std::mem::take(&mut kept.traces_dropped);
        TracedRequests {
            requests: std::mem::take(&mut kept.traced),
            dropped,
        }
    }

    /// Starts to measure the requests that `filter` selects among those that are passed to
    /// [`record_slow`]. A capture takes about 60 KiB per shard and slows every request, so the
    /// caller must limit their number and duration.
    pub fn capture(
        &self,
        filter: impl Fn(&SlowRequest) -> bool + Send + Sync + 'static,
    ) -> Capture {
        let filter: RequestFilter = Arc::new(filter);
        for row in self.rows.iter() {
            let capture = ShardCapture {
                filter: Arc::clone(&filter),
                requests: Snapshot::empty(),
            };
            let mut kept = row.kept.lock().unwrap_or_else(PoisonError::into_inner);
            kept.captures.push(capture);
            row.publish_conditions(&kept);
        }

        Capture {
            log: self.clone(),
            filter,
        }
    }

    fn row(&self, shard: ShardId) -> &Row {
        &self.rows[usize::from(shard.0)]
    }
}

impl Row {
    fn is_slow(&self, nanos: u64, at: Instant) -> bool {
        nanos > self.latency_threshold_ns.load(Ordering::Relaxed)
            || at.as_nanos() >= self.record_next_from_ns.load(Ordering::Relaxed)
    }

    /// Records a request, unless a reader holds the lock. See [`record_slow`].
    fn keep(&self, slow: SlowRequest, explains: bool) {
        let Ok(mut kept) = self.kept.try_lock() else {
            return;
        };

        for capture in &mut kept.captures {
            if (capture.filter)(&slow) {
                capture.requests.record(&slow.times);
            }
        }

        let at = now();
        kept.trace(&slow, at);
        if explains {
            kept.explained.truncate(EXPLAINED_MAX - 1);
            kept.explained.push_front(slow);
        } else {
            kept.rank(slow, at);
        }

        self.publish_conditions(&kept);
    }

    /// Removes and returns the capture that has `filter`.
    fn end_capture(&self, filter: &RequestFilter) -> Option<ShardCapture> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let mut captures = kept.captures.iter();
        let index = captures.position(|capture| Arc::ptr_eq(&capture.filter, filter))?;

        let capture = kept.captures.remove(index);
        self.publish_conditions(&kept);
        Some(capture)
    }

    /// Updates the two atomics that [`Row::is_slow`] reads.
    fn publish_conditions(&self, kept: &RetainedRequests) {
        // Once the minute's list is full, a request must be slower than the list's last entry.
        let last = kept.minute.get(KEPT_MAX - 1);
        let mut latency_threshold_ns = last.map_or(0, |last| last.times.total());
        let mut record_next_from_ns = kept.minute_end_ns;

        if let Some(policy) = kept.policy {
            latency_threshold_ns = latency_threshold_ns
                .min(u64::try_from(policy.threshold.as_nanos()).unwrap_or(u64::MAX));
            if policy.sample_interval.is_some() {
                record_next_from_ns = record_next_from_ns.min(kept.next_sample_ns);
            }
        }

        if !kept.captures.is_empty() {
            record_next_from_ns = 0;
        }

        self.latency_threshold_ns
            .store(latency_threshold_ns, Ordering::Relaxed);
        self.record_next_from_ns
            .store(record_next_from_ns, Ordering::Relaxed);
    }
}

/// Returns whether a request that took `nanos` is among the current shard's slowest, or is selected
/// for tracing, or whether a [`Capture`] is running.
pub fn is_slow(nanos: u64, at: Instant) -> bool {
    context::with(|context| context.metrics.slowest.row(context.id).is_slow(nanos, at))
}

/// Records a request on the current shard, either because it [`is_slow`] or, with `explains`,
/// because its client asked for a latency breakdown.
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
        let KeptRequests { slow, explained } = metrics().slowest.of_shard(ShardId(0));
        let totals = slow.iter().map(|slow| slow.times.total());
        (totals.collect(), explained.len())
    }

    #[test]
    fn queues_slow_and_sampled_requests_up_to_the_limit() {
        let take = || {
            let TracedRequests { requests, dropped } = metrics().slowest.take_traced(ShardId(0));
            let totals = requests.iter().map(|request| request.times.total());
            (totals.collect::<Vec<_>>(), dropped)
        };
        Simulation::new(1).run(async move {
            (0..KEPT_MAX).for_each(|_| record(9_000, false));
            assert_eq!(take(), (vec![], 0), "tracing is off by default");
            metrics().slowest.set_trace_policy(TracePolicy {
                threshold: Duration::from_nanos(100),
                sample_interval: Some(Duration::from_secs(1)),
            });
            for nanos in [1, 2, 101, 100] {
                record(nanos, false);
            }
            sleep(Duration::from_secs(1)).await;
            record(3, false);
            record(4, false);
            assert_eq!(take(), (vec![1, 101, 3], 0));
            assert!(!is_slow(100, now()));
            (0..TRACED_MAX + 5).for_each(|_| record(200, false));
            assert_eq!(take(), (vec![200; TRACED_MAX], 5));
            assert_eq!(kept().0, [9_000; KEPT_MAX], "no slower request is evicted");
        });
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
