//! Reads and writes *seals*: the records that fix where the write-ahead logs (WALs) of previous
//! generations end. A *generation* is one run of the broker. An *LSN* is a byte position in a
//! shard's WAL.
//!
//! Without a seal, two recoveries could disagree. Suppose that recovery cannot read a WAL's last
//! batch, ends a log at offset 160, and assigns 160 to a new record. If that batch is readable at
//! the next startup, the old record at 160 would return. The seal says that the WAL ends before the
//! batch.
//!
//! Recovery calls [`read_seals`] before it scans any WAL, and [`seal_previous_wals`] before any
//! request is served. The seals form the first WAL batch of the new generation on shard 0, in a
//! small file of their own.
#![deny(clippy::indexing_slicing)]

use crate::wal::reader::OldFile;
use tailwater_codec::disk::U62_END;
use tailwater_shards::{File, IoClass, WriteDemand};

use super::dir_lock::DirLock;
use super::previous::{Checkpoints, add_seal};
use super::rewrite_tail;
use super::scan::OldWal;
use crate::checkpoint::format::Seal;
use crate::config::{BLOCK, StorageConfig};
use crate::dir_meta::DataDirMeta;
use crate::error::StorageError;
use crate::ids::{Generation, TopicPartition, WalId};
use crate::wal::StreamStart;
use crate::wal::batch::{BatchChain, BatchLayout, build_header_only_batch};
use crate::wal::file::{Fill, WalFile, WalName};
use crate::wal::format::{BatchLink, EntryHeader, EntryKind, entry_headers};

/// Encodes a seal as WAL entries without bodies: one for the end LSN, and one for each cancelled
/// entry. The shard is stored as the partition, the generation as the base offset, and the LSN as
/// the end offset.
fn entries_of(seal: &Seal) -> impl Iterator<Item = EntryHeader> {
    let partition = i32::from(seal.shard);
    let tp = TopicPartition::new(uuid::Uuid::nil(), partition);
    let generation = i64::try_from(seal.generation.0).expect("generation fits in i64");
    let entry = move |kind, lsn: u64| {
        let lsn = i64::try_from(lsn).expect("LSN fits in i64");
        EntryHeader::plain(kind, tp, generation, lsn)
    };

    let cancels = seal.cancelled.iter();
    let cancels = cancels.map(move |lsn| entry(EntryKind::Cancel, *lsn));
    std::iter::once(entry(EntryKind::Seal, seal.end_lsn)).chain(cancels)
}

/// Decodes a seal from its WAL entry. Returns `None` if a field is out of range.
fn seal_of(entry: &EntryHeader) -> Option<Seal> {
    let to_u62 = |number: i64| {
        u64::try_from(number)
            .ok()
            .filter(|number| *number < U62_END)
    };
    Some(Seal {
        generation: Generation(to_u62(entry.base)?),
        shard: u16::try_from(entry.tp.partition).ok()?,
        end_lsn: to_u62(entry.end).filter(|end| end.is_multiple_of(BLOCK))?,
        cancelled: Vec::new(),
    })
}

/// Reads the seals, which record where earlier WALs end, from the first WAL batch of every
/// generation (broker run) on shard 0. Runs before any WAL is replayed.
///
/// If a generation's first batch is incomplete and it wrote nothing else, it served no requests. If
/// it did write more data, its seals have been lost, the ends of earlier WALs are unknown, and
/// recovery fails.
pub(super) async fn read_seals(
    wals: &mut [OldWal],
    checkpoints: &mut Checkpoints,
) -> Result<(), StorageError> {
    // Go from newest to oldest. An earlier recovery may have copied the end of a WAL to a new file.
    // That copy counts only if the WAL is sealed, and its seal is in a newer generation.
    for index in (0..wals.len()).rev() {
        let Some(wal) = wals.get_mut(index) else {
            continue;
        };
        let generation = wal.generation;
        let is_sealed = checkpoints
            .seal_of(&WalId::new(generation, wal.shard))
            .is_some();
        rewrite_tail::select_copies(wal, is_sealed);

        // Only shard 0's WAL holds seals.
        if wal.shard != 0 {
            continue;
        }

        let mut path = None;
        if let Some(file) = wal.files.iter_mut().find(|file| file.start_lsn == 0) {
            path = Some(file.path.clone());
            if let Some(seals) = seals_in_first_batch(file).await {
                for seal in seals {
                    add_seal(&mut checkpoints.seals, seal);
                }
                continue;
            }
        }

        // The seals are unreadable. That matters only if an earlier WAL has no seal from elsewhere,
        // and this generation relied on its seals.
        let has_unsealed_wal = wals
            .iter()
            .any(|wal| wal.generation < generation && !checkpoints.seals.contains_key(&wal.id()));
        if has_unsealed_wal && has_served(wals, checkpoints, generation).await {
            let path = path.unwrap_or_else(|| format!("WAL of generation {generation}").into());
            return Err(StorageError::corrupt(
                path,
                BLOCK,
                "the batch that records where earlier runs' WALs end is corrupt",
            ));
        }
    }
    Ok(())
}

/// Returns the seals in the batch at LSN 0 of `file`, or `None` if any of its headers is invalid.
async fn seals_in_first_batch(file: &mut OldFile) -> Option<Vec<Seal>> {
    let header = file.header_at(0).await?.header;
    let wal_batch = file.wal_batch(&header).await?;

    let mut seals = Vec::<Seal>::new();
    for entry in entry_headers(&header, &wal_batch) {
        let entry = entry?;
        match (entry.kind, seals.last_mut()) {
            (EntryKind::Seal, _) => seals.extend(seal_of(&entry)),
            (EntryKind::Cancel, Some(seal)) => seal.cancelled.extend(u64::try_from(entry.end)),
            _ => {}
        }
    }
    Some(seals)
}

/// Returns whether this broker run wrote any checkpoint or WAL batch after its first batch, which
/// holds the seals, was durable.
async fn has_served(
    wals: &mut [OldWal],
    checkpoints: &Checkpoints,
    generation: Generation,
) -> bool {
    if checkpoints
        .known
        .keys()
        .any(|wal| wal.generation == generation)
    {
        return true;
    }

    for wal in wals.iter_mut().filter(|wal| wal.generation == generation) {
        for file in &mut wal.files {
            let first = file.start_lsn;

            // Any batch counts, except the one with the seals at LSN 0 of shard 0.
            if (wal.shard != 0 || first > 0) && file.header_at(first).await.is_some() {
                return true;
            }
        }
    }
    false
}

/// Durably writes the seal records that end the previous runs' WALs, and returns the position at
/// which shard 0's WAL continues.
pub(super) async fn seal_previous_wals(
    config: &StorageConfig,
    dir_meta: &DataDirMeta,
    seals: &[Seal],
    held: &mut DirLock,
) -> Result<StreamStart, StorageError> {
    // With no earlier WAL there is nothing to write, and the new WAL starts with its file number 1.
    if seals.is_empty() {
        return Ok(StreamStart {
            next_seq: 1,
            ..StreamStart::default()
        });
    }

    // Create a file that is just large enough for the one batch.
    let mut plan = BatchLayout::from_headers(seals.iter().flat_map(entries_of).collect());
    let name = WalName {
        generation: dir_meta.generation,
        shard: 0,
        seq: 1,
    };
    let bytes = BLOCK + plan.length as u64;
    let file = WalFile::create(
        &config.wal_path(),
        name,
        dir_meta.cluster_id,
        bytes,
        Fill::Whole(&|_| WriteDemand::URGENT),
        0,
    )
    .await?;

    // Write the seals as the WAL's first batch, at LSN 0. It has no predecessor, so it links to
    // itself, and nothing of this generation is durable yet.
    let chain = BatchChain {
        generation: dir_meta.generation,
        shard: 0,
        lsn: 0,
        prev_lsn: 0,
        prev_crc: 0,
        durable_lsn: 0,
        confirmed_lsn: 0,
        checkpoint: 0,
    };
    let built = build_header_only_batch(&mut plan, chain);
    let handle: File = file.handle();
    handle
        .write_durable(IoClass::Wal, BLOCK, &built.buf)
        .await
        .map_err(StorageError::io(
            "cannot write the WAL seals to",
            &file.path,
        ))?;

    // Keep the file locked. The regular WAL continues after the batch, in file number 2.
    held.previous.push(handle);
    let end = plan.length as u64;
    Ok(StreamStart {
        next_seq: 2,
        next_lsn: end,
        before: Some(BatchLink {
            lsn: 0,
            crc: built.header_crc,
        }),
        durable_lsn: end,
    })
}
