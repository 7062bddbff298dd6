//! Parameter and result types of log operations.

use bytes::Bytes;
use smallvec::SmallVec;
use tailwater_record::{BatchHeader, EndTxnMarker};

/// Durability requirement of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The append's WAL batch is fsynced immediately.
    Durable,
    /// acks=1: like [`Self::Durable`], but the producer waits only until the data is written.
    EarlyAck,
    /// `write.caching`: the data is written immediately, and fsynced when `flush.ms` or
    /// `flush.bytes` is reached or with the next fsync.
    Cached,
}

/// Result of an append: the assigned offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// The offset of the batch's last record.
    pub last_offset: i64,
}

impl Appended {
    /// Returns the offset after the batch, to pass to
    /// [`Log::wait_written`](crate::Log::wait_written) or
    /// [`Log::wait_durable`](crate::Log::wait_durable).
    #[must_use]
    pub fn end_offset(&self) -> i64 {
        self.last_offset + 1
    }
}

/// Result of a read: slices that concatenate to whole record batches.
#[derive(Debug, Clone, Default)]
pub struct Read {
    /// The data. Only the last slice is guaranteed to end at a batch boundary.
    pub slices: SmallVec<Bytes, 1>,
    /// Total length of the slices.
    pub bytes: usize,
    /// Offset at which the next read starts: after the last record, or after the gap that follows
    /// it. Equals the start offset if nothing was read.
    pub next: i64,
    /// The size of the first batch if it exceeds the read's limits, so that nothing was read.
    /// Otherwise 0.
    pub oversized_batch_bytes: usize,
}

impl Read {
    pub(crate) fn push(&mut self, slice: Bytes) {
        self.bytes += slice.len();
        self.slices.push(slice);
    }
}

/// The first record at or after a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimestampHit {
    /// The record's offset.
    pub offset: i64,
    /// The record's timestamp, in Unix milliseconds.
    pub timestamp: i64,
    /// The leader epoch of the record's batch.
    pub leader_epoch: i32,
}

/// The fields of a record batch that are needed to rebuild producer state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSummary {
    /// The offset of the first record.
    pub base_offset: i64,
    /// The offset of the last record.
    pub last_offset: i64,
    /// The producer ID, which is never negative.
    pub producer_id: i64,
    /// The producer's epoch.
    pub producer_epoch: i16,
    /// The sequence number of the first record.
    pub base_sequence: i32,
    /// The sequence number of the last record.
    pub last_sequence: i32,
    /// The largest timestamp.
    pub max_timestamp: i64,
    /// Whether the batch belongs to a transaction.
    pub is_transactional: bool,
    /// The commit or abort marker, if the batch is one.
    pub marker: Option<EndTxnMarker>,
}

impl BatchSummary {
    /// Summarizes a batch whose offsets are assigned. Returns `None` if the batch does not affect
    /// producer state. A batch emptied by compaction neither opens nor ends a transaction.
    #[must_use]
    pub fn of(header: &BatchHeader, batch: &[u8]) -> Option<Self> {
        Self::with_marker(header, EndTxnMarker::of_batch(header, batch))
    }

    /// Summarizes a batch whose marker, if it is one, has already been parsed.
    pub(crate) fn with_marker(header: &BatchHeader, marker: Option<EndTxnMarker>) -> Option<Self> {
        let is_unknown_control_batch = header.attributes.is_control() && marker.is_none();
        if !header.has_producer_id() || is_unknown_control_batch {
            return None;
        }
        Some(Self {
            base_offset: header.base_offset,
            last_offset: header.last_offset(),
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
            last_sequence: header.last_sequence(),
            max_timestamp: header.max_timestamp,
            is_transactional: header.attributes.is_transactional() && header.record_count > 0,
            marker,
        })
    }
}

/// Producer state found by recovery: a snapshot and the batches appended after it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveredProducers {
    /// The offset at which the snapshot was taken, and the bytes that the log's observer returned.
    pub snapshot: Option<(i64, Bytes)>,
    /// Batches with a producer ID at or after the snapshot's offset, in offset order.
    pub batches: Vec<BatchSummary>,
}
