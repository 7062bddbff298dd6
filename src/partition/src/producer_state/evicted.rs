//! What a partition remembers of its evicted producers, so that it can reject their retries.
//!
//! The batch of an unknown producer comes from a new producer, or is the next batch of an evicted
//! one, or repeats a batch that is in the log. The protocol marks none of these, and producer IDs
//! do not reach a partition in order. But a retry carries the ID, epoch, sequence and timestamps of
//! its original. So a partition keeps ranges of evicted IDs, each with the highest of these values,
//! and a batch that exceeds them is no retry.
//!
//! Producers get consecutive IDs, so a few ranges often cover them exactly: every ID in such a
//! range has written to this partition. The oldest ranges are merged into one that also spans IDs
//! which never have. There, a batch with sequence 0 may be a new producer's, and is accepted.

use std::cmp::Reverse;

use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_record::{BatchHeader, TimestampType};

use super::Producer;

/// The most exact ranges that a partition keeps.
pub(super) const EXACT_RANGES_MAX: usize = 32;
const ENCODED_RANGE_BYTES: usize = 8 + 8 + 2 + 4 + 8 + 8 + 8 + 1;

/// The place of a batch among its producer's batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    epoch: i16,
    base_sequence: i32,
}

/// A range of producer IDs, with upper bounds for the batches of its evicted producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EvictedRange {
    first_id: i64,
    last_id: i64,
    position: Position,
    max_timestamp: i64,
    last_used_ms: i64,
    last_offset: i64,
    /// Whether every ID in the range has written to this partition.
    is_exact: bool,
}

impl EvictedRange {
    /// Returns the range of one producer, or `None` for a transactional producer. Its batches are
    /// retried only while their transaction is open, and it is not evicted then.
    pub(super) fn of(id: i64, producer: &Producer) -> Option<Self> {
        if producer.last_marker.offset >= 0 {
            return None;
        }

        // The last batch does not have the highest sequence if the sequence has just wrapped.
        let sequences = producer.batches.iter().map(|batch| batch.base_sequence);
        Some(Self {
            first_id: id,
            last_id: id,
            position: Position {
                epoch: producer.epoch,
                base_sequence: sequences.max()?,
            },
            max_timestamp: producer.max_timestamp,
            last_used_ms: producer.last_used_ms,
            last_offset: producer.last_offset(),
            is_exact: true,
        })
    }

    /// Extends the range to cover `other`, and the IDs between the two.
    pub(super) fn extend(&mut self, other: &Self) {
        self.first_id = self.first_id.min(other.first_id);
        self.last_id = self.last_id.max(other.last_id);
        self.position = self.position.max(other.position);
        self.max_timestamp = self.max_timestamp.max(other.max_timestamp);
        self.last_used_ms = self.last_used_ms.max(other.last_used_ms);
        self.last_offset = self.last_offset.max(other.last_offset);
    }

    fn may_have(&self, header: &BatchHeader) -> bool {
        let position = Position {
            epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
        };

        // With LogAppendTime, only the base timestamp is still the producer's. That is the time at
        // which the batch was created, so it precedes the append time of the original.
        let timestamp = match header.attributes.timestamp_type() {
            TimestampType::CreateTime => header.max_timestamp,
            TimestampType::LogAppendTime => header.base_timestamp,
        };
        (self.first_id..=self.last_id).contains(&header.producer_id)
            && position <= self.position
            && timestamp <= self.max_timestamp
    }
}

/// The ranges of a partition's evicted producers. At most one of them is not exact.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EvictedProducers {
    ranges: Vec<EvictedRange>,
}

impl EvictedProducers {
    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<EvictedRange>()
    }

    /// Returns whether the batch may repeat one of an evicted producer. `may_be_new` says that the
    /// batch could also come from a producer that has never written here.
    pub(super) fn may_have(&self, header: &BatchHeader, may_be_new: bool) -> bool {
        let mut ranges = self.ranges.iter();
        ranges.any(|range| (range.is_exact || !may_be_new) && range.may_have(header))
    }

    /// Adds exact ranges.
    pub(super) fn add(&mut self, mut exact: Vec<EvictedRange>) {
        if exact.is_empty() {
            return;
        }
        let mut inexact = self.ranges.iter().copied().find(|range| !range.is_exact);
        exact.extend(self.ranges.iter().filter(|range| range.is_exact));

        // Join the ranges that touch, which leaves them exact.
        exact.sort_unstable_by_key(|range| range.first_id);
        exact.dedup_by(|next, previous| {
            let touches = next.first_id <= previous.last_id.saturating_add(1);
            if touches {
                previous.extend(next);
            }
            touches
        });

        // The most recently used producers are the likeliest to retry, so their ranges stay exact.
        exact.sort_by_key(|range| Reverse((range.last_used_ms, range.last_offset)));
        for range in exact.drain(EXACT_RANGES_MAX.min(exact.len())..) {
            let merged = inexact.get_or_insert(range);
            merged.extend(&range);
            merged.is_exact = false;
        }

        exact.extend(inexact);
        exact.shrink_to_fit();
        self.ranges = exact;
    }

    /// Forgets the ranges whose producers were all last used by `used_by_ms`.
    pub(super) fn expire(&mut self, used_by_ms: i64) {
        self.ranges.retain(|range| range.last_used_ms > used_by_ms);
        self.ranges.shrink_to_fit();
    }

    /// Forgets the ranges that reach `first_id`, and whose batches are all below offset `end`.
    pub(super) fn forget_from_id(&mut self, first_id: i64, end: i64) {
        self.ranges
            .retain(|range| range.last_id < first_id || range.last_offset >= end);
    }

    pub(super) fn write(&self, out: &mut Writer) {
        out.count(self.ranges.len());
        for range in &self.ranges {
            out.i64(range.first_id);
            out.i64(range.last_id);
            out.i16(range.position.epoch);
            out.i32(range.position.base_sequence);
            out.i64(range.max_timestamp);
            out.i64(range.last_used_ms);
            out.i64(range.last_offset);
            out.u8(range.is_exact.into());
        }
    }

    pub(super) fn read(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = from.count(ENCODED_RANGE_BYTES)?;
        let mut ranges = Vec::with_capacity(count);
        for _ in 0..count {
            ranges.push(EvictedRange {
                first_id: from.i64()?,
                last_id: from.i64()?,
                position: Position {
                    epoch: from.i16()?,
                    base_sequence: from.i32()?,
                },
                max_timestamp: from.i64()?,
                last_used_ms: from.i64()?,
                last_offset: from.i64()?,
                is_exact: from.u8()? != 0,
            });
        }
        Ok(Self { ranges })
    }
}
