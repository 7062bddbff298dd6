//! Request latency history for the last hour, in fixed intervals.
//!
//! For each interval, API and shard, it stores how much the cumulative histogram grew. This takes no work on the
//! shards.
//!
//! The oldest intervals are dropped when they are older than [`HISTORY_MAX`] or the history uses more memory than
//! [`HISTORY_BYTES_MAX`]. Query results state the period that they cover.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tailwater_shards::{Counter, Histogram, PackedSnapshot, ShardId, Snapshot};
use tailwater_wire::ApiKey;

use crate::broker_state::ServingState;
use crate::limits::{HISTORY_BYTES_MAX, HISTORY_INTERVAL, HISTORY_MAX};
use crate::pressure::Shortages;

type SeriesKey = (u16, usize);

/// Latency histograms of recent intervals.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<HistoryState>);

#[derive(Debug, Default)]
struct HistoryState {
    intervals: VecDeque<Interval>,
    bytes: usize,
    /// The cumulative histograms at the end of the last completed interval.
    last: BTreeMap<SeriesKey, Snapshot>,
    last_events: Vec<u64>,
}

#[derive(Debug)]
struct Interval {
    began: Instant,
    /// The totals when the interval began.
    shortages_before: Shortages,
    added: Vec<(SeriesKey, PackedSnapshot)>,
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

impl History {
    fn kept(&self) -> MutexGuard<'_, HistoryState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the current interval and starts a new one, if it is due.
    pub(crate) fn sample(&self, serving: &ServingState, now: Instant) {
        let mut kept = self.kept();
        let kept = &mut *kept;
        let Some(last) = kept.intervals.back() else {
            // Requests served before the first sample count toward the first interval.
            kept.last_events = vec![0; EVENTS.len()];
            return kept.intervals.push_back(Interval::new(serving, now));
        };
        if now < last.began + HISTORY_INTERVAL {
            return;
        }
        let mut added = Vec::new();
        for shard in serving.shards() {
            for kind in ApiKey::ALL.iter().copied().filter_map(kind_of) {
                let Some(snapshot) = serving.metrics.latencies.snapshot(shard, kind) else {
                    continue;
                };
                let of = (shard.0, kind);
                let since = match kept.last.get(&of) {
                    Some(last) => snapshot.clone().since(last),
                    None => snapshot.clone(),
                };
                if since.count() > 0 {
                    added.push((of, since.packed()));
                    kept.last.insert(of, snapshot);
                }
            }
        }
        let counters = &serving.metrics.counters;
        let all = |event| {
            serving
                .shards()
                .map(|shard| counters.of_shard(shard, event))
                .sum()
        };
        let events: Vec<u64> = EVENTS.map(all).to_vec();
        // The counts added since the previous sample belong to the interval that is being closed, not to the new one.
        if let Some(ends) = kept.intervals.back_mut() {
            kept.bytes += bytes_of(&added);
            ends.added = added;
            let each = events.iter().zip(&kept.last_events);
            ends.events = each.map(|(now, then)| now - then).collect();
        }
        kept.last_events = events;
        kept.intervals.push_back(Interval::new(serving, now));
        while kept.bytes > HISTORY_BYTES_MAX
            || kept
                .intervals
                .front()
                .is_some_and(|first| first.began + HISTORY_MAX < now)
        {
            let Some(first) = kept.intervals.pop_front() else {
                break;
            };
            kept.bytes -= bytes_of(&first.added);
        }
    }

    /// Returns the merged histogram of `api` on `shards` over roughly the most recent period of length `last`, and the
    /// length of the period actually covered.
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
        let wanted = kept
            .intervals
            .iter()
            .rev()
            .take_while(|interval| interval.began + last + HISTORY_INTERVAL > now);
        let mut all = Snapshot::empty();
        let mut covered = Duration::ZERO;
        for interval in wanted {
            covered = now.duration_since(interval.began);
            for ((shard, of), packed) in &interval.added {
                if *of == kind && shards.contains(&ShardId(*shard)) {
                    all.merge(&packed.unpacked());
                }
            }
        }
        for shard in shards {
            let Some(now) = serving.metrics.latencies.snapshot(*shard, kind) else {
                continue;
            };
            all.merge(&match kept.last.get(&(shard.0, kind)) {
                Some(last) => now.since(last),
                None => now,
            });
        }
        (all.count() > 0).then_some((all, covered))
    }

    /// Returns the shortages in the period that [`Self::since`] covers, or else since startup, and that period's length.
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
        for (shortage, before) in first.iter().flat_map(|first| &first.shortages_before) {
            shortages
                .entry(*shortage)
                .and_modify(|total| *total -= *before);
        }
        (
            shortages,
            first.map_or(serving.began, |first| first.began).elapsed(),
        )
    }

    /// Returns every interval's histogram for `api`, oldest first.
    pub(crate) fn chart_points(&self, api: ApiKey) -> Vec<ChartPoint> {
        let kept = self.kept();
        let kind = kind_of(api);
        let now = Instant::now();
        let begins = kept
            .intervals
            .iter()
            .skip(1)
            .map(|next| next.began)
            .chain([now]);
        let intervals = kept.intervals.iter().zip(begins);
        let chart_points = intervals.map(|(interval, ended)| {
            let mut all = Snapshot::empty();
            let of_api = interval
                .added
                .iter()
                .filter(|((_, of), _)| Some(*of) == kind);
            of_api.for_each(|(_, packed)| all.merge(&packed.unpacked()));
            ChartPoint {
                ago: now.duration_since(interval.began),
                lasted: ended.duration_since(interval.began),
                requests: all.total(),
                events: interval.events.clone(),
            }
        });
        chart_points.collect()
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
