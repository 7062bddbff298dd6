//! Routes a request to the coordinator of its group or transactional ID, on whichever shard that
//! coordinator runs.
//!
//! Most requests complete as soon as their records are committed. [`call_one`] and [`call_each`]
//! send them in one message per owning shard, which holds a mesh credit (a slot for one cross-shard
//! request) until the response arrives.
//!
//! JoinGroup and SyncGroup can wait for other clients for minutes. [`call_parked`] parks such a
//! request, so that it holds no credit: the owner acknowledges the request at once and later sends
//! the response as a separate message, under an ID that the requesting shard chose.
//!
//! ```text
//!   requesting shard                    owning shard
//!   call_parked      -- request, ID --> handle_parked
//!                    <-- acknowledged --
//!   complete_parked  <-- reply, ID ---- (when the reply is ready)
//!   (caller gave up) -- ID -----------> cancel_parked
//! ```

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, join_all, select};
use tailwater_coordinator::{CoordinatorError, CoordinatorShard, Owner};
use tailwater_metadata::NO_LEADER;
use tailwater_partition::Partition;
use tailwater_shards::sync::Notify;
use tailwater_shards::{ShardId, YieldBudget, spawn, yield_now};
use tailwater_storage::TopicPartition;

use super::partition_of::partition_of;
use super::pending::{CompletedReply, ReplyResult, Slot};
use super::runtime::{CoordinatorRuntime, Submission, Submitted};
use super::{CoordinatorKind, Coordinators};
use crate::ResponseBudget;
use crate::broker::BrokerShard;
use crate::cross_shard::{CallKind, scatter_gather};
use crate::routing::Routing;

/// A request addressed to the coordinator of one partition.
struct AddressedRequest<M: CoordinatorShard> {
    partition: i32,
    request: M::Request,
    /// The principal that has sent the request. `None` is the cluster itself.
    requester: Option<Owner>,
}

impl<M: CoordinatorShard> AddressedRequest<M> {
    /// Addresses a request that is charged to no principal.
    fn new(partition: i32, request: M::Request) -> Self {
        Self {
            partition,
            request,
            requester: None,
        }
    }
}

/// Where the coordinator of a group or transactional ID runs on this broker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CoordinatorLocation {
    /// The partition of the coordinator's internal topic.
    pub(crate) partition: i32,
    /// The shard that owns the partition.
    pub(crate) owner: ShardId,
}

/// The leader of a coordinator's partition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CoordinatorLeader {
    /// The leader's broker ID, or `NO_LEADER`.
    pub(crate) broker_id: i32,
    /// The leader epoch, which Kafka calls the coordinator epoch.
    pub(crate) epoch: i32,
}

/// The identity of another shard's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RemoteRequestId {
    /// The requesting shard.
    pub(super) from: ShardId,
    /// The ID that the requesting shard assigned.
    pub(super) request_id: u64,
}

/// Requests of other shards that are parked on this shard, each with its cancellation signal.
pub(super) type RemoteWaits = BTreeMap<RemoteRequestId, Rc<Notify>>;

/// Sends one request to the coordinator of `id` and returns its reply.
pub(crate) async fn call_one<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    id: &str,
    request: M::Request,
    requester: Option<Owner>,
) -> ReplyResult<M::Reply> {
    let CoordinatorLocation { partition, owner } = route_to_coordinator::<M>(broker, routing, id)?;
    let request = AddressedRequest::<M> {
        partition,
        request,
        requester,
    };
    let handle = async move |broker: &Rc<BrokerShard>| finish(begin(broker, request)).await;
    broker.invoke_on(owner, CallKind::Client, handle).await?
}

/// Sends each request to the coordinator of its id, in one message per shard, and returns the
/// replies in order. Replies that do not fit in `budget` are replaced by
/// [`CoordinatorError::ResponseTooLarge`].
pub(crate) async fn call_each<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    requests: impl Iterator<Item = (Arc<str>, M::Request)>,
    budget: &ResponseBudget,
) -> Vec<ReplyResult<M::Reply>> {
    let routed = requests.map(|(id, request)| {
        let CoordinatorLocation { partition, owner } =
            route_to_coordinator::<M>(broker, routing, &id)?;
        Ok((owner, AddressedRequest::<M>::new(partition, request)))
    });
    scatter_gather(routed, async |owner, requests| {
        let budget = budget.clone();
        let handle =
            async move |broker: &Rc<BrokerShard>| handle_each(broker, requests, &budget).await;
        Ok(broker.invoke_on(owner, CallKind::Client, handle).await?)
    })
    .await
}

/// Returns the coordinator partition of `id` and the shard that owns it.
pub(crate) fn coordinator_of<M: CoordinatorKind>(
    broker: &BrokerShard,
    id: &str,
) -> Result<CoordinatorLocation, CoordinatorError> {
    let image = broker.image();
    let topic = image
        .topic(M::TOPIC.name)
        .ok_or(CoordinatorError::NotCoordinator)?;
    let partition = partition_of(id, topic.partitions);
    let owner = broker.owner(TopicPartition::new(topic.id, partition));
    Ok(CoordinatorLocation { partition, owner })
}

/// Returns the broker ID of the coordinator of `id`, or `None` if its partition does not exist or
/// has no leader.
pub(crate) fn node_of<M: CoordinatorKind>(broker: &BrokerShard, id: &str) -> Option<i32> {
    let image = broker.image.borrow();
    let topic = image.topic(M::TOPIC.name)?;
    let state = broker.partition_state(topic, partition_of(id, topic.partitions));
    (state.leader != NO_LEADER).then_some(state.leader)
}

/// Returns the leader of the coordinator partition of `id` in a cluster. Returns `None` on a
/// standalone broker, and until the internal topic exists.
pub(crate) fn leader_of<M: CoordinatorKind>(
    broker: &BrokerShard,
    id: &str,
) -> Option<CoordinatorLeader> {
    let image = broker.image.borrow();
    let topic = image.topic(M::TOPIC.name)?;
    let state = topic.state(partition_of(id, topic.partitions))?;
    Some(CoordinatorLeader {
        broker_id: state.leader,
        epoch: state.leader_epoch,
    })
}

/// Like [`coordinator_of`], but fails if `routing` does not allow forwarding to that shard.
fn route_to_coordinator<M: CoordinatorKind>(
    broker: &BrokerShard,
    routing: Routing,
    id: &str,
) -> Result<CoordinatorLocation, CoordinatorError> {
    let location = coordinator_of::<M>(broker, id)?;
    if routing.covers(broker.shard, location.owner) {
        Ok(location)
    } else {
        Err(CoordinatorError::NotCoordinator)
    }
}

/// Sends a request that may wait for other clients. Calls `on_received` as soon as the coordinator
/// has received it. Dropping the future cancels the request.
pub(crate) async fn call_parked<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    id: &str,
    request: M::Request,
    requester: Option<Owner>,
    on_received: impl FnOnce(),
) -> ReplyResult<M::Reply> {
    let CoordinatorLocation { partition, owner } = route_to_coordinator::<M>(broker, routing, id)?;
    let request = AddressedRequest {
        partition,
        request,
        requester,
    };

    // A request to a local coordinator needs no mesh credit, so it waits in place.
    if owner == broker.shard {
        let wait = begin(broker, request);
        on_received();
        return finish(wait).await;
    }

    // Register a slot for the reply, which arrives in a message of its own.
    let parked = &M::coordinators(broker).parked;
    let (request_id, slot) = parked.begin().ok_or(CoordinatorError::NotAvailable)?;
    // This guard is dropped when the reply arrives or the caller gives up.
    let _guard = RemoteWaitGuard::<M> {
        broker,
        owner,
        request_id,
        kind: std::marker::PhantomData,
    };

    // Hand the request to the owning shard.
    let from = broker.shard;
    let park =
        async move |broker: &Rc<BrokerShard>| handle_parked::<M>(broker, from, request_id, request);
    broker.invoke_on(owner, CallKind::Client, park).await?;
    on_received();

    slot.completed().await.result
}

/// Sends a request to a local coordinator. The reply waits for the commit of the records that it
/// depends on, unless `skips_wait` returns true for the coordinator's partition.
pub(crate) async fn call_local<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    partition: i32,
    request: M::Request,
    skips_wait: impl FnOnce(&Partition) -> bool,
) -> ReplyResult<M::Reply> {
    let wait = begin::<M>(broker, AddressedRequest::new(partition, request))?;
    let completed = wait.slot.completed().await;
    if skips_wait(wait.runtime.partition()) {
        completed.result
    } else {
        when_committed(&wait.runtime, completed).await
    }
}

/// Guard that cancels a request parked on another shard when dropped.
struct RemoteWaitGuard<'a, M: CoordinatorKind> {
    broker: &'a Rc<BrokerShard>,
    owner: ShardId,
    request_id: u64,
    kind: std::marker::PhantomData<M>,
}

impl<M: CoordinatorKind> Drop for RemoteWaitGuard<'_, M> {
    fn drop(&mut self) {
        let parked = &M::coordinators(self.broker).parked;
        if !parked.forget(self.request_id) || self.broker.is_stopping() {
            return;
        }

        // The caller gave up before the reply arrived. Tell the owning shard to cancel the request.
        let broker = self.broker.clone();
        let owner = self.owner;
        let request_id = self.request_id;
        spawn("coordinator cancel", async move {
            let from = broker.shard;
            let cancel =
                async move |broker: &Rc<BrokerShard>| cancel_parked::<M>(broker, from, request_id);
            let _ = broker.invoke_on(owner, CallKind::Internal, cancel).await;
        })
        .detach();
    }
}

/// Sends `request` to every coordinator on the shards that `routing` allows, and returns their
/// replies.
pub(crate) async fn call_all<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    request: M::Request,
) -> Result<Vec<M::Reply>, CoordinatorError>
where
    M::Request: Clone,
{
    let shards = (0..broker.shards).map(ShardId);
    let shards = shards.filter(|shard| routing.covers(broker.shard, *shard));
    let calls = shards.map(|shard| {
        let request = request.clone();
        let handle = async move |broker: &Rc<BrokerShard>| handle_all::<M>(broker, request).await;
        broker.invoke_on(shard, CallKind::Client, handle)
    });

    let mut all = Vec::new();
    for replies in join_all(calls).await {
        all.extend(replies??);
    }
    Ok(all)
}

/// Handles a batch of requests on this shard's coordinators and returns the replies in order.
async fn handle_each<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    requests: Vec<AddressedRequest<M>>,
    budget: &ResponseBudget,
) -> Vec<ReplyResult<M::Reply>> {
    /// The number of reply bytes that count as one unit of work when deciding whether to yield.
    const BYTES_PER_UNIT: usize = 256;

    let mut work = YieldBudget::default();

    // Run each request, and charge its reply to the budget.
    let mut handled = Vec::with_capacity(requests.len());
    for request in requests {
        let mut bytes = 0;
        let outcome = async {
            if budget.is_exceeded() {
                return Err(CoordinatorError::ResponseTooLarge);
            }
            let wait = begin(broker, request)?;
            let completed = wait.slot.completed().await;
            bytes = completed.result.as_ref().map_or(0, M::reply_bytes);
            if budget.try_charge(bytes) {
                Ok((Rc::clone(&wait.runtime), completed))
            } else {
                Err(CoordinatorError::ResponseTooLarge)
            }
        };
        handled.push(outcome.await);
        work.spend(1 + bytes / BYTES_PER_UNIT).await;
    }

    // Wait for the commit only after all requests are handled, so that their records can share WAL
    // writes.
    let mut responses = Vec::with_capacity(handled.len());
    for outcome in handled {
        responses.push(match outcome {
            Ok((runtime, completed)) => when_committed(&runtime, completed).await,
            Err(error) => Err(error),
        });
        work.spend(1).await;
    }
    responses
}

/// Sends `request` to each coordinator of this shard and returns their replies.
async fn handle_all<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    request: M::Request,
) -> Result<Vec<M::Reply>, CoordinatorError>
where
    M::Request: Clone,
{
    let coordinators = M::coordinators(broker);
    let partitions: Vec<i32> = coordinators.runtimes.borrow().keys().copied().collect();

    // Yield after each coordinator, because one may have thousands of groups.
    let mut waits = Vec::new();
    for partition in partitions {
        let request = request.clone();
        waits.push(begin::<M>(
            broker,
            AddressedRequest::new(partition, request),
        ));
        yield_now().await;
    }

    // Collect the replies.
    let responses = waits.into_iter().map(|wait| finish(wait));
    let mut all = Vec::new();
    for result in join_all(responses).await {
        match result {
            Ok(reply) => all.push(reply),
            // The coordinator's partition was deleted in the meantime or is unreadable.
            Err(CoordinatorError::NotCoordinator) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

/// Starts a request that may wait for long (a parked request), and spawns a task that later sends
/// the reply to shard `from`.
fn handle_parked<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    from: ShardId,
    request_id: u64,
    request: AddressedRequest<M>,
) {
    let wait = begin(broker, request);

    // Register the signal through which `cancel_parked` ends the wait.
    let cancelled = Rc::new(Notify::new());
    let parked_here = &M::coordinators(broker).parked_here;
    parked_here
        .borrow_mut()
        .insert(RemoteRequestId { from, request_id }, cancelled.clone());

    let broker = broker.clone();
    spawn("coordinator reply", async move {
        // Wait for the reply or the cancellation. Dropping `finished` cancels the request at the
        // coordinator.
        let result = {
            let finished = pin!(finish(wait));
            match select(finished, pin!(cancelled.notified())).await {
                Either::Left((result, _)) => Some(result),
                Either::Right(_) => None,
            }
        };

        let parked_here = &M::coordinators(&broker).parked_here;
        parked_here
            .borrow_mut()
            .remove(&RemoteRequestId { from, request_id });

        if let Some(result) = result {
            let complete = async move |broker: &Rc<BrokerShard>| {
                complete_parked::<M>(broker, request_id, result)
            };
            let _ = broker.invoke_on(from, CallKind::Internal, complete).await;
        }
    })
    .detach();
}

/// Cancels the request that shard `from` has parked on this shard, unless it has completed.
fn cancel_parked<M: CoordinatorKind>(broker: &BrokerShard, from: ShardId, request_id: u64) {
    let parked_here = &M::coordinators(broker).parked_here;
    let cancelled = parked_here
        .borrow_mut()
        .remove(&RemoteRequestId { from, request_id });
    if let Some(cancelled) = cancelled {
        cancelled.notify_one();
    }
}

/// Delivers the reply to a request that this shard has parked on another shard.
fn complete_parked<M: CoordinatorKind>(
    broker: &BrokerShard,
    request_id: u64,
    result: ReplyResult<M::Reply>,
) {
    // The owning shard has already waited for the commit.
    let completed = CompletedReply {
        result,
        end_offset: None,
    };
    M::coordinators(broker)
        .parked
        .complete(request_id, completed);
}

/// A request pending on a local coordinator. Dropping it cancels the request.
struct LocalWaitGuard<M: CoordinatorKind> {
    runtime: Rc<CoordinatorRuntime<M>>,
    request_id: u64,
    slot: Rc<Slot<M::Reply>>,
}

impl<M: CoordinatorKind> Drop for LocalWaitGuard<M> {
    fn drop(&mut self) {
        self.runtime.forget(self.request_id);
    }
}

/// Submits a request to a local coordinator. Requests are handled in the order of these calls,
/// except for those that must wait for evicted state.
fn begin<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    addressed: AddressedRequest<M>,
) -> Result<LocalWaitGuard<M>, CoordinatorError> {
    if broker.is_stopping() {
        return Err(CoordinatorError::NotAvailable);
    }

    let runtime = M::coordinators(broker)
        .find(addressed.partition)
        .ok_or(CoordinatorError::NotCoordinator)?;

    let Submitted {
        submission,
        step_ok,
        postponed,
    } = runtime.submit(addressed.request, addressed.requester, &*broker.image());
    if let Some(postponed) = postponed {
        M::resume(broker, &runtime, postponed);
    }
    Coordinators::after_step(broker, &runtime, step_ok);
    match submission {
        Submission::Rejected(error) => Err(error),
        Submission::Accepted(request_id, slot) => Ok(LocalWaitGuard {
            runtime,
            request_id,
            slot,
        }),
    }
}

/// Waits for the reply and for the records that it depends on to be committed.
async fn finish<M: CoordinatorKind>(
    wait: Result<LocalWaitGuard<M>, CoordinatorError>,
) -> ReplyResult<M::Reply> {
    let wait = wait?;
    let completed = wait.slot.completed().await;
    when_committed(&wait.runtime, completed).await
}

/// Returns a reply once the coordinator's records that it depends on are committed.
async fn when_committed<M: CoordinatorKind>(
    runtime: &CoordinatorRuntime<M>,
    completed: CompletedReply<M::Reply>,
) -> ReplyResult<M::Reply> {
    if let Some(offset) = completed.end_offset {
        runtime.wait_committed(offset).await?;
    }
    completed.result
}
