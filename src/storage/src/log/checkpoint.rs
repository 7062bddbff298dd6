//! A log's entry in a checkpoint. The entry and the log's record batches in the WAL are together
//! enough to restore the log.
//!
//! A *checkpoint* stores the state of a shard's logs, so that recovery does not need the older part
//! of the write-ahead log (WAL). Each checkpoint builds a [`LogCheckpoint`] for every changed log,
//! and recovery decodes it. A log's *timeline* is a counter that increases with every truncation. A
//! segment is *complete* once it is closed and entirely durable in its file.
//!
//! An encoded entry starts with the partition and a flags byte. The sections that every log has
//! come next: offsets, segments, leader epochs, producers and corruption. Each flag then adds an
//! optional section, in the order of the flags' bits.

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason};
use tailwater_record::EndTxnMarker;

use super::{
    Aborted, AbortedTransaction, BatchSummary, EpochStart, RecoveredProducers, RemoteCheckpoint,
};
use crate::error::Corrupt;
use crate::ids::{Timeline, TopicPartition};
use crate::segment::{Segment, SegmentName};

/// The state of one segment in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentMetadata {
    pub(crate) base: i64,
    /// Durable bytes in the segment file. Equals `len` for a complete segment.
    pub(crate) durable_len: u64,
    /// Bytes appended to the segment so far. For an open segment, the WAL may hold further batches
    /// that were appended after the checkpoint.
    pub(crate) len: u64,
    pub(crate) max_timestamp: i64,
    pub(crate) created_ms: i64,
    /// Time of the last append, stored only if no record has a timestamp. Always `None` in
    /// checkpoints from early versions.
    pub(crate) modified_ms: Option<i64>,
    pub(crate) closed: bool,
    /// Number of times the segment was compacted.
    pub(crate) version: u32,
    pub(crate) timeline: Timeline,
    /// When the segment was created, no transaction was open below this offset. 0 if unknown.
    pub(crate) stable_end: i64,
}

impl SegmentMetadata {
    /// Decodes the segment fields that every checkpoint contains. The others get their defaults,
    /// which the entry's optional sections may replace.
    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            base: r.i64()?,
            durable_len: r.u62()?,
            len: r.u62()?,
            max_timestamp: r.i64()?,
            created_ms: r.i64()?,
            modified_ms: None,
            closed: r.u8()? != 0,
            version: 0,
            timeline: Timeline::FIRST,
            stable_end: 0,
        })
    }

    /// Uses `now_ms` as the append time of a segment that has neither record timestamps nor a
    /// stored append time. Retention may then delete the segment late, but never early.
    pub(crate) fn set_default_append_time(&mut self, now_ms: i64) {
        if self.max_timestamp < 0 {
            self.modified_ms = self.modified_ms.or(Some(now_ms));
        }
    }

    /// Returns the metadata that a checkpoint stores for `segment`.
    pub(super) fn of(segment: &Segment) -> Self {
        Self {
            base: segment.base,
            durable_len: segment.durable_len,
            len: segment.len,
            max_timestamp: segment.max_timestamp,
            created_ms: segment.created_ms,
            modified_ms: (segment.max_timestamp < 0).then_some(segment.modified_ms),
            closed: segment.closed,
            version: segment.version,
            timeline: segment.timeline,
            stable_end: segment.stable_end,
        }
    }

    /// Builds the in-memory segment from this metadata.
    pub(super) fn segment(&self) -> Segment {
        let mut segment = Segment::new(self.base, self.timeline, self.created_ms);
        segment.stable_end = self.stable_end;
        segment.version = self.version;
        segment.len = self.len;
        segment.max_timestamp = self.max_timestamp;
        segment.modified_ms = self.modified_ms.unwrap_or(self.created_ms);
        segment.closed = self.closed;
        segment.durable_len = self.durable_len;

        // A complete segment has its index in a file instead of in memory.
        if segment.is_complete() {
            segment.index = None;
        }
        segment
    }

    pub(crate) fn name(&self) -> SegmentName {
        SegmentName {
            base: self.base,
            timeline: self.timeline,
            version: self.version,
        }
    }
}

/// The state of one log in a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogCheckpoint {
    pub(crate) tp: TopicPartition,
    /// Whether the log was deleted. If so, the entry is a tombstone, and only `timeline` has a
    /// meaning.
    pub(crate) dropped: bool,
    pub(crate) log_start: i64,
    /// All data below this offset is in segment files. WAL replay starts with the extent (run of
    /// record batches) that contains this offset.
    pub(crate) tail_offset: i64,
    /// The log end offset. All data below it was durable before the checkpoint was written.
    pub(crate) end: i64,
    /// The last known high watermark of a replica; 0 for a log that is not replicated.
    pub(crate) high_watermark: i64,
    pub(crate) segments: Vec<SegmentMetadata>,
    /// Each leader epoch with its start offset.
    pub(crate) epochs: Vec<EpochStart>,
    pub(crate) producers: RecoveredProducers,
    pub(crate) aborted: Aborted,
    /// The reason why the log is offline, if it is.
    pub(crate) corruption: Option<Corrupt>,
    /// Compaction has processed all records below this offset.
    pub(crate) cleaned_upto: i64,
    /// Whether compaction has removed records, so that offsets may be missing anywhere.
    pub(crate) has_gaps: bool,
    /// End of the last offset gap created by a follower append.
    pub(crate) gaps_upto: i64,
    pub(crate) timeline: Timeline,
    /// The timelines before `timeline` that still have records only in the WAL. Each comes with the
    /// offset at which a truncation ended it: recovery keeps its records below that offset.
    pub(crate) earlier_timelines: Vec<(Timeline, i64)>,
    /// The tiered storage state, if the log has one.
    pub(crate) remote: Option<RemoteCheckpoint>,
}

/// Flag: the log was deleted. This and the following constants are bits of the entry's flags byte.
const DROPPED: u8 = 1;
/// Flag: the log was compacted, so the entry includes `cleaned_upto` and each segment's version.
const CLEANED: u8 = 2;
/// Flag: some segment has no record timestamps, so each segment's last append time follows (-1 if
/// not stored).
const NO_TIMESTAMPS: u8 = 4;
/// Flag: the entry includes the aborted transactions, and each producer batch's role in its
/// transaction.
const TRANSACTIONS: u8 = 8;
/// Flag: the log is or was a follower, so the entry has extra fields: the timelines
/// (truncation counts), the end of the last offset gap, and each segment's stable offset.
const FOLLOWER: u8 = 16;
/// Flag: the high watermark follows the follower's fields.
const HIGH_WATERMARK: u8 = 32;
/// Flag: the entry includes the list of earlier timelines.
const EARLIER_TIMELINES: u8 = 64;
/// Flag: the state of a tiered log follows all other fields.
const REMOTE: u8 = 128;

// Encoded sizes of list items, with which the decoder bounds the lists' lengths.
const SEGMENT_BYTES: usize = 41;
const EPOCH_BYTES: usize = 12;
const EARLIER_TIMELINE_BYTES: usize = 12;
const PRODUCER_BATCH_BYTES: usize = 42;
const ABORTED_TRANSACTION_BYTES: usize = 24;
const ABORTED_FILE_BYTES: usize = 16;

impl LogCheckpoint {
    /// Creates a tombstone. WAL entries from `timeline` on belong to a new log of the partition.
    /// With [`Timeline::FIRST`], the partition never returns.
    pub(crate) fn dropped(tp: TopicPartition, timeline: Timeline) -> Self {
        Self {
            tp,
            dropped: true,
            log_start: 0,
            tail_offset: 0,
            end: 0,
            high_watermark: 0,
            segments: Vec::new(),
            epochs: Vec::new(),
            producers: RecoveredProducers::default(),
            aborted: Aborted::default(),
            corruption: None,
            cleaned_upto: 0,
            has_gaps: false,
            gaps_upto: 0,
            timeline,
            earlier_timelines: Vec::new(),
            remote: None,
        }
    }

    /// Returns the flags byte, which says which optional sections the encoded entry has.
    fn flags(&self) -> u8 {
        let has_append_times = self
            .segments
            .iter()
            .any(|segment| segment.modified_ms.is_some());
        let has_transactions = !self.aborted.is_empty()
            || self
                .producers
                .batches
                .iter()
                .any(|batch| batch.is_transactional);

        let mut flags = 0;
        for (flag, is_set) in [
            (DROPPED, self.dropped),
            (CLEANED, self.has_gaps),
            (NO_TIMESTAMPS, has_append_times),
            (TRANSACTIONS, has_transactions),
            (FOLLOWER, self.has_follower_fields()),
            (HIGH_WATERMARK, self.high_watermark > 0),
            (EARLIER_TIMELINES, !self.earlier_timelines.is_empty()),
            (REMOTE, self.remote.is_some()),
        ] {
            if is_set {
                flags |= flag;
            }
        }
        flags
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        let flags = self.flags();
        w.uuid(self.tp.topic);
        w.i32(self.tp.partition);
        w.u8(flags);
        w.i64(self.log_start);
        w.i64(self.tail_offset);
        w.i64(self.end);

        w.count(self.segments.len());
        for segment in &self.segments {
            w.i64(segment.base);
            w.u64(segment.durable_len);
            w.u64(segment.len);
            w.i64(segment.max_timestamp);
            w.i64(segment.created_ms);
            w.u8(u8::from(segment.closed));
        }

        w.count(self.epochs.len());
        for entry in &self.epochs {
            w.i32(entry.leader_epoch);
            w.i64(entry.start_offset);
        }

        encode_producers(&self.producers, w);
        match &self.corruption {
            None => w.u8(0),
            Some(corruption) => {
                w.u8(1);
                w.bytes(corruption.file.to_string_lossy().as_bytes());
                w.u64(corruption.position);
                w.bytes(corruption.what.as_bytes());
            }
        }

        // The optional sections.
        if flags & CLEANED != 0 {
            w.i64(self.cleaned_upto);
            for segment in &self.segments {
                w.u32(segment.version);
            }
        }
        if flags & NO_TIMESTAMPS != 0 {
            for segment in &self.segments {
                w.i64(segment.modified_ms.unwrap_or(-1));
            }
        }
        if flags & TRANSACTIONS != 0 {
            encode_transactions(&self.aborted, &self.producers.batches, w);
        }
        if flags & FOLLOWER != 0 {
            self.encode_follower_fields(w);
        }
        self.encode_trailing_sections(w);
    }

    /// Encodes the last three optional sections: the high watermark, the earlier timelines and the
    /// tiered storage state.
    fn encode_trailing_sections(&self, w: &mut Writer) {
        if self.high_watermark > 0 {
            w.i64(self.high_watermark);
        }
        if !self.earlier_timelines.is_empty() {
            w.count(self.earlier_timelines.len());
            for (timeline, end) in &self.earlier_timelines {
                w.u32(timeline.0);
                w.i64(*end);
            }
        }
        if let Some(remote) = &self.remote {
            remote.encode(w);
        }
    }

    fn decode_trailing_sections(
        &mut self,
        flags: u8,
        r: &mut Reader<'_>,
    ) -> Result<(), DecodeError> {
        if flags & HIGH_WATERMARK != 0 {
            self.high_watermark = r.i64()?;
        }
        if flags & EARLIER_TIMELINES != 0 {
            for _ in 0..r.count(EARLIER_TIMELINE_BYTES)? {
                self.earlier_timelines.push((Timeline(r.u32()?), r.i64()?));
            }
        }
        if flags & REMOTE != 0 {
            self.remote = Some(RemoteCheckpoint::decode(r)?);
        }
        Ok(())
    }

    fn has_follower_fields(&self) -> bool {
        self.timeline > Timeline::FIRST
            || self.gaps_upto > 0
            || self.segments.iter().any(|segment| segment.stable_end > 0)
    }

    fn encode_follower_fields(&self, w: &mut Writer) {
        w.u32(self.timeline.0);
        w.i64(self.gaps_upto);
        for segment in &self.segments {
            w.u32(segment.timeline.0);
            w.i64(segment.stable_end);
        }
    }

    fn decode_follower_fields(&mut self, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        self.timeline = Timeline(r.u32()?);
        self.gaps_upto = r.i64()?;
        for segment in &mut self.segments {
            segment.timeline = Timeline(r.u32()?);
            segment.stable_end = r.i64()?;
        }
        Ok(())
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let tp = TopicPartition {
            topic: r.uuid()?,
            partition: r.i32()?,
        };
        let flags = r.u8()?;
        let log_start = r.i64()?;
        let tail_offset = r.i64()?;

        let end = r.i64()?;
        let count = r.count(SEGMENT_BYTES)?;
        let mut segments = Vec::with_capacity(count);
        for _ in 0..count {
            segments.push(SegmentMetadata::decode(r)?);
        }

        let count = r.count(EPOCH_BYTES)?;
        let mut epochs = Vec::with_capacity(count);
        for _ in 0..count {
            epochs.push(EpochStart {
                leader_epoch: r.i32()?,
                start_offset: r.i64()?,
            });
        }

        let mut producers = decode_producers(r)?;
        let corruption = match r.u8()? {
            0 => None,
            _ => Some(Corrupt {
                file: String::from_utf8_lossy(r.bytes()?).into_owned().into(),
                position: r.u62()?,
                what: String::from_utf8_lossy(r.bytes()?).into_owned(),
            }),
        };

        // The optional sections.
        let mut cleaned_upto = 0;
        if flags & CLEANED != 0 {
            cleaned_upto = r.i64()?;
            for segment in &mut segments {
                segment.version = r.u32()?;
            }
        }
        if flags & NO_TIMESTAMPS != 0 {
            for segment in &mut segments {
                segment.modified_ms = Some(r.i64()?).filter(|modified_ms| *modified_ms >= 0);
            }
        }
        let mut aborted = Aborted::default();
        if flags & TRANSACTIONS != 0 {
            aborted = decode_transactions(&mut producers.batches, r)?;
        }

        let mut record = Self {
            tp,
            dropped: flags & DROPPED != 0,
            log_start,
            tail_offset,
            end,
            high_watermark: 0,
            segments,
            epochs,
            producers,
            aborted,
            corruption,
            cleaned_upto,
            has_gaps: flags & CLEANED != 0,
            gaps_upto: 0,
            timeline: Timeline::FIRST,
            earlier_timelines: Vec::new(),
            remote: None,
        };
        if flags & FOLLOWER != 0 {
            record.decode_follower_fields(r)?;
        }
        record.decode_trailing_sections(flags, r)?;

        if !record.is_consistent() {
            return Err(r.error(MalformedReason::Invalid("log state")));
        }
        Ok(record)
    }

    /// Makes the entry of a corrupt log pass [`Self::is_consistent`].
    ///
    /// Recovery ends a corrupt log at its first missing record, which may be below the log start
    /// offset or below later segments. Such an entry would make the whole checkpoint fail to
    /// decode. The log is offline, and its entry is needed only for the reason why, so its offsets
    /// can be adjusted freely.
    pub(super) fn normalized(mut self) -> Self {
        // Raise the end offset until it covers all other offsets.
        self.log_start = self.log_start.max(0);
        self.tail_offset = self.tail_offset.max(0);
        let bases = self.segments.iter().map(|segment| segment.base);
        let end = self.end.max(self.log_start).max(self.tail_offset);
        self.end = bases.fold(end, i64::max);

        // Only the last segment may be open, and a compacted segment must be complete.
        self.segments.retain(|segment| segment.base >= 0);
        self.segments.sort_unstable_by_key(|segment| segment.base);
        let last = self.segments.len().saturating_sub(1);
        for (index, segment) in self.segments.iter_mut().enumerate() {
            segment.len = segment.len.max(segment.durable_len);
            segment.closed |= index < last || segment.version > 0;
            if segment.version > 0 {
                segment.len = segment.durable_len;
            }
        }

        self.high_watermark = self.high_watermark.clamp(0, self.end);
        self.cleaned_upto = self.cleaned_upto.clamp(0, self.tail_offset);
        self
    }

    /// Returns whether the entry describes a possible log state. An impossible entry cannot have
    /// been written by the broker, even if its checksum matches.
    fn is_consistent(&self) -> bool {
        let is_in_log = |offset: i64| (0..=self.end).contains(&offset);
        let has_valid_offsets = is_in_log(self.log_start)
            && is_in_log(self.tail_offset)
            && is_in_log(self.high_watermark)
            && (0..=self.tail_offset).contains(&self.cleaned_upto);
        let has_valid_timelines = self
            .earlier_timelines
            .iter()
            .all(|(timeline, end)| *timeline < self.timeline && is_in_log(*end));
        if !has_valid_offsets || !has_valid_timelines {
            return false;
        }
        let has_valid_remote_offsets = self
            .remote
            .is_none_or(|remote| remote == remote.clamped(self.end));
        if !has_valid_remote_offsets {
            return false;
        }

        // Segments are in offset order, only the last may be open, and a compacted one is complete.
        let is_valid = |segment: &SegmentMetadata| {
            let is_complete = segment.closed && segment.durable_len == segment.len;
            is_in_log(segment.base)
                && segment.durable_len <= segment.len
                && (is_complete || segment.version == 0)
        };
        let mut all_but_last = self.segments.iter().rev().skip(1);
        self.segments.is_sorted_by_key(|segment| segment.base)
            && all_but_last.all(|segment| segment.closed)
            && self.segments.iter().all(is_valid)
    }
}

fn encode_producers(producers: &RecoveredProducers, w: &mut Writer) {
    match &producers.snapshot {
        None => w.u8(0),
        Some((upto, bytes)) => {
            w.u8(1);
            w.i64(*upto);
            w.bytes(bytes);
        }
    }

    w.count(producers.batches.len());
    for batch in &producers.batches {
        w.i64(batch.base_offset);
        w.i64(batch.last_offset);
        w.i64(batch.producer_id);
        w.i16(batch.producer_epoch);
        w.i32(batch.base_sequence);
        w.i32(batch.last_sequence);
        w.i64(batch.max_timestamp);
    }
}

fn decode_producers(r: &mut Reader<'_>) -> Result<RecoveredProducers, DecodeError> {
    let snapshot = match r.u8()? {
        0 => None,
        _ => Some((r.i64()?, Bytes::copy_from_slice(r.bytes()?))),
    };

    let mut batches = Vec::new();
    for _ in 0..r.count(PRODUCER_BATCH_BYTES)? {
        batches.push(BatchSummary {
            base_offset: r.i64()?,
            last_offset: r.i64()?,
            producer_id: r.i64()?,
            producer_epoch: r.i16()?,
            base_sequence: r.i32()?,
            last_sequence: r.i32()?,
            max_timestamp: r.i64()?,
            is_transactional: false,
            marker: None,
        });
    }
    Ok(RecoveredProducers { snapshot, batches })
}

/// Codes for a batch's role in its transaction: none, data, abort marker or commit marker.
const TXN_NONE: u8 = 0;
const TXN_DATA: u8 = 1;
const TXN_ABORT: u8 = 2;
const TXN_COMMIT: u8 = 3;

/// Encodes the aborted transactions, followed by the transactional role of each producer batch.
fn encode_transactions(aborted: &Aborted, batches: &[BatchSummary], w: &mut Writer) {
    w.count(aborted.listed.len());
    for txn in &aborted.listed {
        w.i64(txn.producer_id);
        w.i64(txn.first_offset);
        w.i64(txn.last_offset);
    }

    // A segment with a transaction index file is stored as its base offset and the lowest first
    // offset in that file.
    w.count(aborted.filed.len());
    for (base, first) in &aborted.filed {
        w.i64(*base);
        w.i64(*first);
    }

    for batch in batches {
        match batch.marker {
            Some(marker) => {
                w.u8(if marker.commits {
                    TXN_COMMIT
                } else {
                    TXN_ABORT
                });
                w.i32(marker.coordinator_epoch);
            }
            None if batch.is_transactional => w.u8(TXN_DATA),
            None => w.u8(TXN_NONE),
        }
    }
}

/// Decodes the aborted transactions, and fills in the transactional role of each of `batches`.
fn decode_transactions(
    batches: &mut [BatchSummary],
    r: &mut Reader<'_>,
) -> Result<Aborted, DecodeError> {
    let mut aborted = Aborted::default();
    for _ in 0..r.count(ABORTED_TRANSACTION_BYTES)? {
        aborted.listed.push(AbortedTransaction {
            producer_id: r.i64()?,
            first_offset: r.i64()?,
            last_offset: r.i64()?,
        });
    }

    for _ in 0..r.count(ABORTED_FILE_BYTES)? {
        aborted.filed.insert(r.i64()?, r.i64()?);
    }

    for batch in batches {
        let kind = r.u8()?;
        batch.is_transactional = kind != TXN_NONE;
        batch.marker = match kind {
            TXN_NONE | TXN_DATA => None,
            TXN_ABORT | TXN_COMMIT => Some(EndTxnMarker {
                commits: kind == TXN_COMMIT,
                coordinator_epoch: r.i32()?,
            }),
            _ => return Err(r.error(MalformedReason::Invalid("transactional batch type"))),
        };
    }

    if !aborted.listed.is_sorted_by_key(|txn| txn.last_offset) {
        return Err(r.error(MalformedReason::Invalid("order of aborted transactions")));
    }
    Ok(aborted)
}

#[cfg(test)]
mod tests;
