//! Checkpoints that do not hold: torn when they were written, or rotten since.
//!
//! Every commit names the checkpoint that was durable when it was built, and a checkpoint that
//! counted may have freed WAL files or the generations before its own. So a group that nothing
//! speaks of was torn, and the WAL has what it would have said. One that something speaks of is
//! damaged: it is named, and the start is refused if what it freed is gone, for then nobody can tell
//! what else it said, not even which topics there are.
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

/// Tells torn from rotten, once all WALs have been walked.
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
    // What is there and is known to have rotted before what may only be torn, and the newest first: it
    // may be what retired the older ones.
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
        let what = "a checkpoint that had been durable is damaged";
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
                    what: format!("{what}, but nothing that it freed is gone"),
                });
            }
        }
    }
    // A run of the past may have gone to its segment, which the damaged group said.
    replay.missing_in = newest.map(|(_, file, position)| (file, position));
    // Nothing of the past is retired before each shard has a checkpoint of its own.
    let retired = checkpoints.retired_below;
    let lacks = |wal: &&OldWal| {
        let key = (wal.generation, wal.shard);
        wal.generation == retired && !checkpoints.read.contains_key(&key)
    };
    if let Some(wal) = wals.iter().find(lacks).filter(|_| retired.0 > 0) {
        let (file, position) = place(data_dir, checkpoints, (retired, wal.shard), 0);
        let what = "a checkpoint that had been durable is damaged or missing";
        return Err(StorageError::corrupt(file, position, what));
    }
    Ok(())
}

/// The files of checkpoints that do not hold, torn or rotten, and where in them.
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

/// Where the checkpoint of this number is, or ought to be.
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

/// Whether a WAL file is gone that the checkpoint which was read still needs. Files are made and
/// used again in the order of their LSNs, so a hole is a file that a later checkpoint has freed.
fn has_freed(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    let last = places(wals, key).last().map(|(start_lsn, _)| start_lsn);
    last.is_some_and(|last| lacks(places(wals, key), from_lsn(checkpoints, key), last))
}

/// Whether a WAL of an earlier generation is gone that the checkpoints which were read still need, or
/// some of its files: a process may have ended while it removed them.
fn is_past_gone(wals: &[OldWal], checkpoints: &Checkpoints, key: Key) -> bool {
    checkpoints.seals.iter().any(|(sealed, end)| {
        sealed.0 < key.0
            && sealed.0 >= checkpoints.retired_below
            && lacks(places(wals, *sealed), from_lsn(checkpoints, *sealed), *end)
    })
}

/// From where to where the files of a WAL reach, in their order.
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

/// Whether these places leave anything out between two LSNs.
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
        assert!(!lacks(without(0), 10, 25), "what was freed is not needed");
        assert!(!lacks(without(2), 0, 20), "nor what lies behind the end");
        assert!(!lacks(without(1), 0, 10), "though a file follows it");
        assert!(lacks(std::iter::empty(), 0, 1) && !lacks(std::iter::empty(), 1, 1));
    }
}
