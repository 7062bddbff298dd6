//! Routes a request to the coordinator of its group or transactional ID, on whichever shard that coordinator runs.
//!
//! A request that completes as soon as it is durable is sent as one message per owning shard, and holds a mesh credit
//! (a slot for one cross-shard request) until the response arrives. A request that can wait for other clients for
//! minutes (JoinGroup, SyncGroup) is parked instead and holds no credit: the owner acknowledges it at once and later
//! sends the response as a separate message, under an ID that the requesting shard chose. A requester that gives up
//! earlier sends a cancellation.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, FutureExt, LocalBoxFuture, join_all, select};
use tailwater_coordinator::{CoordinatorError, CoordinatorShard};
use tailwater_shards::sync::Notify;
use tailwater_shards::{ShardId, YieldBudget, spawn, yield_now};
use tailwater_storage::TopicPartition;

use super::partition_of::partition_of;
use super::pending::{CompletedReply, ReplyResult, Slot};
use super::runtime::{CoordinatorRuntime, Submission};
use super::{CoordinatorKind, Coordinators};
use crate::ResponseBudget;
use crate::ack_waiter::AckWaiter;
use crate::broker::BrokerShard;
use crate::routing::{Routing, scatter_gather};

/// A request addressed to the coordinator of one partition.
#[derive(Debug)]
pub(crate) struct AddressedRequest<M: CoordinatorShard> {
    partition: i32,
    request: M::Request,
}

/// A cross-shard message to another shard's coordinators.
#[derive(Debug)]
pub(crate) enum CoordinatorRequest<M: CoordinatorShard> {
    /// A single request. The reply is sent as soon as it is durable.
    One(AddressedRequest<M>),
    /// Several requests, whose replies share one response memory budget.
    Each(Vec<AddressedRequest<M>>, ResponseBudget),
    /// A request that may wait for long. It is acknowledged at once; its reply arrives separately under this ID.
    Park(u64, AddressedRequest<M>),
    /// Cancels the `Park` with this ID.
    Cancel(u64),
    /// The reply to the `Park` with this ID.
    Complete(u64, ReplyResult<M::Reply>),
    /// A request for every coordinator of the shard.
    All(M::Request),
}

impl<M: CoordinatorShard> CoordinatorRequest<M> {
    /// Returns whether the message carries a client request rather than a follow-up to one.
    pub(crate) fn is_client_request(&self) -> bool {
        !matches!(self, Self::Cancel(_) | Self::Complete(..))
    }
}

/// The response to a [`CoordinatorRequest`].
#[derive(Debug)]
pub(crate) enum CoordinatorResponse<M: CoordinatorShard> {
    /// The reply to `One`.
    One(ReplyResult<M::Reply>),
    /// The replies to `Each`, in order.
    Each(Vec<ReplyResult<M::Reply>>),
    /// The replies to `All`, one per coordinator.
    All(Result<Vec<M::Reply>, CoordinatorError>),
    /// The acknowledgement of any other message.
    Done,
}

/// Requests of other shards that are parked on this shard, each with its cancellation signal.
pub(super) type RemoteWaits = BTreeMap<(ShardId, u64), Rc<Notify>>;

/// Sends one request to the coordinator of `id` and returns its reply.
pub(crate) async fn call_one<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    id: &str,
    request: M::Request,
) -> ReplyResult<M::Reply> {
    let (partition, owner) = route_to_coordinator::<M>(broker, routing, id)?;
    let ask = AddressedRequest::<M> { partition, request };
    if owner == broker.shard {
        return finish(broker, begin(broker, ask)).await;
    }
    let reply = broker
        .call(owner, M::request(CoordinatorRequest::One(ask)))
        .await;
    match reply.ok().and_then(M::unwrap_response) {
        Some(CoordinatorResponse::One(answer)) => answer,
        _ => Err(CoordinatorError::NotAvailable),
    }
}

/// Sends each request to the coordinator of its id, in one message per shard, and returns the replies in order.
/// Replies that do not fit in `budget` are replaced by [`CoordinatorError::ResponseTooLarge`].
pub(crate) async fn ask<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    asks: impl Iterator<Item = (Arc<str>, M::Request)>,
    budget: &ResponseBudget,
) -> Vec<ReplyResult<M::Reply>> {
    let routed = asks.map(|(id, request)| {
        let (partition, owner) = route_to_coordinator::<M>(broker, routing, &id)?;
        Ok((owner, AddressedRequest::<M> { partition, request }))
    });
    scatter_gather(routed, async |owner, asks| {
        if owner == broker.shard {
            return Ok(handle_each(broker.clone(), asks, budget.clone()).await);
        }
        let request = M::request(CoordinatorRequest::Each(asks, budget.clone()));
        match broker
            .call(owner, request)
            .await
            .ok()
            .and_then(M::unwrap_response)
        {
            Some(CoordinatorResponse::Each(responses)) => Ok(responses),
            _ => Err(CoordinatorError::NotAvailable),
        }
    })
    .await
}

/// Returns the coordinator partition of `id` and the shard that owns it.
pub(crate) fn coordinator_of<M: CoordinatorKind>(
    broker: &BrokerShard,
    id: &str,
) -> Result<(i32, ShardId), CoordinatorError> {
    let image = broker.image();
    let topic = image
        .topic(M::TOPIC.name)
        .ok_or(CoordinatorError::NotCoordinator)?;
    let partition = partition_of(id, topic.partitions);
    let owner = broker.owner(TopicPartition::new(topic.id, partition));
    Ok((partition, owner))
}

/// Like [`coordinator_of`], but fails if `routing` does not allow forwarding to that shard.
fn route_to_coordinator<M: CoordinatorKind>(
    broker: &BrokerShard,
    routing: Routing,
    id: &str,
) -> Result<(i32, ShardId), CoordinatorError> {
    let (partition, owner) = coordinator_of::<M>(broker, id)?;
    if routing.covers(broker, owner) {
        Ok((partition, owner))
    } else {
        Err(CoordinatorError::NotCoordinator)
    }
}

/// Sends a request that may wait for other clients. Calls `taken` as soon as the coordinator has received it. Dropping
/// the future cancels the request.
pub(crate) async fn call_parked<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    id: &str,
    request: M::Request,
    taken: impl FnOnce(),
) -> ReplyResult<M::Reply> {
    let (partition, owner) = route_to_coordinator::<M>(broker, routing, id)?;
    let ask = AddressedRequest { partition, request };
    if owner == broker.shard {
        let wait = begin(broker, ask);
        taken();
        return finish(broker, wait).await;
    }
    let parked = &M::coordinators(broker).parked;
    let (number, slot) = parked.begin().ok_or(CoordinatorError::NotAvailable)?;
    // This guard is dropped when the reply arrives or the caller gives up.
    let _away = RemoteWaitGuard::<M> {
        broker,
        owner,
        number,
        kind: std::marker::PhantomData,
    };
    let reply = broker
        .call(owner, M::request(CoordinatorRequest::Park(number, ask)))
        .await;
    match reply.ok().and_then(M::unwrap_response) {
        Some(CoordinatorResponse::Done) => {
            taken();
            slot.completed().await.answer
        }
        _ => Err(CoordinatorError::NotAvailable),
    }
}

/// Sends a request to a local coordinator and returns the reply without waiting for durability. The reply is durable
/// once the coordinator's log is durable up to the returned offset.
pub(crate) async fn call_local<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    partition: i32,
    request: M::Request,
) -> Result<(M::Reply, Option<i64>), CoordinatorError> {
    let wait = begin::<M>(broker, AddressedRequest { partition, request })?;
    let completed = wait.slot.completed().await;
    Ok((completed.answer?, completed.durable))
}

/// Guard that cancels a request parked on another shard when dropped.
struct RemoteWaitGuard<'a, M: CoordinatorKind> {
    broker: &'a Rc<BrokerShard>,
    owner: ShardId,
    number: u64,
    kind: std::marker::PhantomData<M>,
}

impl<M: CoordinatorKind> Drop for RemoteWaitGuard<'_, M> {
    fn drop(&mut self) {
        let parked = &M::coordinators(self.broker).parked;
        if !parked.forget(self.number) || self.broker.is_stopping() {
            return;
        }
        let (broker, owner, number) = (self.broker.clone(), self.owner, self.number);
        spawn("coordinator forget", async move {
            let forget = M::request(CoordinatorRequest::Cancel(number));
            let _ = broker.call(owner, forget).await;
        })
        .detach();
    }
}

/// Sends `request` to every coordinator on the shards that `routing` allows, and returns their replies.
pub(crate) async fn call_all<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    request: M::Request,
) -> Result<Vec<M::Reply>, CoordinatorError>
where
    M::Request: Clone,
{
    let shards = (0..broker.shards).map(ShardId);
    let shards = shards.filter(|shard| routing.covers(broker, *shard));
    let requested = shards.map(|shard| {
        let request = request.clone();
        async move {
            if shard == broker.shard {
                return handle_all::<M>(broker.clone(), request).await;
            }
            let reply = broker
                .call(shard, M::request(CoordinatorRequest::All(request)))
                .await;
            match reply.ok().and_then(M::unwrap_response) {
                Some(CoordinatorResponse::All(replies)) => replies,
                _ => Err(CoordinatorError::NotAvailable),
            }
        }
    });
    let mut all = Vec::new();
    for replies in join_all(requested).await {
        all.extend(replies?);
    }
    Ok(all)
}

/// Handles a coordinator message from shard `from`.
pub(crate) fn handle_message<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    from: ShardId,
    ask: CoordinatorRequest<M>,
) -> Either<CoordinatorResponse<M>, LocalBoxFuture<'static, CoordinatorResponse<M>>>
where
    M::Request: Clone,
{
    match ask {
        CoordinatorRequest::One(ask) => {
            let (wait, broker) = (begin(broker, ask), broker.clone());
            let answer = async move { CoordinatorResponse::One(finish(&broker, wait).await) };
            return Either::Right(answer.boxed_local());
        }
        CoordinatorRequest::Each(asks, budget) => {
            let responses = handle_each(broker.clone(), asks, budget);
            return Either::Right(responses.map(CoordinatorResponse::Each).boxed_local());
        }
        CoordinatorRequest::All(request) => {
            let replies = handle_all::<M>(broker.clone(), request);
            return Either::Right(replies.map(CoordinatorResponse::All).boxed_local());
        }
        CoordinatorRequest::Park(number, ask) => handle_parked(broker, from, number, ask),
        CoordinatorRequest::Cancel(number) => {
            let remote = &M::coordinators(broker).remote;
            let gone = remote.borrow_mut().remove(&(from, number));
            if let Some(gone) = gone {
                gone.notify_one();
            }
        }
        CoordinatorRequest::Complete(number, answer) => {
            // The owning shard has already waited for durability.
            let completed = CompletedReply {
                answer,
                durable: None,
            };
            M::coordinators(broker).parked.complete(number, completed);
        }
    }
    Either::Left(CoordinatorResponse::Done)
}

/// Handles a batch of requests on this shard's coordinators and returns the replies in order.
async fn handle_each<M: CoordinatorKind>(
    broker: Rc<BrokerShard>,
    asks: Vec<AddressedRequest<M>>,
    budget: ResponseBudget,
) -> Vec<ReplyResult<M::Reply>> {
    /// The number of reply bytes that count as one unit of work when deciding whether to yield.
    const BYTES_PER_UNIT: usize = 256;
    let mut work = YieldBudget::default();
    let mut handled = Vec::with_capacity(asks.len());
    for ask in asks {
        let mut bytes = 0;
        let outcome = async {
            if budget.is_exceeded() {
                return Err(CoordinatorError::ResponseTooLarge);
            }
            let wait = begin(&broker, ask)?;
            let completed = wait.slot.completed().await;
            bytes = completed.answer.as_ref().map_or(0, M::reply_bytes);
            match budget.try_charge(bytes) {
                true => Ok((Rc::clone(&wait.runtime), completed)),
                false => Err(CoordinatorError::ResponseTooLarge),
            }
        };
        handled.push(outcome.await);
        work.spend(1 + bytes / BYTES_PER_UNIT).await;
    }
    // Wait for durability only after all requests are handled, so that their records can share WAL writes.
    let mut responses = Vec::with_capacity(handled.len());
    for outcome in handled {
        responses.push(match outcome {
            Ok((runtime, completed)) => when_durable(&broker, &runtime, completed).await,
            Err(error) => Err(error),
        });
        work.spend(1).await;
    }
    responses
}

/// Sends `request` to each coordinator of this shard and returns their replies.
async fn handle_all<M: CoordinatorKind>(
    broker: Rc<BrokerShard>,
    request: M::Request,
) -> Result<Vec<M::Reply>, CoordinatorError>
where
    M::Request: Clone,
{
    let own = M::coordinators(&broker);
    let partitions: Vec<i32> = own.runtimes.borrow().keys().copied().collect();
    // Yield after each coordinator, because one may have thousands of groups.
    let mut waits = Vec::new();
    for partition in partitions {
        let request = request.clone();
        waits.push(begin::<M>(&broker, AddressedRequest { partition, request }));
        yield_now().await;
    }
    let responses = waits.into_iter().map(|wait| finish(&broker, wait));
    let mut all = Vec::new();
    for answer in join_all(responses).await {
        match answer {
            Ok(reply) => all.push(reply),
            // The coordinator's partition was deleted in the meantime or is unreadable.
            Err(CoordinatorError::NotCoordinator) => {}
            Err(backoff) => return Err(backoff),
        }
    }
    Ok(all)
}

/// Starts a request that may wait for long (a parked request), and spawns a task that later sends the reply to shard
/// `from`.
fn handle_parked<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    from: ShardId,
    number: u64,
    ask: AddressedRequest<M>,
) {
    let wait = begin(broker, ask);
    let gone = Rc::new(Notify::new());
    let remote = &M::coordinators(broker).remote;
    remote.borrow_mut().insert((from, number), gone.clone());
    let broker = broker.clone();
    spawn("coordinator reply", async move {
        let unwrap_response = {
            let answer = pin!(finish(&broker, wait));
            let gone = pin!(gone.notified());
            match select(answer, gone).await {
                Either::Left((answer, _)) => Some(answer),
                Either::Right(_) => None,
            }
        };
        let remote = &M::coordinators(&broker).remote;
        remote.borrow_mut().remove(&(from, number));
        if let Some(unwrap_response) = unwrap_response {
            let reply = M::request(CoordinatorRequest::Complete(number, unwrap_response));
            let _ = broker.call(from, reply).await;
        }
    })
    .detach();
}

/// A request pending on a local coordinator. Dropping it cancels the request.
struct LocalWaitGuard<M: CoordinatorKind> {
    runtime: Rc<CoordinatorRuntime<M>>,
    number: u64,
    slot: Rc<Slot<M::Reply>>,
}

impl<M: CoordinatorKind> Drop for LocalWaitGuard<M> {
    fn drop(&mut self) {
        self.runtime.forget(self.number);
    }
}

/// Submits a request to a local coordinator. Requests are handled in the order of these calls.
fn begin<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    ask: AddressedRequest<M>,
) -> Result<LocalWaitGuard<M>, CoordinatorError> {
    if broker.is_stopping() {
        return Err(CoordinatorError::NotAvailable);
    }
    let runtime = M::coordinators(broker)
        .find(ask.partition)
        .ok_or(CoordinatorError::NotCoordinator)?;
    let (requested, step_ok) = runtime.ask(ask.request, &*broker.image());
    Coordinators::after_step(broker, &runtime, step_ok);
    match requested {
        Submission::Rejected(backoff) => Err(backoff),
        Submission::Accepted(number, slot) => Ok(LocalWaitGuard {
            runtime,
            number,
            slot,
        }),
    }
}

/// Waits for the reply and for the records that it depends on to be durable.
async fn finish<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    wait: Result<LocalWaitGuard<M>, CoordinatorError>,
) -> ReplyResult<M::Reply> {
    let wait = wait?;
    let completed = wait.slot.completed().await;
    when_durable(broker, &wait.runtime, completed).await
}

/// Returns a reply once the coordinator's records that it depends on are durable.
async fn when_durable<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    runtime: &CoordinatorRuntime<M>,
    completed: CompletedReply<M::Reply>,
) -> ReplyResult<M::Reply> {
    if let Some(offset) = completed.durable {
        let durable = AckWaiter::durable(broker, runtime.partition().required_offset(offset)).await;
        durable.map_err(|_| CoordinatorError::NotAvailable)?;
    }
    completed.answer
}
