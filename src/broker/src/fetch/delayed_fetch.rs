//! The long-poll loop of a fetch: reserve memory, read, and decide whether to respond.
//!
//! A fetch registers a watch (a request to be notified of new records) on each partition, then reads, and only then
//! waits, so it cannot miss an append that follows the read. There is no polling: a waiting fetch wakes when enough
//! bytes were signalled, on an urgent signal (an error or a deletion), at its deadline, or at shutdown.
//!
//! Invariant: between read rounds, a fetch holds neither records nor response memory.

use super::read::{ReadMode, ReadOutcome, ReadResults, read_partitions};
use super::session::{FetchPartitions, SlotIndexes};
use super::{FetchRequest, FetchedPartition};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::response_memory::{FETCH_BYTES_FREE, ResponseMemory, ResponseReservation, SLACK_BYTES};
use crate::routing::Routing;
use bytes::Bytes;
use futures_util::future::select;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tailwater_partition::Isolation;
use tailwater_shards::{Instant, now, timeout};

/// The parameters of a fetch, apart from its partitions.
pub(super) struct FetchParams {
    pub(super) routing: Routing,
    pub(super) isolation: Isolation,
    bytes_max: usize,
    bytes_min: u64,
    deadline: Instant,
    /// Whether the fetch has a session, in which case its partition watches stay registered after the response.
    pub(super) in_session: bool,
    /// The time spent waiting for other shards so far.
    pub(super) cross_shard_time: Cell<Duration>,
}

/// The read mode, byte limit and memory reservation of one round.
struct ReadPlan {
    mode: ReadMode,
    bytes_max: usize,
    /// The reserved response memory; `None` for [`ReadMode::SmallCached`].
    held: Option<ResponseReservation>,
}

/// The next action after a read round.
enum FetchDecision {
    /// Respond: there is enough data, or no reason to wait for more.
    Respond,
    /// The first batch did not fit: reserve this much response memory and read again.
    Reserve(u64),
    /// Wait for this many more bytes.
    Wait(u64),
}

/// Reads and waits until the fetch can complete. Returns the latest result of every partition that was read, and the
/// memory reserved for the records. `lags` reports whether the client has yet to read earlier responses.
pub(super) async fn read_until_complete(
    broker: &Rc<BrokerShard>,
    interest: &RefCell<FetchPartitions>,
    params: &FetchParams,
    lags: &dyn Fn() -> bool,
) -> (ReadResults, Option<ResponseReservation>) {
    let memory = broker.fetches.memory();
    // Without a session, the first round does not watch the partitions for new records, because most fetches find
    // enough data immediately.
    let mut watch = params.in_session;
    let mut needs = None;
    let mut results = ReadResults::default();
    loop {
        let plan = ReadPlan::new(&memory, params, needs.take(), lags()).await;
        let verdict =
            match read_partitions(broker, interest, params, plan.bytes_max, watch, plan.mode).await
            {
                // The first batch is too large to read without a reservation, or is on disk.
                None => FetchDecision::Reserve(memory.reservation(params.bytes_max)),
                Some(found) => {
                    results.update(found);
                    let may_wait = interest.borrow().len() > 0 && !broker.is_stopping();
                    try_complete(&results, params, plan.record_bytes_max(&memory), may_wait)
                }
            };
        match verdict {
            FetchDecision::Respond => {
                let held = plan.keep(&mut results);
                return (results, held);
            }
            FetchDecision::Reserve(bytes) => needs = Some(bytes),
            FetchDecision::Wait(_) if !watch => watch = true,
            FetchDecision::Wait(bytes) => {
                mark_idle(interest, &results);
                // Release the records and the reservation before waiting.
                results.forget_records();
                drop(plan);
                park(broker, interest, params, bytes).await;
            }
        }
        results.forget_records();
    }
}

impl ReadPlan {
    /// Plans a read round. Reserves the response memory that the previous round asked for (`needs`), or else the
    /// default amount. If the default amount is not available and the client has read its earlier responses, plans a
    /// small read without a reservation instead of waiting.
    async fn new(
        memory: &ResponseMemory,
        params: &FetchParams,
        needs: Option<u64>,
        lags: bool,
    ) -> Self {
        let wanted = needs.unwrap_or_else(|| memory.reservation(params.bytes_max));
        let held = match needs.is_some() || lags {
            true => Some(memory.reserve(wanted, lags).await),
            false => memory.try_reserve(wanted, lags),
        };
        let (mode, record_bytes_max) = match &held {
            Some(held) => (ReadMode::Reserved, held.record_bytes()),
            None => (ReadMode::SmallCached, FETCH_BYTES_FREE),
        };
        Self {
            mode,
            bytes_max: params.bytes_max.min(record_bytes_max),
            held,
        }
    }

    /// Returns how many record bytes the reservation covers. Only an oversized first batch can exceed this, and it then
    /// needs a larger reservation.
    fn record_bytes_max(&self, memory: &ResponseMemory) -> usize {
        let part = self.held.as_ref().filter(|held| !memory.is_all(held));
        part.map_or(usize::MAX, ResponseReservation::record_bytes)
    }

    /// Shrinks the reservation to fit the response's records and returns it. Without a reservation, copies the records.
    fn keep(self, results: &mut ReadResults) -> Option<ResponseReservation> {
        let Some(mut held) = self.held else {
            let records = results
                .values_mut()
                .flat_map(|outcome| &mut outcome.records);
            records.for_each(|slice| *slice = Bytes::copy_from_slice(slice));
            return None;
        };
        let bytes = results.bytes();
        held.shrink_to((bytes + SLACK_BYTES) as u64);
        (bytes > 0).then_some(held)
    }
}

fn try_complete(
    results: &ReadResults,
    params: &FetchParams,
    record_bytes_max: usize,
    may_wait: bool,
) -> FetchDecision {
    let bytes = results.bytes();
    if bytes > record_bytes_max {
        return FetchDecision::Reserve((bytes + SLACK_BYTES) as u64);
    }
    let missing = params.bytes_min.saturating_sub(bytes as u64);
    // Respond at once if the available data did not all fit in the response, so that the client fetches the rest.
    let cannot_wait = |outcome: &ReadOutcome| {
        outcome.error.is_some() || outcome.diverging_epoch.is_some() || (outcome.more && bytes > 0)
    };
    match missing > 0 && may_wait && !results.values().any(cannot_wait) && now() < params.deadline {
        true => FetchDecision::Wait(missing),
        false => FetchDecision::Respond,
    }
}

/// Marks partitions with nothing to read as idle, so that they are skipped until their owning shard signals a change.
fn mark_idle(interest: &RefCell<FetchPartitions>, results: &ReadResults) {
    let mut interest = interest.borrow_mut();
    for (slot_index, outcome) in results.iter() {
        if let (Some(tail_snapshot), Some(slot)) =
            (&outcome.tail_snapshot, interest.slot_mut(*slot_index))
        {
            slot.tail_snapshot = Some(tail_snapshot.clone());
        }
        if outcome.bytes == 0
            && outcome.error.is_none()
            && has_no_more(&interest, *slot_index, outcome)
        {
            interest.make_idle(*slot_index);
        }
    }
}

fn has_no_more(interest: &FetchPartitions, slot_index: usize, outcome: &ReadOutcome) -> bool {
    interest
        .slot(slot_index)
        .is_none_or(|slot| slot.wanted.fetch_offset >= outcome.high_watermark)
}

/// Waits for `needed` bytes, an urgent signal, the deadline or shutdown.
async fn park(
    broker: &Rc<BrokerShard>,
    interest: &RefCell<FetchPartitions>,
    params: &FetchParams,
    needed: u64,
) {
    let set = interest.borrow_mut().set();
    set.set_needed(needed);
    let marked = set.wait();
    let stopped = broker.stopping.notified();
    futures_util::pin_mut!(marked, stopped);
    let left = params.deadline - now();
    // The next round reads again, whether signalled or timed out.
    let _ = timeout(left, select(marked, stopped)).await;
}

/// Builds the response and records the offsets that it reports. An incremental response includes only partitions with
/// records, an error, or a changed high watermark or log start offset.
pub(super) fn build_response(
    interest: &RefCell<FetchPartitions>,
    results: ReadResults,
    changes_only: bool,
) -> Parts<FetchedPartition> {
    mark_idle(interest, &results);
    let mut interest = interest.borrow_mut();
    let mut partitions = Parts::with_capacity(results.len());
    let mut served = SlotIndexes::new();
    for (slot_index, outcome) in results {
        let Some(slot) = interest.slot_mut(slot_index) else {
            continue;
        };
        let news = outcome.high_watermark != slot.sent_high_watermark
            || outcome.log_start_offset != slot.sent_log_start;
        let special = outcome.error.is_some() || outcome.diverging_epoch.is_some();
        // An error is repeated in every response until it clears.
        slot.sent_high_watermark = if special { -1 } else { outcome.high_watermark };
        slot.sent_log_start = outcome.log_start_offset;
        if outcome.bytes > 0 {
            served.push(slot_index);
        }
        if !changes_only || news || special || outcome.bytes > 0 {
            partitions.push(FetchedPartition {
                topic: slot.wanted.topic.clone(),
                partition: slot.wanted.partition,
                error: outcome.error,
                high_watermark: outcome.high_watermark,
                last_stable_offset: outcome.last_stable_offset,
                log_start_offset: outcome.log_start_offset,
                diverging_epoch: outcome.diverging_epoch,
                leader_epoch: outcome.leader_epoch,
                records: outcome.records,
                aborted: outcome.aborted,
            });
        }
    }
    interest.serve_last(&served);
    partitions
}

impl FetchParams {
    pub(super) fn of(
        broker: &Rc<BrokerShard>,
        routing: Routing,
        request: &FetchRequest,
        in_session: bool,
    ) -> Self {
        let limit = broker.image().settings().fetch_bytes_max;
        Self {
            routing,
            isolation: request.isolation,
            bytes_max: usize::try_from(request.max_bytes).unwrap_or(0).min(limit),
            bytes_min: u64::try_from(request.min_bytes).unwrap_or(0),
            deadline: now() + request.max_wait,
            in_session,
            cross_shard_time: Cell::default(),
        }
    }

    /// Awaits read results, and counts the wait as cross-shard time if any read is remote.
    pub(super) async fn await_reads<T>(
        &self,
        is_remote: bool,
        responses: impl Future<Output = T>,
    ) -> T {
        if !is_remote {
            return responses.await;
        }
        let sent = now();
        let responses = responses.await;
        self.cross_shard_time
            .set(self.cross_shard_time.get() + (now() - sent));
        responses
    }
}
