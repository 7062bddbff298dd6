//! Keeps the local log of a [copy](crate::Role::BucketCopy) of a diskless partition small.
//!
//! Such a copy appends the batches that it finds in the leader's journal. Once the leader has
//! uploaded them as a segment, the copy can read them there, and deletes its own.

use tailwater_shards::wall_clock_ms;
use tailwater_storage::LocalRetention;
use tailwater_tiered::{Bucket, RemoteError};

use super::{TieringError, summary_of};
use crate::Partition;

/// The retention that keeps no segment which the bucket has.
const KEEP_NOTHING: LocalRetention = LocalRetention { ms: 0, bytes: 0 };

impl Partition {
    /// Adopts the log start offset and the segments of the latest manifest, if there is a new one,
    /// and deletes the local segments that those cover. Unless `should_list` is set, only the
    /// existence of the next number shows that there is a new manifest.
    ///
    /// # Errors
    /// Fails if a request fails, or if the copy is closed or truncated meanwhile.
    pub async fn follow_uploads(
        &self,
        bucket: &Bucket,
        should_list: bool,
    ) -> Result<(), TieringError> {
        self.adopt_new_manifest(bucket, should_list).await?;

        // Do this without a new manifest too, because a segment can be deleted only after its
        // fsync, which may come later.
        let now_ms = wall_clock_ms();
        let log = self.log();
        Ok(log.apply_local_retention(KEEP_NOTHING, now_ms).await?)
    }

    async fn adopt_new_manifest(
        &self,
        bucket: &Bucket,
        should_list: bool,
    ) -> Result<(), TieringError> {
        let version = self.version();
        let recorded = self.remote_summary().unwrap_or_default();

        if !should_list {
            match bucket
                .load_manifest_number(self.tp(), recorded.manifest + 1)
                .await
            {
                Ok(_) => {}
                Err(RemoteError::Missing { .. }) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        let latest = bucket.load_manifest(self.tp()).await?;
        self.check_version(version)?;

        // The segments match this log if they are committed here and the leader is still the same.
        let high_watermark = self.high_watermark().0;
        let Some(manifest) = latest.filter(|manifest| {
            manifest.number > recorded.manifest
                && manifest.leader_epoch == version.leader_epoch
                && manifest.end_offset() <= high_watermark
        }) else {
            return Ok(());
        };

        let log = self.log();
        log.advance_log_start(manifest.log_start)?;
        log.set_remote(summary_of(&manifest));

        // Close the active segment too, so that the next manifest can release it.
        log.roll_for_upload(0, KEEP_NOTHING, wall_clock_ms());
        Ok(())
    }
}
