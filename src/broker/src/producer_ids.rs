//! Producer ids for InitProducerId.
//!
//! Shard 0 grants blocks of ids, each durable before it is used; a shard gives the ids of its block
//! one by one. What is left of a block is forgotten at a restart, so no id is given twice in the
//! life of a data directory.

use crate::BrokerError;
use crate::broker::Inner;
use crate::metadata::PRODUCER_ID_BLOCK;
use std::cell::Cell;
use std::rc::Rc;
use tailwater_shards::sync::Semaphore;

/// What a shard has of its block.
pub(crate) struct ProducerIds {
    next: Cell<i64>,
    end: Cell<i64>,
    /// One asks for a block at a time.
    asking: Semaphore,
}

impl ProducerIds {
    /// Without a block: the first use asks for one.
    pub(crate) fn new() -> Self {
        Self {
            next: Cell::new(0),
            end: Cell::new(0),
            asking: Semaphore::new(1),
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

/// A producer id that nobody had before.
pub(crate) async fn fresh_producer_id(broker: &Rc<Inner>) -> Result<i64, BrokerError> {
    let ids = &broker.producer_ids;
    loop {
        if let Some(id) = ids.take() {
            return Ok(id);
        }
        let _asking = ids.asking.acquire(1).await;
        if ids.next.get() < ids.end.get() {
            continue;
        }
        let first = broker
            .control_now(1, |controller| controller.grant_producer_ids())
            .await??;
        ids.next.set(first);
        ids.end.set(first + PRODUCER_ID_BLOCK);
    }
}
