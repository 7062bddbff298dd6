//! Keeps a backup of the cluster metadata in the bucket (the object store), so that the cluster can
//! be restored from the bucket alone.
//!
//! Shard 0 of every node runs a [`BackupTask`], which tracks the newest backup and passes it to the
//! other shards. After a metadata change, the active broker with the lowest ID writes the next
//! backup. The other brokers wait in the order of their IDs, and write only if the backup is still
//! missing.
//!
//! A cluster that was restored, or started from disk snapshots, has the same ID and bucket as its
//! original. If such a second cluster wrote the newest backup, there is a *conflict*, and this node
//! stops all its uploads and deletions.
//!
//! # Terms
//!
//! - A *manifest* is the object that lists one partition's uploaded data.
//! - The *generation* is a number that rises when a cluster takes the bucket over, and when a
//!   standalone broker restarts. Backups are ordered by generation, and then by metadata version.
//! - An *incarnation* is the random ID of one run of a broker process.
//! - To *claim* the bucket is to make sure that no running process with the same node ID uses it.
//! - A *takeover* is a new leader's loading of a diskless partition from the bucket.
//! - A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.
//!
//! # Invariants
//!
//! - A backup never replaces a backup of a later metadata version or generation.
//! - A partition's manifest is written only after a backup names the partition and bounds its
//!   leader epoch, so every completed upload can be restored.
//! - A topic's objects are deleted only after a backup has the topic neither as live nor as
//!   restorable.
//! - A cluster with diskless topics does not start over in an empty bucket.

pub(crate) mod format;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::config::BucketConflict;
use tailwater_metadata::{MetadataImage, NO_LEADER};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::object_store::Lane;
use tailwater_shards::{
    Counter, Instant, ShardId, count, now, random_uuid, sleep, spawn, spawn_blocking, timeout,
    wall_clock_ms,
};
use tailwater_storage::TopicPartition;
use tailwater_tiered::Bucket;
use uuid::Uuid;

use self::format::{BackupContents, Provenance, manifest_kind};
pub use self::format::{BackupError, MetadataBackup, choose_cluster, find_backup};
use super::claim;
use crate::broker::BrokerShard;

/// The most task intervals for which a node leaves the next backup to nodes with lower IDs.
const DEFERRAL_INTERVALS_MAX: usize = 6;
/// The shortest time between two log messages about failures.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The number of consecutive startup checks at which all partitions must have a leader before the
/// node uses the bucket.
const SETTLED_CHECKS: u32 = 5;
/// The most startup checks, after which the node uses the bucket anyway.
const STARTUP_CHECKS_MAX: u32 = 60;
/// The longest interval between two startup checks, and between two attempts to get a first backup.
const STARTUP_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The longest interval at which a starting node checks whether it has joined its cluster.
const JOIN_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// The longest interval in the deferral of a cluster's first backup.
const FIRST_BACKUP_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Returns whether a leader in `leader_epoch` may write the partition's manifest.
pub(crate) fn is_backed_up(broker: &BrokerShard, tp: TopicPartition, leader_epoch: i32) -> bool {
    if mutant::is_injected(Mutant::ManifestBeforeBackup) {
        return true;
    }

    let backup = broker.backup.borrow();
    let image = broker.image.borrow();
    let Some(backup) = &*backup else {
        return false;
    };
    let Some(topic) = image.topic_by_id(tp.topic) else {
        return false;
    };

    // The backup must bound the epoch, and name the partition with its current kind of manifest.
    let entry = backup.topics.get(&tp.topic);
    leader_epoch <= backup.epoch_bound
        && entry.is_some_and(|entry| {
            tp.partition < entry.partitions && entry.kind == manifest_kind(topic)
        })
}

/// Returns whether the objects of a deleted topic may be deleted.
pub(crate) fn is_deletion_backed_up(broker: &BrokerShard, topic: Uuid) -> bool {
    if mutant::is_injected(Mutant::TopicEmptiedBeforeBackup) {
        return true;
    }
    let backup = broker.backup.borrow();
    backup.as_ref().is_some_and(|backup| backup.deletes(topic))
}

/// Makes the backup task check the metadata now, because a diskless partition waits for it. Call it
/// on shard 0.
pub(super) fn request(broker: &BrokerShard) {
    if let Some(remote) = &broker.remote {
        remote.backup_due.notify_all();
    }
}

/// Starts the backup task if this is shard 0. `interval` is the time between two checks for
/// metadata changes.
pub(crate) fn start(broker: &Rc<BrokerShard>, interval: Duration) {
    if broker.shard != ShardId(0) {
        return;
    }
    let task = BackupTask {
        broker: Rc::clone(broker),
        interval,
        incarnation: Uuid::from_bytes(random_uuid()),
        latest: None,
        checked_version: None,
        next_refresh: now(),
        has_conflict: false,
        claimed_generation: None,
    };
    spawn("metadata backup", Box::pin(task.run())).detach();
}

/// The task on shard 0 that tracks and writes the metadata backups.
struct BackupTask {
    broker: Rc<BrokerShard>,
    interval: Duration,
    /// Identifies this process if it is a standalone broker.
    incarnation: Uuid,
    /// The newest backup that is known to be this cluster's.
    latest: Option<MetadataBackup>,
    /// The last metadata version that needed no further backup.
    checked_version: Option<u64>,
    /// The time of the next listing, which detects a restore or a lost backup even if the metadata
    /// does not change.
    next_refresh: Instant,
    /// Whether a restored or copied cluster wrote the newest backup or holds the claim. The flag
    /// stays set for the generation.
    has_conflict: bool,
    /// The generation in which this node has claimed the bucket.
    claimed_generation: Option<u64>,
}

impl BackupTask {
    /// Updates the backup once per interval, until the broker stops.
    async fn run(mut self) {
        self.wait_for_leaders().await;

        let mut next_warning = now();
        let mut next_conflict_log = now();
        let mut generation = self.broker.bucket_generation();
        while !self.broker.is_stopping() {
            // Start afresh in a new generation, which a cluster enters when it takes the bucket
            // over.
            if generation != self.broker.bucket_generation() {
                generation = self.broker.bucket_generation();
                self.has_conflict = false;
                self.next_refresh = now();
            }

            // Keep the backup up to date. After a conflict, only log an error periodically, unless
            // the operator has left the bucket to the other cluster (`Detached`).
            let recorded_conflict = self.broker.settings().bucket_conflict;
            if !self.has_conflict && recorded_conflict == BucketConflict::None {
                let result = self.update().await;
                if let Some(remote) = &self.broker.remote {
                    remote.has_backup_failed.set(result.is_err());
                }
                if let Err(error) = result {
                    count(Counter::RemoteMetadataBackupErrors);
                    if now() >= next_warning {
                        next_warning = now() + LOG_INTERVAL;
                        tracing::warn!(
                            %error,
                            "failed to back up the metadata; new partitions are not uploaded \
                             until this succeeds"
                        );
                    }
                }

                // A shutdown interrupts the claim, which then looks like a conflict. Return before
                // that is reported.
                if self.broker.is_stopping() {
                    return;
                }

                // The update has found another cluster, so stop the uploads and deletions on all
                // shards.
                if self.has_conflict && generation == self.broker.bucket_generation() {
                    self.broker
                        .broadcast(async |broker: &Rc<BrokerShard>| broker.halt_remote())
                        .await;
                }
            } else if recorded_conflict != BucketConflict::Detached && now() >= next_conflict_log {
                next_conflict_log = now() + LOG_INTERVAL;
                count(Counter::RemoteMetadataBackupConflicts);
                tracing::error!(
                    help = "tailwater cluster bucket --help",
                    "a restored or copied cluster with the same ID writes to the bucket; this \
                     broker no longer uploads or deletes objects"
                );
            }

            // Tell the controller about the conflict, until the metadata shows it.
            if self.has_conflict
                && self.broker.is_remote_halted()
                && self.broker.settings().bucket_conflict == BucketConflict::None
            {
                self.broker.record_node_conflict().await;
            }

            // Try again soon while no backup is known, because the node cannot write without one.
            if self.latest.is_none() && !self.broker.is_remote_halted() {
                self.pause(self.interval.min(STARTUP_CHECK_INTERVAL_MAX))
                    .await;
            } else {
                self.pause(self.interval).await;
            }
        }
    }

    /// Sleeps for `duration`, or until a backup is [requested](request).
    async fn pause(&self, duration: Duration) {
        if let Some(remote) = &self.broker.remote {
            _ = timeout(duration, remote.backup_due.notified()).await;
        }
    }

    /// Delays the first use of the bucket after a cluster has started, until its partitions have
    /// leaders.
    ///
    /// Each new leader compares its log with the bucket, and may report a conflict. Every write to
    /// the bucket needs a known backup, so this wait holds back the writes of all partitions until
    /// those reports are in. A node that rejoins a running cluster does not wait.
    async fn wait_for_leaders(&self) {
        let broker = &self.broker;
        let interval = self.interval.min(STARTUP_CHECK_INTERVAL_MAX);
        while broker.bucket().is_none() && !broker.is_stopping() {
            sleep(interval.min(JOIN_CHECK_INTERVAL_MAX)).await;
        }

        let mut settled = 0;
        for _ in 0..STARTUP_CHECKS_MAX {
            let image = broker.image();
            let mut states = image
                .topics()
                .filter(|topic| topic.is_uploaded())
                .flat_map(|topic| &topic.states)
                .peekable();
            if states.peek().is_none() || settled == SETTLED_CHECKS || broker.is_stopping() {
                return;
            }

            // Count the consecutive checks at which this node is active and every uploaded
            // partition has a leader.
            let is_active = image
                .cluster()
                .and_then(|cluster| cluster.broker(broker.broker_id()))
                .is_some_and(|own| own.is_active());

            settled = if is_active && states.all(|state| state.leader != NO_LEADER) {
                settled + 1
            } else {
                0
            };
            if claim::wait_for_voucher(broker, interval).await {
                return;
            }
        }
    }

    /// Writes a backup if the newest one is out of date.
    async fn update(&mut self) -> Result<(), BackupError> {
        let image = self.broker.image();
        let Some(bucket) = self.broker.bucket() else {
            return Ok(());
        };
        let Some(provenance) = self.provenance(&image) else {
            return Ok(());
        };
        // Requests to the bucket are divided into lanes by purpose. Use the lane of takeovers,
        // because takeovers wait for the claim and the backup.
        let bucket = bucket.in_lane(Lane::Takeover);

        if now() >= self.next_refresh {
            self.refresh(&bucket).await?;
        }
        if self.has_conflict
            || self.broker.is_remote_halted()
            || self.checked_version == Some(provenance.version)
        {
            return Ok(());
        }
        self.record_use_of_bucket().await?;

        // Capture the metadata off the shard's thread.
        let deferral = self.deferral(&image);
        let capture = move || Arc::new(BackupContents::capture(&image, provenance.generation));
        let contents = spawn_blocking(capture).await;

        // Give the nodes with lower IDs time to write the backup, and write it only if it is still
        // needed afterwards.
        if self.needs_backup(provenance, &contents).await? {
            self.pause(deferral).await;
            self.refresh(&bucket).await?;
            if self.needs_backup(provenance, &contents).await? {
                self.check_not_emptied(&bucket).await?;
                return self.write(&bucket, provenance, contents).await;
            }
        }

        self.checked_version = Some(provenance.version);
        Ok(())
    }

    /// Records in a cluster node's data directory that the bucket has had a backup, as evidence for
    /// [`Self::check_not_emptied`]. A standalone broker records every backup number anyway.
    async fn record_use_of_bucket(&self) -> Result<(), BackupError> {
        let broker = &self.broker;
        if let Some(latest) = &self.latest
            && broker.is_cluster_node
            && broker.has_diskless_topics()
            && !self.has_used_bucket().await?
        {
            broker
                .storage
                .store_backup_number(latest.number + 1)
                .await?;
        }
        Ok(())
    }

    /// Returns whether the data directory shows that a backup has existed. A number is recorded
    /// before its backup is put, so only a number above 1 proves that.
    async fn has_used_bucket(&self) -> Result<bool, BackupError> {
        Ok(self.broker.storage.load_backup_number().await? > Some(1))
    }

    /// Fails if the bucket was used before but is empty now, as happens with a wrong URL. Writing a
    /// backup would allow takeovers, and the diskless partitions would then start again from
    /// nothing in that bucket.
    async fn check_not_emptied(&mut self, bucket: &Bucket) -> Result<(), BackupError> {
        if self.latest.is_some() {
            return Ok(());
        }

        // Only a diskless topic that forbids unclean leader elections needs this protection.
        let image = self.broker.image();
        let protected = image
            .topics()
            .find(|topic| topic.config.is_diskless && !topic.config.unclean_leader_election);
        let Some(protected) = protected else {
            return Ok(());
        };

        // The metadata has a journal mark for each diskless partition that has committed
        // records to the bucket.
        let has_journal_marks = image
            .topics()
            .any(|topic| image.has_journal_marks(topic.id));
        let was_used = has_journal_marks || self.has_used_bucket().await?;
        if was_used && bucket.topics().await?.is_empty() {
            self.next_refresh = now();
            return Err(BackupError::BucketEmptied(protected.name.to_string()));
        }
        Ok(())
    }

    /// Returns the provenance of a backup of `image`, or `None` if this node has not joined its
    /// cluster.
    fn provenance(&self, image: &MetadataImage) -> Option<Provenance> {
        let node_id = self.broker.broker_id();
        let incarnation = if self.broker.is_cluster_node {
            image.cluster()?.broker(node_id)?.identity.incarnation
        } else {
            self.incarnation
        };
        Some(Provenance {
            generation: self.broker.bucket_generation(),
            version: image.version(),
            node_id,
            incarnation,
        })
    }

    /// Returns how long this node leaves the next backup to nodes with lower IDs.
    fn deferral(&self, image: &MetadataImage) -> Duration {
        let brokers = image
            .cluster()
            .into_iter()
            .flat_map(|cluster| cluster.brokers());
        let earlier = brokers
            .filter(|other| other.is_active() && other.identity.id < self.broker.broker_id());
        // Each earlier node takes up to one interval to notice the change, and gets another
        // interval to write. All nodes notice at once that a first backup is missing.
        let interval = if self.latest.is_some() {
            self.interval
        } else {
            self.interval.min(FIRST_BACKUP_INTERVAL_MAX)
        };
        interval * (2 * earlier.count()).min(DEFERRAL_INTERVALS_MAX) as u32
    }

    /// Returns whether `contents` differ from the newest backup and come from later metadata.
    ///
    /// # Errors
    /// `AheadOfNode` if the newest backup has a metadata version that this node has not reached.
    async fn needs_backup(
        &self,
        own: Provenance,
        contents: &Arc<BackupContents>,
    ) -> Result<bool, BackupError> {
        let Some(latest) = &self.latest else {
            return Ok(!self.has_conflict);
        };

        // Compare off the shard's thread, because the contents can be large.
        let old = Arc::clone(&latest.contents);
        let new = Arc::clone(contents);
        if spawn_blocking(move || old == new).await {
            return Ok(false);
        }

        let Provenance {
            generation,
            version,
            ..
        } = latest.provenance;
        if generation == own.generation && version > self.broker.image().version() {
            return Err(BackupError::AheadOfNode(version));
        }
        Ok((generation, version) < (own.generation, own.version))
    }

    /// Writes the next backup, and publishes it to the shards unless another node has written that
    /// number first.
    async fn write(
        &mut self,
        bucket: &Bucket,
        provenance: Provenance,
        contents: Arc<BackupContents>,
    ) -> Result<(), BackupError> {
        let mut number = self.latest.as_ref().map_or(1, |latest| latest.number + 1);
        if !self.broker.is_cluster_node {
            // Never lower the recorded number. A bucket can appear empty for a while, because of a
            // failing server, a missing mount or a wrong URL. With a lower number, this broker
            // would later mistake its own backups for a copy's.
            number = number.max(self.broker.storage.load_backup_number().await?.unwrap_or(0));
            self.broker.storage.store_backup_number(number).await?;
        }

        let backup = MetadataBackup {
            number,
            written_ms: wall_clock_ms(),
            provenance,
            contents,
        };

        // Schedule a listing, and cancel it only after a success. A put that reports a failure may
        // still have created the backup. This node must find that out, because the backup is then
        // the newest, even if the metadata has changed back since.
        let next_refresh = std::mem::replace(&mut self.next_refresh, now());
        if backup.store(bucket, self.latest.as_ref()).await? {
            self.set_latest(Some(backup)).await;
            self.record_use_of_bucket().await?;
            self.next_refresh = next_refresh;
            self.checked_version = Some(provenance.version);
        }
        Ok(())
    }

    /// Finds the newest backup, checks that this cluster wrote it, claims the bucket, and publishes
    /// the backup to the shards.
    async fn refresh(&mut self, bucket: &Bucket) -> Result<(), BackupError> {
        let number = MetadataBackup::latest_number(bucket).await?;
        let is_known = number == self.latest.as_ref().map(|latest| latest.number);
        let latest = if is_known {
            self.latest.clone()
        } else if let Some(number) = number {
            Some(MetadataBackup::load(bucket, number).await?)
        } else {
            None
        };

        if let Some(latest) = &latest {
            // Check who wrote the backup. A cluster node checks a known backup again, because the
            // node may only now have reached the metadata version at which it can tell.
            if !is_known || self.broker.is_cluster_node {
                self.has_conflict = self.is_foreign(latest).await?;
            }

            // Do not adopt a first backup that is ahead of this node's metadata. The node may have
            // been started from older disks, and knowing a backup would allow it to upload.
            let Provenance {
                generation,
                version,
                ..
            } = latest.provenance;
            if !self.has_conflict
                && self.latest.is_none()
                && generation == self.broker.bucket_generation()
                && version > self.broker.image().version()
            {
                return Err(BackupError::AheadOfNode(version));
            }
        }

        // Claim the bucket once per generation.
        let generation = self.broker.bucket_generation();
        if !self.has_conflict && self.claimed_generation != Some(generation) {
            let last_writer = latest
                .as_ref()
                .and_then(|backup| self.unknown_writer(backup));
            self.has_conflict =
                !Box::pin(claim::acquire(&self.broker, bucket, last_writer)).await?;
            self.claimed_generation = Some(generation);
        }

        // A node with a conflict publishes no backup, which blocks all its writes.
        if self.has_conflict {
            self.set_latest(None).await;
        } else if !is_known {
            self.set_latest(latest).await;
        }
        self.next_refresh = now() + Duration::from_millis(bucket.config().backup_interval_ms);
        Ok(())
    }

    /// Returns the node that wrote `backup`, unless that process is registered in this cluster.
    fn unknown_writer(&self, backup: &MetadataBackup) -> Option<i32> {
        let image = self.broker.image();
        let writer = backup.provenance;
        let registered = image.cluster()?.broker(writer.node_id);
        let is_known =
            registered.is_some_and(|broker| broker.identity.incarnation == writer.incarnation);
        (!is_known).then_some(writer.node_id)
    }

    /// Returns whether a restore, or a copy of this cluster, wrote `backup`.
    async fn is_foreign(&self, backup: &MetadataBackup) -> Result<bool, BackupError> {
        let image = self.broker.image();
        let theirs = backup.provenance;
        let own = self.provenance(&image).expect("a node stays in its images");
        if theirs.generation > own.generation {
            return Ok(true);
        }

        // On a standalone broker, the backup is foreign if the data directory never recorded its
        // number, or if another process wrote it in this generation.
        let is_same_generation = theirs.generation == own.generation;
        let Some(cluster) = image.cluster() else {
            let recorded = self.broker.storage.load_backup_number().await?;
            return Ok(recorded.is_some_and(|recorded| backup.number > recorded)
                || (is_same_generation && theirs.incarnation != own.incarnation));
        };

        // In a cluster, compare the backup's writer with the registration under its node ID. The
        // broker epoch is the metadata version of the registration. Suppose node 2 registered at
        // version 40 and is still registered. A backup of version 55 by node 2 must then have that
        // registration's incarnation, or else a copy wrote it.
        let is_other_process = cluster.broker(theirs.node_id).is_some_and(|writer| {
            writer.epoch.unsigned_abs() < theirs.version
                && writer.identity.incarnation != theirs.incarnation
        });
        Ok(is_same_generation && theirs.version <= own.version && is_other_process)
    }

    /// Makes `latest` the newest known backup, on all shards.
    async fn set_latest(&mut self, latest: Option<MetadataBackup>) {
        let contents = latest.as_ref().map(|latest| Arc::clone(&latest.contents));
        self.latest = latest;
        self.checked_version = None;
        let set = async move |broker: &Rc<BrokerShard>| *broker.backup.borrow_mut() = contents;
        // Ignore errors: a shard is unreachable only when the process is shutting down.
        self.broker.broadcast(set).await;
    }
}
