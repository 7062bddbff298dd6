//! Replication throttles (KIP-73).
//!
//! The leader side and the follower side each have a token bucket. The rates apply to the whole
//! broker, so shard 0 keeps the buckets, and every shard calls [`charge`] after it has transferred
//! throttled records.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::config::BrokerSettings;
use tailwater_shards::{Instant, ShardId, now};

use crate::broker::{Broker, BrokerShard};
use crate::cross_shard::CallKind;

/// The longest wait before a throttle is checked again, so that a new rate takes effect soon.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// The shortest wait before a throttle is checked again.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// The time for which unused allowance accumulates. It makes up for the time that a fetch takes.
const BURST: Duration = Duration::from_millis(100);

/// The direction of throttled replication traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleSide {
    /// Records that this broker sends as a leader.
    Leader,
    /// Records that this broker fetches as a follower.
    Follower,
}

impl ThrottleSide {
    /// Returns the rate that all throttled replicas share. That is Kafka's
    /// `*.replication.throttled.rate` if it is set, and otherwise the rate of the balancer, which
    /// moves replicas between brokers automatically.
    pub fn bytes_per_s(self, settings: &BrokerSettings) -> Option<u64> {
        let own = match self {
            Self::Leader => settings.replica_fetch.leader_bytes_per_s,
            Self::Follower => settings.replica_fetch.follower_bytes_per_s,
        };
        own.or(settings.balancer.throttle())
    }
}

/// The token buckets of both sides, indexed by [`ThrottleSide`].
#[derive(Default)]
pub(super) struct Throttles([TokenBucket; 2]);

/// A token bucket that can be overdrawn, because the size of a response is known only afterwards.
#[derive(Default)]
struct TokenBucket {
    /// The bytes charged beyond the allowance. Negative while allowance is unused.
    excess_bytes: Cell<f64>,
    updated: Cell<Option<Instant>>,
}

impl TokenBucket {
    /// Charges `bytes`, and returns how long to wait before checking again, or `None` if more may
    /// be sent.
    fn charge(&self, bytes: usize, bytes_per_s: u64, now: Instant) -> Option<Duration> {
        let rate = bytes_per_s.max(1) as f64;
        let updated = self.updated.replace(Some(now)).unwrap_or(now);
        let elapsed = now - updated;

        // The excess drains at the rate, and unused allowance accumulates up to one burst.
        let drained = self.excess_bytes.get() - rate * elapsed.as_secs_f64();
        let burst_bytes = rate * BURST.as_secs_f64();
        let excess = drained.max(-burst_bytes) + bytes as f64;
        self.excess_bytes.set(excess);

        if excess <= 0.0 {
            return None;
        }
        let wait_s = (excess / rate).clamp(WAIT_MIN.as_secs_f64(), WAIT_MAX.as_secs_f64());
        Some(Duration::from_secs_f64(wait_s))
    }
}

impl Broker {
    /// Charges `bytes` of throttled replication. Returns `None` if more may be transferred now, and
    /// otherwise how long to wait before asking again with zero bytes.
    pub async fn charge_replication(&self, side: ThrottleSide, bytes: usize) -> Option<Duration> {
        charge(&self.inner, side, bytes).await
    }
}

/// See [`Broker::charge_replication`]. Also returns `None` if no rate is set or shard 0 has
/// stopped.
pub(super) async fn charge(
    broker: &Rc<BrokerShard>,
    side: ThrottleSide,
    bytes: usize,
) -> Option<Duration> {
    let bytes_per_s = side.bytes_per_s(&broker.settings())?;
    let charge = async move |broker: &Rc<BrokerShard>| {
        broker.fetches.throttles.0[side as usize].charge(bytes, bytes_per_s, now())
    };
    let charged = broker.invoke_on(ShardId(0), CallKind::Internal, charge);
    charged.await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    #[test]
    fn excess_drains_at_the_current_rate() {
        let bucket = TokenBucket::default();
        assert_eq!(bucket.charge(10_000, 1000, at(0)), Some(WAIT_MAX));
        assert_eq!(bucket.charge(0, 1000, at(5000)), Some(WAIT_MAX));
        assert_eq!(bucket.charge(0, 1_000_000, at(5010)), None);
    }

    #[test]
    fn idle_time_allows_only_a_short_burst() {
        let bucket = TokenBucket::default();
        bucket.charge(0, 1000, at(0));
        assert_eq!(bucket.charge(99, 1000, at(60_000)), None);
        assert!(bucket.charge(2, 1000, at(60_000)).is_some());
    }
}
