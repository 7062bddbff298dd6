//! Rewrites the tail of an earlier run's write-ahead log (WAL), unless it is known to be fsynced.
//!
//! Data at the end of a WAL was written, but recovery cannot tell whether it was fsynced. If a
//! failed fsync terminated the process, the data may be readable without being on disk, and a later
//! fsync can succeed without persisting it. So before any request is served, the tail is copied
//! block by block to a new file beside the original and fsynced there. Rewriting it in place would
//! risk losing acknowledged blocks on power loss.
//!
//! Recovery calls [`rewrite_tail`] just before it *seals* the WAL, which durably records the *LSN*
//! (byte position) at which the WAL ends. Later recoveries call [`select_copies`]. An *extent* is a
//! run of one log's record batches in the WAL.
//!
//! Invariants:
//!
//! - A copy replaces its original once the WAL is sealed.
//! - A WAL is sealed only after its copies are durable.
//! - A copy of an unsealed WAL may be torn, and is deleted before a new one is made.
//!
//! The tail cannot simply be dropped. It may hold the last acknowledged batch, whose proof of
//! durability comes only with the next batch.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{DmaBuf, File, IoClass, OpenOptions, dir};
use uuid::Uuid;

use super::dir_lock::DirLock;
use super::previous::{Checkpoints, PreviousGenerations};
use super::scan::OldWal;
use super::{OldFileInfo, RecoveredLog};
use crate::config::{BLOCK, StorageConfig};
use crate::error::StorageError;
use crate::ids::{TopicPartition, WalId};
use crate::read_retry::ReadRetry;
use crate::wal::file::{WalFileHeader, WalName, usize_of};
use crate::wal::reader::OldFile;

/// Bytes copied per read and write.
const PIECE_BYTES: u64 = 1 << 20;

/// A non-empty WAL tail that is not known to have been fsynced.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnsyncedTail {
    /// Index of the WAL.
    pub(super) wal: usize,
    /// Index of the WAL's first file among all previous WAL files.
    pub(super) file_base: usize,
    pub(super) from_lsn: u64,
    pub(super) end_lsn: u64,
}

/// Maps the tail of an original WAL file to its copy.
struct Copied {
    /// Index of the original among all previous WAL files.
    original_index: usize,
    /// The position in the original at which the copied tail starts.
    tail_position: u64,
    /// Index of the copy among all previous WAL files.
    copy_index: usize,
}

/// Selects the files to read for a WAL. Copies of its unsynced tail replace the original data if
/// the WAL is sealed (its end LSN is recorded), and are ignored otherwise.
pub(super) fn select_copies(wal: &mut OldWal, is_sealed: bool) {
    let all = std::mem::take(&mut wal.files);
    let (copies, mut files): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|file| file.name.is_copy());
    if is_sealed {
        for copy in copies {
            // Shorten the original so that it ends where its copy starts.
            let original = files.iter_mut().find(|file| file.name.copy() == copy.name);
            if let Some(original) = original {
                original.bytes = BLOCK + copy.start_lsn.saturating_sub(original.start_lsn);
            }
            files.push(copy);
        }

        // Forget an original that has only its header block left.
        files.retain(|file| file.bytes > BLOCK);
        files.sort_unstable_by_key(|file| file.start_lsn);
    }
    wal.files = files;
}

/// Durably copies the end of each previous WAL that may not have been fsynced, and updates the logs
/// to read those records from the copies.
pub(super) async fn rewrite_tail(
    config: &StorageConfig,
    cluster_id: Uuid,
    wals: &[OldWal],
    checkpoints: &Checkpoints,
    previous: &mut PreviousGenerations,
    logs: &mut [(TopicPartition, RecoveredLog)],
    held: &mut DirLock,
) -> Result<(), StorageError> {
    if mutant::is_injected(Mutant::TailServedBeforeSync) {
        return Ok(());
    }
    let removed = remove_unsealed(config, checkpoints).await?;

    // Copy each tail. A tail can span several files, and each gets a copy of its own.
    let mut copies = Vec::new();
    for tail in std::mem::take(&mut previous.unsynced_tails) {
        let files = wals.get(tail.wal).map_or(&[][..], |wal| &wal.files);
        for (index, file) in files.iter().enumerate() {
            let from = tail.from_lsn.max(file.start_lsn);
            let upto = tail.end_lsn.min(file.end_lsn());
            if from >= upto {
                continue;
            }

            // Keep the copy locked, like the other WAL files of earlier runs.
            let locked_copy = write_copy(config, cluster_id, file, from, upto).await?;
            held.previous.push(locked_copy);
            copies.push(Copied {
                original_index: tail.file_base + index,
                tail_position: file.position_of(from),
                copy_index: previous.files.len(),
            });
            previous.files.push(OldFileInfo {
                name: file.name.copy(),
                bytes: BLOCK + (file.end_lsn() - from),
                start_lsn: from,
            });
        }
    }

    if removed || !copies.is_empty() {
        let wal_dir = config.wal_path();
        dir::sync(&wal_dir)
            .await
            .map_err(StorageError::io("cannot sync", &wal_dir))?;
    }

    // Point the extents in the copied ranges to the copies.
    for extent in logs.iter_mut().flat_map(|(_, log)| &mut log.extents) {
        let copied = copies.iter().find(|copied| {
            copied.original_index == extent.file && copied.tail_position <= extent.position
        });
        if let Some(copied) = copied {
            extent.file = copied.copy_index;

            // In the copy, the data starts after one header block.
            extent.position = extent.position - copied.tail_position + BLOCK;
        }
    }
    Ok(())
}

/// Deletes the copies of WAL tails left by a recovery that was interrupted before it sealed their
/// WALs. Returns whether it deleted any.
async fn remove_unsealed(
    config: &StorageConfig,
    checkpoints: &Checkpoints,
) -> Result<bool, StorageError> {
    let wal_dir = config.wal_path();
    let entries = dir::list(&wal_dir)
        .await
        .map_err(StorageError::io("cannot list", &wal_dir))?;
    let mut removed = false;
    for entry in entries {
        let Some(name) = WalName::parse(&entry.name).filter(WalName::is_copy) else {
            continue;
        };
        let wal = WalId::new(name.generation, name.shard);
        if checkpoints.seal_of(&wal).is_some() || name.generation < checkpoints.retired_below {
            continue;
        }
        let path = wal_dir.join(&entry.name);
        dir::remove_file(&path)
            .await
            .map_err(StorageError::io("cannot remove", &path))?;
        removed = true;
    }
    Ok(removed)
}

/// Copies an LSN range of a WAL file to a new file. The copy covers all LSNs up to the end of the
/// original, so that the next file still follows without a gap. On return its data is durable, but
/// its directory entry is not.
async fn write_copy(
    config: &StorageConfig,
    cluster_id: Uuid,
    file: &OldFile,
    from: u64,
    upto: u64,
) -> Result<File, StorageError> {
    let name = file.name.copy();
    let path = config.wal_path().join(name.file_name());
    let failed = |doing| StorageError::io(doing, &path);
    let target = File::open(&path, OpenOptions::CREATE)
        .await
        .map_err(failed("cannot create"))?;
    if !target.try_lock().map_err(failed("cannot lock"))? {
        return Err(StorageError::Locked { path });
    }

    // The copy's header declares all LSNs up to the original's declared end. Its real size comes
    // from the data actually present, because a header may declare an impossibly large file.
    let declared_bytes = BLOCK + (file.end_lsn() - from);
    let file_len = BLOCK + (file.search_end().max(upto) - from);
    target
        .truncate(file_len)
        .await
        .map_err(failed("cannot resize"))?;

    // Copy the data in pieces, and then write the header.
    let mut read_retry = ReadRetry::default();
    let mut at = from;
    while at < upto {
        let len = usize_of(PIECE_BYTES.min(upto - at));
        let read = read_retry.read(&file.file, &file.path, file.position_of(at), len);
        let read = read
            .await
            .map_err(StorageError::io("cannot read", &file.path))?;
        if read.len() < len {
            let what = "WAL file ends before the end of its last batch";
            return Err(StorageError::corrupt(
                &file.path,
                file.position_of(at),
                what,
            ));
        }
        let mut piece = DmaBuf::zeroed(len);
        piece.copy_from_slice(read.split_at(len).0);
        target
            .write(IoClass::Maintenance, BLOCK + (at - from), &piece.freeze())
            .await
            .map_err(failed("cannot write"))?;
        at += len as u64;
    }

    let header = WalFileHeader {
        shard: name.shard,
        seq: name.seq,
        start_lsn: from,
        bytes: declared_bytes,
    };
    let block = header.encode(cluster_id, name.generation).freeze();
    target
        .write(IoClass::Maintenance, 0, &block)
        .await
        .map_err(failed("cannot write"))?;
    target
        .sync(IoClass::Maintenance)
        .await
        .map_err(failed("cannot sync"))?;
    Ok(target)
}
