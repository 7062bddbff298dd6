//! A shard's background work on the *bucket*, the object store given by `--remote-storage`.
//! [`start`] spawns the tasks. Without a bucket, only [`BrokerShard::finish_disabling_tiering`]
//! runs.
//!
//! - `log_manager` schedules the uploads and the retention of tiered partitions. A partition's
//!   uploaded segments are listed in its *manifest*, an object in the bucket.
//! - `diskless` runs the *journal*, the objects to which a shard writes the newest batches of its
//!   diskless partitions. It also loads such a partition from the bucket for a new leader.
//! - `eviction` frees the disk space of tiered partitions when the disk runs short.
//! - `journal_sweep` deletes old journal objects, and `journal_marks` records in the metadata what
//!   the journal has committed.
//! - `bucket_replica` copies other brokers' diskless partitions for the consumers in this rack.
//! - `access_probe` finds out whether an outage of the bucket affects this node.
//! - `backup` copies the cluster metadata to the bucket, and `snapshot` the compacted partitions.
//! - `startup_check` compares a standalone broker's logs with the bucket before anything is written
//!   there.
//! - `claim` and `compaction_hold` protect the bucket from a copy of the cluster's disks.
//! - `readiness` tells whether this node could take over a diskless partition.
//! - `topic_deletion` removes the objects of deleted topics, once `grace_periods` has found that
//!   they need no longer be restorable.
//! - `moving` hands a partition's pending work to another shard.
//! - `read_only` follows another cluster's bucket, instead of all of the above.
//!
//! A cluster that is started from disk snapshots, or restored, has the same ID and bucket as its
//! original. A *conflict* is the discovery that such another copy has written to the bucket. This
//! node then *halts*: it stops all uploads and deletions, and has the controller record the
//! conflict until an operator resolves it. A cluster that takes the bucket over enters a new
//! *generation*, a number that outranks the earlier owner's.

mod access_probe;
pub(crate) mod backup;
pub(crate) mod bucket_replica;
mod claim;
mod compaction_hold;
mod diskless;
pub(crate) mod eviction;
mod grace_periods;
mod journal_marks;
mod journal_sweep;
pub(crate) mod journal_views;
mod log_manager;
mod moving;
pub(crate) mod read_only;
pub(crate) mod readiness;
mod snapshot;
mod startup_check;
mod topic_deletion;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::PRODUCER_IDS_PER_GENERATION;
use tailwater_metadata::cluster_request::ReportBucketConflictRequest;
use tailwater_metadata::config::BucketConflict;
use tailwater_partition::{Partition, TieringError};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, ShardId, count, sleep, spawn};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, RemoteConfig};

pub(crate) use self::moving::MovedRemoteWork;
use crate::Broker;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::produce::DisklessQuota;

/// The interval at which a broker without a bucket tries to drop a partition's remote-only records.
const DISABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A shard's access to the bucket.
pub(crate) struct RemoteStorage {
    pub(crate) config: RemoteConfig,
    /// Created once the cluster ID is known.
    bucket: OnceCell<Bucket>,
    /// The [generation](BrokerShard::bucket_generation) in which this node found that another
    /// cluster owns the bucket. Uploads and deletions are stopped while that generation lasts.
    halted_in: Cell<Option<u64>>,
    pending_snapshots: RefCell<snapshot::PendingSnapshots>,
    compaction_holds: compaction_hold::CompactionHolds,
    access_probe: access_probe::AccessProbe,
    diskless: diskless::DisklessState,
    eviction: eviction::EvictionShard,
    pub(crate) diskless_quota: DisklessQuota,
    vouching: claim::Vouching,
    /// Whether the backup task's last update failed.
    has_backup_failed: Cell<bool>,
    /// Ends the backup task's pause.
    backup_due: Notify,
    /// Makes the log manager look for partitions that have no task.
    tiering_scan_due: Notify,
}

impl RemoteStorage {
    pub(crate) fn new(config: RemoteConfig) -> Self {
        Self {
            diskless: diskless::DisklessState::default(),
            eviction: eviction::EvictionShard::default(),
            diskless_quota: DisklessQuota::new(config.journal_bytes_max()),
            access_probe: access_probe::AccessProbe::default(),
            vouching: claim::Vouching::default(),
            has_backup_failed: Cell::new(false),
            backup_due: Notify::new(),
            tiering_scan_due: Notify::new(),
            config,
            bucket: OnceCell::new(),
            halted_in: Cell::new(None),
            pending_snapshots: RefCell::default(),
            compaction_holds: compaction_hold::CompactionHolds::default(),
        }
    }
}

/// Returns the pause between two rounds of a background task.
fn task_interval(config: &RemoteConfig) -> Duration {
    Duration::from_millis(config.task_interval_ms.max(1))
}

/// Starts this shard's tasks, if the broker has a bucket.
pub(crate) fn start(broker: &Rc<BrokerShard>) {
    let Some(RemoteStorage { config, .. }) = &broker.remote else {
        return;
    };
    if config.is_read_only {
        return;
    }

    let interval = task_interval(config);
    log_manager::start(broker, interval);
    eviction::start(broker);
    if broker.is_cluster_node {
        // On a standalone broker, `startup_check` starts the backup task.
        backup::start(broker, interval);
    }
    snapshot::start(broker, config);
    compaction_hold::start(broker, interval);
    topic_deletion::start(broker, interval);
}

impl BrokerShard {
    /// Returns this shard's handle to the bucket, or `None` if there is no bucket or the node has
    /// not joined its cluster yet. See [`Broker::bucket`].
    pub(crate) fn bucket(&self) -> Option<Bucket> {
        let remote = self.remote.as_ref()?;
        // A read-only broker uses the ID of the cluster that it follows, which
        // `open_bucket_of` sets.
        if remote.config.is_read_only {
            return remote.bucket.get().cloned();
        }

        let cluster_id = if self.is_cluster_node {
            self.image.borrow().cluster()?.id()
        } else {
            self.cluster_id
        };
        let bucket = remote
            .bucket
            .get_or_init(|| Bucket::new(remote.config.clone(), cluster_id));
        Some(bucket.clone())
    }

    /// Starts a task that makes a newly opened partition forget its remote-only records, if the
    /// broker has no bucket.
    ///
    /// That happens if an operator disables tiering, and removes `--remote-storage` before the
    /// partition has dropped those records. Nobody can read the records any more, and they would
    /// stop retention and compaction for good.
    pub(crate) fn finish_disabling_tiering(&self, partition: &Rc<Partition>) {
        let has_remote_records =
            |partition: &Rc<Partition>| partition.is_remote(partition.log_start());
        if self.remote.is_some() || !has_remote_records(partition) {
            return;
        }

        let weak = Rc::downgrade(partition);
        let task = async move {
            loop {
                sleep(DISABLE_CHECK_INTERVAL).await;
                let Some(partition) = weak.upgrade().filter(has_remote_records) else {
                    return;
                };
                // Ignore errors, because the next round retries.
                _ = partition.drop_disabled_remote_records().await;
            }
        };
        spawn("disable tiering", Box::pin(task)).detach();
    }

    /// Returns the configuration of the bucket if this is a read-only broker.
    pub(crate) fn read_only_config(&self) -> Option<&RemoteConfig> {
        Some(&self.remote.as_ref()?.config).filter(|config| config.is_read_only)
    }

    /// Selects the cluster whose objects a read-only broker serves.
    fn open_bucket_of(&self, cluster_id: uuid::Uuid) {
        if let Some(remote) = &self.remote {
            remote
                .bucket
                .get_or_init(|| Bucket::new(remote.config.clone(), cluster_id));
        }
    }

    /// Returns whether another cluster was found to write to the bucket. Nothing may then be
    /// written or deleted.
    pub(crate) fn is_remote_halted(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| {
            remote.halted_in.get() == Some(self.bucket_generation())
                || self.settings().bucket_conflict != BucketConflict::None
        })
    }

    /// Returns whether a partition must reject writes if the bucket has records that the partition
    /// lacks.
    pub(crate) fn has_bucket_conflict(&self) -> bool {
        match self.settings().bucket_conflict {
            BucketConflict::Detected => true,
            // The operator has left the bucket to the other copy, and accepts that they
            // diverge.
            BucketConflict::Detached => false,
            // A standalone broker's leader epochs are always current, so it need not wait until the
            // controller has recorded the conflict.
            BucketConflict::None => !self.is_cluster_node && self.is_remote_halted(),
        }
    }

    /// Returns the generation that this broker writes into its metadata backups.
    ///
    /// Every generation has its own range of producer IDs, so a cluster derives the number from its
    /// next producer ID. A cluster raises the generation when it takes the bucket over, and a
    /// standalone broker at every startup.
    fn bucket_generation(&self) -> u64 {
        if self.is_cluster_node {
            (self.image().next_producer_id() / PRODUCER_IDS_PER_GENERATION).unsigned_abs()
        } else {
            self.generation.0
        }
    }

    /// Tells the controller if `error` is a bucket conflict. The caller retries the step that
    /// failed, which also repeats a report that was lost.
    async fn report_bucket_conflict(&self, partition: &Partition, error: &TieringError) {
        let TieringError::BucketConflict { leader_epoch, .. } = *error else {
            return;
        };
        // A standalone broker only flags the partition.
        if self.image().cluster().is_none() {
            return partition.set_remote_conflicted(true);
        }

        if self
            .record_bucket_conflict(partition.tp(), leader_epoch)
            .await
        {
            count(Counter::RemoteManifestMismatches);
            tracing::error!(
                partition = %partition.name(),
                %error,
                "another copy of this cluster has written to the bucket; see `tailwater cluster \
                 bucket --help`"
            );
        }
    }

    /// Reports a conflict that the leader of `tp` found in `leader_epoch`. Returns whether the
    /// controller has recorded the conflict.
    async fn record_bucket_conflict(&self, tp: TopicPartition, leader_epoch: i32) -> bool {
        let request = ReportBucketConflictRequest {
            topic_id: tp.topic,
            partition: tp.partition,
            leader_epoch,
        };
        Box::pin(self.send_to_controller(request)).await == Ok(true)
    }

    /// Asks the controller to record a conflict that concerns no particular partition.
    async fn record_node_conflict(&self) {
        // The controller accepts a report only with a current leader epoch, so send that of an
        // arbitrary partition. Resolving a conflict raises all leader epochs, so the epoch proves
        // that this report is not from before the last resolution.
        let any = self
            .image()
            .topics()
            .find_map(|topic| Some((topic.id, topic.state(0)?.leader_epoch)));
        let (topic, leader_epoch) = any.unwrap_or_default();
        self.record_bucket_conflict(TopicPartition::new(topic, 0), leader_epoch)
            .await;
    }

    /// Counts and logs a [`TieringError::ForeignManifest`], and stops uploads and deletions on all
    /// shards.
    async fn report_foreign_manifest(self: &Rc<Self>, partition: &Partition, error: &TieringError) {
        count(Counter::RemoteManifestMismatches);
        tracing::error!(
            partition = %partition.name(),
            %error,
            help = "tailwater cluster bucket --help",
            "another cluster writes to this bucket prefix; uploads and deletions are stopped"
        );

        self.halt_remote();
        for shard in (0..self.shards).map(ShardId) {
            let halt = async |broker: &Rc<BrokerShard>| broker.halt_remote();
            // This fails only if the shard has stopped.
            _ = self.invoke_on(shard, CallKind::Internal, halt).await;
        }

        if !self.is_cluster_node {
            // Record the conflict, because the next startup may not find it again, for example if
            // the topic has been deleted.
            self.record_bucket_conflict(partition.tp(), partition.leader_epoch())
                .await;
        }
    }

    /// Stops this shard's uploads and deletions for the current generation.
    fn halt_remote(&self) {
        if let Some(remote) = &self.remote {
            remote.halted_in.set(Some(self.bucket_generation()));
        }
    }
}

impl Broker {
    /// Returns this shard's handle to the bucket, or `None` if there is none or the node has not
    /// joined its cluster yet.
    pub fn bucket(&self) -> Option<Bucket> {
        self.inner.bucket()
    }

    /// Returns the longest time for which one of this shard's snapshots has been due, or zero if
    /// all are complete.
    pub fn snapshot_lag(&self) -> Duration {
        let remote = self.inner.remote.as_ref();
        remote.map_or(Duration::ZERO, |remote| {
            remote.pending_snapshots.borrow().lag()
        })
    }
}
