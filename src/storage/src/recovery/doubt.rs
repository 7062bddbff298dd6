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
use super::past::Checkpoints;
use super::replay::Replay;
use super::scan::OldWal;
use super::verdict::Verdict;
use crate::checkpoint::writer::{directory, file_name, slot};
use crate::error::{Corrupt, StorageError};
use crate::ids::Generation;

type Key = (Generation, u16);

/// Classifies each invalid checkpoint as torn or corrupt. Called after all WALs have been scanned.
pub(super) fn judge(
    data_dir: &Path,
    wals: &[OldWal],
    checkpoints: &Checkpoints,
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Result<(), StorageError> {
    let doubtful = checkpoints.doubtful.iter().map(|d| (d.generation, d.shard));
    let testified = checkpoints.testified.keys().copied();
    let keys: BTreeSet<Key> = doubtful.chain(testified).collect();
    let read = |key: &Key| checkpoints.read.get(key).copied().unwrap_or_default();
    let testified = |key: &Key| checkpoints.testified.get(key).copied().unwrap_or_default();
    let is_rotten = |key: &Key| testified(key) > read(key);
    let is_doubtful =
        |key: &Key| (checkpoints.doubtful.iter()).any(|d| (d.generation, d.shard) == *key);
    let is_there = |key: &Key| is_doubtful(key) || checkpoints.read.contains_key(key);
    let mut keys: Vec<Key> = keys.into_iter().collect();
    // Handle existing, known-corrupt checkpoints before possibly torn ones, and the newest first, because it may have
    // retired the older ones.
    keys.sort_by_key(|key| Reverse((is_rotten(key) && is_there(key), *key)));
    let mut newest: Option<(Generation, PathBuf, u64)> = None;
    for key in keys
        .into_iter()
        .filter(|key| key.0 >= checkpoints.retired_below)
    {
        let is_rotten = is_rotten(&key);
        if !is_rotten && !is_doubtful(&key) {
            continue;
        }
        let (file, position) = place(data_dir, checkpoints, key, testified(&key));
        let is_needed = has_freed(wals, checkpoints, key) || is_past_gone(wals, checkpoints, key);
        let what = "a previously durable checkpoint is corrupt";
        match Verdict::of_checkpoint(is_rotten, is_needed) {
            Verdict::Torn => {}
            Verdict::Refused => {
                let retired_by = newest.filter(|newest| !is_there(&key) && newest.0 > key.0);
                let (file, position) =
                    retired_by.map_or((file, position), |(_, file, at)| (file, at));
                return Err(StorageError::corrupt(file, position, what));
            }
            Verdict::Damaged => {
                newest.get_or_insert((key.0, file.clone(), position));
                report.damage.push(Corrupt {
                    file,
                    position,
                    what: format!("{what}, but all files needed to recover without it still exist"),
                });
            }
        }
    }
    // Blame missing records on the corrupt checkpoint: it may have recorded that an old extent was flushed to its
    // segment.
    replay.missing_in = newest.map(|(_, file, position)| (file, position));
    // Previous generations are retired only after every shard has written a checkpoint, so each shard must have one.
    let retired = checkpoints.retired_below;
    let lacks = |wal: &&OldWal| {
        let key = (wal.generation, wal.shard);
        wal.generation == retired && !checkpoints.read.contains_key(&key)
    };
    if let Some(wal) = wals.iter().find(lacks).filter(|_| retired.0 > 0) {
        let (file, position) = place(data_dir, checkpoints, (retired, wal.shard), 0);
        let what = "a previously durable checkpoint is corrupt or missing";
        return Err(StorageError::corrupt(file, position, what));
    }
    Ok(())
}

/// Returns the file and position of every invalid checkpoint, whether torn or corrupt.
pub(super) fn suspects(data_dir: &Path, checkpoints: &Checkpoints) -> Vec<(PathBuf, u64)> {
    let doubtful = checkpoints.doubtful.iter();
    let doubtful = doubtful.map(|d| (d.path.clone(), d.position));
    let unread = checkpoints.testified.iter().filter(|(key, testified)| {
        checkpoints.read.get(key).copied().unwrap_or_default() < **testified
    });
    let unread = unread.map(|(key, number)| place(data_dir, checkpoints, *key, *number));
    let all: BTreeSet<(PathBuf, u64)> = unread.chain(doubtful).collect();
    all.into_iter().collect()
}

/// Returns the file and position where the checkpoint with this number is or should be.
fn place(data_dir: &Path, checkpoints: &Checkpoints, key: Key, number: u64) -> (PathBuf, u64) {
    let counter = (number >> 32).max(1);
    let expected = directory(data_dir).join(file_name(key.0, key.1, slot(counter)));
    let mut of_key = checkpoints
        .doubtful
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

/// Returns whether a WAL file is missing that the last valid checkpoint still needs. Files are created and recycled in
/// LSN order, so a hole is a file that a later checkpoint freed.
fn has_freed(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    let last = places(wals, key).last().map(|(start_lsn, _)| start_lsn);
    last.is_some_and(|last| lacks(places(wals, key), from_lsn(checkpoints, key), last))
}

/// Returns whether the valid checkpoints still need an earlier generation's WAL that is missing, entirely or in part.
/// The process may have crashed while deleting its files.
fn is_past_gone(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    checkpoints.seals.iter().any(|(sealed, end)| {
        sealed.0 < key.0
            && sealed.0 >= checkpoints.retired_below
            && lacks(places(wals, *sealed), from_lsn(checkpoints, *sealed), *end)
    })
}

/// Iterates over the LSN ranges of a WAL's files, in order.
fn places(wals: &[OldWal], key: Key) -> impl Iterator<Item = (u64, u64)> {
    let own = wals
        .iter()
        .filter(move |wal| (wal.generation, wal.shard) == key);
    own.flat_map(|wal| {
        wal.files
            .iter()
            .map(|file| (file.start_lsn, file.end_lsn()))
    })
}

/// Returns whether the LSN ranges leave a gap in `from..upto`.
fn lacks(places: impl Iterator<Item = (u64, u64)>, from: u64, upto: u64) -> bool {
    let mut at = from;
    for (start_lsn, end_lsn) in places {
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
    fn a_file_is_missed_at_the_beginning_in_the_middle_and_at_the_end() {
        let files = [(0, 10), (10, 20), (20, 30)];
        let without = |gone: usize| {
            let left = files
                .iter()
                .enumerate()
                .filter(move |(index, _)| *index != gone);
            left.map(|(_, place)| *place)
        };
        assert!(!lacks(files.into_iter(), 0, 25));
        assert!((0..3).all(|gone| lacks(without(gone), 0, 25)));
        assert!(!lacks(without(0), 10, 25), "a freed file is not needed");
        assert!(!lacks(without(2), 0, 20), "a file past the end is not needed");
        assert!(!lacks(without(1), 0, 10), "a gap past the end is ignored even if a file follows it");
        assert!(lacks(std::iter::empty(), 0, 1) && !lacks(std::iter::empty(), 1, 1));
    }
}
