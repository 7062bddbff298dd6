//! Limits the memory for Fetch responses that a shard's replica fetchers have received but not yet
//! written to disk.
//!
//! A fetcher requests at most its *share* of the budget ([`FetcherMemory::share_bytes`]), and calls
//! [`FetcherMemory::reserve`] before it reads a response from the socket.

use std::cell::Cell;

use tailwater_shards::sync::{Permit, Semaphore};

/// A shard's budget for records that are fetched and not yet stored.
///
/// Half of the budget is divided evenly among the fetchers, so that a slow leader does not delay
/// the others. The other half forms two equal pools, one for in-sync replicas and one for replicas
/// that are catching up.
///
/// A response can exceed its fetcher's share, because the leader always returns the first batch
/// whole (KIP-74). The response then stays in the socket until its pool has room for the excess. An
/// excess that is larger than the pool waits until the pool is entirely free.
pub(super) struct FetcherMemory {
    divided_bytes: u64,
    fetcher_count: Cell<u64>,
    in_sync_pool: Semaphore,
    catch_up_pool: Semaphore,
}

impl FetcherMemory {
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            divided_bytes: bytes / 2,
            fetcher_count: Cell::new(0),
            in_sync_pool: Semaphore::new(bytes / 4),
            catch_up_pool: Semaphore::new(bytes / 4),
        }
    }

    pub(super) fn set_fetcher_count(&self, count: usize) {
        self.fetcher_count.set(count as u64);
    }

    /// Returns the record bytes that each fetcher may request.
    pub(super) fn share_bytes(&self) -> u64 {
        self.divided_bytes / self.fetcher_count.get().max(1)
    }

    /// Waits until a fetcher may hold `record_bytes`. Returns `None` if they fit in the
    /// fetcher's share. Otherwise the permit must be held until the records are stored.
    pub(super) async fn reserve(&self, record_bytes: usize, is_in_sync: bool) -> Option<Permit> {
        let pool = if is_in_sync {
            &self.in_sync_pool
        } else {
            &self.catch_up_pool
        };
        match (record_bytes as u64).saturating_sub(self.share_bytes()) {
            0 => None,
            excess => Some(pool.acquire(excess).await),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn huge_response_delays_only_oversized_responses_of_its_pool() {
        let memory = FetcherMemory::new(4000);
        memory.set_fetcher_count(4);
        let is_admitted =
            |bytes, is_in_sync| memory.reserve(bytes, is_in_sync).now_or_never().is_some();
        let huge = memory.reserve(100_000, false).now_or_never().unwrap();
        assert!(is_admitted(500, false) && is_admitted(100_000, true));
        assert!(!is_admitted(501, false));
        drop(huge);
        assert!(is_admitted(501, false));
    }
}
