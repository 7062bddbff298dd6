//! Tracks the remaining latency error budget over the last hour.
//!
//! The *budget* allows one acknowledgement in 1,000 to be *late*, that is, slower than
//! `--latency-target`. For example, 100,000 acknowledgements allow 100 late ones. If 25 were late,
//! 0.75 of the budget remains.
//!
//! The admin thread calls [`ErrorBudget::remaining`] every second with the totals since startup.
//! The totals are sampled once a minute, and at most [`MINUTES`] samples are kept.

use std::collections::VecDeque;
use std::time::Duration;

use tailwater_shards::AckCounts;

/// Length of the sliding window, in minutes.
const MINUTES: usize = 60;

const MINUTE: Duration = Duration::from_secs(60);

/// One acknowledgement in this many may be late.
const ONE_IN: f64 = 1000.0;

/// A sliding window of acknowledgement totals.
#[derive(Debug, Default)]
pub(crate) struct ErrorBudget {
    /// The time of each sample, relative to the first, and the totals at that time.
    samples: VecDeque<(Duration, AckCounts)>,
}

impl ErrorBudget {
    /// Returns the unspent fraction of the budget, given the totals `now` at time `at`. Negative if
    /// overspent.
    pub(crate) fn remaining(&mut self, at: Duration, now: AckCounts) -> f64 {
        // Keep one sample for each minute of the window.
        let last = self.samples.back().map(|(then, _)| *then);
        if last.is_none_or(|then| at >= then + MINUTE) {
            self.samples.push_back((at, now));
        }
        while self.samples.len() > MINUTES {
            self.samples.pop_front();
        }

        // Compare the late acknowledgements since the oldest sample with the number that is
        // allowed.
        let then = self.samples.front().map_or(now, |(_, sums)| *sums);
        let all = now.all - then.all;
        let late = now.late - then.late;
        match all {
            0 => 1.0,
            all => 1.0 - late as f64 * ONE_IN / all as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(all: u64, late: u64) -> AckCounts {
        AckCounts { all, late }
    }

    #[test]
    fn late_acks_spend_budget_which_recovers_after_an_hour() {
        let mut budget = ErrorBudget::default();
        let minute = |count: u32| MINUTE * count;
        assert_eq!(
            budget.remaining(minute(0), sums(0, 0)),
            1.0,
            "no requests yet"
        );
        assert_eq!(budget.remaining(minute(1), sums(10_000, 0)), 1.0);
        assert_eq!(budget.remaining(minute(2), sums(20_000, 5)), 0.75);
        assert_eq!(budget.remaining(minute(3), sums(20_000, 40)), -1.0);
        for past in 4..62 {
            let all = 20_000 + u64::from(past) * 1000;
            assert!(
                budget.remaining(minute(past), sums(all, 40)) < 1.0,
                "{past}"
            );
        }
        assert_eq!(budget.remaining(minute(63), sums(90_000, 40)), 1.0);
        assert_eq!(budget.samples.len(), MINUTES);
    }
}
