//! Detects a fork: a leader epoch in which the log and the bucket have different records.
//!
//! Within one cluster, an epoch and an offset identify a batch (KIP-101). But two copies of the
//! same disks restart into the same epoch numbers, and then write different records. Every startup
//! begins a new epoch, so an epoch is either shared or forked as a whole, and comparing one of its
//! batches tells which.
//!
//! For example, a cluster is in epoch 4 when its disks are copied. The original goes on to write
//! offsets 100 to 199 in epoch 5, and uploads them to the *bucket* (tiered storage). The copy
//! starts, and writes other records at 100 to 149, also in epoch 5. The epochs agree, but the
//! batches at offset 149 differ, so [`Partition::unforked_end`] returns 100.
//!
//! A *manifest* lists the bucket's segments and epochs. The *recorded* manifest is the last one
//! that was found to match this log.

use tailwater_record::BatchHeader;
use tailwater_storage::CompactionPause;
use tailwater_tiered::{Bucket, Manifest, RemoteError, SegmentReader};

use super::TieringError;
use super::batch_headers::BatchHeaders;
use super::reconcile::common_end;
use crate::{Partition, PartitionError};

impl Partition {
    /// Keeps compaction from removing the batches that would show a fork, while the result lives.
    pub fn pause_compaction(&self) -> CompactionPause {
        self.log().pause_compaction()
    }

    /// Returns whether the log and the bucket have different records in one leader epoch.
    ///
    /// # Errors
    /// Fails if a request or a local read does.
    pub async fn is_forked(&self, bucket: &Bucket) -> Result<bool, TieringError> {
        let Some(manifest) = bucket.load_manifest(self.tp()).await? else {
            return Ok(false);
        };
        self.check_available()?;
        let end = self.log_end();
        Ok(self.unforked_end(bucket, &manifest, end).await? < end)
    }

    /// Returns the start of the first forked epoch below offset `upto`, or `upto` if there is no
    /// fork. Sends no request for an epoch that has records in the recorded manifest.
    pub(crate) async fn unforked_end(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        mut upto: i64,
    ) -> Result<i64, TieringError> {
        let epochs = self.leader_epochs();
        let recorded_end = self
            .remote_summary()
            .filter(|summary| summary.segments > 0)
            .map_or(0, |summary| summary.end_offset);

        // Walk back through the epochs that both sides have, until one is not forked.
        loop {
            let shared_end = common_end(&epochs, upto, &manifest.epochs, manifest.end_offset());
            let Some(epoch) = epochs.iter().rfind(|entry| entry.start_offset < shared_end) else {
                return Ok(upto);
            };

            // Stop at an epoch that is known to match, or whose last common batch has been deleted
            // on either side.
            let is_recorded = epoch.start_offset < recorded_end && recorded_end > self.log_start();
            let is_comparable = shared_end > manifest.log_start.max(self.local_log_start());
            if is_recorded || !is_comparable {
                return Ok(upto);
            }

            let is_forked = Box::pin(self.is_forked_before(bucket, manifest, shared_end)).await?;
            if !is_forked {
                return Ok(upto);
            }
            upto = epoch.start_offset;
        }
    }

    /// Compares the last remote batch below offset `end` with the local one.
    async fn is_forked_before(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        end: i64,
    ) -> Result<bool, TieringError> {
        let remote = match self.remote_header_before(bucket, manifest, end).await {
            Ok(Some(header)) => header,
            // A damaged object must not stop uploads for good.
            Ok(None) | Err(RemoteError::Missing { .. } | RemoteError::Corrupt { .. }) => {
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        };
        let local = self
            .local_header_at(remote.next_offset().min(end) - 1)
            .await?;
        Ok(local.is_some_and(|local| batches_differ(&local, &remote)))
    }

    async fn remote_header_before(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        end: i64,
    ) -> Result<Option<BatchHeader>, RemoteError> {
        match bucket.find_segment(self.tp(), manifest, end - 1).await? {
            Some(segment) => {
                SegmentReader::last_header_before(bucket, self.tp(), &segment, end).await
            }
            None => Ok(None),
        }
    }

    /// Returns the header of the batch that contains `offset`, if the bucket has it.
    ///
    /// # Errors
    /// Fails if a request does.
    pub async fn remote_header_at(
        &self,
        bucket: &Bucket,
        offset: i64,
    ) -> Result<Option<BatchHeader>, TieringError> {
        let Some(manifest) = bucket.load_manifest(self.tp()).await? else {
            return Ok(None);
        };
        let header = self
            .remote_header_before(bucket, &manifest, offset + 1)
            .await?;
        Ok(header.filter(|header| header.next_offset() > offset))
    }

    /// Returns the header of the batch that contains `offset`, if the local log has it.
    ///
    /// # Errors
    /// Fails if the read does.
    pub async fn local_header_at(
        &self,
        offset: i64,
    ) -> Result<Option<BatchHeader>, PartitionError> {
        if offset < self.local_log_start() {
            return Ok(None);
        }
        let read = self.log().read_uncached(offset, self.log_end(), 1).await?;
        let header = BatchHeaders::new(&read).next().map(|batch| batch.header);
        Ok(header.filter(|header| header.base_offset <= offset))
    }
}

/// Returns whether two batches that share an offset differ by more than compaction can explain.
pub fn batches_differ(local: &BatchHeader, remote: &BatchHeader) -> bool {
    let identity = |header: &BatchHeader| {
        (
            header.base_offset,
            header.last_offset_delta,
            header.producer_id,
            header.base_sequence,
        )
    };

    // Compaction changes the CRC, so compare CRCs only if neither batch has been rewritten. An
    // original batch has a record for each of its offsets, and no delete horizon.
    let is_original = |header: &BatchHeader| {
        header.record_count > header.last_offset_delta && !header.attributes.has_delete_horizon()
    };
    identity(local) != identity(remote)
        || (is_original(local) && is_original(remote) && local.crc != remote.crc)
}
