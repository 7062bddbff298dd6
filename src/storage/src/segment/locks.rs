//! Gives one task at a time the right to write a segment file.
//!
//! Two tasks write segments. The *segment flush* copies records from the write-ahead log (WAL), and
//! the *bypass* writes large appends directly, without the WAL. Both call [`SegmentLocks::lock`]
//! first.
//!
//! The bypass writes the same file again and again, and an append waits for each write. It
//! therefore leaves the file open as an *idle file*, which the next [`SegmentLock::open`] reuses.
//! Idle files are closed when they have not been used for a while.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use tailwater_shards::File;
use tailwater_shards::sync::Notify;

use super::writer::{self, PREALLOCATE_BYTES};
use super::{SegmentName, log_path};
use crate::config::BLOCK;
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::Log;
use crate::storage::StorageShard;

/// Maximum number of idle open files per shard. Beyond it, a file is opened for each write.
const IDLE_FILES_MAX: usize = 32;

/// Minimum size by which a file is extended ahead of its writes.
const EXTENSION_BYTES_MIN: u64 = 1 << 20;

/// A segment of one log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    tp: TopicPartition,
    name: SegmentName,
}

/// A segment file that is open and locked for appending.
#[derive(Clone)]
pub(crate) struct OpenSegment {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
    /// The file is at least this long.
    size: u64,
}

impl OpenSegment {
    /// Opens a segment's file. If `durable_len` is 0, reuses a spare file or creates one. `size` is
    /// the file's size if this process has written it before. Otherwise an earlier process may have
    /// left bytes after `durable_len`, and they are cut off.
    async fn open(
        shared: &StorageShard,
        log: &Log,
        name: SegmentName,
        durable_len: u64,
        size: Option<u64>,
    ) -> Result<Self, StorageError> {
        let path = log_path(&shared.config.data_dir, log.topic_partition(), name);
        let spare_files = &shared.spare_files;
        let mut size = size.or(spare_files.reused_size(log, name));
        if durable_len == 0 && size.is_none() {
            size = spare_files.reuse(shared, log, name, &path).await?;
        }

        let file = match writer::open(shared, &path, durable_len == 0).await {
            Err(error) if durable_len > 0 && error.is_not_found() => {
                return Err(writer::report_missing(log, path, durable_len));
            }
            other => other?,
        };

        if size.is_none() {
            writer::truncate_to_durable_len(&file, &path, durable_len).await?;
        }
        let size = size.unwrap_or(durable_len);
        Ok(Self { file, path, size })
    }

    /// Returns whether the file has allocated space for a write that ends at `end`.
    pub(crate) fn has_space_upto(&self, end: u64) -> bool {
        end.next_multiple_of(BLOCK) <= self.size
    }

    /// Allocates and extends the file ahead of a write that ends at `end`, if the disk has plenty
    /// of space. Otherwise the write itself would extend the file, and Linux runs such a direct
    /// write synchronously, on a kernel thread.
    pub(crate) async fn extend(
        &mut self,
        shared: &StorageShard,
        end: u64,
        segment_bytes: u64,
    ) -> Result<(), StorageError> {
        // Nothing is needed within the allocated size. On tmpfs, preallocation would only use up
        // memory.
        if self.has_space_upto(end) || shared.config.in_memory_bytes.is_some() {
            return Ok(());
        }

        // Double the size, by a step within the two limits, but not beyond `segment.bytes`.
        let ahead = end.clamp(EXTENSION_BYTES_MIN, PREALLOCATE_BYTES);
        let size = (end + ahead).min(segment_bytes).next_multiple_of(BLOCK);

        // If the limit leaves no room, disk space is scarce or the preallocation fails, the write
        // extends the file itself. Preallocation does not change the file size, so set that too.
        if size >= end
            && shared.disk_budget.try_take_optional(size - end)
            && self.file.preallocate(size).await.is_ok()
        {
            let extended = self.file.truncate(size).await;
            extended.map_err(StorageError::io("cannot extend", &self.path))?;
            self.size = size;
        }
        Ok(())
    }
}

/// A file that the bypass has written recently.
struct IdleFile {
    /// `None` if too many files were open. The entry then only remembers `size`, so that reopening
    /// the file does not cut off the space that was allocated ahead.
    segment: Option<OpenSegment>,
    /// The file is at least this long.
    size: u64,
    /// Whether the file was used since the last call of [`SegmentLocks::close_unused`].
    is_recent: bool,
}

/// A shard's segment locks.
#[derive(Default)]
pub(crate) struct SegmentLocks {
    locked: RefCell<BTreeSet<Key>>,
    released: Notify,
    /// The number of times that a task had to wait for a lock.
    waits: Cell<u64>,
    idle: RefCell<BTreeMap<Key, IdleFile>>,
    /// Number of `idle` files that are open.
    idle_open: Cell<usize>,
}

/// The right to write one segment's file.
pub(crate) struct SegmentLock<'a> {
    locks: &'a SegmentLocks,
    key: Key,
}

impl SegmentLocks {
    /// Waits until no other task writes the segment.
    pub(crate) async fn lock(&self, log: &Log, name: SegmentName) -> SegmentLock<'_> {
        let key = Key {
            tp: log.topic_partition(),
            name,
        };
        loop {
            let released = self.released.notified();
            if self.locked.borrow_mut().insert(key) {
                return SegmentLock { locks: self, key };
            }
            self.waits.update(|waits| waits + 1);
            released.await;
        }
    }

    /// Returns how many times a task had to wait for a lock.
    pub(crate) fn waits(&self) -> u64 {
        self.waits.get()
    }

    /// Closes the files that were not used since the previous call.
    pub(crate) fn close_unused(&self) {
        let mut idle = self.idle.borrow_mut();
        // Dropping an entry closes its file. Those that stay must be used again to survive the next
        // call.
        idle.retain(|_, file| std::mem::take(&mut file.is_recent));
        let open = idle.values().filter(|file| file.segment.is_some());
        self.idle_open.set(open.count());
    }

    /// Closes all idle files, which releases their file locks.
    pub(crate) async fn close_all(&self) {
        self.idle_open.set(0);
        for segment in self
            .idle
            .take()
            .into_values()
            .filter_map(|idle| idle.segment)
        {
            segment.file.close().await;
        }
    }
}

impl SegmentLock<'_> {
    /// Removes and returns the segment's idle file, if it has one.
    fn take_idle(&mut self) -> Option<IdleFile> {
        let idle = self.locks.idle.borrow_mut().remove(&self.key)?;
        if idle.segment.is_some() {
            self.locks.idle_open.update(|open| open - 1);
        }
        Some(idle)
    }

    /// Returns the segment's file, ready for appending after its first `durable_len` bytes.
    pub(crate) async fn open(
        &mut self,
        shared: &StorageShard,
        log: &Log,
        durable_len: u64,
    ) -> Result<OpenSegment, StorageError> {
        let idle = self.take_idle();
        let size = idle.as_ref().map(|idle| idle.size);
        if let Some(segment) = idle.and_then(|idle| idle.segment) {
            return Ok(segment);
        }
        let name = self.key.name;
        Box::pin(OpenSegment::open(shared, log, name, durable_len, size)).await
    }

    /// Leaves the file open for the next holder of this lock, or closes it if too many are open.
    pub(crate) async fn keep(&mut self, segment: OpenSegment) {
        let mut idle = IdleFile {
            segment: None,
            size: segment.size,
            is_recent: true,
        };
        if self.locks.idle_open.get() < IDLE_FILES_MAX {
            self.locks.idle_open.update(|open| open + 1);
            idle.segment = Some(segment);
        } else {
            segment.file.close().await;
        }
        self.locks.idle.borrow_mut().insert(self.key, idle);
    }

    /// Closes and forgets the segment's idle file, for a writer that opens and resizes the file
    /// itself.
    pub(crate) async fn close_idle_file(&mut self) {
        if let Some(segment) = self.take_idle().and_then(|idle| idle.segment) {
            segment.file.close().await;
        }
    }
}

impl Drop for SegmentLock<'_> {
    fn drop(&mut self) {
        self.locks.locked.borrow_mut().remove(&self.key);
        self.locks.released.notify_all();
    }
}
