//! The part of a store that is on disk: a log-structured merge tree of the `lsm-tree` crate.
//!
//! The crate limits a key to 64 KiB, but a join's key contains a whole row. So a *long* key is
//! stored as its first [`HEAD_BYTES`] and a hash, and its tail precedes the value. Long keys with
//! the same head are adjacent in the tree, and a scan sorts them in memory.

use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lsm_tree::compaction::Leveled;
use lsm_tree::config::{CompressionPolicy, PartitioningPolicy};
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, CompressionType, Config, Guard as _, SeqNo,
    SequenceNumberCounter, Slice,
};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::Layer;
use crate::changes::check_size;
use crate::error::storage;
use crate::{DataflowError, Result};

const CACHE_BYTES: u64 = 64 << 20;
/// The size of the files that a compaction writes.
const TABLE_BYTES: u64 = 8 << 20;
/// The number of written buffers that are merged into the first level at once. A higher number
/// would cost fewer writes and slower scans.
const UNMERGED_TABLES_MAX: u8 = 6;
/// The factor by which each level is larger than the one above it.
const LEVEL_RATIO: f32 = 6.0;
const LEVELS: usize = 7;
/// The length above which a key is long.
pub(super) const HEAD_BYTES: usize = 16 << 10;
/// The file whose existence says that a read has found damage.
const DAMAGE_MARKER: &str = "damaged";
/// Reads at this sequence number see the latest version of each key, and compactions keep only
/// that version.
const LATEST: SeqNo = SeqNo::MAX;

/// A key and its value.
pub(super) type Entry = (Slice, Slice);

/// An ordered map in a directory.
pub(super) struct Tree {
    tables: AnyTree,
    sequence: SequenceNumberCounter,
    directory: PathBuf,
    is_damaged: AtomicBool,
}

fn damaged() -> DataflowError {
    storage("its files are damaged, so it is restored from the state topic")
}

/// Returns the key under which the tree has a long key.
fn shortened(key: &[u8]) -> Vec<u8> {
    [&key[..HEAD_BYTES], digest(&SHA256, key).as_ref()].concat()
}

/// Splits the stored value of a long key into the key's tail and the real value.
fn split_tail(stored: &[u8]) -> Result<(&[u8], &[u8])> {
    let (length, rest) = stored.split_first_chunk().ok_or_else(damaged)?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        .ok_or_else(damaged)
}

impl Tree {
    pub(super) fn open(directory: &Path) -> Result<Self> {
        if directory.join(DAMAGE_MARKER).exists() {
            return Err(damaged());
        }

        // Partition the indexes and filters below the first level, so that they are read on demand
        // and count against the cache.
        let partitioning = || PartitioningPolicy::new([false, true]);
        let sequence = SequenceNumberCounter::default();
        let tables = Config::new(
            directory,
            sequence.clone(),
            SequenceNumberCounter::default(),
        )
        .use_cache(Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)))
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        .index_block_partitioning_policy(partitioning())
        .filter_block_partitioning_policy(partitioning())
        .open()
        .map_err(storage)?;

        sequence.set(tables.get_highest_seqno().map_or(1, |highest| highest + 1));
        Ok(Self {
            tables,
            sequence,
            directory: directory.to_owned(),
            is_damaged: AtomicBool::new(false),
        })
    }

    /// Converts an error of the tree. If the files are at fault, it also makes sure that they are
    /// not used again.
    fn failure(&self, error: lsm_tree::Error) -> DataflowError {
        if let lsm_tree::Error::Io(cause) = &error {
            const EIO: i32 = 5;
            let is_temporary = cause.kind() != ErrorKind::NotFound
                && cause.raw_os_error().is_some_and(|code| code != EIO);
            if is_temporary {
                return storage(cause);
            }
        }

        // If the marker cannot be written, the next run finds the damage again.
        self.is_damaged.store(true, Ordering::Relaxed);
        let _ = fs::write(self.directory.join(DAMAGE_MARKER), error.to_string());
        damaged()
    }

    /// Fails if any thread has found damage.
    pub(super) fn check_intact(&self) -> Result<()> {
        if self.is_damaged.load(Ordering::Relaxed) {
            return Err(damaged());
        }
        Ok(())
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.tables.disk_space()
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let read = |key: &[u8]| {
            let stored = self.tables.get(key, LATEST);
            stored.map_err(|error| self.failure(error))
        };
        if key.len() <= HEAD_BYTES {
            return Ok(read(key)?.map(|value| value.to_vec()));
        }

        let Some(stored) = read(&shortened(key))? else {
            return Ok(None);
        };
        let (_, value) = split_tail(&stored)?;
        Ok(Some(value.to_vec()))
    }

    /// Writes a layer as one new table, atomically and durably.
    pub(super) fn write(&self, layer: &Layer) -> Result<()> {
        let sequence = self.sequence.next();
        for (key, value) in &layer.entries {
            let is_long = key.len() > HEAD_BYTES;
            match value {
                None if is_long => self.tables.remove(shortened(key), sequence),
                None => self.tables.remove(&key[..], sequence),
                Some(value) if is_long => {
                    let tail = &key[HEAD_BYTES..];
                    let length = (tail.len() as u32).to_be_bytes();
                    let stored = [&length[..], tail, value].concat();
                    self.tables.insert(shortened(key), stored, sequence)
                }
                Some(value) => self.tables.insert(&key[..], &value[..], sequence),
            };
        }

        let lock = self.tables.get_flush_lock();
        self.tables.rotate_memtable();
        let flushed = self.tables.flush(&lock, LATEST);
        flushed.map(drop).map_err(|error| self.failure(error))
    }

    /// Merges tables until each level is within its size.
    pub(super) fn compact(&self) -> Result<()> {
        let strategy = Leveled::default()
            .with_table_target_size(TABLE_BYTES)
            .with_l0_threshold(UNMERGED_TABLES_MAX)
            .with_level_ratio_policy(vec![LEVEL_RATIO]);
        let strategy = Arc::new(strategy);
        let table_counts =
            || Vec::from_iter((0..LEVELS).map(|level| self.tables.level_table_count(level)));

        // Each call does at most one compaction, which always takes tables out of a level.
        loop {
            let before = table_counts();
            let compacted = self
                .tables
                .compact(Arc::<Leveled>::clone(&strategy), LATEST);
            compacted.map_err(|error| self.failure(error))?;
            if table_counts() == before {
                return Ok(());
            }
        }
    }

    /// Merges all tables into the last level.
    pub(super) fn compact_fully(&self) -> Result<()> {
        if self.tables.table_count() == 0 {
            return Ok(());
        }
        let compacted = self.tables.major_compact(TABLE_BYTES, LATEST);
        compacted.map_err(|error| self.failure(error))
    }

    /// Visits the entries in a range in order, while `visit` returns true. Returns whether it has
    /// visited all.
    pub(super) fn scan(
        &self,
        range: &Range<Vec<u8>>,
        is_reverse: bool,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<bool> {
        if self.tables.table_count() == 0 {
            return Ok(true);
        }

        // Widen a long bound, so that the scan includes all keys with its head.
        let start = range.start[..range.start.len().min(HEAD_BYTES)].to_vec();
        let mut end = range.end.clone();
        if end.len() > HEAD_BYTES {
            end.truncate(HEAD_BYTES);
            end.extend([u8::MAX; SHA256_OUTPUT_LEN + 1]);
        }

        let mut stored = self.tables.range(start..end, LATEST, None);
        let mut next = || {
            let guard = if is_reverse {
                stored.next_back()
            } else {
                stored.next()
            };
            let entry = guard.map(lsm_tree::IterGuardImpl::into_inner).transpose();
            entry.map_err(|error| self.failure(error))
        };
        let mut visit_in_range = |key: &[u8], value: &[u8]| {
            let is_in_range = range.start[..] <= *key && *key < range.end[..];
            Ok::<_, DataflowError>(!is_in_range || visit(key, value)?)
        };

        let mut current = next()?;
        while let Some((key, value)) = current.take() {
            if key.len() <= HEAD_BYTES {
                if !visit_in_range(&key, &value)? {
                    return Ok(false);
                }
                current = next()?;
                continue;
            }

            current = Some((key, value));
            let mut group = read_long_keys(&mut current, &mut next)?;
            if is_reverse {
                group.reverse();
            }
            for (key, value) in group {
                if !visit_in_range(&key, &value)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// Reads the long keys that have the same head as `current`, and returns them in ascending order.
/// It leaves the entry after them in `current`.
fn read_long_keys(
    current: &mut Option<Entry>,
    mut next: impl FnMut() -> Result<Option<Entry>>,
) -> Result<Vec<Entry>> {
    let mut group = Vec::<Entry>::new();
    let mut bytes = 0;
    while let Some((key, stored)) = current
        && key.len() > HEAD_BYTES
        && group
            .first()
            .is_none_or(|(first, _)| first[..HEAD_BYTES] == key[..HEAD_BYTES])
    {
        let (tail, value) = split_tail(stored)?;
        group.push(([&key[..HEAD_BYTES], tail].concat().into(), value.into()));
        bytes += key.len() + stored.len();
        check_size(group.len(), bytes)?;
        *current = next()?;
    }

    group.sort_unstable();
    Ok(group)
}
