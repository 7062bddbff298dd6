//! Keeps the request latency history of the last hour, so that the admin API can report on a recent
//! period and not only on the time since startup.
//!
//! Each *shard* (broker thread) keeps a cumulative latency histogram for each Kafka API. Such a
//! pair of shard and API is a *series*. The admin thread calls [`History::sample`] every second. At
//! the end of each [`HISTORY_INTERVAL`], that stores how much each series has grown, which takes no
//! work on the shards. A query then merges the intervals that it needs. Each interval also notes
//! the *shortages*: how long each resource, such as a disk, was exhausted in it. A closed interval
//! updates the [`Baseline`] of each API that had requests.
//!
//! The oldest intervals are dropped when they are older than [`HISTORY_MAX`] or the history uses
//! more memory than [`HISTORY_BYTES_MAX`]. Query results state the period that they cover.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tailwater_shards::{Counter, Histogram, PackedSnapshot, ShardId, Snapshot};
use tailwater_wire::ApiKey;

use crate::baseline::Baseline;
use crate::broker_state::ServingState;
use crate::limits::{HISTORY_BYTES_MAX, HISTORY_INTERVAL, HISTORY_MAX};
use crate::shortage::Shortages;

/// The shard and the API that a histogram belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesKey {
    shard: ShardId,
    /// The API's histogram index, from [`kind_of`].
    kind: usize,
}

/// Latency histograms of recent intervals.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<HistoryState>);

#[derive(Debug, Default)]
struct HistoryState {
    /// The intervals, oldest first. The last one is still open, and gets its counts when it is
    /// closed.
    intervals: VecDeque<Interval>,
    /// The memory that the intervals' histograms and shortages use.
    bytes: usize,
    /// The cumulative histograms at the end of the last completed interval.
    last: BTreeMap<SeriesKey, Snapshot>,
    /// The totals of [`EVENTS`] at the end of the last completed interval.
    last_events: Vec<u64>,
    /// The usual latency of each API, by its histogram index.
    baselines: BTreeMap<usize, Baseline>,
}

#[derive(Debug)]
struct Interval {
    began: Instant,
    shortages: Shortages,
    /// The requests that completed in this interval, for each series that had any.
    added: Vec<(SeriesKey, PackedSnapshot)>,
    /// The count of each of [`EVENTS`] in this interval.
    events: Vec<u64>,
}

impl Interval {
    fn new(began: Instant) -> Self {
        Self {
            began,
            shortages: Shortages::default(),
            added: Vec::new(),
            events: vec![0; EVENTS.len()],
        }
    }

    /// Returns the memory that the histograms and the shortages use.
    fn bytes(&self) -> usize {
        let histograms: usize = self.added.iter().map(|(_, packed)| packed.bytes()).sum();
        histograms + self.shortages.bytes()
    }

    /// Adds the requests of one kind on `shards` to `requests`.
    fn merge_into(&self, requests: &mut Snapshot, kind: usize, shards: &[ShardId]) {
        for (key, packed) in &self.added {
            if key.kind == kind && shards.contains(&key.shard) {
                requests.merge(&packed.unpacked());
            }
        }
    }
}

/// Counters that are recorded with each interval.
pub(crate) const EVENTS: [Counter; 2] = [Counter::ReactorStalls, Counter::Compactions];

/// One interval of the console's heat map.
pub(crate) struct ChartPoint {
    /// Time since the interval began.
    pub(crate) ago: Duration,
    pub(crate) lasted: Duration,
    pub(crate) requests: Histogram,
    /// The count of each of [`EVENTS`] in this interval.
    pub(crate) events: Vec<u64>,
}

/// One API's requests and the broker's shortages in each interval of a period.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The intervals, oldest first. The last one ends now.
    pub(crate) intervals: Vec<TimelineInterval>,
    /// The API's usual latency on all shards, once it has had enough requests.
    pub(crate) baseline: Option<Snapshot>,
    /// For how long the API's latency has been far above the baseline, if it was in the last closed
    /// interval with requests. This can be longer than the period.
    pub(crate) raised_for: Option<Duration>,
}

impl Timeline {
    /// Returns the length of the period.
    pub(crate) fn length(&self) -> Duration {
        let first = self.intervals.first();
        first.map_or(Duration::ZERO, |first| first.ago)
    }
}

/// One interval of a [`Timeline`].
#[derive(Debug, Default)]
pub(crate) struct TimelineInterval {
    /// Time since the interval began.
    pub(crate) ago: Duration,
    pub(crate) lasted: Duration,
    pub(crate) requests: PackedSnapshot,
    pub(crate) shortages: Shortages,
}

/// A [`Timeline`] counts the open interval as a part of the previous one until it is this old. The
/// percentiles of a shorter interval would depend on single requests.
const OPEN_INTERVAL_MIN: Duration = Duration::from_secs(3);

/// Returns the histogram index of an API.
pub(crate) fn kind_of(api: ApiKey) -> Option<usize> {
    usize::try_from(api as i16).ok()
}

impl HistoryState {
    /// Stores in the open interval what the histograms and the counters have gained since it began.
    fn close_interval(&mut self, serving: &ServingState, began: Instant) {
        let added = self.take_added_requests(serving, began);

        let counters = &serving.metrics.counters;
        let total_of = |event| {
            serving
                .shards()
                .map(|shard| counters.of_shard(shard, event))
                .sum()
        };
        let events: Vec<u64> = EVENTS.map(total_of).to_vec();

        if let Some(closing) = self.intervals.back_mut() {
            closing.added = added;
            closing.shortages = serving.pressure.take();
            self.bytes += closing.bytes();
            let totals = events.iter().zip(&self.last_events);
            closing.events = totals.map(|(now, then)| now - then).collect();
        }
        self.last_events = events;
    }

    /// Returns the requests that each series has gained since the previous call, which was at
    /// `began`, and updates the baselines with them.
    fn take_added_requests(
        &mut self,
        serving: &ServingState,
        began: Instant,
    ) -> Vec<(SeriesKey, PackedSnapshot)> {
        let mut added = Vec::new();
        let mut of_all_shards: BTreeMap<usize, Snapshot> = BTreeMap::new();
        for shard in serving.shards() {
            for kind in ApiKey::ALL.iter().copied().filter_map(kind_of) {
                let Some(snapshot) = serving.metrics.latencies.snapshot(shard, kind) else {
                    continue;
                };

                let key = SeriesKey { shard, kind };
                let gained = match self.last.get(&key) {
                    Some(last) => snapshot.clone().since(last),
                    None => snapshot.clone(),
                };
                if gained.count() > 0 {
                    let merged = of_all_shards.entry(kind).or_insert_with(Snapshot::empty);
                    merged.merge(&gained);
                    added.push((key, gained.packed()));
                    self.last.insert(key, snapshot);
                }
            }
        }

        for (kind, requests) in of_all_shards {
            let baseline = self.baselines.entry(kind).or_default();
            baseline.update(requests, began);
        }
        added
    }

    /// Returns the requests of one kind on `shards` in the open interval, which are what the live
    /// histograms have gained.
    fn open_requests(&self, serving: &ServingState, kind: usize, shards: &[ShardId]) -> Snapshot {
        let mut requests = Snapshot::empty();
        for &shard in shards {
            let Some(live) = serving.metrics.latencies.snapshot(shard, kind) else {
                continue;
            };
            let gained = match self.last.get(&SeriesKey { shard, kind }) {
                Some(last) => live.since(last),
                None => live,
            };
            requests.merge(&gained);
        }
        requests
    }

    /// Returns the intervals that overlap the most recent period of length `last`, oldest first.
    fn overlapping(&self, last: Duration, now: Instant) -> impl Iterator<Item = &Interval> {
        let age_max = last.min(HISTORY_MAX) + HISTORY_INTERVAL;
        let first = self
            .intervals
            .partition_point(|interval| interval.began + age_max <= now);

        // The open interval overlaps every period, even if it is overdue.
        let open = self.intervals.len().saturating_sub(1);
        self.intervals.range(first.min(open)..)
    }

    /// Drops the oldest intervals until the history is within its limits of memory and age.
    fn evict(&mut self, now: Instant) {
        while let Some(oldest) = self.intervals.front()
            && (self.bytes > HISTORY_BYTES_MAX || oldest.began + HISTORY_MAX < now)
        {
            self.bytes -= oldest.bytes();
            self.intervals.pop_front();
        }
    }
}

impl History {
    fn kept(&self) -> MutexGuard<'_, HistoryState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the current interval and starts a new one, if it is due.
    pub(crate) fn sample(&self, serving: &ServingState, now: Instant) {
        let mut kept = self.kept();
        let Some(open) = kept.intervals.back() else {
            // Requests served before the first sample count toward the first interval.
            kept.last_events = vec![0; EVENTS.len()];
            kept.intervals.push_back(Interval::new(now));
            return;
        };
        let began = open.began;
        if now < began + HISTORY_INTERVAL {
            return;
        }

        kept.close_interval(serving, began);
        kept.intervals.push_back(Interval::new(now));
        kept.evict(now);
    }

    /// Returns the merged histogram of `api` on `shards` over roughly the most recent period of
    /// length `last`, and the length of the period actually covered.
    pub(crate) fn since(
        &self,
        serving: &ServingState,
        api: ApiKey,
        shards: &[ShardId],
        last: Duration,
    ) -> Option<(Snapshot, Duration)> {
        let kind = kind_of(api)?;
        let kept = self.kept();
        let now = Instant::now();

        let mut all = kept.open_requests(serving, kind, shards);
        let mut covered = Duration::ZERO;
        for interval in kept.overlapping(last, now) {
            covered = covered.max(now.duration_since(interval.began));
            interval.merge_into(&mut all, kind, shards);
        }

        (all.count() > 0).then_some((all, covered))
    }

    /// Returns the requests of `api` on `shards` and the shortages, for each interval of roughly
    /// the most recent period of length `last`.
    pub(crate) fn timeline(
        &self,
        serving: &ServingState,
        api: ApiKey,
        shards: &[ShardId],
        last: Duration,
    ) -> Timeline {
        let Some(kind) = kind_of(api) else {
            return Timeline::default();
        };
        let kept = self.kept();
        let now = Instant::now();

        // Start with the open interval, and go back in time.
        let mut earlier: Vec<&Interval> = kept.overlapping(last, now).collect();
        let mut began = earlier.pop().map_or(now, |open| open.began);
        let mut requests = kept.open_requests(serving, kind, shards);
        let mut shortages = serving.pressure.so_far();
        if now < began + OPEN_INTERVAL_MIN
            && let Some(previous) = earlier.pop()
        {
            began = previous.began;
            previous.merge_into(&mut requests, kind, shards);
            shortages.merge(&previous.shortages);
        }
        let mut intervals = vec![TimelineInterval {
            ago: now.duration_since(began),
            lasted: now.duration_since(began),
            requests: requests.packed(),
            shortages,
        }];

        while let Some(interval) = earlier.pop() {
            let mut requests = Snapshot::empty();
            interval.merge_into(&mut requests, kind, shards);
            intervals.push(TimelineInterval {
                ago: now.duration_since(interval.began),
                lasted: began.duration_since(interval.began),
                requests: requests.packed(),
                shortages: interval.shortages.clone(),
            });
            began = interval.began;
        }
        intervals.reverse();

        let baseline = kept.baselines.get(&kind);
        let raised_since = baseline.and_then(Baseline::raised_since);
        Timeline {
            intervals,
            baseline: baseline.and_then(Baseline::requests),
            raised_for: raised_since.map(|since| now.duration_since(since)),
        }
    }

    /// Returns every interval's histogram for `api`, oldest first.
    pub(crate) fn chart_points(&self, api: ApiKey) -> Vec<ChartPoint> {
        let kept = self.kept();
        let kind = kind_of(api);
        let now = Instant::now();

        let mut points = Vec::new();
        for (index, interval) in kept.intervals.iter().enumerate() {
            let mut all_shards = Snapshot::empty();
            for (key, packed) in &interval.added {
                if Some(key.kind) == kind {
                    all_shards.merge(&packed.unpacked());
                }
            }

            let ended = kept.intervals.get(index + 1).map_or(now, |next| next.began);
            points.push(ChartPoint {
                ago: now.duration_since(interval.began),
                lasted: ended.duration_since(interval.began),
                requests: all_shards.total(),
                events: interval.events.clone(),
            });
        }
        points
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::serving_with;

    #[test]
    fn intervals_hold_their_deltas_and_expire_after_an_hour() {
        let (state, record) = serving_with();
        let serving = state.serving().expect("broker is serving");
        let produces = |last: u64| {
            let last = Duration::from_secs(last);
            let found = serving
                .history
                .since(serving, ApiKey::Produce, &[ShardId(0)], last);
            found.map_or(0, |(all, _)| all.count())
        };
        let now = Instant::now();
        let ago = |seconds| {
            now.checked_sub(Duration::from_secs(seconds))
                .expect("uptime is long enough")
        };
        // Recorded before the first sample.
        record(1_000);
        serving.history.sample(serving, ago(100));
        record(5);
        serving.history.sample(serving, ago(99));
        serving.history.sample(serving, ago(50));
        record(7);
        serving.history.sample(serving, ago(40));
        record(2);
        assert_eq!((produces(10), produces(50), produces(3_600)), (2, 9, 1_014));
        serving.history.sample(serving, now + HISTORY_MAX);
        let kept = serving.history.kept();
        assert_eq!((kept.bytes, kept.intervals.len()), (0, 1));
    }
}
