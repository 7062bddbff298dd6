//! Sends the metadata changes of mirrors, the read-only copies of another cluster's topics, to the
//! controller.
//!
//! One event often changes many mirrors: a new link creates a thousand topics, or a thousand
//! partitions truncate after an election in the source. A shard therefore has one batch of changes
//! in flight, and the changes that arrive meanwhile form the next batch. Callers that run
//! concurrently share a commit, and each still gets its own result.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tailwater_metadata::request::{MirrorBatchRequest, MirrorRequest};
use tailwater_shards::spawn;
use tailwater_shards::sync::Notify;

use crate::{Broker, BrokerError};

/// The changes that wait for the next batch. Each has a caller that waits for it, and the callers
/// limit their concurrency.
#[derive(Default)]
pub(super) struct ChangeQueue {
    waiting: RefCell<VecDeque<(MirrorRequest, Weak<Outcome>)>>,
    /// Whether the task that sends the batches is running.
    is_sending: Cell<bool>,
}

/// The result of one change, once it is known.
#[derive(Default)]
struct Outcome {
    result: RefCell<Option<Result<(), BrokerError>>>,
    arrived: Notify,
}

impl Broker {
    /// Changes the metadata of mirrors. Returns once the change is durable. Concurrent changes of
    /// single topics share a commit.
    ///
    /// # Errors
    /// The controller rejects the request or does not respond.
    pub async fn change_mirrors(&self, request: MirrorRequest) -> Result<(), BrokerError> {
        if request.batched_partitions().is_none() {
            return Ok(self.inner.send_to_controller(request).await??);
        }

        // A task of its own sends the batches, so that a cancelled caller affects no other.
        let queue = &self.inner.links.changes;
        let outcome = Rc::new(Outcome::default());
        let entry = (request, Rc::downgrade(&outcome));
        queue.waiting.borrow_mut().push_back(entry);
        if !queue.is_sending.replace(true) {
            spawn("link-changes", send_batches(self.clone())).detach();
        }

        loop {
            if let Some(result) = outcome.result.take() {
                return result;
            }
            outcome.arrived.notified().await;
        }
    }
}

impl ChangeQueue {
    /// Removes the changes of the next batch. Drops those whose callers have given up.
    fn take_batch(&self) -> (Vec<MirrorRequest>, Vec<Weak<Outcome>>) {
        let mut waiting = self.waiting.borrow_mut();
        waiting.retain(|(_, outcome)| outcome.strong_count() > 0);
        let count = MirrorBatchRequest::capacity_for(waiting.iter().map(|(request, _)| request));
        waiting.drain(..count).unzip()
    }
}

/// Sends batches until the queue is empty.
async fn send_batches(broker: Broker) {
    let queue = &broker.inner.links.changes;
    loop {
        let (requests, outcomes) = queue.take_batch();
        if requests.is_empty() {
            queue.is_sending.set(false);
            return;
        }

        let batch = MirrorBatchRequest { requests };
        let response = broker.inner.send_to_controller(batch).await;
        for (index, outcome) in outcomes.iter().enumerate() {
            let result = match &response {
                Ok(results) => results[index].clone().map_err(BrokerError::from),
                Err(error) => Err(error.clone()),
            };
            if let Some(outcome) = outcome.upgrade() {
                outcome.result.replace(Some(result));
                outcome.arrived.notify_all();
            }
        }
    }
}
