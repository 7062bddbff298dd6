//! Producer ID allocation for InitProducerId.
//!
//! The controller grants blocks of IDs, and records each block durably before it is used. Each
//! shard assigns IDs from a block of its own, in [`Broker::allocate_producer_id`]. The rest of a
//! block is discarded at restart, so no ID is assigned twice in the life of a data directory.
//!
//! In a cluster, each shard also keeps a spare block, so that producers can start while there is no
//! controller quorum. The ID space is divided into large ranges, called *generations*. A cluster
//! moves on to a later range when an operator recovers it from a disaster.

use crate::broker::BrokerShard;
use crate::{Broker, BrokerError};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tailwater_metadata::request::AllocateProducerIdsRequest;
use tailwater_metadata::{PRODUCER_ID_BLOCK, PRODUCER_IDS_PER_GENERATION};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{sleep, spawn, timeout};
use tailwater_transaction::TransactionError;

/// The longest time that a request waits for a block in a cluster.
const BLOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause before a cluster node tries again to fetch a block.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The unused part of a shard's producer ID block.
pub(crate) struct ProducerIds {
    /// The next ID to assign.
    next: Cell<i64>,
    /// The first ID after the current block.
    end: Cell<i64>,
    /// Allows one block request at a time.
    block_request: Semaphore,
    /// The first ID of the block that was fetched ahead.
    spare: Cell<Option<i64>>,
    is_fetching_ahead: Cell<bool>,
    spare_arrived: Notify,
}

impl ProducerIds {
    /// Creates an empty allocator, which requests a block on first use.
    pub(crate) fn new() -> Self {
        Self {
            next: Cell::new(0),
            end: Cell::new(0),
            block_request: Semaphore::new(1),
            spare: Cell::new(None),
            is_fetching_ahead: Cell::new(false),
            spare_arrived: Notify::new(),
        }
    }

    /// Takes the next ID, or returns `None` if the current block is used up.
    fn take(&self) -> Option<i64> {
        let id = self.next.get();
        if id >= self.end.get() {
            return None;
        }
        self.next.set(id + 1);
        Some(id)
    }

    /// Allocates a producer ID that has never been used. `request_block` gets a new block from the
    /// controller and returns its first ID; at most one such request is in flight.
    async fn allocate(
        &self,
        request_block: impl AsyncFn() -> Result<i64, BrokerError>,
    ) -> Result<i64, BrokerError> {
        loop {
            if let Some(id) = self.take() {
                return Ok(id);
            }

            // The block is used up. Another task may fetch a new block while this one waits for the
            // permit.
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

impl Broker {
    /// Allocates a producer ID that has never been used.
    ///
    /// # Errors
    /// In a cluster, the retriable COORDINATOR_LOAD_IN_PROGRESS if this shard has no IDs left and
    /// gets none in time.
    pub async fn allocate_producer_id(&self) -> Result<i64, BrokerError> {
        let broker = &self.inner;
        let ids = &self.inner.producer_ids;
        if !broker.is_cluster_node {
            return ids.allocate(async || request_block(broker).await).await;
        }

        // Discard the IDs from earlier generations. After a recovery, another copy of the cluster
        // may have allocated the same blocks.
        let generation = broker.image().next_producer_id() / PRODUCER_IDS_PER_GENERATION;
        let first_valid = generation * PRODUCER_IDS_PER_GENERATION;
        ids.next.update(|next| next.max(first_valid));
        ids.spare
            .update(|spare| spare.filter(|first| *first >= first_valid));

        let allocated = ids.allocate(async || Ok(take_spare(broker).await));
        let allocated = Box::pin(timeout(BLOCK_WAIT_MAX, allocated)).await;
        allocated.unwrap_or(Err(BrokerError::Transaction(
            TransactionError::CoordinatorLoadInProgress,
        )))
    }
}

/// Requests a new block from the controller, and returns the block's first ID.
async fn request_block(broker: &BrokerShard) -> Result<i64, BrokerError> {
    let limit = &broker.producer_id_requests;
    Ok(broker
        .send_to_controller_within(limit, AllocateProducerIdsRequest)
        .await??)
}

/// Waits for the spare block and returns its first ID. Also starts to fetch the next spare block.
async fn take_spare(broker: &Rc<BrokerShard>) -> i64 {
    loop {
        // Subscribe before looking, so that a block that arrives later ends the wait.
        let arrived = broker.producer_ids.spare_arrived.notified();
        let spare = broker.producer_ids.spare.take();
        fetch_ahead(broker);
        match spare {
            Some(first) => return first,
            None => arrived.await,
        }
    }
}

/// Starts a task that fetches a spare block, unless one is running. It retries until it succeeds.
pub(crate) fn fetch_ahead(broker: &Rc<BrokerShard>) {
    if broker.producer_ids.is_fetching_ahead.replace(true) {
        return;
    }

    let broker = broker.clone();
    spawn("producer ID block", async move {
        let ids = &broker.producer_ids;
        while ids.spare.get().is_none() && !broker.is_stopping() {
            // The control plane may not be running until the node has joined its cluster.
            let has_joined = broker.image.borrow().cluster().is_some();
            if has_joined && let Ok(first) = request_block(&broker).await {
                ids.spare.set(Some(first));
                ids.spare_arrived.notify_all();
            } else {
                sleep(RETRY_PAUSE).await;
            }
        }
        ids.is_fetching_ahead.set(false);
    })
    .detach();
}
