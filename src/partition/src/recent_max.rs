//! The maximum of recent durations, in constant space.
//!
//! A node uses it to adapt its timeouts to recent stalls, pauses and large batches.
//! Only two samples are kept: the largest, and the largest since then. For example, after 900 ms at
//! second 0 and 200 ms at second 10, the maximum is 900 ms until second 30, then 200 ms until
//! second 40, and then zero.

use std::time::Duration;

/// A sample counts for at least this long, and at most twice as long.
const HISTORY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    value: Duration,
    expires_at: Duration,
}

/// The largest of the recent samples.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentMax {
    largest: Sample,
    /// The maximum of the samples after `largest`, which replaces it when it expires.
    later: Sample,
}

impl RecentMax {
    /// Adds a sample.
    #[must_use]
    pub fn with(mut self, value: Duration, now: Duration) -> Self {
        if self.largest.expires_at <= now {
            self.largest = std::mem::take(&mut self.later);
        }

        let expires_at = now + HISTORY;
        if value >= self.max_at(now) {
            self.largest = Sample { value, expires_at };
            self.later = Sample::default();
        } else {
            let value = value.max(self.later.value);
            self.later = Sample { value, expires_at };
        }
        self
    }

    /// Returns the largest sample that has not expired, or zero.
    pub fn max_at(&self, now: Duration) -> Duration {
        if now < self.largest.expires_at {
            self.largest.value
        } else if now < self.later.expires_at {
            self.later.value
        } else {
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smaller_samples_do_not_renew_a_larger_one() {
        let s = Duration::from_secs;
        let max = RecentMax::default().with(s(9), s(0)).with(s(2), s(20));
        assert_eq!([29, 30, 50].map(|at| max.max_at(s(at))), [s(9), s(2), s(0)]);
        let max = max.with(s(1), s(40));
        assert_eq!([49, 50, 70].map(|at| max.max_at(s(at))), [s(2), s(1), s(0)]);
    }
}
