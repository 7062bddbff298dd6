//! A partition's *manifest*, the object in the bucket that lists its remote segments, and its
//! encoding.
//!
//! The leader writes a new, numbered manifest for every change, and readers use the latest. To keep
//! that cheap, a manifest lists only the newest segments itself. Older segments move into immutable
//! *pages*, and the manifest keeps only each page's totals:
//!
//! ```text
//!   manifest   | page ref | page ref | segment | segment | journal refs
//!                   |          |
//!   pages      256 segments   256 segments
//! ```
//!
//! Together they cover the offsets from the log start to the end offset, without gaps. A segment's
//! records are split over objects called *pieces*. Only a *diskless* partition has journal refs,
//! which point to the *journals* that hold its newest records until they are in a segment.

use tailwater_codec::disk::{Reader, U62_END, Writer};
use tailwater_record::NO_TIMESTAMP;
use tailwater_storage::{AbortedTransaction, EpochStart};

use crate::error::{FormatError, ensure};
use crate::{JournalRef, ObjectId};

const SEGMENT_ENTRY_BYTES: usize = 72;
const PAGE_ENTRY_BYTES: usize = 64;
const EPOCH_ENTRY_BYTES: usize = 12;
const ABORTED_ENTRY_BYTES: usize = 24;

/// The values of the kind byte, without its flags.
const KIND_TIERED: u8 = 0;
const KIND_SNAPSHOT: u8 = 1;
/// The bit of the kind byte that says that [`Manifest::aborted`] follows the segments.
const HAS_ABORTED: u8 = 0x80;
/// The bit of the kind byte that says that [`Manifest::journals`] comes last.
const HAS_JOURNALS: u8 = 0x40;
/// The most pieces of a segment: 16 TiB at the default size. It bounds the requests that one entry
/// can cause.
const PIECES_MAX: u64 = 1 << 20;

/// The purpose of a partition's remote segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManifestKind {
    /// The segments are the older part of a tiered log, and may be its only copy.
    Tiered,
    /// The segments are a backup of a compacted log.
    Snapshot,
}

/// An uploaded range of a log. Its batches may have offset gaps, and there may be none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RemoteSegment {
    /// The identifier in its objects' names.
    pub id: ObjectId,
    /// The first offset of the range.
    pub base_offset: i64,
    /// The offset after the range.
    pub end_offset: i64,
    /// The size of its record batches.
    pub bytes: u64,
    /// The largest record timestamp in Unix milliseconds, or -1.
    pub max_timestamp: i64,
    /// The Unix time from which retention measures its age.
    pub newest_ms: i64,
    /// The largest producer ID in its batches, or -1.
    pub max_producer_id: i64,
    /// The record bytes in each of its pieces but the last.
    pub piece_bytes: u64,
}

/// A reference to consecutive segments in an immutable page object, with their totals. Dropping
/// some of a page's segments only narrows the reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageRef {
    /// The identifier in the page's name.
    pub id: ObjectId,
    /// The base offset of the first segment.
    pub base_offset: i64,
    /// The end offset of the last segment.
    pub end_offset: i64,
    /// The number of segments.
    pub segments: u64,
    /// The sum of [`RemoteSegment::bytes`].
    pub bytes: u64,
    /// The largest [`RemoteSegment::max_timestamp`].
    pub max_timestamp: i64,
    /// The largest [`RemoteSegment::newest_ms`].
    pub newest_ms: i64,
}

/// One version of a partition's remote state. Its segments are contiguous, and the first page or
/// segment contains the log start offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The version, from 1.
    pub number: u64,
    /// Identifies the writer: the number of the first manifest that it wrote, with which it fenced
    /// its predecessors.
    pub session: u64,
    /// A random value of the writer, so that two writers never produce the same bytes.
    pub nonce: u64,
    /// The writer's leader epoch.
    pub leader_epoch: i32,
    /// The purpose of the segments.
    pub kind: ManifestKind,
    /// The log start offset.
    pub log_start: i64,
    /// Leader epochs and their start offsets (KIP-101), oldest first.
    pub epochs: Vec<EpochStart>,
    /// The older segments, oldest first.
    pub pages: Vec<PageRef>,
    /// The segments after the pages. Empty only if there are no pages.
    pub segments: Vec<RemoteSegment>,
    /// Transactions that were aborted after their upload, because their markers were lost. Readers
    /// add them to the aborted transactions in the segments' indexes.
    pub aborted: Vec<AbortedTransaction>,
    /// The journals that continue the segments of a diskless partition, oldest first. Only the last
    /// can be open.
    pub journals: Vec<JournalRef>,
    /// The largest producer ID that was ever uploaded, or -1.
    pub max_producer_id: i64,
    /// The Unix time at which it was written.
    pub written_ms: i64,
}

impl Manifest {
    /// Returns the offset after the last segment, or the log start offset if there is none.
    pub fn end_offset(&self) -> i64 {
        self.last_segment()
            .map_or(self.log_start, |last| last.end_offset)
    }

    /// Returns the size of all segments.
    pub fn bytes(&self) -> u64 {
        self.totals()
            .map(|part| part.bytes)
            .fold(0, u64::saturating_add)
    }

    /// Returns the number of segments, including those in pages.
    pub fn segment_count(&self) -> u64 {
        self.totals()
            .map(|part| part.segments)
            .fold(0, u64::saturating_add)
    }

    /// Returns the largest record timestamp in Unix milliseconds, or -1.
    pub fn max_timestamp(&self) -> i64 {
        self.totals()
            .map(|part| part.max_timestamp)
            .fold(NO_TIMESTAMP, i64::max)
    }

    /// Returns the newest segment.
    pub fn last_segment(&self) -> Option<&RemoteSegment> {
        self.segments.last()
    }

    /// Returns the totals of each page, and then of each segment outside the pages.
    fn totals(&self) -> impl Iterator<Item = PageRef> {
        self.pages
            .iter()
            .copied()
            .chain(self.segments.iter().map(RemoteSegment::totals))
    }

    /// Checks the invariants, before a manifest is written and after it is read.
    pub(crate) fn validate(&self) -> Result<(), FormatError> {
        ensure((1..=self.number).contains(&self.session), "invalid session")?;
        ensure(is_offset(self.log_start), "invalid log start offset")?;

        // The pages and segments must form one contiguous range that begins with the log start
        // offset.
        ensure(
            self.pages.is_empty() || !self.segments.is_empty(),
            "the last segment is in a page",
        )?;
        for segment in &self.segments {
            segment.validate()?;
        }
        check_contiguous(self.totals())?;
        ensure(
            self.bytes() < U62_END && self.segment_count() < U62_END,
            "the totals are too large",
        )?;
        if let Some(first) = self.totals().next() {
            let contains_start = (first.base_offset..first.end_offset).contains(&self.log_start);
            ensure(
                contains_start,
                "the log start offset is outside the first segment",
            )?;
        }

        // Each journal must end after its predecessor. An open journal has no end, so only the last
        // can be open.
        let mut previous_end = self.end_offset();
        for journal in &self.journals {
            let end = journal.end_offset.unwrap_or(i64::MAX);
            ensure(
                previous_end < end,
                "the journals do not continue the segments",
            )?;
            previous_end = end;
        }

        let are_epochs_sorted = self.epochs.is_sorted_by(|entry, next| {
            entry.leader_epoch < next.leader_epoch && entry.start_offset <= next.start_offset
        });
        let are_starts_valid = self
            .epochs
            .iter()
            .all(|entry| is_offset(entry.start_offset));
        ensure(
            are_epochs_sorted && are_starts_valid,
            "invalid leader epochs",
        )
    }

    /// Returns the byte that holds the kind, and the flags that say which optional lists are
    /// present.
    fn kind_byte(&self) -> u8 {
        let mut byte = match self.kind {
            ManifestKind::Tiered => KIND_TIERED,
            ManifestKind::Snapshot => KIND_SNAPSHOT,
        };
        if !self.aborted.is_empty() {
            byte |= HAS_ABORTED;
        }
        if !self.journals.is_empty() {
            byte |= HAS_JOURNALS;
        }
        byte
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.u64(self.number);
        writer.u64(self.session);
        writer.u64(self.nonce);
        writer.i32(self.leader_epoch);
        writer.u8(self.kind_byte());
        writer.i64(self.log_start);
        writer.i64(self.max_producer_id);
        writer.i64(self.written_ms);

        writer.count(self.epochs.len());
        for entry in &self.epochs {
            writer.i32(entry.leader_epoch);
            writer.i64(entry.start_offset);
        }
        writer.count(self.pages.len());
        for page in &self.pages {
            page.encode(&mut writer);
        }
        writer.raw(&encode_page(&self.segments));

        if !self.aborted.is_empty() {
            writer.count(self.aborted.len());
            for transaction in &self.aborted {
                writer.i64(transaction.producer_id);
                writer.i64(transaction.first_offset);
                writer.i64(transaction.last_offset);
            }
        }
        if !self.journals.is_empty() {
            writer.count(self.journals.len());
            for journal in &self.journals {
                journal.encode(&mut writer);
            }
        }
        writer.into_vec()
    }

    /// Decodes the manifest that is stored under `number`.
    pub(crate) fn decode(bytes: &[u8], number: u64) -> Result<Self, FormatError> {
        let mut reader = Reader::new(bytes);
        let stored_number = reader.u62()?;
        let session = reader.u64()?;
        let nonce = reader.u64()?;
        let leader_epoch = reader.i32()?;
        let kind = reader.u8()?;

        let manifest = Self {
            number: stored_number,
            session,
            nonce,
            leader_epoch,
            kind: match kind & !(HAS_ABORTED | HAS_JOURNALS) {
                KIND_TIERED => ManifestKind::Tiered,
                KIND_SNAPSHOT => ManifestKind::Snapshot,
                _ => return Err(FormatError::Inconsistent("unknown manifest kind")),
            },
            log_start: reader.i64()?,
            max_producer_id: reader.i64()?,
            written_ms: reader.i64()?,
            epochs: decode_list(&mut reader, EPOCH_ENTRY_BYTES, |reader| {
                Ok(EpochStart {
                    leader_epoch: reader.i32()?,
                    start_offset: reader.i64()?,
                })
            })?,
            pages: decode_list(&mut reader, PAGE_ENTRY_BYTES, PageRef::decode)?,
            segments: decode_list(&mut reader, SEGMENT_ENTRY_BYTES, RemoteSegment::decode)?,
            aborted: if kind & HAS_ABORTED == 0 {
                Vec::new()
            } else {
                decode_list(&mut reader, ABORTED_ENTRY_BYTES, decode_aborted)?
            },
            journals: if kind & HAS_JOURNALS == 0 {
                Vec::new()
            } else {
                decode_list(&mut reader, JournalRef::ENCODED_BYTES, JournalRef::decode)?
            },
        };
        reader.finish()?;

        ensure(
            manifest.number == number,
            "the number differs from the name",
        )?;
        manifest.validate()?;
        Ok(manifest)
    }
}

impl RemoteSegment {
    /// Returns the totals that a page with only this segment would have.
    fn totals(&self) -> PageRef {
        PageRef {
            id: self.id,
            base_offset: self.base_offset,
            end_offset: self.end_offset,
            segments: 1,
            bytes: self.bytes,
            max_timestamp: self.max_timestamp,
            newest_ms: self.newest_ms,
        }
    }

    fn validate(&self) -> Result<(), FormatError> {
        ensure(
            self.piece_bytes > 0 && self.bytes.div_ceil(self.piece_bytes) <= PIECES_MAX,
            "a segment has too many pieces",
        )
    }

    fn encode(&self, writer: &mut Writer) {
        writer.u64(self.id.session);
        writer.u64(self.id.sequence);
        writer.i64(self.base_offset);
        writer.i64(self.end_offset);
        writer.u64(self.bytes);
        writer.i64(self.max_timestamp);
        writer.i64(self.newest_ms);
        writer.i64(self.max_producer_id);
        writer.u64(self.piece_bytes);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, FormatError> {
        Ok(Self {
            id: decode_id(reader)?,
            base_offset: reader.i64()?,
            end_offset: reader.i64()?,
            bytes: reader.u62()?,
            max_timestamp: reader.i64()?,
            newest_ms: reader.i64()?,
            max_producer_id: reader.i64()?,
            piece_bytes: reader.u62()?,
        })
    }
}

impl PageRef {
    /// Returns the reference to `segments` in the page `id`, or `None` if there are none.
    pub(crate) fn of(id: ObjectId, segments: &[RemoteSegment]) -> Option<Self> {
        let totals = segments
            .iter()
            .map(RemoteSegment::totals)
            .reduce(|sum, next| Self {
                end_offset: next.end_offset,
                segments: sum.segments + 1,
                bytes: sum.bytes.saturating_add(next.bytes),
                max_timestamp: sum.max_timestamp.max(next.max_timestamp),
                newest_ms: sum.newest_ms.max(next.newest_ms),
                ..sum
            })?;
        Some(Self { id, ..totals })
    }

    fn encode(&self, writer: &mut Writer) {
        writer.u64(self.id.session);
        writer.u64(self.id.sequence);
        writer.i64(self.base_offset);
        writer.i64(self.end_offset);
        writer.u64(self.segments);
        writer.u64(self.bytes);
        writer.i64(self.max_timestamp);
        writer.i64(self.newest_ms);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, FormatError> {
        Ok(Self {
            id: decode_id(reader)?,
            base_offset: reader.i64()?,
            end_offset: reader.i64()?,
            segments: reader.u62()?,
            bytes: reader.u62()?,
            max_timestamp: reader.i64()?,
            newest_ms: reader.i64()?,
        })
    }
}

pub(crate) fn encode_page(segments: &[RemoteSegment]) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.count(segments.len());
    for segment in segments {
        segment.encode(&mut writer);
    }
    writer.into_vec()
}

/// Decodes a page, and returns the segments that `page` references.
pub(crate) fn decode_page(bytes: &[u8], page: &PageRef) -> Result<Vec<RemoteSegment>, FormatError> {
    let mut reader = Reader::new(bytes);
    let mut segments = decode_list(&mut reader, SEGMENT_ENTRY_BYTES, RemoteSegment::decode)?;
    reader.finish()?;
    for segment in &segments {
        segment.validate()?;
    }
    check_contiguous(segments.iter().map(RemoteSegment::totals))?;

    // The reference may have been narrowed since the page was written.
    segments.retain(|segment| (page.base_offset..page.end_offset).contains(&segment.base_offset));
    ensure(
        PageRef::of(page.id, &segments) == Some(*page),
        "the totals differ from the manifest's",
    )?;
    Ok(segments)
}

fn decode_id(reader: &mut Reader<'_>) -> Result<ObjectId, FormatError> {
    Ok(ObjectId {
        session: reader.u64()?,
        sequence: reader.u64()?,
    })
}

fn decode_aborted(reader: &mut Reader<'_>) -> Result<AbortedTransaction, FormatError> {
    Ok(AbortedTransaction {
        producer_id: reader.i64()?,
        first_offset: reader.i64()?,
        last_offset: reader.i64()?,
    })
}

/// Decodes a count and that many entries, each of which takes at least `entry_bytes`.
pub(crate) fn decode_list<T>(
    reader: &mut Reader<'_>,
    entry_bytes: usize,
    decode: impl Fn(&mut Reader<'_>) -> Result<T, FormatError>,
) -> Result<Vec<T>, FormatError> {
    let count = reader.count(entry_bytes)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        entries.push(decode(reader)?);
    }
    Ok(entries)
}

fn is_offset(offset: i64) -> bool {
    u64::try_from(offset).is_ok_and(|offset| offset < U62_END)
}

fn check_contiguous(parts: impl Iterator<Item = PageRef>) -> Result<(), FormatError> {
    let mut previous_end = None;
    for part in parts {
        ensure(
            is_offset(part.end_offset) && (0..part.end_offset).contains(&part.base_offset),
            "a segment has an invalid offset range",
        )?;
        ensure(
            previous_end.is_none_or(|end| end == part.base_offset),
            "there is a gap or overlap between segments",
        )?;
        previous_end = Some(part.end_offset);
    }
    Ok(())
}
