//! Transaction index: the aborted transactions of a log, whose records `read_committed` consumers
//! skip.
//!
//! An aborted transaction belongs to the segment that contains its abort marker. At first it is
//! *listed*: kept in an in-memory list that is part of every checkpoint. The last flush of a closed
//! segment moves the segment's transactions to an `.aborted` file, after which they are *filed*.
//! Only when that file is durable is the segment *complete*: closed and entirely durable on disk.
//!
//! Compaction removes all aborted records, so compacted segments have no such file. The
//! transactions of a truncated segment stay in the list.
//!
//! Limit: once [`LISTED_MAX`] transactions have aborted in the active segment, the next append
//! rolls it. Entries of closed segments stay in the list until those are flushed, which the WAL
//! size bounds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::{Range, RangeBounds};
use std::path::Path;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_record::crc32c;
use tailwater_shards::{BLOCK_BYTES, DmaBuf, IoClass, SharedBuf, dir};
use uuid::Uuid;

use super::segments::SegmentList;
use crate::config::blocks;
use crate::error::{Corrupt, ReadError, StorageError};
use crate::file_header::{FileHeader, FileKind};
use crate::ids::{Generation, TopicPartition};
use crate::read_retry::ReadRetry;
use crate::segment::writer::write_small;
use crate::segment::{SegmentName, aborted_path};
use crate::storage::StorageShard;

/// Number of aborted transactions at which the active segment is rolled. They take about 100 KB of
/// memory.
pub(crate) const LISTED_MAX: usize = 4_096;

/// Size of one transaction in an index file: the producer ID and two offsets.
const ENTRY_BYTES: usize = 24;

/// An aborted transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// ID of the transaction's producer.
    pub producer_id: i64,
    /// Offset of the transaction's first record.
    pub first_offset: i64,
    /// Offset of the abort marker.
    pub last_offset: i64,
}

impl AbortedTransaction {
    /// Returns whether the transaction overlaps the offsets `from..upto`.
    pub(super) fn overlaps(&self, from: i64, upto: i64) -> bool {
        self.first_offset < upto && self.last_offset >= from
    }
}

/// In-memory part of a log's transaction index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Aborted {
    /// Transactions not yet in an index file, ordered by marker offset.
    pub(crate) listed: Vec<AbortedTransaction>,
    /// Base offsets of the segments that have an index file, each mapped to the lowest first offset
    /// in that file.
    pub(crate) filed: BTreeMap<i64, i64>,
}

impl Aborted {
    pub(crate) fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.filed.is_empty()
    }

    /// Returns the listed transactions whose markers are in `base..end`.
    fn ended_in(&self, base: i64, end: i64) -> &[AbortedTransaction] {
        let from = self.listed.partition_point(|txn| txn.last_offset < base);
        let upto = self.listed.partition_point(|txn| txn.last_offset < end);
        self.listed.get(from..upto).unwrap_or_default()
    }

    /// Records that the transactions with markers in `base..end` are now in an index file.
    fn mark_filed(&mut self, base: i64, end: i64) {
        let txns = self.ended_in(base, end);
        if let Some(lowest_first_offset) = txns.iter().map(|txn| txn.first_offset).min() {
            self.filed.insert(base, lowest_first_offset);
            self.listed
                .retain(|txn| !(base..end).contains(&txn.last_offset));
        }
    }

    /// Drops the entries below `first`, the base offset of the first remaining segment.
    fn trim(&mut self, first: i64) {
        self.filed.retain(|base, _| *base >= first);
        self.listed.retain(|txn| txn.last_offset >= first);
    }

    /// Drops the transactions whose markers are in `ended`, which must span whole segments.
    fn forget(&mut self, ended: impl RangeBounds<i64>) {
        self.filed.retain(|base, _| !ended.contains(base));
        self.listed.retain(|txn| !ended.contains(&txn.last_offset));
    }
}

/// Result of an index lookup: the matches in memory, and the segments whose index files must be
/// read.
pub(super) struct AbortedLookup {
    pub(super) listed: Vec<AbortedTransaction>,
    pub(super) filed: Vec<SegmentName>,
}

/// The transaction index of an open log.
///
/// Invariant: the listed transactions are ordered by marker offset.
pub(super) struct TxnIndex {
    aborted: RefCell<Aborted>,
    /// A counter that increases whenever retention or compaction removes entries together with
    /// their records. See [`Self::removals`].
    removals: Cell<u64>,
}

impl TxnIndex {
    pub(super) fn new(aborted: Aborted) -> Self {
        Self {
            aborted: RefCell::new(aborted),
            removals: Cell::new(0),
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.aborted.borrow().is_empty()
    }

    /// Returns a copy of the in-memory part, for a checkpoint.
    pub(super) fn snapshot(&self) -> Aborted {
        self.aborted.borrow().clone()
    }

    /// Returns a counter that increases whenever retention or compaction removes entries together
    /// with their records.
    pub(super) fn removals(&self) -> u64 {
        self.removals.get()
    }

    /// Adds a transaction. Returns `false` if it is already indexed: recovery may see a marker
    /// again in the WAL.
    pub(super) fn insert(&self, txn: AbortedTransaction, segments: &SegmentList) -> bool {
        let mut aborted = self.aborted.borrow_mut();
        let last_listed = aborted.listed.last().map_or(-1, |last| last.last_offset);
        let segment = segments.floor(txn.last_offset).segment;
        let is_filed = segment.is_some_and(|segment| {
            segment.is_complete() && aborted.filed.contains_key(&segment.base)
        });

        let is_new = txn.last_offset > last_listed && !is_filed;
        if is_new {
            aborted.listed.push(txn);
        }
        is_new
    }

    /// Returns whether the active segment, with base offset `active`, has so many aborted
    /// transactions that it must be rolled.
    #[inline]
    pub(super) fn must_roll(&self, active: i64) -> bool {
        // Check the length of the whole list first, which usually saves the search.
        let aborted = self.aborted.borrow();
        aborted.listed.len() >= LISTED_MAX && aborted.ended_in(active, i64::MAX).len() >= LISTED_MAX
    }

    /// Looks up the transactions that overlap `from..upto`.
    pub(super) fn lookup(&self, from: i64, upto: i64, segments: &SegmentList) -> AbortedLookup {
        let aborted = self.aborted.borrow();
        let listed = aborted.listed.iter().filter(|txn| txn.overlaps(from, upto));
        let listed = listed.copied().collect();

        // A file can have a match if its earliest transaction starts below `upto`, and its segment
        // ends above `from`.
        let mut filed = Vec::new();
        for (base, lowest_first_offset) in &aborted.filed {
            if let Some(segment) = segments.by_base(*base)
                && *lowest_first_offset < upto
                && segments.next_base(*base).unwrap_or(i64::MAX) > from
            {
                filed.push(segment.name());
            }
        }
        AbortedLookup { listed, filed }
    }

    /// Drops the entries of the segments that retention removed: those below the base offset
    /// `first`.
    pub(super) fn remove_below(&self, first: i64) {
        self.aborted.borrow_mut().trim(first);
        self.removals.update(|count| count + 1);
    }

    /// Drops the entries of the segments in `range`, which were compacted.
    pub(super) fn remove_compacted(&self, range: Range<i64>) {
        self.aborted.borrow_mut().forget(range);
        self.removals.update(|count| count + 1);
    }

    /// Replaces the entries of the segments at and above `base` with `surviving`, which is ordered
    /// by marker offset. Readers detect this change by the log's timeline.
    pub(super) fn truncate(&self, base: i64, surviving: Vec<AbortedTransaction>) {
        let mut aborted = self.aborted.borrow_mut();
        aborted.forget(base..);
        aborted.listed.extend(surviving);
    }

    /// Writes the index file of a segment that ends at offset `end`, if it has aborted
    /// transactions.
    pub(super) async fn write_file(
        &self,
        shared: &StorageShard,
        tp: TopicPartition,
        name: SegmentName,
        end: i64,
    ) -> Result<(), StorageError> {
        let base = name.base;
        let txns = self.aborted.borrow().ended_in(base, end).to_vec();
        if txns.is_empty() {
            return Ok(());
        }

        let path = aborted_path(&shared.config.data_dir, tp, name);
        let file = encode(shared.cluster_id, shared.generation, base, &txns);
        write_small(&path, &file, IoClass::SegmentFlush)
            .await
            .map_err(StorageError::io("cannot write", &path))?;

        // Make the directory entry durable too, because this file cannot be rebuilt.
        let parent = path.parent().expect("file is in a partition directory");
        dir::sync(parent)
            .await
            .map_err(StorageError::unsynced(parent))?;

        self.aborted.borrow_mut().mark_filed(base, end);
        Ok(())
    }

    pub(super) fn check_invariants(&self) {
        assert!(
            self.aborted
                .borrow()
                .listed
                .is_sorted_by_key(|txn| txn.last_offset),
            "aborted transactions must be ordered by marker offset"
        );
    }
}

/// Encodes the index file of the segment at `base`: a header block with the entries' count and
/// checksum, and then the entries.
fn encode(
    cluster_id: Uuid,
    generation: Generation,
    base: i64,
    aborted: &[AbortedTransaction],
) -> SharedBuf {
    let mut entries = Writer::with_capacity(aborted.len() * ENTRY_BYTES);
    for txn in aborted {
        entries.i64(txn.producer_id);
        entries.i64(txn.first_offset);
        entries.i64(txn.last_offset);
    }

    let mut body = Writer::default();
    body.i64(base);
    body.count(aborted.len());
    body.u32(crc32c(entries.as_slice()));

    let mut buf = DmaBuf::zeroed(BLOCK_BYTES + blocks(entries.len()));
    FileHeader {
        kind: FileKind::Aborted,
        cluster_id,
        generation,
        body: body.into_vec(),
    }
    .encode_into(&mut buf);
    let (_, rest) = buf.split_at_mut(BLOCK_BYTES);
    let (into, _) = rest.split_at_mut(entries.len());
    into.copy_from_slice(entries.as_slice());
    buf.freeze()
}

/// Validates a transaction index file and returns its encoded entries.
fn decode(path: &Path, bytes: &Bytes, base: i64) -> Result<Bytes, Corrupt> {
    let corrupted = |what: &str| Corrupt {
        file: path.into(),
        position: 0,
        what: format!("invalid transaction index: {what}"),
    };
    let header = FileHeader::require(FileKind::Aborted, path, bytes);
    let header = header.map_err(|error| corrupted(&error.to_string()))?;

    let mut r = Reader::new(&header.body);
    let short = || corrupted("unexpected end of file");
    if r.i64() != Ok(base) {
        return Err(corrupted("file belongs to another segment"));
    }
    let count = usize::try_from(r.u32().map_err(|_| short())?).unwrap_or(usize::MAX);
    let checksum = r.u32().map_err(|_| short())?;

    let end = count
        .saturating_mul(ENTRY_BYTES)
        .saturating_add(BLOCK_BYTES);
    if end > bytes.len() {
        return Err(short());
    }
    let entries = bytes.slice(BLOCK_BYTES..end);
    if crc32c(&entries) != checksum {
        return Err(corrupted("checksum mismatch"));
    }
    Ok(entries)
}

/// Iterates over the encoded entries that [`read`] returns.
pub(super) fn entries_of(entries: &[u8]) -> impl Iterator<Item = AbortedTransaction> {
    let (entries, _) = entries.as_chunks::<ENTRY_BYTES>();
    entries.iter().filter_map(|entry| {
        let mut r = Reader::new(entry);
        Some(AbortedTransaction {
            producer_id: r.i64().ok()?,
            first_offset: r.i64().ok()?,
            last_offset: r.i64().ok()?,
        })
    })
}

/// Reads and validates the entries of a transaction index file.
pub(crate) async fn read(path: &Path, base: i64) -> Result<Bytes, ReadError> {
    let failed = |error: std::io::Error| ReadError::io(path, &error);
    let options = tailwater_shards::OpenOptions::READ;
    let file = tailwater_shards::File::open(path, options)
        .await
        .map_err(failed)?;
    let size = file.size().await.map_err(failed)?;
    let len = blocks(usize::try_from(size).unwrap_or(0));
    let mut read_retry = ReadRetry::default();
    let read = read_retry.read(&file, path, 0, len).await;
    file.close().await;

    // A file that stays unreadable is decoded as an empty one, and so is reported as corrupt.
    let bytes = read.unwrap_or_default();
    decode(path, &bytes, base).map_err(ReadError::Corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aborted(first_offset: i64, last_offset: i64) -> AbortedTransaction {
        AbortedTransaction {
            producer_id: 7,
            first_offset,
            last_offset,
        }
    }

    #[test]
    fn txn_index_round_trips_and_rejects_corruption() {
        let all: Vec<_> = (0..500).map(|n| aborted(2 * n, 2 * n + 1)).collect();
        let file = encode(Uuid::from_u128(1), Generation(2), 5, &all).bytes();
        let path = Path::new("f");
        let entries = decode(path, &file, 5).unwrap();
        assert_eq!(entries_of(&entries).collect::<Vec<_>>(), all);
        assert!(decode(path, &file, 6).is_err());
        for at in [0, 40, BLOCK_BYTES + 9_000] {
            let mut corrupted = file.to_vec();
            corrupted[at] ^= 1;
            assert!(decode(path, &corrupted.into(), 5).is_err(), "byte {at}");
        }
    }

    #[test]
    fn aborted_txn_is_tracked_with_segment_of_its_marker() {
        let mut state = Aborted {
            listed: vec![aborted(1, 5), aborted(3, 12), aborted(11, 14)],
            ..Aborted::default()
        };
        state.mark_filed(0, 10);
        assert_eq!(state.filed, BTreeMap::from([(0, 1)]));
        state.mark_filed(10, 13);
        assert_eq!(state.filed, BTreeMap::from([(0, 1), (10, 3)]));
        assert_eq!(state.listed, [aborted(11, 14)]);
        let mut cut = state.clone();
        cut.forget(10..);
        assert_eq!((cut.filed.len(), cut.listed.len()), (1, 0));
        state.trim(13);
        assert_eq!((state.filed.len(), state.listed.len()), (0, 1));
    }

    #[test]
    fn transaction_index_file_format_is_stable() {
        let file = encode(Uuid::from_u128(7), Generation(3), 100, &[aborted(101, 102)]);
        crate::golden::assert_golden("transaction-index", &file);
    }
}
