//! Serves the requests that depend on evicted transactional IDs.
//!
//! The runtime *postpones* such a request: the request stays pending, and a task passes it to the
//! state machine once the disk has been read. A request for an ID that is in memory is never
//! postponed, and one for a new ID only after a false positive of a filter, or while the cache is
//! full.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.

use std::rc::Rc;
use std::time::Duration;

use tailwater_coordinator::state_log::STATE_TARGET;
use tailwater_coordinator::{CoordinatorError, CoordinatorResult, CoordinatorShard, ReplyTo};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{spawn, timeout, wall_clock_ms};
use tailwater_transaction::{EvictedId, Filters, Reply, Request, TransactionCoordinatorShard};

use super::run::RunError;
use super::{EvictedIds, Runtime, handle_failure};
use crate::broker::BrokerShard;
use crate::coordinator::{Coordinators, Postponed};

/// The longest wait for room in the cache and for the lookup. The request then fails with the
/// retriable COORDINATOR_NOT_AVAILABLE.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The estimated memory of one ID in a ListTransactions response, besides two copies of the ID.
const LISTED_BYTES: usize = 256;

type PostponedRequest = Postponed<TransactionCoordinatorShard>;

/// Returns whether a request must wait for the disk, or for room in the cache.
pub(crate) fn must_postpone(runtime: &Runtime, request: &Request) -> bool {
    let store = runtime.evicted();
    let lacks_room = lacks_room(runtime, request);
    if store.is_empty() && !lacks_room {
        return false;
    }

    let Some(id) = request.id() else {
        return matches!(request, Request::List(filters) if filters.may_match_finished());
    };
    let is_in_memory = runtime.inspect(|machine| machine.is_in_memory(id));
    is_in_memory == Some(false) && (lacks_room || store.may_contain(id))
}

/// Returns whether the cache is full, and the request could leave another ID in it.
fn lacks_room(runtime: &Runtime, request: &Request) -> bool {
    runtime.memory().is_cache_full() && TransactionCoordinatorShard::may_write(request)
}

/// Starts the task that completes a postponed request.
pub(crate) fn resume(broker: &Rc<BrokerShard>, runtime: &Rc<Runtime>, postponed: PostponedRequest) {
    let broker = broker.clone();
    let runtime = runtime.clone();
    let store = runtime.evicted();
    spawn("evicted transactional ID", async move {
        let served = if let Request::List(filters) = &postponed.request {
            list(&broker, &runtime, &store, postponed.request_id, filters).await
        } else {
            restore_and_handle(&broker, &runtime, &store, postponed).await
        };
        if let Err(error) = served {
            handle_failure(&broker, &runtime, &store, &error).await;
        }
    })
    .detach();
}

/// Restores the request's ID, if it exists, and passes the request to the state machine.
async fn restore_and_handle(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<Runtime>,
    store: &EvictedIds,
    postponed: PostponedRequest,
) -> Result<(), RunError> {
    let Ok(found) = timeout(WAIT_MAX, look_up(broker, runtime, store, &postponed)).await else {
        runtime.fail(postponed.request_id, CoordinatorError::NotAvailable);
        return Ok(());
    };
    let found = mutant::mutate(Mutant::EvictedTransactionalIdForgotten, found?, |_| None);

    // A reload fails all pending requests, so `store` is current if the request is still pending.
    if !runtime.may_resume(&postponed) {
        return Ok(());
    }

    // Another request may have brought the ID back, and changed it, during the lookup.
    let evicted = found.filter(|evicted| {
        evicted.value.is_some()
            && runtime.inspect(|machine| machine.is_in_memory(&evicted.id)) == Some(false)
    });
    if let Some(evicted) = &evicted {
        let restored = runtime.update(|machine| machine.restore(evicted));
        restored.transpose()?;
    }

    let Postponed {
        request_id,
        request,
        requester,
    } = postponed;
    let step_ok = runtime.handle(request_id, request, requester, &*broker.image());

    // An ID that the request has not changed leaves memory again.
    if let Some(evicted) = &evicted {
        runtime.update(|machine| machine.complete_eviction(evicted));
    }
    Coordinators::after_step(broker, runtime, step_ok);
    Ok(())
}

/// Waits until the cache has room for the request, and returns what the disk has for its ID.
async fn look_up(
    broker: &BrokerShard,
    runtime: &Runtime,
    store: &EvictedIds,
    postponed: &PostponedRequest,
) -> Result<Option<EvictedId>, RunError> {
    let evictor = &broker.evictor;
    let request = &postponed.request;
    let id = request.id().expect("only a listing has no ID");
    loop {
        while lacks_room(runtime, request) {
            evictor.evicted.notified().await;
        }

        let _permit = evictor.lookups.acquire(1).await;
        if !runtime.is_pending(postponed.request_id) {
            return Ok(None);
        }
        let found = store.find(id).await?;
        if !lacks_room(runtime, request) {
            return Ok(found);
        }
    }
}

/// Lists the matching IDs that are in memory, and as many on disk as a response has room for.
async fn list(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<Runtime>,
    store: &EvictedIds,
    request_id: u64,
    filters: &Filters,
) -> Result<(), RunError> {
    let _permit = broker.evictor.listing.acquire(1).await;
    if !runtime.is_pending(request_id) {
        return Ok(());
    }

    // Take the memory and the runs as of the same moment, so that each ID is seen exactly once.
    let now_ms = wall_clock_ms();
    let Some(mut listed) = runtime.inspect(|machine| machine.list(filters, now_ms)) else {
        runtime.fail(request_id, CoordinatorError::NotCoordinator);
        return Ok(());
    };
    let in_memory = runtime.inspect(TransactionCoordinatorShard::ids_in_memory);
    let in_memory = in_memory.unwrap_or_default();
    let mut scan = store.scan();

    // The shard's coordinators together may fill half of their memory limit.
    let coordinators = broker.transactions.count().max(1) as u64;
    let bytes_max = runtime.memory().utilization().limit / 2 / coordinators;
    let mut bytes = 0;
    'scan: while runtime.is_pending(request_id)
        && let Some(chunk) = scan.next_chunk().await?
    {
        for entry in chunk {
            if in_memory.contains(&entry.evicted.id) {
                continue;
            }
            let Some(matching) = entry.evicted.listed(filters, now_ms)? else {
                continue;
            };

            bytes += (LISTED_BYTES + 2 * matching.id.len()) as u64;
            if bytes > bytes_max {
                tracing::info!(
                    target: STATE_TARGET,
                    partition = runtime.partition().name(),
                    listed = listed.len(),
                    reason = "response too large",
                    "omitting finished transactional IDs from a listing"
                );
                break 'scan;
            }
            listed.push(matching);
        }
    }

    let step_ok = runtime.step(|_, _| CoordinatorResult {
        replies: vec![(ReplyTo(request_id), Reply::Listed(listed))],
        ..CoordinatorResult::default()
    });
    Coordinators::after_step(broker, runtime, step_ok);
    Ok(())
}
