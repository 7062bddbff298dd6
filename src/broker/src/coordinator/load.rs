//! Rebuilds a coordinator's in-memory state from its partition of the internal topic.
//!
//! [`load`] runs as a task when this shard becomes the partition's leader, and again after an
//! append has failed. It restores the *snapshot*, a local copy of the state as of some offset, and
//! replays the log after that offset. Without a usable snapshot it replays the whole log. Loading
//! yields between reads and after each time slice, so that it does not stall the shard.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_backoff::Backoff;
use tailwater_coordinator::Record;
use tailwater_partition::Partition;
use tailwater_record::{EndTxnMarker, Limits, RecordStream, Workspace, batches};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep, yield_now};

use super::runtime::{CoordinatorRuntime, LoadedBytes};
use super::{CoordinatorKind, Coordinators};
use crate::BrokerError;
use crate::broker::BrokerShard;

/// Bytes per log read.
const READ_BYTES: usize = 256 * 1024;
/// The time spent replaying records between yields.
const SLICE: Duration = Duration::from_micros(300);
/// The delay after a failed load.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Loads the coordinator and activates it. Retries until that succeeds or the coordinator is
/// closed.
pub(crate) async fn load<M: CoordinatorKind>(
    broker: Rc<BrokerShard>,
    runtime: Rc<CoordinatorRuntime<M>>,
) {
    let mut backoff = RETRY_BACKOFF;
    while runtime.is_loading() && !broker.is_stopping() {
        match read(&broker, &runtime).await {
            Ok((machine, read)) => {
                if runtime.is_loading() && !runtime.serve(machine, read, &*broker.image()) {
                    // Loading succeeded, but the records that the coordinator writes on activation
                    // could not be appended. Back off before loading again.
                    sleep(backoff.peek()).await;
                    continue;
                }
                // `true` says that the activation step has not failed.
                Coordinators::after_step(&broker, &runtime, true);
                return;
            }
            Err(_) if !runtime.is_loading() => return,
            Err(error) => {
                let partition = runtime.partition().name();
                let error = error.log_message();
                tracing::error!(
                    partition,
                    error,
                    coordinator = M::NAME,
                    "failed to load coordinator state; retrying"
                );
                runtime.note_failed_load();
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Replays the log into a new state machine. Also returns the snapshot bytes and log bytes that
/// were read.
async fn read<M: CoordinatorKind>(
    broker: &Rc<BrokerShard>,
    runtime: &CoordinatorRuntime<M>,
) -> Result<(M, LoadedBytes), BrokerError> {
    let partition = runtime.partition();

    // Wait until the whole log is committed, including the appends of the previous state machine or
    // leader, so that the new state machine acts on nothing that could still be lost.
    if !mutant::is_injected(Mutant::CoordinatorServesUncommittedTail) {
        runtime
            .wait_committed_indefinitely(partition.log_end())
            .await?;
    }

    // Fail now if corruption has taken the partition offline. If all its data is gone, there would
    // be no read that could report the corruption.
    partition.check_online()?;

    // Try the snapshot, followed by the rest of the log.
    let mut workspace = Workspace::new();
    let mut loaded = None;
    let mut snapshot_bytes = 0;
    if let Some(mut restored) = from_snapshot(broker, runtime, &mut workspace).await {
        let replayed = replay_log(
            broker,
            runtime,
            &mut workspace,
            restored.from,
            &mut restored.machine,
        )
        .await?;
        // Use the snapshot only if the log after it has no gaps. As a follower, this replica may
        // have copied that part of the log after the leader had compacted it. A tombstone may then
        // be missing, and the snapshot would bring the deleted key back.
        if replayed.is_complete {
            loaded = Some((restored.machine, replayed));
            snapshot_bytes = restored.bytes;
        }
    }

    // Without a usable snapshot, replay the whole log.
    let (mut machine, Replayed { records, bytes, .. }) = match loaded {
        Some(loaded) => loaded,
        None => {
            let mut machine = new_machine(broker, runtime);
            let from = partition.log_start();
            let replayed = replay_log(broker, runtime, &mut workspace, from, &mut machine).await?;
            (machine, replayed)
        }
    };

    // Let the state machine prepare for serving, one time slice at a time.
    while runtime.prepare(&mut machine, &*broker.image()) {
        yield_now().await;
    }

    if records > 0 || snapshot_bytes > 0 {
        let partition = partition.name();
        tracing::info!(
            partition,
            snapshot_bytes,
            records,
            coordinator = M::NAME,
            "loaded coordinator state"
        );
    }
    let loaded_bytes = LoadedBytes {
        snapshot: snapshot_bytes,
        log: bytes,
    };
    Ok((machine, loaded_bytes))
}

/// Creates an empty state machine, and drops what an earlier one has evicted.
fn new_machine<M: CoordinatorKind>(broker: &BrokerShard, runtime: &CoordinatorRuntime<M>) -> M {
    runtime.release_state();
    M::new(M::config(broker))
}

/// Replays the slices of one read like [`replay_batches`], and then accounts for the state's memory
/// and evicts what does not fit.
async fn replay_read<M: CoordinatorKind>(
    broker: &BrokerShard,
    runtime: &CoordinatorRuntime<M>,
    workspace: &mut Workspace,
    slices: &[Bytes],
    from: i64,
    machine: &mut M,
) -> Result<u64, BrokerError> {
    let _permit = if M::EVICTS {
        Some(M::coordinators(broker).replaying.acquire(1).await)
    } else {
        None
    };

    let mut records = 0;
    for slice in slices {
        records += replay_batches(workspace, runtime.partition(), slice, from, machine).await?;
    }
    runtime.note_loading(machine);
    M::evict_while_loading(broker, runtime, machine).await?;
    Ok(records)
}

/// The result of replaying a part of the log.
struct Replayed {
    /// The number of records, including transaction markers.
    records: u64,
    bytes: u64,
    /// Whether every offset had a record, which means that compaction has not removed any.
    is_complete: bool,
}

/// Replays the log from offset `from` to its end.
async fn replay_log<M: CoordinatorKind>(
    broker: &BrokerShard,
    runtime: &CoordinatorRuntime<M>,
    workspace: &mut Workspace,
    from: i64,
    machine: &mut M,
) -> Result<Replayed, BrokerError> {
    let partition = runtime.partition();
    let log_end = partition.log_end();
    let mut offset = from;
    let mut records = 0_u64;
    let mut bytes = 0_u64;

    while offset < log_end {
        if runtime.is_closed() {
            return Err(BrokerError::NotLeaderOrFollower);
        }

        let found = partition.replay(offset, log_end, READ_BYTES).await?;
        if found.next == offset {
            return Err(BrokerError::Storage {
                detail: format!(
                    "no batch found at offset {offset}, below the log end offset {log_end}"
                ),
            });
        }

        bytes += found.bytes as u64;
        let slices = joined(found.slices.into_vec());
        let log_start = partition.log_start();
        records += replay_read(broker, runtime, workspace, &slices, log_start, machine).await?;
        offset = found.next;
    }

    Ok(Replayed {
        records,
        bytes,
        is_complete: records >= log_end.abs_diff(from),
    })
}

/// A state machine restored from a snapshot.
struct RestoredSnapshot<M> {
    machine: M,
    /// The offset at which log replay continues.
    from: i64,
    bytes: u64,
}

/// Restores a state machine from the snapshot. Returns `None` if there is no valid snapshot.
async fn from_snapshot<M: CoordinatorKind>(
    broker: &BrokerShard,
    runtime: &CoordinatorRuntime<M>,
    workspace: &mut Workspace,
) -> Option<RestoredSnapshot<M>> {
    let partition = runtime.partition();
    // Skip the I/O for an empty log, so that a new coordinator is available immediately.
    if partition.log_end() == 0 {
        return None;
    }

    let mut snapshot = partition.open_snapshot().await?;
    let mut machine = new_machine(broker, runtime);
    loop {
        let replayed = match snapshot.next().await {
            Ok(None) => break,
            Ok(Some(piece)) => {
                // Snapshot batches have their own offsets, starting at 0.
                replay_read(broker, runtime, workspace, &[piece], 0, &mut machine).await
            }
            Err(error) => Err(corrupt(&error)),
        };
        if let Err(error) = replayed {
            let partition = partition.name();
            let error = error.log_message();
            tracing::warn!(
                partition,
                error,
                coordinator = M::NAME,
                "ignoring invalid coordinator snapshot"
            );
            return None;
        }
    }

    Some(RestoredSnapshot {
        machine,
        from: snapshot.from(),
        bytes: snapshot.bytes(),
    })
}

/// Concatenates the slices if any of them ends in the middle of a batch.
fn joined(slices: Vec<Bytes>) -> Vec<Bytes> {
    let whole = |slice: &Bytes| batches(slice).all(|batch| batch.is_ok());
    if slices.iter().all(whole) {
        return slices;
    }
    vec![slices.concat().into()]
}

/// Replays the batches in `bytes` that end after offset `from`, and returns the number of records.
pub(crate) async fn replay_batches<M: CoordinatorKind>(
    workspace: &mut Workspace,
    partition: &Partition,
    bytes: &[u8],
    from: i64,
    machine: &mut M,
) -> Result<u64, BrokerError> {
    let mut records = 0;
    for found in batches(bytes) {
        let found = found.map_err(|error| corrupt(&error))?;
        if found.header.next_offset() <= from {
            continue;
        }
        let batch = bytes.get(found.range).unwrap_or_default();
        let attributes = found.header.attributes;

        // A transaction marker commits or aborts the producer's earlier records.
        if attributes.is_control() {
            if let Some(marker) = EndTxnMarker::of_batch(&found.header, batch) {
                machine.replay_txn_marker(found.header.producer_id, marker.commits);
                records += 1;
            }
            continue;
        }

        let transaction = attributes
            .is_transactional()
            .then_some(found.header.producer_id);
        let mut stream = RecordStream::new(batch, &found.header, &Limits::default(), workspace)
            .map_err(|error| corrupt(&error))?;

        // Replay the batch's records, and yield after each time slice.
        let mut began = now();
        while let Some(record) = stream.next().map_err(|error| corrupt(&error))? {
            // Copy the record so that the state machine does not keep whole batches in memory.
            let record = Record {
                key: Bytes::copy_from_slice(record.key.unwrap_or_default()),
                value: record.value.map(Bytes::copy_from_slice),
            };
            if let Err(error) = machine.replay(&record, transaction) {
                let partition = partition.name();
                tracing::warn!(
                    partition,
                    %error,
                    coordinator = M::NAME,
                    "skipping undecodable coordinator record"
                );
            }
            records += 1;
            if began.elapsed() >= SLICE {
                yield_now().await;
                began = now();
            }
        }
    }

    yield_now().await;
    Ok(records)
}

/// Converts a decoding error to a storage error.
fn corrupt(error: &impl std::fmt::Display) -> BrokerError {
    BrokerError::Storage {
        detail: error.to_string(),
    }
}
