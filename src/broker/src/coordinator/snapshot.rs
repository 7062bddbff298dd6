//! Writes snapshots of a coordinator's state, a few records at a time, to keep loads short.
//!
//! A snapshot is due when the log has grown by the size of the previous snapshot, or by a
//! configured minimum if that is larger. However long the log is, a load therefore reads at most
//! one snapshot plus a similar amount of log, and writing snapshots costs about as much I/O as
//! writing the records did.
//!
//! A snapshot is a local copy of the group or transaction state, in the form of records.
//! [`begin_if_due`] is called after each event that the coordinator handles.
//!
//! Only leaders take snapshots, so a load after a failover usually reads the whole compacted log. A
//! shutdown takes none, because it must be quick and the load time is bounded anyway.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.

use std::rc::Rc;

use tailwater_partition::PartitionError;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{spawn, yield_now};

use super::CoordinatorKind;
use super::runtime::{CoordinatorRuntime, batch_of};

/// The approximate number of record bytes serialized between yields, which takes a fraction of a
/// millisecond. Each such chunk is written as one batch; a larger record gets a batch of its own.
const PIECE_BYTES: usize = 64 * 1024;

/// Starts a snapshot task if a snapshot is due.
pub(super) fn begin_if_due<M: CoordinatorKind>(runtime: &Rc<CoordinatorRuntime<M>>) {
    if runtime.begin_snapshot() {
        spawn("coordinator snapshot", take(runtime.clone())).detach();
    }
}

/// Writes a snapshot and schedules the next one.
async fn take<M: CoordinatorKind>(runtime: Rc<CoordinatorRuntime<M>>) {
    let covered = runtime.since_snapshot();
    let written = write(&runtime).await;
    if let Err(error) = &written {
        let partition = runtime.partition().name();
        tracing::warn!(
            partition,
            %error,
            "failed to write coordinator snapshot; the next load will replay more of the log"
        );
    }
    runtime.end_snapshot(covered, written.ok().flatten());
}

/// Writes a snapshot and returns its size in bytes, or `None` if the state machine was replaced in
/// the meantime or its records were not committed in time.
async fn write<M: CoordinatorKind>(
    runtime: &CoordinatorRuntime<M>,
) -> Result<Option<u64>, PartitionError> {
    let load_count = runtime.load_count();
    let mut writer = runtime.partition().begin_snapshot().await?;

    // Write the state in pieces. The state machine keeps serving requests between them, and the
    // cursor `after` says where the previous piece ended.
    let mut after = None;
    let mut held_back = Vec::new();
    loop {
        let taken = runtime.snapshot_after(load_count, after.as_ref(), PIECE_BYTES);
        let Some((records, next)) = taken else {
            return Ok(None);
        };
        if !records.is_empty() {
            let piece = batch_of(&records, None);
            if M::EVICTS {
                held_back.push(piece);
            } else {
                writer.push(&piece).await?;
            }
        }
        if next.is_none() {
            break;
        }
        after = next;
        yield_now().await;
    }

    // The evicted state is read last, so that it includes what was evicted in the meantime. It is
    // written first, because the state in memory may be newer and must replace it in a load.
    if !M::snapshot_evicted(runtime, &mut writer).await? {
        return Ok(None);
    }
    for piece in held_back {
        writer.push(&piece).await?;
    }

    // Wait for the commit before finishing. The snapshot may reflect any record appended so far,
    // and a later leader may lack the records that are not committed.
    if runtime.is_in_cluster() && !mutant::is_injected(Mutant::SnapshotAboveHighWatermark) {
        let end_offset = runtime.partition().log_end();
        if runtime.wait_committed(end_offset).await.is_err() {
            return Ok(None);
        }
    }

    Ok(Some(writer.finish().await?))
}
