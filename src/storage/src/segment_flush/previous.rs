//! Moves a shard's data out of the files of earlier broker runs (*generations*), and deletes those
//! files. After startup, the recovered logs still read from the old write-ahead log (WAL) files any
//! records that are not yet in a segment file. The segment flush task calls this module until those
//! files are gone.
//!
//! 1. Each shard copies those records to their segment files (*flushes* them) or to the current WAL
//!    (*relocates* them). It then takes a checkpoint, so that its recovery no longer needs the old
//!    files ([`retire_previous_generations`]).
//! 2. When all shards have done so, shard 0 records that in another checkpoint and deletes the
//!    files ([`remove_previous_generations`]).

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_shards::dir;

use super::{AtRelocationLimit, any_log_depends_on, move_out_live_data};
use crate::checkpoint::checkpointer::{CheckpointKind, checkpoint};
use crate::checkpoint::reader;
use crate::error::StorageError;
use crate::ids::Generation;
use crate::log::Log;
use crate::recovery::StartupCoordination;
use crate::storage::StorageShard;
use crate::wal::end_marker;
use crate::wal::file::{WalFile, WalName};
use crate::wal::ring::FREE_FROM_PERCENT;

/// A shard's progress in retiring previous generations.
pub(crate) struct PreviousGenerations {
    /// Whether this shard still needs WAL or checkpoint files of previous generations.
    pub(crate) is_needed: Cell<bool>,
    /// Whether all shards have stopped needing the previous generations' files, so that the files
    /// can be deleted.
    pub(super) is_removable: Cell<bool>,
    /// The state that all shards share, through which shard 0 learns when every shard is done with
    /// the old files.
    pub(crate) handoff: Arc<StartupCoordination>,
}

impl PreviousGenerations {
    pub(crate) fn new(handoff: Arc<StartupCoordination>) -> Self {
        Self {
            is_needed: Cell::new(handoff.has_previous()),
            is_removable: Cell::new(false),
            handoff,
        }
    }
}

/// Removes this shard's dependence on previous generations' files. Once all shards have done so,
/// shard 0 deletes the files.
///
/// If that is not possible yet, returns `Ok` with `is_needed` still set, and the flush task calls
/// again later.
pub(super) async fn retire_previous_generations(
    shared: &Rc<StorageShard>,
) -> Result<(), StorageError> {
    // A standalone broker keeps its cluster metadata in the WAL of shard 0.
    let has_metadata = shared.wal.shard == 0 && !shared.is_cluster_node();
    if has_metadata && shared.checkpoints.metadata.borrow().snapshot.is_none() {
        // Keep the old WAL for now: until a metadata snapshot can be taken, it holds the only copy
        // of the metadata.
        return Ok(());
    }

    let current = shared.generation;
    let is_old = |file: &WalFile| file.name.generation < current;
    let logs: Vec<Log> = shared.logs.borrow().values().cloned().collect();
    if shared.wal.is_starved() || shared.wal.used_percent() >= FREE_FROM_PERCENT {
        // Copying old records into the current WAL needs space there, so return and let WAL files
        // be freed first.
        return Ok(());
    }

    // Move out the records. The space for relocation is limited, so this may take several calls.
    let at_limit = AtRelocationLimit::Stop;
    Box::pin(move_out_live_data(shared, &logs, at_limit, is_old)).await?;
    if any_log_depends_on(&logs, is_old) {
        shared.wal.signals.needs_segment_flush.notify_one();
        return Ok(());
    }

    // After this checkpoint, recovery needs none of the old files for this shard. The checkpoint is
    // skipped while appends wait for WAL space.
    if !Box::pin(checkpoint(shared, CheckpointKind::Ordinary)).await? {
        return Ok(());
    }
    shared.previous.is_needed.set(false);
    shared.previous.handoff.record_shard_retired();

    // Shard 0 deletes the files once the last shard is done.
    if shared.wal.shard == 0 {
        let shared = Rc::clone(shared);
        tailwater_shards::spawn("retire-generations", async move {
            shared.previous.handoff.all_retired.triggered().await;
            shared.previous.is_removable.set(true);
            shared.wal.signals.needs_segment_flush.notify_one();
        })
        .detach();
    }
    Ok(())
}

/// Takes a checkpoint that retires all previous generations, and then deletes their files in any
/// order.
pub(super) async fn remove_previous_generations(
    shared: &Rc<StorageShard>,
) -> Result<(), StorageError> {
    // If the checkpoint is skipped because appends wait for WAL space, the flush task calls again
    // later.
    if !Box::pin(checkpoint(shared, CheckpointKind::RetireGenerations)).await? {
        return Ok(());
    }
    shared.previous.is_removable.set(false);
    shared.previous.handoff.clear_has_previous();

    // The seals, which record where the old WALs end, are no longer needed either.
    shared.checkpoints.seals.borrow_mut().clear();

    // Collect the old WAL files, end markers and checkpoint files.
    let wal_dir = shared.config.wal_path();
    let entries = dir::list(&wal_dir)
        .await
        .map_err(StorageError::io("cannot list", &wal_dir))?;
    let mut old = Vec::new();
    for entry in &entries {
        if generation_of(&entry.name).is_some_and(|generation| generation < shared.generation) {
            old.push(wal_dir.join(&entry.name));
        }
    }
    for (wal, paths) in reader::list(&shared.config.data_dir).await? {
        if wal.generation < shared.generation {
            old.extend(paths);
        }
    }

    for path in old {
        dir::remove_file(&path)
            .await
            .map_err(StorageError::io("cannot remove", &path))?;
    }
    Ok(())
}

/// Returns the generation in the name of a WAL file or an end marker file.
fn generation_of(file_name: &str) -> Option<Generation> {
    if let Some(name) = WalName::parse(file_name) {
        return Some(name.generation);
    }
    end_marker::parse_name(file_name).map(|wal| wal.generation)
}
