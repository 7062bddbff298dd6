//! Compares an elected replica's log with tiered storage before it leads, if the log may be the
//! older of the two. Uploaded records are committed, so a leader normally has them all. If it does
//! not, it must neither delete the remote records nor reuse their offsets.
//!
//! [`Partition::pending_bucket_check`] decides whether a newly elected replica needs the
//! comparison. If so, the broker calls [`Partition::check_bucket_and_lead`]. That function loads
//! the *manifest*, which lists the partition's segments and leader epochs in the *bucket* (object
//! storage). It has three outcomes: the replica leads with its own log, it first replaces its log
//! with the bucket's records, or it reports a conflict to the controller.
//!
//! A log can lack uploaded records for two reasons:
//!
//! - A *reset* ([`LogReset`](tailwater_metadata::LogReset)): a break in the history that the
//!   controller has recorded, such as an unclean election. A reset that *adopts the bucket* says
//!   that the bucket's records replace the log's. Any other reset discards the bucket's records.
//! - A *conflict*: the cluster runs on a copy of older disks, and another copy of the cluster has
//!   written to the bucket since.
//!
//! Two such copies can write different records in the same leader epoch, so the log is compared
//! only up to its *unforked end*: the start of the first such epoch, or else the log end offset.
//!
//! A manifest's segments are either *tiered*, or a *snapshot*: the backup of a compacted topic.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::LEADER_EPOCH_GAP;
use tailwater_metadata::config::BucketConflict;
use tailwater_record::batches;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count, timeout, wall_clock_ms};
use tailwater_tiered::{Bucket, Manifest, ManifestKind, SegmentReader};

use super::reconcile::common_end;
use super::{ReplicaVersion, TieringError};
use crate::role::Replica;
use crate::{Partition, PartitionError, Truncation};

/// The longest wait for the manifest in an optional check.
const OPTIONAL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether an elected replica may lead without its check if the bucket is unavailable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BucketCheck {
    Optional,
    Required,
}

/// The bucket's latest manifest, and how far the local log can be compared with it.
pub(crate) struct ComparedManifest {
    /// The manifest.
    pub(crate) manifest: Rc<Manifest>,
    /// The log's [unforked end](Partition::unforked_end).
    pub(crate) unforked_end: i64,
}

impl Partition {
    /// Returns the check that an elected replica has yet to pass. An ordinary failover needs none.
    pub(crate) fn pending_bucket_check(&self, replica: &Replica) -> Option<BucketCheck> {
        let state = &replica.state;
        let image = replica.context.image();
        let topic = self.topic();
        let conflict = image.settings().bucket_conflict;
        let is_alone = state.isr.len() == 1;

        // No check is needed if it has been done in this epoch, if the partition is diskless (it
        // always loads its log from the bucket), or if the operator has left the bucket to another
        // copy of the cluster (`Detached`).
        if state.leader_epoch <= replica.bucket_checked_epoch
            || self.is_diskless()
            || conflict == BucketConflict::Detached
            || mutant::is_injected(Mutant::EmptyLeaderIgnoresBucket)
        {
            return None;
        }

        // An empty log that is alone in the ISR may have lost its records, and appending to it
        // would make all remote records diverge. The exception is a partition's only replica if its
        // log still names a manifest, which a lost log would not.
        let is_only_writer = state.replicas.len() == 1 && self.remote_summary().is_some();
        let is_empty = self.log_start() == self.log_end();
        if topic.config.remote_storage_enable && is_empty && is_alone && !is_only_writer {
            return Some(BucketCheck::Required);
        }

        if !topic.is_uploaded() || !image.settings().has_remote_storage() {
            return None;
        }

        // The check is required if the cluster is known to have a conflict, or if a reset has
        // adopted the bucket and this log has nothing from after that reset.
        let is_adopting = state.reset.is_some_and(|reset| {
            reset.adopts_bucket && self.last_epoch() < Some(reset.leader_epoch)
        });
        if conflict == BucketConflict::Detected || (is_adopting && !replica.has_been_in_sync) {
            return Some(BucketCheck::Required);
        }

        // A replica that has been in sync since it was opened is known to have a current log.
        (!replica.has_been_in_sync).then_some(BucketCheck::Optional)
    }

    /// Returns the pending check if this replica is elected and does not lead yet.
    fn awaited_bucket_check(&self) -> Option<BucketCheck> {
        let replica = self.replica()?;
        if !replica.is_waiting_to_lead() {
            return None;
        }
        self.pending_bucket_check(&replica)
    }

    /// Lets a replica in [`unchecked_leaders`](crate::ReplicaContext::unchecked_leaders) lead,
    /// after taking over the bucket's records if a reset allows that. Not cancellation safe.
    ///
    /// # Errors
    /// [`TieringError::BucketConflict`] until the controller has recorded the conflict. Also fails
    /// like [`Self::attach_remote`]. The caller must retry, or
    /// [skip the check](Self::skip_optional_bucket_check).
    pub async fn check_bucket_and_lead(&self, bucket: &Bucket) -> Result<(), TieringError> {
        let version = self.version();
        let loading = Box::pin(self.load_for_comparison(bucket));
        let manifest = match self.awaited_bucket_check() {
            None => None,
            Some(BucketCheck::Required) => loading.await?,
            Some(BucketCheck::Optional) => timeout(OPTIONAL_CHECK_TIMEOUT, loading)
                .await
                .map_err(|_| TieringError::TimedOut)??,
        };
        self.check_version(version)?;

        // If the bucket is ahead, replace the log with its records.
        let mut aborts = Vec::new();
        if let Some(ComparedManifest {
            manifest,
            unforked_end,
        }) = manifest
            && self.must_adopt_bucket(&manifest, unforked_end)?
        {
            if manifest.kind == ManifestKind::Tiered {
                let log_start = manifest.log_start.max(self.log_start());
                Box::pin(self.attach_from(bucket, &manifest, log_start)).await?;
            } else {
                Box::pin(self.download_snapshot(bucket, &manifest)).await?;
                // Abort the open transactions once this replica leads. Their coordinator was in the
                // other copy of the cluster, so no marker would end them.
                aborts = self.producers().abort_markers();
            }
            count(Counter::RemoteReplicaAttaches);
            tracing::warn!(
                partition = %self.name(),
                offset = manifest.end_offset(),
                "leader was behind the bucket and recovered its records; later records are lost"
            );
        }

        self.lead_after_check(version.leader_epoch);
        for marker in &aborts {
            if self.is_leader() {
                self.write_marker(marker, wall_clock_ms())?;
            }
        }
        Ok(())
    }

    /// Returns whether this replica is elected, and may not lead while the bucket is unavailable.
    pub fn requires_bucket_check(&self) -> bool {
        self.awaited_bucket_check() == Some(BucketCheck::Required)
    }

    /// Lets the replica lead although the bucket is unavailable, unless its check is required.
    /// Returns whether it may.
    pub fn skip_optional_bucket_check(&self) -> bool {
        if self.requires_bucket_check() {
            return false;
        }
        if self
            .replica()
            .is_some_and(|replica| replica.is_waiting_to_lead())
        {
            self.assume_behind_bucket();
        }
        self.lead_after_check(self.leader_epoch());
        true
    }

    /// Returns whether this leader has found records in the bucket that it lacks for no known
    /// reason, or has been unable to read the bucket.
    #[inline]
    pub fn is_behind_bucket(&self) -> bool {
        self.is_behind_bucket.get() && self.is_leader()
    }

    /// Makes the log count as [behind the bucket](Self::is_behind_bucket) until the two are
    /// compared.
    pub fn assume_behind_bucket(&self) {
        self.is_behind_bucket.set(true);
    }

    /// Compares the log of a standalone broker with the bucket, which it only reads.
    ///
    /// # Errors
    /// [`TieringError::ForeignManifest`] if the bucket is ahead. Also fails if a request does, or
    /// the log is unavailable.
    pub async fn compare_with_bucket(&self, bucket: &Bucket) -> Result<(), TieringError> {
        let manifest = self.load_for_comparison(bucket).await?;
        self.check_available()?;
        self.is_behind_bucket.set(false);
        if let Some(ComparedManifest {
            manifest,
            unforked_end,
        }) = manifest
        {
            self.check_history(&manifest, unforked_end, self.leader_epoch())?;
        }
        Ok(())
    }

    /// Loads the latest manifest, and returns it with the log's [unforked end](Self::unforked_end).
    pub(crate) async fn load_for_comparison(
        &self,
        bucket: &Bucket,
    ) -> Result<Option<ComparedManifest>, TieringError> {
        let Some(manifest) = bucket.load_manifest(self.tp()).await? else {
            return Ok(None);
        };
        let unforked_end = self.unforked_end(bucket, &manifest, self.log_end()).await?;
        Ok(Some(ComparedManifest {
            manifest,
            unforked_end,
        }))
    }

    /// Records that the check of `leader_epoch` is done, and begins to lead if this replica is
    /// still elected.
    fn lead_after_check(&self, leader_epoch: i32) {
        if let Some(mut replica) = self
            .replica()
            .filter(|replica| replica.is_waiting_to_lead())
        {
            replica.bucket_checked_epoch = leader_epoch;
            drop(replica);
            self.resume_serving();
        }
    }

    /// Returns whether the manifest's records must replace the log. Fails if the records conflict
    /// with the log and the controller has yet to record that conflict.
    fn must_adopt_bucket(
        &self,
        manifest: &Manifest,
        unforked_end: i64,
    ) -> Result<bool, TieringError> {
        let Some(replica) = self.replica() else {
            return Ok(false);
        };
        let image = replica.context.image().clone();
        let reset = replica.state.reset;
        drop(replica);

        // A conflict can be recorded only in a cluster's metadata.
        let is_recordable = image.cluster().is_some();

        let is_tiered = manifest.kind == ManifestKind::Tiered && !self.topic().config.compact;
        let is_empty = self.log_start() == self.log_end();

        // This replica has not led in the current epoch yet, so only an earlier epoch can have
        // written the manifest. Report a new conflict to the caller. If the controller already
        // knows of a conflict, keep the local log.
        let writer_epoch_max = self.leader_epoch() - 1;
        if let Err(conflict) = self.check_history(manifest, unforked_end, writer_epoch_max) {
            // Without a cluster's metadata, no reset could explain the difference either. Assume
            // that an empty log was lost, and recover it from an earlier leader's tiered records.
            if !is_recordable {
                return Ok(is_tiered && is_empty && manifest.leader_epoch < self.leader_epoch());
            }
            return match image.settings().bucket_conflict {
                BucketConflict::None => Err(conflict),
                BucketConflict::Detected | BucketConflict::Detached => Ok(false),
            };
        }

        // Tiered records may replace a log that is a prefix of them. Anything else needs a reset
        // that adopts the bucket.
        let is_prefix = is_empty || self.common_end_with(manifest, unforked_end) == self.log_end();
        let is_adopted = reset.is_some_and(|reset| {
            reset.adopts_bucket && self.last_epoch() < Some(reset.leader_epoch)
        });
        let is_snapshot = manifest.kind == ManifestKind::Snapshot && self.topic().config.compact;
        let may_replace = (is_tiered && (is_prefix || is_adopted)) || (is_snapshot && is_adopted);
        Ok(self.lacks_records_of(manifest, unforked_end) && may_replace)
    }

    /// Checks that a leader of this cluster, in epoch `writer_epoch_max` or earlier, can have
    /// written the manifest. Returns whether a reset has discarded some of its records.
    ///
    /// Also stores the result for [`Self::is_behind_bucket`], whether or not the check passes.
    pub(crate) fn check_history(
        &self,
        manifest: &Manifest,
        unforked_end: i64,
        writer_epoch_max: i32,
    ) -> Result<bool, TieringError> {
        let last_epoch = manifest.epochs.last().map_or(-1, |last| last.leader_epoch);
        // A log that was restored from a snapshot ends before the snapshot if compaction had
        // removed the last batches. That is no conflict. A restore is recognized by its jump in the
        // leader epoch, of at least `LEADER_EPOCH_GAP`.
        let is_restored_by = |epoch: i32| {
            manifest.kind == ManifestKind::Snapshot
                && epoch.saturating_sub(last_epoch) >= LEADER_EPOCH_GAP
        };

        // A standalone broker is the only writer, so the bucket must never be ahead of it.
        let Some(replica) = self.replica() else {
            // Ignore the snapshot of a topic that is no longer compacted, which is out of date.
            let is_relevant = self.topic().config.compact || manifest.kind == ManifestKind::Tiered;
            let is_behind = is_relevant
                && self.lacks_records_of(manifest, unforked_end)
                && !is_restored_by(self.leader_epoch());
            self.is_behind_bucket.set(is_behind);
            let number = manifest.number;
            let reason = "it has records that this broker's log does not have";
            return if is_behind {
                Err(TieringError::ForeignManifest { number, reason })
            } else {
                Ok(false)
            };
        };

        // In a cluster, a reset after the manifest's last epoch explains the missing records.
        let is_reset = replica
            .state
            .reset
            .is_some_and(|reset| reset.leader_epoch > last_epoch);
        let lacks_records =
            self.lacks_records_of(manifest, unforked_end) && !is_restored_by(manifest.leader_epoch);
        let is_behind = lacks_records && !is_reset;
        self.is_behind_bucket.set(is_behind);
        if !is_behind && manifest.leader_epoch <= writer_epoch_max {
            return Ok(lacks_records);
        }
        Err(TieringError::BucketConflict {
            leader_epoch: self.leader_epoch(),
            log_end: self.log_end(),
            remote_epoch: manifest.leader_epoch,
            remote_end: manifest.end_offset(),
        })
    }

    /// Returns the offset below which the log, up to `unforked_end`, has the same leader epochs as
    /// the manifest.
    fn common_end_with(&self, manifest: &Manifest, unforked_end: i64) -> i64 {
        common_end(
            &self.leader_epochs(),
            unforked_end,
            &manifest.epochs,
            manifest.end_offset(),
        )
    }

    /// Returns whether the manifest has records that the log lacks, because the log ends earlier or
    /// diverges from it.
    fn lacks_records_of(&self, manifest: &Manifest, unforked_end: i64) -> bool {
        let start = manifest.log_start.max(self.log_start());
        let end = manifest.end_offset();
        let diverges_at = if manifest.kind == ManifestKind::Tiered && !self.topic().config.compact {
            self.common_end_with(manifest, unforked_end)
        } else {
            // The epoch lists cannot be compared, because a replica of a compacted log does not
            // know the epochs whose records were removed before it copied them. Instead, take the
            // start of the first local epoch that is later than all of the manifest's.
            let last_epoch = manifest
                .epochs
                .last()
                .map_or(i32::MAX, |last| last.leader_epoch);
            let later = self
                .leader_epochs()
                .into_iter()
                .find(|entry| entry.leader_epoch > last_epoch);
            later.map_or(end, |entry| entry.start_offset)
        };

        // A divergence among records that either side has already deleted does not matter.
        let log_ends_earlier = unforked_end < end;
        let diverges = diverges_at.max(start) < end;
        log_ends_earlier || diverges
    }

    /// Replaces the log by a snapshot. After an interruption the log ends before the snapshot, so
    /// this runs again.
    async fn download_snapshot(
        &self,
        bucket: &Bucket,
        manifest: &Rc<Manifest>,
    ) -> Result<(), TieringError> {
        let leader_epoch = self.leader_epoch();

        self.begin_truncation();
        let emptied = self.truncate_log(Truncation::RestartAt(0)).await;
        self.end_truncation();
        emptied?;

        // Copy the batches as a follower would. The truncation has begun a new timeline, but the
        // leader epoch and the role must still be those from before it.
        let version = ReplicaVersion {
            leader_epoch,
            is_leader: false,
            ..self.version()
        };
        let mut segments = bucket.segments(self.tp(), manifest, manifest.log_start);
        while let Some(segment) = segments.next().await? {
            let mut reader = SegmentReader::new(bucket, self.tp(), &segment);
            while let Some(bytes) = reader.next().await? {
                self.check_version(version)?;
                for batch in batches(&bytes) {
                    let batch =
                        batch.map_err(|error| PartitionError::Storage(error.to_string()))?;
                    self.copy_batch(bytes.slice(batch.range), &batch.header)?;
                }
                self.sync().await?;
            }
        }

        self.check_version(version)?;
        Ok(self
            .log()
            .advance_log_start(manifest.log_start.min(self.log_end()))?)
    }
}
