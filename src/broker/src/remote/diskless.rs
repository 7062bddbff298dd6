//! The background tasks for partitions whose records are in object storage, and whose local log is
//! only a cache. The tasks upload new batches, delete obsolete objects, and load a partition for
//! its new leader.
//!
//! - The *bucket* is the object store, and such a partition is *diskless*.
//! - A *shard* is one of the broker's per-core threads.
//! - A shard's *journal* is the series of objects to which it writes the newest batches of all its
//!   diskless partitions.
//! - A *mark* records in the metadata how far a partition is committed.
//! - A *sweep* deletes the journal objects that are no longer needed.
//! - A *takeover* is what a newly elected leader does before it can serve: it fences the previous
//!   leader and loads the partition from the bucket.
//! - A *metadata backup* is a copy of the cluster's metadata in the bucket.
//!
//! The tasks start with the shard's first diskless partition, in
//! [`BrokerShard::register_diskless`]. [`run`] drives the journal, the marks and the sweeps.
//!
//! A takeover may begin only once a metadata backup names the partition, so that every acknowledged
//! record can be restored. [`Takeovers`] schedules that work:
//!
//! ```text
//!   queue --> needs a takeover? --no--> done
//!     ^             | yes
//!     |       in a metadata backup? --no--> request a backup --+
//!     |             | yes                                      |
//!     |       take over, in a group with other partitions      |
//!     |             |                                          |
//!     +----- pause (none after a success) <--------------------+
//! ```

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join4, select};
use tailwater_partition::{
    MarkQueue, Partition, PartitionError, PartitionQueue, TieringError, take_over,
};
use tailwater_shards::sync::{Permit, Semaphore};
use tailwater_shards::{Counter, Instant, ShardId, count, now, sleep, spawn};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Journal, RemoteError};

use super::{backup, journal_marks, journal_sweep, task_interval};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;

/// The most groups of partitions that a shard takes over at a time. With several groups, a long
/// replay does not delay all other partitions.
const GROUPS_MAX: u64 = 4;
/// The most partitions in one group.
const GROUP_PARTITIONS_MAX: usize = 2048;
/// The time for which partitions are collected for a group. One metadata update elects them in
/// several steps.
const GROUP_DELAY: Duration = Duration::from_millis(5);
/// The longest pause after a transient failure. After any other failure, the pause is one task
/// interval.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// The shortest time between two warnings about failed takeovers.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The state that other modules share with the tasks.
#[derive(Default)]
pub(super) struct DisklessState {
    /// The partitions that may need a takeover. Created when the tasks start.
    queue: OnceCell<Rc<PartitionQueue>>,
    journal: OnceCell<Rc<Journal>>,
    /// The partitions whose journal marks must be sent to the controller.
    marks: Rc<MarkQueue>,
    /// A metadata version, and whether it has diskless topics.
    has_topics: Cell<Option<(u64, bool)>>,
}

impl BrokerShard {
    /// Arranges the takeovers of a partition, if it is diskless.
    pub(crate) fn register_diskless(self: &Rc<Self>, partition: &Partition) {
        let Some(remote) = &self.remote else {
            return;
        };
        if !partition.is_diskless() {
            return;
        }

        // The shard's first diskless partition starts the tasks.
        let takeovers = remote.diskless.queue.get_or_init(|| {
            let queue = Rc::default();
            spawn(
                "diskless",
                Box::pin(run(Rc::clone(self), Rc::clone(&queue))),
            )
            .detach();
            queue
        });
        partition.set_diskless_queues(takeovers, &remote.diskless.marks);
    }

    /// Returns whether the cluster has a diskless topic. The topics are scanned once per metadata
    /// version.
    pub(crate) fn has_diskless_topics(&self) -> bool {
        let Some(remote) = &self.remote else {
            return false;
        };

        let image = self.image();
        let cached = &remote.diskless.has_topics;
        let found = match cached.get() {
            Some((version, found)) if version == image.version_without_marks() => found,
            _ => image.topics().any(|topic| topic.config.is_diskless),
        };
        cached.set(Some((image.version_without_marks(), found)));
        found
    }

    /// Returns whether a diskless partition is unavailable although the metadata names this broker
    /// as its leader.
    pub(crate) fn has_pending_takeovers(&self) -> bool {
        let partitions = self.partitions.borrow();
        self.has_diskless_topics()
            && partitions
                .all()
                .iter()
                .any(|partition| partition.needs_takeover())
    }

    /// Returns the size of the batches that wait for this shard's journal.
    pub(crate) fn journal_pending_bytes(&self) -> usize {
        self.journal().map_or(0, |journal| journal.pending_bytes())
    }

    /// Returns this shard's journal, once it has had a diskless partition.
    pub(crate) fn journal(&self) -> Option<&Rc<Journal>> {
        self.remote.as_ref()?.diskless.journal.get()
    }
}

/// Runs the journal, the takeovers, the journal marks and the journal sweeps until the broker
/// stops.
async fn run(broker: Rc<BrokerShard>, queue: Rc<PartitionQueue>) {
    // A cluster node opens its first partitions just before it learns the cluster ID.
    while broker.bucket().is_none() && !broker.is_stopping() {
        sleep(GROUP_DELAY).await;
    }
    let Some(remote) = &broker.remote else {
        return;
    };
    let Some(bucket) = broker.bucket() else {
        return;
    };
    if broker.is_stopping() {
        return;
    }

    let journal = remote.diskless.journal.get_or_init(|| Journal::new(bucket));
    let takeovers = Rc::new(Takeovers {
        broker: Rc::clone(&broker),
        journal: Rc::clone(journal),
        queue,
        busy: RefCell::default(),
        next_warning: Cell::new(now()),
    });

    let sweeps = Box::pin(journal_sweep::sweep_own(&broker, journal));
    let marks = Box::pin(journal_marks::run(&broker, &remote.diskless.marks));
    let tasks = Box::pin(join4(journal.run(), takeovers.run(), marks, sweeps));
    select(tasks, pin!(broker.stopping.notified())).await;
}

/// The scheduler of a shard's takeovers.
struct Takeovers {
    broker: Rc<BrokerShard>,
    journal: Rc<Journal>,
    queue: Rc<PartitionQueue>,
    /// The partitions that are in a takeover, or in the pause after one. They join the queue again
    /// afterwards.
    busy: RefCell<BTreeSet<TopicPartition>>,
    next_warning: Cell<Instant>,
}

impl Takeovers {
    /// Takes groups of partitions from the queue and starts their takeovers. Never returns.
    async fn run(self: Rc<Self>) {
        let groups = Semaphore::new(GROUPS_MAX);
        loop {
            // Collect a group of partitions.
            self.queue.wait().await;
            sleep(GROUP_DELAY).await;
            let permit = groups.acquire(1).await;
            let tps = self.queue.take(GROUP_PARTITIONS_MAX).await;
            // A corrupt local log is only a cache, so replace it with an empty log.
            self.broker.replace_offline_replicas(&tps);

            // Select the partitions that need a takeover and are not in one already.
            let mut ready = Vec::new();
            let mut waiting = Vec::new();
            for &tp in &tps {
                let Ok(partition) = self.broker.partitions.borrow().find(tp) else {
                    continue;
                };
                if !partition.needs_takeover() || !self.busy.borrow_mut().insert(tp) {
                    continue;
                }
                if self.may_write(&partition) {
                    ready.push(partition);
                } else {
                    waiting.push(tp);
                }
            }

            if !ready.is_empty() {
                spawn(
                    "takeover",
                    Box::pin(Rc::clone(&self).take_over_group(ready, permit)),
                )
                .detach();
            }

            // The other partitions may not write yet. Ask for a metadata backup, and try them again
            // later.
            if !waiting.is_empty() {
                self.release_after(self.retry_delay(), waiting);
                let request = async |broker: &Rc<BrokerShard>| backup::request(broker);
                // This fails only if the shard has stopped.
                _ = self
                    .broker
                    .invoke_on(ShardId(0), CallKind::Internal, request)
                    .await;
            }
        }
    }

    /// Returns whether a takeover may write to the bucket. The newest metadata backup must name the
    /// partition, and no other copy of this cluster may have been found to use the bucket.
    fn may_write(&self, partition: &Partition) -> bool {
        !self.broker.is_remote_halted()
            && backup::is_backed_up(&self.broker, partition.tp(), partition.leader_epoch())
    }

    /// Takes over one group of partitions, reports the failures, and returns all partitions to the
    /// queue.
    async fn take_over_group(self: Rc<Self>, partitions: Vec<Rc<Partition>>, permit: Permit) {
        let journal = &self.journal;
        let broker = &*self.broker;
        let failed = Box::pin(take_over(journal, &broker.storage, broker, &partitions)).await;
        drop(permit);

        // Have the uploads of segments start for the partitions that now lead.
        if let Some(remote) = &self.broker.remote {
            remote.tiering_scan_due.notify_one();
        }

        // Sort the partitions by result, which decides how long they pause.
        let mut succeeded: BTreeSet<_> =
            partitions.iter().map(|partition| partition.tp()).collect();
        let mut transient = Vec::new();
        let mut lasting = Vec::new();
        for (partition, error) in &failed {
            succeeded.remove(&partition.tp());
            match error {
                TieringError::Remote(
                    RemoteError::Unavailable { .. } | RemoteError::Conflict { .. },
                )
                | TieringError::BucketConflict { .. } => transient.push(partition.tp()),
                _ if is_role_change(error) => transient.push(partition.tp()),
                _ => lasting.push(partition.tp()),
            }
        }

        self.release_after(Duration::ZERO, succeeded.into_iter().collect());
        for (partition, error) in failed.iter().filter(|(_, error)| !is_role_change(error)) {
            Box::pin(self.report(partition, error)).await;
        }
        self.release_after(self.retry_delay(), transient);
        self.release_after(task_interval(self.journal.bucket().config()), lasting);
    }

    /// Counts and logs a failed takeover, and escalates it if another cluster writes to the bucket.
    async fn report(&self, partition: &Partition, error: &TieringError) {
        count(Counter::DisklessTakeoverErrors);
        if now() >= self.next_warning.get() {
            self.next_warning.set(now() + LOG_INTERVAL);
            tracing::warn!(
                partition = %partition.name(),
                %error,
                help = "docs/diskless.md",
                "diskless takeover failed; the partition is unavailable until a retry succeeds"
            );
        }

        match error {
            TieringError::ForeignManifest { .. } => {
                self.broker.report_foreign_manifest(partition, error).await
            }
            _ => self.broker.report_bucket_conflict(partition, error).await,
        }
    }

    fn retry_delay(&self) -> Duration {
        task_interval(self.journal.bucket().config()).min(RETRY_DELAY_MAX)
    }

    /// After `delay`, removes `tps` from the busy partitions and queues them again.
    fn release_after(self: &Rc<Self>, delay: Duration, tps: Vec<TopicPartition>) {
        if tps.is_empty() {
            return;
        }
        let this = Rc::clone(self);
        let release = async move {
            sleep(delay).await;
            for tp in tps {
                this.busy.borrow_mut().remove(&tp);
                this.queue.push(tp);
            }
        };
        spawn("takeover retry", release).detach();
    }
}

/// Returns whether `error` only means that the replica stopped leading or was closed during its
/// takeover.
fn is_role_change(error: &TieringError) -> bool {
    matches!(
        error,
        TieringError::Partition(
            PartitionError::WrongRole | PartitionError::NotFound | PartitionError::ShuttingDown
        )
    )
}
