//! Quota usage, accounted across all *shards*, the broker's per-core threads.
//!
//! Each quota entity, such as a user or client ID, has one [`Bucket`] per quota. A bucket is an
//! atomic counter that all shards update, so a client gains no extra quota by connecting to several
//! shards. The cost is one compare-and-swap per request, and only for clients that have a quota.
//!
//! A bucket stores usage as time. At a quota of 1 MB/s, a request of 3 MB adds 3 s of *debt*, which
//! shrinks as the clock advances. The client is throttled by the part of the debt that exceeds the
//! quota window: with a window of 1 s, by 2 s.
//!
//! For metrics, a bucket also counts its [`Consumption`], which [`Buckets::take_consumption`]
//! collects.
//!
//! Dividing a quota between the shards instead would over-throttle a client that uses only one of
//! them.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::quota_table::{Entity, QuotaKey};

/// The bucket count at which unused buckets are evicted, unless they are in debt (have usage not
/// yet paid off at the quota's rate).
const STALE_MAX: usize = 1024;
/// The bucket count at which all unused buckets are evicted, even those with usage not yet paid
/// off.
const IN_DEBT_MAX: usize = 100_000;

/// The cap on a cost or debt in nanoseconds: 31 years, far from overflowing the clock.
const COST_NS_MAX: f64 = 1e18;

/// How much of a quota has been used, and the throttling that this has caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumption {
    /// Bytes, nanoseconds of CPU time or partitions, depending on the quota.
    pub used: u64,
    /// The sum of the throttle times in microseconds.
    pub throttle_us: u64,
}

impl AddAssign for Consumption {
    fn add_assign(&mut self, other: Self) {
        self.used = self.used.saturating_add(other.used);
        self.throttle_us = self.throttle_us.saturating_add(other.throttle_us);
    }
}

/// One entity's consumption of one quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntityConsumption {
    /// The quota.
    pub key: QuotaKey,
    /// The user, client ID or both whose connections share the quota.
    pub entity: Entity,
    /// The consumption.
    pub consumption: Consumption,
}

/// All consumption since the previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumptionReport {
    /// The consumption of each entity that has a bucket, even if it is zero.
    pub entities: Vec<EntityConsumption>,
    /// The consumption of the buckets that have been evicted meanwhile, by quota.
    pub evicted: BTreeMap<QuotaKey, Consumption>,
}

/// A token bucket that tracks one entity's usage of one quota.
#[derive(Debug, Default)]
pub struct Bucket {
    /// The time at which all recorded usage is paid off at the quota's rate, in nanoseconds of the
    /// monotonic clock.
    paid_at_ns: AtomicU64,
    /// The fields of the [`Consumption`] that has not been reported yet.
    used: AtomicU64,
    throttle_us: AtomicU64,
}

impl Bucket {
    /// Counts a request for the metrics. `used` is in the unit of [`Consumption::used`], and
    /// `throttle` is the time for which this quota throttles the client.
    #[inline]
    pub fn count(&self, used: u64, throttle: Duration) {
        self.used.fetch_add(used, Ordering::Relaxed);
        if !throttle.is_zero() {
            let throttle_us = u64::try_from(throttle.as_micros()).unwrap_or(u64::MAX);
            self.throttle_us.fetch_add(throttle_us, Ordering::Relaxed);
        }
    }

    fn take_consumption(&self) -> Consumption {
        Consumption {
            used: self.used.swap(0, Ordering::Relaxed),
            throttle_us: self.throttle_us.swap(0, Ordering::Relaxed),
        }
    }

    fn is_in_debt(&self, now_ns: u64) -> bool {
        self.paid_at_ns.load(Ordering::Relaxed) > now_ns
    }

    /// Records `used` units against a quota of `rate` units per second. Returns the throttle time:
    /// as in Kafka, the usage beyond the window's allowance divided by the rate.
    pub fn take(&self, used: f64, rate: f64, window: Duration, now_ns: u64) -> Duration {
        let cost_ns = (used / rate * 1e9).clamp(0.0, COST_NS_MAX) as u64;
        let window_ns = u64::try_from(window.as_nanos()).unwrap_or(u64::MAX);

        // Add the cost to the debt. Starting no earlier than now keeps an idle client from saving
        // up credit.
        let add_cost = |paid_at_ns: u64| paid_at_ns.max(now_ns).saturating_add(cost_ns);
        let updated =
            self.paid_at_ns
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |paid_at_ns| {
                    Some(add_cost(paid_at_ns))
                });

        // `try_update` returns the previous value, so compute the stored value again.
        let (Ok(previous_ns) | Err(previous_ns)) = updated;
        let debt_ns = add_cost(previous_ns).saturating_sub(now_ns);
        Duration::from_nanos(debt_ns.saturating_sub(window_ns))
    }

    /// Multiplies the time needed to pay off the recorded usage by `factor`.
    fn rescale(&self, factor: f64, now_ns: u64) {
        let rescale = |paid_at: u64| {
            let debt = paid_at.checked_sub(now_ns).filter(|debt| *debt > 0)? as f64 * factor;
            Some(now_ns.saturating_add(debt.min(COST_NS_MAX) as u64))
        };
        let order = Ordering::Relaxed;
        let _had_debt = self.paid_at_ns.try_update(order, order, rescale);
    }

    /// Returns the remaining throttle time, without recording any usage.
    pub fn wait(&self, window: Duration, now_ns: u64) -> Duration {
        let window = u64::try_from(window.as_nanos()).unwrap_or(u64::MAX);
        let debt = self
            .paid_at_ns
            .load(Ordering::Relaxed)
            .saturating_sub(now_ns);
        Duration::from_nanos(debt.saturating_sub(window))
    }
}

/// The buckets of all active entities. Shared by all shards, and accessed only when a client
/// connects, a quota changes or metrics are collected.
#[derive(Debug, Default)]
pub struct Buckets(Mutex<BucketTable>);

#[derive(Debug, Default)]
struct BucketTable {
    entries: BTreeMap<(QuotaKey, Entity), BucketEntry>,
    /// The consumption that evicted buckets had not reported yet.
    evicted: BTreeMap<QuotaKey, Consumption>,
}

impl BucketTable {
    /// Evicts the buckets for which `is_kept` is false.
    fn retain(&mut self, is_kept: impl Fn(&BucketEntry) -> bool) {
        self.entries.retain(|(key, _), entry| {
            if is_kept(entry) {
                return true;
            }
            *self.evicted.entry(*key).or_default() += entry.bucket.take_consumption();
            false
        });
    }
}

#[derive(Debug)]
struct BucketEntry {
    bucket: Arc<Bucket>,
    /// The quota rate that was used to convert the bucket's recorded usage into time.
    rate: f64,
}

impl Buckets {
    /// Returns the entity's shared token bucket. The bucket is kept until its debt (recorded usage)
    /// is paid off, so reconnecting does not reset a client's throttling. If `rate` has changed
    /// since the last call, the debt is rescaled to the new rate, as in Kafka.
    pub fn of(&self, key: QuotaKey, entity: &Entity, rate: f64, now_ns: u64) -> Arc<Bucket> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(kept) = all.entries.get_mut(&(key, entity.clone())) {
            if kept.rate != rate {
                kept.bucket.rescale(kept.rate / rate, now_ns);
                kept.rate = rate;
            }
            return Arc::clone(&kept.bucket);
        }

        // Make room for a new bucket. A bucket is in use while a connection holds a reference to
        // it.
        if all.entries.len() >= STALE_MAX {
            let is_used = |kept: &BucketEntry| Arc::strong_count(&kept.bucket) > 1;
            all.retain(|kept| is_used(kept) || kept.bucket.is_in_debt(now_ns));
            if all.entries.len() >= IN_DEBT_MAX {
                all.retain(is_used);
            }
        }

        let bucket = Arc::default();
        let kept = all
            .entries
            .entry((key, entity.clone()))
            .or_insert(BucketEntry { bucket, rate });
        Arc::clone(&kept.bucket)
    }

    /// Returns the consumption since the previous call.
    pub fn take_consumption(&self) -> ConsumptionReport {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entities = all
            .entries
            .iter()
            .map(|((key, entity), entry)| EntityConsumption {
                key: *key,
                entity: entity.clone(),
                consumption: entry.bucket.take_consumption(),
            });
        ConsumptionReport {
            entities: entities.collect(),
            evicted: std::mem::take(&mut all.evicted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(10);
    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn throttles_only_usage_beyond_burst_window() {
        let bucket = Bucket::default();
        let take = |used, now| bucket.take(used, 100.0, WINDOW, now);
        assert_eq!(take(1000.0, 0), Duration::ZERO);
        assert_eq!(take(500.0, 0), Duration::from_secs(5));
        assert_eq!(bucket.wait(WINDOW, 2 * SECOND), Duration::from_secs(3));
        // A client that stays within the rate is never throttled.
        for second in 6..20 {
            assert_eq!(take(100.0, second * SECOND), Duration::ZERO);
        }
        assert_eq!(take(0.0, 1000 * SECOND), Duration::ZERO);
    }

    #[test]
    fn entity_shares_one_bucket_and_keeps_debt_on_reconnect() {
        let buckets = Buckets::default();
        let entity = Entity::default();
        let one = buckets.of(QuotaKey::Fetch, &entity, 1.0, 0);
        assert!(Arc::ptr_eq(
            &one,
            &buckets.of(QuotaKey::Fetch, &entity, 1.0, 0)
        ));
        one.take(100.0, 1.0, WINDOW, 0);
        drop(one);
        for number in 0..STALE_MAX {
            let user = Some(crate::EntityName::One(number.to_string().into()));
            let other = Entity {
                user,
                ..Entity::default()
            };
            buckets.of(QuotaKey::Fetch, &other, 1.0, SECOND);
        }
        let again = buckets.of(QuotaKey::Fetch, &entity, 1.0, SECOND);
        assert_eq!(again.wait(WINDOW, SECOND), Duration::from_secs(89));
    }

    #[test]
    fn debt_is_rescaled_when_rate_changes() {
        let buckets = Buckets::default();
        let entity = Entity::default();
        let at = |rate| buckets.of(QuotaKey::Produce, &entity, rate, 0);
        let wait = at(10.0).take(500_000.0, 10.0, WINDOW, 0);
        assert_eq!(wait, Duration::from_secs(49_990));
        assert_eq!(at(5.0).wait(WINDOW, 0), Duration::from_secs(99_990));
        assert_eq!(at(10_240.0).wait(WINDOW, 0).as_secs(), 38);
        assert_eq!(at(f64::INFINITY).wait(WINDOW, 0), Duration::ZERO);
        assert_eq!(at(1.0).wait(WINDOW, 0), Duration::ZERO);
    }
}
