//! Classifies invalid checkpoints as torn writes or corruption.
//!
//! Every WAL batch references the checkpoint that was durable when the batch was built, and a durable checkpoint may
//! have freed WAL files or earlier generations. An invalid checkpoint that nothing references was torn, and the WAL
//! still has its contents. An invalid checkpoint that is referenced is corrupt and is reported. If the files that it
//! freed are gone, startup fails, because its other contents, including the set of topics, cannot be reconstructed.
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

type Key = (Generation, u16);

/// Classifies each invalid checkpoint as torn or corrupt. Called after all WALs have been scanned.
pub(super) fn classify(
    data_dir: &Path,
    wals: &[OldWal],
    checkpoints: &Checkpoints,
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Result<(), StorageError> {
    let invalid_checkpoints = checkpoints
        .invalid_checkpoints
        .iter()
        .map(|d| (d.generation, d.shard));
    let referenced = checkpoints.referenced.keys().copied();
    let keys: BTreeSet<Key> = invalid_checkpoints.chain(referenced).collect();
    let read = |key: &Key| checkpoints.read.get(key).copied().unwrap_or_default();
    let referenced = |key: &Key| checkpoints.referenced.get(key).copied().unwrap_or_default();
    let is_corrupt = |key: &Key| referenced(key) > read(key);
    let is_invalid = |key: &Key| {
        (checkpoints.invalid_checkpoints.iter()).any(|d| (d.generation, d.shard) == *key)
    };
    let exists = |key: &Key| is_invalid(key) || checkpoints.read.contains_key(key);
    let mut keys: Vec<Key> = keys.into_iter().collect();
    // Handle checkpoints that exist and are known to be corrupt before those that may only be torn. Handle the newest
    // first, because it may have allowed the older ones to be deleted.
    keys.sort_by_key(|key| Reverse((is_corrupt(key) && exists(key), *key)));
    let mut newest: Option<(Generation, PathBuf, u64)> = None;
    for key in keys
        .into_iter()
        .filter(|key| key.0 >= checkpoints.retired_below)
    {
        let is_corrupt = is_corrupt(&key);
        if !is_corrupt && !is_invalid(&key) {
            continue;
        }
        let (file, position) = checkpoint_location(data_dir, checkpoints, key, referenced(&key));
        let is_needed =
            has_freed(wals, checkpoints, key) || is_previous_wal_missing(wals, checkpoints, key);
        let what = "a previously durable checkpoint is corrupt";
        match Classification::for_checkpoint(is_corrupt, is_needed) {
            Classification::Torn => {}
            Classification::Fatal => {
                let retired_by = newest.filter(|newest| !exists(&key) && newest.0 > key.0);
                let (file, position) =
                    retired_by.map_or((file, position), |(_, file, at)| (file, at));
                return Err(StorageError::corrupt(file, position, what));
            }
            Classification::Corrupt => {
                newest.get_or_insert((key.0, file.clone(), position));
                report.corruption.push(Corrupt {
                    file,
                    position,
                    what: format!("{what}, but all files needed to recover without it still exist"),
                });
            }
        }
    }
    // Attribute missing records to the corrupt checkpoint: it may have recorded that they were flushed from the WAL to
    // their segment.
    replay.fallback_location = newest.map(|(_, file, position)| (file, position));
    // The files of previous generations (broker runs) are retired only after every shard has written a checkpoint, so
    // each shard must have a checkpoint.
    let retired = checkpoints.retired_below;
    let lacks_checkpoint = |wal: &&OldWal| {
        let key = (wal.generation, wal.shard);
        wal.generation == retired && !checkpoints.read.contains_key(&key)
    };
    if let Some(wal) = wals.iter().find(lacks_checkpoint).filter(|_| retired.0 > 0) {
        let (file, position) = checkpoint_location(data_dir, checkpoints, (retired, wal.shard), 0);
        let what = "a previously durable checkpoint is corrupt or missing";
        return Err(StorageError::corrupt(file, position, what));
    }
    Ok(())
}

/// Returns the file and position of every invalid checkpoint, whether torn or corrupt.
pub(super) fn invalid_locations(data_dir: &Path, checkpoints: &Checkpoints) -> Vec<(PathBuf, u64)> {
    let invalid_checkpoints = checkpoints.invalid_checkpoints.iter();
    let invalid_checkpoints = invalid_checkpoints.map(|d| (d.path.clone(), d.position));
    let unread = checkpoints.referenced.iter().filter(|(key, referenced)| {
        checkpoints.read.get(key).copied().unwrap_or_default() < **referenced
    });
    let unread =
        unread.map(|(key, number)| checkpoint_location(data_dir, checkpoints, *key, *number));
    let all: BTreeSet<(PathBuf, u64)> = unread.chain(invalid_checkpoints).collect();
    all.into_iter().collect()
}

/// Returns the file and position where the checkpoint with this number is or should be.
fn checkpoint_location(
    data_dir: &Path,
    checkpoints: &Checkpoints,
    key: Key,
    number: u64,
) -> (PathBuf, u64) {
    let counter = (number >> 32).max(1);
    let expected = directory(data_dir).join(file_name(key.0, key.1, slot(counter)));
    let mut of_key = checkpoints
        .invalid_checkpoints
        .iter()
        .filter(|d| (d.generation, d.shard) == key);
    let exact = of_key.clone().find(|d| d.path == expected);
    match exact.or_else(|| of_key.next()) {
        Some(found) => (found.path.clone(), found.position),
        None => (expected, 0),
    }
}

fn from_lsn(checkpoints: &Checkpoints, key: Key) -> u64 {
    checkpoints
        .known
        .get(&key)
        .map_or(0, |known| known.from_lsn)
}

/// Returns whether a WAL file that the last valid checkpoint still needs is missing. Files are created and recycled in
/// LSN order, so a gap in the LSN ranges means that a later checkpoint freed a file.
fn has_freed(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    let last = lsn_ranges(wals, key).last().map(|(start_lsn, _)| start_lsn);
    last.is_some_and(|last| has_gap(lsn_ranges(wals, key), from_lsn(checkpoints, key), last))
}

/// Returns whether the valid checkpoints still need an earlier generation's WAL that is missing, entirely or in part.
/// The process may have crashed while deleting its files.
fn is_previous_wal_missing(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    checkpoints.seals.iter().any(|(sealed, end)| {
        sealed.0 < key.0
            && sealed.0 >= checkpoints.retired_below
            && has_gap(
                lsn_ranges(wals, *sealed),
                from_lsn(checkpoints, *sealed),
                *end,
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
