//! Checks the large appends that were in flight when the broker stopped, and makes the complete
//! ones durable.
//!
//! A *round* is written to its segment file at the same time as its
//! [unconfirmed entry](crate::wal::unconfirmed) is written to the write-ahead log (WAL). If nothing
//! confirms the entry, [`check`] reads the round and compares it with the entry's checksum.
//!
//! - A *torn* round was not acknowledged as durable. Its log ends before it, and the WAL's seal
//!   cancels its entry, so that later recoveries agree.
//! - A complete round may have been acknowledged, so it is kept. But its fsync may also have
//!   failed, which [no later fsync repairs](super::rewrite_tail). So [`rewrite`] writes it again
//!   before the seal confirms it.
//!
//! A power loss during that write can destroy the round. It is therefore first copied to a file
//! beside its segment, in which [`check`] looks too. Each recovery makes a new copy, because an
//! earlier one may be the only durable data.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tailwater_record::crc32c;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{DmaBuf, File, IoClass, OpenOptions, SharedBuf, dir};

use super::replay::{Partition, Replay, UnconfirmedRound};
use super::torn::TornEntries;
use crate::bypass::WRITE_BYTES_MAX;
use crate::checkpoint::format::Seal;
use crate::config::StorageConfig;
use crate::error::StorageError;
use crate::ids::{Generation, TopicPartition};
use crate::read_retry::ReadRetry;
use crate::segment::writer::{lock, truncate_to_durable_len, write_small};
use crate::segment::{ROUND_COPY_SUFFIX, log_path};
use crate::wal::file::usize_of;

/// The number of logs that are checked or rewritten at the same time.
const CONCURRENT_LOGS_MAX: usize = 8;

/// The files in which a round counts as complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundFiles {
    /// Only its segment, for a caller that reads the segments without calling [`rewrite`].
    Segment,
    /// Also the copies that interrupted recoveries have made.
    SegmentOrCopy,
}

/// The results of checking one log's unconfirmed rounds.
pub(super) struct CheckedLog {
    tp: TopicPartition,
    /// The leading rounds, whose records are on disk. They are in one segment.
    complete: Vec<UnconfirmedRound>,
    /// The first torn round, and those after it.
    torn: Vec<UnconfirmedRound>,
}

/// Checks the unconfirmed rounds of all logs, and adds the complete ones to their logs. Modifies no
/// file.
pub(super) async fn check(
    config: &StorageConfig,
    replay: &mut Replay,
    files: RoundFiles,
) -> Result<Vec<CheckedLog>, StorageError> {
    let logs = replay.partitions.iter_mut().filter_map(|(tp, partition)| {
        let rounds = partition.add_proven_rounds();
        (!rounds.is_empty()).then(|| check_log(config, *tp, partition, rounds, files))
    });
    let checks = stream::iter(logs).buffered(CONCURRENT_LOGS_MAX);
    checks.try_collect().await
}

async fn check_log(
    config: &StorageConfig,
    tp: TopicPartition,
    partition: &mut Partition,
    rounds: Vec<UnconfirmedRound>,
    files: RoundFiles,
) -> Result<CheckedLog, StorageError> {
    let mut checked = CheckedLog {
        tp,
        complete: Vec::new(),
        torn: Vec::new(),
    };
    for round in rounds {
        if !checked.torn.is_empty() {
            checked.torn.push(round);
            continue;
        }

        let path = log_path(&config.data_dir, tp, round.segment);
        let found = match files {
            RoundFiles::Segment => read_blocks(&path, round.bytes.start, &round).await,
            RoundFiles::SegmentOrCopy => find_blocks(&path, &round).await,
        };
        match found {
            Ok(Some(_)) => {
                partition.add_round(&round);
                checked.complete.push(round);
            }
            Ok(None) => checked.torn.push(round),
            // The file was durable before the entry was written, so no crash explains its absence.
            // Keep the round, so that the loss is reported like that of any other segment.
            Err(error) if error.is_not_found() => partition.add_round(&round),
            Err(error) => return Err(error),
        }
    }
    Ok(checked)
}

/// Returns a round's blocks, from the segment file at `path` or from a copy. Returns `None` if it
/// is torn.
async fn find_blocks(path: &Path, round: &UnconfirmedRound) -> Result<Option<Bytes>, StorageError> {
    if let Some(blocks) = read_blocks(path, round.bytes.start, round).await? {
        return Ok(Some(blocks));
    }
    for copy in list_copies(path).await? {
        if let Some(blocks) = read_blocks(&copy, 0, round).await? {
            return Ok(Some(blocks));
        }
    }
    Ok(None)
}

/// Returns the blocks at `position` of a file, if they are those of the round. Unreadable blocks
/// count as torn, as they do at the end of a WAL.
async fn read_blocks(
    path: &Path,
    position: u64,
    round: &UnconfirmedRound,
) -> Result<Option<Bytes>, StorageError> {
    // The length comes from the disk, so check it before allocating that much.
    let len = usize_of(round.bytes.end - round.bytes.start);
    if len > WRITE_BYTES_MAX {
        return Ok(None);
    }

    let file = File::open(path, OpenOptions::READ).await;
    let file = file.map_err(StorageError::io("cannot open", path))?;
    let read = ReadRetry::default().read(&file, path, position, len).await;
    file.close().await;

    let is_complete = |blocks: &Bytes| {
        let matches = mutant::mutate(
            Mutant::StaleRoundAccepted,
            crc32c(blocks) == round.write.crc,
            |matches| matches || blocks.chunks(512).all(|sector| sector != [0; 512]),
        );
        blocks.len() == len && (matches || mutant::is_injected(Mutant::UnconfirmedRoundTrusted))
    };
    Ok(read.ok().filter(is_complete))
}

/// Returns the copies of rounds in the directory of the segment file at `path`.
async fn list_copies(path: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let directory = directory_of(path);
    let entries = dir::list(directory).await;
    let entries = entries.map_err(StorageError::io("cannot list", directory))?;
    let copies = entries
        .iter()
        .filter(|entry| entry.name.ends_with(ROUND_COPY_SUFFIX));
    Ok(copies.map(|entry| directory.join(&entry.name)).collect())
}

fn directory_of(path: &Path) -> &Path {
    path.parent().expect("file is in a partition directory")
}

/// Adds the entries of the torn rounds to the seals of their WALs. Returns their number.
pub(super) fn cancel_torn(checked: &[CheckedLog], seals: &mut [Seal]) -> usize {
    let torn = checked.iter().flat_map(|log| &log.torn);
    for round in torn.clone() {
        let seal = seals.iter_mut().find(|seal| seal.wal() == round.wal);
        let seal = seal.expect("every scanned WAL gets a seal");
        seal.cancelled.push(round.location.lsn);
    }
    torn.count()
}

/// Adds the records of the torn rounds to `entries`.
pub(super) fn list_torn(checked: &[CheckedLog], entries: &mut TornEntries) {
    for log in checked {
        if let Some(last) = log.torn.last() {
            entries.add_records(log.tp, last.end_offset());
        }
    }
}

/// Makes the complete rounds durable. `generation` is the new broker run.
pub(super) async fn rewrite(
    config: &StorageConfig,
    generation: Generation,
    checked: &[CheckedLog],
) -> Result<(), StorageError> {
    if mutant::is_injected(Mutant::RoundNotRewritten) {
        return Ok(());
    }
    stream::iter(checked.iter().map(Ok))
        .try_for_each_concurrent(CONCURRENT_LOGS_MAX, |log| {
            rewrite_log(config, generation, log)
        })
        .await
}

async fn rewrite_log(
    config: &StorageConfig,
    generation: Generation,
    log: &CheckedLog,
) -> Result<(), StorageError> {
    let Some(first) = log.complete.first() else {
        return Ok(());
    };
    let path = log_path(&config.data_dir, log.tp, first.segment);
    let file = File::open(&path, OpenOptions::WRITE).await;
    let file = file.map_err(StorageError::io("cannot open", &path))?;
    lock(config, &file, &path).await?;

    // Make a durable copy of each round.
    let mut writes = Vec::new();
    for round in &log.complete {
        let position = round.bytes.start;
        let blocks = load(&path, round).await?;
        if !mutant::is_injected(Mutant::RoundRewrittenWithoutCopy) {
            let name = format!("{}-{position}{ROUND_COPY_SUFFIX}", generation.0);
            let copy = path.with_file_name(name);
            if let Err(error) = write_small(&copy, &blocks, IoClass::Maintenance).await {
                drop(dir::remove_file(&copy).await);
                return Err(StorageError::io("cannot write", &copy)(error));
            }
        }
        writes.push((position, blocks));
    }
    sync_directory_of(&path).await?;

    // Write them to the segment again. The file's length may not be durable either, so cut it first.
    truncate_to_durable_len(&file, &path, first.bytes.start).await?;
    for (position, blocks) in writes {
        let written = file.write(IoClass::Maintenance, position, &blocks).await;
        written.map_err(StorageError::io("cannot write", &path))?;
    }
    let synced = file.sync(IoClass::Maintenance).await;
    synced.map_err(StorageError::unsynced(&path))?;
    file.close().await;

    // No copy is needed any more, neither this recovery's nor an interrupted one's.
    for copy in list_copies(&path).await? {
        let removed = dir::remove_file(&copy).await;
        removed.map_err(StorageError::io("cannot remove", &copy))?;
    }
    sync_directory_of(&path).await
}

/// Reads a round that was found to be complete into a buffer that can be written.
async fn load(path: &Path, round: &UnconfirmedRound) -> Result<SharedBuf, StorageError> {
    let Some(blocks) = find_blocks(path, round).await? else {
        let changed = std::io::Error::new(ErrorKind::InvalidData, "the contents have changed");
        return Err(StorageError::io("cannot read again", path)(changed));
    };
    Ok(DmaBuf::gathered(blocks.len(), 0, [&blocks[..]]).freeze())
}

async fn sync_directory_of(path: &Path) -> Result<(), StorageError> {
    let directory = directory_of(path);
    let synced = dir::sync(directory).await;
    synced.map_err(StorageError::unsynced(directory))
}
