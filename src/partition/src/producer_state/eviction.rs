//! Removes the producers that have expired, and decides which others a full shard evicts.
//!
//! A user must not be able to evict the producers of others by using many producer IDs. So the
//! producers that have been idle for [`IDLE_MS`] are evicted first, and then the longest idle ones
//! of the users that have the most. A producer with an open transaction is never evicted.
//!
//! An eviction makes two sweeps over the partitions, each in small steps. The first fills a
//! [`Survey`] with the memory of each user's producers by age. The second removes as much of each
//! such class as the resulting [`EvictionPlan`] says.
//!
//! Batches do not name their user, so only the leader that receives a batch knows the owner. The
//! producers that a replica has copied or replayed count as one user until they append again.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use tailwater_shards::YieldBudget;

use super::ProducerStates;
use super::evicted::EvictedRange;
use super::page::{Entry, LastUse};
use super::table::SweepStep;

/// The idle time after which a producer is unlikely to retry a batch. By default, Java's producer
/// gives up after two minutes, and librdkafka after five.
pub(super) const IDLE_MS: i64 = 15 * 60_000;
/// The leading bits of an age that determine its class, so that ages in a class differ by at most
/// an eighth.
const AGE_BITS: u32 = 4;
/// The producers that a sweep visits in one unit of a [`YieldBudget`].
const VISITS_PER_UNIT: usize = 16;

/// The user that a producer belongs to. This is a short hash of the user's name, because every
/// producer stores it. Users with the same hash count as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerOwner(pub(super) u16);

impl ProducerOwner {
    /// The owner of the broker's own producers, and of those that were copied or replayed.
    pub const UNKNOWN: Self = Self(0);

    /// Returns the owner for a principal, such as `User:alice`.
    pub fn of(principal: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        principal.hash(&mut hasher);
        Self(hasher.finish() as u16)
    }
}

/// The producers of one user that have been idle for about the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Class {
    owner: ProducerOwner,
    age_ms: i64,
}

impl Class {
    fn of(last_use: LastUse, now_ms: i64) -> Self {
        let age_ms = now_ms.saturating_sub(last_use.last_used_ms).max(0);
        let dropped_bits = (i64::BITS - age_ms.leading_zeros()).saturating_sub(AGE_BITS);
        Self {
            owner: last_use.owner,
            age_ms: age_ms >> dropped_bits << dropped_bits,
        }
    }
}

/// The evictable memory of each class of producers.
pub(crate) struct Survey {
    now_ms: i64,
    bytes: HashMap<Class, usize, FxBuildHasher>,
}

impl Survey {
    pub(crate) fn new(now_ms: i64) -> Self {
        Self {
            now_ms,
            bytes: HashMap::default(),
        }
    }

    pub(crate) fn total_bytes(&self) -> usize {
        self.bytes.values().sum()
    }

    /// Returns the plan that leaves `kept_bytes` of the surveyed producers.
    pub(crate) fn plan(self, kept_bytes: usize) -> EvictionPlan {
        let mut classes: Vec<Class> = self.bytes.keys().copied().collect();
        classes.sort_unstable();

        // The rank of an idle class is its age. That of another class is the memory that its owner
        // holds in it and in newer classes, so the largest owners lose their oldest producers.
        let mut ranked = Vec::with_capacity(classes.len());
        for owned in classes.chunk_by(|a, b| a.owner == b.owner) {
            let mut held_bytes = 0;
            for class in owned {
                held_bytes += self.bytes[class];
                let idle_ms = (class.age_ms >= IDLE_MS).then_some(class.age_ms);
                ranked.push((Reverse((idle_ms, held_bytes)), *class));
            }
        }
        ranked.sort_unstable();

        let mut excess_bytes = self.total_bytes().saturating_sub(kept_bytes);
        let mut quotas = HashMap::default();
        for (_, class) in ranked {
            let quota_bytes = self.bytes[&class].min(excess_bytes);
            if quota_bytes == 0 {
                break;
            }
            quotas.insert(class, quota_bytes);
            excess_bytes -= quota_bytes;
        }

        EvictionPlan {
            now_ms: self.now_ms,
            quotas,
            evicted_count: 0,
        }
    }
}

/// The memory that is still to be evicted from each class of producers.
pub(crate) struct EvictionPlan {
    /// The time of the survey, from which ages are measured.
    now_ms: i64,
    quotas: HashMap<Class, usize, FxBuildHasher>,
    pub(crate) evicted_count: u64,
}

impl EvictionPlan {
    /// Returns whether to evict the producer, and counts it if so.
    fn take(&mut self, entry: Entry<'_>) -> bool {
        let class = entry.evictable().map(|last| Class::of(last, self.now_ms));
        let quota_bytes = class.and_then(|class| self.quotas.get_mut(&class));
        let Some(quota_bytes) = quota_bytes.filter(|bytes| **bytes > 0) else {
            return false;
        };
        *quota_bytes = quota_bytes.saturating_sub(entry.weight());
        self.evicted_count += 1;
        true
    }
}

/// Runs all steps of one sweep over a partition's producers, and yields between them.
pub(crate) async fn sweep_in_steps(work: &mut YieldBudget, mut step: impl FnMut(i64) -> SweepStep) {
    let mut next_id = Some(i64::MIN);
    while let Some(from_id) = next_id {
        let done = step(from_id);
        next_id = done.next_id;
        work.spend(1 + done.visited / VISITS_PER_UNIT).await;
    }
}

/// The steps of sweeps. Each also packs the producers.
impl ProducerStates {
    /// Removes the producers that have been idle for `expiration_ms`.
    pub(crate) fn expire_step(
        &mut self,
        from_id: i64,
        now_ms: i64,
        expiration_ms: i64,
    ) -> SweepStep {
        let used_by_ms = now_ms.saturating_sub(expiration_ms);
        self.evicted.expire(used_by_ms);
        self.producers.sweep(from_id, used_by_ms, |entry| {
            let last_use = entry.evictable();
            let is_expired = last_use.is_some_and(|last| last.last_used_ms <= used_by_ms);
            if is_expired {
                self.transactions.forget(&entry.producer());
            }
            is_expired
        })
    }

    /// Adds the evictable producers to `survey`.
    pub(crate) fn survey_step(&mut self, from_id: i64, survey: &mut Survey) -> SweepStep {
        self.producers.sweep(from_id, i64::MAX, |entry| {
            if let Some(last_use) = entry.evictable() {
                let class = Class::of(last_use, survey.now_ms);
                *survey.bytes.entry(class).or_default() += entry.weight();
            }
            false
        })
    }

    /// Evicts the producers that `plan` chooses, and remembers their ranges.
    pub(crate) fn evict_step(&mut self, from_id: i64, plan: &mut EvictionPlan) -> SweepStep {
        let mut ranges = Vec::new();
        let mut open_range: Option<EvictedRange> = None;
        let mut consecutive_id = None;

        let step = self.producers.sweep(from_id, i64::MAX, |entry| {
            // A producer that stays has written here too, so only a missing ID ends a range.
            if consecutive_id != Some(entry.id) {
                ranges.extend(open_range.take());
            }
            consecutive_id = entry.id.checked_add(1);
            if !plan.take(entry) {
                return false;
            }

            let producer = entry.producer();
            self.transactions.forget(&producer);
            if let Some(range) = EvictedRange::of(entry.id, &producer) {
                open_range.get_or_insert(range).extend(&range);
            }
            true
        });

        ranges.extend(open_range);
        self.evicted.add(ranges);
        step
    }

    /// Expires and evicts producers of a state that belongs to no shard's budget, until it takes at
    /// most `bytes_max`.
    pub(crate) async fn shrink(&mut self, bytes_max: usize, now_ms: i64, expiration_ms: i64) {
        let mut work = YieldBudget::default();
        sweep_in_steps(&mut work, |id| self.expire_step(id, now_ms, expiration_ms)).await;
        if self.usage().evictable_bytes <= bytes_max {
            return;
        }

        let mut survey = Survey::new(now_ms);
        sweep_in_steps(&mut work, |id| self.survey_step(id, &mut survey)).await;
        let mut plan = survey.plan(bytes_max / 4 * 3);
        sweep_in_steps(&mut work, |id| self.evict_step(id, &mut plan)).await;
    }
}
