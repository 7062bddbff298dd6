//! Replays the staging buffers of a killed process into its WAL files.
//!
//! A *staging buffer*, or *ring*, is a memory-mapped file to which a shard copies each batch of its
//! write-ahead log (WAL) before the disk write completes. Records with acks=1 are acknowledged from
//! there, so after a kill the ring may hold their only copy. An *LSN* is a byte position in a
//! shard's WAL. A *generation* is one run of the broker. Recovery calls [`replay_staging_rings`]
//! before it scans the WALs.
//!
//! Each staged WAL batch is written to the file position of its LSN, unless the file already has
//! it, and then fsynced. The WAL then looks as if the writes had completed before the kill, and
//! recovery continues normally. Replay is idempotent and may be interrupted, because the rings are
//! kept until the next generation starts.
//!
//! Invariants:
//!
//! - A block that is already on disk, including everything acknowledged as durable, is never
//!   rewritten. The ring may have only the first entries of a batch that grew there, after a power
//!   loss or because the rest was overwritten. Such a copy never replaces the batch in the WAL.
//! - A batch is replayed only if its predecessor is present. A data directory that is older than
//!   its ring, such as a restored backup, therefore receives nothing.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::path::Path;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, DmaBuf, IoClass, staging};

use super::scan::OldWal;
use crate::dir_meta::DataDirMeta;
use crate::error::StorageError;
use crate::wal::format::{EntryHeader, WAL_BATCH_HEADER_BYTES};
use crate::wal::reader::OldFile;
use crate::wal::staging::{Staged, StagingLocation, decrypt_ring, staged_batches};

/// Maximum size of a staging buffer. A larger file was not written by the broker.
const RING_BYTES_MAX: u64 = 64 << 20;

/// A staged block, and the WAL file position at which it belongs.
struct Block<'a> {
    position: u64,
    bytes: &'a [u8],
}

/// Writes the staged WAL batches that are missing from the WAL files. Returns the number of bytes
/// written.
pub(super) async fn replay_staging_rings(
    dir_meta: &DataDirMeta,
    wals: &mut [OldWal],
) -> Result<u64, StorageError> {
    let Some(location) = &dir_meta.staging else {
        return Ok(0);
    };

    // Only the last generation can have staged batches.
    let mut bytes = 0;
    for wal in wals
        .iter_mut()
        .filter(|wal| wal.generation == dir_meta.generation)
    {
        let ring = location.path(wal.shard);
        let staged = read_staged(location, wal).await?;
        let staged = retain_chained(wal, staged).await;
        for file in &mut wal.files {
            bytes += replay_into_file(file, &staged, &ring).await?;
        }
    }
    Ok(bytes)
}

/// Reads the valid batches in the staging buffer of a WAL's shard.
async fn read_staged(
    location: &StagingLocation,
    wal: &OldWal,
) -> Result<Vec<Staged>, StorageError> {
    if mutant::is_injected(Mutant::StagingNotReplayed) {
        return Ok(Vec::new());
    }
    let path = location.path(wal.shard);
    match staging::read(&path, RING_BYTES_MAX).await {
        Ok(ring) => Ok(staged_batches(
            &decrypt_ring(&path, ring),
            location.id,
            wal.id(),
        )),
        // A missing ring file is normal: the machine has rebooted since the ring was created, or
        // the process shut down cleanly.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(StorageError::io("cannot read", &path)(error)),
    }
}

/// Keeps only the staged batches that continue the WAL: the preceding batch must be in the WAL, be
/// another kept batch, or have been in a file that is already freed.
async fn retain_chained(wal: &mut OldWal, staged: Vec<Staged>) -> Vec<Staged> {
    let mut taken: Vec<Staged> = Vec::new();
    for wal_batch in staged {
        if has_other_version(wal, &wal_batch).await {
            continue;
        }

        let prev_lsn = wal_batch.header.prev_lsn;
        let prev_crc = wal_batch.header.prev_crc;

        // A batch's header names its predecessor by LSN and checksum. A WAL's first batch names
        // itself.
        let is_first = prev_lsn == wal_batch.header.lsn;
        let is_next = taken
            .last()
            .is_some_and(|before| before.header.lsn == prev_lsn && before.crc == prev_crc);
        if is_first || is_next || is_batch_present(wal, prev_lsn, prev_crc).await {
            taken.push(wal_batch);
        }
    }
    taken
}

/// Returns whether the WAL has the batch with other entries. The staged copy is then incomplete,
/// because a batch is written only after its last entry is staged.
async fn has_other_version(wal: &mut OldWal, staged: &Staged) -> bool {
    if mutant::is_injected(Mutant::StagedPrefixReplacesBatch) {
        return false;
    }

    let lsn = staged.header.lsn;
    let Some(file) = wal.files.iter_mut().find(|file| file.covers(lsn)) else {
        return false;
    };
    if let Some(on_disk) = file.header_at(lsn).await {
        return on_disk.crc != staged.crc;
    }

    // The header may be corrupt, in which case the scan can still recover the entries. The first
    // entry also tells the versions apart, because its body follows the last entry header.
    let Some(block) = file.at(file.position_of(lsn), BLOCK_BYTES).await else {
        return false;
    };
    let first_entry = |bytes: &[u8]| EntryHeader::decode(bytes.get(WAL_BATCH_HEADER_BYTES..)?);
    let Some((on_disk, copy)) = first_entry(&block).zip(first_entry(&staged.bytes)) else {
        return false;
    };
    let moved_copy = EntryHeader {
        body_offset: on_disk.body_offset,
        ..copy
    };
    on_disk != copy && on_disk == moved_copy
}

/// Returns whether the batch is or was in the WAL. A corrupt batch is treated as present, so that
/// its successors are not lost with it.
async fn is_batch_present(wal: &mut OldWal, lsn: u64, crc: u32) -> bool {
    // No file covers the LSN any more, so the batch was in a file that has been freed.
    let Some(file) = wal.files.iter_mut().find(|file| file.covers(lsn)) else {
        return true;
    };
    match file.header_at(lsn).await {
        Some(decoded) => decoded.crc == crc,
        None => !file.is_unused(lsn).await,
    }
}

/// Writes the staged blocks that `file` is missing. Batches that no file covers are skipped: their
/// data was durable elsewhere before their file was freed.
async fn replay_into_file(
    file: &mut OldFile,
    staged: &[Staged],
    ring: &Path,
) -> Result<u64, StorageError> {
    // Compare each staged block with the file.
    let mut missing = Vec::new();
    for batch in staged {
        if !file.covers(batch.header.lsn) || batch.header.end_lsn() > file.end_lsn() {
            continue;
        }
        let mut position = file.position_of(batch.header.lsn);
        for bytes in batch.bytes.chunks(BLOCK_BYTES) {
            let on_disk = file.at(position, BLOCK_BYTES).await;
            if on_disk.is_none_or(|on_disk| *on_disk != *bytes) {
                missing.push(Block { position, bytes });
            }
            position += BLOCK_BYTES as u64;
        }
    }
    if missing.is_empty() {
        return Ok(0);
    }

    // Write each run of consecutive blocks at once, and then fsync them all.
    let follows =
        |block: &Block<'_>, next: &Block<'_>| block.position + BLOCK_BYTES as u64 == next.position;
    for together in missing.chunk_by(follows) {
        write(file, together).await.inspect_err(|_| {
            tracing::error!(
                ring = %ring.display(),
                "failed to replay the staging buffer, which holds the only copy of the latest \
                 acks=1 records; deleting it lets the broker start but loses them"
            );
        })?;
    }
    let synced = file.file.sync(IoClass::Maintenance).await;
    synced.map_err(StorageError::io("cannot sync", &file.path))?;
    Ok((missing.len() * BLOCK_BYTES) as u64)
}

/// Writes consecutive blocks.
async fn write(file: &mut OldFile, blocks: &[Block<'_>]) -> Result<(), StorageError> {
    let Some(first) = blocks.first() else {
        return Ok(());
    };
    let mut buf = DmaBuf::zeroed(blocks.len() * BLOCK_BYTES);
    for (to, block) in buf.chunks_mut(BLOCK_BYTES).zip(blocks) {
        to.copy_from_slice(block.bytes);
    }
    let written = file.write(first.position, &buf.freeze()).await;
    written.map_err(StorageError::io("cannot write", &file.path))
}
