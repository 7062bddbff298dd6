//! Coordinators: one for each partition of their topic, on the shard that owns it.
//!
//! Owns the coordinators of a shard, their timers, and the way of a request to the coordinator of its group or
//! transactional id. What these are is the machine's ([`Machine`]): here it gets its time, its log and its
//! askers. What differs between kinds of machines is in [`Hosted`].

mod ask;
mod internal_topic;
mod load;
mod memory;
mod partition_of;
mod runtime;
mod snapshot;
mod topics;
mod waiting;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Machine, Record};
use tailwater_group::Coordinator as Groups;
use tailwater_shards::sync::Notify;
use tailwater_shards::{now, spawn, timeout, yield_now};
use tailwater_transaction::Transactions;

use crate::broker::Inner;
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::{Change, MetadataImage, Publication, Topic};
use crate::partition::Partition;
use runtime::since_start;
use waiting::Waiting;

pub(crate) use ask::{
    Answered, Ask, answer, ask, ask_all, ask_here, ask_one, ask_parked, coordinator_of,
};
pub(crate) use internal_topic::{InternalTopic, ensure, internal_topic};
pub(crate) use memory::CoordinatorMemory;
#[cfg(test)]
pub(crate) use partition_of::partition_of;
pub(crate) use runtime::Runtime;

/// How many of a shard's connections may wait for coordinators of other shards: more than a shard
/// can have connections.
const PARKED_MAX: usize = 1 << 20;

/// How long the timer sleeps when nothing is due.
const NOTHING_DUE: Duration = Duration::from_secs(3600);

/// How long it sleeps while nothing can be written, however late something is.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// The topics of all kinds of machines.
pub(crate) const INTERNAL_TOPICS: &[&InternalTopic] = &[Groups::TOPIC, Transactions::TOPIC];

/// A kind of machine as this broker runs it.
pub(crate) trait Hosted: Machine {
    /// The topic that its records are kept in.
    const TOPIC: &'static InternalTopic;
    /// What its records are about, for logs.
    const WHAT: &'static str;
    /// Its machines grow while all coordinators together take less than this part of their memory, one in so many.
    const MEMORY_PART: u64 = 1;

    /// Those of this shard.
    fn coordinators(broker: &Inner) -> &Coordinators<Self>;

    /// What its machines live by.
    fn config(broker: &Inner) -> Arc<Self::Config>;

    /// A question to coordinators of another shard, as a message.
    fn request(ask: Ask<Self>) -> ShardRequest;

    /// What that message is answered with.
    fn answered(reply: ShardReply) -> Option<Answered<Self>>;

    /// What a request gets that came too late for what its partition knows, if so.
    fn refusal(_partition: &Partition, _request: &Self::Request) -> Option<Self::Reply> {
        None
    }

    /// Does what a machine has given out, in a task of its own if it takes time. All of its log below `durable`
    /// has to be durable before anybody else learns of it.
    fn work(_broker: &Rc<Inner>, _runtime: &Rc<Runtime<Self>>, _work: Self::Work, _durable: i64) {}

    /// Behind what a reply tells of the machine's log, which ends at `end`: it may leave when all below that
    /// offset is durable.
    fn recorded(_reply: &Self::Reply, end: i64) -> Option<i64> {
        Some(end)
    }

    /// What is written of a step's records: all, unless a mistake is planted.
    fn written(records: Vec<Record>) -> Vec<Record> {
        records
    }

    /// What is told of a reply: all, unless a mistake is planted.
    fn told(reply: Self::Reply) -> Self::Reply {
        reply
    }
}

/// The coordinators of a shard, of one kind.
pub(crate) struct Coordinators<M: Hosted> {
    runtimes: RefCell<BTreeMap<i32, Rc<Runtime<M>>>>,
    /// What connections of this shard wait for from coordinators of others, by number.
    parked: Waiting<M::Reply>,
    /// Those of other shards that wait for coordinators here.
    remote: RefCell<ask::RemoteWaits>,
    /// When the timer looks next.
    armed: Cell<Duration>,
    /// Rung when something may be due earlier than the timer knows.
    earlier: Notify,
}

impl<M: Hosted> Coordinators<M> {
    pub(crate) fn new() -> Self {
        Self {
            runtimes: RefCell::default(),
            parked: Waiting::new(PARKED_MAX),
            remote: RefCell::default(),
            armed: Cell::new(Duration::ZERO),
            earlier: Notify::new(),
        }
    }

    /// The coordinator on that partition, if this shard has it.
    pub(crate) fn find(&self, partition: i32) -> Option<Rc<Runtime<M>>> {
        self.runtimes.borrow().get(&partition).cloned()
    }

    /// All of them, in the order of their partitions.
    fn all(&self) -> Vec<Rc<Runtime<M>>> {
        self.runtimes.borrow().values().cloned().collect()
    }

    /// What comes after each step: the timer, a snapshot, and what others are to do; or a new load when the step
    /// failed.
    pub(crate) fn follow(broker: &Rc<Inner>, runtime: &Rc<Runtime<M>>, sound: bool) {
        for (work, durable) in runtime.take_work() {
            M::work(broker, runtime, work, durable);
        }
        if !sound {
            spawn(
                "coordinator load",
                load::load(broker.clone(), runtime.clone()),
            )
            .detach();
            return;
        }
        let own = M::coordinators(broker);
        if runtime.deadline().is_some_and(|due| due < own.armed.get()) {
            own.earlier.notify_one();
        }
        snapshot::begin_if_due(runtime);
    }

    /// How many machines its coordinators have had: one more with each load.
    #[cfg(test)]
    pub(crate) fn machines(&self) -> u64 {
        self.all().iter().map(|runtime| runtime.machine()).sum()
    }

    /// How many wait here, and for coordinators of other shards.
    #[cfg(test)]
    pub(crate) fn waits(&self) -> usize {
        let here = self
            .all()
            .iter()
            .map(|runtime| runtime.waits())
            .sum::<usize>();
        here + self.parked.len() + self.remote.borrow().len()
    }

    /// Panics if what must hold does not. Gives the memory that they take.
    pub(crate) fn check_invariants(&self) -> u64 {
        let all = self.all();
        all.iter().map(|runtime| runtime.check_invariants()).sum()
    }
}

/// Starts the coordinators of a broker that has just opened its partitions.
pub(crate) fn start<M: Hosted>(broker: &Rc<Inner>) {
    if let Some(topic) = broker.image().topic(M::TOPIC.name) {
        open::<M>(broker, topic);
    }
    let weak = Rc::downgrade(broker);
    spawn("coordinator timers", async move {
        while let Some(broker) = weak.upgrade() {
            let due = tick::<M>(&broker).await;
            let rung = broker.clone();
            drop(broker);
            // The timer keeps the broker alive while it sleeps, as its connections do.
            let _ = timeout(due, M::coordinators(&rung).earlier.notified()).await;
            if rung.is_stopping() {
                return;
            }
        }
    })
    .detach();
}

/// Takes notice of what changed in the metadata.
pub(crate) fn take_over<M: Hosted>(
    broker: &Rc<Inner>,
    publication: &Publication,
    before: &MetadataImage,
) {
    let now = publication.image.topic(M::TOPIC.name);
    if let Some(before) = before.topic(M::TOPIC.name)
        && now.is_none_or(|now| now.id != before.id)
    {
        for runtime in M::coordinators(broker).runtimes.take().into_values() {
            runtime.close();
        }
    }
    if let Some(topic) = now {
        open::<M>(broker, topic);
    }
    let mut changes = publication.changes.iter();
    if changes.any(|change| matches!(change, Change::DeleteTopic { .. })) {
        for runtime in M::coordinators(broker).all() {
            let sound = runtime.topics_deleted(&*publication.image);
            Coordinators::follow(broker, &runtime, sound);
        }
    }
}

/// The broker stops: nobody is answered any more.
pub(crate) fn stop<M: Hosted>(broker: &Inner) {
    let own = M::coordinators(broker);
    for runtime in own.all() {
        runtime.close();
    }
    own.earlier.notify_one();
}

/// Opens the coordinators of the partitions that this shard owns.
fn open<M: Hosted>(broker: &Rc<Inner>, topic: &Topic) {
    let own = M::coordinators(broker);
    for tp in broker.own_partitions(topic) {
        if own.find(tp.partition).is_some() {
            continue;
        }
        let partition = broker.partitions.borrow().find(tp);
        if let Ok(partition) = partition {
            let runtime = Runtime::new(partition, broker.coordinator_memory.clone());
            let mut runtimes = own.runtimes.borrow_mut();
            runtimes.insert(tp.partition, runtime.clone());
            spawn("coordinator load", load::load(broker.clone(), runtime)).detach();
        }
    }
}

/// Does what is due on all coordinators of the shard; how long until the next is.
async fn tick<M: Hosted>(broker: &Rc<Inner>) -> Duration {
    let own = M::coordinators(broker);
    for runtime in own.all() {
        if !runtime.is_due() {
            continue;
        }
        let sound = runtime.tick(&*broker.image());
        Coordinators::follow(broker, &runtime, sound);
        // A walk is due at once with its next step, and so may be another coordinator: the shard
        // looks around in between.
        yield_now().await;
    }
    let all = own.all();
    let next = all.iter().filter_map(|runtime| runtime.deadline()).min();
    let at = since_start(now());
    let mut wait = next.map_or(NOTHING_DUE, |due| due.saturating_sub(at));
    if broker.coordinator_memory.is_disk_full() {
        wait = wait.max(FULL_PAUSE);
    }
    own.armed.set(at + wait);
    wait
}
