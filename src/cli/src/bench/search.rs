//! Chooses the rates that `bench --max-p99` tries.
//!
//! The search multiplies or divides the rate by four until one rate has met the limit and another
//! has missed it, and then bisects the range between them. One stall of the host can spoil a run, so
//! a rate counts as missed only if it misses twice.

use tailwater_load::workload::RATE_MAX;

const STEP_FACTOR: u64 = 4;
/// The lowest rate that the search goes down to. Fewer records give no p99.
const RATE_MIN: u64 = 10;
/// The search ends when the lowest missed rate is at most this factor above the highest met rate.
const PRECISION: f64 = 1.1;

/// The state of a search. Rates are records per second.
pub(super) struct RateSearch {
    first: u64,
    highest_met: Option<u64>,
    lowest_missed: Option<u64>,
    /// Whether the next rate has already missed the limit once.
    is_second_try: bool,
}

impl RateSearch {
    pub(super) fn new(first: u64) -> Self {
        Self {
            first,
            highest_met: None,
            lowest_missed: None,
            is_second_try: false,
        }
    }

    /// Returns the rate to try next, or `None` at the end.
    pub(super) fn next_rate(&self) -> Option<u64> {
        match (self.highest_met, self.lowest_missed) {
            (None, None) => Some(self.first),
            (Some(met), None) => (met < RATE_MAX).then(|| (met * STEP_FACTOR).min(RATE_MAX)),
            (None, Some(missed)) => {
                (missed > RATE_MIN).then(|| (missed / STEP_FACTOR).max(RATE_MIN))
            }
            (Some(met), Some(missed)) => {
                let middle = (met * missed).isqrt();
                (missed as f64 > PRECISION * met as f64 && middle > met).then_some(middle)
            }
        }
    }

    /// Records the outcome for the rate that [`RateSearch::next_rate`] returned.
    pub(super) fn record(&mut self, rate: u64, is_met: bool) {
        let was_second_try = std::mem::take(&mut self.is_second_try);
        if is_met {
            self.highest_met = Some(rate);
        } else if was_second_try {
            self.lowest_missed = Some(rate);
        } else {
            self.is_second_try = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn highest_rate(first: u64, capacity: u64) -> Option<u64> {
        let mut search = RateSearch::new(first);
        for _ in 0..40 {
            let Some(rate) = search.next_rate() else {
                return search.highest_met;
            };
            search.record(rate, rate <= capacity);
        }
        panic!("the search from {first} for {capacity} does not end");
    }

    #[test]
    fn finds_the_capacity_within_a_tenth_from_either_side() {
        for first in [1, 500, RATE_MAX] {
            for capacity in [12, 499, 500, 77_000, RATE_MAX] {
                let found = highest_rate(first, capacity).unwrap();
                assert!(found <= capacity && found as f64 * 1.1 >= capacity as f64);
            }
        }
    }

    #[test]
    fn one_spoiled_run_does_not_end_the_ascent() {
        let mut search = RateSearch::new(1_000);
        search.record(1_000, false);
        assert_eq!(search.next_rate(), Some(1_000));
        search.record(1_000, true);
        assert_eq!(search.next_rate(), Some(4_000));
    }

    #[test]
    fn ends_without_a_rate_if_none_meets_the_limit() {
        assert_eq!(highest_rate(500, 0), None);
    }
}
