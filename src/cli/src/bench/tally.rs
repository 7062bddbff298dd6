//! The counts and latencies that the threads of `tailwater bench` collect.
//!
//! All producers share one [`Tally`], and all consumers another. A record is *due* at the time at
//! which it should be sent, and *completes* when it is acknowledged or consumed. Only the *window*,
//! the time after the warm-up, is measured. Times are nanoseconds since the start of the warm-up.

use std::collections::BTreeMap;
use std::ops::Range;

use hdrhistogram::Histogram;

/// The highest latency that is recorded exactly: one hour.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;
/// Latencies are accurate to 0.1%.
const SIGNIFICANT_DIGITS: u8 = 3;
/// The number of different error messages that are kept. Further errors are only counted.
const MESSAGES_MAX: usize = 5;

/// The results of the producers, or of the consumers.
#[derive(Debug, Clone)]
pub(super) struct Tally {
    /// The measured time, which follows the warm-up.
    window: Range<u64>,
    /// The latency of each completed record that was due in the window, however late it completed.
    pub(super) latencies: Histogram<u64>,
    /// The records that completed in the window, whenever they were due. This gives the throughput.
    pub(super) completed_in_window: u64,
    /// The records that were due in the window and have been passed to a producer.
    pub(super) sent: u64,
    /// The records that were due in the window and failed or, for consumers, the failed fetches.
    pub(super) errors: u64,
    /// The errors by message.
    pub(super) messages: BTreeMap<String, u64>,
}

impl Tally {
    pub(super) fn new(window: Range<u64>) -> Self {
        let latencies = Histogram::new_with_bounds(1, LATENCY_NS_MAX, SIGNIFICANT_DIGITS);
        Self {
            window,
            latencies: latencies.expect("the bounds are in order"),
            completed_in_window: 0,
            sent: 0,
            errors: 0,
            messages: BTreeMap::new(),
        }
    }

    /// Returns how many of these due times are in the window.
    pub(super) fn measured(&self, due_ns: &[u64]) -> u64 {
        due_ns.iter().filter(|ns| self.window.contains(ns)).count() as u64
    }

    /// Counts records that completed at `now_ns`. Latency starts when a record was due, not when it
    /// was sent, so the time that it waited behind a slow request is included.
    pub(super) fn complete(&mut self, due_ns: &[u64], now_ns: u64) {
        if self.window.contains(&now_ns) {
            self.completed_in_window += due_ns.len() as u64;
        }
        for due_ns in due_ns.iter().filter(|ns| self.window.contains(ns)) {
            self.latencies
                .saturating_record(now_ns.saturating_sub(*due_ns));
        }
    }

    /// Counts `count` errors with this message.
    pub(super) fn fail(&mut self, count: u64, message: String) {
        self.errors += count;
        if count > 0 && (self.messages.len() < MESSAGES_MAX || self.messages.contains_key(&message))
        {
            *self.messages.entry(message).or_default() += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_counts_by_due_time_and_throughput_by_completion() {
        let mut tally = Tally::new(100..200);
        tally.complete(&[10], 20);
        tally.complete(&[80, 90, 110], 120);
        tally.complete(&[190], 900);
        assert_eq!(tally.completed_in_window, 3);
        let latencies = &tally.latencies;
        assert_eq!(
            (latencies.len(), latencies.min(), latencies.max()),
            (2, 10, 710)
        );
    }

    #[test]
    fn counts_all_errors_but_keeps_few_messages() {
        let mut tally = Tally::new(0..1);
        (0..100).for_each(|number| tally.fail(2, format!("error {number}")));
        assert_eq!((tally.errors, tally.messages.len()), (200, MESSAGES_MAX));
    }
}
