//! Computes when each record of `tailwater bench` is *due*, which is the time at which it should be
//! sent.
//!
//! The times are fixed in advance and do not depend on the broker's responses (an *open loop*). At
//! 1,000 records per second with two producers, producer 0 has the records at 0, 2, 4 ms and so on,
//! and producer 1 those at 1, 3, 5 ms. Times are nanoseconds since the start of the warm-up.

use std::ops::Range;

const SECOND_NS: u128 = 1_000_000_000;

/// One producer's part of an open loop: record `k` of the load is due at `k / rate`, regardless of
/// earlier records, and the producers take turns.
#[derive(Debug, Clone)]
pub(super) struct Schedule {
    /// Records per second over all producers.
    rate: u64,
    producers: u64,
    /// The number within the load of this producer's next record.
    next: u64,
}

impl Schedule {
    pub(super) fn new(rate: u64, producer: u32, producers: u32) -> Self {
        Self {
            rate,
            producers: producers.into(),
            next: producer.into(),
        }
    }

    /// Returns when the next record is due. Each time is computed from the start, so a late record
    /// does not delay the following records.
    pub(super) fn next_due_ns(&self) -> u64 {
        (u128::from(self.next) * SECOND_NS / u128::from(self.rate)) as u64
    }

    /// Removes at most `limit` records that are due before `before_ns`, and returns their due
    /// times.
    pub(super) fn take_due(&mut self, before_ns: u64, limit: usize) -> Vec<u64> {
        let mut due = Vec::new();
        while due.len() < limit && self.next_due_ns() < before_ns {
            due.push(self.next_due_ns());
            self.next += self.producers;
        }
        due
    }
}

/// Returns how many records of all producers are due in `window`.
pub(super) fn records_due(rate: u64, window: &Range<u64>) -> u64 {
    let before = |ns: u64| (u128::from(ns) * u128::from(rate)).div_ceil(SECOND_NS) as u64;
    before(window.end) - before(window.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_fall_due_during_a_stall_keep_their_times() {
        let mut schedule = Schedule::new(1000, 1, 2);
        assert_eq!(schedule.take_due(1_000_001, 10), [1_000_000]);
        assert_eq!(schedule.take_due(8_000_000, 2), [3_000_000, 5_000_000]);
        assert_eq!(schedule.take_due(8_000_000, 2), [7_000_000]);
        assert_eq!(schedule.next_due_ns(), 9_000_000);
    }

    #[test]
    fn producers_together_send_exactly_the_records_due() {
        let window = 333_333_333..2_100_000_000;
        for (rate, producers) in [(1, 4), (3, 1), (7, 3), (4999, 100)] {
            let due = (0..producers).flat_map(|producer| {
                Schedule::new(rate, producer, producers).take_due(window.end, usize::MAX)
            });
            let measured = due.filter(|ns| window.contains(ns)).count();
            assert_eq!(measured as u64, records_due(rate, &window), "{rate}/s");
        }
    }
}
