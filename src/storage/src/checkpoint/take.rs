//! Takes checkpoints: what has changed since the last one, and what has to be durable before the next.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::sync::Semaphore;

use super::format::{Group, Seal};
use super::writer::CheckpointWriter;
use crate::error::StorageError;
use crate::ids::{Generation, TopicPartition};
use crate::log::{Log, PartitionRecord};
use crate::storage::Shared;

/// What a shard's next checkpoint has to say.
pub(crate) struct Checkpointer {
    /// Logs changed since the last checkpoint, each once.
    pub(crate) changed: RefCell<Vec<TopicPartition>>,
    /// Logs dropped since the last checkpoint.
    pub(crate) dropped: RefCell<Vec<TopicPartition>>,
    /// Logs dropped before it whose runs may still be in the WAL, each with where it ended then:
    /// every full checkpoint names them until the WAL below is free. A log takes part once, so
    /// they are fewer than the runs that the WAL has room for.
    tombstones: RefCell<Vec<(TopicPartition, u64)>>,
    pub(crate) metadata: RefCell<Metadata>,
    pub(crate) seals: RefCell<Vec<Seal>>,
    retired_below: Cell<Generation>,
    writer: RefCell<Option<CheckpointWriter>>,
    /// Held while a checkpoint is taken: one at a time.
    turn: Semaphore,
}

/// Shard 0's metadata, as far as checkpoints care.
#[derive(Default)]
pub(crate) struct Metadata {
    pub(crate) snapshot: Option<Rc<dyn Fn() -> Bytes>>,
    /// The last snapshot of this generation covers the entries below this number.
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
            turn: Semaphore::new(1),
        }
    }
}

/// Whether metadata entries below this number are, or can be, in a snapshot.
pub(crate) fn covers_metadata(shared: &Shared, end: u64) -> bool {
    let metadata = shared.checkpoints.metadata.borrow();
    end == 0 || metadata.snapshot.is_some() || metadata.covered.is_some_and(|had| had >= end)
}

/// Takes a checkpoint of what has changed. With `replay_lsn`, the WAL below it is free when this
/// returns: the caller must free it, as this may use up the ring's reserve. Otherwise replay begins where
/// it did, and `false` says that no checkpoint was taken because appends wait for a free file.
pub(crate) async fn checkpoint(
    shared: &Rc<Shared>,
    replay_lsn: Option<u64>,
    retire: bool,
) -> Result<bool, StorageError> {
    let _one = shared.checkpoints.turn.acquire(1).await;
    let taken = shared.checkpoints.writer.borrow_mut().take();
    // The writer is gone only when shutdown has cancelled a checkpoint half way: the WAL has it all.
    let Some(mut writer) = taken else {
        return Err(StorageError::ShuttingDown);
    };
    let result = write_checkpoint(shared, &mut writer, replay_lsn, retire).await;
    *shared.checkpoints.writer.borrow_mut() = Some(writer);
    result
}

async fn write_checkpoint(
    shared: &Rc<Shared>,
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
    let mut group = Group {
        partitions: dropped
            .iter()
            .map(|tp| PartitionRecord::dropped(*tp))
            .collect(),
        ..Group::default()
    };
    {
        let logs = shared.logs.borrow();
        for log in changed.iter().filter_map(|tp| logs.get(tp)) {
            log.clear_changed();
        }
        let named: Vec<&Log> = if full {
            logs.values().collect()
        } else {
            changed.iter().filter_map(|tp| logs.get(tp)).collect()
        };
        group.partitions.extend(named.into_iter().map(Log::record));
    }
    if full {
        let buried = shared.checkpoints.tombstones.borrow();
        let buried = buried.iter().map(|(tp, _)| PartitionRecord::dropped(*tp));
        group.partitions.extend(buried);
    }
    let metadata_upto = take_metadata(shared, &mut group, full);
    // What the records and the snapshots speak of has to be durable before they count.
    let durable = match replay_lsn {
        Some(_) => shared.wal.drain().await.map(|()| true)?,
        None => shared.wal.durable_unless_starved().await?,
    };
    if !durable {
        still_changed(shared, &changed, dropped);
        return Ok(false);
    }
    let wal_end = shared.wal.end_lsn();
    group.replay_lsn = replay_lsn.unwrap_or_else(|| shared.wal.replay_lsn());
    group.durable_lsn = shared.wal.durable_lsn();
    group.retired_below = if retire {
        shared.generation
    } else {
        shared.checkpoints.retired_below.get()
    };
    if shared.wal.shard == 0 && !retire {
        group.seals.clone_from(&shared.checkpoints.seals.borrow());
    }
    if let Err(error) = writer.write(&group, full).await {
        still_changed(shared, &changed, dropped);
        return Err(error);
    }
    bury(shared, dropped, &group, wal_end);
    shared.wal.set_checkpoint(writer.number());
    shared.checkpoints.retired_below.set(group.retired_below);
    if let Some(upto) = metadata_upto {
        shared.checkpoints.metadata.borrow_mut().covered = Some(upto);
    }
    Ok(true)
}

/// Remembers the logs dropped as long as their runs may be read again, and forgets the others.
fn bury(shared: &Shared, dropped: Vec<TopicPartition>, group: &Group, wal_end: u64) {
    let mut tombstones = shared.checkpoints.tombstones.borrow_mut();
    tombstones.extend(dropped.into_iter().map(|tp| (tp, wal_end)));
    let has_past = shared.past.is_needed.get();
    tombstones.retain(|(_, end)| has_past || *end > group.replay_lsn);
}

/// No checkpoint was taken: the next one has to name these logs.
fn still_changed(shared: &Shared, changed: &[TopicPartition], dropped: Vec<TopicPartition>) {
    let logs = shared.logs.borrow();
    let known = changed.iter().filter_map(|tp| logs.get(tp));
    known.for_each(Log::mark_changed);
    shared.checkpoints.dropped.borrow_mut().extend(dropped);
}

/// Puts a metadata snapshot into the group if there is something new to say.
fn take_metadata(shared: &Shared, group: &mut Group, full: bool) -> Option<u64> {
    let (snapshot, covered) = {
        let metadata = shared.checkpoints.metadata.borrow();
        (metadata.snapshot.clone()?, metadata.covered)
    };
    let upto = shared.wal.metadata_next();
    let upto = planted::twist(Planted::SnapshotSkipsMetadata, upto, |upto| upto + 1);
    if !full && covered == Some(upto) {
        return None;
    }
    group.metadata = Some((upto, snapshot()));
    Some(upto)
}
