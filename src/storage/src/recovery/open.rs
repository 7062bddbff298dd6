//! Finds, locks and fsyncs the WAL files of previous generations and orders them by LSN. Modifies
//! nothing.
//!
//! A *generation* is one run of the broker. Each generation has one write-ahead log (WAL) per
//! shard, made of several files. An *LSN* is a byte position in a shard's WAL. A generation is
//! *retired* once a checkpoint says that its files are no longer needed.
//!
//! [`open_wals`] *places* each file in its WAL, which means finding the range of LSNs that it
//! covers. The range comes from the file's header, or else from its first batch.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::path::PathBuf;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{File, IoClass, OpenOptions, dir};
use uuid::Uuid;

use super::dir_lock::{DirLock, lock};
use super::previous::Checkpoints;
use super::scan::OldWal;
use crate::config::{BLOCK, StorageConfig};
use crate::dir_meta::DataDirMeta;
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind, HeaderProblem};
use crate::ids::{Generation, WalId};
use crate::read_retry::ReadRetry;
use crate::wal::file::{WalFileHeader, WalName};
use crate::wal::format::{DecodedHeader, WAL_BATCH_HEADER_BYTES, WalBatchHeader};
use crate::wal::reader::OldFile;

/// Finds, locks and fsyncs the existing WAL files, and only then reads their headers. If `held` is
/// `None`, the files are only read.
///
/// Returns the WALs, and separately the *headerless* files, which hold batches but cannot be
/// placed. A file that cannot be placed and shows no sign of use is only listed in its WAL's
/// `unplaced`.
pub(super) async fn open_wals(
    config: &StorageConfig,
    dir_meta: &DataDirMeta,
    retired_below: Generation,
    held: Option<&mut DirLock>,
) -> Result<(Vec<OldWal>, Vec<HeaderlessFile>), StorageError> {
    let must_sync = held.is_some() && !mutant::is_injected(Mutant::TailServedBeforeSync);
    let found = find_files(config, dir_meta, retired_below, held).await?;

    // Readable data is not necessarily durable, so fsync before reading.
    if must_sync {
        for FoundFile { path, file, .. } in &found {
            let synced = file.sync(IoClass::Maintenance).await;
            synced.map_err(StorageError::io("cannot sync", path))?;
        }
    }

    // Group the files into WALs. They are sorted by name, so each WAL's files are adjacent.
    let mut wals: Vec<OldWal> = Vec::new();
    let mut headerless = Vec::new();
    let mut unplaced = Vec::new();
    for FoundFile { name, path, file } in found {
        let old = match open_old(dir_meta.cluster_id, name, path, file).await? {
            Opened::Placed(old) => old,
            Opened::HeaderlessFile(file) => {
                headerless.push(file);
                continue;
            }
            Opened::Unused(path) => {
                unplaced.push((name, path));
                continue;
            }
        };
        match wals.last_mut() {
            Some(wal) if wal.generation == name.generation && wal.shard == name.shard => {
                wal.files.push(old);
            }
            _ => wals.push(OldWal {
                generation: name.generation,
                shard: name.shard,
                files: vec![old],
                unplaced: Vec::new(),
            }),
        }
    }

    // Each WAL remembers its files without an LSN range, for error messages.
    for (name, path) in unplaced {
        let is_same_wal =
            |wal: &&mut OldWal| wal.generation == name.generation && wal.shard == name.shard;
        if let Some(wal) = wals.iter_mut().find(is_same_wal) {
            wal.unplaced.push(path);
        }
    }

    if dir_meta.has_wal && wals.is_empty() {
        let what = "found no WAL files, although this data directory has written some; check that \
                    the WAL's disk is mounted"
            .to_owned();
        return Err(StorageError::Foreign {
            path: config.wal_path(),
            what,
        });
    }

    for wal in &mut wals {
        wal.files.sort_unstable_by_key(|file| file.start_lsn);
    }
    Ok((wals, headerless))
}

/// An open WAL file whose header has not been read yet.
struct FoundFile {
    name: WalName,
    path: PathBuf,
    file: File,
}

/// Opens the WAL files of all unretired generations, and locks them if `held` is given. The result
/// is sorted by name, and therefore by generation and shard.
async fn find_files(
    config: &StorageConfig,
    dir_meta: &DataDirMeta,
    retired_below: Generation,
    mut held: Option<&mut DirLock>,
) -> Result<Vec<FoundFile>, StorageError> {
    let wal_dir = config.wal_path();
    let mut found = Vec::new();
    let exists = dir::exists(&wal_dir).await;
    if !exists.map_err(StorageError::io("cannot check the existence of", &wal_dir))? {
        return Ok(found);
    }
    let entries = dir::list(&wal_dir).await;
    let entries = entries.map_err(StorageError::io("cannot list", &wal_dir))?;

    for entry in entries {
        let Some(name) = WalName::parse(&entry.name) else {
            continue;
        };
        if name.generation < retired_below || name.generation > dir_meta.generation {
            continue;
        }

        let path = wal_dir.join(&entry.name);
        let options = OpenOptions {
            create_new: false,
            write: held.is_some(),
        };
        let file = File::open(&path, options)
            .await
            .map_err(StorageError::io("cannot open", &path))?;
        if let Some(held) = &mut held {
            lock(&file, &path, config.lock_wait_ms).await?;
            held.previous.push(file.clone());
        }
        found.push(FoundFile { name, path, file });
    }
    Ok(found)
}

/// A WAL file that was in use but whose header and first batch are both unreadable.
pub(super) struct HeaderlessFile {
    name: WalName,
    path: PathBuf,
    /// The file's end LSN, derived from its first readable batch.
    end_lsn: u64,
}

/// The result of determining a WAL file's LSN range.
enum Opened {
    /// The range is known.
    Placed(OldFile),
    /// The file holds batches, but its start is unreadable.
    HeaderlessFile(HeaderlessFile),
    /// The file has no valid header and no sign of use, as after a crash during its creation.
    Unused(PathBuf),
}

/// Fails startup if a file that cannot be placed may hold the end of its WAL.
///
/// That is the case if the file reaches beyond the start of replay, and the WAL has no *seal* (an
/// end LSN that a later generation recorded). The scan would stop before the file and drop
/// acknowledged records, and no later batch might reveal the loss. With a seal, the scan knows
/// where the WAL ends, and reports the missing part as ordinary corruption.
pub(super) fn reject_headerless(
    headerless: &[HeaderlessFile],
    checkpoints: &Checkpoints,
) -> Result<(), StorageError> {
    for file in headerless {
        let key = WalId::new(file.name.generation, file.name.shard);
        let known = checkpoints.known.get(&key).copied().unwrap_or_default();
        if checkpoints.seal_of(&key).is_none() && file.end_lsn > known.from_lsn {
            let what =
                "the WAL file contains batches, but its header and first batch are unreadable";
            return Err(StorageError::corrupt(&file.path, 0, what));
        }
    }
    Ok(())
}

/// Opens a WAL file, taking its LSN range from the header or else from its first batch. If both are
/// invalid, the file either was being created at the crash or is corrupt. For a corrupt file, the
/// scan later finds a hole in the LSN sequence.
async fn open_old(
    cluster_id: Uuid,
    name: WalName,
    path: PathBuf,
    file: File,
) -> Result<Opened, StorageError> {
    let mut read_retry = ReadRetry::default();
    let block = read_retry.read(&file, &path, 0, tailwater_shards::BLOCK_BYTES);
    let block = block.await;
    let is_header_readable = block.is_ok();
    let header = match FileHeader::decode(FileKind::Wal, &path, &block.unwrap_or_default()) {
        Ok(header) => header,
        Err(HeaderProblem::Unsupported(error)) => return Err(error),
        Err(HeaderProblem::Invalid(what)) => {
            return place_by_first_batch(name, path, file, what, is_header_readable).await;
        }
    };

    if header.cluster_id != cluster_id || header.generation != name.generation {
        let what = "WAL file belongs to another data directory or generation".to_owned();
        return Err(StorageError::Foreign { path, what });
    }

    // Accept the header's fields only if they match the file's name and are plausible.
    let wal_header = WalFileHeader::decode(&header.body);
    let wal_header = wal_header.filter(|wal_header| {
        let end_fits = wal_header.start_lsn.checked_add(wal_header.bytes).is_some();
        wal_header.shard == name.shard
            && wal_header.seq == name.seq
            && wal_header.bytes > BLOCK
            && end_fits
    });
    let Some(wal_header) = wal_header else {
        return Ok(Opened::Unused(path));
    };

    let size = file.size().await;
    let size = size.map_err(StorageError::io("cannot get the size of", &path))?;
    let old = OldFile::new(
        name,
        path,
        wal_header.start_lsn,
        wal_header.bytes,
        size,
        file,
    );
    Ok(Opened::Placed(old))
}

/// Derives the LSN range of a file with an invalid header from its first batch. If the file was
/// being recycled, that batch is stale and the file lies below the replay range.
///
/// `what` describes the header's problem, and `is_header_readable` tells whether its block could be
/// read at all.
async fn place_by_first_batch(
    name: WalName,
    path: PathBuf,
    file: File,
    what: &'static str,
    is_header_readable: bool,
) -> Result<Opened, StorageError> {
    let size = file.size().await;
    let size = size.map_err(StorageError::io("cannot get the size of", &path))?;
    let bytes = size / BLOCK * BLOCK;

    let len = tailwater_shards::BLOCK_BYTES;
    let mut read_retry = ReadRetry::default();
    let block = read_retry.read(&file, &path, BLOCK, len).await;
    let are_both_blocks_readable = is_header_readable && block.is_ok();
    let Some(DecodedHeader { header: first, .. }) =
        WalBatchHeader::decode(&block.unwrap_or_default())
    else {
        // The first batch is invalid too. If both blocks could be read, the file counts as never
        // used. After an I/O error it may have been in use, so search the rest of it for a batch.
        // Skip the search for a copy that an earlier recovery made of a WAL's end: such a copy is
        // used only if its WAL has a recorded end LSN, which reveals any loss.
        let has_room_for_batches = bytes > BLOCK;
        if are_both_blocks_readable || name.is_copy() || !has_room_for_batches {
            return Ok(Opened::Unused(path));
        }

        // The start LSN is unknown. With 0 in its place, the reader's LSNs are plain distances from
        // the first batch.
        return Ok(find_wal_batch(OldFile::new(name, path, 0, bytes, bytes, file)).await);
    };

    let is_same_wal = first.generation == name.generation && first.shard == name.shard;
    if !is_same_wal || first.lsn.checked_add(bytes).is_none() {
        return Ok(Opened::Unused(path));
    }
    let mut old = OldFile::new(name, path, first.lsn, bytes, bytes, file);
    old.header_corruption = Some(what);
    Ok(Opened::Placed(old))
}

/// Searches a WAL file for any valid batch header. A file torn during creation has none. This is
/// not called for a file torn during recycling, which still has a valid first batch from its
/// previous use.
async fn find_wal_batch(mut old: OldFile) -> Opened {
    let mut at = 0;
    while at < old.search_end() {
        let block = old.at(BLOCK + at, WAL_BATCH_HEADER_BYTES).await;
        if let Some(DecodedHeader { header, .. }) =
            block.and_then(|block| WalBatchHeader::decode(&block))
            && header.generation == old.name.generation
            && header.shard == old.name.shard
            && let Some(start_lsn) = header.lsn.checked_sub(at)
        {
            return Opened::HeaderlessFile(HeaderlessFile {
                end_lsn: start_lsn.saturating_add(old.bytes - BLOCK),
                name: old.name,
                path: old.path,
            });
        }
        at += BLOCK;
    }
    Opened::Unused(old.path)
}
