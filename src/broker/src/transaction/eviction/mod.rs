//! Keeps the finished transactional IDs that do not fit in memory on disk.
//!
//! Flink's sink, for example, takes a new ID for each checkpoint, and every ID must be remembered
//! for `transactional.id.expiration.ms`. Finished IDs are therefore only a *cache* in memory:
//!
//! ```text
//!   state machine -- evict, above the cache's target size --> runs in the scratch file
//!                 <-- restore, for a request to the ID ------
//! ```
//!
//! - This module evicts IDs, merges runs and expires the IDs in them.
//! - `requests` serves the requests that need the disk.
//! - `store`, `run` and `filter` are the data structure.
//!
//! The log remains the only durable copy. The runs belong to one instance of the state machine:
//! every load builds them again, and a run that cannot be read causes a reload. Snapshots include
//! the evicted IDs as ordinary records, so eviction changes no stored format.

mod filter;
mod requests;
mod run;
mod store;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_coordinator::{CoordinatorResult, Record};
use tailwater_partition::PartitionError;
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Counter, count_many, expiry_clock_ms, sleep, spawn, yield_now};
use tailwater_storage::{ScratchSpace, SnapshotWriter, Storage};
use tailwater_transaction::{EvictedId, TransactionCoordinatorShard};

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::coordinator::{CoordinatorRuntime, Coordinators, batch_of};
pub(super) use requests::{must_postpone, resume};
use run::{Entry, RunError};
pub(crate) use store::EvictedIds;

/// The pause after a failure to write to the scratch file.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The limit on a shard's concurrent merges. Each buffers one page of every run.
const MERGES_MAX: u64 = 2;

/// The limit on a shard's concurrent lookups. Each buffers one page.
const LOOKUPS_MAX: u64 = 16;

type Runtime = CoordinatorRuntime<TransactionCoordinatorShard>;

/// What the transaction coordinators of a shard share for eviction.
pub(crate) struct Evictor {
    scratch: ScratchSpace,
    /// Whether the task that evicts IDs is running.
    is_running: Cell<bool>,
    /// Wakes the requests that wait for room in the cache.
    evicted: Notify,
    merges: Semaphore,
    lookups: Semaphore,
    /// Held while a ListTransactions request scans a coordinator's runs.
    listing: Semaphore,
}

impl Evictor {
    pub(crate) fn new(storage: Storage) -> Self {
        Self {
            scratch: ScratchSpace::new(storage),
            is_running: Cell::new(false),
            evicted: Notify::new(),
            merges: Semaphore::new(MERGES_MAX),
            lookups: Semaphore::new(LOOKUPS_MAX),
            listing: Semaphore::new(1),
        }
    }
}

/// Starts the evictions and merges that are due after a step of `runtime`.
pub(super) fn maintain(broker: &Rc<BrokerShard>, runtime: &Rc<Runtime>) {
    let is_above_target = broker.coordinator_memory.is_cache_above_target();
    if is_above_target && !broker.evictor.is_running.replace(true) {
        spawn("transactional ID eviction", evict(broker.clone())).detach();
    }

    let store = runtime.evicted();
    if store.is_empty() || store.is_merging.get() {
        return;
    }
    if store.runs_to_merge().is_some() || expiry_due(runtime, &store).is_some() {
        store.is_merging.set(true);
        let merging = merge(broker.clone(), runtime.clone(), store);
        spawn("transactional ID merge", merging).detach();
    }
}

/// Returns whether `store` still belongs to the coordinator's state machine.
fn is_current(runtime: &Runtime, store: &Rc<EvictedIds>) -> bool {
    !runtime.is_closed() && Rc::ptr_eq(&runtime.evicted(), store)
}

/// Returns whether the cache is too large, and `runtime` has more than an equal part of it.
fn must_evict(broker: &BrokerShard, runtime: &Runtime) -> bool {
    let memory = &broker.coordinator_memory;
    let equal_part = memory.cache_target_bytes() / broker.transactions.count().max(1) as u64;
    memory.is_cache_above_target() && runtime.cached_bytes() > equal_part
}

/// Evicts IDs of the coordinators that have the most, until the cache has its target size.
async fn evict(broker: Rc<BrokerShard>) {
    let evictor = &broker.evictor;
    while !broker.is_stopping() {
        // A coordinator that is loading evicts its IDs itself.
        let candidates = broker.transactions.all().into_iter().filter(|runtime| {
            runtime.rejection().is_none()
                && must_evict(&broker, runtime)
                && runtime.evicted().has_room_for_run()
        });
        let Some(runtime) = candidates.max_by_key(|runtime| runtime.cached_bytes()) else {
            break;
        };

        let store = runtime.evicted();
        let ids = runtime.update(TransactionCoordinatorShard::begin_eviction);
        let ids = ids.unwrap_or_default();
        let memory = &broker.coordinator_memory;
        if let Err(error) = store.append(&evictor.scratch, memory, &ids).await {
            handle_failure(&broker, &runtime, &store, &error).await;
        } else if is_current(&runtime, &store) {
            runtime.update(|machine| complete_eviction(machine, &ids));
            evictor.evicted.notify_all();
            maintain(&broker, &runtime);
        }
        yield_now().await;
    }
    evictor.is_running.set(false);
}

fn complete_eviction(machine: &mut TransactionCoordinatorShard, ids: &[EvictedId]) {
    let mut removed = 0;
    for evicted in ids {
        removed += u64::from(machine.complete_eviction(evicted));
    }
    count_many(Counter::TransactionalIdsEvicted, removed);
}

/// Evicts IDs of a state machine that is being loaded, until the cache has its target size.
pub(super) async fn evict_while_loading(
    broker: &BrokerShard,
    runtime: &Runtime,
    machine: &mut TransactionCoordinatorShard,
) -> Result<(), BrokerError> {
    let scratch = &broker.evictor.scratch;
    let memory = &broker.coordinator_memory;
    let store = runtime.evicted();
    let to_broker_error = |error: RunError| BrokerError::Storage {
        detail: error.to_string(),
    };

    while runtime.is_loading() && must_evict(broker, runtime) {
        let ids = machine.begin_eviction();
        let appended = store.append(scratch, memory, &ids).await;
        appended.map_err(to_broker_error)?;
        complete_eviction(machine, &ids);
        runtime.note_loading(machine);

        if let Some(indexes) = store.runs_to_merge() {
            let goes_on = async |_: &mut Vec<Entry>| runtime.is_loading();
            let merged = store.merge(scratch, memory, indexes, goes_on).await;
            merged.map_err(to_broker_error)?;
        }
        yield_now().await;
    }
    Ok(())
}

/// The times of a pass for expired IDs, in Unix milliseconds.
#[derive(Clone, Copy)]
struct ExpiryPass {
    now_ms: i64,
    /// IDs that have not changed after this time expire.
    until_ms: i64,
}

/// Returns the pass for expired IDs that is due now, if any.
fn expiry_due(runtime: &Runtime, store: &EvictedIds) -> Option<ExpiryPass> {
    let now_ms = expiry_clock_ms()?;
    let expiration_ms = runtime.inspect(TransactionCoordinatorShard::expiration_ms)?;
    let is_due = store.is_expiry_due(now_ms, expiration_ms) && !runtime.is_write_blocked();
    is_due.then_some(ExpiryPass {
        now_ms,
        until_ms: now_ms.saturating_sub(expiration_ms),
    })
}

/// Merges all runs to drop the expired IDs, or else the runs whose sizes call for a merge.
async fn merge(broker: Rc<BrokerShard>, runtime: Rc<Runtime>, store: Rc<EvictedIds>) {
    let permit = broker.evictor.merges.acquire(1).await;

    let expiry = expiry_due(&runtime, &store);
    let mut indexes = store.runs_to_merge();
    if let Some(expiry) = expiry {
        store.expiry_pass_ms.set(Some(expiry.now_ms));
        indexes = Some(0..store.run_count());
    }

    let mut merged = Ok(());
    if let Some(indexes) = indexes {
        let first_newer_run = indexes.end;
        let inspect = async |chunk: &mut Vec<Entry>| {
            if let Some(expiry) = expiry
                && is_current(&runtime, &store)
            {
                expire(&broker, &runtime, chunk, expiry, first_newer_run).await;
            }
            is_current(&runtime, &store)
        };
        let scratch = &broker.evictor.scratch;
        let memory = &broker.coordinator_memory;
        merged = store.merge(scratch, memory, indexes, inspect).await;
    }
    drop(permit);

    if let Err(error) = merged {
        handle_failure(&broker, &runtime, &store, &error).await;
    }
    store.is_merging.set(false);
    if is_current(&runtime, &store) {
        maintain(&broker, &runtime);
    }
}

/// Removes the expired IDs from a chunk of a merge, and appends their tombstones to the log.
///
/// Until the merge is complete, requests still find these IDs. That is safe, because an ID may
/// always expire later, and any change to it writes a whole record.
async fn expire(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<Runtime>,
    chunk: &mut Vec<Entry>,
    pass: ExpiryPass,
    first_newer_run: usize,
) {
    if runtime.is_write_blocked() {
        return;
    }

    // The tombstone must not delete a newer state of the ID, which is in memory or in a run that
    // was written during the merge. If in doubt, leave the ID to the next pass.
    let store = runtime.evicted();
    let tombstones = runtime.inspect(|machine| {
        let expired = chunk.extract_if(.., |entry| {
            entry.evicted.updated_ms <= pass.until_ms
                && !machine.is_in_memory(&entry.evicted.id)
                && !store.may_contain_from(first_newer_run, entry.hash)
        });
        let tombstones = expired.map(|entry| EvictedId::tombstone(entry.evicted.id).record());
        tombstones.collect::<Vec<Record>>()
    });
    let Some(records) = tombstones.filter(|records| !records.is_empty()) else {
        return;
    };

    let step_ok = runtime.step(|_, _| CoordinatorResult {
        records,
        ..CoordinatorResult::default()
    });
    Coordinators::after_step(broker, runtime, step_ok);

    // The wait only limits the uncommitted tombstones. After a failure, writes are blocked.
    let _ = runtime.wait_committed(runtime.partition().log_end()).await;
}

/// Pauses after a failed write, and reloads the coordinator after a failed read.
async fn handle_failure(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<Runtime>,
    store: &Rc<EvictedIds>,
    error: &RunError,
) {
    if !is_current(runtime, store) {
        return;
    }

    let partition = runtime.partition().name();
    if let RunError::Write(_) = error {
        tracing::warn!(partition, %error, "failed to write evicted transactional IDs; retrying");
        sleep(RETRY_PAUSE).await;
    } else {
        tracing::warn!(
            partition,
            %error,
            "failed to read evicted transactional IDs; reloading state"
        );
        runtime.unload();
        Coordinators::after_step(broker, runtime, false);
    }
}

/// Adds the IDs that are on disk now to a snapshot. Returns false if the coordinator has stopped
/// serving.
pub(super) async fn write_to_snapshot(
    runtime: &Runtime,
    writer: &mut SnapshotWriter,
) -> Result<bool, PartitionError> {
    let store = runtime.evicted();
    let mut scan = store.scan();
    let Some(expired) = runtime.update(|machine| machine.tombstones().clone()) else {
        return Ok(false);
    };

    let to_partition_error = |error: RunError| PartitionError::Storage(error.to_string());
    while let Some(chunk) = scan.next_chunk().await.map_err(to_partition_error)? {
        if !is_current(runtime, &store) {
            return Ok(false);
        }

        let ids = chunk.iter().map(|entry| &entry.evicted);
        let live = ids.filter(|evicted| evicted.value.is_some() && !expired.contains(&evicted.id));
        let records: Vec<Record> = live.map(EvictedId::record).collect();
        if !records.is_empty() {
            writer.push(&batch_of(&records, None)).await?;
        }
    }
    Ok(true)
}
