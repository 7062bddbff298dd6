//! Reads checkpoint files during recovery. A checkpoint stores the state of a shard's logs, so that
//! recovery does not need the older part of the write-ahead log (WAL).
//!
//! - A *generation* is one run of the broker.
//! - A *slot* is one of the up to two checkpoint files of a generation and shard.
//! - A *full* checkpoint lists every log. Each file starts with one.
//! - A *record* is one checkpoint in a file. Those after the first list only the changed logs.
//! - A file's *counter* increases with each full checkpoint.
//!
//! [`read_all`] reads both slots, and keeps the valid one with the higher counter. Invalid data is
//! corruption if something proves that it was once durable. Otherwise it may be a torn write, and
//! is returned as an [`InvalidCheckpoint`] for recovery to judge.
#![deny(clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tailwater_codec::disk::Reader;
use tailwater_shards::{BLOCK_BYTES, dir};
use uuid::Uuid;

use super::format::{CHECKPOINT_HEADER_BYTES, CheckpointHeader, CheckpointRecord};
use super::writer::{directory, file_name, number};
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind, HeaderProblem};
use crate::ids::{Generation, TopicPartition};
use crate::read_retry::read_whole;

/// The valid records of one checkpoint file, oldest first.
#[derive(Debug)]
pub(crate) struct CheckpointFile {
    /// The number of full checkpoints that the shard had written in this generation, including this
    /// file's.
    pub(crate) counter: u64,
    pub(crate) checkpoint_records: Vec<CheckpointRecord>,
    /// File position of non-zero trailing bytes that are not a valid record, if any.
    pub(crate) rest: Option<u64>,
    pub(crate) path: PathBuf,
    /// The generation that wrote the file.
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
}

/// A checkpoint that failed validation, because of either a torn write or later corruption.
/// Recovery uses the WAL to tell whether the checkpoint was ever durable: if so, a WAL batch may
/// reference it, or WAL files that it freed may be missing.
#[derive(Debug)]
pub(crate) struct InvalidCheckpoint {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    pub(crate) path: PathBuf,
    pub(crate) position: u64,
}

impl CheckpointFile {
    /// Returns the checkpoint number of the last complete record.
    pub(crate) fn number(&self) -> u64 {
        number(self.counter, self.checkpoint_records.len() as u64)
    }

    /// Drops the entries of partitions in `named`, which a later checkpoint supersedes, and adds
    /// this file's partitions to `named`.
    fn drop_superseded(&mut self, named: &mut BTreeSet<TopicPartition>) {
        for checkpoint_record in self.checkpoint_records.iter_mut().rev() {
            let records = &mut checkpoint_record.partitions;
            records.retain(|record| !named.contains(&record.tp));
            records.shrink_to_fit();
            named.extend(records.iter().map(|record| record.tp));
        }
    }
}

/// Parses a checkpoint file's name into its generation and shard. Accepts only the exact spelling
/// that the writer uses.
pub(crate) fn parse_name(name: &str) -> Option<(Generation, u16)> {
    let stem = name
        .strip_suffix(".a")
        .or_else(|| name.strip_suffix(".b"))?;
    let (generation, shard) = stem.split_once('-')?;
    let generation = Generation(generation.parse().ok()?);
    let shard = shard.parse().ok()?;
    let slot = name.chars().last()?;
    (file_name(generation, shard, slot) == name).then_some((generation, shard))
}

/// Lists all checkpoint files, grouped by the generation and shard in their names.
pub(crate) async fn list(
    data_dir: &Path,
) -> Result<BTreeMap<(Generation, u16), Vec<PathBuf>>, StorageError> {
    let dir_path = directory(data_dir);
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let exists = dir::exists(&dir_path).await;
    if !exists.map_err(StorageError::io("cannot check the existence of", &dir_path))? {
        return Ok(found);
    }

    let entries = dir::list(&dir_path)
        .await
        .map_err(StorageError::io("cannot list", &dir_path))?;
    for entry in entries {
        if let Some(key) = parse_name(&entry.name) {
            found
                .entry(key)
                .or_default()
                .push(dir_path.join(entry.name));
        }
    }
    Ok(found)
}

/// Reads the current checkpoint file of each generation and shard, oldest generation first.
///
/// Keeps only the newest entry of each partition, to bound memory: every short-lived run of the
/// broker leaves a full checkpoint behind.
pub(crate) async fn read_all(
    data_dir: &Path,
    cluster_id: Uuid,
) -> Result<(Vec<CheckpointFile>, Vec<InvalidCheckpoint>), StorageError> {
    let mut slots = Vec::new();
    let mut invalid_checkpoints = Vec::new();
    let mut named = BTreeSet::new();

    // Go from the newest generation to the oldest, so that newer entries supersede older ones.
    for ((generation, shard), paths) in list(data_dir).await?.into_iter().rev() {
        // Of the shard's two files, the valid one with the higher counter is current.
        let mut best: Option<CheckpointFile> = None;
        let mut invalid = Vec::new();
        for path in paths {
            match read_slot(&path, cluster_id, generation, shard).await? {
                Ok(slot) if best.as_ref().is_none_or(|best| best.counter < slot.counter) => {
                    best = Some(slot);
                }
                Ok(_) => {}
                Err(position) => invalid.push((path, position)),
            }
        }

        // A torn write can explain one invalid file: either the very first checkpoint, or one file
        // while the other is valid. It cannot explain two, because the second file is created only
        // after the first is durable. Two invalid files therefore mean corruption.
        if let (None, [(path, position), _]) = (&best, invalid.as_slice()) {
            return Err(StorageError::corrupt(
                path,
                *position,
                "both checkpoint files of the shard are invalid",
            ));
        }

        // Report the invalid files, and any invalid data at the end of the current file.
        if let Some(slot) = &best
            && let Some(position) = slot.rest
        {
            invalid.push((slot.path.clone(), position));
        }
        for (path, position) in invalid {
            invalid_checkpoints.push(InvalidCheckpoint {
                generation,
                shard,
                path,
                position,
            });
        }

        if let Some(mut slot) = best {
            slot.drop_superseded(&mut named);
            slots.push(slot);
        }
    }

    slots.reverse();
    invalid_checkpoints.sort_by_key(|invalid| (invalid.generation, invalid.shard));
    Ok((slots, invalid_checkpoints))
}

/// Reads one checkpoint file. Returns `Ok(Err(position))` if the file has no complete first record,
/// with the position of the invalid data; a torn write can explain that. Returns `Err` if startup
/// must fail.
pub(crate) async fn read_slot(
    path: &Path,
    cluster_id: Uuid,
    generation: Generation,
    shard: u16,
) -> Result<Result<CheckpointFile, u64>, StorageError> {
    let bytes = read_whole(path).await?;

    let header = match FileHeader::decode(FileKind::Checkpoint, path, &bytes) {
        Ok(header) => header,
        Err(HeaderProblem::Invalid(_)) => return Ok(Err(0)),
        Err(HeaderProblem::Unsupported(error)) => return Err(error),
    };
    let mut r = Reader::new(&header.body);
    let (Ok(header_shard), Ok(counter)) = (r.u16(), r.u62()) else {
        return Ok(Err(0));
    };
    if header.cluster_id != cluster_id || header.generation != generation || header_shard != shard {
        let what =
            "checkpoint file belongs to another data directory, generation or shard".to_owned();
        return Err(StorageError::Foreign {
            path: path.into(),
            what,
        });
    }

    // Read records up to the first one that is missing or invalid.
    let mut checkpoint_records = Vec::new();
    let mut at = BLOCK_BYTES;
    while let Some((checkpoint_record, end)) =
        checkpoint_at(&bytes, at, counter, checkpoint_records.len() as u64)
    {
        checkpoint_records.push(checkpoint_record);
        at = end;
    }

    // Look for a later record. It is only written once its predecessor is durable, so finding one
    // proves that the invalid record is corrupt rather than torn.
    let mut later = at + BLOCK_BYTES;
    while later < bytes.len() {
        let header = bytes.get(later..).and_then(CheckpointHeader::decode);
        let is_later_record = header.is_some_and(|header| {
            header.counter == counter && header.seq > checkpoint_records.len() as u64
        });
        if is_later_record {
            let what = "a previously durable checkpoint is corrupt";
            return Err(StorageError::corrupt(path, at as u64, what));
        }
        later += BLOCK_BYTES;
    }

    if checkpoint_records.is_empty() {
        return Ok(Err(at as u64));
    }
    let rest = bytes.get(at..).unwrap_or_default();
    let rest = rest.iter().any(|byte| *byte != 0).then_some(at as u64);
    Ok(Ok(CheckpointFile {
        counter,
        checkpoint_records,
        rest,
        path: path.into(),
        generation,
        shard,
    }))
}

/// Decodes the record at position `at`, if it is valid and has the expected counter and sequence
/// number. Also returns the position after it.
fn checkpoint_at(
    bytes: &Bytes,
    at: usize,
    counter: u64,
    seq: u64,
) -> Option<(CheckpointRecord, usize)> {
    let rest = bytes.get(at..)?;
    let header = CheckpointHeader::decode(rest)?;
    if header.counter != counter || header.seq != seq {
        return None;
    }
    let checkpoint_record = CheckpointRecord::decode(&header, rest)?;
    debug_assert!(header.total() >= CHECKPOINT_HEADER_BYTES);
    Some((checkpoint_record, at + header.total()))
}
