//! Divides the limit on in-flight operations of one I/O class, such as reads of old data, among the
//! shards that are using the class. The I/O scheduler calls [`DeviceLimit::acquire`] before each
//! operation.
//!
//! Each shard has a semaphore whose permits stand for the whole device. The more shards are busy,
//! the more permits an operation takes. For example, with a limit of 16 and four busy shards, an
//! operation takes a quarter of the permits, so each shard has four operations in flight.
//!
//! Idle shards take no part of the limit, so a shard that is busy alone is as fast as in a process
//! with one shard. Shards never wait for each other. The limit is therefore exceeded while more
//! shards are busy than it allows operations, and briefly when a shard becomes busy.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::sync::{Permit, Semaphore};

/// The number of shards that have operations of one class in flight or waiting. Clones share the
/// count.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyShards(Arc<AtomicU64>);

/// One shard's view of a class's limit.
pub(super) struct DeviceLimit {
    in_flight_max: u64,
    /// The square of `in_flight_max` permits, which is enough to divide them into any lower number
    /// of operations.
    permits: Semaphore,
    /// Held by the first waiting operation. The later ones compute their permits only when they
    /// get here, so that a new limit applies to them too.
    first_in_line: Semaphore,
    /// The number of this shard's operations that are in flight or waiting.
    operations: Cell<u32>,
    busy_shards: BusyShards,
}

/// An operation's place within the limit, released on drop.
pub(super) struct DeviceSlot<'a> {
    limit: &'a DeviceLimit,
    permit: Option<Permit>,
}

impl DeviceLimit {
    pub(super) fn new(in_flight_max: u64, busy_shards: BusyShards) -> DeviceLimit {
        DeviceLimit {
            in_flight_max,
            permits: Semaphore::new(in_flight_max * in_flight_max),
            first_in_line: Semaphore::new(1),
            operations: Cell::new(0),
            busy_shards,
        }
    }

    /// Returns the number of shards with operations in flight or waiting.
    pub(super) fn busy_shards(&self) -> u32 {
        self.busy_shards.0.load(Ordering::Relaxed) as u32
    }

    /// Waits in FIFO order until this shard has fewer operations in flight than its part of the
    /// limit, which `depth_max` can lower. One operation is always allowed.
    pub(super) async fn acquire(&self, depth_max: impl FnOnce() -> Option<u64>) -> DeviceSlot<'_> {
        // The shard counts as busy from its first operation on.
        self.operations.update(|operations| operations + 1);
        if self.operations.get() == 1 {
            self.busy_shards.0.fetch_add(1, Ordering::Relaxed);
        }

        // Create the slot before the wait, so that cancelling the wait undoes the counting.
        let mut slot = DeviceSlot {
            limit: self,
            permit: None,
        };

        // Take so many permits that only `depth` operations fit on this shard.
        let _first_in_line = self.first_in_line.acquire(1).await;
        let total = self.permits.total();
        let limit = self.in_flight_max.min(depth_max().unwrap_or(u64::MAX));
        let depth = (limit / self.busy_shards.0.load(Ordering::Relaxed)).max(1);
        slot.permit = Some(self.permits.acquire(total / depth).await);
        slot
    }
}

impl Drop for DeviceSlot<'_> {
    fn drop(&mut self) {
        drop(self.permit.take());
        let limit = self.limit;
        limit.operations.update(|operations| operations - 1);
        if limit.operations.get() == 0 {
            limit.busy_shards.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Starts operations until one would have to wait.
    fn fill(limit: &DeviceLimit, depth_max: Option<u64>) -> Vec<DeviceSlot<'_>> {
        std::iter::from_fn(|| limit.acquire(|| depth_max).now_or_never()).collect()
    }

    #[test]
    fn only_busy_shards_divide_the_limit() {
        let busy_shards = BusyShards::default();
        let limit = |_| DeviceLimit::new(16, busy_shards.clone());
        let shards: Vec<_> = (0..64).map(limit).collect();
        for (others, depth) in [(0, 16), (1, 8), (3, 4), (63, 1), (0, 16)] {
            let busy = shards[1..].iter().take(others);
            let _held: Vec<_> = busy.map(|shard| fill(shard, None)).collect();
            assert_eq!(fill(&shards[0], None).len(), depth, "{others} others");
            assert_eq!(fill(&shards[0], Some(8)).len(), (depth / 2).max(1));
        }
        for depth in 1..=16 {
            assert_eq!(fill(&shards[0], Some(depth)).len() as u64, depth);
        }
    }
}
