//! The follower's side of tiered storage: deleting the local segments that the leader has uploaded.
//!
//! The broker calls [`FollowerTiering::maintain`] periodically. A follower learns what is uploaded
//! by reading the partition's *manifest*, the object in the bucket that lists the remote segments.
//! It checks that those segments match its own log, *records* the manifest in the log's state, and
//! then applies local retention.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, now, wall_clock_ms};
use tailwater_storage::RemoteSummary;
use tailwater_tiered::{Bucket, ManifestKind};

use super::{TieringError, TieringMode, summary_of};
use crate::Partition;

/// The longest wait between two reads of the manifest that free nothing, in task intervals.
const WAIT_INTERVALS_MAX: u32 = 16;

/// The tiering state of a follower. It never writes to the bucket, and reads the manifest only when
/// it has something to delete.
#[derive(Default)]
pub struct FollowerTiering {
    next_check: Option<Instant>,
    /// Present while reads of the manifest free nothing.
    backoff: Option<Backoff>,
}

impl FollowerTiering {
    /// Deletes the expired local segments that the latest manifest covers, or follows the deletion
    /// of all remote records.
    ///
    /// # Errors
    /// Fails if a request fails, if the manifest is lost, or if the replica's role changes.
    pub async fn maintain(
        &mut self,
        partition: &Partition,
        bucket: &Bucket,
    ) -> Result<(), TieringError> {
        let log = partition.log();
        let local_extent = || (log.local_log_start(), log.has_remote_only_records());

        // Read the manifest only if it could let this replica delete something.
        let is_due = match partition.tiering_mode() {
            TieringMode::Copy | TieringMode::Retain => {
                let stable_end = partition.last_stable_offset().0;
                let retention = partition.local_retention();
                let retained_from =
                    log.locally_retained_from(retention, stable_end, wall_clock_ms());
                retained_from > log.local_log_start()
            }
            TieringMode::Delete | TieringMode::Compacted => log.has_remote_only_records(),
        };
        let is_backing_off = self.next_check.is_some_and(|at| now() < at);
        let is_short_of_space = partition.pending_space_request().is_some();
        if (!is_due || is_backing_off) && !is_short_of_space {
            return Ok(());
        }

        let before = local_extent();
        Box::pin(follow_manifest(partition, bucket)).await?;

        // Read the manifest less and less often while that frees nothing.
        let wait = if local_extent() == before {
            let interval = Duration::from_millis(bucket.config().task_interval_ms);
            let first = Backoff::new(interval, interval.saturating_mul(WAIT_INTERVALS_MAX));
            self.backoff.get_or_insert(first).next_delay()
        } else {
            self.backoff = None;
            Duration::ZERO
        };
        self.next_check = Some(now() + wait);
        Ok(())
    }
}

/// Loads the latest manifest, and deletes what it allows. A follower's recorded manifest and its
/// view of the topic's configuration can both be old, so neither justifies a deletion by itself.
async fn follow_manifest(partition: &Partition, bucket: &Bucket) -> Result<(), TieringError> {
    let log = partition.log();
    let version = partition.version();
    let recorded = partition.remote_summary().unwrap_or_default();
    if mutant::is_injected(Mutant::FollowerDeletesWithoutManifest) {
        log.set_remote(RemoteSummary {
            end_offset: partition.high_watermark().0,
            ..recorded
        });
        return partition.apply_local_retention().await;
    }

    let latest = bucket.load_manifest(partition.tp()).await?;
    partition.check_version(version)?;
    partition.check_manifest_exists(latest.as_deref())?;
    let Some(manifest) = latest else {
        return Ok(());
    };

    // The topic is no longer tiered. Forget the remote records once the leader has removed them
    // from the manifest.
    if matches!(
        partition.tiering_mode(),
        TieringMode::Delete | TieringMode::Compacted
    ) {
        if manifest.kind == ManifestKind::Snapshot || manifest.segment_count() == 0 {
            partition.drop_remote_only_records().await?;
        }
        return Ok(());
    }

    // Find how far the manifest's segments match the committed part of this log.
    let upto = partition
        .unforked_end(bucket, &manifest, partition.high_watermark().0)
        .await?;
    let matching_end = partition.matching_end(bucket, &manifest, upto).await?;
    partition.check_version(version)?;

    // Rely only on a manifest of the current leader. If that leader was elected uncleanly, it may
    // drop segments that an earlier leader's manifest lists.
    let is_of_current_leader = manifest.leader_epoch >= version.leader_epoch;

    // The matching segments must also leave no gap: they reach from the log start offset at least
    // to the first local record.
    let covers_log_start = manifest.log_start <= log.log_start();
    if is_of_current_leader
        && covers_log_start
        && let Some(end_offset) = matching_end
        && end_offset >= log.local_log_start()
    {
        log.set_remote(RemoteSummary {
            end_offset,
            ..summary_of(&manifest)
        });
        partition.apply_local_retention().await?;
    }

    // The records that this replica must free may be part of a remote segment that ends beyond its
    // log. It could never record that segment without first copying the rest.
    let is_overtaken = manifest.end_offset() > log.log_end_offset().0;
    if is_of_current_leader && is_overtaken && log.pending_upload().is_some() {
        partition.eviction.is_attach_due.set(true);
    }
    Ok(())
}
