//! The index of a remote segment: sparse offsets and timestamps, and aborted transactions.
//!
//! An upload selects the entries with an [`IndexBuilder`], and stores the index as an object beside
//! the segment's records. A reader uses it to turn an offset or a timestamp into a byte range to
//! download.

use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::yield_now;
use tailwater_storage::AbortedTransaction;

use crate::RemoteSegment;
use crate::error::{FormatError, ensure};
use crate::manifest::decode_list;

/// The encoded size of an index entry, and of an aborted transaction.
const ENTRY_BYTES: usize = 24;
/// The most entries of an index. At the limit, every other entry is dropped and the interval
/// doubles.
const ENTRIES_MAX: usize = 8192;
/// The aborted transactions that are encoded or decoded between two yields.
const TRANSACTIONS_PER_STEP: usize = 8192;

/// The location of one record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntry {
    /// The batch's base offset.
    pub offset: i64,
    /// The batch's byte position in the segment.
    pub position: u64,
    /// The largest timestamp of all earlier batches in the segment, or -1.
    pub max_timestamp_before: i64,
}

/// The index of a remote segment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentIndex {
    /// The first batch, and then about one batch per 256 KiB, in order.
    pub entries: Vec<IndexEntry>,
    /// All aborted transactions that overlap the segment, including those whose marker is in a
    /// later segment.
    pub aborted: Vec<AbortedTransaction>,
}

impl SegmentIndex {
    pub(crate) async fn encode(&self) -> Vec<u8> {
        let mut writer =
            Writer::with_capacity((1 + self.entries.len() + self.aborted.len()) * ENTRY_BYTES);
        writer.count(self.entries.len());
        for entry in &self.entries {
            writer.i64(entry.offset);
            writer.u64(entry.position);
            writer.i64(entry.max_timestamp_before);
        }

        writer.count(self.aborted.len());
        for step in self.aborted.chunks(TRANSACTIONS_PER_STEP) {
            for transaction in step {
                writer.i64(transaction.producer_id);
                writer.i64(transaction.first_offset);
                writer.i64(transaction.last_offset);
            }
            yield_now().await;
        }
        writer.into_vec()
    }

    /// Decodes the index of `segment`, and checks that its entries are ordered and inside the
    /// segment.
    pub(crate) async fn decode(bytes: &[u8], segment: &RemoteSegment) -> Result<Self, FormatError> {
        let mut reader = Reader::new(bytes);
        let entry_count = reader.clone().count(ENTRY_BYTES)?;
        ensure(entry_count <= ENTRIES_MAX, "too many entries")?;
        let entries = decode_list(&mut reader, ENTRY_BYTES, |reader| {
            let entry = IndexEntry {
                offset: reader.i64()?,
                position: reader.u64()?,
                max_timestamp_before: reader.i64()?,
            };
            let is_inside = (segment.base_offset..segment.end_offset).contains(&entry.offset)
                && entry.position < segment.bytes;
            ensure(is_inside, "an entry is outside the segment")?;
            Ok(entry)
        })?;

        // Only an empty segment has no entry at position 0.
        let first_position = entries
            .first()
            .map_or(segment.bytes, |first| first.position);
        ensure(first_position == 0, "the first batch has no entry")?;
        let is_sorted = entries.is_sorted_by(|a, b| {
            a.offset < b.offset
                && a.position < b.position
                && a.max_timestamp_before <= b.max_timestamp_before
        });
        ensure(is_sorted, "the entries are out of order")?;

        let count = reader.count(ENTRY_BYTES)?;
        let mut aborted = Vec::with_capacity(count);
        for _ in 0..count {
            aborted.push(AbortedTransaction {
                producer_id: reader.i64()?,
                first_offset: reader.i64()?,
                last_offset: reader.i64()?,
            });
            if aborted.len().is_multiple_of(TRANSACTIONS_PER_STEP) {
                yield_now().await;
            }
        }
        reader.finish()?;
        Ok(Self { entries, aborted })
    }
}

/// Selects the index entries from a segment's batches: one for each `interval_bytes` of the
/// segment.
pub(crate) struct IndexBuilder {
    pub(crate) entries: Vec<IndexEntry>,
    interval_bytes: u64,
}

impl IndexBuilder {
    pub(crate) fn new(interval_bytes: usize) -> Self {
        Self {
            entries: Vec::new(),
            interval_bytes: interval_bytes.max(1) as u64,
        }
    }

    /// Keeps the entry of a batch if the batch is the first to start in its interval.
    pub(crate) fn add(&mut self, entry: IndexEntry) {
        let interval = |entry: &IndexEntry| entry.position / self.interval_bytes;
        if self.entries.last().map(interval) == Some(interval(&entry)) {
            return;
        }
        if self.entries.len() == ENTRIES_MAX {
            self.entries = self.entries.iter().copied().step_by(2).collect();
            self.interval_bytes *= 2;
        }
        self.entries.push(entry);
    }
}
