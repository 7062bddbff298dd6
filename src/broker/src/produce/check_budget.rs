//! Limits the time and memory that validating the batches of one Produce request takes on a shard.
//!
//! A few kilobytes can decompress to 128 MiB, and a request can hold thousands of batches.
//! Validation therefore yields to other tasks after each *slice* of work, which is measured in
//! bytes of records read. Before each batch, the validator calls [`CheckBudget::reserve`], which
//! estimates the work and returns a matching decompression limit. A batch that exceeds its limit is
//! tried again with a larger [`Attempt`], and finally on a worker thread. A batch that is slow to
//! check also yields within its slice.

use std::time::Duration;

use tailwater_metadata::config::{Compression, TopicConfig};
use tailwater_record::{BatchHeader, Codec, Limits, STEP_RECORDS_MAX};

use super::ProduceRejection;

/// The validation work allowed between two yields (one slice), in bytes of records read.
const SLICE_BYTES: usize = 2 << 20;

/// The minimum work charged for validating a batch, in bytes.
const BATCH_BYTES_MIN: usize = 4 << 10;

/// The compression ratio assumed in the first attempt to validate a batch.
const EXPECTED_RATIO: usize = 16;

/// The memory in bytes that validating one request may use beyond the request frame itself, for
/// batches that grew when they were recompressed and for error messages.
const GROWTH_BYTES_MAX: usize = 16 << 20;

/// The time limit for validating one request, which holds working memory that other large requests
/// wait for.
const ELAPSED_MAX: Duration = Duration::from_secs(5);

/// The copies of an error message that a request holds until its response has been sent.
const MESSAGE_COPIES: usize = 3;

/// The bytes of gzip or zstd data, and of any other data, that take about 100 µs to check.
const SLOW_CODEC_QUICK_BYTES_MAX: usize = 8 << 10;
const FAST_CODEC_QUICK_BYTES_MAX: usize = 32 << 10;

/// How much of a slice (the work allowed between two yields) one attempt to validate a batch may
/// use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// Like `Usual`, but only if that is unlikely to keep other tasks waiting.
    Quick,
    /// As much as a batch of this size usually needs.
    Usual,
    /// All that is left of the slice.
    WholeSlice,
}

/// The validation budget of one request: the work left before the next yield, and the extra memory
/// used so far.
#[derive(Debug)]
pub(super) struct CheckBudget {
    /// The work left in the current slice.
    left_bytes: usize,
    /// The memory used beyond the request frame.
    grown_bytes: usize,
    /// Whether validation has taken longer than [`ELAPSED_MAX`].
    is_overdue: bool,
}

impl Default for CheckBudget {
    fn default() -> Self {
        Self {
            left_bytes: SLICE_BYTES,
            grown_bytes: 0,
            is_overdue: false,
        }
    }
}

impl CheckBudget {
    /// Starts a new slice of work after the caller has yielded. `elapsed` is the time since the
    /// first slice ended.
    pub(super) fn next_slice(&mut self, elapsed: Duration) {
        self.is_overdue = elapsed > ELAPSED_MAX;
        self.left_bytes = SLICE_BYTES;
    }

    /// Reserves work for validating `batch` and returns the limits that keep validation within the
    /// reservation. Returns `None` if too little work is left before the next yield.
    #[inline]
    pub(super) fn reserve(
        &mut self,
        batch: &[u8],
        config: &TopicConfig,
        attempt: Attempt,
    ) -> Option<Limits> {
        // Validation rejects a malformed batch before it decompresses anything.
        let codec = BatchHeader::peek_codec(batch).unwrap_or(Codec::None);
        let weight = recompression_weight(codec, config.compression);
        let available = self.left_bytes / weight;

        // Estimate the size of the records after decompression.
        let wanted = match (codec, attempt) {
            (Codec::None, _) => batch.len(),
            (_, Attempt::Quick | Attempt::Usual) => {
                (batch.len() * EXPECTED_RATIO).min(SLICE_BYTES / weight)
            }
            (_, Attempt::WholeSlice) => available,
        };
        let wanted = wanted.max(batch.len()).max(BATCH_BYTES_MIN);

        if wanted > available {
            return None;
        }

        self.left_bytes -= wanted * weight;
        Some(Limits {
            decompressed_bytes_max: wanted as u64,
            ..Limits::default()
        })
    }

    /// Returns whether the request has used up its memory or its time. Its remaining batches are
    /// then rejected with a retriable error, unchecked.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_overdue || self.grown_bytes > GROWTH_BYTES_MAX
    }

    /// Records that a batch of `before_bytes` has `after_bytes` after validation.
    pub(super) fn add_batch(&mut self, before_bytes: usize, after_bytes: usize) {
        self.grown_bytes += after_bytes.saturating_sub(before_bytes);
    }

    /// Charges the memory of a rejected batch's error messages, including their copy in the
    /// response.
    pub(super) fn add_rejection(&mut self, rejection: &ProduceRejection) {
        let per_record = rejection.record_errors.iter().map(|(_, message)| message);
        let messages = per_record.chain([&rejection.message]).flatten();
        self.grown_bytes += MESSAGE_COPIES * messages.map(String::len).sum::<usize>();
    }
}

/// Returns whether validating and recompressing a batch is likely to take more than about 100 µs.
#[inline]
pub(super) fn is_slow_to_check(batch: &[u8], config: &TopicConfig) -> bool {
    let codec = BatchHeader::peek_codec(batch).unwrap_or(Codec::None);
    let work_bytes = batch.len() * recompression_weight(codec, config.compression);
    let has_many_records = || {
        BatchHeader::parse(batch)
            .is_ok_and(|header| header.record_count.unsigned_abs() > STEP_RECORDS_MAX)
    };

    match (codec, config.compression) {
        // Uncompressed records are only skipped over, so their number matters more than their size.
        (Codec::None, Compression::Producer | Compression::Uncompressed) => {
            work_bytes > FAST_CODEC_QUICK_BYTES_MAX && has_many_records()
        }
        (Codec::Gzip | Codec::Zstd, _) => work_bytes > SLOW_CODEC_QUICK_BYTES_MAX,
        _ => work_bytes > FAST_CODEC_QUICK_BYTES_MAX,
    }
}

/// Returns the cost of processing one byte of a batch compressed with `codec`, including any
/// recompression, relative to only reading that byte.
fn recompression_weight(codec: Codec, wanted: Compression) -> usize {
    match (wanted, codec) {
        // A batch that already has the topic's codec is not recompressed.
        (Compression::Gzip(_), Codec::Gzip) | (Compression::Zstd(_), Codec::Zstd) => 1,
        // The patterns are compression levels: the higher the level, the slower.
        (Compression::Zstd(10..), _) => 256,
        (Compression::Gzip(_) | Compression::Zstd(4..), _) => 16,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_exhausted_after_the_time_limit() {
        let mut budget = CheckBudget::default();
        budget.next_slice(ELAPSED_MAX);
        assert!(!budget.is_exhausted());
        budget.next_slice(ELAPSED_MAX + Duration::from_millis(1));
        assert!(budget.is_exhausted());
    }
}
