//! The compact form of producers, in memory and in a snapshot.
//!
//! A [`Page`] holds the producers of one range of producer IDs, in about 20 bytes for a producer
//! with one batch. A page is immutable, so a checkpoint shares it instead of encoding it.
//!
//! ```text
//!   page:    first ID of the range (i64) | last ID of the range (i64) | length (u32) | entries
//!   entry:   distance from the previous ID | length | body
//!   body:    flags (u8) | owner (u16) | time of last use | epoch | timestamp
//!            | open transaction, if any | last marker, if any | batches
//! ```
//!
//! The numbers without a type are zigzag varints. Their differences wrap, so that any value
//! survives a round trip.

use std::ops::RangeInclusive;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason};

use super::{Appended, BATCHES_MAX, LastMarker, Producer, ProducerOwner};

const HEADER_BYTES: usize = 8 + 8 + 4;
/// The memory of a page's reference count and of its two allocations' padding.
const ALLOCATION_BYTES: usize = 48;
/// The memory that an entry takes besides its body, including its part of a typical page.
const ENTRY_OVERHEAD_BYTES: usize = 5;

/// The bits of a body's flags that hold the number of batches.
const BATCH_COUNT: u8 = 0b111;
const HAS_OPEN_TRANSACTION: u8 = 1 << 3;
const HAS_MARKER: u8 = 1 << 4;

/// The reason why a page in memory can be decoded.
const ENCODED_HERE: &str = "this process has encoded the page";

/// The encoded producers of a range of IDs.
#[derive(Clone, Debug)]
pub(super) struct Page {
    pub(super) bytes: Bytes,
    /// The start of the range.
    pub(super) first_id: i64,
    /// The ID of the last entry, if there is one. A new producer's ID is usually higher.
    last_entry_id: i64,
    /// The table's version when the page was built.
    pub(super) version: u64,
    /// The earliest last use of a producer without an open transaction, or `i64::MAX`.
    pub(super) oldest_use_ms: i64,
    /// The [weight](Entry::weight) of the producers without an open transaction.
    pub(super) evictable_bytes: usize,
}

impl Page {
    /// Builds the page for `ids`. `entries` must be sorted, and lie in that range.
    pub(super) fn new(ids: RangeInclusive<i64>, entries: &[Entry<'_>], version: u64) -> Self {
        let mut encoded = Writer::with_capacity(entries.iter().map(Entry::weight).sum());
        let mut previous_id = *ids.start();
        let mut oldest_use_ms = i64::MAX;
        let mut evictable_bytes = 0;
        for entry in entries {
            write_varint(&mut encoded, entry.id.wrapping_sub(previous_id));
            write_varint(&mut encoded, entry.body.len() as i64);
            encoded.raw(entry.body);
            previous_id = entry.id;

            if let Some(usage) = entry.evictable() {
                oldest_use_ms = oldest_use_ms.min(usage.last_used_ms);
                evictable_bytes += entry.weight();
            }
        }

        let mut page = Writer::with_capacity(HEADER_BYTES + encoded.len());
        page.i64(*ids.start());
        page.i64(*ids.end());
        page.bytes(encoded.as_slice());
        Self {
            bytes: page.into_vec().into(),
            first_id: *ids.start(),
            last_entry_id: previous_id,
            version,
            oldest_use_ms,
            evictable_bytes,
        }
    }

    /// Returns the entries in the order of their IDs.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let entries = Entries::new(self.first_id, &self.bytes[HEADER_BYTES..]);
        entries.map(|entry| entry.expect(ENCODED_HERE))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.len() == HEADER_BYTES
    }

    /// Returns the memory that the page has allocated.
    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes.len() + ALLOCATION_BYTES
    }
}

/// Returns the index of the page whose range has `id`, in pages that cover all IDs.
pub(super) fn index_of(pages: &[Page], id: i64) -> usize {
    let pages_upto_id = pages.partition_point(|page| page.first_id <= id);
    pages_upto_id.saturating_sub(1)
}

/// Returns the entry of producer `id`.
pub(super) fn find(pages: &[Page], id: i64) -> Option<Entry<'_>> {
    let page = pages.get(index_of(pages, id))?;
    if id > page.last_entry_id {
        return None;
    }
    let candidate = page.entries().find(|entry| entry.id >= id)?;
    (candidate.id == id).then_some(candidate)
}

/// A page in a snapshot, whose entries have not been checked yet.
pub(super) struct StoredPage<'a> {
    pub(super) ids: RangeInclusive<i64>,
    entries: &'a [u8],
}

impl<'a> StoredPage<'a> {
    pub(super) fn read(from: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let ids = from.i64()?..=from.i64()?;
        if ids.is_empty() {
            return Err(from.error(MalformedReason::Invalid("range of producer IDs")));
        }
        let entries = from.bytes()?;
        Ok(Self { ids, entries })
    }

    pub(super) fn entries(&self) -> Entries<'a> {
        Entries::new(*self.ids.start(), self.entries)
    }
}

/// An iterator over encoded entries. The caller must stop at the first error.
pub(super) struct Entries<'a> {
    from: Reader<'a>,
    previous_id: i64,
}

impl<'a> Entries<'a> {
    fn new(first_id: i64, bytes: &'a [u8]) -> Self {
        Self {
            from: Reader::new(bytes),
            previous_id: first_id,
        }
    }

    fn read(&mut self) -> Result<Entry<'a>, DecodeError> {
        let id = self.previous_id.wrapping_add(read_varint(&mut self.from)?);
        let len = read_narrow(&mut self.from)?;
        let body = self.from.take(len)?;
        self.previous_id = id;
        Ok(Entry { id, body })
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<Entry<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.from.is_at_end()).then(|| self.read())
    }
}

/// One encoded producer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    pub(super) id: i64,
    pub(super) body: &'a [u8],
}

/// The facts by which a producer expires or is evicted.
#[derive(Clone, Copy)]
pub(super) struct LastUse {
    pub(super) owner: ProducerOwner,
    pub(super) last_used_ms: i64,
}

impl Entry<'_> {
    /// Returns the memory that the entry takes in a page.
    pub(super) fn weight(&self) -> usize {
        self.body.len() + ENTRY_OVERHEAD_BYTES
    }

    /// Returns the producer's last use, or `None` if an open transaction keeps the producer.
    pub(super) fn evictable(&self) -> Option<LastUse> {
        let mut from = Reader::new(self.body);
        let flags = from.u8().expect(ENCODED_HERE);
        (flags & HAS_OPEN_TRANSACTION == 0).then(|| read_last_use(&mut from).expect(ENCODED_HERE))
    }

    /// Decodes the entry of a [`Page`].
    pub(super) fn producer(&self) -> Producer {
        self.decode().expect(ENCODED_HERE)
    }

    /// Decodes the entry of a [`StoredPage`].
    pub(super) fn decode(&self) -> Result<Producer, DecodeError> {
        let from = &mut Reader::new(self.body);
        let flags = from.u8()?;
        let batch_count = usize::from(flags & BATCH_COUNT);
        if batch_count > BATCHES_MAX {
            return Err(from.error(MalformedReason::Invalid("number of a producer's batches")));
        }

        let last_use = read_last_use(from)?;
        let mut producer = Producer::new(read_narrow(from)?, last_use.last_used_ms);
        producer.owner = last_use.owner;
        producer.max_timestamp = last_use.last_used_ms.wrapping_add(read_varint(from)?);

        if flags & HAS_OPEN_TRANSACTION != 0 {
            producer.open_from = Some(read_varint(from)?);
        }
        if flags & HAS_MARKER != 0 {
            producer.last_marker = LastMarker {
                offset: read_varint(from)?,
                coordinator_epoch: read_narrow(from)?,
                decision_end: read_varint(from)?,
                same_epoch_ns: u64::try_from(read_varint(from)?).ok(),
            };
        }

        let mut previous = Appended::default();
        for _ in 0..batch_count {
            let base_sequence = previous.last_sequence.wrapping_add(read_narrow(from)?);
            let last_sequence = base_sequence.wrapping_add(read_narrow(from)?);
            let base_offset = previous.last_offset.wrapping_add(read_varint(from)?);
            previous = Appended {
                base_sequence,
                last_sequence,
                base_offset,
                last_offset: base_offset.wrapping_add(read_varint(from)?),
            };
            producer.batches.push(previous);
        }
        Ok(producer)
    }
}

/// Appends the body of a producer's entry to `out`.
pub(super) fn write_body(producer: &Producer, out: &mut Writer) {
    let marker = producer.last_marker;
    let has_marker = marker != LastMarker::default();
    let mut flags = u8::try_from(producer.batches.len()).expect("at most five");
    if producer.open_from.is_some() {
        flags |= HAS_OPEN_TRANSACTION;
    }
    if has_marker {
        flags |= HAS_MARKER;
    }

    out.u8(flags);
    out.u16(producer.owner.0);
    write_varint(out, producer.last_used_ms);
    write_varint(out, producer.epoch);
    write_varint(
        out,
        producer.max_timestamp.wrapping_sub(producer.last_used_ms),
    );

    if let Some(first_offset) = producer.open_from {
        write_varint(out, first_offset);
    }
    if has_marker {
        write_varint(out, marker.offset);
        write_varint(out, marker.coordinator_epoch);
        write_varint(out, marker.decision_end);
        write_varint(out, marker.same_epoch_ns.map_or(-1, u64::cast_signed));
    }

    let mut previous = Appended::default();
    for batch in &producer.batches {
        write_varint(
            out,
            batch.base_sequence.wrapping_sub(previous.last_sequence),
        );
        write_varint(out, batch.last_sequence.wrapping_sub(batch.base_sequence));
        write_varint(out, batch.base_offset.wrapping_sub(previous.last_offset));
        write_varint(out, batch.last_offset.wrapping_sub(batch.base_offset));
        previous = *batch;
    }
}

fn read_last_use(from: &mut Reader<'_>) -> Result<LastUse, DecodeError> {
    Ok(LastUse {
        owner: ProducerOwner(from.u16()?),
        last_used_ms: read_varint(from)?,
    })
}

fn write_varint(out: &mut Writer, value: impl Into<i64>) {
    let value: i64 = value.into();
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.u8(rest as u8);
}

#[inline]
fn read_varint(from: &mut Reader<'_>) -> Result<i64, DecodeError> {
    let mut zigzag = 0_u64;
    let mut shift = 0;
    while shift < u64::BITS {
        let byte = from.u8()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
        shift += 7;
    }
    Err(from.error(MalformedReason::Invalid("varint")))
}

/// Reads a varint that must fit in `T`.
fn read_narrow<T: TryFrom<i64>>(from: &mut Reader<'_>) -> Result<T, DecodeError> {
    let value = read_varint(from)?;
    T::try_from(value).map_err(|_| from.error(MalformedReason::Invalid("range of a varint")))
}
