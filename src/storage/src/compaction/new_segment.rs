//! Writes the output segment of a compaction, or the surviving part of a truncated segment.
//!
//! The caller [pushes](NewSegment::push) the batches to keep, and then calls
//! [`NewSegment::finish`]. The file gets a new name and is made durable before the log references
//! it. A crash before that leaves only an unreferenced file, which is deleted after the next
//! startup.
//!
//! The file is written in *chunks* of 256 KiB, and its index stores a checksum of each. Compaction
//! leaves offset gaps, so only these checksums can reveal a damaged base offset.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::path::PathBuf;
use std::rc::Rc;

use tailwater_record::BatchHeader;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{DmaBuf, File, IoClass, dir};

use super::CleanerError;
use crate::config::blocks;
use crate::error::StorageError;
use crate::log::{CleanSource, Log};
use crate::segment::cache::CHUNK_BYTES;
use crate::segment::index::MemIndex;
use crate::segment::writer::{open, write_small};
use crate::segment::{Lease, Segment, SegmentName, index_path, log_path};
use crate::storage::StorageShard;

/// Size of every write except the last: one chunk, the unit for which the index stores a checksum.
const WRITE_BYTES: usize = CHUNK_BYTES as usize;

/// The output segment of a compaction, while it is being written.
pub(super) struct NewSegment<'a> {
    shared: &'a Rc<StorageShard>,
    log: &'a Log,
    name: SegmentName,
    path: PathBuf,
    /// Created on the first write, so that a segment with no retained batches has no file.
    file: Option<File>,
    /// The start of the next write, less than [`WRITE_BYTES`].
    pending: Vec<u8>,
    /// Bytes written to the file, without padding.
    written: u64,
    /// Bytes appended, including `pending`.
    len: u64,
    index: MemIndex,
    /// Maximum timestamp among the batches that have records.
    max_timestamp: i64,
    /// Maximum timestamp among the empty batches.
    empty_max_timestamp: i64,
}

impl<'a> NewSegment<'a> {
    pub(super) fn new(shared: &'a Rc<StorageShard>, log: &'a Log, name: SegmentName) -> Self {
        let path = log_path(&shared.config.data_dir, log.topic_partition(), name);
        Self {
            shared,
            log,
            name,
            path,
            file: None,
            pending: Vec::new(),
            written: 0,
            len: 0,
            index: MemIndex::default(),
            max_timestamp: -1,
            empty_max_timestamp: -1,
        }
    }

    /// Appends a record batch.
    pub(super) async fn push(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Result<(), CleanerError> {
        let relative = header.base_offset - self.name.base;
        self.index.note(relative, self.len, header.max_timestamp);
        let bound = match header.record_count {
            0 => &mut self.empty_max_timestamp,
            _ => &mut self.max_timestamp,
        };
        *bound = header.max_timestamp.max(*bound);
        self.len += batch.len() as u64;

        // Write every chunk that the batch completes, and buffer the rest. Pause after each write,
        // to leave the disk to appends.
        let mut rest = batch;
        while let Some((piece, after)) = rest.split_at_checked(WRITE_BYTES - self.pending.len()) {
            self.pending.extend_from_slice(piece);
            self.write().await?;
            if let Some(file) = &self.file {
                // Pace the writes like a segment flush that has no backlog of its own.
                let demand = self.shared.flush_demand(0);
                file.write_step(demand, 0).pause().await;
            }
            rest = after;
        }
        self.pending.extend_from_slice(rest);
        Ok(())
    }

    /// Writes the pending bytes, padded to a whole block.
    async fn write(&mut self) -> Result<(), CleanerError> {
        // Check for a drop while holding the permit. Dropping a log waits for the permit, so no
        // file is created afterwards.
        let _writing_permit = self.shared.cleaner.writing.acquire(1).await;
        if self.log.is_dropped() {
            return Err(CleanerError::Stopped);
        }

        let file = match &self.file {
            Some(file) => file.clone(),
            None => {
                // `true`: create the file if it is missing.
                let file = open(self.shared, &self.path, true).await?;
                // An earlier attempt may have left a longer file.
                file.truncate(0)
                    .await
                    .map_err(StorageError::io("cannot truncate", &self.path))?;
                self.file.insert(file).clone()
            }
        };

        let len = self.pending.len();
        let buf = DmaBuf::gathered(blocks(len), 0, [self.pending.as_slice()]);
        self.index.note_chunk(&self.pending);
        file.write(IoClass::Maintenance, self.written, &buf.freeze())
            .await
            .map_err(StorageError::io("cannot write", &self.path))?;
        self.pending.clear();
        self.written += len as u64;
        Ok(())
    }

    /// Makes the segment and its index durable. `sources` are the segments that it replaces.
    /// Returns `None` if no batch was appended.
    pub(super) async fn finish(
        &mut self,
        sources: &[CleanSource],
    ) -> Result<Option<Segment>, CleanerError> {
        if self.len == 0 {
            return Ok(None);
        }
        if !self.pending.is_empty() {
            self.write().await?;
        }

        let _writing_permit = self.shared.cleaner.writing.acquire(1).await;
        if self.log.is_dropped() {
            return Err(CleanerError::Stopped);
        }

        // Cut off the padding of the last write, and fsync the file.
        let file = self.file.take().expect("a non-empty segment has a file");
        file.truncate(self.len)
            .await
            .map_err(StorageError::io("cannot truncate", &self.path))?;
        if !mutant::is_injected(Mutant::OldSegmentUnlinkedFirst) {
            file.sync(IoClass::Maintenance)
                .await
                .map_err(StorageError::unsynced(&self.path))?;
        }
        file.close().await;

        // Write the index.
        let path = index_path(
            &self.shared.config.data_dir,
            self.log.topic_partition(),
            self.name,
        );
        let cluster_id = self.shared.cluster_id;
        let generation = self.shared.generation;
        let index = self
            .index
            .encode(cluster_id, generation, self.name.base, self.len);
        write_small(&path, &index, IoClass::Maintenance)
            .await
            .map_err(StorageError::io("cannot write", &path))?;

        // Make the index's directory entry durable too. Unlike an ordinary index, this one cannot
        // be rebuilt, because it has the chunk checksums.
        let parent = path.parent().expect("file is in a partition directory");
        dir::sync(parent)
            .await
            .map_err(StorageError::unsynced(parent))?;

        Ok(Some(Segment {
            base: self.name.base,
            timeline: self.name.timeline,
            // The last stable offset at the segment's creation is unknown.
            stable_end: 0,
            version: self.name.version,
            lease: Lease::default(),
            len: self.len,
            // The segment's maximum timestamp is an upper bound. Timestamps of empty batches are
            // used only if no other batch has a timestamp.
            max_timestamp: match self.max_timestamp {
                -1 => self.empty_max_timestamp,
                max_timestamp => max_timestamp,
            },
            created_ms: sources
                .iter()
                .map(|source| source.created_ms)
                .min()
                .unwrap_or_default(),
            // Keep the latest modification time of the input segments, because compaction is not an
            // append.
            modified_ms: sources
                .iter()
                .map(|source| source.modified_ms)
                .max()
                .unwrap_or_default(),
            closed: true,
            durable_len: self.len,
            // The index is read from its file when it is needed.
            index: None,
        }))
    }

    /// Discards the segment and deletes its files, ignoring errors.
    pub(super) async fn abandon(self) {
        if let Some(file) = self.file {
            file.close().await;
        }
        let data_dir = &self.shared.config.data_dir;
        let index = index_path(data_dir, self.log.topic_partition(), self.name);
        for path in [self.path, index] {
            drop(dir::remove_file(&path).await);
        }
    }
}
