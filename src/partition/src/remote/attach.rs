//! *Attaching*: replacing a local log by one that consists only of the remote records.
//!
//! A new replica, a leader that has lost its log, and a restore all start this way, so that they
//! need not download the segments. The *manifest*, the object in the bucket that lists a
//! partition's remote segments, supplies the offsets and leader epochs. Only the producer state is
//! downloaded. The log then continues at the end of the remote records.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count, wall_clock_ms};
use tailwater_tiered::{Bucket, Manifest, ManifestKind};

use super::{TieringError, summary_of};
use crate::producer_state::ProducerStates;
use crate::{Partition, PartitionError};

impl Partition {
    /// Atomically and durably replaces the log by one that has the manifest's records, leader
    /// epochs and producer state, and no local segment. Works in any role and can be repeated. Not
    /// cancellation safe.
    ///
    /// # Errors
    /// Fails without a change if the producer state cannot be loaded, or if the replica is
    /// unavailable or changes meanwhile.
    pub async fn attach_remote(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
    ) -> Result<(), TieringError> {
        Box::pin(self.attach_from(bucket, manifest, manifest.log_start)).await
    }

    /// Continues a follower's log at the end of the remote records (as in KIP-1023), after the
    /// leader has responded with `OFFSET_MOVED_TO_TIERED_STORAGE`. Not cancellation safe.
    ///
    /// # Errors
    /// Fails like [`Self::attach_remote`], or if the current leader has not written a manifest yet.
    pub async fn attach_as_follower(
        &self,
        bucket: &Bucket,
        leader_log_start: i64,
    ) -> Result<(), TieringError> {
        self.check_follower()?;
        let version = self.version();
        let manifest = bucket.load_manifest(self.tp()).await?;
        self.check_version(version)?;

        // Use the manifest only if the current leader wrote it, and if it reaches beyond both this
        // log and the leader's log start offset.
        let manifest = manifest.filter(|manifest| {
            manifest.leader_epoch == version.leader_epoch
                && self.is_extended_by(manifest)
                && manifest.end_offset() > leader_log_start
        });
        let manifest = manifest.ok_or(TieringError::NoCurrentManifest(version.leader_epoch))?;

        // DeleteRecords may not have reached the manifest yet.
        let log_start = manifest.log_start.max(leader_log_start);
        Box::pin(self.attach_from(bucket, &manifest, log_start)).await?;

        count(Counter::RemoteReplicaAttaches);
        tracing::info!(
            partition = %self.name(),
            offset = manifest.end_offset(),
            "replica continues at the end of the remote records"
        );
        Ok(())
    }

    /// Aborts the open transactions that have remote records.
    ///
    /// Only records below the last stable offset are uploaded, so such a transaction had already
    /// ended. If it looks open here, its marker was lost with a former leader's log, and no
    /// coordinator will write the marker again.
    pub(crate) fn abort_lost_transactions(&self) -> Result<(), PartitionError> {
        let summary = self.remote_summary();
        let remote_end = summary
            .filter(|remote| remote.segments > 0 && remote.end_offset > self.log_start())
            .map(|remote| remote.end_offset);
        let Some(end) = remote_end.max(self.adopted_journal_end()) else {
            return Ok(());
        };

        let aborts = self.producers().abort_markers_below(end);
        if mutant::is_injected(Mutant::UploadAboveStableOffset) {
            return Ok(());
        }
        for marker in &aborts {
            self.write_marker(marker, wall_clock_ms())?;
            tracing::warn!(
                partition = %self.name(),
                producer_id = marker.producer_id,
                "aborted a transaction whose marker was lost"
            );
        }
        Ok(())
    }

    /// Returns the offset below which a diskless partition's records come from another copy of the
    /// cluster, or from before a recovery of the quorum. The transaction coordinators of those
    /// records are gone.
    fn adopted_journal_end(&self) -> Option<i64> {
        // A `reset` is a recorded break in the partition's history. With `adopts_bucket`, the
        // records before its leader epoch were taken from the bucket.
        let reset = self.replica()?.state.reset;
        let reset = reset.filter(|reset| reset.adopts_bucket && self.is_diskless())?;
        let last_epoch = reset.leader_epoch.saturating_sub(1);
        let end = self.log().epoch_end(last_epoch, self.log_end())?.end_offset;
        Some(end).filter(|end| *end > self.log_start())
    }

    fn is_extended_by(&self, manifest: &Manifest) -> bool {
        manifest.kind == ManifestKind::Tiered && manifest.end_offset() > self.log_end()
    }

    /// Like [`Self::attach_remote`], with `log_start` as the new log start offset.
    pub(super) async fn attach_from(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        log_start: i64,
    ) -> Result<(), TieringError> {
        let log = self.log();
        let version = self.version();
        let log_end = self.log_end();
        let producers = self
            .load_producers(bucket, manifest, log.is_replicated())
            .await?;
        let producers = mutant::mutate(Mutant::AttachWithoutProducerState, producers, |_| {
            ProducerStates::default()
        });

        // The download took time. Give up if the replica's role or log has changed meanwhile.
        self.check_version(version)?;
        if self.log_end() != log_end {
            return Err(PartitionError::WrongRole.into());
        }

        self.begin_truncation();
        let on_replaced = |end| self.reset_to(end, producers);
        let result = log
            .attach_remote(
                log_start,
                &manifest.epochs,
                summary_of(manifest),
                on_replaced,
            )
            .await;
        self.end_truncation();
        Ok(result?)
    }
}
