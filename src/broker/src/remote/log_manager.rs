//! Schedules the uploads of one thread's partitions to tiered storage, like Kafka's
//! `RemoteLogManager`. In a cluster, it also has newly elected replicas compare their logs with
//! what was uploaded.
//!
//! - A *shard* is one of the broker's per-core threads.
//! - The *bucket* is the object store.
//! - A partition's *manifest* is the object that lists its uploaded segments.
//! - A *bucket check* ([`RemoteLogManager::check_elected_leaders`]) compares a newly elected
//!   replica's log with the manifest. It is *optional* if the replica may lead without it while the
//!   bucket is unavailable, and *required* otherwise.
//! - A *conflict* is a check's finding that another copy of the cluster, for example one started
//!   from disk snapshots, has written to the bucket. Uploads and deletions are then *halted*.
//!
//! [`RemoteLogManager::run`] periodically starts a task for each tiered partition that has none.
//! The task repeats [`RemoteLogManager::step`], which maintains the manifest and uploads at most
//! one segment, so a partition's steps are serial. A partition moves to another shard only between
//! two steps. Its task then ends, and the other shard starts one.
//!
//! The tasks wait in order for permits, and release their permit after each segment, so a partition
//! with a backlog does not starve the others. Tasks end by themselves instead of being cancelled,
//! because a step may be writing a checkpoint. Shutdown does not wait for them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};
use tailwater_backoff::Backoff;
use tailwater_partition::{
    FollowerTiering, LeaderTiering, Partition, PartitionError, PartitionQueue, TieringError,
};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Instant, YieldBudget, count, now, random_u64, spawn, timeout};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, RemoteError};

use super::backup::{self, BackupError, MetadataBackup};
use super::journal_sweep::JournalSweeps;
use crate::broker::BrokerShard;

/// The most segments that a shard uploads at a time. Further partitions wait.
const UPLOADS_MAX: u64 = 4;
/// The most partitions of a shard that read or update their manifest, or delete the objects that it
/// does not list, at a time. Further partitions wait.
const MAINTENANCE_MAX: u16 = 16;
/// The longest delay after repeated failures, in task intervals.
const BACKOFF_INTERVALS_MAX: u32 = 16;
/// The limit on that delay, unless the task interval is longer.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The longest delay before a leader that waits for the bucket tries again.
const ELECTED_LEADER_RETRY_MAX: Duration = Duration::from_secs(1);
/// The shortest time between two log messages of one level on a shard.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The shared state of a shard's tiering tasks.
struct RemoteLogManager {
    broker: Rc<BrokerShard>,
    interval: Duration,
    /// The partitions that have a task.
    running: RefCell<BTreeSet<TopicPartition>>,
    /// The elected replicas that must not lead before their bucket check has succeeded. The other
    /// elected replicas skip their check during an outage.
    required_checks: PartitionQueue,
    uploads: Semaphore,
    maintenance: Semaphore,
    last_warning: Cell<Option<Instant>>,
    last_error: Cell<Option<Instant>>,
}

/// The state of one partition's task.
struct TieringTask {
    partition: Rc<Partition>,
    bucket: Bucket,
    /// Present while the replica leads.
    leader: Option<LeaderTiering>,
    follower: FollowerTiering,
}

/// Starts this shard's tiering. `interval` is `remote.log.manager.task.interval.ms`.
pub(super) fn start(broker: &Rc<BrokerShard>, interval: Duration) {
    let manager = Rc::new(RemoteLogManager {
        broker: Rc::clone(broker),
        interval,
        running: RefCell::default(),
        required_checks: PartitionQueue::default(),
        uploads: Semaphore::new(UPLOADS_MAX),
        maintenance: Semaphore::new(MAINTENANCE_MAX.into()),
        last_warning: Cell::new(None),
        last_error: Cell::new(None),
    });

    // One task runs the optional bucket checks of elected replicas, and another runs the required
    // checks.
    if broker.is_cluster_node {
        for serves_required_checks in [false, true] {
            let task = Box::pin(Rc::clone(&manager).check_elected_leaders(serves_required_checks));
            spawn("elected leaders", task).detach();
        }
    }

    spawn("remote log manager", manager.run()).detach();
}

impl RemoteLogManager {
    /// Periodically starts tasks for new tiered partitions, and rolls segments. Never waits for the
    /// bucket, so that segments are still rolled while requests to the bucket hang.
    async fn run(self: Rc<Self>) {
        let broker = &self.broker;
        let mut work = YieldBudget::default();
        let journal_sweeps = Rc::<JournalSweeps>::default();

        while self.wait_for_scan().await {
            let Some(bucket) = broker.bucket() else {
                continue;
            };
            let image = broker.image();
            // This loop also schedules the deletion of the objects to which diskless
            // partitions first wrote their batches.
            journal_sweeps.start_if_due(broker, &bucket);

            // A bucket view is a read-only broker's view of another cluster's topic.
            let topics = image.topics().filter(|topic| !topic.is_bucket_view());
            for tp in topics.flat_map(|topic| broker.own_partitions(topic)) {
                work.spend(1).await;
                let Some(partition) = self.partition(tp).filter(|open| open.uses_tiering()) else {
                    continue;
                };
                partition.roll_for_upload(&bucket);
                if self.running.borrow_mut().insert(tp) {
                    let task = TieringTask {
                        partition,
                        bucket: bucket.clone(),
                        leader: None,
                        follower: FollowerTiering::default(),
                    };
                    spawn("tiering", Rc::clone(&self).run_partition(task)).detach();
                }
            }
        }
    }

    /// Runs a partition's steps until it is closed.
    async fn run_partition(self: Rc<Self>, mut task: TieringTask) {
        let partition = Rc::clone(&task.partition);
        let mut backoff = self.new_backoff();
        let tp = partition.tp();
        while !self.broker.is_stopping()
            && self
                .partition(tp)
                .is_some_and(|open| Rc::ptr_eq(&open, &partition))
        {
            let mut result = Box::pin(self.step(&mut task)).await;

            // Before treating a lost manifest as a conflict, rule out that the topic has been
            // deleted.
            if matches!(result, Err(TieringError::ManifestLost { .. }))
                && !partition.is_remote_conflicted()
            {
                result = Box::pin(self.check_not_deleted(&task)).await.and(result);
            }

            // Log a failure, and record whether the partition conflicts with the bucket.
            let has_failed = result
                .as_ref()
                .is_err_and(|error| self.report(&partition, error));
            match &result {
                Err(error @ TieringError::ForeignManifest { .. }) => {
                    Box::pin(self.broker.report_foreign_manifest(&partition, error)).await
                }
                Err(TieringError::ManifestLost { .. }) => partition.set_remote_conflicted(true),
                Err(error) => self.broker.report_bucket_conflict(&partition, error).await,
                Ok(_) => partition.set_remote_conflicted(self.broker.is_remote_halted()),
            }

            // Jitter a retry, because a bucket's failure hits all partitions together.
            let delay = if has_failed {
                backoff.next_delay_with_jitter(0.5..1.0, random_u64() as u8)
            } else {
                backoff.reset();
                self.interval
            };

            // After an upload, continue at once, because more segments may be waiting.
            let has_uploaded = matches!(result, Ok(true));
            if !has_uploaded {
                partition.wait_until_tiering_is_due(delay).await;
            }
        }

        self.running.borrow_mut().remove(&tp);
    }

    /// Checks that a lost manifest is not explained by the deletion of its topic. Fails if the
    /// topic was deleted, or if that cannot be ruled out now.
    ///
    /// This node's metadata can be outdated, so the check reads the metadata backup in the bucket.
    /// A deletion is backed up before any object is removed.
    async fn check_not_deleted(&self, task: &TieringTask) -> Result<(), TieringError> {
        let tp = task.partition.tp();
        let _permit = self.maintenance.acquire(1).await;
        let latest = MetadataBackup::load_latest(&task.bucket).await;
        if self.partition(tp).is_none() {
            return Err(PartitionError::NotFound.into());
        }

        match latest {
            Ok(Some(backup)) if backup.contents.deletes(tp.topic) => {
                Err(TieringError::TopicDeleted)
            }
            Err(BackupError::Remote(
                error @ (RemoteError::Unavailable { .. } | RemoteError::Missing { .. }),
            )) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns the backoff for a partition whose steps fail.
    fn new_backoff(&self) -> Backoff {
        let max = self
            .interval
            .saturating_mul(BACKOFF_INTERVALS_MAX)
            .min(BACKOFF_MAX);
        Backoff::new(self.interval, max.max(self.interval))
    }

    /// Does what is due for a partition, with at most one upload. Returns whether there was an
    /// upload.
    async fn step(&self, task: &mut TieringTask) -> Result<bool, TieringError> {
        let broker = &self.broker;
        let partition = &task.partition;
        let permit = self.maintenance.acquire(1).await;
        let _blocker = partition.block_moves().ok_or(PartitionError::WrongRole)?;

        // Forget the state of a leadership that has ended.
        task.leader.take_if(|leader| !leader.is_current());

        // A recovering partition is diskless, and has yet to be loaded from the bucket.
        if broker.is_remote_halted()
            || !partition.uses_tiering()
            || partition.is_recovering()
            || partition.check_available().is_err()
        {
            return Ok(false);
        }

        if !partition.is_leader() {
            task.follower.maintain(partition, &task.bucket).await?;
            return Ok(false);
        }

        // Maintain the leader's manifest. A write is allowed only once the bucket's metadata backup
        // names the partition, so that everything uploaded can be restored.
        let leader = task
            .leader
            .get_or_insert_with(|| LeaderTiering::new(Rc::clone(partition), task.bucket.clone()));
        let may_write = || {
            !broker.is_remote_halted()
                && backup::is_backed_up(broker, partition.tp(), partition.leader_epoch())
        };
        match Box::pin(leader.maintain(may_write())).await {
            // Older manifest entries are in separate objects, called pages. A missing or corrupt
            // page stops remote retention. Uploads continue, so that the disk does not fill up.
            Err(
                error @ TieringError::Remote(
                    RemoteError::Missing { .. } | RemoteError::Corrupt { .. },
                ),
            ) if leader.has_upload() => {
                self.report(partition, &error);
            }
            result => result?,
        }
        drop(permit);

        // Upload one segment. `may_write` can change during the wait for the permit.
        if !leader.has_upload() {
            return Ok(false);
        }
        let _permit = self.uploads.acquire(1).await;
        if !may_write() {
            return Ok(false);
        }
        Box::pin(leader.upload(broker.settings().producer_id_expiration_ms)).await?;
        Ok(true)
    }

    /// Lets elected replicas lead once they have compared their logs with the bucket.
    /// `serves_required_checks` selects the queue that this task serves. All replicas start in the
    /// queue of optional checks, and move to the other queue if their check is required.
    async fn check_elected_leaders(self: Rc<Self>, serves_required_checks: bool) {
        let queue = if serves_required_checks {
            &self.required_checks
        } else {
            &self.broker.replica_manager.context.unchecked_leaders
        };

        // After one failure, a round skips the optional checks, so that an outage delays all
        // leaders only once.
        let is_unavailable = Cell::new(false);
        let must_retry = Cell::new(false);
        let check = async |tp| {
            let Some(partition) = self.partition(tp) else {
                return;
            };
            let Some(bucket) = self.broker.bucket() else {
                return;
            };

            if !serves_required_checks && partition.requires_bucket_check() {
                return self.required_checks.push(tp);
            }
            if is_unavailable.get() && partition.skip_optional_bucket_check() {
                return;
            }

            let Err(error) = Box::pin(partition.check_bucket_and_lead(&bucket)).await else {
                return;
            };

            // The check failed. Queue the replica again, unless the bucket is unavailable and the
            // check is optional.
            self.report(&partition, &error);
            self.broker.report_bucket_conflict(&partition, &error).await;
            if matches!(error, TieringError::Remote(_) | TieringError::TimedOut) {
                is_unavailable.set(true);
                if partition.skip_optional_bucket_check() {
                    return;
                }
            }
            must_retry.set(true);
            queue.push(tp);
        };

        // Each round checks all queued replicas, and pauses afterwards if any must be retried.
        loop {
            let elected = pin!(queue.take(usize::MAX));
            let stopping = pin!(self.broker.stopping.notified());
            let Either::Left((tps, _)) = select(elected, stopping).await else {
                return;
            };

            stream::iter(tps)
                .for_each_concurrent(usize::from(MAINTENANCE_MAX), &check)
                .await;
            is_unavailable.set(false);

            if self.broker.is_stopping() {
                return;
            }
            if must_retry.take()
                && !self
                    .pause(self.interval.min(ELECTED_LEADER_RETRY_MAX))
                    .await
            {
                return;
            }
        }
    }

    /// Counts and logs a failure. Returns whether `error` is a real failure. An error that only
    /// reflects a concurrent change of the replica is not, and is ignored.
    fn report(&self, partition: &Partition, error: &TieringError) -> bool {
        // Returns whether a rate-limited message may be logged now, and if so notes the time.
        let is_due = |last: &Cell<Option<Instant>>| {
            let is_due = last.get().is_none_or(|at| now() - at >= LOG_INTERVAL);
            if is_due {
                last.set(Some(now()));
            }
            is_due
        };

        let partition = partition.name();
        match error {
            TieringError::Partition(
                PartitionError::WrongRole
                | PartitionError::NotFound
                | PartitionError::ShuttingDown
                | PartitionError::OffsetOutOfRange { .. },
            ) => return false,
            // `report_foreign_manifest` counts and logs this error.
            TieringError::ForeignManifest { .. } => {}
            TieringError::ManifestLost { .. } => {
                count(Counter::RemoteManifestMismatches);
                if is_due(&self.last_error) {
                    tracing::error!(
                        %partition,
                        %error,
                        "manifest is missing or outdated; the partition's uploads and deletions \
                         are stopped"
                    );
                }
            }
            TieringError::Partition(_)
            | TieringError::Remote(_)
            | TieringError::NoCurrentManifest(_)
            | TieringError::JournalLost { .. }
            | TieringError::BucketConflict { .. }
            | TieringError::TopicDeleted
            | TieringError::TimedOut => {
                count(Counter::RemoteTieringErrors);
                if is_due(&self.last_warning) {
                    tracing::warn!(
                        %partition,
                        %error,
                        "tiering failed; keeping local segments and retrying"
                    );
                }
            }
        }
        true
    }

    fn partition(&self, tp: TopicPartition) -> Option<Rc<Partition>> {
        self.broker.partitions.borrow().find(tp).ok()
    }

    /// Waits for one interval, or until a partition needs its task at once: a diskless partition
    /// that has a new leader, or a partition that has arrived from another shard. Returns `false`
    /// if the broker stops.
    async fn wait_for_scan(&self) -> bool {
        if let Some(remote) = &self.broker.remote {
            select(
                pin!(self.pause(self.interval)),
                pin!(remote.tiering_scan_due.notified()),
            )
            .await;
        }
        !self.broker.is_stopping()
    }

    /// Sleeps for `duration`. Returns `false`, without delay, if the broker stops.
    async fn pause(&self, duration: Duration) -> bool {
        if !self.broker.is_stopping() {
            _ = timeout(duration, self.broker.stopping.notified()).await;
        }
        !self.broker.is_stopping()
    }
}
