//! Producer ID allocation for InitProducerId.
//!
//! Shard 0 allocates blocks of IDs, each durable before use, and each shard assigns IDs from its block. The rest of a
//! block is discarded at restart, so no ID is assigned twice in the life of a data directory.

use crate::BrokerError;
use crate::broker::BrokerShard;
use std::cell::Cell;
use std::rc::Rc;
use tailwater_metadata::PRODUCER_ID_BLOCK;
use tailwater_metadata::request::AllocateProducerIdsRequest;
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
}

/// Allocates a producer ID that has never been used.
pub(crate) async fn allocate_producer_id(broker: &Rc<BrokerShard>) -> Result<i64, BrokerError> {
    let ids = &broker.producer_ids;
    loop {
        if let Some(id) = ids.take() {
            return Ok(id);
        }
        let _permit = ids.block_request.acquire(1).await;
        if ids.next.get() < ids.end.get() {
            continue;
        }
        let first = broker.control_now(AllocateProducerIdsRequest).await??;
        ids.next.set(first);
        ids.end.set(first + PRODUCER_ID_BLOCK);
    }
}
