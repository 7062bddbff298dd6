//! Time series of the last hour, kept in memory for the console's charts.
//!
//! The *sampler*, a background task that polls the brokers' admin APIs, records the series, and the
//! pages chart them. All users share the series, so a page may read a series only if the broker
//! lets the page's user describe its topic, group or cluster, or the analytics service shows that
//! user its job.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use tailwater_analytics_api::Job;
use tailwater_client::now_ms;

use crate::lock;

const RETENTION_MS: i64 = 3_600_000;
/// The minimum time between two points. With the retention, this limits a series to 900 points.
const SPACING_MIN_MS: i64 = 4000;
/// Maximum series per store. At the limit, new ones are not recorded until others expire.
const SERIES_MAX: usize = 2000;

/// A value at one time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Point {
    /// The Unix time.
    pub(crate) at_ms: i64,
    pub(crate) value: f64,
}

/// The points of the last hour, oldest first.
#[derive(Default)]
pub(crate) struct Series(VecDeque<Point>);

impl Series {
    /// Appends a point, unless its value is not finite or it is too close to the previous point.
    fn push(&mut self, point: Point) {
        let Point { at_ms, value } = point;
        self.expire(at_ms);

        let is_due = self
            .0
            .back()
            .is_none_or(|last| at_ms >= last.at_ms + SPACING_MIN_MS);
        if value.is_finite() && is_due {
            self.0.push_back(point);
        }
    }

    fn expire(&mut self, now_ms: i64) {
        let expired = self
            .0
            .partition_point(|point| point.at_ms <= now_ms - RETENTION_MS);
        self.0.drain(..expired);
    }

    pub(crate) fn points(&self) -> Vec<Point> {
        self.0.iter().copied().collect()
    }
}

/// A limited number of series.
pub(crate) struct SeriesStore<K>(Mutex<BTreeMap<K, Series>>);

impl<K: Ord> SeriesStore<K> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Adds a point to each of several series.
    pub(crate) fn record(&self, at_ms: i64, values: impl IntoIterator<Item = (K, f64)>) {
        let mut all = lock(&self.0);

        // Drop the series whose points have all expired, which makes room for new series.
        all.retain(|_, series| {
            series.expire(at_ms);
            !series.0.is_empty()
        });

        for (key, value) in values {
            if all.len() < SERIES_MAX || all.contains_key(&key) {
                all.entry(key).or_default().push(Point { at_ms, value });
            }
        }
    }

    pub(crate) fn points(&self, key: &K) -> Vec<Point> {
        lock(&self.0)
            .get(key)
            .map(Series::points)
            .unwrap_or_default()
    }
}

/// A per-second rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rate {
    BytesIn,
    BytesOut,
    RecordsIn,
    RecordsOut,
}

/// A number in a job's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JobMetric {
    /// The lag in records.
    Lag,
    /// The lag in bytes of a database's log.
    SourceLagBytes,
    /// The counters of records.
    Written,
    Rejected,
}

/// All shared series.
pub(crate) struct History {
    pub(crate) cluster_rates: SeriesStore<Rate>,
    pub(crate) topic_rates: SeriesStore<(String, Rate)>,
    /// The latest rates of all topics, including those beyond the limit of `topic_rates`.
    pub(crate) latest_topic_rates: Mutex<BTreeMap<(String, Rate), f64>>,
    /// Produce latency in nanoseconds on the slowest broker, by percentile.
    pub(crate) produce_latency: SeriesStore<&'static str>,
    /// Lag in records by group and topic, from the brokers' metrics.
    pub(crate) topic_lag: SeriesStore<(String, String)>,
    /// Lag in records by group, topic and partition, recorded while a user views the group.
    pub(crate) partition_lag: SeriesStore<(String, String, i32)>,
    /// The statuses of jobs, by job ID.
    pub(crate) jobs: SeriesStore<(String, JobMetric)>,
    pub(crate) coverage: Mutex<Coverage>,
    /// The errors of the last poll of the admin APIs.
    pub(crate) admin_errors: Mutex<Vec<String>>,
    /// Whether a broker reported an unoptimized build in the last poll.
    pub(crate) has_unoptimized_broker: Mutex<bool>,
    /// The Unix time of the last page view. The sampler polls less often while nobody views a page.
    last_viewed_ms: AtomicI64,
}

/// The part of the cluster that the polls of the admin APIs have reached.
#[derive(Clone, Copy, Default)]
pub(crate) struct Coverage {
    /// The brokers that responded to the last poll.
    pub(crate) sampled: usize,
    /// The number of running brokers, as reported by the brokers that responded.
    pub(crate) running: usize,
    /// The Unix time of the last poll whose rates lacked a running broker.
    pub(crate) last_partial_ms: Option<i64>,
}

impl Coverage {
    pub(crate) fn is_complete(self) -> bool {
        self.sampled >= self.running.max(1)
    }
}

impl History {
    pub(crate) fn new() -> Self {
        Self {
            cluster_rates: SeriesStore::new(),
            topic_rates: SeriesStore::new(),
            latest_topic_rates: Mutex::default(),
            produce_latency: SeriesStore::new(),
            topic_lag: SeriesStore::new(),
            partition_lag: SeriesStore::new(),
            jobs: SeriesStore::new(),
            coverage: Mutex::default(),
            admin_errors: Mutex::default(),
            has_unoptimized_broker: Mutex::default(),
            last_viewed_ms: AtomicI64::new(now_ms()),
        }
    }

    /// Records the current statuses of jobs. A lag that a job has not reported is left out.
    pub(crate) fn record_jobs<'a>(&self, jobs: impl IntoIterator<Item = &'a Job>) {
        let mut values = Vec::new();
        for Job { id, status, .. } in jobs {
            let mut add = |metric, value| values.push(((id.clone(), metric), value));
            add(JobMetric::Written, status.records_written as f64);
            add(JobMetric::Rejected, status.records_rejected as f64);
            if let Some(lag) = status.known_lag() {
                add(JobMetric::Lag, lag as f64);
            }
            if let Some(bytes) = status.source.as_ref().and_then(|source| source.lag_bytes()) {
                add(JobMetric::SourceLagBytes, bytes as f64);
            }
        }
        self.jobs.record(now_ms(), values);
    }

    pub(crate) fn mark_viewed(&self) {
        self.last_viewed_ms.store(now_ms(), Ordering::Relaxed);
    }

    /// Returns the time since the last page view, or since startup.
    pub(crate) fn unviewed_ms(&self) -> i64 {
        now_ms() - self.last_viewed_ms.load(Ordering::Relaxed)
    }
}

/// Records written per second, derived from end offsets. Used when the brokers' metrics are
/// unavailable.
#[derive(Default)]
pub(crate) struct OffsetRate {
    last: Option<OffsetSample>,
    pub(crate) series: Series,
}

/// The end offsets of a set of partitions at one time.
#[derive(Clone, Copy)]
struct OffsetSample {
    at_ms: i64,
    partitions: usize,
    offset_sum: f64,
}

impl OffsetRate {
    /// Records the rate since the previous sample. `offset_sum` is the sum of the partitions' end
    /// offsets.
    pub(crate) fn sample(&mut self, at_ms: i64, partitions: usize, offset_sum: f64) {
        if let Some(last) = self.last {
            if at_ms < last.at_ms + SPACING_MIN_MS {
                return;
            }

            // The sums are comparable only for the same partitions.
            if partitions == last.partitions && offset_sum >= last.offset_sum {
                let per_second =
                    (offset_sum - last.offset_sum) * 1000.0 / (at_ms - last.at_ms) as f64;
                self.series.push(Point {
                    at_ms,
                    value: per_second,
                });
            }
        }
        self.last = Some(OffsetSample {
            at_ms,
            partitions,
            offset_sum,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_points_and_series() {
        let store = SeriesStore::new();
        (0..8000).for_each(|second| store.record(second * 1000, [(0, 1.0)]));
        assert_eq!(store.points(&0).len(), 900);
        store.record(8_000_000, (0..=SERIES_MAX).map(|key| (key, 1.0)));
        assert!(store.points(&SERIES_MAX).is_empty());
        store.record(8_000_000 + RETENTION_MS, [(SERIES_MAX, 1.0)]);
        assert_eq!(
            store.points(&SERIES_MAX).len(),
            1,
            "expired series make room"
        );
    }

    #[test]
    fn offset_rate_skips_changes_of_the_partition_set() {
        let mut rate = OffsetRate::default();
        for (at_ms, partitions, sum) in [
            (0, 1, 0.0),
            (5000, 1, 50.0),
            (10_000, 2, 900.0),
            (15_000, 2, 905.0),
        ] {
            rate.sample(at_ms, partitions, sum);
        }
        let expected = [(5000, 10.0), (15_000, 1.0)].map(|(at_ms, value)| Point { at_ms, value });
        assert_eq!(rate.series.points(), expected);
    }
}
