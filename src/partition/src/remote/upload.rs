//! Copies a range of the log to tiered storage as one remote segment. [`Partition::upload_segment`]
//! streams the batches, and stores them with their aborted transactions and the producer state at
//! their end.
//!
//! The segment becomes part of the log only when the caller *commits* it, by adding it to the
//! *manifest*, the list of remote segments in the *bucket* (object storage). A periodic *sweep*
//! deletes the objects that were never committed. The same code uploads the segments of a
//! *snapshot*, the backup of a compacted topic.

use bytes::Bytes;
use tailwater_shards::{wall_clock_ms, yield_now};
use tailwater_tiered::{ManifestKind, ManifestWriter, RemoteError, RemoteSegment};

use super::TieringError;
use super::batch_headers::BatchHeaders;
use super::producers::replay;
use crate::follower::NO_PRODUCER_EXPIRATION_MS;
use crate::producer_state::ProducerStates;
use crate::{Partition, PartitionError};

/// The bytes that an upload reads from the log at a time, unless one batch is larger.
const READ_BYTES: usize = 2 << 20;

impl Partition {
    /// Uploads the batches in `from..upto`, which must be below the last stable offset, and returns
    /// the segment for the caller to commit. If `from` is inside a batch, the segment starts with
    /// that batch. A segment of a snapshot has no producer state.
    ///
    /// # Errors
    /// Fails if a request fails, the records are deleted or corrupt, or the replica's role changes.
    /// The next sweep removes what was uploaded.
    pub async fn upload_range(
        &self,
        writer: &ManifestWriter,
        from: i64,
        upto: i64,
    ) -> Result<RemoteSegment, TieringError> {
        Box::pin(self.upload_segment(writer, from, upto, NO_PRODUCER_EXPIRATION_MS)).await
    }

    /// Uploads and commits all records after the manifest's segments. No transaction may be open.
    ///
    /// # Errors
    /// Fails like [`Self::upload_range`], or if the commit does.
    pub async fn upload_to_end(&self, writer: &mut ManifestWriter) -> Result<(), TieringError> {
        let from = writer.manifest().end_offset();
        let version = self.version();
        if from >= self.log_end() {
            return Ok(());
        }
        let segment = self.upload_range(writer, from, self.log_end()).await?;
        Box::pin(self.commit_manifest(writer, version, None, vec![segment])).await
    }

    /// Like [`Self::upload_range`], with `producer.id.expiration.ms` for the producer state.
    pub(super) async fn upload_segment(
        &self,
        writer: &ManifestWriter,
        from: i64,
        upto: i64,
        producer_expiration_ms: i64,
    ) -> Result<RemoteSegment, TieringError> {
        let log = self.log();
        let version = self.version();
        self.check_available()?;
        let newest_ms = log
            .segment_newest_ms(upto - 1)
            .unwrap_or_else(wall_clock_ms);

        // Wait until the records are durable. With write caching, the markers that made them stable
        // may not be durable either, so wait up to the high watermark.
        log.wait_durable(upto.max(self.high_watermark().0).min(self.log_end()))
            .await?;

        // Read the aborted transactions before the records, because compaction removes both
        // together.
        let mut aborted = log.aborted(from, upto).await?;
        aborted.sort_unstable_by_key(|transaction| transaction.last_offset);

        let mut producers = match writer.manifest().kind {
            ManifestKind::Tiered => Some(self.producers_at_remote_end(writer).await?),
            ManifestKind::Snapshot => None,
        };

        // Stream the records to the bucket, and track the producer state along the way.
        let mut read = log.read_uncached(from, upto, READ_BYTES).await?;
        let first = BatchHeaders::new(&read).next();
        let mut upload =
            writer.begin_segment(first.map_or(from, |batch| batch.header.base_offset.min(from)));
        while read.bytes > 0 {
            self.check_version(version)?;
            if let Some(producers) = &mut producers {
                replay(producers, &read, producer_expiration_ms).await;
            }
            upload.append(&read).await?;
            self.eviction.count_uploaded(read.bytes as u64);
            if read.next >= upto {
                break;
            }
            yield_now().await;
            read = log.read_uncached(read.next, upto, READ_BYTES).await?;
        }

        self.check_version(version)?;
        if read.next < upto {
            let detail = format!(
                "no batch in offsets {}..{upto} can be read for the upload",
                read.next
            );
            return Err(PartitionError::Storage(detail).into());
        }

        let format = self.producer_snapshot_format();
        let producers = producers.map_or_else(Bytes::new, |mut state| state.snapshot(format));
        Ok(upload.finish(upto, newest_ms, aborted, producers).await?)
    }

    /// Loads the producer state of the last remote segment. A state that cannot be rebuilt must not
    /// stop uploads for good, so it is treated as if its producers had expired.
    async fn producers_at_remote_end(
        &self,
        writer: &ManifestWriter,
    ) -> Result<ProducerStates, TieringError> {
        match self
            .load_producers(writer.bucket(), writer.manifest(), false)
            .await
        {
            Err(TieringError::Remote(
                error @ (RemoteError::Missing { .. } | RemoteError::Corrupt { .. }),
            )) => {
                tracing::warn!(
                    partition = %self.name(),
                    %error,
                    "remote producer state is lost; new replicas will not know idle producers"
                );
                Ok(ProducerStates::default())
            }
            result => result,
        }
    }
}
