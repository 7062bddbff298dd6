//! Decides whether a checkpoint (the stored state of a shard's logs) that recovery cannot read was
//! torn by the crash, or was damaged later. Recovery calls [`classify`] after it has scanned all
//! write-ahead logs (WALs).
//!
//! - A *generation* is one run of the broker. Each generation and shard has its own WAL and its own
//!   numbered checkpoints.
//! - A *WAL batch* is one write to a WAL.
//! - A WAL batch *references*, in its header, the last checkpoint that was durable when the batch
//!   was built.
//! - To *free* a WAL file is to give it up, which a later durable checkpoint allows.
//! - To *retire* an earlier generation is to delete it, which also needs a durable checkpoint.
//!
//! Suppose that checkpoint 6 is valid and checkpoint 7 is not:
//!
//! - If no WAL batch references 7, its write was torn. Recovery uses 6 and the WAL, and loses
//!   nothing.
//! - If a WAL batch references 7, it was durable and is now corrupt. Recovery reports that, and
//!   uses 6 and the WAL.
//! - If WAL files that 6 needs are gone, 7 has freed them. Startup fails, because the contents of
//!   7, including the set of topics, cannot be reconstructed.
#![deny(clippy::indexing_slicing)]

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::RecoveryReport;
use super::classification::Classification;
use super::previous::Checkpoints;
use super::replay::Replay;
use super::scan::OldWal;
use crate::checkpoint::writer::{directory, file_name, slot};
use crate::error::{Corrupt, StorageError};
use crate::ids::Generation;

/// The generation and the shard that a WAL and its checkpoints belong to.
type Key = (Generation, u16);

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
    let last_read = |key: &Key| checkpoints.read.get(key).copied().unwrap_or_default();
    let last_referenced = |key: &Key| checkpoints.referenced.get(key).copied().unwrap_or_default();
    let is_corrupt = |key: &Key| last_referenced(key) > last_read(key);
    let invalid_keys: BTreeSet<Key> = checkpoints
        .invalid_checkpoints
        .iter()
        .map(|invalid| (invalid.generation, invalid.shard))
        .collect();
    let has_file = |key: &Key| invalid_keys.contains(key) || checkpoints.read.contains_key(key);

    // Handle checkpoints that exist and are known to be corrupt before those that may only be torn.
    // Handle the newest first, because it may have allowed the older ones to be deleted.
    let mut candidates = invalid_keys.clone();
    candidates.extend(checkpoints.referenced.keys().copied());
    let mut candidates: Vec<Key> = candidates.into_iter().collect();
    candidates.sort_by_key(|key| Reverse((is_corrupt(key) && has_file(key), *key)));

    let mut newest_corrupt: Option<CorruptCheckpoint> = None;
    for key in candidates {
        let (generation, _) = key;
        if generation < checkpoints.retired_below {
            continue;
        }
        if !is_corrupt(&key) && !invalid_keys.contains(&key) {
            continue;
        }

        let (file, position) =
            checkpoint_location(data_dir, checkpoints, key, last_referenced(&key));

        // The invalid checkpoint is indispensable if files that the last valid one needs are gone.
        let is_needed =
            has_freed(wals, checkpoints, key) || is_previous_wal_missing(wals, checkpoints, key);
        match Classification::for_checkpoint(is_corrupt(&key), is_needed) {
            Classification::Torn => {}
            Classification::Fatal => {
                // If the file is gone, blame the corrupt checkpoint of a later generation, which
                // may have allowed its deletion.
                if let Some(newer) = newest_corrupt
                    && !has_file(&key)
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
    replay.fallback_location = newest_corrupt.map(|corrupt| (corrupt.file, corrupt.position));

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

    for wal in wals.iter().filter(|wal| wal.generation == generation) {
        let key = (generation, wal.shard);
        if !checkpoints.read.contains_key(&key) {
            let (file, position) = checkpoint_location(data_dir, checkpoints, key, 0);
            let what = "a previously durable checkpoint is corrupt or missing";
            return Err(StorageError::corrupt(file, position, what));
        }
    }
    Ok(())
}

/// Returns the file and position of every invalid checkpoint, whether torn or corrupt.
pub(super) fn invalid_locations(data_dir: &Path, checkpoints: &Checkpoints) -> Vec<(PathBuf, u64)> {
    let mut all = BTreeSet::new();
    for invalid in &checkpoints.invalid_checkpoints {
        all.insert((invalid.path.clone(), invalid.position));
    }

    // Add the checkpoints that a WAL batch references, but that could not be read.
    for (key, referenced) in &checkpoints.referenced {
        let last_read = checkpoints.read.get(key).copied().unwrap_or_default();
        if last_read < *referenced {
            all.insert(checkpoint_location(
                data_dir,
                checkpoints,
                *key,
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
    key: Key,
    number: u64,
) -> (PathBuf, u64) {
    // The upper half of a checkpoint number is the file counter, which determines the file.
    let (generation, shard) = key;
    let counter = (number >> 32).max(1);
    let expected = directory(data_dir).join(file_name(generation, shard, slot(counter)));

    // Prefer the invalid data in that file, and then any invalid data of the shard.
    let mut of_key = checkpoints
        .invalid_checkpoints
        .iter()
        .filter(|invalid| (invalid.generation, invalid.shard) == key);
    let exact = of_key.clone().find(|invalid| invalid.path == expected);
    match exact.or_else(|| of_key.next()) {
        Some(found) => (found.path.clone(), found.position),
        None => (expected, 0),
    }
}

/// Returns the LSN at which the last valid checkpoint starts the replay of a WAL.
fn from_lsn(checkpoints: &Checkpoints, key: Key) -> u64 {
    checkpoints
        .known
        .get(&key)
        .map_or(0, |known| known.from_lsn)
}

/// Returns whether a WAL file that the last valid checkpoint still needs is missing. Files are
/// created and recycled in LSN order, so a gap in the LSN ranges means that a later checkpoint
/// freed a file.
fn has_freed(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    // Check the LSNs (byte positions in the WAL) from the start of replay to the start of the last
    // file.
    let last = lsn_ranges(wals, key).last().map(|(start_lsn, _)| start_lsn);
    last.is_some_and(|last| has_gap(lsn_ranges(wals, key), from_lsn(checkpoints, key), last))
}

/// Returns whether the valid checkpoints still need an earlier generation's WAL that is missing,
/// entirely or in part. The process may have crashed while deleting its files.
fn is_previous_wal_missing(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    let (generation, _) = key;

    // A seal records the LSN at which an earlier generation's WAL ends. Its files must cover all
    // LSNs from the start of replay up to there.
    checkpoints.seals.iter().any(|(sealed, end_lsn)| {
        let (sealed_generation, _) = *sealed;
        (checkpoints.retired_below..generation).contains(&sealed_generation)
            && has_gap(
                lsn_ranges(wals, *sealed),
                from_lsn(checkpoints, *sealed),
                *end_lsn,
            )
    })
}

/// Iterates over the LSN ranges of a WAL's files, in order.
fn lsn_ranges(wals: &[OldWal], key: Key) -> impl Iterator<Item = (u64, u64)> {
    let matching = wals
        .iter()
        .filter(move |wal| (wal.generation, wal.shard) == key);
    matching.flat_map(|wal| {
        wal.files
            .iter()
            .map(|file| (file.start_lsn, file.end_lsn()))
    })
}

/// Returns whether the LSN ranges leave a gap in `from..upto`.
fn has_gap(ranges: impl Iterator<Item = (u64, u64)>, from: u64, upto: u64) -> bool {
    let mut at = from;
    for (start_lsn, end_lsn) in ranges {
        if start_lsn > at {
            break;
        }
        at = at.max(end_lsn);
    }
    at < upto
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_missing_wal_file_at_any_position() {
        let files = [(0, 10), (10, 20), (20, 30)];
        let without = |missing: usize| {
            let left = files
                .iter()
                .enumerate()
                .filter(move |(index, _)| *index != missing);
            left.map(|(_, range)| *range)
        };
        assert!(!has_gap(files.into_iter(), 0, 25));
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
