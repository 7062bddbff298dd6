//! Group flush: writes the segments of many logs and then syncs them together, because an fsync for
//! each would cost more than its small write.
//!
//! To *flush* a log is to copy its records from the write-ahead log (WAL) to its segment file. The
//! segment flush task comes here when it frees a WAL file that holds a little data of many logs. A
//! large append *bypasses* the WAL: it is written directly to its segment, under the same segment
//! lock.
//!
//! [`flush_in_groups`] is only an optimization. The ordinary segment flush handles every log that
//! is skipped here.
//!
//! Invariant: no range counts as flushed before the files and new directory entries of its whole
//! group are durable.
//!
//! A large group is synced with one syncfs(2) where that is safe. Issuing all fsyncs at once, for
//! the block layer to merge, would occupy the io_uring workers that also run the WAL's fsyncs.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::pin;

use futures_util::{StreamExt, TryStreamExt, stream};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{File, IoClass, OpenOptions, dir};

use super::{CONCURRENT_FLUSHES_MAX, ignore_offline};
use crate::error::StorageError;
use crate::log::{FlushRange, Log, ReadBack};
use crate::segment::locks::SegmentLock;
use crate::segment::log_path;
use crate::segment::writer::{open_unsynced, write_index_unsynced, write_range};
use crate::storage::StorageShard;

/// Fewer logs than this are flushed separately, which opens each file only once.
const GROUP_LOGS_MIN: usize = 16;

/// Maximum number of logs in a group. It bounds the group's memory and the duration of its sync.
const GROUP_LOGS_MAX: usize = 1024;

/// Number of files from which a group syncs the whole file system, which also writes other
/// processes' data. Any group of write-cached logs does so, because those are meant to save fsyncs.
const SYNCFS_FILES_MIN: usize = 64;

/// A range that is written to its segment file but not synced.
struct UnsyncedRange<'a> {
    log: &'a Log,
    range: FlushRange,
    path: PathBuf,
    _lock: SegmentLock<'a>,
}

impl UnsyncedRange<'_> {
    /// Counts the range as flushed, and unlocks its segment.
    fn complete(self) {
        self.log.complete_flush(&self.range);
    }
}

/// Flushes the next range of each log, as long as there are enough logs to form a group. Returns
/// how many of the first logs it has handled.
pub(super) async fn flush_in_groups(
    shared: &StorageShard,
    logs: &[&Log],
) -> Result<usize, StorageError> {
    let mut read_back = ReadBack::new(&shared.config, logs, &|_| true);
    let mut handled = 0;
    while logs.len() - handled >= GROUP_LOGS_MIN && !shared.stopping.get() {
        handled += flush_group(shared, &mut read_back).await?;
    }
    Ok(handled)
}

/// Flushes the next logs as one group, and returns how many logs it handled. If some segment
/// writes fail, completes the others before it returns the first error.
async fn flush_group(
    shared: &StorageShard,
    logs: &mut ReadBack<'_>,
) -> Result<usize, StorageError> {
    let _permit = shared.flush_permit().await;
    let lock_waits_at_start = shared.segment_locks.waits();

    // End the group early at shutdown, or if another task is waiting. Truncations and deletions
    // wait for the permit, and appends that bypass the WAL wait for a segment lock.
    let should_end_early = || {
        shared.stopping.get()
            || shared.has_flush_waiters()
            || shared.segment_locks.waits() > lock_waits_at_start
    };

    // Write each log's range, without an fsync. The first log is always handled.
    let should_end_early = &should_end_early;
    let group = stream::unfold((logs, 0), |(logs, index)| async move {
        if index == GROUP_LOGS_MAX || (index > 0 && should_end_early()) {
            return None;
        }
        let loaded = logs.next().await?;
        Some((loaded, (logs, index + 1)))
    });
    let writes = group.map(|loaded| async move {
        let written = write(shared, loaded.log).await;
        drop(loaded);
        written
    });
    let mut writes = pin!(writes.buffer_unordered(CONCURRENT_FLUSHES_MAX));
    let mut handled = 0;
    let mut written = Vec::new();
    let mut result = Ok(());
    while let Some(next) = writes.next().await {
        handled += 1;
        match ignore_offline(next) {
            Ok(range) => written.extend(range),
            Err(error) => result = result.and(Err(error)),
        }
    }

    // Sync all files at once.
    if !mutant::is_injected(Mutant::GroupFlushNotSynced) {
        sync_segments(&shared.config.data_dir, &written).await?;
    }

    // A closed segment needs its indexes before it counts as flushed.
    let (closed, open): (Vec<_>, Vec<_>) = written
        .into_iter()
        .partition(|unsynced| unsynced.range.completes);
    for unsynced in open {
        unsynced.complete();
    }
    write_indexes(shared, &closed).await?;
    for unsynced in closed {
        unsynced.complete();
    }
    result.map(|()| handled)
}

/// Writes and syncs the index files of closed segments that are durable.
async fn write_indexes(
    shared: &StorageShard,
    closed: &[UnsyncedRange<'_>],
) -> Result<(), StorageError> {
    let writes = stream::iter(closed).map(|UnsyncedRange { log, range, .. }| async move {
        log.write_aborted(shared, range.name, range.end).await?;
        write_index_unsynced(shared, log, range).await
    });

    // Wait for all writes before checking for errors. No write may still be in flight when an error
    // releases the locks.
    let results: Vec<_> = writes
        .buffer_unordered(CONCURRENT_FLUSHES_MAX)
        .collect()
        .await;
    let files = results.into_iter().filter_map(Result::transpose);
    let files = files.collect::<Result<Vec<_>, _>>()?;
    let data_dir = &shared.config.data_dir;
    sync(data_dir, &files, BTreeSet::new(), SYNCFS_FILES_MIN).await
}

/// Writes a log's next range. Skips a segment whose file is missing, and a log that is bypassing
/// the WAL, whose appends would have to wait for the group.
async fn write<'a>(
    shared: &'a StorageShard,
    log: &'a Log,
) -> Result<Option<UnsyncedRange<'a>>, StorageError> {
    let next_range = || {
        if log.is_bypassing_wal() {
            None
        } else {
            log.next_flush()
        }
    };
    let Some(name) = next_range().map(|range| range.name) else {
        return Ok(None);
    };

    // Lock the segment, and get the range again, because it may have changed during the wait.
    let mut lock = shared.segment_locks.lock(log, name).await;
    lock.close_idle_file().await;
    let Some(range) = next_range().filter(|range| range.name == name) else {
        return Ok(None);
    };

    let path = log_path(&shared.config.data_dir, log.topic_partition(), name);
    let file = match open_unsynced(shared, &path, range.from == 0).await {
        Err(error) if error.is_not_found() => return Ok(None),
        other => other?,
    };
    let is_written = write_range(shared, log, &range, &file, &path).await?;
    file.close().await;
    Ok(is_written.then_some(UnsyncedRange {
        log,
        range,
        path,
        _lock: lock,
    }))
}

/// Makes the ranges durable, and the directories of new files up to `data_dir`.
async fn sync_segments(data_dir: &Path, written: &[UnsyncedRange<'_>]) -> Result<(), StorageError> {
    let files: Vec<PathBuf> = written
        .iter()
        .map(|unsynced| unsynced.path.clone())
        .collect();

    // A range that starts at byte 0 may have created its file, and the directories above it.
    let directories = written
        .iter()
        .filter(|unsynced| unsynced.range.from == 0)
        .flat_map(|unsynced| unsynced.path.ancestors().skip(1))
        .filter(|path| path.starts_with(data_dir));

    let is_write_cached = |unsynced: &UnsyncedRange<'_>| unsynced.log.is_write_cached();
    let syncfs_files_min = if written.iter().all(is_write_cached) {
        GROUP_LOGS_MIN
    } else {
        SYNCFS_FILES_MIN
    };
    sync(data_dir, &files, directories.collect(), syncfs_files_min).await
}

/// Syncs the files and directories, or from `syncfs_files_min` files their whole file system.
async fn sync(
    data_dir: &Path,
    files: &[PathBuf],
    directories: BTreeSet<&Path>,
    syncfs_files_min: usize,
) -> Result<(), StorageError> {
    // One sync of the file system replaces many fsyncs. The call returns `false` where that is
    // unsafe or slow.
    if files.len() >= syncfs_files_min {
        let synced = dir::try_sync_file_system(IoClass::SegmentFlush, files).await;
        if synced.map_err(StorageError::unsynced(data_dir))? {
            return Ok(());
        }
    }

    stream::iter(files.iter().map(Ok))
        .try_for_each_concurrent(CONCURRENT_FLUSHES_MAX, |path| sync_file(path))
        .await?;
    for path in directories {
        let synced = dir::sync(path).await;
        synced.map_err(StorageError::unsynced(path))?;
    }
    Ok(())
}

/// Reopens and fsyncs a file. Keeping a whole group open would take too many file descriptors, and
/// direct writes have already reported their errors.
async fn sync_file(path: &Path) -> Result<(), StorageError> {
    let file = File::open(path, OpenOptions::WRITE).await;
    let file = file.map_err(StorageError::io("cannot open", path))?;
    let synced = file.sync(IoClass::SegmentFlush).await;
    file.close().await;
    synced.map_err(StorageError::unsynced(path))
}
