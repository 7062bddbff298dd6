//! Manages the replicas of one shard, like Kafka's `ReplicaManager`.
//!
//! | module | work |
//! |---|---|
//! | `update` | describes what a new metadata image changes |
//! | `assignment` | opens and drops replicas, and applies their roles, as the metadata directs |
//! | `alter_partition` | sends the leaders' ISR proposals to the controller |
//! | `lost_replicas` | reports corrupt replicas, so that they can be replaced |
//! | `failover` | times what clients learn about a failed broker |
//! | `health` | detects a degraded disk and the loss of contact |
//! | `reports` | reports logs and resignations for elections |
//!
//! A standalone broker has the only replica of every partition, so it needs only `update` and
//! `assignment`.

mod alter_partition;
mod assignment;
mod failover;
mod health;
mod lost_replicas;
mod reports;
mod update;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_partition::{Partition, PartitionQueue, ReplicaContext};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, Task, YieldBudget, spawn};
use tailwater_storage::TopicPartition;

use crate::broker::BrokerShard;
use failover::Failovers;
use lost_replicas::LostReplica;

pub(crate) use assignment::LogDrops;

/// The most partitions in one request to the controller.
const REQUEST_PARTITIONS_MAX: usize = 2000;
/// The limits on the delay before a failed request to the controller is repeated.
const CONTROLLER_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// The replication state of one shard.
pub(crate) struct ReplicaManager {
    pub(crate) context: Rc<ReplicaContext>,
    /// The replicas that the fetchers must look at again.
    pub(crate) changed: PartitionQueue,
    /// The replicas whose logs are being dropped. They cannot be opened again until that is
    /// durable.
    dropping: RefCell<BTreeSet<TopicPartition>>,
    /// Notified when replicas leave `dropping`.
    dropped: Notify,
    /// The corrupt replicas that await their replacement.
    lost: RefCell<BTreeMap<TopicPartition, LostReplica>>,
    /// When each registered broker last sent a fetch to this shard.
    peer_contact: RefCell<BTreeMap<i32, Instant>>,
    failovers: Failovers,
    /// The background tasks, which keep the broker alive until [`Self::stop`].
    tasks: RefCell<Vec<Task<()>>>,
}

impl ReplicaManager {
    pub(crate) fn new(context: Rc<ReplicaContext>) -> Self {
        Self {
            context,
            changed: PartitionQueue::default(),
            dropping: RefCell::default(),
            dropped: Notify::new(),
            lost: RefCell::default(),
            peer_contact: RefCell::default(),
            failovers: Failovers::default(),
            tasks: RefCell::default(),
        }
    }

    /// Starts a cluster node's background tasks.
    pub(crate) fn start_replication(&self, broker: &Rc<BrokerShard>) {
        let broker = || Rc::clone(broker);
        self.tasks.replace(vec![
            spawn("isr checks", run_isr_checks(broker())),
            spawn("alter partition", Box::pin(alter_partition::run(broker()))),
            spawn("lost replicas", Box::pin(lost_replicas::run(broker()))),
            spawn("deferred leaders", run_deferred_leaders(broker())),
        ]);
    }

    /// Cancels the background tasks.
    pub(crate) fn stop(&self) {
        self.tasks.take();
    }

    /// Returns whether a partition's replica is being dropped, or is corrupt and awaits that.
    pub(crate) fn is_being_replaced(&self, tp: TopicPartition) -> bool {
        self.dropping.borrow().contains(&tp) || self.lost.borrow().contains_key(&tp)
    }

    /// Waits until no log is being dropped.
    async fn wait_for_drops(&self) {
        while !self.dropping.borrow().is_empty() {
            self.dropped.notified().await;
        }
    }
}

impl BrokerShard {
    pub(crate) fn replica(&self, tp: TopicPartition) -> Option<Rc<Partition>> {
        self.partitions.borrow().find(tp).ok()
    }

    /// Returns this process's broker epoch, or -1 before its first metadata.
    pub(crate) fn broker_epoch(&self) -> i64 {
        let image = self.image.borrow();
        let registration = image
            .cluster()
            .and_then(|cluster| cluster.broker(self.broker_id()));
        registration.map_or(-1, |registration| registration.epoch)
    }

    /// Makes every leader take a change of the [`ReplicaContext`] into account.
    async fn refresh_leaders(&self) {
        let all = self.partitions.borrow().all();
        let mut work = YieldBudget::default();
        for partition in all {
            partition.refresh();
            work.spend(1).await;
        }
    }
}

/// Checks the ISR of each leader whose check is due. Never returns.
async fn run_isr_checks(broker: Rc<BrokerShard>) {
    loop {
        let due = broker.replica_manager.context.due_isr_checks().await;
        for partition in due.into_iter().filter_map(|tp| broker.replica(tp)) {
            partition.check_isr();
        }
    }
}

/// Loads the coordinators of *deferred leaders*. Such a replica was elected while it was truncating
/// its log, and began to lead only afterwards, without a further metadata update.
async fn run_deferred_leaders(broker: Rc<BrokerShard>) {
    let queue = &broker.replica_manager.context.deferred_leaders;
    loop {
        queue.take(usize::MAX).await;
        broker.update_coordinators(&[]);
    }
}
