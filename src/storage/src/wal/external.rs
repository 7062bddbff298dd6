//! On-disk format of the body of an external entry: a WAL entry whose record batches were written
//! directly to their segment file. See [`crate::bypass`].
//!
//! A large append is not copied into the write-ahead log (WAL). The WAL gets this small entry
//! instead, built by [`encode`]. Recovery and reads use [`ExternalBody::decode`].
//!
//! | field | bytes |
//! |---|---|
//! | number of record batches | 2 |
//! | the [`SegmentWrite`] | 24 |
//! | for each batch, its header and its transaction marker, if it is one | 61 + 5 |
//! | the batches' bytes in their last block of the segment file | 1 to 4,096 |
//! | CRC-32C of the above, which is checked when the body is read without its entry header | 4 |
//!
//! The headers let recovery rebuild leader epochs and producer state without reading the segment.
//! The last block is here because the next append writes that block of the segment again, and a
//! power loss during that write could destroy it.
#![deny(clippy::indexing_slicing)]

use std::num::NonZeroU16;

use bytes::{BufMut, Bytes};
use tailwater_codec::disk::Reader;
use tailwater_record::{BatchHeader, EndTxnMarker, HEADER_BYTES, batches, crc32c};
use tailwater_shards::BLOCK_BYTES;

use crate::config::{BATCH_BYTES_MAX, BLOCK};
use crate::ids::Timeline;

/// Maximum number of record batches in one external entry.
pub(crate) const EXTERNAL_BATCHES_MAX: usize = 512;

/// Size of the count of record batches and the [`SegmentWrite`], which start the body.
const HEAD_BYTES: usize = 26;
/// Size of the checksum, which ends the body.
const CRC_BYTES: usize = 4;
/// Size of a batch's marker: its code and the coordinator epoch.
const MARKER_BYTES: usize = 5;

/// Size of the description of one record batch.
pub(crate) const BATCH_DESCRIPTION_BYTES: usize = HEADER_BYTES + MARKER_BYTES;

const _: () = assert!(
    HEAD_BYTES + EXTERNAL_BATCHES_MAX * BATCH_DESCRIPTION_BYTES + BLOCK_BYTES + CRC_BYTES
        <= u16::MAX as usize,
    "the length of a body is stored in 16 bits"
);

/// Codes for a batch's marker.
const NO_MARKER: u8 = 0;
const ABORT: u8 = 1;
const COMMIT: u8 = 2;

/// A record batch without its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchDescription {
    /// The batch's header.
    pub(crate) header: BatchHeader,
    /// The transaction marker, if the batch is one.
    pub(crate) marker: Option<EndTxnMarker>,
}

/// What recovery needs to check the segment write of an [unconfirmed](super::unconfirmed) entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentWrite {
    /// The timeline in the name of the segment's file.
    pub(crate) segment_timeline: Timeline,
    /// The position at which the write starts, at or before the first batch.
    pub(crate) position: u64,
    /// CRC-32C of the written blocks, without the last one.
    pub(crate) crc: u32,
    /// The log's earlier segment writes below this offset were already fsynced.
    pub(crate) synced_end: i64,
}

impl SegmentWrite {
    /// The placeholder in an entry that is queued after its segment's fsync, and so is never
    /// checked.
    pub(crate) const ALREADY_SYNCED: Self = Self {
        segment_timeline: Timeline::FIRST,
        position: 0,
        crc: 0,
        synced_end: 0,
    };
}

/// Returns the segment position of the block that holds the byte before `end_position`.
pub(crate) fn last_block_position(end_position: u64) -> u64 {
    (end_position - 1) / BLOCK * BLOCK
}

/// Returns the length of a valid body in the form in which extents store it.
pub(crate) fn body_len(len: usize) -> NonZeroU16 {
    let len = u16::try_from(len).ok().and_then(NonZeroU16::new);
    len.expect("a valid body is not empty and below 64 KiB")
}

/// Encodes the body for `records`: at most [`EXTERNAL_BATCHES_MAX`] valid batches that start at
/// `position` of their segment and are longer than a block.
pub(crate) fn encode(records: &[u8], position: u64, write: SegmentWrite) -> Bytes {
    let mut body =
        Vec::with_capacity(HEAD_BYTES + BATCH_DESCRIPTION_BYTES + BLOCK_BYTES + CRC_BYTES);
    let found: Vec<_> = batches(records).map_while(Result::ok).collect();
    assert!(found.len() <= EXTERNAL_BATCHES_MAX && records.len() > BLOCK_BYTES);

    body.put_u16_le(found.len() as u16);
    body.put_u32_le(write.segment_timeline.0);
    body.put_u64_le(write.position);
    body.put_u32_le(write.crc);
    body.put_i64_le(write.synced_end);

    for batch in found {
        let bytes = records.get(batch.range).expect("the batch is complete");
        let (header_bytes, _) = bytes.split_at(HEADER_BYTES);
        body.put_slice(header_bytes);

        let marker = EndTxnMarker::of_batch(&batch.header, bytes);
        body.put_u8(match marker {
            None => NO_MARKER,
            Some(marker) if marker.commits => COMMIT,
            Some(_) => ABORT,
        });
        body.put_i32_le(marker.map_or(0, |marker| marker.coordinator_epoch));
    }

    let before_last_block = last_block_position(position + records.len() as u64) - position;
    let (_, last_block) = records.split_at(before_last_block as usize);
    body.put_slice(last_block);
    body.put_u32_le(crc32c(&body));
    body.into()
}

/// The decoded body of an external entry.
#[derive(Debug)]
pub(crate) struct ExternalBody<'a> {
    pub(crate) write: SegmentWrite,
    pub(crate) batches: Vec<BatchDescription>,
    /// Segment position of `last_block`. The file is durable up to there.
    pub(crate) last_block_position: u64,
    pub(crate) last_block: &'a [u8],
}

impl<'a> ExternalBody<'a> {
    /// Decodes the body of an entry whose batches start at `position` of their segment. Returns
    /// `None` if it is invalid.
    pub(crate) fn decode(body: &'a [u8], position: u64) -> Option<Self> {
        let (covered, sum) = body.split_last_chunk::<CRC_BYTES>()?;
        let mut r = Reader::new(covered);
        let count = usize::from(r.u16().ok()?);
        if *sum != crc32c(covered).to_le_bytes() || !(1..=EXTERNAL_BATCHES_MAX).contains(&count) {
            return None;
        }

        let write = SegmentWrite {
            segment_timeline: Timeline(r.u32().ok()?),
            position: r.u62().ok()?,
            crc: r.u32().ok()?,
            synced_end: r.i64().ok()?,
        };
        let batches = (0..count).map(|_| decode_batch(&mut r));
        let batches: Vec<_> = batches.collect::<Option<_>>()?;
        let lengths = batches.iter().map(|batch| batch.header.total_bytes());
        let len: usize = lengths.sum();
        if len > BATCH_BYTES_MAX {
            return None;
        }

        // The batches must start before their last block, and the rest of the body must be exactly
        // their part of that block.
        let end_position = position.checked_add(len as u64)?;
        let last_block = covered.get(HEAD_BYTES + count * BATCH_DESCRIPTION_BYTES..)?;
        let last_block_position = last_block_position(end_position);
        let is_valid = last_block_position > position
            && write.position <= position
            && write.position.is_multiple_of(BLOCK)
            && last_block_position + last_block.len() as u64 == end_position;
        is_valid.then_some(Self {
            write,
            batches,
            last_block_position,
            last_block,
        })
    }

    /// Iterates over the batches that are entirely below `offset`. A truncation can remove the
    /// later ones.
    pub(crate) fn batches_below(&self, offset: i64) -> impl Iterator<Item = BatchDescription> {
        let batches = self.batches.iter().copied();
        batches.take_while(move |batch| batch.header.next_offset() <= offset)
    }
}

fn decode_batch(r: &mut Reader<'_>) -> Option<BatchDescription> {
    let header = BatchHeader::parse(r.take(HEADER_BYTES).ok()?).ok()?;
    let code = r.u8().ok()?;
    let coordinator_epoch = r.i32().ok()?;
    let marker = match code {
        NO_MARKER => None,
        ABORT | COMMIT => Some(EndTxnMarker {
            commits: code == COMMIT,
            coordinator_epoch,
        }),
        _ => return None,
    };
    Some(BatchDescription { header, marker })
}

#[cfg(test)]
#[allow(clippy::indexing_slicing)]
mod tests {
    use tailwater_record::{BatchBuilder, NewRecord};

    use super::*;
    use crate::golden::assert_golden;

    const MARKER: EndTxnMarker = EndTxnMarker {
        commits: true,
        coordinator_epoch: 9,
    };

    const WRITE: SegmentWrite = SegmentWrite {
        segment_timeline: Timeline(3),
        position: 0,
        crc: 4,
        synced_end: 5,
    };

    fn records() -> Vec<u8> {
        let record = NewRecord {
            timestamp: 1,
            key: None,
            value: Some(&[0; 5000]),
            headers: &[],
        };
        let data = BatchBuilder::new().record(record).build();
        [data, MARKER.batch(7, 0, 1)].concat()
    }

    #[test]
    fn body_round_trips_at_every_alignment() {
        let records = records();
        let aligned_end = 2 * BLOCK - records.len() as u64;
        for position in [0, 1, aligned_end - 1, aligned_end, aligned_end + 1] {
            let body = encode(&records, position, WRITE);
            let decoded = ExternalBody::decode(&body, position).unwrap();
            assert_eq!(decoded.write, WRITE);
            let markers: Vec<_> = decoded.batches.iter().map(|batch| batch.marker).collect();
            assert_eq!(markers, [None, Some(MARKER)]);
            assert!((1..=BLOCK_BYTES).contains(&decoded.last_block.len()));
            let in_segment = (decoded.last_block_position - position) as usize;
            assert_eq!(decoded.last_block, &records[in_segment..]);
            assert!(ExternalBody::decode(&body, position + 1).is_none());
        }
    }

    #[test]
    fn detects_every_flipped_byte_and_truncation() {
        let body = encode(&records(), 0, WRITE);
        for at in 0..body.len() {
            let mut flipped = body.to_vec();
            flipped[at] ^= 1;
            assert!(ExternalBody::decode(&flipped, 0).is_none(), "byte {at}");
            assert!(ExternalBody::decode(&body[..at], 0).is_none(), "{at} bytes");
        }
    }

    #[test]
    fn format_is_unchanged() {
        assert_golden("wal-external-body", &encode(&records(), 0, WRITE));
    }
}
