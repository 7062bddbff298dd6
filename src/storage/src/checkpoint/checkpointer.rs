//! Takes checkpoints. A checkpoint stores the state of a shard's logs, and the position at which
//! recovery starts to replay the write-ahead log (WAL). This module tracks the changes since the
//! last checkpoint, and makes the WAL durable before it writes the next.
//!
//! [`checkpoint`] takes three steps:
//!
//! 1. It collects the state of the changed logs from memory, or of every log for a *full*
//!    checkpoint. A dropped log gets a *tombstone*, an entry that keeps recovery from bringing the
//!    log back from what is still in the WAL.
//! 2. That state may describe appends that are not durable yet. It therefore waits for the *bypass*
//!    (the large appends that go directly to their segment files), and then for the WAL.
//! 3. It adds the WAL positions (*LSNs*), and writes the record.
//!
//! If it fails or gives up, the changes are put back for the next checkpoint.
//!
//! Each *generation* (run of the broker) has its own WALs and checkpoints.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{YieldBudget, fatal};

use super::format::{CheckpointRecord, Seal};
use super::writer::CheckpointWriter;
use crate::background::pause;
use crate::bypass::Drained;
use crate::error::StorageError;
use crate::ids::{Generation, Timeline, TopicPartition};
use crate::log::{CheckpointScope, LogCheckpoint};
use crate::storage::StorageShard;

/// Delay before retrying a checkpoint that failed for lack of space.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The most passes in which a checkpoint prepares its logs' producer states.
const PREPARATION_PASSES_MAX: usize = 4;
/// The number of producers below which a pass is so short that it leaves few new changes.
const SHORT_PASS_PRODUCERS: usize = 1024;

/// Per-shard state that goes into the next checkpoint.
pub(crate) struct Checkpointer {
    /// Logs changed since the last checkpoint, without duplicates.
    pub(crate) changed: RefCell<Vec<TopicPartition>>,
    /// Logs dropped since the last checkpoint, each with the timeline (truncation count) for its
    /// [tombstone](LogCheckpoint::dropped).
    pub(crate) dropped: RefCell<Vec<(TopicPartition, Timeline)>>,
    /// Logs dropped before the last checkpoint whose record batches may still be in the WAL. Every
    /// full checkpoint lists these logs until that part of the WAL is freed.
    tombstones: RefCell<BTreeMap<TopicPartition, Tombstone>>,
    /// The final entries of the logs that are [moving](crate::log_move) to another shard. Every
    /// checkpoint lists them until that shard has stored the logs.
    pub(crate) released: RefCell<BTreeMap<TopicPartition, LogCheckpoint>>,
    /// The number of checkpoints that have begun to collect their contents.
    begun: Cell<u64>,
    /// The value of `begun` for the last checkpoint that became durable.
    completed: Cell<u64>,
    pub(crate) metadata: RefCell<Metadata>,
    /// Shard 0 only: the end LSNs of the previous generations' WALs.
    pub(crate) seals: RefCell<Vec<Seal>>,
    /// The generation below which this shard needs no files, according to its last checkpoint.
    retired_below: Cell<Generation>,
    /// The writer, which a checkpoint takes out while it runs.
    writer: RefCell<Option<CheckpointWriter>>,
    /// Serializes checkpoints.
    lock: Semaphore,
}

/// A dropped log that checkpoints still list.
struct Tombstone {
    timeline: Timeline,
    /// All WAL entries of the log are below this LSN.
    lsn: u64,
}

/// Checkpoint state of the cluster metadata (shard 0 only).
#[derive(Default)]
pub(crate) struct Metadata {
    /// The callback that serializes the current metadata.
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
            released: RefCell::default(),
            begun: Cell::new(0),
            completed: Cell::new(0),
            metadata: RefCell::default(),
            seals: RefCell::new(seals),
            retired_below: Cell::new(Generation(0)),
            writer: RefCell::new(Some(writer)),
            lock: Semaphore::new(1),
        }
    }

    /// Stops listing a partition as dropped, because it has a new log whose entries take the
    /// tombstone's place.
    pub(crate) fn remove_tombstone(&self, tp: TopicPartition) {
        self.tombstones.borrow_mut().remove(&tp);
    }
}

/// Returns whether the metadata entries below `end` are already in a snapshot, can be put in one,
/// or are no longer needed because the directory was converted from a standalone broker's to a
/// cluster node's, which keeps its metadata in a log of its own.
pub(crate) fn covers_metadata(shared: &StorageShard, end: u64) -> bool {
    let metadata = shared.checkpoints.metadata.borrow();

    // An `end` of 0 means that there are no metadata entries to cover.
    end == 0
        || shared.is_cluster_node()
        || metadata.snapshot.is_some()
        || metadata.covered.is_some_and(|upto| upto >= end)
}

/// What a checkpoint declares obsolete, besides recording the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    /// Nothing. The LSN at which recovery starts replay is unchanged.
    Ordinary,
    /// The WAL below `replay_lsn`. The caller must then free that part of the WAL, because the
    /// checkpoint may use up the WAL's reserved files.
    FreeWal { replay_lsn: u64 },
    /// The files of previous generations, as far as this shard is concerned.
    RetireGenerations,
}

/// Writes a checkpoint of the changes since the last one.
///
/// Returns `false` if no checkpoint was taken because appends are waiting for a free WAL file. That
/// never happens with [`CheckpointKind::FreeWal`].
pub(crate) async fn checkpoint(
    shared: &Rc<StorageShard>,
    kind: CheckpointKind,
) -> Result<bool, StorageError> {
    let _permit = shared.checkpoints.lock.acquire(1).await;
    checkpoint_locked(shared, kind).await
}

/// Waits until a checkpoint that includes all changes so far is durable. Concurrent callers share
/// one. Retries while the WAL or the disk is full, until the shard shuts down.
pub(crate) async fn checkpoint_with_retry(shared: &Rc<StorageShard>) -> Result<(), StorageError> {
    let checkpoints = &shared.checkpoints;

    // A checkpoint that has already begun may lack the caller's changes, so the next one is needed.
    let wanted = checkpoints.begun.get() + 1;
    loop {
        let permit = checkpoints.lock.acquire(1).await;
        if checkpoints.completed.get() >= wanted {
            return Ok(());
        }

        match Box::pin(checkpoint_locked(shared, CheckpointKind::Ordinary)).await {
            Ok(true) => return Ok(()),
            Ok(false) | Err(StorageError::ShuttingDown) => {}
            Err(error) if error.is_no_space() => {}
            Err(error) => fatal(&format!("checkpoint failed: {error}")),
        }

        drop(permit);
        if !pause(shared, RETRY_PAUSE).await {
            return Err(StorageError::ShuttingDown);
        }
    }
}

/// Takes a [`checkpoint`]. The caller holds the checkpoint lock.
async fn checkpoint_locked(
    shared: &Rc<StorageShard>,
    kind: CheckpointKind,
) -> Result<bool, StorageError> {
    let taken = shared.checkpoints.writer.borrow_mut().take();
    // The writer is missing only if shutdown cancelled a checkpoint midway. The WAL still has all
    // the data.
    let Some(mut writer) = taken else {
        return Err(StorageError::ShuttingDown);
    };
    let result = write_checkpoint(shared, &mut writer, kind).await;
    *shared.checkpoints.writer.borrow_mut() = Some(writer);
    result
}

async fn write_checkpoint(
    shared: &Rc<StorageShard>,
    writer: &mut CheckpointWriter,
    kind: CheckpointKind,
) -> Result<bool, StorageError> {
    let replay_lsn = match kind {
        CheckpointKind::FreeWal { replay_lsn } => Some(replay_lsn),
        CheckpointKind::Ordinary | CheckpointKind::RetireGenerations => None,
    };
    let frees_wal = replay_lsn.is_some();
    let retires_generations = kind == CheckpointKind::RetireGenerations;

    // A checkpoint that frees no WAL file must not wait for WAL space. It holds the lock that the
    // checkpoint which would free a file needs, so give up instead.
    if !frees_wal && !shared.wal.durable_unless_starved().await? {
        return Ok(false);
    }

    let full = writer.needs_full();
    // Collect the contents, and then wait until everything that they refer to is durable in the
    // WAL.
    let Contents {
        mut checkpoint_record,
        changed,
        dropped,
        metadata_upto,
    } = collect_contents(shared, full).await?;
    let durable = if frees_wal {
        // This wait may use the WAL's reserved space, so a full WAL does not block it.
        shared.wal.drain().await.map(|()| true)
    } else {
        shared.wal.durable_unless_starved().await
    };
    if !matches!(durable, Ok(true)) {
        restore_changed(shared, &changed, dropped);
        return durable;
    }

    // Add the WAL positions, and write the record.
    let wal_end = shared.wal.end_lsn();
    checkpoint_record.replay_lsn = replay_lsn.unwrap_or_else(|| shared.wal.replay_lsn());
    checkpoint_record.durable_lsn = shared.wal.durable_lsn();
    checkpoint_record.retired_below = if retires_generations {
        shared.generation
    } else {
        shared.checkpoints.retired_below.get()
    };

    // The seals record where the previous generations' WALs end. Repeat them for as long as those
    // WALs are needed.
    if shared.wal.shard == 0 && !retires_generations {
        checkpoint_record
            .seals
            .clone_from(&shared.checkpoints.seals.borrow());
    }

    if let Err(error) = writer.write(&checkpoint_record, full).await {
        restore_changed(shared, &changed, dropped);
        return Err(error);
    }

    // The checkpoint is durable. Update the state in memory to match it.
    update_tombstones(shared, dropped, &checkpoint_record, wal_end, frees_wal);
    shared
        .checkpoints
        .completed
        .set(shared.checkpoints.begun.get());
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

/// The contents of a checkpoint, and the changes that it covers.
struct Contents {
    checkpoint_record: CheckpointRecord,
    changed: Vec<TopicPartition>,
    dropped: Vec<(TopicPartition, Timeline)>,
    /// The number of metadata entries that the checkpoint's snapshot covers, if it has a snapshot.
    metadata_upto: Option<u64>,
}

/// Takes the changes since the last checkpoint, and waits until all appends that they describe have
/// reached the WAL.
async fn collect_contents(shared: &StorageShard, full: bool) -> Result<Contents, StorageError> {
    prepare_producer_states(shared).await;
    loop {
        shared.checkpoints.begun.update(|begun| begun + 1);
        let changed = std::mem::take(&mut *shared.checkpoints.changed.borrow_mut());
        let dropped = std::mem::take(&mut *shared.checkpoints.dropped.borrow_mut());
        let mut checkpoint_record = take_log_entries(shared, &changed, &dropped, full);
        let metadata_upto = add_metadata_snapshot(shared, &mut checkpoint_record, full);

        let drained = if mutant::is_injected(Mutant::CheckpointOvertakesBypass) {
            Ok(Drained::Completely)
        } else {
            shared.bypass.drain().await
        };
        if matches!(drained, Ok(Drained::Completely)) {
            return Ok(Contents {
                checkpoint_record,
                changed,
                dropped,
                metadata_upto,
            });
        }
        // An entry may describe appends that were discarded. Its log is dropped or offline now, so
        // start again.
        restore_changed(shared, &changed, dropped);
        drained?;
    }
}

/// Lets the changed logs encode their changed producers, yielding in between. The collection of the
/// entries then encodes only the producers that have appended during the last pass.
async fn prepare_producer_states(shared: &StorageShard) {
    let mut work = YieldBudget::default();
    for _ in 0..PREPARATION_PASSES_MAX {
        let changed = shared.checkpoints.changed.borrow().clone();
        let mut pass_count = 0;
        for tp in changed {
            let log = shared.logs.borrow().get(&tp).cloned();
            let encoded_count = log.map_or(0, |log| log.prepare_checkpoint());
            pass_count += encoded_count;
            work.spend(encoded_count).await;
        }
        if pass_count < SHORT_PASS_PRODUCERS {
            return;
        }
    }
}

/// Returns a record with the entries of the dropped, released and changed logs or, with `full`, of
/// all logs and tombstones. Clears the changed logs' flags, so that their next change lists them
/// again.
fn take_log_entries(
    shared: &StorageShard,
    changed: &[TopicPartition],
    dropped: &[(TopicPartition, Timeline)],
    full: bool,
) -> CheckpointRecord {
    let logs = shared.logs.borrow();
    let changed = changed.iter().filter_map(|tp| logs.get(tp));
    for log in changed.clone() {
        log.clear_changed();
    }

    let scope = CheckpointScope {
        number: shared.checkpoints.begun.get(),
        durable_number: shared.checkpoints.completed.get(),
        is_full: full,
    };
    let mut record = CheckpointRecord::default();
    for (tp, timeline) in dropped {
        record
            .partitions
            .push(LogCheckpoint::dropped(*tp, *timeline));
    }
    if full {
        for log in logs.values() {
            log.add_to_checkpoint(&mut record, scope);
        }
        for (tp, tombstone) in shared.checkpoints.tombstones.borrow().iter() {
            let entry = LogCheckpoint::dropped(*tp, tombstone.timeline);
            record.partitions.push(entry);
        }
    } else {
        for log in changed {
            log.add_to_checkpoint(&mut record, scope);
        }
    }

    let released = shared.checkpoints.released.borrow();
    record.partitions.extend(released.values().cloned());
    record
}

/// Adds the `dropped` logs to the tombstones that full checkpoints list, and removes the tombstones
/// that are no longer needed. A tombstone is needed while recovery could find its log in a WAL or
/// an older checkpoint. `frees_wal` tells whether the checkpoint advances the replay LSN.
fn update_tombstones(
    shared: &StorageShard,
    dropped: Vec<(TopicPartition, Timeline)>,
    checkpoint_record: &CheckpointRecord,
    wal_end: u64,
    frees_wal: bool,
) {
    // Decide how long the new tombstones must live.
    //
    // A standalone broker's recovery discards the leftovers of a deleted topic by itself, so the
    // current end of the WAL is a good enough bound.
    //
    // A cluster node's recovery would restore the leftovers. Its tombstones must last until no
    // shard needs previous generations. They must also outlast any copy of the log's records that
    // is still on its way to a newer WAL file. So they start without a bound (`u64::MAX`), and get
    // one below when a WAL file is next freed, because no copy is in flight then.
    let is_cluster_node = shared.is_cluster_node();
    let new_tombstone_lsn = if is_cluster_node { u64::MAX } else { wal_end };
    let needs_previous_generations = if is_cluster_node {
        shared.previous.handoff.has_previous()
    } else {
        shared.previous.is_needed.get()
    };

    let mut tombstones = shared.checkpoints.tombstones.borrow_mut();
    for (tp, timeline) in dropped {
        tombstones.insert(
            tp,
            Tombstone {
                timeline,
                lsn: new_tombstone_lsn,
            },
        );
    }

    tombstones.retain(|_, tombstone| {
        if frees_wal {
            tombstone.lsn = tombstone.lsn.min(wal_end);
        }
        let may_be_replayed = tombstone.lsn > checkpoint_record.replay_lsn;
        needs_previous_generations || may_be_replayed
    });
}

/// Restores the changed and dropped sets after a checkpoint was skipped or failed, so that the next
/// one includes these logs.
fn restore_changed(
    shared: &StorageShard,
    changed: &[TopicPartition],
    dropped: Vec<(TopicPartition, Timeline)>,
) {
    let logs = shared.logs.borrow();
    for log in changed.iter().filter_map(|tp| logs.get(tp)) {
        log.mark_changed();
    }
    shared.checkpoints.dropped.borrow_mut().extend(dropped);
}

/// Adds a metadata snapshot to the checkpoint if it is a full checkpoint or the metadata has
/// changed. Returns the number of metadata entries that the added snapshot covers.
fn add_metadata_snapshot(
    shared: &StorageShard,
    checkpoint_record: &mut CheckpointRecord,
    full: bool,
) -> Option<u64> {
    // Release the borrow before the callback runs.
    let metadata = shared.checkpoints.metadata.borrow();
    let snapshot = metadata.snapshot.clone()?;
    let covered = metadata.covered;
    drop(metadata);

    let upto = shared.wal.metadata_next();
    let upto = mutant::mutate(Mutant::SnapshotSkipsMetadata, upto, |upto| upto + 1);
    if !full && covered == Some(upto) {
        return None;
    }

    checkpoint_record.metadata = Some((upto, snapshot()));
    Some(upto)
}
