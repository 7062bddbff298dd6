//! The largest timestamp in the oldest batch that a consumer has yet to read, for the consumer lag
//! metrics.

use tailwater_record::{BatchHeader, HEADER_BYTES};
use tailwater_shards::yield_now;

use crate::{Partition, PartitionError};

/// The largest batch that is read only for its timestamp.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// The position and time of a record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchTime {
    /// The offset of the batch's last record.
    pub last_offset: i64,
    /// The largest timestamp in the batch, in Unix ms. Negative if the producer set none.
    pub timestamp_ms: i64,
}

impl Partition {
    /// Returns the first batch from offset `from` up to `upto` that is not a transaction marker, or
    /// `None` if there is none. Reads one batch at a time, from disk if necessary; the caller
    /// limits the time that this takes.
    ///
    /// # Errors
    /// Fails if the records were deleted or are corrupt, or if the batch exceeds 16 MiB.
    pub async fn first_batch_time(
        &self,
        mut from: i64,
        upto: i64,
    ) -> Result<Option<BatchTime>, PartitionError> {
        while from < upto {
            // A size limit of 1 byte returns exactly one batch, because the first batch may exceed
            // the limit.
            let read = self.log().read(from, upto, 1, BATCH_BYTES_MAX).await?;
            if read.oversized_batch_bytes > 0 {
                let bytes = read.oversized_batch_bytes;
                return Err(PartitionError::Storage(format!(
                    "a batch of {bytes} bytes is too large to read for its timestamp"
                )));
            }
            if read.bytes == 0 {
                break;
            }

            // The header may span several buffers, so copy it together.
            let bytes = read.slices.iter().flat_map(|slice| slice.iter().copied());
            let header = BatchHeader::parse(&bytes.take(HEADER_BYTES).collect::<Vec<_>>())
                .map_err(|error| PartitionError::Storage(error.to_string()))?;
            if !header.attributes.is_control() {
                return Ok(Some(BatchTime {
                    last_offset: header.next_offset() - 1,
                    timestamp_ms: header.max_timestamp,
                }));
            }

            from = read.next;
            yield_now().await;
        }
        Ok(None)
    }
}
