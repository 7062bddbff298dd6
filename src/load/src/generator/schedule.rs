//! The timing of the load generator: the send schedule of an *open loop*, which sends at a fixed
//! rate without waiting for responses, and the window in which requests are measured.

use crate::clock::SECOND_NS;

/// The schedule of an open loop: request `k` is due at `start + k / rate`, regardless of earlier
/// requests. Each thread sends every `step`-th request, starting at `first`.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The time at which request 0 is due.
    pub start_ns: u64,
    /// Requests per second over all threads.
    pub rate: u64,
    /// The number of this thread's first request.
    pub first: u64,
    /// The distance between this thread's requests.
    pub step: u64,
}

impl Schedule {
    /// Returns when this thread's request number `index` is due. Each time is computed from the
    /// start, so rounding errors do not accumulate and a late request does not delay later ones.
    pub fn due_ns(&self, index: u64) -> u64 {
        let number = u128::from(self.first) + u128::from(index) * u128::from(self.step);
        let offset_ns = number * u128::from(SECOND_NS) / u128::from(self.rate);
        self.start_ns + offset_ns as u64
    }

    /// Returns how many of this thread's requests are due before `time_ns`.
    fn count_before(&self, time_ns: u64) -> u64 {
        let elapsed_ns = u128::from(time_ns.saturating_sub(self.start_ns));
        let of_all_threads = (elapsed_ns * u128::from(self.rate)).div_ceil(SECOND_NS.into()) as u64;
        of_all_threads
            .saturating_sub(self.first)
            .div_ceil(self.step)
    }
}

/// The times at which the records of one batching producer are due. The producers take turns, and
/// each turn is a *burst* of records that are due together.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordSchedule {
    bursts: Schedule,
    burst: u64,
}

impl RecordSchedule {
    /// Returns the share of `producer` in a load of `rate` records per second.
    pub(super) fn new(start_ns: u64, rate: u64, burst: u64, producer: u64, producers: u64) -> Self {
        let bursts = Schedule {
            start_ns,
            rate,
            first: producer * burst,
            step: producers * burst,
        };
        Self { bursts, burst }
    }

    /// Returns when the producer's record number `record` is due.
    pub(super) fn due_ns(&self, record: u64) -> u64 {
        self.bursts.due_ns(record / self.burst)
    }

    /// Returns how many of the producer's records are due before `time_ns`.
    pub(super) fn count_before(&self, time_ns: u64) -> u64 {
        self.bursts.count_before(time_ns) * self.burst
    }
}

/// The measurement window. A request counts if its scheduled time is in `begin_ns..end_ns`.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// The end of the warm-up.
    pub begin_ns: u64,
    /// The time from which no request is due.
    pub end_ns: u64,
}

impl Window {
    /// Returns the window of a load that starts at `start_ns`.
    pub fn of(start_ns: u64, warm_up_ns: u64, duration_ns: u64) -> Self {
        let begin_ns = start_ns + warm_up_ns;
        Self {
            begin_ns,
            end_ns: begin_ns + duration_ns,
        }
    }

    /// Returns whether a time is in the window.
    pub fn has(&self, intended_ns: u64) -> bool {
        (self.begin_ns..self.end_ns).contains(&intended_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::histogram::LatencyHistogram;

    const MS: u64 = 1_000_000;

    /// Returns when a model server responds to a request that arrives at `ns`, given that it is
    /// busy until `busy`. The server handles one request at a time in 0.1 ms and stalls from 1 s to
    /// 1.05 s.
    fn responded(ns: u64, busy: u64) -> u64 {
        let begin = ns.max(busy);
        let done = begin + MS / 10;
        if (1000 * MS..1050 * MS).contains(&begin) {
            1050 * MS + MS / 10
        } else {
            done
        }
    }

    #[test]
    fn open_loop_schedule_exposes_stall_that_closed_loop_hides() {
        let schedule = Schedule {
            start_ns: 0,
            rate: 1000,
            first: 0,
            step: 1,
        };
        let mut open = LatencyHistogram::default();
        let mut exact = Vec::new();
        let mut busy = 0;
        for index in 0..2000 {
            let due = schedule.due_ns(index);
            busy = responded(due, busy);
            open.record(busy - due);
            exact.push(busy - due);
        }
        exact.sort_unstable();
        for (part, at) in [(0.99, 1979), (0.995, 1989), (0.999, 1997)] {
            let reported = open.ns(part) as f64;
            let truth = exact[at] as f64;
            assert!(
                (reported / truth - 1.0).abs() < 0.002,
                "{part}: got {reported}, expected {truth}"
            );
        }
        assert!(open.us(0.99) > 29_000.0 && open.us(0.9) < 1000.0);

        let mut closed = LatencyHistogram::default();
        let mut now = 0;
        while now < 2000 * MS {
            let done = responded(now, now);
            closed.record(done - now);
            now = done;
        }
        assert!(
            closed.us(0.9999) < 1000.0,
            "in a closed loop only one request sees the stall"
        );
        assert!(closed.max_us() > 49_000.0);
    }

    #[test]
    fn count_of_due_records_agrees_with_their_times() {
        for (rate, burst, producers) in [(1, 1, 4), (7, 1, 3), (4999, 16, 5), (3, 2, 1)] {
            for producer in 0..producers {
                let schedule = RecordSchedule::new(5, rate, burst, producer, producers);
                for time_ns in [0, 5, 6, 333_333_338, 333_333_339, 9 * SECOND_NS] {
                    let due = (0..).take_while(|record| schedule.due_ns(*record) < time_ns);
                    assert_eq!(schedule.count_before(time_ns), due.count() as u64);
                }
            }
        }
    }

    #[test]
    fn threads_share_schedule_without_gaps_or_duplicates() {
        let of = |first, step| Schedule {
            start_ns: 7,
            rate: 3,
            first,
            step,
        };
        let mut shared: Vec<u64> = (0..3)
            .flat_map(|first| (0..4).map(move |k| of(first, 3).due_ns(k)))
            .collect();
        shared.sort_unstable();
        let alone: Vec<u64> = (0..12).map(|k| of(0, 1).due_ns(k)).collect();
        assert_eq!(shared, alone);
        assert_eq!(
            alone[3] - alone[0],
            SECOND_NS,
            "rounding errors must not accumulate"
        );
    }
}
