//! Keeps the request latency history of the last hour, so that the admin API can report on a recent
//! period and not only on the time since startup.
//!
//! Each *shard* (broker thread) keeps a cumulative latency histogram for each Kafka API. Such a
//! pair of shard and API is a *series*. The admin thread calls [`History::sample`] every second. At
//! the end of each [`HISTORY_INTERVAL`], that stores how much each series has grown, which takes no
//! work on the shards. A query then merges the intervals that it needs. Each interval also notes
//! the *shortages*: how long each resource, such as a disk, had been exhausted.
//!
//! The oldest intervals are dropped when they are older than [`HISTORY_MAX`] or the history uses
//! more memory than [`HISTORY_BYTES_MAX`]. Query results state the period that they cover.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tailwater_shards::{Counter, Histogram, PackedSnapshot, ShardId, Snapshot};
use tailwater_wire::ApiKey;

use crate::broker_state::ServingState;
use crate::limits::{HISTORY_BYTES_MAX, HISTORY_INTERVAL, HISTORY_MAX};
use crate::pressure::Shortages;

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
    /// The memory that the intervals' histograms use.
    bytes: usize,
    /// The cumulative histograms at the end of the last completed interval.
    last: BTreeMap<SeriesKey, Snapshot>,
    /// The totals of [`EVENTS`] at the end of the last completed interval.
    last_events: Vec<u64>,
}

#[derive(Debug)]
struct Interval {
    began: Instant,
    /// The shortages since startup, as of the beginning of this interval.
    shortages_before: Shortages,
    /// The requests that completed in this interval, for each series that had any.
    added: Vec<(SeriesKey, PackedSnapshot)>,
    /// The count of each of [`EVENTS`] in this interval.
    events: Vec<u64>,
}

impl Interval {
    fn new(serving: &ServingState, began: Instant) -> Self {
        Self {
            began,
            shortages_before: serving.pressure.totals(&serving.metrics),
            added: Vec::new(),
            events: vec![0; EVENTS.len()],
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

fn bytes_of(added: &[(SeriesKey, PackedSnapshot)]) -> usize {
    added.iter().map(|(_, packed)| packed.bytes()).sum()
}

/// Returns the histogram index of an API.
pub(crate) fn kind_of(api: ApiKey) -> Option<usize> {
    usize::try_from(api as i16).ok()
}

impl HistoryState {
    /// Stores in the open interval what the histograms and the counters have gained since it began.
    fn close_interval(&mut self, serving: &ServingState) {
        let added = self.take_added_requests(serving);

        let counters = &serving.metrics.counters;
        let total_of = |event| {
            serving
                .shards()
                .map(|shard| counters.of_shard(shard, event))
                .sum()
        };
        let events: Vec<u64> = EVENTS.map(total_of).to_vec();

        if let Some(closing) = self.intervals.back_mut() {
            self.bytes += bytes_of(&added);
            closing.added = added;
            let totals = events.iter().zip(&self.last_events);
            closing.events = totals.map(|(now, then)| now - then).collect();
        }
        self.last_events = events;
    }

    /// Returns the requests that each series has gained since the previous call.
    fn take_added_requests(&mut self, serving: &ServingState) -> Vec<(SeriesKey, PackedSnapshot)> {
        let mut added = Vec::new();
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
                    added.push((key, gained.packed()));
                    self.last.insert(key, snapshot);
                }
            }
        }
        added
    }

    /// Drops the oldest intervals until the history is within its limits of memory and age.
    fn evict(&mut self, now: Instant) {
        while let Some(oldest) = self.intervals.front()
            && (self.bytes > HISTORY_BYTES_MAX || oldest.began + HISTORY_MAX < now)
        {
            self.bytes -= bytes_of(&oldest.added);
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
            kept.intervals.push_back(Interval::new(serving, now));
            return;
        };
        if now < open.began + HISTORY_INTERVAL {
            return;
        }

        kept.close_interval(serving);
        kept.intervals.push_back(Interval::new(serving, now));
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
        let last = last.min(HISTORY_MAX);

        // Merge the intervals that overlap the period, newest first.
        let wanted = kept
            .intervals
            .iter()
            .rev()
            .take_while(|interval| interval.began + last + HISTORY_INTERVAL > now);
        let mut all = Snapshot::empty();
        let mut covered = Duration::ZERO;
        for interval in wanted {
            covered = now.duration_since(interval.began);
            for (key, packed) in &interval.added {
                if key.kind == kind && shards.contains(&key.shard) {
                    all.merge(&packed.unpacked());
                }
            }
        }

        // The open interval has no counts yet, so add what the live histograms have gained.
        for &shard in shards {
            let Some(live) = serving.metrics.latencies.snapshot(shard, kind) else {
                continue;
            };
            let gained = match kept.last.get(&SeriesKey { shard, kind }) {
                Some(last) => live.since(last),
                None => live,
            };
            all.merge(&gained);
        }

        (all.count() > 0).then_some((all, covered))
    }

    /// Returns the shortages in the most recent period of about length `last`, and that period's
    /// actual length. Without `last`, the period begins at startup.
    pub(crate) fn shortages(
        &self,
        serving: &ServingState,
        last: Option<Duration>,
    ) -> (Shortages, Duration) {
        let kept = self.kept();
        let mut shortages = serving.pressure.totals(&serving.metrics);
        let first = last.and_then(|last| {
            let age_max = last.min(HISTORY_MAX) + HISTORY_INTERVAL;
            kept.intervals
                .iter()
                .find(|interval| interval.began.elapsed() < age_max)
        });
        let Some(first) = first else {
            return (shortages, serving.began.elapsed());
        };

        // Subtract the totals at the start of the period.
        for (shortage, before) in &first.shortages_before {
            if let Some(total) = shortages.get_mut(shortage) {
                *total -= *before;
            }
        }
        (shortages, first.began.elapsed())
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
