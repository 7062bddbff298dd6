//! Hosts the group and transaction coordinators: one per partition of their internal topic, on the shard that owns it.
//!
//! This module manages a shard's coordinators and their timers, and routes requests by group or transactional ID. The
//! protocol logic is in the state machines ([`Machine`]), which get their clock, log and requests from here. [`Hosted`]
//! holds what differs between the kinds of coordinator.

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

/// Limit on a shard's requests parked on other shards' coordinators. It exceeds the connections that a shard can have.
const PARKED_MAX: usize = 1 << 20;

/// The timer task's sleep when there is no deadline.
const NOTHING_DUE: Duration = Duration::from_secs(3600);

/// The timer task's minimum sleep while the disk is full, even if a deadline has passed.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// The internal topics of all kinds of coordinator.
pub(crate) const INTERNAL_TOPICS: &[&InternalTopic] = &[Groups::TOPIC, Transactions::TOPIC];

/// The binding between one kind of coordinator state machine and the broker.
pub(crate) trait Hosted: Machine {
    /// The internal topic that stores the coordinator's records.
    const TOPIC: &'static InternalTopic;
    /// The coordinator kind's name in log messages.
    const WHAT: &'static str;
    /// State machines of this kind may grow while all coordinators together use less than 1/`MEMORY_PART` of the
    /// budget.
    const MEMORY_PART: u64 = 1;

    /// Returns this shard's coordinators of this kind.
    fn coordinators(broker: &Inner) -> &Coordinators<Self>;

    /// Returns the configuration for the state machines.
    fn config(broker: &Inner) -> Arc<Self::Config>;

    /// Wraps a coordinator message in a cross-shard request.
    fn request(ask: Ask<Self>) -> ShardRequest;

    /// Extracts the coordinator response from a cross-shard reply.
    fn answered(reply: ShardReply) -> Option<Answered<Self>>;

    /// Returns an error reply if the partition's state shows that the request arrived too late.
    fn refusal(_partition: &Partition, _request: &Self::Request) -> Option<Self::Reply> {
        None
    }

    /// Runs follow-up work that a state machine emitted, in a separate task if it takes time. The work must have no
    /// external effect until the coordinator's log is durable up to offset `durable`.
    fn work(_broker: &Rc<Inner>, _runtime: &Rc<Runtime<Self>>, _work: Self::Work, _durable: i64) {}

    /// Returns the offset up to which the coordinator's log must be durable before this reply is sent. Defaults to the
    /// log end offset, `end`.
    fn recorded(_reply: &Self::Reply, end: i64) -> Option<i64> {
        Some(end)
    }

    /// Mutation testing hook: returns the records of a step to write. Without a mutant, that is all of them.
    fn written(records: Vec<Record>) -> Vec<Record> {
        records
    }

    /// Mutation testing hook: returns the reply to send. Without a mutant, it is unchanged.
    fn told(reply: Self::Reply) -> Self::Reply {
        reply
    }
}

/// A shard's coordinators of one kind.
pub(crate) struct Coordinators<M: Hosted> {
    runtimes: RefCell<BTreeMap<i32, Rc<Runtime<M>>>>,
    /// This shard's requests that are parked on other shards' coordinators, by ID.
    parked: Waiting<M::Reply>,
    /// Other shards' requests that are parked on this shard's coordinators.
    remote: RefCell<ask::RemoteWaits>,
    /// When the timer task wakes next.
    armed: Cell<Duration>,
    /// Wakes the timer task when a deadline may be earlier than `armed`.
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

    /// Returns the coordinator of `partition`, if it is on this shard.
    pub(crate) fn find(&self, partition: i32) -> Option<Rc<Runtime<M>>> {
        self.runtimes.borrow().get(&partition).cloned()
    }

    /// Returns all coordinators, sorted by partition.
    fn all(&self) -> Vec<Rc<Runtime<M>>> {
        self.runtimes.borrow().values().cloned().collect()
    }

    /// Runs after each state machine step: starts the emitted work, updates the timer and starts a snapshot if one is
    /// due. If the step failed (`sound` is false), reloads the coordinator instead.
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

    /// Returns the total number of loads of these coordinators.
    #[cfg(test)]
    pub(crate) fn machines(&self) -> u64 {
        self.all().iter().map(|runtime| runtime.machine()).sum()
    }

    /// Returns the number of requests pending on local or remote coordinators.
    #[cfg(test)]
    pub(crate) fn waits(&self) -> usize {
        let here = self
            .all()
            .iter()
            .map(|runtime| runtime.waits())
            .sum::<usize>();
        here + self.parked.len() + self.remote.borrow().len()
    }

    /// Panics if an invariant is violated. Returns the coordinators' memory usage in bytes.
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
            // Like a connection, the timer task keeps the broker alive while it sleeps.
            let _ = timeout(due, M::coordinators(&rung).earlier.notified()).await;
            if rung.is_stopping() {
                return;
            }
        }
    })
    .detach();
}

/// Applies a metadata update: opens and closes coordinators, and notifies them of deleted topics.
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

/// Closes all coordinators at shutdown.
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

/// Runs the expired timers of this shard's coordinators and returns the time until the next deadline.
async fn tick<M: Hosted>(broker: &Rc<Inner>) -> Duration {
    let own = M::coordinators(broker);
    for runtime in own.all() {
        if !runtime.is_due() {
            continue;
        }
        let sound = runtime.tick(&*broker.image());
        Coordinators::follow(broker, &runtime, sound);
        // The next step of an incremental scan, or another coordinator, may be due immediately, so yield to other
        // tasks.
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
