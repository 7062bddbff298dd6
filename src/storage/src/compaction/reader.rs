//! Reads a segment's batches from first to last, for compaction and truncation. It does not use the
//! read cache.
//!
//! [`SegmentReader::next`] checks each batch's offsets, leader epoch and CRC, so that corrupt data
//! is never copied into a new file. A segment that was compacted before (its *version* is above 0)
//! also has a checksum for each *chunk* of 256 KiB in its index.
//!
//! Retention or a truncation can change the segment during the read. Invalid data is then not
//! corruption, and the read fails with `Stopped`.

use std::path::PathBuf;

use tailwater_record::{BatchHeader, HEADER_BYTES, crc_is_valid};
use tailwater_shards::{BLOCK_BYTES, File, IoClass, OpenOptions};

use super::CleanerError;
use crate::error::{Corrupt, StorageError};
use crate::ids::Timeline;
use crate::log::{CleanSource, Log};
use crate::segment::cache::CHUNK_BYTES;
use crate::segment::index::{CHUNK_CRC_MISMATCH, MemIndex};
use crate::segment::{index_path, log_path};
use crate::storage::StorageShard;

/// Size of one read. The buffer holds this much plus the batch that straddles the boundary.
const READ_BYTES: usize = CHUNK_BYTES as usize;

/// A sequential reader of one closed, fully flushed segment.
pub(super) struct SegmentReader<'a> {
    log: &'a Log,
    source: &'a CleanSource,
    /// The log's timeline (truncation count) when the reader was opened.
    timeline: Timeline,
    path: PathBuf,
    file: File,
    /// The bytes that were read from the file, up to position `read_upto`.
    bytes: Vec<u8>,
    /// Length of the consumed prefix of `bytes`.
    consumed_len: usize,
    /// The file position up to which bytes have been read.
    read_upto: u64,
    /// File position of the next batch.
    position: u64,
    /// Expected base offset of the next batch.
    offset: i64,
    /// Index with chunk checksums; present only if the segment was compacted before.
    index: Option<MemIndex>,
}

impl<'a> SegmentReader<'a> {
    pub(super) async fn open(
        shared: &StorageShard,
        log: &'a Log,
        source: &'a CleanSource,
    ) -> Result<Self, CleanerError> {
        let timeline = log.timeline();
        let path = log_path(&shared.config.data_dir, log.topic_partition(), source.name);
        let file = match File::open(&path, OpenOptions::READ).await {
            Ok(file) => file,
            Err(error) => {
                let cleaner_error =
                    CleanerError::from(StorageError::io("cannot open", &path)(error));
                return Err(unless_removed(log, source, cleaner_error));
            }
        };

        // Only a segment that was compacted before has chunk checksums.
        let index = match source.name.version {
            0 => None,
            _ => match load_chunk_checksums(shared, log, source).await {
                Ok(index) => Some(index),
                Err(cleaner_error) => {
                    file.close().await;
                    return Err(cleaner_error);
                }
            },
        };

        Ok(Self {
            index,
            log,
            source,
            timeline,
            path,
            file,
            bytes: Vec::new(),
            consumed_len: 0,
            read_upto: 0,
            position: 0,
            offset: source.name.base,
        })
    }

    pub(super) async fn close(self) {
        self.file.close().await;
    }

    fn unconsumed(&self) -> &[u8] {
        self.bytes.get(self.consumed_len..).unwrap_or_default()
    }

    /// Returns the error for invalid data at the current position, which is `Stopped` if the log
    /// has changed instead.
    fn corrupted(&self, what: &str) -> CleanerError {
        if self.log.timeline() != self.timeline {
            // A truncation may have shortened the segment.
            return CleanerError::Stopped;
        }
        let corruption = Corrupt {
            file: self.path.clone(),
            position: self.position,
            what: what.to_owned(),
        };
        unless_removed(self.log, self.source, CleanerError::Corrupt(corruption))
    }

    /// Reads until `need` bytes are buffered or the segment ends.
    async fn fill(&mut self, need: usize) -> Result<(), CleanerError> {
        while self.unconsumed().len() < need && self.read_upto < self.source.len {
            self.bytes.drain(..self.consumed_len);
            self.consumed_len = 0;

            let left = usize::try_from(self.source.len - self.read_upto).unwrap_or(usize::MAX);
            let len = left.min(READ_BYTES);
            let read = self
                .file
                .read(
                    IoClass::Maintenance,
                    self.read_upto,
                    len.next_multiple_of(BLOCK_BYTES),
                )
                .await
                .map_err(StorageError::io("cannot read", &self.path))
                .map_err(|error| unless_removed(self.log, self.source, error.into()))?;

            let Some(read) = read.get(..len) else {
                return Err(self.corrupted("segment file is shorter than expected"));
            };
            let index = self.index.as_ref();
            if index.is_some_and(|index| index.first_corrupt_chunk(self.read_upto, read).is_some())
            {
                return Err(self.corrupted(CHUNK_CRC_MISMATCH));
            }
            self.bytes.extend_from_slice(read);
            self.read_upto += len as u64;
        }
        Ok(())
    }

    /// Returns the next batch, or `None` at the end of the segment.
    pub(super) async fn next(&mut self) -> Result<Option<(BatchHeader, &[u8])>, CleanerError> {
        if self.position == self.source.len {
            return Ok(None);
        }

        self.fill(HEADER_BYTES).await?;
        let Ok(header) = BatchHeader::parse(self.unconsumed()) else {
            return Err(self.corrupted("invalid record batch header"));
        };
        let len = header.total_bytes();
        self.fill(len).await?;

        // Check the batch's offsets, leader epoch and checksum. The base offset may be above the
        // expected one only where compaction, here or on the leader, has left gaps.
        let in_order =
            self.source
                .name
                .follows(self.offset, header.base_offset, self.log.gaps_upto());
        let epoch = self.log.epoch_at(header.last_offset());
        if !in_order || header.last_offset_delta < 0 || header.next_offset() > self.source.end {
            return Err(self.corrupted("record batch has an unexpected base offset"));
        }
        if epoch.is_some_and(|epoch| epoch != header.partition_leader_epoch) {
            return Err(
                self.corrupted("record batch leader epoch does not match the log's epoch history")
            );
        }
        let begin = self.consumed_len;
        let Some(batch) = self.bytes.get(begin..begin + len) else {
            return Err(self.corrupted("record batch extends past the end of the segment"));
        };
        if !crc_is_valid(batch) {
            return Err(self.corrupted("record batch CRC mismatch"));
        }

        self.consumed_len += len;
        self.position += len as u64;
        self.offset = header.next_offset();
        Ok(self
            .bytes
            .get(begin..begin + len)
            .map(|batch| (header, batch)))
    }
}

/// Loads the index of a previously compacted segment. Without its chunk checksums, a corrupt base
/// offset that falls into an offset gap would be copied and given a valid checksum.
async fn load_chunk_checksums(
    shared: &StorageShard,
    log: &Log,
    source: &CleanSource,
) -> Result<MemIndex, CleanerError> {
    let path = index_path(&shared.config.data_dir, log.topic_partition(), source.name);
    let base = source.name.base;
    let len = source.len;
    let index = MemIndex::read(&path, IoClass::Maintenance, base, len).await;
    index.ok_or_else(|| {
        let corruption = Corrupt {
            file: path,
            position: 0,
            what: "index of compacted segment is missing or unreadable".to_owned(),
        };
        unless_removed(log, source, CleanerError::Corrupt(corruption))
    })
}

/// Replaces the error with `Stopped` if retention or deletion has removed the segment, since that
/// is neither corruption nor a disk failure.
fn unless_removed(log: &Log, source: &CleanSource, cleaner_error: CleanerError) -> CleanerError {
    if log.is_dropped() || !log.has_segment(source.name) {
        return CleanerError::Stopped;
    }
    cleaner_error
}
