//! Queues transaction calls for each broker, and sends them in batches. A *call* is one
//! transaction's part of a WriteTxnMarkers or AddPartitionsToTxn request.
//!
//! [`CallQueues::call`] puts a call into the [`Queue`] of the target broker and waits on a
//! [`ResultSlot`]. Up to two *sender* tasks for each queue, started on demand and each with its own
//! connection, combine the waiting calls into one request and hand out the results. Retries have
//! separate queues, so that a stuck transaction does not delay first attempts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use tailwater_broker::WeakBroker;
use tailwater_broker::transaction::Attempt;
use tailwater_client::Runtime;
use tailwater_client::kafka_protocol::protocol::Request;
use tailwater_client_shards::OnShard;
use tailwater_shards::sync::Notify;
use tailwater_shards::{shard, spawn, timeout};

use crate::peer_clients::IdleConnection;
use crate::{PeerConnector, PeerError};

/// The most calls in one queue. Further calls fail at once.
const QUEUED_MAX: usize = 4096;
/// The most calls in one request, which is how many the receiver handles concurrently.
const BATCH_CALLS_MAX: usize = 64;
/// A request takes no further call once it has this many partitions.
const BATCH_PARTITIONS_MAX: usize = 2048;
/// The longest time to connect and authenticate.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for a response. The connection is then closed, and all queued calls fail.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time that a call takes, including its time in the queue.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed after this time without a call.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// One transaction's part of a request.
pub(super) trait Call: Sized + 'static {
    type Request: Request;
    type Output;
    /// The request version.
    const VERSION: i16;

    fn partition_count(&self) -> usize;

    fn request(calls: &[Self]) -> Self::Request;

    /// Returns each call's result, in order, or `None` if the response does not match the request.
    fn outputs(
        calls: &[Self],
        response: <Self::Request as Request>::Response,
    ) -> Option<Vec<Self::Output>>;
}

/// The place where a caller waits for its result.
struct ResultSlot<T> {
    value: Cell<Option<T>>,
    done: Notify,
}

/// The sender's end of a [`ResultSlot`]. Dropping it ends the call, with or without a result.
struct ResultSender<T> {
    /// Weak, so that a sender can tell that the caller has given up.
    slot: Weak<ResultSlot<T>>,
}

impl<T> Drop for ResultSender<T> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.upgrade() {
            slot.done.notify_one();
        }
    }
}

/// The calls for one broker and kind of attempt.
struct Queue<C: Call> {
    calls: RefCell<VecDeque<(C, ResultSender<C::Output>)>>,
    arrived: Notify,
    /// The number of sender tasks, each of which has at most one connection and one request in
    /// flight.
    senders: Cell<usize>,
    /// The number of sender tasks that have a request in flight.
    busy: Cell<usize>,
}

impl<C: Call> Queue<C> {
    /// Removes the next calls whose callers are still waiting.
    fn take_batch(&self) -> (Vec<C>, Vec<ResultSender<C::Output>>) {
        let mut calls = Vec::new();
        let mut results = Vec::new();
        let mut partitions = 0;
        while calls.len() < BATCH_CALLS_MAX
            && partitions < BATCH_PARTITIONS_MAX
            && let Some((call, result)) = self.calls.borrow_mut().pop_front()
        {
            if result.slot.strong_count() > 0 {
                partitions += call.partition_count();
                calls.push(call);
                results.push(result);
            }
        }
        (calls, results)
    }
}

/// The destination of a queue's calls, and whether they are first attempts or retries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    broker_id: i32,
    attempt: Attempt,
}

/// One shard's queues for one API.
pub(super) struct CallQueues<C: Call> {
    broker: WeakBroker,
    peers: PeerConnector,
    /// The queues that have a sender task.
    queues: RefCell<BTreeMap<QueueKey, Rc<Queue<C>>>>,
}

impl<C: Call> CallQueues<C> {
    pub(super) fn new(broker: WeakBroker, peers: PeerConnector) -> Rc<Self> {
        Rc::new(Self {
            broker,
            peers,
            queues: RefCell::default(),
        })
    }

    /// Sends a call to a broker. Returns `None` if there was no valid response in time.
    pub(super) async fn call(
        self: &Rc<Self>,
        broker_id: i32,
        attempt: Attempt,
        call: C,
    ) -> Option<C::Output> {
        let key = QueueKey { broker_id, attempt };
        let queue = self.queue(key);
        if queue.calls.borrow().len() >= QUEUED_MAX {
            return None;
        }

        let slot = Rc::new(ResultSlot {
            value: Cell::new(None),
            done: Notify::new(),
        });
        let result = ResultSender {
            slot: Rc::downgrade(&slot),
        };
        queue.calls.borrow_mut().push_back((call, result));

        // Wake an idle sender, or start another one if the limit allows it.
        let senders_max = match attempt {
            Attempt::First => 2,
            Attempt::Retry => 1,
        };
        if queue.busy.get() < queue.senders.get() {
            queue.arrived.notify_one();
        } else if queue.senders.get() < senders_max {
            queue.senders.update(|count| count + 1);
            spawn("transaction channel", self.clone().run_sender(key, queue)).detach();
        }

        timeout(CALL_TIMEOUT, slot.done.notified()).await.ok()?;
        slot.value.take()
    }

    fn queue(&self, key: QueueKey) -> Rc<Queue<C>> {
        let new = || {
            Rc::new(Queue {
                calls: RefCell::default(),
                arrived: Notify::new(),
                senders: Cell::new(0),
                busy: Cell::new(0),
            })
        };
        self.queues
            .borrow_mut()
            .entry(key)
            .or_insert_with(new)
            .clone()
    }

    /// Sends the calls of a queue until it has been empty for [`IDLE_MAX`].
    async fn run_sender(self: Rc<Self>, key: QueueKey, queue: Rc<Queue<C>>) {
        let broker_id = key.broker_id;
        let mut connection = None;
        loop {
            let (calls, results) = queue.take_batch();
            if calls.is_empty() {
                let is_idle = timeout(IDLE_MAX, queue.arrived.notified()).await.is_err();
                if is_idle && queue.calls.borrow().is_empty() {
                    break;
                }
                continue;
            }

            queue.busy.update(|count| count + 1);
            let outputs = Box::pin(self.send(broker_id, &mut connection, &calls)).await;
            queue.busy.update(|count| count - 1);
            match outputs {
                // Dropping `results` at the end of this iteration wakes the callers.
                Ok(outputs) => {
                    for (result, output) in results.iter().zip(outputs) {
                        if let Some(slot) = result.slot.upgrade() {
                            slot.value.set(Some(output));
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(
                        broker_id,
                        %error,
                        "transaction request to another broker failed"
                    );
                    // Fail the queued calls too. Their callers retry, and may find that another
                    // broker leads by now.
                    queue.calls.take();
                }
            }
        }

        queue.senders.update(|count| count - 1);
        if queue.senders.get() == 0 {
            self.queues.borrow_mut().remove(&key);
        }
    }

    /// Sends one request. `kept` is the connection to reuse; it is `None` after a failure.
    async fn send(
        &self,
        broker_id: i32,
        kept: &mut Option<IdleConnection>,
        calls: &[C],
    ) -> Result<Vec<C::Output>, PeerError> {
        let previous = kept.take();

        let found = self.broker.upgrade().and_then(|broker| {
            let registration = broker.image().cluster()?.broker(broker_id)?.clone();
            Some((broker.quorum_id(), registration))
        });
        let (cluster_id, registration) = found.ok_or(PeerError::BrokerNotRegistered)?;

        // Reuse the connection unless the broker has restarted since it was opened.
        let mut connection = match previous {
            Some(idle) if idle.broker_epoch == registration.epoch => idle.connection,
            _ => {
                let connect = Box::pin(self.peers.connect_to_broker(
                    cluster_id,
                    &registration,
                    shard(),
                ));
                let connected = timeout(CONNECT_TIMEOUT, connect).await;
                connected.map_err(|_| PeerError::ConnectTimedOut)??
            }
        };

        let exchange = Box::pin(async {
            connection.reauthenticate_if_due(OnShard.now()).await?;
            connection.call(C::VERSION, &C::request(calls)).await
        });
        let response = timeout(RESPONSE_TIMEOUT, exchange).await;
        let response = response.map_err(|_| PeerError::RequestTimedOut)??;

        let outputs = C::outputs(calls, response);
        let outputs = outputs.ok_or(PeerError::MismatchedResponse)?;
        *kept = Some(IdleConnection {
            connection,
            broker_epoch: registration.epoch,
        });
        Ok(outputs)
    }
}
