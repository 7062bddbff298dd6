//! Sequential reads of a whole remote segment, for restore and verification.
//!
//! [`SegmentReader::next`] downloads the segment range by range, without any cache. A range can end
//! inside a batch, so the reader returns the whole batches and keeps the rest for the next call.

use bytes::{Bytes, BytesMut};
use tailwater_record::{BatchHeader, HEADER_BYTES, batches, crc_is_valid_in_steps};
use tailwater_shards::{YieldBudget, yield_now};
use tailwater_storage::TopicPartition;

use crate::{Bucket, CHUNK_BYTES, RemoteError, RemoteSegment};

/// The number of checked bytes that count as one unit of a [`YieldBudget`].
const BYTES_PER_WORK_UNIT: usize = 4096;

/// A reader of a segment's batches that checks their CRCs and offsets. It buffers one download and
/// one partial batch.
#[derive(Debug)]
pub struct SegmentReader {
    bucket: Bucket,
    tp: TopicPartition,
    segment: RemoteSegment,
    /// The position of the next download.
    position: u64,
    /// The bytes before `position` that have not been returned. They start at a batch boundary.
    buffer: BytesMut,
    /// The lowest valid base offset of the next batch.
    next_offset: i64,
}

impl SegmentReader {
    /// Creates a reader at the segment's first batch, which may be below the log start offset.
    pub fn new(bucket: &Bucket, tp: TopicPartition, segment: &RemoteSegment) -> Self {
        Self {
            bucket: bucket.clone(),
            tp,
            segment: *segment,
            position: 0,
            buffer: BytesMut::new(),
            next_offset: segment.base_offset,
        }
    }

    /// Returns the header of the segment's last batch that starts below offset `end`, if there is
    /// one. Reading begins at the last index entry below `end`.
    ///
    /// # Errors
    /// If a download fails, or the index or a batch is corrupt.
    pub async fn last_header_before(
        bucket: &Bucket,
        tp: TopicPartition,
        segment: &RemoteSegment,
        end: i64,
    ) -> Result<Option<BatchHeader>, RemoteError> {
        let entries = bucket.load_index(tp, segment).await?.entries;
        let Some(entry) = entries.into_iter().rfind(|entry| entry.offset < end) else {
            return Ok(None);
        };

        let mut reader = Self::new(bucket, tp, segment);
        let mut last = None;
        reader.position = entry.position;
        while reader.next_offset < end
            && let Some(bytes) = reader.next().await?
        {
            let headers = batches(&bytes).flatten().map(|batch| batch.header);
            if let Some(header) = headers.take_while(|header| header.base_offset < end).last() {
                last = Some(header);
            }
        }
        Ok(last)
    }

    /// Returns one or more whole batches, or `None` at the segment's end.
    ///
    /// # Errors
    /// If a download fails, which can be retried, or a batch is corrupt.
    pub async fn next(&mut self) -> Result<Option<Bytes>, RemoteError> {
        loop {
            let batches = self.take_batches().await?;
            if !batches.is_empty() {
                return Ok(Some(batches));
            }

            if self.position == self.segment.bytes {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(self.corrupt(0, "it is incomplete"))
                };
            }

            // Download the next range, and copy it into the buffer in steps.
            let range =
                self.position..self.position + self.bucket.config().read_bytes.max(1) as u64;
            let bytes = Box::pin(self.bucket.read_range(self.tp, &self.segment, range)).await?;
            self.buffer.reserve(bytes.len());
            for chunk in bytes.chunks(CHUNK_BYTES) {
                self.buffer.extend_from_slice(chunk);
                self.position += chunk.len() as u64;
                yield_now().await;
            }
        }
    }

    /// Checks the whole batches in the buffer, and removes them from it.
    async fn take_batches(&mut self) -> Result<Bytes, RemoteError> {
        let mut at = 0;
        let mut next_offset = self.next_offset;
        let mut budget = YieldBudget::default();
        while self.buffer.len() - at >= HEADER_BYTES {
            let header =
                BatchHeader::parse(&self.buffer[at..]).map_err(|error| self.corrupt(at, error))?;
            let Some(batch) = self.buffer.get(at..at + header.total_bytes()) else {
                break;
            };

            if !crc_is_valid_in_steps(batch, yield_now).await {
                return Err(self.corrupt(at, "it fails its CRC"));
            }
            if header.base_offset < next_offset
                || header.last_offset_delta < 0
                || header.next_offset() > self.segment.end_offset
            {
                return Err(self.corrupt(at, "its offsets are out of order"));
            }

            at += batch.len();
            next_offset = header.next_offset();
            budget.spend(1 + batch.len() / BYTES_PER_WORK_UNIT).await;
        }

        self.next_offset = next_offset;
        Ok(if at == 0 {
            Bytes::new()
        } else {
            self.buffer.split_to(at).freeze()
        })
    }

    /// Returns the error for the batch at position `at` of the buffer.
    fn corrupt(&self, at: usize, problem: impl std::fmt::Display) -> RemoteError {
        let position = self.position - (self.buffer.len() - at) as u64;
        let name = self
            .bucket
            .names(self.tp)
            .piece(&self.segment, position / self.segment.piece_bytes);
        self.bucket.corrupt(
            &name,
            format!("the batch at segment position {position}: {problem}"),
        )
    }
}
