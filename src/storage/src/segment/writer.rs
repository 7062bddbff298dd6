//! Appends are written to the shard's write-ahead log (WAL) first. This module copies one log's
//! durable records from there to its segment files, in large writes of whole blocks. Until then
//! they are *unflushed*, and the log knows them as *extents*: runs of record batches in the WAL.
//!
//! [`flush_segments`] asks the log for its next unflushed range, gathers those bytes from memory or
//! the WAL, writes them in paced steps, and fsyncs the file. Only then does it tell the log that
//! the range is flushed. The last partial block of an open segment stays in the WAL.
//!
//! A closed segment is completed by writing its last block padded, truncating the file to its exact
//! length and writing its index. A block is never written again once it holds the only durable copy
//! of acknowledged data.
//!
//! Two things can happen to a segment during its flush. Retention can remove it, which *trims* the
//! log. And the *bypass* can write a large append directly to its file. Such an append becomes an
//! *external* extent, of which the WAL holds only the batch headers and the last block.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    DmaBuf, File, IoClass, OpenOptions, SharedBuf, WriteDemand, dir, now, sleep,
};

use super::index::MemIndex;
use super::{SegmentName, aborted_path, index_path, log_path};
use crate::config::{BLOCK, StorageConfig, blocks};
use crate::deletion::remove_large_file;
use crate::error::{Corrupt, ReadError, StorageError};
use crate::log::{FlushRange, Log, WalExtent};
use crate::storage::StorageShard;
use crate::wal::file::usize_of;
use crate::wal::write_queue::QueuedRecords;

/// Bytes written between fsyncs when the flush is not urgent. Kept small because WAL writes wait
/// for the file system's journal commit during an fsync.
const SYNC_BYTES: u64 = 1 << 20;
/// Maximum size of one preallocation.
pub(super) const PREALLOCATE_BYTES: u64 = 16 << 20;
/// A segment whose first flush is smaller than this is not preallocated.
const PREALLOCATE_FROM_BYTES: u64 = PREALLOCATE_BYTES / 16;

/// Number of retries for creating a directory whose parent is removed concurrently.
const CREATE_RETRIES: u32 = 16;

/// Interval between attempts to take a file lock that another process holds.
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// Flushes the log's currently durable whole blocks and the remainder of its closed segments. Data
/// that arrives meanwhile is left for a later call, because every flush costs an fsync. Returns the
/// bytes written.
pub(crate) async fn flush_segments(
    shared: &Rc<StorageShard>,
    log: &Log,
) -> Result<u64, StorageError> {
    let mut written = 0;
    while let Some(name) = log.next_flush().map(|next| next.name) {
        let mut lock = shared.segment_locks.lock(log, name).await;

        // The bypass may have left the file open for its next write.
        lock.close_idle_file().await;

        // Get the range again, because the bypass may have written part of it during the wait for
        // the lock.
        let Some(range) = log.next_flush().filter(|next| next.name == name) else {
            continue;
        };

        written += write_segment(shared, log, &range).await?;

        // A range that does not complete its segment is in the active one, so nothing follows it.
        if !range.completes {
            break;
        }
    }
    Ok(written)
}

/// Writes and fsyncs one range, and marks it as flushed. Returns the bytes written.
async fn write_segment(
    shared: &Rc<StorageShard>,
    log: &Log,
    range: &FlushRange,
) -> Result<u64, StorageError> {
    let tp = log.topic_partition();
    let path = log_path(&shared.config.data_dir, tp, range.name);

    // A range that starts at byte 0 creates the file.
    let file = match open(shared, &path, range.from == 0).await {
        Err(error) if range.from > 0 && error.is_not_found() => {
            return handle_missing_segment(shared, log, path, range).await;
        }
        other => other?,
    };

    if !write_range(shared, log, range, &file, &path).await? {
        file.close().await;
        return Ok(0);
    }
    sync(&file, &path).await?;
    file.close().await;

    // A segment counts as complete only once its indexes are durable too.
    if range.completes {
        if let Some(index) = &range.index {
            write_index(shared, log, range.name, index, range.upto).await?;
        }
        log.write_aborted(shared, range.name, range.end).await?;
    }
    log.complete_flush(range);
    Ok(range.upto - range.from)
}

/// Writes the range to its open segment file, without the final fsync. A segment that the range
/// completes is cut to its exact length. Returns `false` if the log was trimmed or dropped
/// concurrently.
pub(crate) async fn write_range(
    shared: &StorageShard,
    log: &Log,
    range: &FlushRange,
    file: &File,
    path: &Path,
) -> Result<bool, StorageError> {
    // A reused file keeps its size, so that the write allocates nothing.
    if shared.spare_files.reused_size(log, range.name).is_none() {
        truncate_to_durable_len(file, path, range.from).await?;
        if !range.completes {
            preallocate_if_due(shared, range, file).await;
        }
    }

    if !write_steps(shared, log, range, file, path).await? {
        return Ok(false);
    }

    // Cut off the padding of the last block, and any preallocated space.
    if range.completes {
        let mut exact = range.upto;
        if mutant::is_injected(Mutant::RecordLostAtRoll) {
            exact -= exact % BLOCK;
        }
        file.truncate(exact)
            .await
            .map_err(StorageError::io("cannot truncate", path))?;
    }
    Ok(true)
}

/// Preallocates the file up to the next multiple of [`PREALLOCATE_BYTES`], when a range starts the
/// file or crosses such a multiple. This is only an optimization; without it the file grows with
/// each write.
async fn preallocate_if_due(shared: &StorageShard, range: &FlushRange, file: &File) {
    let is_due = if range.from == 0 {
        range.upto >= PREALLOCATE_FROM_BYTES
    } else {
        range.from / PREALLOCATE_BYTES != range.upto / PREALLOCATE_BYTES
    };
    // On tmpfs, preallocation would only use up memory.
    let is_on_tmpfs = shared.config.in_memory_bytes.is_some();
    if !is_due || is_on_tmpfs {
        return;
    }

    let next_multiple = (range.upto / PREALLOCATE_BYTES + 1) * PREALLOCATE_BYTES;
    let size = next_multiple
        .min(range.segment_bytes_max)
        .next_multiple_of(BLOCK);
    if shared
        .disk_budget
        .try_take_optional(size.saturating_sub(range.upto))
    {
        drop(file.preallocate(size).await);
    }
}

/// Writes the range in paced steps. Returns `false` if the log was trimmed or dropped concurrently.
async fn write_steps(
    shared: &StorageShard,
    log: &Log,
    range: &FlushRange,
    file: &File,
    path: &Path,
) -> Result<bool, StorageError> {
    let mut position = range.from;
    let mut synced_upto = range.from;
    while position < range.upto {
        // Do not pace the flush if an append that bypasses the WAL may be waiting for this segment.
        let demand = if log.is_bypassing_wal() {
            WriteDemand::URGENT
        } else {
            shared.flush_demand(range.upto - range.from)
        };

        // The demand says how fast the flush must proceed. It determines the size of this step and
        // the pause after it.
        let step = file.write_step(demand, range.upto - range.from);
        let step_end = range.upto.min(position + step.bytes);

        let Some(buf) = collect(log, range.name.base, position, step_end).await? else {
            return Ok(false);
        };
        file.write(IoClass::SegmentFlush, position, &buf.freeze())
            .await
            .map_err(StorageError::io("cannot write", path))?;
        step.pause().await;
        position = step_end;

        // Unless the flush is urgent, fsync along the way, so that no single fsync stalls the WAL
        // for long. A short remainder is left to the caller's final fsync. So is a write-cached
        // log, whose producers have chosen to save fsyncs.
        let syncs_early = demand != WriteDemand::URGENT && !log.is_write_cached();
        if syncs_early
            && position - synced_upto >= SYNC_BYTES
            && range.upto - position >= SYNC_BYTES
        {
            sync(file, path).await?;
            synced_upto = position;
        }
    }
    Ok(true)
}

async fn sync(file: &File, path: &Path) -> Result<(), StorageError> {
    if mutant::is_injected(Mutant::SegmentNotSynced) {
        return Ok(());
    }
    let synced = file.sync(IoClass::SegmentFlush).await;
    synced.map_err(StorageError::unsynced(path))
}

/// Handles a missing file of a partly flushed segment. Takes the log offline, unless the log was
/// dropped or the segment is below the log start offset and an earlier process deleted it.
async fn handle_missing_segment(
    shared: &StorageShard,
    log: &Log,
    path: PathBuf,
    range: &FlushRange,
) -> Result<u64, StorageError> {
    // Trim the log to find out whether this segment is below the log start offset. Trimming returns
    // each removed segment only once, so the files of all of them must be deleted here.
    let mut is_trimmed = log.is_dropped();
    for segment in log.trim() {
        is_trimmed |= segment.name() == range.name;
        remove_segment(shared, log, segment.name()).await?;
    }
    if is_trimmed {
        return Ok(0);
    }
    Err(report_missing(log, path, range.from))
}

/// Takes the log offline, because the file of a segment that was flushed up to `position` is
/// missing.
pub(super) fn report_missing(log: &Log, path: PathBuf, position: u64) -> StorageError {
    let corruption = Corrupt {
        file: path,
        position,
        what: "file of a partly flushed segment is missing".to_owned(),
    };
    log.take_offline(corruption.clone());
    StorageError::Offline(corruption)
}

/// Cuts the file off at `durable_len`, before the range after that position is written.
/// Usually the file is no longer than that, and stays as it is. Preallocated space does not count
/// towards the file size, so it causes no truncation.
///
/// An earlier process may have written further. If its fsync then failed, the larger file size is
/// visible but not on disk, and no later fsync persists it. New data that overwrote that range in
/// place could then lie beyond the durable file size.
pub(crate) async fn truncate_to_durable_len(
    file: &File,
    path: &Path,
    durable_len: u64,
) -> Result<(), StorageError> {
    let size = file
        .size()
        .await
        .map_err(StorageError::io("cannot stat", path))?;
    if size > durable_len {
        file.truncate(durable_len)
            .await
            .map_err(StorageError::io("cannot truncate", path))?;
    }
    Ok(())
}

/// Collects the unflushed bytes at the file positions `at..end` of a segment in a buffer, padded to
/// a block. Returns `None` if the log was trimmed or dropped concurrently.
pub(crate) async fn collect(
    log: &Log,
    segment_base: i64,
    at: u64,
    end: u64,
) -> Result<Option<DmaBuf>, StorageError> {
    let len = blocks(usize_of(end - at));
    let pieces = collect_pieces(log, segment_base, at, end).await?;
    Ok(pieces.map(|pieces| DmaBuf::gathered(len, 0, pieces.iter().map(|piece| &piece[..]))))
}

/// Returns the segment's unflushed bytes `at..end`, from memory, the WAL or its write queue.
/// Returns `None` if the log was trimmed or dropped concurrently.
pub(crate) async fn collect_pieces(
    log: &Log,
    segment_base: i64,
    mut at: u64,
    end: u64,
) -> Result<Option<Vec<Bytes>>, StorageError> {
    let _loaded = log.read_back(segment_base, at..end).await;

    // Take the bytes from the log's extents, from memory if possible and otherwise from the WAL.
    // The WAL has only the last block of an external extent. That is enough, because the bypass has
    // made the earlier blocks durable in the segment file.
    let mut pieces = Vec::new();
    while at < end
        && let Some(extent) = log.extent_at_position(segment_base, at)
    {
        let rest = if extent.is_external() && extent.mem.is_none() {
            convert_read_error(log, &extent, log.read_last_block(&extent, at).await)?
        } else {
            extent_bytes(log, &extent)
                .await?
                .map(|bytes| bytes.slice(usize_of(at - extent.span.position)..))
        };

        match rest {
            Some(rest) => pieces.push(advance(&mut at, end, rest)),
            None if log.is_dropped() => return Ok(None),
            // The extent was flushed or copied to a newer WAL file during the read. Look it up
            // again.
            None => {}
        }
    }

    // The remaining bytes may belong to appends that are still in the WAL's write queue. A segment
    // flush never asks for those, but the bypass does: it must write all bytes that precede its
    // append in the file.
    if at < end {
        for QueuedRecords { position, bytes } in log
            .shared()?
            .wal
            .queued_records(&*log.wal_listener(), segment_base)
        {
            if at < end && (position..position + bytes.len() as u64).contains(&at) {
                let rest = bytes.slice(usize_of(at - position)..);
                pieces.push(advance(&mut at, end, rest));
            }
        }
    }
    Ok((at == end).then_some(pieces))
}

/// Returns the part of `bytes`, which start at position `at`, that is below `end`, and moves `at`
/// past it.
fn advance(at: &mut u64, end: u64, mut bytes: Bytes) -> Bytes {
    bytes.truncate(usize_of(end - *at));
    *at += bytes.len() as u64;
    bytes
}

/// Returns an extent's bytes from memory or the WAL, or `None` if it has moved and must be looked
/// up again.
async fn extent_bytes(log: &Log, extent: &WalExtent) -> Result<Option<Bytes>, StorageError> {
    match &extent.mem {
        Some(mem) => Ok(Some(mem.clone())),
        None => convert_read_error(log, extent, log.read_extent(extent).await),
    }
}

/// Returns the body of an extent's WAL entry, or `None` if it has moved and must be looked up
/// again.
pub(crate) async fn entry_body(
    log: &Log,
    extent: &WalExtent,
) -> Result<Option<Bytes>, StorageError> {
    if extent.is_external() {
        convert_read_error(log, extent, log.read_external_body(extent).await)
    } else {
        extent_bytes(log, extent).await
    }
}

/// Converts the error of reading an extent from the WAL to a [`StorageError`]. Corruption becomes
/// [`StorageError::Offline`]. Other errors of a dropped log are ignored, and give `None`.
fn convert_read_error(
    log: &Log,
    extent: &WalExtent,
    result: Result<Option<Bytes>, ReadError>,
) -> Result<Option<Bytes>, StorageError> {
    match result {
        Ok(bytes) => Ok(bytes),
        Err(ReadError::Corrupt(corruption)) => Err(StorageError::Offline(corruption)),
        Err(_) if log.is_dropped() => Ok(None),
        Err(error) => Err(StorageError::Io {
            doing: "cannot read unflushed records from",
            path: extent.location.file.path.clone(),
            source: std::io::Error::other(error.to_string()),
        }),
    }
}

/// Opens and locks a segment file for writing. With `may_create`, creates the file if it is
/// missing.
pub(crate) async fn open(
    shared: &StorageShard,
    path: &Path,
    may_create: bool,
) -> Result<File, StorageError> {
    let file = open_unsynced(shared, path, may_create).await?;
    if may_create && !mutant::is_injected(Mutant::SegmentDirectoryNotSynced) {
        // Sync the directories even if the file already existed, because the process that created
        // it may have been killed before syncing them.
        let parent = path.parent().expect("file is in a partition directory");
        sync_upwards(parent, &shared.config.data_dir).await?;
    }
    Ok(file)
}

/// Like [`open`], but leaves it to the caller to sync the directories of a file that may be new.
pub(crate) async fn open_unsynced(
    shared: &StorageShard,
    path: &Path,
    may_create: bool,
) -> Result<File, StorageError> {
    let parent = path.parent().expect("file is in a partition directory");
    let file = match File::open(path, OpenOptions::WRITE).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && may_create => {
            create_all(parent)
                .await
                .map_err(StorageError::io("cannot create", parent))?;
            File::open(path, OpenOptions::CREATE).await
        }
        other => other,
    };

    let file = file.map_err(StorageError::io("cannot open", path))?;
    lock(&shared.config, &file, path).await?;
    Ok(file)
}

/// Creates a partition's directory. Retries a limited number of times, because dropping another
/// partition can remove the topic directory between the two `mkdir` calls.
pub(crate) async fn create_all(directory: &Path) -> std::io::Result<()> {
    let mut tries = 0;
    loop {
        match dir::create_all(directory).await {
            Err(error)
                if error.kind() == std::io::ErrorKind::NotFound && tries < CREATE_RETRIES =>
            {
                tries += 1;
            }
            other => return other,
        }
    }
}

/// Locks a segment file for writing. A killed process holds its lock until its in-flight writes
/// complete; without the lock, a late write of a padded last block could overwrite newer data.
pub(crate) async fn lock(
    config: &StorageConfig,
    file: &File,
    path: &Path,
) -> Result<(), StorageError> {
    let until = now() + Duration::from_millis(config.lock_wait_ms);
    while !file
        .try_lock()
        .map_err(StorageError::io("cannot lock", path))?
    {
        if now() >= until {
            return Err(StorageError::Locked { path: path.into() });
        }
        sleep(LOCK_RETRY).await;
    }
    Ok(())
}

/// Fsyncs every directory from `from` up to the data directory.
pub(crate) async fn sync_upwards(from: &Path, data_dir: &Path) -> Result<(), StorageError> {
    for path in from.ancestors() {
        dir::sync(path)
            .await
            .map_err(StorageError::unsynced(path))?;
        if path == data_dir {
            break;
        }
    }
    Ok(())
}

/// Writes the index of a completed segment, if the in-memory index covers all of it. The index is
/// durable before the segment is marked complete, so a complete segment's index is either whole or
/// missing, and a missing one is rebuilt on demand.
pub(crate) async fn write_index(
    shared: &StorageShard,
    log: &Log,
    name: SegmentName,
    index: &RefCell<MemIndex>,
    segment_len: u64,
) -> Result<(), StorageError> {
    let path = index_path(&shared.config.data_dir, log.topic_partition(), name);
    let Some(buf) = encode_index(shared, name, &index.borrow(), segment_len) else {
        return remove_torn_index(&path).await;
    };
    write_small(&path, &buf, IoClass::SegmentFlush)
        .await
        .map_err(StorageError::io("cannot write", &path))
}

/// Like [`write_index`] for the segment that `range` completes, but returns the file, if any, for
/// the caller to sync.
pub(crate) async fn write_index_unsynced(
    shared: &StorageShard,
    log: &Log,
    range: &FlushRange,
) -> Result<Option<PathBuf>, StorageError> {
    let Some(index) = &range.index else {
        return Ok(None);
    };
    let path = index_path(&shared.config.data_dir, log.topic_partition(), range.name);
    let Some(buf) = encode_index(shared, range.name, &index.borrow(), range.upto) else {
        return remove_torn_index(&path).await.map(|()| None);
    };

    let file = open_empty(&path).await;
    let file = file.map_err(StorageError::io("cannot open", &path))?;
    let written = file.write(IoClass::SegmentFlush, 0, &buf).await;
    written.map_err(StorageError::io("cannot write", &path))?;
    file.close().await;
    Ok(Some(path))
}

/// Encodes a segment's index file. Returns `None` if the index lacks the start of the segment.
fn encode_index(
    shared: &StorageShard,
    name: SegmentName,
    index: &MemIndex,
    segment_len: u64,
) -> Option<SharedBuf> {
    if !index.is_whole() {
        return None;
    }
    Some(index.encode(shared.cluster_id, shared.generation, name.base, segment_len))
}

/// Durably replaces a file's contents with a single write.
pub(crate) async fn write_small(
    path: &Path,
    buf: &SharedBuf,
    class: IoClass,
) -> std::io::Result<()> {
    let file = open_empty(path).await?;
    file.write_durable(class, 0, buf).await?;
    file.close().await;
    Ok(())
}

/// Creates a file, or truncates it for the reason given at [`truncate_to_durable_len`].
async fn open_empty(path: &Path) -> std::io::Result<File> {
    let file = File::open_or_create(path).await?;
    if file.size().await? > 0 {
        file.truncate(0).await?;
    }
    Ok(file)
}

/// Removes an index file that an earlier process may have left half written.
async fn remove_torn_index(path: &Path) -> Result<(), StorageError> {
    match dir::remove_file(path).await {
        Ok(()) => {
            let parent = path.parent().expect("file is in a partition directory");
            dir::sync(parent)
                .await
                .map_err(StorageError::io("cannot sync", parent))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::io("cannot remove", path)(error)),
    }
}

/// Deletes a segment's files. The log file's space is freed in the background.
pub(crate) async fn remove_segment(
    shared: &StorageShard,
    log: &Log,
    name: SegmentName,
) -> Result<(), StorageError> {
    let tp = log.topic_partition();
    shared.cache.forget(tp, Some(name));

    let data_dir = &shared.config.data_dir;
    let path = log_path(data_dir, tp, name);
    check_removed(remove_large_file(&path).await, &path)?;
    for path in [
        index_path(data_dir, tp, name),
        aborted_path(data_dir, tp, name),
    ] {
        check_removed(dir::remove_file(&path).await, &path)?;
    }
    Ok(())
}

/// Converts the result of removing a file. A file that does not exist counts as removed.
fn check_removed(result: std::io::Result<()>, path: &Path) -> Result<(), StorageError> {
    match result {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(StorageError::io("cannot remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Frees the blocks of a segment's file after its first `len` bytes. The last block stays as it is,
/// because shortening it would rewrite acknowledged data. Errors are ignored, because the rest of
/// the file is never read.
pub(crate) async fn shrink_segment(shared: &StorageShard, log: &Log, name: SegmentName, len: u64) {
    let path = log_path(&shared.config.data_dir, log.topic_partition(), name);

    // Shrinking neither reads nor writes data, so it needs no encryption key.
    if let Ok(file) = File::open_unencrypted(&path, OpenOptions::WRITE).await {
        // Shrink without pauses, because the replica cannot fetch again until this is done.
        let is_urgent = || true;
        drop(file.shrink(len.next_multiple_of(BLOCK), is_urgent).await);
        file.close().await;
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::{IoKind, Matching, Simulation};

    use super::*;

    #[test]
    fn small_file_rewritten_after_failed_fsync_survives_power_loss() {
        const EIO: i32 = 5;
        let path = Path::new("/small");
        for seed in 0..50 {
            let mut sim = Simulation::new(seed);
            sim.faults().fail(Matching::kind(IoKind::Sync), 0, EIO);
            sim.run(async move {
                let buf = DmaBuf::gathered(8192, 0, [&[7; 8192][..]]).freeze();
                let write = || write_small(path, &buf, IoClass::SegmentFlush);
                write().await.expect_err("the first fsync must fail");
                write().await.expect("written");
                dir::sync(Path::new("/")).await.expect("synced");
            });
            sim.power_cut();
            assert!(
                sim.read_file(path).is_ok_and(|read| read == [7; 8192]),
                "seed {seed}"
            );
        }
    }
}
