//! Cooperative yielding for loops whose length a client controls.
//!
//! A shard runs one task at a time, so a long loop delays every other connection on it. The helpers
//! here yield after 100 µs. They also count items, because simulated time stands still while a task
//! runs.

use std::time::Duration;

use crate::task::yield_now;
use crate::time::poll_began;

/// How long a task may run before it lets the shard poll for I/O.
const TURN_MAX: Duration = Duration::from_micros(100);

/// Units of work between two clock reads.
const UNITS_PER_CLOCK_READ: usize = 32;

/// Returns whether the current task has run for so long that it should yield. Reads the clock.
pub fn is_yield_due() -> bool {
    poll_began().elapsed() >= TURN_MAX
}

/// Yields if [`is_yield_due`].
pub async fn yield_if_due() {
    if is_yield_due() {
        yield_now().await;
    }
}

/// Units of work between two yields. A unit is one small item: about a microsecond, or a few
/// allocations.
const UNITS_PER_SLICE: usize = 256;

/// A counter that yields to the shard's other tasks after each slice of work.
///
/// ```
/// # use tailwater_shards::{YieldBudget, sim::Simulation};
/// # Simulation::new(1).run(async {
/// let mut budget = YieldBudget::default();
/// for _partition in 0..10_000 {
///     budget.spend(1).await;
/// }
/// # });
/// ```
#[derive(Debug, Default)]
pub struct YieldBudget {
    spent: usize,
}

impl YieldBudget {
    /// Records `units` of work, and yields if that completes a slice. A short loop never yields.
    pub async fn spend(&mut self, units: usize) {
        let clock_reads_before = self.spent / UNITS_PER_CLOCK_READ;
        self.spent = self.spent.saturating_add(units);

        // A slice ends after a fixed amount of work, or earlier if the task's time is up. The clock
        // is read only once in `UNITS_PER_CLOCK_READ` units.
        let should_read_clock = self.spent / UNITS_PER_CLOCK_READ > clock_reads_before;
        if self.spent >= UNITS_PER_SLICE || (should_read_clock && is_yield_due()) {
            self.spent = 0;
            yield_now().await;
        }
    }
}

/// Variants of [`Iterator`]'s consuming methods that yield between slices of items.
#[allow(async_fn_in_trait, reason = "futures never leave their shard")]
pub trait YieldingIterator: Iterator + Sized {
    /// Collects the items, counting each as one unit of work.
    async fn collect_yielding<C: Default + Extend<Self::Item>>(self) -> C {
        self.collect_weighted(|_| 0).await
    }

    /// Collects the items, counting each as one unit of work plus the number of `children` nested
    /// in it.
    async fn collect_weighted<C: Default + Extend<Self::Item>>(
        self,
        children: impl Fn(&Self::Item) -> usize,
    ) -> C {
        let mut all = C::default();
        let mut budget = YieldBudget::default();
        for item in self {
            let units = 1 + children(&item);
            all.extend([item]);
            budget.spend(units).await;
        }
        all
    }

    /// Splits the items into those for which `predicate` holds and the others.
    async fn partition_yielding(
        self,
        mut predicate: impl FnMut(&Self::Item) -> bool,
    ) -> (Vec<Self::Item>, Vec<Self::Item>) {
        let mut matching = Vec::new();
        let mut others = Vec::new();
        let mut budget = YieldBudget::default();
        for item in self {
            if predicate(&item) {
                matching.push(item)
            } else {
                others.push(item)
            }
            budget.spend(1).await;
        }
        (matching, others)
    }

    /// Returns the items for which `predicate` holds. Unlike a `filter` before
    /// [`collect_yielding`](Self::collect_yielding), this also counts the items that it drops.
    async fn filter_yielding(self, predicate: impl FnMut(&Self::Item) -> bool) -> Vec<Self::Item> {
        let (matching, _others) = self.partition_yielding(predicate).await;
        matching
    }
}

impl<I: Iterator> YieldingIterator for I {}
