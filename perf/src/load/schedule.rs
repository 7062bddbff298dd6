//! The timing of the load generator: the send schedule of an *open loop*, which sends at a fixed
//! rate without waiting for responses, and the window in which requests are measured.

use crate::clock::SECOND_NS;

/// The schedule of an open loop: request `k` is due at `start + k / rate`, regardless of earlier
/// requests. Each thread sends every `step`-th request, starting at `first`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    pub(crate) start_ns: u64,
    /// Requests per second over all threads.
    pub(crate) rate: u64,
    pub(crate) first: u64,
    pub(crate) step: u64,
}

impl Schedule {
    /// Returns when this thread's request number `index` is due. Each time is computed from the
    /// start, so rounding errors do not accumulate and a late request does not delay later ones.
    pub(crate) fn due_ns(&self, index: u64) -> u64 {
        self.start_ns + (self.first + index * self.step) * SECOND_NS / self.rate
    }
}

/// The measurement window. A request counts if its scheduled time is in `begin_ns..end_ns`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) begin_ns: u64,
    pub(crate) end_ns: u64,
}

impl Window {
    /// Returns the window of a load that starts at `start_ns`.
    pub(crate) fn of(start_ns: u64, warm_up_ns: u64, duration_ns: u64) -> Self {
        let begin_ns = start_ns + warm_up_ns;
        Self {
            begin_ns,
            end_ns: begin_ns + duration_ns,
        }
    }

    pub(crate) fn has(&self, intended_ns: u64) -> bool {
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
