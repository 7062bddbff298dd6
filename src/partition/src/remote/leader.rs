//! The leader's side of tiered storage: uploads, local and total retention, and sweeps.
//!
//! The broker's tiering task owns one [`LeaderTiering`] for each leader epoch. It calls
//! [`LeaderTiering::maintain`] periodically, and [`LeaderTiering::upload`] for each closed segment.
//!
//! The *manifest* is the object in the bucket that lists the partition's remote segments. Each
//! change *commits* a new version, and the local log *records* the last one that it relies on.
//!
//! 1. The first `maintain` starts a *session*: it commits a manifest that *fences* the earlier
//!    writers, and *reconciles* it with the log by dropping the segments that do not match.
//! 2. Each `upload` stores one segment, and commits a manifest that lists it.
//! 3. Each later `maintain` applies local and total retention. Now and then it also *sweeps*: it
//!    lists the partition's objects and deletes the orphaned ones, such as a failed upload's.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, Instant, count, expiry_clock_ms, now, random_u64};
use tailwater_storage::RemoteSummary;
use tailwater_tiered::{Bucket, Manifest, ManifestKind, ManifestWriter, RemoteSegment};

use super::reconcile::Reconciliation;
use super::{ReplicaVersion, TieringError, TieringMode};
use crate::Partition;

/// The shortest pause before the sweep that follows a failed upload, as a multiple of the previous
/// sweep's duration. A sweep lists the whole partition, and no upload runs meanwhile.
const SWEEP_PAUSE_FACTOR: u32 = 10;

/// The tiering state of a leader in one leader epoch, on one shard. It is the only writer of the
/// partition's manifest, and its steps run one at a time. The caller must
/// [block moves](Partition::block_moves) during a step.
pub struct LeaderTiering {
    partition: Rc<Partition>,
    bucket: Bucket,
    version: ReplicaVersion,
    /// `None` before the fence and after a failed commit.
    writer: Option<ManifestWriter>,
    /// Whether the recorded manifest has been confirmed in this leader epoch, so that local
    /// retention may rely on it.
    is_reconciled: bool,
    /// Whether tiering is disabled and the bucket was found to have no tiered manifest.
    is_purged: bool,
    /// The first remote segment, cached so that retention checks need no request.
    first_segment: Option<RemoteSegment>,
    /// The time of the next sweep.
    sweep_at: Instant,
    /// The earliest time of a sweep after a failed upload.
    early_sweep_at: Instant,
}

impl LeaderTiering {
    /// Creates the state for the partition's current leader epoch. Does no I/O.
    pub fn new(partition: Rc<Partition>, bucket: Bucket) -> Self {
        // Sweeps are spread over their interval, so that a restart does not list the whole bucket
        // at once.
        let delay_ms = random_u64() % bucket.config().sweep_interval_ms.max(1);
        Self {
            version: partition.version(),
            partition,
            bucket,
            writer: None,
            is_reconciled: false,
            is_purged: false,
            first_segment: None,
            sweep_at: now() + Duration::from_millis(delay_ms),
            early_sweep_at: now(),
        }
    }

    /// Returns whether the replica still leads in the epoch for which this state was created.
    pub fn is_current(&self) -> bool {
        self.partition.version() == self.version
    }

    /// Does what is due apart from uploads. An idle partition makes no request except for its fence
    /// and its sweeps. Without `may_write`, only local steps run.
    ///
    /// # Errors
    /// Fails if a request fails, if the manifest is lost or foreign, or if the replica no longer
    /// leads.
    pub async fn maintain(&mut self, may_write: bool) -> Result<(), TieringError> {
        let partition = Rc::clone(&self.partition);
        partition.check_version(self.version)?;

        // Run the steps that need no bucket first.
        let mode = partition.tiering_mode();
        if matches!(mode, TieringMode::Delete | TieringMode::Compacted) {
            self.is_reconciled = false;
            partition.drop_remote_only_records().await?;
            partition.check_version(self.version)?;
        } else if !self.is_reconciled {
            // Start a new session. That also lets other replicas tell new segments from those
            // uploaded before tiering was disabled.
            self.writer = None;
            self.is_purged = false;
        } else {
            partition.apply_local_retention().await?;
        }

        // A compacted topic's manifest belongs to the snapshot task.
        if mode == TieringMode::Compacted {
            self.writer = None;
            self.is_purged = false;
            partition.log().clear_remote();
            return Ok(partition.log().sync_remote().await?);
        }

        // The remaining steps write to the bucket. They do not wait for the high watermark: below
        // `min.insync.replicas`, the high watermark waits for followers, and those may need this
        // epoch's manifest to catch up.
        //
        // Write nothing for a log that has never had a record, or for an empty mirror whose log
        // start offset may still move down.
        if !may_write || partition.may_restart_lower() || partition.log_end() == 0 {
            return Ok(());
        }
        let Some(mut writer) = self.take_writer(mode).await? else {
            return Ok(());
        };
        let result = self.clean_up(&mut writer, mode).await;
        self.writer = writer.is_usable().then_some(writer);
        result
    }

    /// Returns whether [`Self::upload`] has a segment to upload.
    pub fn has_upload(&self) -> bool {
        self.next_upload().is_some()
    }

    /// Uploads and commits the next segment, if there is one. `producer_expiration_ms` is
    /// `producer.id.expiration.ms`.
    ///
    /// # Errors
    /// Fails if a request or a read fails, or if the replica no longer leads.
    pub async fn upload(&mut self, producer_expiration_ms: i64) -> Result<(), TieringError> {
        let partition = &self.partition;
        partition.check_version(self.version)?;
        let Some(Range {
            start: from,
            end: upto,
        }) = self.next_upload()
        else {
            return Ok(());
        };
        let Some(writer) = &mut self.writer else {
            return Ok(());
        };

        // Schedule an early sweep, and cancel it below on success. Failed attempts would otherwise
        // accumulate objects.
        let sweep_at = self.sweep_at;
        self.sweep_at = sweep_at.min(self.early_sweep_at);

        let segment =
            Box::pin(partition.upload_segment(writer, from, upto, producer_expiration_ms)).await?;
        if mutant::is_injected(Mutant::LocalDeletionBeforeManifest) {
            let recorded = partition.remote_summary().unwrap_or_default();
            partition.log().set_remote(RemoteSummary {
                end_offset: upto,
                ..recorded
            });
            partition.apply_local_retention().await?;
        }

        // Abandon the segment if tiering was turned off or its records were deleted during the
        // upload. The early sweep removes its objects.
        if partition.tiering_mode() != TieringMode::Copy || upto <= partition.log_start() {
            return Ok(());
        }
        partition
            .commit_manifest(writer, self.version, None, vec![segment])
            .await?;
        self.sweep_at = sweep_at;
        count(Counter::RemoteSegmentsUploaded);
        Ok(())
    }

    /// Returns the offsets from the end of the remote records to the end of a closed segment, if
    /// they are stable and due. The start can be inside a local segment, because replicas roll at
    /// different offsets.
    fn next_upload(&self) -> Option<Range<i64>> {
        let partition = &self.partition;
        let writer = self.writer.as_ref().filter(|writer| writer.is_usable())?;
        let from = writer.manifest().end_offset();
        let backlog = partition.log().upload_backlog(from)?;
        let upto = backlog.first_end_offset;
        let stable_end = mutant::mutate(
            Mutant::UploadAboveStableOffset,
            partition.last_stable_offset().0,
            |_| partition.log_end(),
        );
        let is_copying = self.is_reconciled && partition.tiering_mode() == TieringMode::Copy;

        // If records beyond the manifest's end were deleted, wait until `maintain` has committed
        // the new log start offset.
        let has_first_record = from >= partition.log_start();
        let is_stable = upto <= stable_end;
        let is_due = partition.upload_due_ms(backlog).is_some();
        (is_copying && has_first_record && is_stable && is_due).then_some(from..upto)
    }

    /// Returns the writer, after starting a session if necessary. Returns `None` if tiering is
    /// disabled and the bucket has nothing to delete.
    async fn take_writer(
        &mut self,
        mode: TieringMode,
    ) -> Result<Option<ManifestWriter>, TieringError> {
        let writer = self.writer.take().filter(ManifestWriter::is_usable);
        if writer.is_some() || self.is_purged {
            return Ok(writer);
        }

        // A diskless partition has already started its session, when it loaded its log from the
        // bucket.
        if let Some(stream) = self.partition.journal_stream() {
            self.partition.check_version(self.version)?;
            let writer = Box::pin(self.partition.diskless_writer(&stream, self.version)).await?;
            self.is_reconciled = true;
            self.first_segment = None;
            return Ok(Some(writer));
        }

        let latest = self.bucket.load_manifest(self.partition.tp()).await?;
        self.partition.check_version(self.version)?;
        if mode == TieringMode::Delete
            && latest
                .as_ref()
                .is_none_or(|manifest| manifest.kind != ManifestKind::Tiered)
        {
            self.is_purged = true;
            return Ok(None);
        }

        // Fence the earlier writers, and make the manifest match the log.
        let reconciliation = Reconciliation {
            partition: &self.partition,
            bucket: &self.bucket,
            version: self.version,
        };
        let result = Box::pin(reconciliation.run(latest)).await;
        // If only a request failed, keep `is_reconciled` as it is. The bucket still has what was
        // uploaded, so local retention can go on.
        if !matches!(result, Err(TieringError::Remote(_))) {
            self.is_reconciled = result.is_ok() && mode != TieringMode::Delete;
        }
        self.first_segment = None;
        result.map(Some)
    }

    /// Deletes the remote segments that are no longer wanted, aborts transactions whose markers
    /// were lost, and deletes orphaned objects if a sweep is due.
    async fn clean_up(
        &mut self,
        writer: &mut ManifestWriter,
        mode: TieringMode,
    ) -> Result<(), TieringError> {
        let partition = Rc::clone(&self.partition);
        if mode == TieringMode::Delete {
            // Drop all segments, by cutting the manifest at offset 0. Read the mode again, because
            // tiering may have been enabled while the session was started.
            if writer.manifest().segment_count() > 0 && partition.tiering_mode() == mode {
                partition
                    .commit_manifest(writer, self.version, Some(0), Vec::new())
                    .await?;
            }
        } else {
            let retained_from = self.retained_from(writer.manifest()).await?;
            partition.check_version(self.version)?;
            let limit = "retention.ms or retention.bytes in tiered storage";
            partition.log().expire_before(retained_from, limit)?;
            if partition.log_start() > writer.manifest().log_start {
                partition
                    .commit_manifest(writer, self.version, None, Vec::new())
                    .await?;
            }
            // On a full disk this fails until uploads have freed space, so it must not stop them.
            drop(partition.abort_lost_transactions());
        }

        if now() >= self.sweep_at {
            // A sweep that keeps failing must not stop uploads.
            self.sweep_at = now() + Duration::from_millis(self.bucket.config().sweep_interval_ms);
            let began = now();
            let result = writer.sweep().await;
            self.early_sweep_at = now() + began.elapsed() * SWEEP_PAUSE_FACTOR;
            result?;
        }
        Ok(())
    }

    /// Returns the log start offset that `retention.ms` and `retention.bytes` call for among the
    /// remote segments, or 0 if nothing is to be deleted. If the log is entirely local, storage
    /// applies these limits instead.
    async fn retained_from(&mut self, manifest: &Manifest) -> Result<i64, TieringError> {
        let partition = &self.partition;
        let tp = self.partition.tp();
        let deletes = partition.topic().config.delete && partition.topic().mirror().is_none();
        let retention_ms = partition.topic().config.retention_ms;
        let retention_bytes = partition.topic().config.retention_bytes;

        // A negative setting disables its limit.
        let total_bytes = manifest.bytes() + partition.log().bytes_from(manifest.end_offset());
        let excess_bytes =
            u64::try_from(retention_bytes).map_or(0, |keep| total_bytes.saturating_sub(keep));
        let now_ms = expiry_clock_ms().filter(|_| retention_ms >= 0);
        let expired_before_ms = now_ms.map(|now_ms| now_ms.saturating_sub(retention_ms));

        // Wait until a pending DeleteRecords has reached the manifest, so that it can remove a
        // corrupt page first. A *page* is an object that lists older segments, and the manifest
        // keeps only its totals.
        let is_trimmed = manifest.log_start == partition.log_start();
        let has_limit = deletes && (excess_bytes > 0 || expired_before_ms.is_some());
        if !has_limit || !is_trimmed || !partition.log().has_remote_only_records() {
            return Ok(0);
        }

        // A segment or page has expired if the log exceeds `retention.bytes` by at least its size,
        // or if it is older than `retention.ms`. `max(1)` keeps an empty segment from expiring
        // when there is no excess.
        let is_expired = |bytes: u64, newest_ms: i64| {
            bytes.max(1) <= excess_bytes || expired_before_ms > Some(newest_ms)
        };
        // Search the manifest only if its first page or first segment has expired. A page that has
        // expired as a whole is not loaded, so a damaged page delays retention only until then.
        let first_page = manifest.pages.first();
        if !first_page.is_some_and(|page| is_expired(page.bytes, page.newest_ms)) {
            let is_deleted = |first: RemoteSegment| first.end_offset <= manifest.log_start;
            if self.first_segment.is_none_or(is_deleted) {
                self.first_segment = self
                    .bucket
                    .find_segment(tp, manifest, manifest.log_start)
                    .await?;
            }
            let first = self.first_segment;
            if !first.is_some_and(|first| is_expired(first.bytes, first.newest_ms)) {
                return Ok(0);
            }
        }

        Ok(self
            .bucket
            .retention_start(tp, manifest, expired_before_ms, excess_bytes)
            .await?)
    }
}
