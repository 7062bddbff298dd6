//! Reads checkpoint files during recovery. A checkpoint stores the state of a shard's logs, so that
//! recovery does not need the older part of the write-ahead log (WAL).
//!
//! Each shard has up to two checkpoint files (*slots*) per *generation* (run of the broker). A file
//! starts with a *full* checkpoint, which lists every log. Each later *record* in it is a
//! checkpoint that lists only the changed logs. A new full checkpoint overwrites the other slot,
//! and gives it a higher *counter*.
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
use crate::ids::{Generation, TopicPartition, WalId};
use crate::read_retry::read_whole;

/// The valid records of one checkpoint file, oldest first.
#[derive(Debug)]
pub(crate) struct CheckpointFile {
    /// The number of full checkpoints that the shard had written in this generation, including this
    /// file's.
    pub(crate) counter: u64,
    pub(crate) checkpoint_records: Vec<CheckpointRecord>,
    /// File position of non-zero trailing bytes that are not a valid record, if any.
    pub(crate) invalid_tail_position: Option<u64>,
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

impl InvalidCheckpoint {
    pub(crate) fn wal_id(&self) -> WalId {
        WalId::new(self.generation, self.shard)
    }
}

impl CheckpointFile {
    /// Returns the checkpoint number of the last complete record.
    pub(crate) fn number(&self) -> u64 {
        number(self.counter, self.checkpoint_records.len() as u64)
    }

    /// Drops the entries that a later checkpoint of this shard, or of a later generation,
    /// supersedes. `newest` has the latest generation that lists each partition, and this file's
    /// partitions are added to it.
    ///
    /// The entries of other shards in the same generation supersede nothing here. A log may have
    /// moved between the shards, and replay decides which entry is the later one.
    fn drop_superseded(&mut self, newest: &mut BTreeMap<TopicPartition, Generation>) {
        let generation = self.generation;
        let mut seen = BTreeSet::new();
        for checkpoint_record in self.checkpoint_records.iter_mut().rev() {
            let records = &mut checkpoint_record.partitions;
            records.retain(|record| {
                let newest_generation = *newest.entry(record.tp).or_insert(generation);
                newest_generation == generation && !seen.contains(&record.tp)
            });
            records.shrink_to_fit();
            seen.extend(records.iter().map(|record| record.tp));
        }
    }
}

/// Parses a checkpoint file's name into its generation and shard. Accepts only the exact spelling
/// that the writer uses.
pub(crate) fn parse_name(name: &str) -> Option<WalId> {
    let stem = name
        .strip_suffix(".a")
        .or_else(|| name.strip_suffix(".b"))?;
    let (generation, shard) = stem.split_once('-')?;
    let generation = Generation(generation.parse().ok()?);
    let shard = shard.parse().ok()?;
    let slot = name.chars().last()?;
    (file_name(generation, shard, slot) == name).then_some(WalId { generation, shard })
}

/// Lists all checkpoint files, grouped by the generation and shard in their names.
pub(crate) async fn list(data_dir: &Path) -> Result<BTreeMap<WalId, Vec<PathBuf>>, StorageError> {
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
/// Keeps only the newest entries of each partition, to bound memory: every short-lived run of the
/// broker leaves a full checkpoint behind.
pub(crate) async fn read_all(
    data_dir: &Path,
    cluster_id: Uuid,
) -> Result<(Vec<CheckpointFile>, Vec<InvalidCheckpoint>), StorageError> {
    let mut slots = Vec::new();
    let mut invalid_checkpoints = Vec::new();
    let mut newest = BTreeMap::new();

    // Go from the newest generation to the oldest, so that newer entries supersede older ones.
    for (WalId { generation, shard }, paths) in list(data_dir).await?.into_iter().rev() {
        // Of the shard's two files, the valid one with the higher counter is current.
        let mut best: Option<CheckpointFile> = None;
        let mut invalid = Vec::new();
        for path in paths {
            match read_slot(&path, cluster_id, generation, shard).await? {
                Slot::Valid(slot)
                    if best.as_ref().is_none_or(|best| best.counter < slot.counter) =>
                {
                    best = Some(slot);
                }
                Slot::Valid(_) => {}
                Slot::Invalid { position } => invalid.push((path, position)),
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
            && let Some(position) = slot.invalid_tail_position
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
            slot.drop_superseded(&mut newest);
            slots.push(slot);
        }
    }

    slots.reverse();
    invalid_checkpoints.sort_by_key(|invalid| (invalid.generation, invalid.shard));
    Ok((slots, invalid_checkpoints))
}

/// The contents of one of a shard's two checkpoint files.
enum Slot {
    Valid(CheckpointFile),
    /// The file has no complete first record, which a torn write can explain. The invalid data
    /// starts at `position`.
    Invalid {
        position: u64,
    },
}

/// Reads one checkpoint file. An error means that startup must fail.
async fn read_slot(
    path: &Path,
    cluster_id: Uuid,
    generation: Generation,
    shard: u16,
) -> Result<Slot, StorageError> {
    let bytes = read_whole(path).await?;

    let header = match FileHeader::decode(FileKind::Checkpoint, path, &bytes) {
        Ok(header) => header,
        Err(HeaderProblem::Invalid(_)) => return Ok(Slot::Invalid { position: 0 }),
        Err(HeaderProblem::Unsupported(error)) => return Err(error),
    };
    let mut r = Reader::new(&header.body);
    let (Ok(header_shard), Ok(counter)) = (r.u16(), r.u62()) else {
        return Ok(Slot::Invalid { position: 0 });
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
    while let Some(found) = checkpoint_at(&bytes, at, counter, checkpoint_records.len() as u64) {
        checkpoint_records.push(found.record);
        at = found.end;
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
        return Ok(Slot::Invalid {
            position: at as u64,
        });
    }
    if !join_producer_pieces(&mut checkpoint_records) {
        let what = "a checkpoint continues a producer state that its file lacks";
        return Err(StorageError::corrupt(path, BLOCK_BYTES as u64, what));
    }

    let tail = bytes.get(at..).unwrap_or_default();
    let has_invalid_tail = tail.iter().any(|byte| *byte != 0);
    Ok(Slot::Valid(CheckpointFile {
        counter,
        checkpoint_records,
        invalid_tail_position: has_invalid_tail.then_some(at as u64),
        path: path.into(),
        generation,
        shard,
    }))
}

/// Gives the last entries of each log their whole producer state, from the pieces in `records`.
/// Returns `false` if a continuation has no earlier state.
fn join_producer_pieces(records: &mut [CheckpointRecord]) -> bool {
    if records
        .iter()
        .all(|record| record.producer_pieces.is_empty())
    {
        return true;
    }

    let mut last_records = BTreeMap::new();
    for (number, record) in records.iter().enumerate() {
        last_records.extend(record.partitions.iter().map(|entry| (entry.tp, number)));
    }

    let mut states: BTreeMap<TopicPartition, Vec<Bytes>> = BTreeMap::new();
    for (number, record) in records.iter_mut().enumerate() {
        let mut producer_pieces = std::mem::take(&mut record.producer_pieces);
        for (index, entry) in record.partitions.iter_mut().enumerate() {
            let Some(stored) = producer_pieces.remove(&index) else {
                continue;
            };
            let state = states.entry(entry.tp).or_default();
            if !stored.is_continuation {
                state.clear();
            } else if state.is_empty() {
                return false;
            }
            state.extend(stored.pieces);

            if last_records.get(&entry.tp) == Some(&number)
                && let Some((_, snapshot)) = &mut entry.producers.snapshot
            {
                *snapshot = state.concat().into();
            }
        }
    }
    true
}

/// A record that was decoded from a checkpoint file.
struct LocatedRecord {
    /// The record.
    record: CheckpointRecord,
    /// The byte position after the record.
    end: usize,
}

/// Decodes the record at position `at`, if it is valid and has the expected counter and sequence
/// number.
fn checkpoint_at(bytes: &Bytes, at: usize, counter: u64, seq: u64) -> Option<LocatedRecord> {
    let rest = bytes.get(at..)?;
    let header = CheckpointHeader::decode(rest)?;
    if header.counter != counter || header.seq != seq {
        return None;
    }
    let checkpoint_record = CheckpointRecord::decode(&header, rest)?;
    debug_assert!(header.total() >= CHECKPOINT_HEADER_BYTES);
    Some(LocatedRecord {
        record: checkpoint_record,
        end: at + header.total(),
    })
}
