//! Keeps the usual latency of an API, by stage, and decides what is far above it.
//!
//! A baseline is the sum of the histograms of the history's normal intervals, so it can be compared
//! at any percentile. Intervals that are far above it are left out. Otherwise a fault would become
//! the baseline by lasting long enough.
//!
//! The price is that a permanent change of the load is reported as a change for a day.

use std::time::{Duration, Instant};

use tailwater_shards::{PackedSnapshot, PercentileBucket, Snapshot};

/// A latency is far above another from this many times that value.
const FAR_ABOVE_FACTOR: u32 = 4;

/// The smallest difference that counts as far above, at percentiles up to the median.
const MEDIAN_INCREASE_MIN: Duration = Duration::from_millis(1);

/// The smallest difference that counts as far above at higher percentiles, which vary more.
const TAIL_INCREASE_MIN: Duration = Duration::from_millis(5);

/// A latency counts as slow from this value, whatever the baseline.
pub(crate) const SLOW_FROM: Duration = Duration::from_millis(10);

/// The fewest requests that make a baseline.
const REQUESTS_MIN: u64 = 20;

/// Latency that has been far above the baseline for this long becomes the new baseline.
const RAISED_MAX: Duration = Duration::from_hours(24);

const MEDIAN: f64 = 50.0;

/// The percentile that decides, besides the median, whether an interval is normal.
const TAIL: f64 = 99.0;

/// The usual latency of one API.
#[derive(Debug, Default)]
pub(crate) struct Baseline {
    requests: PackedSnapshot,
    /// The beginning of the current series of intervals that are far above the baseline.
    raised_since: Option<Instant>,
}

impl Baseline {
    /// Takes the requests of an interval that began at `began` into account.
    pub(crate) fn update(&mut self, interval: Snapshot, began: Instant) {
        let mut usual = self.requests.unpacked();

        if usual.count() >= REQUESTS_MIN && Increase::find(&interval, &usual, TAIL).is_some() {
            let raised_since = *self.raised_since.get_or_insert(began);
            if began < raised_since + RAISED_MAX {
                return;
            }
            usual = Snapshot::empty();
        }

        // Start again if the baseline itself was measured during a fault. The baseline must have
        // been slow, or a burst of cheap requests would replace it.
        if interval.count() >= REQUESTS_MIN
            && let Some(former) = Increase::at(&usual, &interval, MEDIAN)
            && latency_of(&former.current) >= SLOW_FROM
        {
            usual = Snapshot::empty();
        }

        usual.merge(&interval);
        self.requests = usual.packed();
        self.raised_since = None;
    }

    /// Returns the histograms, or `None` while they have too few requests.
    pub(crate) fn requests(&self) -> Option<Snapshot> {
        let requests = self.requests.unpacked();
        (requests.count() >= REQUESTS_MIN).then_some(requests)
    }

    /// Returns since when all intervals with requests have been far above the baseline.
    pub(crate) fn raised_since(&self) -> Option<Instant> {
        self.raised_since
    }
}

/// A percentile that is far above its baseline.
#[derive(Debug)]
pub(crate) struct Increase {
    pub(crate) percentile: f64,
    pub(crate) current: PercentileBucket,
    pub(crate) usual: PercentileBucket,
}

impl Increase {
    /// Returns the increase of `percentile`, or else of the median, if it is far above `usual`.
    pub(crate) fn find(requests: &Snapshot, usual: &Snapshot, percentile: f64) -> Option<Self> {
        Self::at(requests, usual, percentile).or_else(|| Self::at(requests, usual, MEDIAN))
    }

    fn at(requests: &Snapshot, usual: &Snapshot, percentile: f64) -> Option<Self> {
        let current = requests.at_percentile(percentile)?;
        let usual = usual.at_percentile(percentile)?;

        let increase_min = if percentile <= MEDIAN {
            MEDIAN_INCREASE_MIN
        } else {
            TAIL_INCREASE_MIN
        };
        let usual_latency = latency_of(&usual);
        let threshold = (usual_latency * FAR_ABOVE_FACTOR).max(usual_latency + increase_min);

        (latency_of(&current) >= threshold).then_some(Self {
            percentile,
            current,
            usual,
        })
    }
}

/// Returns the mean latency of a bucket's requests.
pub(crate) fn latency_of(bucket: &PercentileBucket) -> Duration {
    Duration::from_nanos(bucket.stages_ns.iter().sum())
}

#[cfg(test)]
mod tests {
    use tailwater_shards::Stage;

    use super::*;
    use crate::tests::requests_in;

    fn median_ms(baseline: &Baseline) -> Option<u128> {
        let median = baseline.requests()?.at_percentile(MEDIAN)?;
        Some(latency_of(&median).as_millis())
    }

    #[test]
    fn fault_becomes_the_baseline_only_after_a_day() {
        let start = Instant::now();
        let mut baseline = Baseline::default();
        baseline.update(requests_in(Stage::WalFsync, 1, 10), start);
        assert_eq!(median_ms(&baseline), None);
        baseline.update(requests_in(Stage::WalFsync, 1, 10), start);

        for hour in 1..=24 {
            let began = start + Duration::from_hours(hour);
            baseline.update(requests_in(Stage::WalFsync, 50, 1_000), began);
            assert_eq!(median_ms(&baseline), Some(1));
        }
        let first_raised = start + Duration::from_hours(1);
        assert_eq!(baseline.raised_since(), Some(first_raised));

        let next_day = first_raised + RAISED_MAX;
        baseline.update(requests_in(Stage::WalFsync, 50, 1_000), next_day);
        assert_eq!(median_ms(&baseline), Some(50));
        assert_eq!(baseline.raised_since(), None);
    }

    #[test]
    fn fault_in_the_tail_stays_out_of_the_baseline() {
        let mut baseline = Baseline::default();
        baseline.update(requests_in(Stage::WalFsync, 1, 100), Instant::now());

        let mut mixed = requests_in(Stage::WalFsync, 1, 950);
        mixed.merge(&requests_in(Stage::WalFsync, 50, 50));
        baseline.update(mixed, Instant::now());
        assert_eq!(baseline.requests().unwrap().count(), 100);
    }

    #[test]
    fn baseline_from_a_fault_at_startup_is_replaced() {
        let mut baseline = Baseline::default();
        baseline.update(requests_in(Stage::WalFsync, 50, 1_000), Instant::now());
        baseline.update(requests_in(Stage::WalFsync, 2, 100), Instant::now());
        assert_eq!(median_ms(&baseline), Some(2));

        baseline.update(requests_in(Stage::Validate, 0, 50), Instant::now());
        assert_eq!(median_ms(&baseline), Some(2), "this baseline is not slow");
    }
}
