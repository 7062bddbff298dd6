//! Hosts the group and transaction coordinators: one per partition of their internal topic, on the
//! shard that leads the partition.
//!
//! The protocol logic is in state machines ([`CoordinatorShard`]), which get their clock, log and
//! requests from this module. [`CoordinatorKind`] holds what differs between the kinds of
//! coordinator.
//!
//! - [`follow_leadership`] opens and closes a shard's coordinators, and [`start`] spawns the task
//!   that runs their timers.
//! - `load` rebuilds a state machine from its partition, and `snapshot` keeps loads short.
//! - `routing` takes a request to the coordinator of its group or transactional ID.
//! - `runtime` passes one event to a state machine (a step) and appends the resulting records.

mod load;
mod memory;
mod partition_of;
mod pending;
mod routing;
mod runtime;
mod snapshot;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{CoordinatorShard, Topics};
use tailwater_partition::{Partition, PartitionError};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{now, spawn, timeout, yield_now};
use tailwater_storage::SnapshotWriter;
use uuid::Uuid;

use crate::BrokerError;
use crate::broker::BrokerShard;
use pending::PendingRequests;

pub(crate) use load::replay_batches;
pub(crate) use memory::{CoordinatorMemory, MemoryReservation};
#[cfg(test)]
pub(crate) use partition_of::partition_of;
pub(crate) use routing::{
    CoordinatorLocation, call_all, call_each, call_local, call_one, call_parked, coordinator_of,
    leader_of, node_of,
};
pub(crate) use runtime::{CoordinatorRuntime, Postponed, batch_of, since_start};

/// Limit on a shard's parked requests, which are requests in a long wait (such as JoinGroup) at
/// another shard's coordinator. The limit exceeds the number of connections that a shard can have.
const PARKED_MAX: usize = 1 << 20;

/// The timer task's sleep when there is no deadline.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

/// The minimum time until the timers of a coordinator that cannot write are checked again.
const BLOCKED_PAUSE: Duration = Duration::from_secs(1);

/// The definition of an internal topic. As in Kafka it is compacted, because old records stay valid
/// until superseded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InternalTopic {
    pub(crate) name: &'static str,
    /// The broker setting that gives the topic's partition count.
    pub(crate) partitions_key: &'static str,
    /// The broker setting that gives the topic's segment size.
    pub(crate) segment_bytes_key: &'static str,
    /// Additional topic configuration.
    pub(crate) configs: &'static [(&'static str, &'static str)],
}

/// The binding between one kind of coordinator state machine and the broker.
pub(crate) trait CoordinatorKind: CoordinatorShard {
    /// The state that one instance of the state machine has evicted from memory.
    type Evicted: Default;

    /// The internal topic that stores the coordinator's records.
    const TOPIC: &'static InternalTopic;
    /// The coordinator kind's name in log messages.
    const NAME: &'static str;
    /// State of this kind that has no owner may grow while all coordinators together use less than
    /// 1/`MEMORY_DIVISOR` of the budget. State with an owner is limited by the owner's share.
    const MEMORY_DIVISOR: u64 = 1;
    /// Whether this kind evicts state. If so, it implements the methods from `must_postpone` on.
    const EVICTS: bool = false;

    /// Returns this shard's coordinators of this kind.
    fn coordinators(broker: &BrokerShard) -> &Coordinators<Self>;

    /// Returns the configuration for the state machines.
    fn config(broker: &BrokerShard) -> Arc<Self::Config>;

    /// Returns an error reply if the request must not reach the state machine. Examples are an
    /// offset commit whose transaction has already ended, and a request to add a partition that
    /// this shard's metadata does not have yet.
    fn rejection(
        partition: &Partition,
        topics: &dyn Topics,
        request: &Self::Request,
    ) -> Option<Self::Reply>;

    /// Runs follow-up work that a state machine emitted, in a separate task if it takes time. The
    /// work must have no external effect until the coordinator's partition has committed the
    /// records below `end_offset`.
    fn run_follow_up(
        broker: &Rc<BrokerShard>,
        runtime: &Rc<CoordinatorRuntime<Self>>,
        work: Self::Work,
        end_offset: i64,
    );

    /// Returns the offset up to which the coordinator's partition must have committed its records
    /// before this reply is sent. Defaults to the log end offset, `end`.
    fn required_commit_offset(_reply: &Self::Reply, end: i64) -> i64 {
        end
    }

    /// Returns whether a request cannot be passed to the state machine yet, for example because it
    /// needs evicted state.
    fn must_postpone(_runtime: &CoordinatorRuntime<Self>, _request: &Self::Request) -> bool {
        false
    }

    /// Starts a task that completes a postponed request.
    fn resume(_: &Rc<BrokerShard>, _: &Rc<CoordinatorRuntime<Self>>, _: Postponed<Self>) {
        unreachable!("this kind of coordinator postpones no requests");
    }

    /// Starts the background work of eviction that is due after a step.
    fn evict_if_due(_broker: &Rc<BrokerShard>, _runtime: &Rc<CoordinatorRuntime<Self>>) {}

    /// Evicts what does not fit in memory from a state machine that is being loaded.
    async fn evict_while_loading(
        _broker: &BrokerShard,
        _runtime: &CoordinatorRuntime<Self>,
        _machine: &mut Self,
    ) -> Result<(), BrokerError> {
        Ok(())
    }

    /// Adds the state that is evicted now to a snapshot. Returns false to abandon the snapshot.
    async fn snapshot_evicted(
        _runtime: &CoordinatorRuntime<Self>,
        _writer: &mut SnapshotWriter,
    ) -> Result<bool, PartitionError> {
        Ok(true)
    }
}

/// A shard's coordinators of one kind.
pub(crate) struct Coordinators<M: CoordinatorKind> {
    /// The coordinators, by partition index.
    runtimes: RefCell<BTreeMap<i32, Rc<CoordinatorRuntime<M>>>>,
    /// This shard's requests that are parked (in a long wait) at other shards' coordinators, by ID.
    parked: PendingRequests<M::Reply>,
    /// Other shards' requests that are parked (in a long wait) at this shard's coordinators.
    parked_here: RefCell<routing::RemoteWaits>,
    /// When the timer task wakes next.
    armed: Cell<Duration>,
    /// Wakes the timer task when a deadline may be earlier than `armed`.
    earlier: Notify,
    /// Held by a load from replaying one read until it has evicted the excess. Without it, every
    /// load could exceed the memory limit by one read at the same time.
    replaying: Semaphore,
}

impl<M: CoordinatorKind> Coordinators<M> {
    pub(crate) fn new() -> Self {
        Self {
            runtimes: RefCell::default(),
            parked: PendingRequests::new(PARKED_MAX),
            parked_here: RefCell::default(),
            armed: Cell::new(Duration::ZERO),
            earlier: Notify::new(),
            replaying: Semaphore::new(1),
        }
    }

    /// Returns the number of coordinators on this shard.
    pub(crate) fn count(&self) -> usize {
        self.runtimes.borrow().len()
    }

    /// Returns the coordinator of `partition`, if it is on this shard.
    pub(crate) fn find(&self, partition: i32) -> Option<Rc<CoordinatorRuntime<M>>> {
        self.runtimes.borrow().get(&partition).cloned()
    }

    /// Returns all coordinators, sorted by partition.
    pub(crate) fn all(&self) -> Vec<Rc<CoordinatorRuntime<M>>> {
        self.runtimes.borrow().values().cloned().collect()
    }

    /// Runs after each state machine step: starts the emitted work, updates the timer and starts a
    /// snapshot if one is due. If the step failed (`step_ok` is false), reloads the coordinator
    /// instead.
    pub(crate) fn after_step(
        broker: &Rc<BrokerShard>,
        runtime: &Rc<CoordinatorRuntime<M>>,
        step_ok: bool,
    ) {
        for follow_up in runtime.take_work() {
            M::run_follow_up(broker, runtime, follow_up.work, follow_up.end_offset);
        }

        if !step_ok {
            spawn(
                "coordinator load",
                load::load(broker.clone(), runtime.clone()),
            )
            .detach();
            return;
        }

        // Wake the timer task if the step set a deadline before the task's next wake-up.
        let coordinators = M::coordinators(broker);
        let next_wake_up = coordinators.armed.get();
        if runtime.deadline().is_some_and(|due| due < next_wake_up) {
            coordinators.earlier.notify_one();
        }

        snapshot::begin_if_due(runtime);
        M::evict_if_due(broker, runtime);
    }

    /// Returns the total number of loads of these coordinators.
    #[cfg(test)]
    pub(crate) fn load_count(&self) -> u64 {
        self.all().iter().map(|runtime| runtime.load_count()).sum()
    }

    /// Returns the number of requests pending on local or remote coordinators.
    #[cfg(test)]
    pub(crate) fn waits(&self) -> usize {
        let here = self
            .all()
            .iter()
            .map(|runtime| runtime.waits())
            .sum::<usize>();
        here + self.parked.len() + self.parked_here.borrow().len()
    }

    /// Panics if an invariant is violated. Returns the coordinators' memory usage in bytes.
    pub(crate) fn check_invariants(&self) -> u64 {
        let all = self.all();
        all.iter().map(|runtime| runtime.check_invariants()).sum()
    }
}

/// Starts the coordinators of a broker that has just opened its partitions.
pub(crate) fn start<M: CoordinatorKind>(broker: &Rc<BrokerShard>) {
    follow_leadership::<M>(broker);

    let weak = Rc::downgrade(broker);
    spawn("coordinator timers", async move {
        while let Some(broker) = weak.upgrade() {
            let due = tick::<M>(&broker).await;
            // Like a connection, the timer task keeps the broker alive while it sleeps.
            let _ = timeout(due, M::coordinators(&broker).earlier.notified()).await;
            if broker.is_stopping() {
                return;
            }
        }
    })
    .detach();
}

/// Applies a metadata update: opens and closes coordinators, and notifies them of deleted topics.
pub(crate) fn apply_metadata<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    deleted_topics: &[Uuid],
) {
    follow_leadership::<M>(broker);
    if !deleted_topics.is_empty() {
        for runtime in M::coordinators(broker).all() {
            let step_ok = runtime.topics_deleted(&*broker.image());
            Coordinators::after_step(broker, &runtime, step_ok);
        }
    }
}

/// Closes all coordinators at shutdown.
pub(crate) fn stop<M: CoordinatorKind>(broker: &BrokerShard) {
    let coordinators = M::coordinators(broker);
    for runtime in coordinators.all() {
        runtime.close();
    }
    coordinators.earlier.notify_one();
}

/// Makes this shard's coordinators match the partitions of the internal topic that the shard leads.
pub(crate) fn follow_leadership<M: CoordinatorKind>(broker: &Rc<BrokerShard>) {
    if broker.is_stopping() {
        return;
    }

    let coordinators = M::coordinators(broker);
    let led_partition = |tp| {
        let partition = broker.partitions.borrow().find(tp).ok();
        partition.filter(|partition| partition.is_leader())
    };

    // Close the coordinators whose partition was deleted or whose leader epoch has ended.
    for runtime in coordinators.all() {
        let tp = runtime.partition().tp();
        let is_replaced =
            led_partition(tp).is_none_or(|led| !Rc::ptr_eq(&led, runtime.partition()));
        if is_replaced || runtime.is_closed() {
            coordinators.runtimes.borrow_mut().remove(&tp.partition);
            runtime.close();
        }
    }

    // Load a coordinator for each partition that this shard leads and that has no coordinator.
    let image = broker.image();
    let Some(topic) = image.topic(M::TOPIC.name) else {
        return;
    };
    for partition in broker.own_partitions(topic).filter_map(led_partition) {
        let index = partition.tp().partition;
        if coordinators.find(index).is_none() {
            let runtime = CoordinatorRuntime::new(partition, broker.coordinator_memory.clone());
            coordinators
                .runtimes
                .borrow_mut()
                .insert(index, runtime.clone());
            spawn("coordinator load", load::load(broker.clone(), runtime)).detach();
        }
    }
}

/// Runs the expired timers of this shard's coordinators and returns the time until the next
/// deadline.
async fn tick<M: CoordinatorKind>(broker: &Rc<BrokerShard>) -> Duration {
    let coordinators = M::coordinators(broker);
    for runtime in coordinators.all() {
        if !runtime.is_due() {
            continue;
        }
        let step_ok = runtime.tick(&*broker.image());
        Coordinators::after_step(broker, &runtime, step_ok);
        // A state machine splits long work into several steps, so its next step or another
        // coordinator may be due immediately. Yield to other tasks first.
        yield_now().await;
    }

    // Find the next deadline. A coordinator that cannot write leaves its timers expired, so it gets
    // a minimum wait to avoid a busy loop.
    let runtimes = coordinators.all();
    let current_time = since_start(now());
    let waits = runtimes.iter().filter_map(|runtime| {
        let wait = runtime.deadline()?.saturating_sub(current_time);
        if runtime.is_write_blocked() {
            Some(wait.max(BLOCKED_PAUSE))
        } else {
            Some(wait)
        }
    });
    let wait = waits.min().unwrap_or(IDLE_SLEEP);

    coordinators.armed.set(current_time + wait);
    wait
}
