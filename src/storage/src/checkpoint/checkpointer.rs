//! Takes checkpoints: tracks the changes since the last checkpoint and makes the WAL durable before writing the next.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;

use super::format::{CheckpointRecord, Seal};
use super::writer::CheckpointWriter;
use crate::error::StorageError;
use crate::ids::{Generation, TopicPartition};
use crate::log::{Log, LogCheckpoint};
use crate::storage::StorageShard;

/// Per-shard state that goes into the next checkpoint.
pub(crate) struct Checkpointer {
    /// Logs changed since the last checkpoint, without duplicates.
    pub(crate) changed: RefCell<Vec<TopicPartition>>,
    /// Logs dropped since the last checkpoint.
    pub(crate) dropped: RefCell<Vec<TopicPartition>>,
    /// Logs dropped before the last checkpoint whose record batches may still be in the WAL, each with the WAL's end
    /// LSN at that time. Every full checkpoint lists these logs until the WAL below that LSN is freed. Each log appears
    /// once, so the list is bounded by the number of extents (runs of record batches) that fit in the WAL.
    tombstones: RefCell<Vec<(TopicPartition, u64)>>,
    pub(crate) metadata: RefCell<Metadata>,
    pub(crate) seals: RefCell<Vec<Seal>>,
    retired_below: Cell<Generation>,
    writer: RefCell<Option<CheckpointWriter>>,
    /// Serializes checkpoints.
    lock: Semaphore,
}

/// Checkpoint state of the cluster metadata (shard 0 only).
#[derive(Default)]
pub(crate) struct Metadata {
    pub(crate) snapshot: Option<Rc<dyn Fn() -> Bytes>>,
    /// The last metadata snapshot of this broker run covers the metadata entries below this number.
    covered: Option<u64>,
}

impl Checkpointer {
    pub(crate) fn new(writer: CheckpointWriter, seals: Vec<Seal>) -> Self {
        Self {
            changed: RefCell::default(),
            dropped: RefCell::default(),
            tombstones: RefCell::default(),
            metadata: RefCell::default(),
            seals: RefCell::new(seals),
            retired_below: Cell::new(Generation(0)),
            writer: RefCell::new(Some(writer)),
            lock: Semaphore::new(1),
        }
    }
}

/// Returns whether the metadata entries below `end` are already in a snapshot or can be put in one.
pub(crate) fn covers_metadata(shared: &StorageShard, end: u64) -> bool {
    let metadata = shared.checkpoints.metadata.borrow();
    end == 0 || metadata.snapshot.is_some() || metadata.covered.is_some_and(|upto| upto >= end)
}

/// Writes a checkpoint of the changes since the last one.
///
/// With `replay_lsn`, the WAL below that LSN is no longer needed on return. The caller must then free that part of the
/// WAL, because this call may use up the WAL's reserved files. Without `replay_lsn`, the LSN at which recovery starts
/// replay is unchanged, and a result of `false` means that no checkpoint was taken because appends are waiting for a
/// free WAL file.
pub(crate) async fn checkpoint(
    shared: &Rc<StorageShard>,
    replay_lsn: Option<u64>,
    retire: bool,
) -> Result<bool, StorageError> {
    let _permit = shared.checkpoints.lock.acquire(1).await;
    let taken = shared.checkpoints.writer.borrow_mut().take();
    // The writer is missing only if shutdown cancelled a checkpoint midway. The WAL still has all the data.
    let Some(mut writer) = taken else {
        return Err(StorageError::ShuttingDown);
    };
    let result = write_checkpoint(shared, &mut writer, replay_lsn, retire).await;
    *shared.checkpoints.writer.borrow_mut() = Some(writer);
    result
}

async fn write_checkpoint(
    shared: &Rc<StorageShard>,
    writer: &mut CheckpointWriter,
    replay_lsn: Option<u64>,
    retire: bool,
) -> Result<bool, StorageError> {
    if replay_lsn.is_none() && !shared.wal.durable_unless_starved().await? {
        return Ok(false);
    }
    let full = writer.needs_full();
    let changed = std::mem::take(&mut *shared.checkpoints.changed.borrow_mut());
    let dropped = std::mem::take(&mut *shared.checkpoints.dropped.borrow_mut());
    let mut checkpoint_record = CheckpointRecord {
        partitions: dropped
            .iter()
            .map(|tp| LogCheckpoint::dropped(*tp))
            .collect(),
        ..CheckpointRecord::default()
    };
    {
        let logs = shared.logs.borrow();
        for log in changed.iter().filter_map(|tp| logs.get(tp)) {
            log.clear_changed();
        }
        let included: Vec<&Log> = if full {
            logs.values().collect()
        } else {
            changed.iter().filter_map(|tp| logs.get(tp)).collect()
        };
        checkpoint_record
            .partitions
            .extend(included.into_iter().map(Log::checkpoint_entry));
    }
    if full {
        let tombstones = shared.checkpoints.tombstones.borrow();
        let tombstones = tombstones.iter().map(|(tp, _)| LogCheckpoint::dropped(*tp));
        checkpoint_record.partitions.extend(tombstones);
    }
    let metadata_upto = take_metadata(shared, &mut checkpoint_record, full);
    // Everything that the checkpoint and its snapshots refer to must be durable before the checkpoint is written.
    let durable = match replay_lsn {
        Some(_) => shared.wal.drain().await.map(|()| true)?,
        None => shared.wal.durable_unless_starved().await?,
    };
    if !durable {
        restore_changed(shared, &changed, dropped);
        return Ok(false);
    }
    let wal_end = shared.wal.end_lsn();
    checkpoint_record.replay_lsn = replay_lsn.unwrap_or_else(|| shared.wal.replay_lsn());
    checkpoint_record.durable_lsn = shared.wal.durable_lsn();
    checkpoint_record.retired_below = if retire {
        shared.generation
    } else {
        shared.checkpoints.retired_below.get()
    };
    if shared.wal.shard == 0 && !retire {
        checkpoint_record
            .seals
            .clone_from(&shared.checkpoints.seals.borrow());
    }
    if let Err(error) = writer.write(&checkpoint_record, full).await {
        restore_changed(shared, &changed, dropped);
        return Err(error);
    }
    update_tombstones(shared, dropped, &checkpoint_record, wal_end);
    shared.wal.set_checkpoint(writer.number());
    shared
        .checkpoints
        .retired_below
        .set(checkpoint_record.retired_below);
    if let Some(upto) = metadata_upto {
        shared.checkpoints.metadata.borrow_mut().covered = Some(upto);
    }
    Ok(true)
}

/// Adds the `dropped` logs to the deleted logs that checkpoints list, and removes those whose records can no longer be
/// replayed from the WAL.
fn update_tombstones(
    shared: &StorageShard,
    dropped: Vec<TopicPartition>,
    checkpoint_record: &CheckpointRecord,
    wal_end: u64,
) {
    let mut tombstones = shared.checkpoints.tombstones.borrow_mut();
    tombstones.extend(dropped.into_iter().map(|tp| (tp, wal_end)));
    let has_previous = shared.previous.is_needed.get();
    tombstones.retain(|(_, end)| has_previous || *end > checkpoint_record.replay_lsn);
}

/// Restores the changed and dropped sets after a checkpoint was skipped or failed, so that the next one includes these
/// logs.
fn restore_changed(
    shared: &StorageShard,
    changed: &[TopicPartition],
    dropped: Vec<TopicPartition>,
) {
    let logs = shared.logs.borrow();
    let known = changed.iter().filter_map(|tp| logs.get(tp));
    known.for_each(Log::mark_changed);
    shared.checkpoints.dropped.borrow_mut().extend(dropped);
}

/// Adds a metadata snapshot to the checkpoint if it is a full checkpoint or the metadata has changed.
fn take_metadata(
    shared: &StorageShard,
    checkpoint_record: &mut CheckpointRecord,
    full: bool,
) -> Option<u64> {
    let (snapshot, covered) = {
        let metadata = shared.checkpoints.metadata.borrow();
        (metadata.snapshot.clone()?, metadata.covered)
    };
    let upto = shared.wal.metadata_next();
    let upto = mutant::mutate(Mutant::SnapshotSkipsMetadata, upto, |upto| upto + 1);
    if !full && covered == Some(upto) {
        return None;
    }
    checkpoint_record.metadata = Some((upto, snapshot()));
    Some(upto)
}
