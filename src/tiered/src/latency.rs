//! The observed latency of the store, from which hedging delays and timeouts are derived.
//!
//! Object stores answer most requests quickly, and a few very slowly or never. Sending such a
//! request again usually gets a quick response, because it takes another connection to another
//! server. A *hedge* is such a duplicate, sent while the original is still in flight (Dean and
//! Barroso, "The Tail at Scale", 2013). The first response counts.
//!
//! For example, puts of 100 kB take about 60 ms:
//!
//! ```text
//!   0 ms      the put is sent
//!   120 ms    no response: a hedge is sent
//!   360 ms    no response: a second hedge is sent
//!   5 s       no response: all three time out, and the next put of that size gets 10 s
//! ```
//!
//! Latency is estimated as TCP estimates round trips (RFC 6298), separately for each
//! [`RequestClass`]. Hedges are limited to a tenth of all requests, so they add little load to a
//! store that is slow for everybody. This module has no clock and does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_shards::Counter;

/// The size up to which a request's latency hardly depends on its size.
const SMALL_REQUEST_BYTES: u64 = 256 << 10;

/// The hedging delay of a class that has had no response yet.
const FIRST_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The shortest hedging delay. A shorter wait would save less than it costs in requests.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(100);
/// The timeout as a multiple of the hedging delay.
const TIMEOUT_HEDGE_DELAYS: u32 = 8;
/// The shortest timeout, which leaves time to open a connection or to renew credentials.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// The number of requests that earn one hedge.
const REQUESTS_PER_HEDGE: u32 = 10;
/// The most hedges that can be saved up.
const SAVED_HEDGES_MAX: u32 = 10;

/// An operation of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Get,
    Put,
    List,
    Delete,
}

/// Requests that should take about the same time: one operation, with sizes within a factor of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestClass {
    operation: Operation,
    size_log2: u32,
}

impl RequestClass {
    /// Returns the class of a request that sends `bytes`, or asks for at most that many.
    pub(crate) fn new(operation: Operation, bytes: u64) -> Self {
        Self {
            operation,
            size_log2: bytes.max(SMALL_REQUEST_BYTES).ilog2(),
        }
    }

    /// Returns the counter of the class's requests.
    pub(crate) fn counter(self) -> Counter {
        match self.operation {
            Operation::Get => Counter::RemoteGetRequests,
            Operation::Put => Counter::RemotePutRequests,
            Operation::List => Counter::RemoteListRequests,
            Operation::Delete => Counter::RemoteDeleteRequests,
        }
    }
}

/// The waits of one attempt of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Patience {
    /// The time without a response after which a hedge is due.
    pub(crate) hedge_delay: Duration,
    /// The time without a response after which the attempt and its hedges are abandoned.
    pub(crate) timeout: Duration,
}

/// What has been observed of one class.
#[derive(Clone, Copy, Default)]
struct ClassLatency {
    /// The smoothed latency, or `None` before the first response.
    mean: Option<Duration>,
    /// The smoothed deviation from `mean`.
    deviation: Duration,
    /// The longest timeout that has expired since the last response.
    expired_timeout: Duration,
}

/// The latency estimates and the hedging budget of one client.
#[derive(Default)]
pub(crate) struct LatencyModel {
    classes: BTreeMap<RequestClass, ClassLatency>,
    /// The number of requests that must still be sent to pay for earlier hedges.
    hedge_debt: u32,
}

impl LatencyModel {
    /// Counts a new attempt towards the hedging budget, and returns its waits. `expired_timeout` is
    /// the timeout of the same request's previous attempt if that expired, and otherwise zero.
    pub(crate) fn begin_attempt(
        &mut self,
        class: RequestClass,
        expired_timeout: Duration,
    ) -> Patience {
        self.hedge_debt = self.hedge_debt.saturating_sub(1);

        let latency = self.classes.get(&class).copied().unwrap_or_default();
        let hedge_delay = match latency.mean {
            Some(mean) => (mean + mean.max(4 * latency.deviation)).max(HEDGE_DELAY_MIN),
            None => FIRST_HEDGE_DELAY,
        };
        let timeout = (TIMEOUT_HEDGE_DELAYS * hedge_delay).max(TIMEOUT_MIN);

        // Wait twice as long after each timeout, and send no hedge before the old timeout. The link
        // may have become slow, and a request must then still be able to complete.
        let expired_timeout = expired_timeout.max(latency.expired_timeout);
        Patience {
            hedge_delay: hedge_delay.max(expired_timeout),
            timeout: timeout.max(2 * expired_timeout),
        }
    }

    /// Takes a hedge from the budget. Returns false if the budget has none.
    pub(crate) fn take_hedge(&mut self) -> bool {
        let debt = self.hedge_debt + REQUESTS_PER_HEDGE;
        if debt > SAVED_HEDGES_MAX * REQUESTS_PER_HEDGE {
            return false;
        }
        self.hedge_debt = debt;
        true
    }

    /// Records a response that came `elapsed` after its own request or hedge was sent.
    pub(crate) fn record_response(&mut self, class: RequestClass, elapsed: Duration) {
        let latency = self.classes.entry(class).or_default();
        latency.expired_timeout = Duration::ZERO;

        // The weights are those of RFC 6298, section 2.
        match latency.mean {
            Some(mean) => {
                latency.deviation = (3 * latency.deviation + mean.abs_diff(elapsed)) / 4;
                latency.mean = Some((7 * mean + elapsed) / 8);
            }
            None => {
                latency.deviation = elapsed / 2;
                latency.mean = Some(elapsed);
            }
        }
    }

    /// Records that an attempt had no response within `timeout`.
    pub(crate) fn record_timeout(&mut self, class: RequestClass, timeout: Duration) {
        let latency = self.classes.entry(class).or_default();
        latency.expired_timeout = latency.expired_timeout.max(timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn put(bytes: u64) -> RequestClass {
        RequestClass::new(Operation::Put, bytes)
    }

    fn observe(model: &mut LatencyModel, class: RequestClass, elapsed: Duration) {
        for _ in 0..50 {
            model.record_response(class, elapsed);
        }
    }

    #[test]
    fn waits_follow_the_latency_of_requests_of_the_same_size() {
        let mut model = LatencyModel::default();
        observe(&mut model, put(100_000), ms(60));
        observe(&mut model, put(16 << 20), ms(2_000));

        let small = model.begin_attempt(put(1_000), Duration::ZERO);
        assert_eq!((small.hedge_delay, small.timeout), (ms(120), ms(5_000)));
        let large = model.begin_attempt(put(17 << 20), Duration::ZERO);
        assert_eq!((large.hedge_delay, large.timeout), (ms(4_000), ms(32_000)));
    }

    #[test]
    fn concurrent_timeouts_double_the_timeout_once_until_a_response_comes() {
        let mut model = LatencyModel::default();
        observe(&mut model, put(0), ms(60));
        for _ in 0..8 {
            model.record_timeout(put(0), ms(5_000));
        }
        let patience = model.begin_attempt(put(0), Duration::ZERO);
        assert_eq!(patience.timeout, ms(10_000));

        // Another request's response does not shorten the retry of a request that has timed out.
        model.record_response(put(0), ms(60));
        assert_eq!(model.begin_attempt(put(0), ms(0)).timeout, ms(5_000));
        assert_eq!(model.begin_attempt(put(0), ms(10_000)).timeout, ms(20_000));
    }

    #[test]
    fn hedges_are_limited_to_a_tenth_of_the_requests() {
        let mut model = LatencyModel::default();
        let mut hedges = 0;
        for _ in 0..1_000 {
            model.begin_attempt(put(0), Duration::ZERO);
            hedges += u32::from(model.take_hedge());
        }
        assert!((100..=100 + SAVED_HEDGES_MAX).contains(&hedges), "{hedges}");
    }
}
