//! Producer ID allocation for InitProducerId.
//!
//! Shard 0 allocates blocks of IDs, each durable before use, and each shard assigns IDs from its block. The rest of a
//! block is discarded at restart, so no ID is assigned twice in the life of a data directory.

use crate::BrokerError;
use std::cell::Cell;
use tailwater_metadata::PRODUCER_ID_BLOCK;
use tailwater_shards::sync::Semaphore;

/// The unused part of a shard's producer ID block.
pub(crate) struct ProducerIds {
    next: Cell<i64>,
    end: Cell<i64>,
    /// Allows one block request at a time.
    block_request: Semaphore,
}

impl ProducerIds {
    /// Creates an empty allocator, which requests a block on first use.
    pub(crate) fn new() -> Self {
        Self {
            next: Cell::new(0),
            end: Cell::new(0),
            block_request: Semaphore::new(1),
        }
    }

    fn take(&self) -> Option<i64> {
        let id = self.next.get();
        (id < self.end.get()).then(|| {
            self.next.set(id + 1);
            id
        })
    }

    /// Allocates a producer ID that has never been used. `request_block` gets a new block from the controller and returns
    /// its first ID; at most one such request is in flight.
    pub(crate) async fn allocate(
        &self,
        request_block: impl AsyncFn() -> Result<i64, BrokerError>,
    ) -> Result<i64, BrokerError> {
        loop {
            if let Some(id) = self.take() {
                return Ok(id);
            }
            let _permit = self.block_request.acquire(1).await;
            if self.next.get() < self.end.get() {
                continue;
            }
            let first = request_block().await?;
            self.next.set(first);
            self.end.set(first + PRODUCER_ID_BLOCK);
        }
    }
}
