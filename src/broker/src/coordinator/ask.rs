//! The way of a request to the coordinator of its group or transactional id, wherever that is.
//!
//! What is answered as soon as it is durable goes as any request: one message to each owner, whose
//! reply holds a credit of the mesh meanwhile. What may wait for others, as a join or a sync, may do so for
//! minutes. It holds no credit: the owner answers at once that it waits, and sends the reply in a message of its
//! own, under a number that the asking shard chose. Who goes away before tells the owner.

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

/// A request to the coordinator on a partition.
#[derive(Debug)]
pub(crate) struct Asking<M: Machine> {
    partition: i32,
    request: M::Request,
}

/// What shards ask each other's coordinators.
#[derive(Debug)]
pub(crate) enum Ask<M: Machine> {
    /// A single request. The reply is sent as soon as it is durable.
    One(Asking<M>),
    /// Several requests, whose replies share one budget.
    Each(Vec<Asking<M>>, ResponseBudget),
    /// May wait for long: answered at once, the reply comes by itself under this number.
    Park(u64, Asking<M>),
    /// The asker of that `Park` has gone.
    Forget(u64),
    /// The reply to that `Park`.
    Settle(u64, Answer<M::Reply>),
    /// The same of all coordinators of the shard.
    All(M::Request),
}

impl<M: Machine> Ask<M> {
    /// Whether a client asks: what only follows from that is not.
    pub(crate) fn is_of_client(&self) -> bool {
        !matches!(self, Self::Forget(_) | Self::Settle(..))
    }
}

/// What is answered to an [`Ask`].
#[derive(Debug)]
pub(crate) enum Answered<M: Machine> {
    /// To `One`.
    One(Answer<M::Reply>),
    /// To `Each`, in order.
    Each(Vec<Answer<M::Reply>>),
    /// To `All`: what each coordinator says.
    All(Result<Vec<M::Reply>, Trouble>),
    /// To the others.
    Done,
}

/// Those of other shards that wait here, and how to tell that one has gone.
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

/// The partition that an id belongs to, and the shard that has it.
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

/// As [`coordinator_of`], if that shard may be asked.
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

/// Asks what may wait for others. `taken` is called as soon as the coordinator has the request. Dropping the
/// future forgets it.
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
    // Dropped when the answer is there, or when nobody waits for it any more.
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

/// Asks a coordinator of this shard, and waits for its answer, but not for what it tells to be durable: that is
/// everything in the log of its partition below the offset that comes with it.
pub(crate) async fn ask_here<M: Hosted>(
    broker: &Rc<Inner>,
    partition: i32,
    request: M::Request,
) -> Result<(M::Reply, Option<i64>), Trouble> {
    let wait = begin::<M>(broker, Asking { partition, request })?;
    let settled = wait.slot.settled().await;
    Ok((settled.answer?, settled.durable))
}

/// One of this shard's that waits for a coordinator of another.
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

/// Asks all coordinators of all shards within reach the same; what each says.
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

/// What the coordinators of this shard answer to another one.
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
            // It is durable.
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

/// What each of this shard's coordinators answers to the same question.
async fn answer_all<M: Hosted>(
    broker: Rc<Inner>,
    request: M::Request,
) -> Result<Vec<M::Reply>, Trouble>
where
    M::Request: Clone,
{
    let own = M::coordinators(&broker);
    let partitions: Vec<i32> = own.runtimes.borrow().keys().copied().collect();
    // One coordinator may have thousands of groups: others get their turn in between.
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
            // Its partition has gone meanwhile, or cannot be read.
            Err(Trouble::NotCoordinator) => {}
            Err(trouble) => return Err(trouble),
        }
    }
    Ok(all)
}

/// Takes in what may wait for long: answers at once, and sends the reply later.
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

/// One that waits for a coordinator of this shard. It is forgotten when this is dropped.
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

/// Asks a coordinator of this shard: the order of requests is that of these calls.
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

/// Waits for the answer, and for what it tells to be durable.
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
