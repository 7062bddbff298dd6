//! Sparse offset and time index of a segment.
//!
//! There is one entry every few KiB, with the position of a batch and the largest timestamp of all
//! earlier batches. The index is in memory while the segment is written, and in a file once the
//! segment is *complete*: closed and entirely durable. A missing or corrupt index is rebuilt from
//! the segment.
//!
//! Kafka's batch CRC does not cover the base offset. In a contiguous log each batch validates the
//! offset of the next, but compaction leaves gaps. The index of a compacted segment therefore also
//! has a checksum for each *chunk*, an aligned 256 KiB piece of the file.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::path::Path;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_record::crc32c;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, DmaBuf, File, IoClass, OpenOptions, SharedBuf};
use uuid::Uuid;

use super::cache::CHUNK_BYTES;
use crate::config::blocks;
use crate::file_header::{FileHeader, FileKind};
use crate::ids::Generation;

/// The initial distance between entries in the segment.
const INTERVAL_BYTES: u64 = 8 << 10;
/// Maximum number of entries, which limits the index to 64 KiB per segment. Above this number,
/// every second entry is dropped and the interval between entries doubles.
const ENTRIES_MAX: usize = 4096;
/// Size of an entry in an index file.
const ENTRY_BYTES: usize = 16;
/// Size of a chunk checksum.
const CHECKSUM_BYTES: usize = 4;
/// Approximate memory of an index apart from its lists.
const OVERHEAD_BYTES: usize = 96;

/// Error message for a chunk of a compacted segment that fails its checksum.
pub(crate) const CHUNK_CRC_MISMATCH: &str = "checksum mismatch in compacted segment";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// The batch's base offset relative to the segment's base offset.
    pub(crate) relative: u32,
    pub(crate) position: u32,
    /// The largest timestamp of all earlier batches.
    pub(crate) max_before: i64,
}

/// A segment's index in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemIndex {
    entries: Vec<IndexEntry>,
    /// The current minimum distance between entries, in bytes.
    interval: u64,
    max_timestamp: i64,
    /// Checksum of each chunk. Only compacted segments have them.
    sums: Vec<u32>,
}

impl Default for MemIndex {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            interval: INTERVAL_BYTES,
            max_timestamp: -1,
            sums: Vec::new(),
        }
    }
}

impl MemIndex {
    /// Registers the batch at `position`. Batches must be registered in order.
    pub(crate) fn note(&mut self, relative: i64, position: u64, max_timestamp: i64) {
        let due = self
            .entries
            .last()
            .is_none_or(|last| position >= u64::from(last.position) + self.interval);
        if due
            && let Ok(relative) = u32::try_from(relative)
            && let Ok(position) = u32::try_from(position)
        {
            let max_before = self.max_timestamp;
            self.entries.push(IndexEntry {
                relative,
                position,
                max_before,
            });
            if self.entries.len() > ENTRIES_MAX {
                // Keep the first, third, fifth entry and so on.
                let mut index = 0;
                self.entries.retain(|_| {
                    index += 1;
                    index % 2 == 1
                });
                self.interval *= 2;
            }
        }
        self.max_timestamp = self.max_timestamp.max(max_timestamp);
    }

    /// Removes the entries at or after byte position `len`. Timestamps remain upper bounds.
    pub(crate) fn truncate(&mut self, len: u64) {
        self.entries.retain(|entry| u64::from(entry.position) < len);
    }

    /// Records the checksum of the next chunk of a compacted segment.
    pub(crate) fn note_chunk(&mut self, bytes: &[u8]) {
        self.sums.push(crc32c(bytes));
    }

    /// Returns the position of the first chunk that fails its checksum, or `None` if all pass or
    /// the index has no checksums. `bytes` must be whole chunks that start at file position `from`.
    pub(crate) fn first_corrupt_chunk(&self, from: u64, bytes: &[u8]) -> Option<u64> {
        let mut position = from;
        for chunk in bytes.chunks(CHUNK_BYTES as usize) {
            let expected = self.sums.get((position / CHUNK_BYTES) as usize);
            if expected.is_some_and(|expected| *expected != crc32c(chunk)) {
                return Some(position);
            }
            position += CHUNK_BYTES;
        }
        None
    }

    /// Returns the last entry at or before the relative offset, or `None` if the offset precedes
    /// the first entry.
    pub(crate) fn at_offset(&self, relative: i64) -> Option<IndexEntry> {
        let after = self
            .entries
            .partition_point(|entry| i64::from(entry.relative) <= relative);
        after
            .checked_sub(1)
            .and_then(|index| self.entries.get(index))
            .copied()
    }

    /// Returns the last entry before which every batch is older than `timestamp`.
    pub(crate) fn before_timestamp(&self, timestamp: i64) -> Option<IndexEntry> {
        let timestamp = mutant::mutate(Mutant::TimeIndexOffByOne, timestamp, |at| {
            at.saturating_add(1)
        });
        let after = self
            .entries
            .partition_point(|entry| entry.max_before < timestamp);
        after
            .checked_sub(1)
            .and_then(|index| self.entries.get(index))
            .copied()
    }

    /// Returns whether the index covers the segment from its start.
    pub(crate) fn is_whole(&self) -> bool {
        self.entries
            .first()
            .is_some_and(|entry| entry.position == 0)
    }

    pub(crate) fn entries(&self) -> &[IndexEntry] {
        &self.entries
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<IndexEntry>()
            + self.sums.capacity() * CHECKSUM_BYTES
            + OVERHEAD_BYTES
    }

    /// Encodes the index file of a complete segment: a header block, the entries, and the chunk
    /// checksums.
    pub(crate) fn encode(
        &self,
        cluster_id: Uuid,
        generation: Generation,
        base: i64,
        segment_len: u64,
    ) -> SharedBuf {
        let mut entries = Writer::with_capacity(self.entries.len() * ENTRY_BYTES);
        for entry in &self.entries {
            entries.u32(entry.relative);
            entries.u32(entry.position);
            entries.i64(entry.max_before);
        }
        let mut sums = Writer::with_capacity(self.sums.len() * CHECKSUM_BYTES);
        for sum in &self.sums {
            sums.u32(*sum);
        }

        let mut body = Writer::default();
        body.i64(base);
        body.u64(segment_len);
        body.i64(self.max_timestamp);
        body.u64(self.interval);
        body.count(self.entries.len());
        body.u32(crc32c(entries.as_slice()));
        body.count(self.sums.len());
        body.u32(crc32c(sums.as_slice()));

        let lists = [entries.as_slice(), sums.as_slice()].concat();
        let mut buf = DmaBuf::zeroed(blocks(BLOCK_BYTES + lists.len()));
        FileHeader {
            kind: FileKind::Index,
            cluster_id,
            generation,
            body: body.into_vec(),
        }
        .encode_into(&mut buf);
        buf[BLOCK_BYTES..BLOCK_BYTES + lists.len()].copy_from_slice(&lists);
        buf.freeze()
    }

    /// Decodes an index file. Returns `None` unless it is valid and matches this base offset and
    /// segment length. The segment may be shorter than the file says, because a truncation leaves
    /// the index of a complete segment unchanged.
    pub(crate) fn decode(bytes: &Bytes, base: i64, segment_len: u64) -> Option<Self> {
        let header =
            FileHeader::decode(FileKind::Index, std::path::Path::new(""), bytes.as_ref()).ok()?;
        let mut r = Reader::new(&header.body);
        let indexed_base = r.i64().ok()?;
        let indexed_len = r.u62().ok()?;
        if indexed_base != base || indexed_len < segment_len {
            return None;
        }

        let max_timestamp = r.i64().ok()?;
        let interval = r.u62().ok()?.max(1);
        let count = usize::try_from(r.u32().ok()?).ok()?;
        let entries_crc = r.u32().ok()?;
        let chunk_count = usize::try_from(r.u32().ok()?).ok()?;
        let sums_crc = r.u32().ok()?;

        // Check both lists against their checksums.
        let (entries, rest) = bytes
            .get(BLOCK_BYTES..)?
            .split_at_checked(count.checked_mul(ENTRY_BYTES)?)?;
        let sums = rest.get(..chunk_count.checked_mul(CHECKSUM_BYTES)?)?;
        let is_intact =
            crc32c(entries) == entries_crc && (chunk_count == 0 || crc32c(sums) == sums_crc);
        if !mutant::mutate(Mutant::CorruptIndexTrusted, is_intact, |_| true) {
            return None;
        }

        let mut r = Reader::new(entries);
        let mut decoded: Vec<IndexEntry> = Vec::with_capacity(count);
        for _ in 0..count {
            decoded.push(IndexEntry {
                relative: r.u32().ok()?,
                position: r.u32().ok()?,
                max_before: r.i64().ok()?,
            });
        }
        let mut r = Reader::new(sums);
        let sums = (0..chunk_count)
            .map(|_| r.u32().ok())
            .collect::<Option<_>>()?;

        // Entries must ascend. Chunk checksums are valid only for the length that was indexed.
        let is_ascending =
            decoded.is_sorted_by(|a, b| a.relative < b.relative && a.position < b.position);
        let has_stale_checksums = chunk_count > 0 && indexed_len != segment_len;
        if !is_ascending || has_stale_checksums {
            return None;
        }

        let mut index = Self {
            entries: decoded,
            interval,
            max_timestamp,
            sums,
        };
        if indexed_len > segment_len {
            index.truncate(segment_len);
        }
        Some(index)
    }

    /// Reads the index file at `path`. Returns `None` if it is missing, corrupt or belongs to
    /// another segment.
    pub(crate) async fn read(
        path: &Path,
        class: IoClass,
        base: i64,
        segment_len: u64,
    ) -> Option<Self> {
        let file = File::open(path, OpenOptions::READ).await.ok()?;
        let size = usize::try_from(file.size().await.ok()?).ok()?;
        let bytes = match blocks(size) {
            0 => None,
            len => file.read(class, 0, len).await.ok(),
        };
        file.close().await;
        Self::decode(&bytes?, base, segment_len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(batches: u32) -> MemIndex {
        let mut index = MemIndex::default();
        for i in 0..batches {
            index.note(i64::from(i) * 3, u64::from(i) * 1000, i64::from(i) + 100);
        }
        index
    }

    #[test]
    fn finds_floor_entry_for_every_offset_and_timestamp() {
        let index = filled(1000);
        assert!(index.is_whole());
        for offset in 0..3000 {
            let entry = index.at_offset(offset).unwrap();
            assert!(i64::from(entry.relative) <= offset);
            assert!(
                offset - i64::from(entry.relative) <= 3 * 10,
                "entry must be within one index interval"
            );
        }
        for time in 100..1100 {
            let entry = index.before_timestamp(time).unwrap();
            assert!(entry.max_before < time);
            assert!(i64::from(entry.relative) / 3 <= time - 100);
        }
    }

    #[test]
    fn index_memory_is_bounded_for_large_segments() {
        let index = filled(2_000_000);
        assert!(index.entries().len() <= ENTRIES_MAX);
        assert!(index.at_offset(5_999_000).is_some());
    }

    #[test]
    fn index_round_trips_and_rejects_corruption() {
        let index = filled(500);
        let file = index
            .encode(Uuid::from_u128(1), Generation(1), 77, 5000)
            .bytes();
        assert_eq!(MemIndex::decode(&file, 77, 5000), Some(index));
        assert_eq!(MemIndex::decode(&file, 78, 5000), None);
        for at in [0, 30, BLOCK_BYTES + 7] {
            let mut corrupted = file.to_vec();
            corrupted[at] ^= 4;
            assert_eq!(
                MemIndex::decode(&Bytes::from(corrupted), 77, 5000),
                None,
                "byte {at}"
            );
        }
    }

    #[test]
    fn index_file_format_is_stable() {
        let index = MemIndex {
            sums: vec![5, 6],
            ..filled(20)
        };
        let file = index.encode(Uuid::from_u128(7), Generation(3), 100, 20_000);
        crate::golden::assert_golden("index", &file);
    }
}
