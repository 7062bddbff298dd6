//! Routes a request to the coordinator of its group or transactional ID, on whichever shard that runs.
//!
//! A request that completes as soon as it is durable is sent as one message per owning shard and holds a mesh credit
//! until the response arrives. A request that can wait for other clients for minutes (JoinGroup, SyncGroup) is parked
//! instead and holds no credit: the owner acknowledges it at once and later sends the response as a separate message,
//! under an ID that the requesting shard chose. A requester that gives up earlier sends a cancellation.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, FutureExt, LocalBoxFuture, join_all, select};
use tailwater_coordinator::{Machine, Trouble};
use tailwater_shards::sync::Notify;
use tailwater_shards::{ShardId, YieldBudget, spawn, yield_now};
use tailwater_storage::TopicPartition;

use super::partition_of::partition_of;
use super::runtime::{Asked, Runtime};
use super::waiting::{Answer, Settled, Slot};
use super::{Coordinators, Hosted};
use crate::ResponseBudget;
use crate::broker::Inner;
use crate::reach::{Reach, ask_owners};
use crate::until::Until;

/// A request addressed to the coordinator of one partition.
#[derive(Debug)]
pub(crate) struct Asking<M: Machine> {
    partition: i32,
    request: M::Request,
}

/// A cross-shard message to another shard's coordinators.
#[derive(Debug)]
pub(crate) enum Ask<M: Machine> {
    /// A single request. The reply is sent as soon as it is durable.
    One(Asking<M>),
    /// Several requests, whose replies share one budget.
    Each(Vec<Asking<M>>, ResponseBudget),
    /// A request that may wait for long. It is acknowledged at once; its reply arrives separately under this ID.
    Park(u64, Asking<M>),
    /// Cancels the `Park` with this ID.
    Forget(u64),
    /// The reply to the `Park` with this ID.
    Settle(u64, Answer<M::Reply>),
    /// A request for every coordinator of the shard.
    All(M::Request),
}

impl<M: Machine> Ask<M> {
    /// Returns whether the message carries a client request rather than a follow-up to one.
    pub(crate) fn is_of_client(&self) -> bool {
        !matches!(self, Self::Forget(_) | Self::Settle(..))
    }
}

/// The response to an [`Ask`].
#[derive(Debug)]
pub(crate) enum Answered<M: Machine> {
    /// The reply to `One`.
    One(Answer<M::Reply>),
    /// The replies to `Each`, in order.
    Each(Vec<Answer<M::Reply>>),
    /// The replies to `All`, one per coordinator.
    All(Result<Vec<M::Reply>, Trouble>),
    /// The acknowledgement of any other message.
    Done,
}

/// Requests of other shards that are parked on this shard, each with its cancellation signal.
pub(super) type RemoteWaits = BTreeMap<(ShardId, u64), Rc<Notify>>;

/// Sends one request to the coordinator of `id` and returns its reply.
pub(crate) async fn ask_one<M: Hosted>(
    broker: &Rc<Inner>,
    reach: Reach,
    id: &str,
    request: M::Request,
) -> Answer<M::Reply> {
    let (partition, owner) = within_reach::<M>(broker, reach, id)?;
    let ask = Asking::<M> { partition, request };
    if owner == broker.shard {
        return finish(broker, begin(broker, ask)).await;
    }
    let reply = broker.call(owner, M::request(Ask::One(ask))).await;
    match reply.ok().and_then(M::answered) {
        Some(Answered::One(answer)) => answer,
        _ => Err(Trouble::NotAvailable),
    }
}

/// Sends each request to the coordinator of its id, in one message per shard, and returns the replies in order.
/// Replies that do not fit in `budget` are replaced by [`Trouble::ResponseTooLarge`].
pub(crate) async fn ask<M: Hosted>(
    broker: &Rc<Inner>,
    reach: Reach,
    asks: impl Iterator<Item = (Arc<str>, M::Request)>,
    budget: &ResponseBudget,
) -> Vec<Answer<M::Reply>> {
    let routed = asks.map(|(id, request)| {
        let (partition, owner) = within_reach::<M>(broker, reach, &id)?;
        Ok((owner, Asking::<M> { partition, request }))
    });
    ask_owners(routed, async |owner, asks| {
        if owner == broker.shard {
            return Ok(answer_each(broker.clone(), asks, budget.clone()).await);
        }
        let request = M::request(Ask::Each(asks, budget.clone()));
        match broker.call(owner, request).await.ok().and_then(M::answered) {
            Some(Answered::Each(answers)) => Ok(answers),
            _ => Err(Trouble::NotAvailable),
        }
    })
    .await
}

/// Returns the coordinator partition of `id` and the shard that owns it.
pub(crate) fn coordinator_of<M: Hosted>(
    broker: &Inner,
    id: &str,
) -> Result<(i32, ShardId), Trouble> {
    let image = broker.image();
    let topic = image.topic(M::TOPIC.name).ok_or(Trouble::NotCoordinator)?;
    let partition = partition_of(id, topic.partitions);
    let owner = broker.owner(TopicPartition::new(topic.id, partition));
    Ok((partition, owner))
}

/// Like [`coordinator_of`], but fails if `reach` does not allow forwarding to that shard.
fn within_reach<M: Hosted>(
    broker: &Inner,
    reach: Reach,
    id: &str,
) -> Result<(i32, ShardId), Trouble> {
    let (partition, owner) = coordinator_of::<M>(broker, id)?;
    if reach.covers(broker, owner) {
        Ok((partition, owner))
    } else {
        Err(Trouble::NotCoordinator)
    }
}

/// Sends a request that may wait for other clients. Calls `taken` as soon as the coordinator has received it. Dropping
/// the future cancels the request.
pub(crate) async fn ask_parked<M: Hosted>(
    broker: &Rc<Inner>,
    reach: Reach,
    id: &str,
    request: M::Request,
    taken: impl FnOnce(),
) -> Answer<M::Reply> {
    let (partition, owner) = within_reach::<M>(broker, reach, id)?;
    let ask = Asking { partition, request };
    if owner == broker.shard {
        let wait = begin(broker, ask);
        taken();
        return finish(broker, wait).await;
    }
    let parked = &M::coordinators(broker).parked;
    let (number, slot) = parked.begin().ok_or(Trouble::NotAvailable)?;
    // Dropped when the reply arrives or the caller gives up.
    let _away = Away::<M> {
        broker,
        owner,
        number,
        kind: std::marker::PhantomData,
    };
    let reply = broker.call(owner, M::request(Ask::Park(number, ask))).await;
    match reply.ok().and_then(M::answered) {
        Some(Answered::Done) => {
            taken();
            slot.settled().await.answer
        }
        _ => Err(Trouble::NotAvailable),
    }
}

/// Sends a request to a local coordinator and returns the reply without waiting for durability. The reply is durable
/// once the coordinator's log is durable up to the returned offset.
pub(crate) async fn ask_here<M: Hosted>(
    broker: &Rc<Inner>,
    partition: i32,
    request: M::Request,
) -> Result<(M::Reply, Option<i64>), Trouble> {
    let wait = begin::<M>(broker, Asking { partition, request })?;
    let settled = wait.slot.settled().await;
    Ok((settled.answer?, settled.durable))
}

/// Guard that cancels a request parked on another shard when dropped.
struct Away<'a, M: Hosted> {
    broker: &'a Rc<Inner>,
    owner: ShardId,
    number: u64,
    kind: std::marker::PhantomData<M>,
}

impl<M: Hosted> Drop for Away<'_, M> {
    fn drop(&mut self) {
        let parked = &M::coordinators(self.broker).parked;
        if !parked.forget(self.number) || self.broker.is_stopping() {
            return;
        }
        let (broker, owner, number) = (self.broker.clone(), self.owner, self.number);
        spawn("coordinator forget", async move {
            let forget = M::request(Ask::Forget(number));
            let _ = broker.call(owner, forget).await;
        })
        .detach();
    }
}

/// Sends `request` to every coordinator on the shards that `reach` allows, and returns their replies.
pub(crate) async fn ask_all<M: Hosted>(
    broker: &Rc<Inner>,
    reach: Reach,
    request: M::Request,
) -> Result<Vec<M::Reply>, Trouble>
where
    M::Request: Clone,
{
    let shards = (0..broker.shards).map(ShardId);
    let shards = shards.filter(|shard| reach.covers(broker, *shard));
    let asked = shards.map(|shard| {
        let request = request.clone();
        async move {
            if shard == broker.shard {
                return answer_all::<M>(broker.clone(), request).await;
            }
            let reply = broker.call(shard, M::request(Ask::All(request))).await;
            match reply.ok().and_then(M::answered) {
                Some(Answered::All(replies)) => replies,
                _ => Err(Trouble::NotAvailable),
            }
        }
    });
    let mut all = Vec::new();
    for replies in join_all(asked).await {
        all.extend(replies?);
    }
    Ok(all)
}

/// Handles a coordinator message from shard `from`.
pub(crate) fn answer<M: Hosted>(
    broker: &Rc<Inner>,
    from: ShardId,
    ask: Ask<M>,
) -> Either<Answered<M>, LocalBoxFuture<'static, Answered<M>>>
where
    M::Request: Clone,
{
    match ask {
        Ask::One(ask) => {
            let (wait, broker) = (begin(broker, ask), broker.clone());
            let answer = async move { Answered::One(finish(&broker, wait).await) };
            return Either::Right(answer.boxed_local());
        }
        Ask::Each(asks, budget) => {
            let answers = answer_each(broker.clone(), asks, budget);
            return Either::Right(answers.map(Answered::Each).boxed_local());
        }
        Ask::All(request) => {
            let replies = answer_all::<M>(broker.clone(), request);
            return Either::Right(replies.map(Answered::All).boxed_local());
        }
        Ask::Park(number, ask) => answer_parked(broker, from, number, ask),
        Ask::Forget(number) => {
            let remote = &M::coordinators(broker).remote;
            let gone = remote.borrow_mut().remove(&(from, number));
            if let Some(gone) = gone {
                gone.notify_one();
            }
        }
        Ask::Settle(number, answer) => {
            // The owning shard has already waited for durability.
            let settled = Settled {
                answer,
                durable: None,
            };
            M::coordinators(broker).parked.settle(number, settled);
        }
    }
    Either::Left(Answered::Done)
}

/// Handles a batch of requests on this shard's coordinators and returns the replies in order.
async fn answer_each<M: Hosted>(
    broker: Rc<Inner>,
    asks: Vec<Asking<M>>,
    budget: ResponseBudget,
) -> Vec<Answer<M::Reply>> {
    /// Bytes of a reply that count as one unit of work.
    const BYTES_PER_UNIT: usize = 256;
    let mut work = YieldBudget::default();
    let mut handled = Vec::with_capacity(asks.len());
    for ask in asks {
        let mut bytes = 0;
        let outcome = async {
            if budget.is_exceeded() {
                return Err(Trouble::ResponseTooLarge);
            }
            let wait = begin(&broker, ask)?;
            let settled = wait.slot.settled().await;
            bytes = settled.answer.as_ref().map_or(0, M::reply_bytes);
            match budget.try_charge(bytes) {
                true => Ok((Rc::clone(&wait.runtime), settled)),
                false => Err(Trouble::ResponseTooLarge),
            }
        };
        handled.push(outcome.await);
        work.spend(1 + bytes / BYTES_PER_UNIT).await;
    }
    // Waiting only now lets the records of all requests share their WAL writes.
    let mut answers = Vec::with_capacity(handled.len());
    for outcome in handled {
        answers.push(match outcome {
            Ok((runtime, settled)) => when_durable(&broker, &runtime, settled).await,
            Err(error) => Err(error),
        });
        work.spend(1).await;
    }
    answers
}

/// Sends `request` to each coordinator of this shard and returns their replies.
async fn answer_all<M: Hosted>(
    broker: Rc<Inner>,
    request: M::Request,
) -> Result<Vec<M::Reply>, Trouble>
where
    M::Request: Clone,
{
    let own = M::coordinators(&broker);
    let partitions: Vec<i32> = own.runtimes.borrow().keys().copied().collect();
    // Yield after each coordinator, because one may have thousands of groups.
    let mut waits = Vec::new();
    for partition in partitions {
        let request = request.clone();
        waits.push(begin::<M>(&broker, Asking { partition, request }));
        yield_now().await;
    }
    let answers = waits.into_iter().map(|wait| finish(&broker, wait));
    let mut all = Vec::new();
    for answer in join_all(answers).await {
        match answer {
            Ok(reply) => all.push(reply),
            // The coordinator's partition was deleted in the meantime or is unreadable.
            Err(Trouble::NotCoordinator) => {}
            Err(trouble) => return Err(trouble),
        }
    }
    Ok(all)
}

/// Starts a parked request and spawns a task that sends the reply to shard `from` later.
fn answer_parked<M: Hosted>(broker: &Rc<Inner>, from: ShardId, number: u64, ask: Asking<M>) {
    let wait = begin(broker, ask);
    let gone = Rc::new(Notify::new());
    let remote = &M::coordinators(broker).remote;
    remote.borrow_mut().insert((from, number), gone.clone());
    let broker = broker.clone();
    spawn("coordinator reply", async move {
        let answered = {
            let answer = pin!(finish(&broker, wait));
            let gone = pin!(gone.notified());
            match select(answer, gone).await {
                Either::Left((answer, _)) => Some(answer),
                Either::Right(_) => None,
            }
        };
        let remote = &M::coordinators(&broker).remote;
        remote.borrow_mut().remove(&(from, number));
        if let Some(answered) = answered {
            let reply = M::request(Ask::Settle(number, answered));
            let _ = broker.call(from, reply).await;
        }
    })
    .detach();
}

/// A request pending on a local coordinator. Dropping it cancels the request.
struct Wait<M: Hosted> {
    runtime: Rc<Runtime<M>>,
    number: u64,
    slot: Rc<Slot<M::Reply>>,
}

impl<M: Hosted> Drop for Wait<M> {
    fn drop(&mut self) {
        self.runtime.forget(self.number);
    }
}

/// Submits a request to a local coordinator. Requests are handled in the order of these calls.
fn begin<M: Hosted>(broker: &Rc<Inner>, ask: Asking<M>) -> Result<Wait<M>, Trouble> {
    if broker.is_stopping() {
        return Err(Trouble::NotAvailable);
    }
    let runtime = M::coordinators(broker)
        .find(ask.partition)
        .ok_or(Trouble::NotCoordinator)?;
    let (asked, sound) = runtime.ask(ask.request, &*broker.image());
    Coordinators::follow(broker, &runtime, sound);
    match asked {
        Asked::Refused(trouble) => Err(trouble),
        Asked::Waits(number, slot) => Ok(Wait {
            runtime,
            number,
            slot,
        }),
    }
}

/// Waits for the reply and for the records that it depends on to be durable.
async fn finish<M: Hosted>(broker: &Rc<Inner>, wait: Result<Wait<M>, Trouble>) -> Answer<M::Reply> {
    let wait = wait?;
    let settled = wait.slot.settled().await;
    when_durable(broker, &wait.runtime, settled).await
}

/// Returns a reply once the coordinator's records that it depends on are durable.
async fn when_durable<M: Hosted>(
    broker: &Rc<Inner>,
    runtime: &Runtime<M>,
    settled: Settled<M::Reply>,
) -> Answer<M::Reply> {
    if let Some(offset) = settled.durable {
        let durable = Until::durable(broker, runtime.partition().position(offset)).await;
        durable.map_err(|_| Trouble::NotAvailable)?;
    }
    settled.answer
}
