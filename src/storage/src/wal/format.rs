//! The on-disk format of a *WAL batch*: one write to a shard's write-ahead log (WAL). It holds many
//! changes (*entries*), and has checksums and its own position, so that recovery can recognize
//! damaged or stale data. The usual entry is an *extent*: a run of one log's record batches.
//!
//! ```text
//!   | batch header | entry headers | entry bodies | zero padding to a block boundary |
//! ```
//!
//! Each header has its own checksum, and each entry header holds its body's checksum.
//!
//! An *LSN* is a byte position in the shard's whole WAL. A file covers one LSN per byte after its
//! header block, beginning at its start LSN. A batch's LSN therefore determines its position, and
//! stale batches in a recycled file are recognized by their mismatched LSNs.
//!
//! A batch header also names its *generation* (run of the broker), and an entry header its log's
//! *timeline*, a counter that increases with every truncation.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use bytes::BufMut;
use tailwater_codec::disk::Reader;
use tailwater_codec::{DecodeError, MalformedReason};
use tailwater_record::crc32c;
use tailwater_shards::mutant::{self, Mutant};
use uuid::Uuid;

use crate::ids::{Generation, Timeline, TopicPartition};

pub(crate) const WAL_BATCH_HEADER_BYTES: usize = 96;
pub(crate) const ENTRY_HEADER_BYTES: usize = 96;
const WAL_BATCH_MAGIC: u32 = 0x5457_434d;
const FORMAT: u16 = 1;

/// The identity of a WAL batch, as the next batch's header refers to it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchLink {
    pub(crate) lsn: u64,
    /// The checksum of the batch's header.
    pub(crate) crc: u32,
}

/// Header of a WAL batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WalBatchHeader {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    pub(crate) lsn: u64,
    /// LSN of the previous batch, or the batch's own LSN if it is the first of the WAL. Lets
    /// recovery distinguish unused space at the end of a file from a lost batch.
    pub(crate) prev_lsn: u64,
    /// Header checksum of the previous batch; 0 for the first.
    pub(crate) prev_crc: u32,
    /// Size of the batch in bytes, including padding.
    pub(crate) length: u32,
    /// Every batch that starts below this LSN was durable when this batch was built.
    pub(crate) durable_lsn: u64,
    /// Like `durable_lsn`, but the records of those batches' [unconfirmed
    /// entries](super::unconfirmed) were durable in their segments too.
    pub(crate) confirmed_lsn: u64,
    /// The number of entries.
    pub(crate) entries: u32,
    /// Number of the shard's last durable checkpoint when this batch was built; 0 if there was
    /// none.
    pub(crate) checkpoint: u64,
}

/// A valid WAL batch header with its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DecodedHeader {
    /// The header's fields.
    pub(crate) header: WalBatchHeader,
    /// The checksum, which the next batch stores as `prev_crc`.
    pub(crate) crc: u32,
}

impl WalBatchHeader {
    /// Encodes the header and returns its checksum, which the next batch stores as `prev_crc`.
    pub(crate) fn encode_into(&self, into: &mut [u8]) -> u32 {
        let (into, _) = into.split_at_mut(WAL_BATCH_HEADER_BYTES);
        let mut w = &mut *into;
        w.put_u32_le(WAL_BATCH_MAGIC);
        w.put_u16_le(FORMAT);
        w.put_u16_le(self.shard);
        w.put_u64_le(self.generation.0);
        w.put_u64_le(self.lsn);
        w.put_u64_le(self.prev_lsn);
        w.put_u64_le(self.durable_lsn);
        w.put_u32_le(self.prev_crc);
        w.put_u32_le(self.length);
        w.put_u32_le(self.entries);
        w.put_u64_le(self.checkpoint);
        w.put_u64_le(self.confirmed_lsn);
        w.fill(0);
        store_checksum(into)
    }

    /// Decodes a header and returns it with its checksum, or `None` if it is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<DecodedHeader> {
        let bytes = bytes.get(..WAL_BATCH_HEADER_BYTES)?;
        let header = Self::read(&mut Reader::new(bytes)).ok()?;
        let (covered, stored) = bytes.split_at_checked(WAL_BATCH_HEADER_BYTES - 4)?;
        let sum = crc32c(covered);
        let is_valid = stored == sum.to_le_bytes()
            && header.length > 0
            && u64::from(header.length) % crate::config::BLOCK == 0
            && u64::from(header.entries) * ENTRY_HEADER_BYTES as u64 <= u64::from(header.length);
        is_valid.then_some(DecodedHeader { header, crc: sum })
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if r.u32()? != WAL_BATCH_MAGIC || r.u16()? != FORMAT {
            return Err(r.error(MalformedReason::Invalid("WAL batch magic or format")));
        }
        let shard = r.u16()?;
        Ok(Self {
            shard,
            generation: Generation(r.u62()?),
            lsn: r.u62()?,
            prev_lsn: r.u62()?,
            durable_lsn: r.u62()?,
            prev_crc: r.u32()?,
            length: r.u32()?,
            entries: r.u32()?,
            checkpoint: r.u62()?,
            confirmed_lsn: r.u62()?,
        })
    }

    pub(crate) fn end_lsn(&self) -> u64 {
        self.lsn + u64::from(self.length)
    }
}

/// Stores a header's checksum in its last four bytes, and returns the checksum.
fn store_checksum(header: &mut [u8]) -> u32 {
    let (covered, mut sum) = header.split_at_mut(header.len() - 4);
    let crc = crc32c(covered);
    sum.put_u32_le(crc);
    crc
}

/// Type of a WAL entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// Consecutive record batches of one partition and segment.
    WalExtent,
    /// An extent (a run of record batches) that was copied from an older WAL file so that the file
    /// can be freed.
    Relocated,
    /// The partition's log start offset has moved to `base`.
    LogStart,
    /// Marks the end of a previous run's WAL: the WAL of generation `base` and shard `partition`
    /// ends at LSN `end`.
    Seal,
    /// A cluster metadata entry, whose entry number is `base`.
    Metadata,
    /// The partition was truncated to offset `base`, as recorded in a durable checkpoint. This is
    /// the partition's first WAL entry after the truncation.
    Truncated,
    /// A leader epoch of the partition begins at offset `base`. The `segment_base` field holds the
    /// epoch.
    EpochStart,
    /// An extent that was written directly to its segment file, or a relocated copy of such an
    /// entry. See [`super::external`] for its body.
    External,
    /// Like [`Self::External`], but logged before the segment's fsync had completed. See
    /// [`super::unconfirmed`].
    Unconfirmed,
    /// Part of the preceding [`Self::Seal`]: the unconfirmed entry whose body is at LSN `end` of
    /// that WAL is void, because its records were torn.
    Cancel,
}

impl EntryKind {
    fn code(self) -> u8 {
        match self {
            EntryKind::WalExtent => 1,
            EntryKind::Relocated => 2,
            EntryKind::LogStart => 3,
            EntryKind::Seal => 4,
            EntryKind::Metadata => 5,
            EntryKind::Truncated => 6,
            EntryKind::EpochStart => 7,
            EntryKind::External => 8,
            EntryKind::Unconfirmed => 9,
            EntryKind::Cancel => 10,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => EntryKind::WalExtent,
            2 => EntryKind::Relocated,
            3 => EntryKind::LogStart,
            4 => EntryKind::Seal,
            5 => EntryKind::Metadata,
            6 => EntryKind::Truncated,
            7 => EntryKind::EpochStart,
            8 => EntryKind::External,
            9 => EntryKind::Unconfirmed,
            10 => EntryKind::Cancel,
            _ => return None,
        })
    }

    /// Returns whether the entry adds record batches to a log.
    pub(crate) fn is_extent(self) -> bool {
        matches!(self, EntryKind::WalExtent | EntryKind::Relocated) || self.is_external()
    }

    /// Returns whether the entry describes record batches that are in their segment file.
    pub(crate) fn is_external(self) -> bool {
        matches!(self, EntryKind::External | EntryKind::Unconfirmed)
    }
}

/// Header of a WAL entry. An extent holds the offsets `base..end`, at byte `position` of the
/// segment that starts at offset `segment_base`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryHeader {
    pub(crate) kind: EntryKind,
    pub(crate) tp: TopicPartition,
    pub(crate) timeline: Timeline,
    pub(crate) base: i64,
    pub(crate) end: i64,
    pub(crate) segment_base: i64,
    pub(crate) position: u64,
    pub(crate) max_timestamp: i64,
    /// Append time of the last record batch, in Unix milliseconds. 0 if unknown.
    pub(crate) appended_ms: i64,
    /// Position of the body within the WAL batch.
    pub(crate) body_offset: u32,
    pub(crate) body_len: u32,
    pub(crate) body_crc: u32,
}

impl EntryHeader {
    /// Creates a header for an entry with no body and no segment position.
    pub(crate) fn plain(kind: EntryKind, tp: TopicPartition, base: i64, end: i64) -> Self {
        Self {
            kind,
            tp,
            timeline: Timeline::FIRST,
            base,
            end,
            segment_base: 0,
            position: 0,
            max_timestamp: -1,
            appended_ms: 0,
            body_offset: 0,
            body_len: 0,
            body_crc: 0,
        }
    }

    pub(crate) fn encode_into(&self, into: &mut [u8]) {
        let mut w = &mut *into;
        w.put_u8(self.kind.code());
        w.put_bytes(0, 3);
        w.put_i32_le(self.tp.partition);
        w.put_slice(self.tp.topic.as_bytes());
        w.put_i64_le(self.base);
        w.put_i64_le(self.end);
        w.put_i64_le(self.segment_base);
        w.put_u64_le(self.position);
        w.put_i64_le(self.max_timestamp);
        w.put_u32_le(self.body_offset);
        w.put_u32_le(self.body_len);
        w.put_u32_le(self.body_crc);
        w.put_i64_le(self.appended_ms);
        w.put_u32_le(self.timeline.0);
        w.fill(0);
        store_checksum(into);
    }

    /// Decodes a header. Returns `None` if its checksum or kind is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (covered, stored) = bytes.split_at_checked(ENTRY_HEADER_BYTES - 4)?;
        if stored.get(..4)? != crc32c(covered).to_le_bytes() {
            return None;
        }
        Self::read(&mut Reader::new(covered)).ok()
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let kind = EntryKind::from_code(r.u8()?);
        let kind = kind.ok_or(r.error(MalformedReason::Invalid("WAL entry type")))?;
        let _flags = r.u8()?;
        let _reserved = r.u16()?;
        let partition = r.i32()?;
        let topic: Uuid = r.uuid()?;
        Ok(Self {
            kind,
            tp: TopicPartition { topic, partition },
            base: r.i64()?,
            end: r.i64()?,
            segment_base: r.i64()?,
            position: r.u62()?,
            max_timestamp: r.i64()?,
            body_offset: r.u32()?,
            body_len: r.u32()?,
            body_crc: r.u32()?,
            appended_ms: r.i64()?,
            timeline: Timeline(r.u32()?),
        })
    }

    /// Returns the entry's body, if it lies within the WAL batch and its checksum matches.
    pub(crate) fn body<'a>(&self, wal_batch: &'a [u8]) -> Option<&'a [u8]> {
        let begin = usize::try_from(self.body_offset).ok()?;
        let len = usize::try_from(self.body_len).ok()?;
        let body = wal_batch.get(begin..begin.checked_add(len)?)?;
        let is_valid = crc32c(body) == self.body_crc;
        mutant::mutate(Mutant::TornTailAccepted, is_valid, |_| true).then_some(body)
    }
}

/// Decodes a header that has a single-bit error. The correction is unambiguous, because any two
/// 96-byte headers with valid checksums differ in at least six bits (Koopman, "32-Bit Cyclic
/// Redundancy Codes for Internet Applications", 2002).
pub(crate) fn repair_header<T>(bytes: &[u8], decode: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    let mut header = *bytes.first_chunk::<ENTRY_HEADER_BYTES>()?;
    (0..8 * ENTRY_HEADER_BYTES).find_map(|bit| {
        let mask = 1 << (bit % 8);
        header[bit / 8] ^= mask;
        let found = decode(&header);
        header[bit / 8] ^= mask;
        found
    })
}

/// Returns the header of the entry with this index after correcting a single-bit error, if that
/// makes it valid.
pub(crate) fn repair_entry_header(wal_batch: &[u8], index: usize) -> Option<EntryHeader> {
    let begin = WAL_BATCH_HEADER_BYTES + index * ENTRY_HEADER_BYTES;
    repair_header(wal_batch.get(begin..)?, EntryHeader::decode)
}

/// Maximum size of a body that is repaired. Up to this size, any two valid bodies with their
/// checksums differ in at least six bits, as headers do.
const REPAIR_BODY_BYTES_MAX: usize = 512;

/// Returns the body of a metadata entry after correcting a single-bit error. Only metadata is
/// repaired, because its entries are short and losing one affects whole topics.
pub(crate) fn repair_body(entry: &EntryHeader, wal_batch: &[u8]) -> Option<Vec<u8>> {
    let begin = usize::try_from(entry.body_offset).ok()?;
    let len = usize::try_from(entry.body_len).ok()?;
    if entry.kind != EntryKind::Metadata || len > REPAIR_BODY_BYTES_MAX {
        return None;
    }

    // Flip each bit in turn, and see whether the checksum then matches.
    let mut body = wal_batch.get(begin..begin.checked_add(len)?)?.to_vec();
    for bit in 0..8 * len {
        let mask = 1 << (bit % 8);
        *body.get_mut(bit / 8)? ^= mask;
        if crc32c(&body) == entry.body_crc {
            return Some(body);
        }
        *body.get_mut(bit / 8)? ^= mask;
    }
    None
}

/// Iterates over the entry headers of a WAL batch, yielding `None` for an invalid one.
pub(crate) fn entry_headers(
    header: &WalBatchHeader,
    wal_batch: &[u8],
) -> impl Iterator<Item = Option<EntryHeader>> {
    let count = usize::try_from(header.entries).expect("a u32 fits");
    (0..count).map(move |index| {
        let begin = WAL_BATCH_HEADER_BYTES + index * ENTRY_HEADER_BYTES;
        wal_batch
            .get(begin..begin + ENTRY_HEADER_BYTES)
            .and_then(EntryHeader::decode)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip_and_detect_bit_flips() {
        let header = WalBatchHeader {
            generation: Generation(9),
            shard: 3,
            lsn: 8192,
            prev_lsn: 4096,
            prev_crc: 77,
            length: 4096,
            durable_lsn: 4096,
            confirmed_lsn: 0,
            entries: 2,
            checkpoint: 3,
        };
        let mut bytes = [0; WAL_BATCH_HEADER_BYTES];
        let sum = header.encode_into(&mut bytes);
        assert_eq!(
            WalBatchHeader::decode(&bytes),
            Some(DecodedHeader { header, crc: sum })
        );
        let tp = TopicPartition::new(Uuid::from_u128(5), 4);
        let mut entry = EntryHeader::plain(EntryKind::WalExtent, tp, 10, 20);
        entry.body_len = 3;
        entry.appended_ms = 1_700_000_000_000;
        let mut entry_bytes = [0; ENTRY_HEADER_BYTES];
        entry.encode_into(&mut entry_bytes);
        assert_eq!(EntryHeader::decode(&entry_bytes), Some(entry));
        for at in 0..WAL_BATCH_HEADER_BYTES {
            let mut corrupted = bytes;
            corrupted[at] ^= 1;
            assert_eq!(
                WalBatchHeader::decode(&corrupted),
                None,
                "WAL batch header byte {at}"
            );
            let mut corrupted = entry_bytes;
            corrupted[at] ^= 1;
            assert_eq!(
                EntryHeader::decode(&corrupted),
                None,
                "entry header byte {at}"
            );
            assert_eq!(repair_header(&corrupted, EntryHeader::decode), Some(entry));
            corrupted[(at + 7) % ENTRY_HEADER_BYTES] ^= 1;
            assert_eq!(repair_header(&corrupted, EntryHeader::decode), None);
        }
    }

    #[test]
    fn repairs_only_single_bit_errors_in_short_metadata() {
        let tp = TopicPartition::new(Uuid::nil(), 0);
        for len in [1, 64, REPAIR_BODY_BYTES_MAX, REPAIR_BODY_BYTES_MAX + 1] {
            let body: Vec<u8> = (0..len).map(|at| (at * 7 % 251) as u8).collect();
            let mut entry = EntryHeader::plain(EntryKind::Metadata, tp, 3, 4);
            entry.body_offset = 5;
            entry.body_len = u32::try_from(len).unwrap();
            entry.body_crc = crc32c(&body);
            let whole = [&[9; 5], body.as_slice()].concat();
            for bit in (0..8 * len).step_by(1 + len / 10) {
                let mut wal_batch = whole.clone();
                wal_batch[5 + bit / 8] ^= 1 << (bit % 8);
                let is_short = len <= REPAIR_BODY_BYTES_MAX;
                let expected = is_short.then(|| body.clone());
                assert_eq!(
                    repair_body(&entry, &wal_batch),
                    expected,
                    "bit {bit} of {len}"
                );
                wal_batch[5 + (bit / 8 + 1) % len] ^= 4;
                if len > 1 {
                    assert_eq!(repair_body(&entry, &wal_batch), None, "two bits of {len}");
                }
                entry.kind = EntryKind::WalExtent;
                assert_eq!(repair_body(&entry, &wal_batch), None);
                entry.kind = EntryKind::Metadata;
            }
            assert_eq!(repair_body(&entry, &whole[..len]), None, "cut short");
        }
    }
}
