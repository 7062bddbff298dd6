//! Decides whether a checkpoint (the stored state of a shard's logs) that recovery cannot read was
//! torn by the crash, or was damaged later. Recovery calls [`classify`] after it has scanned all
//! write-ahead logs (WALs).
//!
//! Each *generation* (run of the broker) and shard has its own WAL and its own numbered
//! checkpoints. The header of every *WAL batch* (write to the WAL) *references* the last checkpoint
//! that was durable when the batch was built. Suppose that checkpoint 6 is valid and 7 is not:
//!
//! - If no WAL batch references 7, its write was torn. Recovery uses 6 and the WAL, and loses
//!   nothing.
//! - If a WAL batch references 7, it was durable and is now corrupt. Recovery reports that, and
//!   uses 6 and the WAL.
//! - If WAL files that 6 needs are gone, 7 was durable and has allowed that: they were *freed*, or
//!   their whole generation was *retired*. Startup fails, because the contents of 7, including the
//!   set of topics, cannot be reconstructed.
#![deny(clippy::indexing_slicing)]

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::RecoveryReport;
use super::classification::Classification;
use super::previous::Checkpoints;
use super::replay::{FileLocation, Replay};
use super::scan::OldWal;
use crate::checkpoint::writer::{directory, file_name, slot};
use crate::error::{Corrupt, StorageError};
use crate::ids::{Generation, WalId};

const CORRUPT_CHECKPOINT: &str = "a previously durable checkpoint is corrupt";

/// The location of a checkpoint that was durable and is now invalid.
struct CorruptCheckpoint {
    generation: Generation,
    file: PathBuf,
    position: u64,
}

/// Classifies each invalid checkpoint as torn or corrupt. Called after all WALs have been scanned.
pub(super) fn classify(
    data_dir: &Path,
    wals: &[OldWal],
    checkpoints: &Checkpoints,
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Result<(), StorageError> {
    // A checkpoint is corrupt if a WAL batch references a later one than could be read.
    let last_valid = |wal_id: &WalId| {
        checkpoints
            .last_valid
            .get(wal_id)
            .copied()
            .unwrap_or_default()
    };
    let last_referenced = |wal_id: &WalId| {
        checkpoints
            .last_referenced
            .get(wal_id)
            .copied()
            .unwrap_or_default()
    };
    let is_corrupt = |wal_id: &WalId| last_referenced(wal_id) > last_valid(wal_id);
    let wals_with_invalid: BTreeSet<WalId> = checkpoints
        .invalid_checkpoints
        .iter()
        .map(|invalid| invalid.wal_id())
        .collect();
    let has_checkpoint_file = |wal_id: &WalId| {
        wals_with_invalid.contains(wal_id) || checkpoints.last_valid.contains_key(wal_id)
    };

    // Handle checkpoints that exist and are known to be corrupt before those that are missing or
    // may only be torn. Within each group handle the newest first, because it may have allowed the
    // older ones to be deleted, and is then the one to report.
    let mut candidates = wals_with_invalid.clone();
    candidates.extend(checkpoints.last_referenced.keys().copied());
    let mut candidates: Vec<WalId> = candidates.into_iter().collect();
    candidates.sort_by_key(|wal_id| {
        Reverse((is_corrupt(wal_id) && has_checkpoint_file(wal_id), *wal_id))
    });

    let mut newest_corrupt: Option<CorruptCheckpoint> = None;
    for wal_id in candidates {
        let generation = wal_id.generation;
        if generation < checkpoints.retired_below {
            continue;
        }
        if !is_corrupt(&wal_id) && !wals_with_invalid.contains(&wal_id) {
            continue;
        }

        let FileLocation { file, position } =
            checkpoint_location(data_dir, checkpoints, wal_id, last_referenced(&wal_id));

        // The invalid checkpoint is indispensable if files that the last valid one needs are gone.
        let is_needed = is_own_wal_file_missing(wals, checkpoints, wal_id)
            || is_previous_wal_missing(wals, checkpoints, wal_id);
        match Classification::for_checkpoint(is_corrupt(&wal_id), is_needed) {
            Classification::Torn => {}
            Classification::Fatal => {
                // If the file is gone, blame the corrupt checkpoint of a later generation, which
                // may have allowed its deletion.
                if let Some(newer) = newest_corrupt
                    && !has_checkpoint_file(&wal_id)
                    && newer.generation > generation
                {
                    return Err(StorageError::corrupt(
                        newer.file,
                        newer.position,
                        CORRUPT_CHECKPOINT,
                    ));
                }
                return Err(StorageError::corrupt(file, position, CORRUPT_CHECKPOINT));
            }
            Classification::Corrupt => {
                newest_corrupt.get_or_insert(CorruptCheckpoint {
                    generation,
                    file: file.clone(),
                    position,
                });
                report.corruption.push(Corrupt {
                    file,
                    position,
                    what: format!(
                        "{CORRUPT_CHECKPOINT}, but all files needed to recover without it still \
                         exist"
                    ),
                });
            }
        }
    }

    // Attribute missing records to the corrupt checkpoint: it may have recorded that they were
    // flushed from the WAL to their segment.
    replay.fallback_location =
        newest_corrupt.map(|corrupt| FileLocation::new(corrupt.file, corrupt.position));

    check_retiring_generation(data_dir, wals, checkpoints)
}

/// Checks that every shard of the generation that retired the earlier ones has a checkpoint.
/// Generations are retired only after every shard has written one.
fn check_retiring_generation(
    data_dir: &Path,
    wals: &[OldWal],
    checkpoints: &Checkpoints,
) -> Result<(), StorageError> {
    let generation = checkpoints.retired_below;

    // Generations start at 1, so 0 means that none has been retired.
    if generation == Generation(0) {
        return Ok(());
    }

    // The number of a missing checkpoint is unknown. Number 0 names the shard's first file.
    for wal in wals.iter().filter(|wal| wal.generation == generation) {
        let wal_id = wal.id();
        if !checkpoints.last_valid.contains_key(&wal_id) {
            let FileLocation { file, position } =
                checkpoint_location(data_dir, checkpoints, wal_id, 0);
            let what = "a previously durable checkpoint is corrupt or missing";
            return Err(StorageError::corrupt(file, position, what));
        }
    }
    Ok(())
}

/// Returns the file and position of every invalid checkpoint, whether torn or corrupt.
pub(super) fn invalid_locations(data_dir: &Path, checkpoints: &Checkpoints) -> Vec<FileLocation> {
    let mut all = BTreeSet::new();
    for invalid in &checkpoints.invalid_checkpoints {
        all.insert(FileLocation::new(&invalid.path, invalid.position));
    }

    // Add the checkpoints that a WAL batch references, but that could not be read.
    for (wal_id, referenced) in &checkpoints.last_referenced {
        let last_valid = checkpoints
            .last_valid
            .get(wal_id)
            .copied()
            .unwrap_or_default();
        if last_valid < *referenced {
            all.insert(checkpoint_location(
                data_dir,
                checkpoints,
                *wal_id,
                *referenced,
            ));
        }
    }
    all.into_iter().collect()
}

/// Returns the file and position where the checkpoint with this number is or should be.
fn checkpoint_location(
    data_dir: &Path,
    checkpoints: &Checkpoints,
    wal_id: WalId,
    number: u64,
) -> FileLocation {
    // The upper half of a checkpoint number is the file counter, which determines the file.
    let WalId { generation, shard } = wal_id;
    let counter = (number >> 32).max(1);
    let expected = directory(data_dir).join(file_name(generation, shard, slot(counter)));

    // Prefer the invalid data in that file, and then any invalid data of the shard.
    let mut of_wal = checkpoints
        .invalid_checkpoints
        .iter()
        .filter(|invalid| invalid.wal_id() == wal_id);
    let exact = of_wal.clone().find(|invalid| invalid.path == expected);
    match exact.or_else(|| of_wal.next()) {
        Some(found) => FileLocation::new(&found.path, found.position),
        None => FileLocation::new(expected, 0),
    }
}

/// Returns the LSN at which the last valid checkpoint starts the replay of a WAL.
fn from_lsn(checkpoints: &Checkpoints, wal_id: WalId) -> u64 {
    checkpoints
        .known
        .get(&wal_id)
        .map_or(0, |known| known.from_lsn)
}

/// Returns whether a WAL file that the last valid checkpoint still needs is missing. Files are
/// created and recycled in LSN order, so a gap in the LSN ranges means that a later checkpoint
/// freed a file.
fn is_own_wal_file_missing(wals: &[OldWal], checkpoints: &Checkpoints, wal_id: WalId) -> bool {
    // Check the LSNs (byte positions in the WAL) from the start of replay to the start of the last
    // file.
    let last = lsn_ranges(wals, wal_id).last().map(|lsns| lsns.start);
    last.is_some_and(|last| {
        has_gap(
            lsn_ranges(wals, wal_id),
            from_lsn(checkpoints, wal_id),
            last,
        )
    })
}

/// Returns whether the valid checkpoints still need an earlier generation's WAL that is missing,
/// entirely or in part. The process may have crashed while deleting its files.
fn is_previous_wal_missing(wals: &[OldWal], checkpoints: &Checkpoints, wal_id: WalId) -> bool {
    let generation = wal_id.generation;

    // A seal records the LSN at which an earlier generation's WAL ends. Its files must cover all
    // LSNs from the start of replay up to there.
    checkpoints.seals.iter().any(|(sealed, seal)| {
        (checkpoints.retired_below..generation).contains(&sealed.generation)
            && has_gap(
                lsn_ranges(wals, *sealed),
                from_lsn(checkpoints, *sealed),
                seal.end_lsn,
            )
    })
}

/// Iterates over the LSN ranges of a WAL's files, in order.
fn lsn_ranges(wals: &[OldWal], wal_id: WalId) -> impl Iterator<Item = Range<u64>> {
    let matching = wals.iter().filter(move |wal| wal.id() == wal_id);
    matching.flat_map(|wal| wal.files.iter().map(|file| file.start_lsn..file.end_lsn()))
}

/// Returns whether the LSN ranges leave a gap in `from..upto`.
fn has_gap(ranges: impl Iterator<Item = Range<u64>>, from: u64, upto: u64) -> bool {
    let mut at = from;
    for lsns in ranges {
        if lsns.start > at {
            break;
        }
        at = at.max(lsns.end);
    }
    at < upto
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_missing_wal_file_at_any_position() {
        let files = [0..10, 10..20, 20..30];
        let without = |missing: usize| {
            let left = files
                .iter()
                .enumerate()
                .filter(move |(index, _)| *index != missing);
            left.map(|(_, range)| range.clone())
        };
        assert!(!has_gap(files.iter().cloned(), 0, 25));
        assert!((0..3).all(|missing| has_gap(without(missing), 0, 25)));
        assert!(!has_gap(without(0), 10, 25), "a freed file is not needed");
        assert!(
            !has_gap(without(2), 0, 20),
            "a file past the end is not needed"
        );
        assert!(
            !has_gap(without(1), 0, 10),
            "a gap past the end is ignored even if a file follows it"
        );
        assert!(has_gap(std::iter::empty(), 0, 1) && !has_gap(std::iter::empty(), 1, 1));
    }
}
