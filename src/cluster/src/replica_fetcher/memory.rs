//! The memory for the responses of a shard's fetchers.

use std::cell::Cell;

use tailwater_shards::sync::{Permit, Semaphore};

/// A shard's budget for records that are fetched and not yet stored.
///
/// Half of it is divided evenly among the fetchers, so that a slow leader does not delay the others. A response exceeds
/// its fetcher's share if its first batch does (KIP-74). It then stays in the socket until the other half has room for
/// the excess, or is entirely free if the excess is larger than that.
pub(super) struct FetcherMemory {
    half_bytes: u64,
    fetcher_count: Cell<u64>,
    excess: Semaphore,
}

impl FetcherMemory {
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            half_bytes: bytes / 2,
            fetcher_count: Cell::new(0),
            excess: Semaphore::new(bytes / 2),
        }
    }

    pub(super) fn set_fetcher_count(&self, count: usize) {
        self.fetcher_count.set(count as u64);
    }

    /// Returns the record bytes that each fetcher may request.
    pub(super) fn share_bytes(&self) -> u64 {
        self.half_bytes / self.fetcher_count.get().max(1)
    }

    /// Waits until a response with `record_bytes` may be received. The permit must be held until they are stored.
    pub(super) async fn reserve(&self, record_bytes: usize) -> Option<Permit> {
        match (record_bytes as u64).saturating_sub(self.share_bytes()) {
            0 => None,
            excess => Some(self.excess.acquire(excess).await),
        }
    }
}
