//! Offset lookup by timestamp, for ListOffsets. Finds the segment by its largest timestamp, the
//! batch by the index and batch headers, and then the record within the batch.
//!
//! Only *local* records are searched, not those that tiered storage keeps only remotely.
//! The entry points are [`Log::offset_for_timestamp`] and, for the MAX_TIMESTAMP query (KIP-734),
//! [`Log::max_timestamp`].

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_record::{BatchHeader, Limits, RecordError, Workspace, batches, first_at_or_after};
use tailwater_shards::{offload, yield_now};

use super::cold::offset_before_timestamp;
use super::{Log, TimestampHit};
use crate::error::{Corrupt, ReadError};

/// Maximum bytes of one batch that a search decompresses on the shard. Larger batches are searched
/// on a worker thread.
const INLINE_DECOMPRESSED_BYTES_MAX: u64 = 2 << 20;

impl Log {
    /// Returns the first local record below offset `upto` whose timestamp is at least `timestamp`.
    ///
    /// # Errors
    /// Fails like [`Log::read`].
    pub fn offset_for_timestamp(
        &self,
        timestamp: i64,
        upto: i64,
    ) -> LocalBoxFuture<'_, Result<Option<TimestampHit>, ReadError>> {
        Box::pin(async move {
            // Find the first local segment that has a large enough timestamp.
            let first_base = {
                let segments = self.inner.segments.borrow();
                segments
                    .iter()
                    .find(|segment| {
                        segment.max_timestamp >= timestamp && segment.base >= self.offloaded_end()
                    })
                    .map(|segment| segment.base)
            };
            let Some(base) = first_base else {
                return Ok(None);
            };

            // Skip ahead with the segment's index, and scan from there.
            let from = Box::pin(offset_before_timestamp(self, base, timestamp)).await?;
            let from = from.max(self.local_log_start());
            self.search(from, upto, timestamp).await
        })
    }

    /// Returns the first local record with the largest timestamp below offset `upto`.
    ///
    /// # Errors
    /// Fails like [`Log::read`].
    pub fn max_timestamp(
        &self,
        upto: i64,
    ) -> LocalBoxFuture<'_, Result<Option<TimestampHit>, ReadError>> {
        Box::pin(async move {
            let mut maxima: Vec<(i64, i64)> = {
                let segments = self.inner.segments.borrow();
                let local = segments
                    .iter()
                    .filter(|segment| segment.base >= self.offloaded_end());
                local
                    .map(|segment| (segment.max_timestamp, segment.base))
                    .collect()
            };

            // Visit segments by descending maximum timestamp, earliest segment first on ties. A
            // segment's maximum may come from batches that are not readable yet. The largest
            // readable timestamp in that segment is then lower, so other segments are checked too.
            maxima.sort_unstable_by_key(|(time, base)| (std::cmp::Reverse(*time), *base));
            let mut best: Option<TimestampHit> = None;
            for (segment_max, base) in maxima {
                // Stop at segments without timestamps (-1), or once no remaining segment can beat
                // the best hit.
                if segment_max < 0 || best.is_some_and(|best| best.timestamp > segment_max) {
                    break;
                }
                // The best hit already has this timestamp at a lower offset, so this segment cannot
                // improve on it.
                if best.is_some_and(|best| best.timestamp == segment_max && best.offset < base) {
                    continue;
                }

                // Look for a record with the segment's maximum. If none is readable, scan for the
                // largest timestamp that is.
                let from = Box::pin(offset_before_timestamp(self, base, segment_max)).await?;
                let found = self
                    .search(from.max(self.local_log_start()), upto, segment_max)
                    .await?;
                let found = match found {
                    Some(hit) => Some(hit),
                    None => {
                        self.scan_max_timestamp(base.max(self.local_log_start()), upto)
                            .await?
                    }
                };

                // A larger timestamp wins, and among equal ones the lower offset.
                let order = |hit: TimestampHit| (hit.timestamp, std::cmp::Reverse(hit.offset));
                if found.is_some_and(|found| best.is_none_or(|best| order(best) < order(found))) {
                    best = found;
                }
            }
            Ok(best)
        })
    }

    /// Scans batches starting at `from` for the first record whose timestamp is at least
    /// `timestamp`.
    async fn search(
        &self,
        from: i64,
        upto: i64,
        timestamp: i64,
    ) -> Result<Option<TimestampHit>, ReadError> {
        let mut at = from;
        let log_start = self.local_log_start();
        while at < upto {
            let step = self.scan_step(at, upto).await?;
            if step.bytes.is_empty() {
                break;
            }
            for batch in batches(&step.bytes).flatten() {
                at = batch.header.next_offset();
                if batch.header.max_timestamp < timestamp {
                    continue;
                }
                let body = step.bytes.slice(batch.range);
                let hit = self
                    .record_in(body, batch.header, timestamp, log_start)
                    .await?;
                if hit.is_some() {
                    return Ok(hit);
                }
                yield_now().await;
            }
        }
        Ok(None)
    }

    /// Returns the first record with the largest timestamp at or after offset `from`, scanning
    /// every batch.
    async fn scan_max_timestamp(
        &self,
        from: i64,
        upto: i64,
    ) -> Result<Option<TimestampHit>, ReadError> {
        let mut at = from;
        let mut best = -1;
        while at < upto {
            let step = self.scan_step(at, upto).await?;
            if step.bytes.is_empty() {
                break;
            }
            for batch in batches(&step.bytes).flatten() {
                at = batch.header.next_offset();
                // A batch emptied by compaction still has a timestamp, but no record.
                if batch.header.record_count > 0 {
                    best = best.max(batch.header.max_timestamp);
                }
            }
        }

        if best < 0 {
            Ok(None)
        } else {
            self.search(from, upto, best).await
        }
    }

    /// Returns the first record of `batch` at or above `offset_min` whose timestamp is at least
    /// `timestamp`.
    async fn record_in(
        &self,
        batch: Bytes,
        header: BatchHeader,
        timestamp: i64,
        offset_min: i64,
    ) -> Result<Option<TimestampHit>, ReadError> {
        let is_large = batch.len() as u64 > INLINE_DECOMPRESSED_BYTES_MAX;
        let search = move |limits: Limits| {
            let workspace = &mut Workspace::default();
            first_at_or_after(&batch, &header, timestamp, offset_min, &limits, workspace)
        };

        // Search on the shard if the batch is small, also after decompression.
        let mut inline_result = None;
        if !is_large {
            inline_result = Some(search(Limits {
                decompressed_bytes_max: INLINE_DECOMPRESSED_BYTES_MAX,
                ..Limits::default()
            }));
        }
        let found = match inline_result {
            None | Some(Err(RecordError::DecompressedTooLarge { .. })) => {
                offload(move || search(Limits::default())).await
            }
            Some(found) => found,
        };

        match found {
            Ok(found) => Ok(found.map(|found| TimestampHit {
                offset: found.offset,
                timestamp: found.timestamp,
                leader_epoch: header.partition_leader_epoch,
            })),
            Err(error) => Err(ReadError::Corrupt(Corrupt {
                file: self.topic_partition().to_string().into(),
                position: 0,
                what: format!(
                    "cannot decode the record batch at offset {}: {error}",
                    header.base_offset
                ),
            })),
        }
    }
}
