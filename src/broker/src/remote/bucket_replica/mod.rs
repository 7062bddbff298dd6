//! Copies of other brokers' diskless partitions, which serve the consumers in this broker's rack.
//!
//! A *diskless* partition keeps its records in the *bucket* (object storage): the older ones in
//! segments, which its *manifest* lists, and the newer ones in its leader's *journal*. Its *mark*
//! in the metadata says how far it is committed. A *bucket replica* is a local log that is filled
//! from those objects, so no record travels between brokers. Its high watermark is the mark.
//! [`BucketReaders`] says which broker of each rack keeps the replicas of which leader.
//!
//! ```text
//!   first fetch          `load`: manifest and            `tail`: each new journal
//!   -----------> loading ---------------------> following <----+  object, once a
//!                   |    the journals so far        |     -----+  mark covers it
//!                   +------------> closed <---------+
//! ```
//!
//! A bucket replica is only a cache, and nothing repairs it. It is closed when its partition
//! changes, when it cannot keep up, when the disk is short of space, and when nobody reads it. Its
//! consumers are then sent back to the leader, and the next fetch that the leader redirects opens a
//! new one.
//!
//! # Invariants
//!
//! - A bucket replica is not in the shard's table of partitions, so only consumers' fetches see it.
//!   A shard never has both kinds of replica of one partition, because they would share a log.
//! - The high watermark is a mark of the leader whose journal the replica follows, or of an earlier
//!   leader. Batches that a deposed leader stored too late are therefore never visible.
//!
//! # Alternatives
//!
//! Fetching from the leader would be simpler, but each rack would then pay for one copy of the
//! traffic, which is what replication costs. A replica that cannot serve redirects instead of
//! failing, because some clients keep asking a broker that returned an error.

mod load;
mod tail;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join3, select};
use futures_util::{StreamExt, stream};
use tailwater_metadata::{BucketReaders, JournalMark};
use tailwater_partition::{Partition, PartitionQueue, Role, TieringError, log_config};
use tailwater_record::NO_LEADER_EPOCH;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, Instant, count_many, now, sleep, spawn, wall_clock_ms};
use tailwater_storage::{Storage, TopicPartition};
use tailwater_tiered::{Bucket, JournalAccess, JournalReader, JournalWindow, Manifest};

use self::tail::JournalTails;
use super::task_interval;
use crate::Broker;
use crate::broker::BrokerShard;

/// The interval at which replicas are checked for whether they are still wanted.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a fetch after which a replica is closed.
const IDLE_TIME_MAX: Duration = Duration::from_mins(2);
/// The time for which no replica is opened after they were closed to free disk space.
const EVICTION_PAUSE: Duration = Duration::from_mins(1);
/// The most partitions whose manifests a task loads concurrently.
const CONCURRENT_MANIFESTS_MAX: usize = 32;
/// The number of checks for a new manifest among which one lists the manifests. The others only ask
/// for the next number, which costs a twelfth as much but misses a number that is already deleted.
const CHECKS_PER_LISTING: u32 = 10;

/// One partition's bucket replica.
pub(crate) struct BucketReplica {
    pub(crate) partition: Rc<Partition>,
    /// The manifest whose journals the replica follows, once it is loaded.
    manifest: OnceCell<Rc<Manifest>>,
    /// The first object of the leader's journal that may have batches which the log lacks.
    next_object: Cell<u64>,
    /// The end offset of the newest mark that applies to `manifest`.
    marked_end: Cell<i64>,
    /// The reason why the last attempt to load the replica failed.
    load_error: RefCell<Option<String>>,
    last_fetch: Cell<Instant>,
}

impl BucketReplica {
    /// Returns whether the replica serves records.
    pub(crate) fn is_loaded(&self) -> bool {
        self.manifest.get().is_some()
    }

    /// Returns why the replica is not loaded yet, if an attempt has failed.
    pub(crate) fn load_error(&self) -> Option<String> {
        self.load_error.borrow().clone()
    }

    fn is_closed(&self) -> bool {
        self.partition.check_available().is_err()
    }

    /// Returns whether the log lacks committed records.
    fn is_behind(&self) -> bool {
        self.partition.log_end() < self.marked_end.get()
    }

    /// Makes the records below `mark` visible as far as the log has them. Returns false if the mark
    /// is from a later leader, whose journal the replica does not follow.
    fn apply_mark(&self, mark: JournalMark) -> bool {
        let Some(manifest) = self.manifest.get() else {
            return true;
        };
        if mark.manifest > manifest.number {
            return false;
        }
        self.marked_end.set(mark.end_offset);
        self.partition.limit_high_watermark(mark.end_offset);
        true
    }
}

/// A shard's bucket replicas.
#[derive(Default)]
pub(crate) struct BucketReplicas {
    open: RefCell<BTreeMap<TopicPartition, Rc<BucketReplica>>>,
    /// Notified when a replica is opened.
    opened: Notify,
    /// The replicas that wait to be loaded.
    unloaded: PartitionQueue,
    tails: JournalTails,
    has_started_tasks: Cell<bool>,
    /// When the replicas were last closed to free disk space.
    evicted_at: Cell<Option<Instant>>,
    /// The readers, with the metadata version from which they were computed.
    readers: RefCell<Option<(u64, Rc<BucketReaders>)>>,
}

impl BucketReplicas {
    /// Returns a partition's replica, if it is open.
    pub(crate) fn get(&self, tp: TopicPartition) -> Option<Rc<BucketReplica>> {
        self.open.borrow().get(&tp).cloned()
    }

    /// Closes a partition's replica if it is open, and returns it. The caller must drop its log.
    pub(crate) fn close(&self, tp: TopicPartition) -> Option<Rc<Partition>> {
        let replica = self.open.borrow_mut().remove(&tp)?;
        replica.partition.remove();
        self.tails.leave(&replica);
        Some(Rc::clone(&replica.partition))
    }

    /// Closes all replicas at shutdown. The next startup drops their logs.
    pub(crate) fn stop(&self) {
        for replica in self.all() {
            self.close(replica.partition.tp());
        }
    }

    /// Returns the size of the replicas' local logs.
    pub(super) fn size_bytes(&self) -> u64 {
        let open = self.open.borrow();
        let sizes = open.values().map(|replica| replica.partition.size_bytes());
        sizes.sum()
    }

    fn all(&self) -> Vec<Rc<BucketReplica>> {
        self.open.borrow().values().cloned().collect()
    }

    /// Sleeps for `interval`, and then for as long as no replica is open.
    async fn wait_for_round(&self, interval: Duration) {
        sleep(interval).await;
        while self.open.borrow().is_empty() {
            self.opened.notified().await;
        }
    }
}

impl Broker {
    /// Returns the brokers to which consumers of diskless partitions may be redirected.
    pub fn bucket_readers(&self) -> Rc<BucketReaders> {
        self.inner.bucket_readers()
    }

    /// Returns this shard's bucket replica of a partition, if one is open.
    pub fn bucket_replica(&self, tp: TopicPartition) -> Option<Rc<Partition>> {
        let replica = self.inner.bucket_replicas.get(tp)?;
        Some(Rc::clone(&replica.partition))
    }
}

impl BrokerShard {
    /// Returns the bucket readers of the current metadata. There are none while this node cannot
    /// reach the controller, because it then receives no marks.
    pub(crate) fn bucket_readers(&self) -> Rc<BucketReaders> {
        if !self.replica_manager.context.has_controller() {
            return Rc::default();
        }

        let image = self.image.borrow();
        let version = image.version_without_marks();
        let mut cached = self.bucket_replicas.readers.borrow_mut();
        cached.take_if(|(cached_version, _)| *cached_version != version);
        let (_, readers) =
            cached.get_or_insert_with(|| (version, Rc::new(BucketReaders::new(&image))));
        Rc::clone(readers)
    }

    /// Returns whether this broker is to serve a partition from the bucket, and has room for it.
    fn is_bucket_reader(&self, tp: TopicPartition) -> bool {
        let readers = self.bucket_readers();
        let image = self.image.borrow();
        let is_chosen = image
            .topic_by_id(tp.topic)
            .is_some_and(|topic| readers.of(topic, tp.partition).contains(&self.broker_id()));
        let evicted_at = self.bucket_replicas.evicted_at.get();
        let was_evicted = evicted_at.is_some_and(|at| at.elapsed() < EVICTION_PAUSE);
        is_chosen && !was_evicted && !self.storage.is_full()
    }

    /// Closes all bucket replicas to free their disk space, and opens none for a while.
    pub(super) fn evict_bucket_replicas(self: &Rc<Self>) {
        let replicas = &self.bucket_replicas;
        replicas.evicted_at.set(Some(now()));
        count_many(Counter::RemoteEvictedBytes, replicas.size_bytes());
        self.close_bucket_replicas(&replicas.all());
    }

    /// Returns the bucket replica that serves a consumer's fetch, and opens it if necessary.
    /// Returns `None` if this shard cannot have one at present.
    pub(crate) fn bucket_replica_for_fetch(
        self: &Rc<Self>,
        tp: TopicPartition,
    ) -> Option<Rc<BucketReplica>> {
        let Some(replica) = self.bucket_replicas.get(tp) else {
            return self.open_bucket_replica(tp);
        };
        replica.last_fetch.set(now());
        Some(replica)
    }

    /// Opens an empty bucket replica, and queues it for loading.
    fn open_bucket_replica(self: &Rc<Self>, tp: TopicPartition) -> Option<Rc<BucketReplica>> {
        let is_owned = self.owner(tp) == self.shard && !self.handoff.has_released(tp);
        let has_other_log = self.storage.has_log(tp) || self.replica_manager.is_being_replaced(tp);
        if !is_owned || has_other_log || self.is_stopping() || !self.is_bucket_reader(tp) {
            return None;
        }

        let bucket = self.bucket()?;
        let image = self.image();
        let topic = image.topic_by_id(tp.topic)?;
        let state = topic.state(tp.partition)?;
        let config = Rc::new(log_config(topic));
        let log = self.storage.open_log(tp, config, NO_LEADER_EPOCH).ok()?;
        log.observe_epoch(state.leader_epoch);
        let partition = Partition::open(log, Arc::clone(topic), Role::BucketCopy, wall_clock_ms())
            .expect("a new log has no producer state to decode");
        partition.limit_high_watermark(0);
        self.producer_budget().add(&partition);

        let replica = Rc::new(BucketReplica {
            partition,
            manifest: OnceCell::new(),
            next_object: Cell::new(0),
            marked_end: Cell::new(0),
            load_error: RefCell::default(),
            last_fetch: Cell::new(now()),
        });
        let replicas = &self.bucket_replicas;
        replicas.open.borrow_mut().insert(tp, Rc::clone(&replica));
        replicas.unloaded.push(tp);
        replicas.opened.notify_all();

        if !replicas.has_started_tasks.replace(true) {
            spawn("bucket replicas", Box::pin(run(Rc::clone(self), bucket))).detach();
        }
        Some(replica)
    }

    /// Passes the current marks of `tps` to their bucket replicas.
    pub(crate) fn apply_marks_to_bucket_replicas(self: &Rc<Self>, tps: &[TopicPartition]) {
        let replicas = &self.bucket_replicas;
        if replicas.open.borrow().is_empty() {
            return;
        }

        let image = self.image();
        let mut outdated = Vec::new();
        for replica in tps.iter().filter_map(|tp| replicas.get(*tp)) {
            let tp = replica.partition.tp();
            if replica.apply_mark(image.journal_mark(tp.topic, tp.partition)) {
                replicas.tails.wake(&replica);
            } else {
                outdated.push(replica);
            }
        }
        self.close_bucket_replicas(&outdated);
    }

    /// Closes those of `replicas` that are still open, and drops their logs.
    fn close_bucket_replicas(self: &Rc<Self>, replicas: &[Rc<BucketReplica>]) {
        let is_current = |replica: &&Rc<BucketReplica>| {
            let current = self.bucket_replicas.get(replica.partition.tp());
            current.is_some_and(|current| Rc::ptr_eq(&current, replica))
        };
        let open = replicas.iter().filter(is_current);
        let tps: Vec<_> = open.map(|replica| replica.partition.tp()).collect();
        if !tps.is_empty() {
            self.reconcile_all(tps);
        }
    }
}

/// Runs the tasks that all of a shard's bucket replicas share, until the broker stops.
async fn run(broker: Rc<BrokerShard>, bucket: Bucket) {
    if broker.is_stopping() {
        return;
    }
    let tasks = Box::pin(join3(
        load::run(&broker, &bucket),
        follow_manifests(&broker, &bucket),
        close_unwanted(&broker),
    ));
    select(tasks, pin!(broker.stopping.notified())).await;
}

/// Closes the replicas that are corrupt or idle, or that another broker should keep. Never returns.
async fn close_unwanted(broker: &Rc<BrokerShard>) {
    loop {
        broker.bucket_replicas.wait_for_round(REVIEW_INTERVAL).await;

        let mut unwanted = broker.bucket_replicas.all();
        unwanted.retain(|replica| {
            let partition = &replica.partition;
            let is_idle = replica.last_fetch.get().elapsed() > IDLE_TIME_MAX;
            (is_idle && !partition.has_watchers())
                || partition.check_online().is_err()
                || !broker.is_bucket_reader(partition.tp())
        });
        broker.close_bucket_replicas(&unwanted);
    }
}

/// Lets the replicas follow their log start offsets, and delete the local records that their
/// leaders have uploaded as segments. Never returns.
async fn follow_manifests(broker: &BrokerShard, bucket: &Bucket) {
    let interval = task_interval(bucket.config());
    for should_list in (1..=CHECKS_PER_LISTING).cycle().map(|check| check == 1) {
        broker.bucket_replicas.wait_for_round(interval).await;

        let mut replicas = broker.bucket_replicas.all();
        replicas.retain(|replica| replica.is_loaded());
        let follow = |replica: Rc<BucketReplica>| async move {
            // Ignore a failure, which the bucket has reported. The next round tries again.
            _ = Box::pin(replica.partition.follow_uploads(bucket, should_list)).await;
        };
        stream::iter(replicas)
            .for_each_concurrent(CONCURRENT_MANIFESTS_MAX, follow)
            .await;
    }
}

/// A replica, with the manifest whose journals it is to read.
struct JournalCopy {
    replica: Rc<BucketReplica>,
    manifest: Rc<Manifest>,
}

/// Appends the batches that the journals have beyond each log's end, and advances the replicas'
/// positions in the journals. `window` selects the objects to read, and `None` selects all. Returns
/// the error of each replica that failed.
async fn copy_journals(
    storage: &Storage,
    bucket: &Bucket,
    copies: &BTreeMap<TopicPartition, JournalCopy>,
    window: Option<JournalWindow>,
) -> BTreeMap<TopicPartition, TieringError> {
    let manifests = copies
        .iter()
        .map(|(tp, copy)| (*tp, Rc::clone(&copy.manifest)));
    let mut reader = JournalReader::new(bucket, JournalAccess::Stored, manifests);
    if let Some(window) = window {
        reader = reader.within(window);
    }
    for (tp, copy) in copies {
        reader.skip_to(*tp, copy.replica.partition.log_end());
    }

    let mut errors = BTreeMap::new();
    while let Some((tp, read)) = reader.next().await {
        // Skip a partition that has failed, because further batches would leave a gap.
        if errors.contains_key(&tp) {
            continue;
        }
        storage.wait_for_capacity().await;

        let append = async {
            let batches = read?;
            copies[&tp]
                .replica
                .partition
                .replay_journal(&batches)
                .await?;
            count_many(Counter::DisklessBucketReplicaBytes, batches.len() as u64);
            Ok::<(), TieringError>(())
        };
        if let Err(error) = append.await {
            errors.insert(tp, error);
        }
    }

    for copy in copies.values() {
        if let Some(entry) = copy.manifest.journals.last() {
            let reached = reader.next_object(entry.id);
            copy.replica.next_object.update(|next| next.max(reached));
        }
    }
    errors
}
