//! Calls between the brokers of different shards.
//!
//! A *shard* is a thread that is pinned to one CPU and owns some of the partitions. Shards talk
//! through bounded queues, the *mesh*. A call ([`BrokerShard::invoke_on`]) is an async closure that
//! runs on the target shard and returns its result to the caller, like Seastar's `invoke_on`.
//! Appends and reads have messages of their own instead, because a call allocates its closure, its
//! future and its result.
//!
//! Calls from one shard to another start in the order in which they were sent. Each runs up to its
//! first pending await before the next message is handled. Only a call that is still pending by
//! then gets a task.
//!
//! A call to another shard occupies one slot of the queue, a *mesh credit*, until it returns.
//! Callers must limit the calls that can take long, so that produce requests still get credits.

mod handler;

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use tailwater_coordinator::CoordinatorError;
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Counter, PendingReply, ShardId, YieldBudget, count, spawn};

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::fetch::{ReadOutcome, ReadRequest};
use crate::produce::ShardAppend;

pub(crate) use handler::serve;

/// A request from one shard's broker to another's. Public only so that the server can create the
/// mesh.
#[derive(Debug)]
#[allow(
    private_interfaces,
    reason = "only this crate constructs and matches the variants"
)]
pub enum ShardRequest {
    /// Appends batches; the reply is sent when `acks` is satisfied.
    Append(Box<ShardAppend>),
    /// Reads partitions for a fetch. First subscribes the fetch to their new records, if it asks
    /// for that.
    Read(Box<ReadRequest>),
    /// Runs a closure.
    Call(ShardCall),
}

impl ShardRequest {
    fn kind(&self) -> CallKind {
        match self {
            // A follower asks the shard where the metadata places a partition, which has to forward
            // the read until the partition has moved. Produces may be waiting for that follower.
            Self::Read(read) if read.is_from_follower() => CallKind::Control,
            Self::Append(_) | Self::Read(_) => CallKind::Client,
            Self::Call(call) => call.kind,
        }
    }
}

/// The reply to a [`ShardRequest`].
#[derive(Debug)]
#[allow(
    private_interfaces,
    reason = "only this crate constructs and matches the variants"
)]
pub enum ShardReply {
    /// The reply to `Append`: each partition's result, with timings.
    Appended(Box<ShardAppend>),
    /// The reply to `Read`: each partition's result.
    Read(Vec<ReadOutcome>),
    /// The reply to `Call`: the closure's result.
    Returned(Box<dyn Any + Send>),
    /// The shard's broker has stopped.
    Stopped,
}

/// The purpose of a call, which decides its priority and whether it counts as a cross-shard request
/// in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Forwards a client request for another shard's records, offsets, sizes or coordinators.
    /// Counted.
    Client,
    /// A follow-up to a client request. Not counted.
    Internal,
    /// Metadata, a health check, a controller request, a step of a partition's move or a follower's
    /// read. Not counted. In a cluster, some mesh credits are reserved for these calls. Produce
    /// requests that wait for a failed follower can hold all other credits, and only a metadata
    /// update releases them.
    Control,
}

/// A call whose closure and result types are erased, so that the mesh can carry it.
pub(crate) struct ShardCall {
    kind: CallKind,
    start: Box<StartCall>,
}

/// A closure that starts a call on the target shard's broker.
type StartCall = dyn FnOnce(Rc<BrokerShard>) -> LocalBoxFuture<'static, ShardReply> + Send;

impl ShardCall {
    fn new<T: Send + 'static>(
        kind: CallKind,
        call: impl AsyncFnOnce(&Rc<BrokerShard>) -> T + Send + 'static,
    ) -> Self {
        let start = Box::new(move |broker: Rc<BrokerShard>| {
            async move { ShardReply::Returned(Box::new(call(&broker).await)) }.boxed_local()
        });
        Self { kind, start }
    }

    /// Returns the future that runs the call on `broker`.
    pub(crate) fn run(self, broker: Rc<BrokerShard>) -> LocalBoxFuture<'static, ShardReply> {
        (self.start)(broker)
    }
}

impl fmt::Debug for ShardCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardCall")
            .field("kind", &self.kind)
            .finish_non_exhaustive()
    }
}

/// The error for a call whose target shard has stopped. The call may or may not have run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardStopped;

impl From<ShardStopped> for BrokerError {
    fn from(_: ShardStopped) -> Self {
        Self::ShuttingDown
    }
}

impl From<ShardStopped> for CoordinatorError {
    fn from(_: ShardStopped) -> Self {
        Self::NotAvailable
    }
}

impl BrokerShard {
    /// Runs `call` on `shard` and returns its result.
    ///
    /// On this shard the call is awaited in place, without a message or an allocation, so dropping
    /// the future cancels it. On another shard, a call that has been sent always runs to
    /// completion.
    pub(crate) async fn invoke_on<T: Send + 'static>(
        self: &Rc<Self>,
        shard: ShardId,
        kind: CallKind,
        call: impl AsyncFnOnce(&Rc<BrokerShard>) -> T + Send + 'static,
    ) -> Result<T, ShardStopped> {
        if shard == self.shard {
            return Ok(call(self).await);
        }
        let reply = self.submit_to(shard, kind, call).await;
        reply.await
    }

    /// Runs a `call` that may take long on `shard`, even if that is this shard. Waits first for a
    /// permit of `limit`, which the call holds until it returns.
    pub(crate) async fn invoke_limited<T: Send + 'static>(
        &self,
        limit: &Semaphore,
        shard: ShardId,
        kind: CallKind,
        call: impl AsyncFnOnce(&Rc<BrokerShard>) -> T + Send + 'static,
    ) -> Result<T, ShardStopped> {
        let permit = limit.acquire(1).await;
        let reply = self.submit_to(shard, kind, call).await;
        hold_until_reply(permit, reply).await
    }

    /// Runs `call` on every shard concurrently and returns the results in shard order. Every call
    /// that has been sent runs to completion, including the one on this shard.
    pub(crate) async fn broadcast<T: Send + 'static>(
        &self,
        call: impl AsyncFnOnce(&Rc<BrokerShard>) -> T + Clone + Send + 'static,
    ) -> Vec<Result<T, ShardStopped>> {
        let calls = (0..self.shards).map(|shard| {
            // The first future completes when the call is queued, and yields the future of its
            // result. `flatten` awaits both.
            self.submit_to(ShardId(shard), CallKind::Control, call.clone())
                .flatten()
        });
        join_all(calls).await
    }

    /// Sends `call` to `shard` and completes once it is queued, which orders it before later
    /// messages to that shard. Returns the future of the call's result. The call runs to completion
    /// even if that future is dropped and `shard` is this shard.
    pub(crate) async fn submit_to<T, F>(
        &self,
        shard: ShardId,
        kind: CallKind,
        call: F,
    ) -> impl Future<Output = Result<T, ShardStopped>> + use<T, F>
    where
        T: Send + 'static,
        F: AsyncFnOnce(&Rc<BrokerShard>) -> T + Send + 'static,
    {
        let request = ShardRequest::Call(ShardCall::new(kind, call));
        self.send(shard, request).await.map(|reply| match reply {
            Ok(ShardReply::Returned(result)) => {
                Ok(*result.downcast().expect("a call returns its result type"))
            }
            _ => Err(ShardStopped),
        })
    }

    /// Sends a request to a shard, possibly this one, and returns once it is queued. This is the
    /// only place that counts cross-shard client requests.
    pub(crate) async fn send(
        &self,
        to: ShardId,
        request: ShardRequest,
    ) -> PendingReply<ShardReply> {
        let kind = request.kind();
        if to != self.shard && kind == CallKind::Client {
            count(Counter::CrossShardRequests);
        }
        self.mesh
            .send_with_urgency(to, request, kind == CallKind::Control)
            .await
    }
}

/// Awaits the reply to a call that has been sent, and releases `permit` only when the reply
/// arrives. A call runs to completion even if its caller times out or disconnects, so the permit
/// must outlive the caller to limit such calls.
pub(crate) fn hold_until_reply<T: 'static>(
    permit: impl Sized + 'static,
    reply: impl Future<Output = T> + 'static,
) -> impl Future<Output = T> {
    let slot = Rc::new((Cell::new(None), Notify::new()));

    // A detached task owns the permit and the reply, so dropping the returned future affects
    // neither.
    let sender = Rc::clone(&slot);
    spawn("call reply", async move {
        let (value, arrived) = &*sender;
        value.set(Some(reply.await));
        arrived.notify_all();
        drop(permit);
    })
    .detach();

    async move {
        let (value, arrived) = &*slot;
        loop {
            let notified = arrived.notified();
            if let Some(value) = value.take() {
                return value;
            }
            notified.await;
        }
    }
}

/// Groups items by owning shard, runs `call` for all shards concurrently, and returns the results
/// in the original order. An item that could not be routed keeps its error. If a shard's call
/// fails, all of its items fail. Yields periodically while grouping, because one request can have
/// many thousands of items.
pub(crate) async fn scatter_gather<I, T, E: Clone>(
    items: impl Iterator<Item = Result<(ShardId, I), E>>,
    call: impl AsyncFn(ShardId, Vec<I>) -> Result<Vec<Result<T, E>>, E>,
) -> Vec<Result<T, E>> {
    // Group the items by shard, and remember each item's position in `results`.
    let mut results = Vec::new();
    let mut by_shard: BTreeMap<ShardId, (Vec<usize>, Vec<I>)> = BTreeMap::new();
    let mut work = YieldBudget::default();
    for (index, item) in items.enumerate() {
        work.spend(1).await;
        match item {
            Err(error) => results.push(Some(Err(error))),
            Ok((owner, item)) => {
                let (indexes, shard_items) = by_shard.entry(owner).or_default();
                indexes.push(index);
                shard_items.push(item);
                results.push(None);
            }
        }
    }

    // Call all shards concurrently.
    let (indexes, calls): (Vec<_>, Vec<_>) = by_shard
        .into_iter()
        .map(|(owner, (indexes, shard_items))| (indexes, call(owner, shard_items)))
        .unzip();

    // Put each result in the position of its item.
    let replies = join_all(calls).await;
    for (indexes, returned) in indexes.into_iter().zip(replies) {
        let shard_results =
            returned.unwrap_or_else(|error| indexes.iter().map(|_| Err(error.clone())).collect());
        assert_eq!(
            indexes.len(),
            shard_results.len(),
            "a shard must return one result per item"
        );
        for (index, result) in indexes.into_iter().zip(shard_results) {
            results[index] = Some(result);
        }
    }

    let unwrap = |result: Option<_>| result.expect("every item has a result");
    results.into_iter().map(unwrap).collect()
}
