//! The long-poll loop of a fetch: reserve memory, read, and decide whether to respond.
//!
//! A fetch registers a watch (a request to be notified of new records) on each partition, then reads, and only then
//! waits, so it cannot miss an append that follows the read. There is no polling: a waiting fetch wakes when enough
//! bytes were signalled, on an urgent signal (an error or a deletion), at its deadline, or at shutdown.
//!
//! A round that would wait for a segment file gives up, and the data is prefetched into the read cache. The next round
//! reads from the disk only what the cache had no room for.
//!
//! A round never waits for tiered storage. A partition whose records are being downloaded returns nothing, and sends an
//! urgent signal when the download ends.
//!
//! Invariant: between read rounds, a fetch holds neither records nor response memory.

use super::read::{
    PassLimits, ReadMode, ReadOutcome, ReadResults, ReadRetryReason, prefetch_partitions,
    read_partitions,
};
use super::replica::ReplicaParams;
use super::session::{FetchPartitions, SlotIndexes};
use super::{FetchParams, FetchedPartition};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::metrics::Traffic;
use crate::response_memory::{FETCH_BYTES_FREE, ResponseMemory, ResponseReservation, SLACK_BYTES};
use bytes::Bytes;
use futures_util::future::select;
use std::cell::RefCell;
use std::rc::Rc;
use tailwater_shards::{now, timeout};
use tailwater_storage::TopicPartition;

/// The read mode, byte limit and memory reservation of one round.
struct ReadPlan {
    limits: PassLimits,
    /// The reserved response memory; `None` for [`ReadMode::SmallCached`].
    reservation: Option<ResponseReservation>,
}

/// The next action after a read round.
enum FetchDecision {
    /// Respond: there is enough data, or no reason to wait for more.
    Respond,
    /// The first batch did not fit: reserve this much response memory and read again.
    Reserve(u64),
    /// Load the read cache, and read again.
    Prefetch,
    /// Wait for this many more bytes.
    Wait(u64),
}

/// Reads and waits until the fetch can complete. Returns the latest result of every partition that was read, and the
/// memory reserved for the records. `lags` reports whether the client has yet to read earlier responses.
pub(super) async fn read_until_complete(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    memory: &ResponseMemory,
    lags: &dyn Fn() -> bool,
) -> (ReadResults, Option<ResponseReservation>) {
    // Without a session, the first round does not watch the partitions for new records, because most fetches find
    // enough data immediately.
    let mut watch = params.in_session;
    let mut needed = None;
    let mut mode = ReadMode::Prefetched;
    let mut results = ReadResults::default();
    loop {
        let plan = ReadPlan::new(memory, params, needed.take(), lags(), mode).await;
        let decision = match read_partitions(broker, partitions, params, plan.limits, watch).await {
            Ok(found) => {
                results.update(found);
                let may_wait = may_wait(broker, &partitions.borrow(), params, &results);
                try_complete(&results, params, may_wait)
            }
            Err(ReadRetryReason::NeedsReservation) => {
                FetchDecision::Reserve(memory.reservation(params.bytes_max))
            }
            Err(ReadRetryReason::OversizedBatch(bytes)) => {
                FetchDecision::Reserve((bytes + SLACK_BYTES) as u64)
            }
            Err(ReadRetryReason::NeedsPrefetch) => FetchDecision::Prefetch,
        };
        match decision {
            FetchDecision::Respond => {
                let reservation = plan.into_reservation(&mut results);
                return (results, reservation);
            }
            FetchDecision::Reserve(bytes) => needed = Some(bytes),
            FetchDecision::Prefetch => {
                let bytes_max = plan.limits.bytes_max;
                needed = plan.reservation.as_ref().map(ResponseReservation::bytes);
                drop(plan);
                Box::pin(prefetch_partitions(broker, partitions, params, bytes_max)).await;
                mode = ReadMode::Reserved;
            }
            FetchDecision::Wait(_) if !watch => watch = true,
            FetchDecision::Wait(bytes) => {
                mark_idle(partitions, params, &results);
                // Release the records and the reservation before waiting.
                results.forget_records();
                drop(plan);
                park(broker, partitions, params, bytes).await;
                mode = ReadMode::Prefetched;
            }
        }
        results.forget_records();
    }
}

impl ReadPlan {
    /// Plans a read round. Reserves the response memory that the previous round asked for (`needed`), or else the
    /// default amount. If the default amount is not available and the client has read its earlier responses, plans a
    /// small read without a reservation instead of waiting. A follower's first round never waits, because it records the
    /// follower's acknowledgements. `mode` applies if there is a reservation.
    async fn new(
        memory: &ResponseMemory,
        params: &FetchParams,
        needed: Option<u64>,
        lags: bool,
        mode: ReadMode,
    ) -> Self {
        let bytes = needed.unwrap_or_else(|| memory.reservation(params.bytes_max));
        let uses_lagging_half =
            lags || params.replica.is_none() && memory.needs_lagging_half(bytes);
        let reservation = if needed.is_some() || lags && params.replica.is_none() {
            Some(memory.reserve(bytes, uses_lagging_half).await)
        } else {
            memory.try_reserve(bytes, uses_lagging_half)
        };
        let (mode, record_bytes_max, first_batch_bytes_max) = match &reservation {
            // A batch that is larger than its half of the budget is read while no other fetch uses that half.
            Some(all) if memory.fills_half(all) => (mode, all.record_bytes(), usize::MAX),
            Some(part) => (mode, part.record_bytes(), part.record_bytes()),
            None => (ReadMode::SmallCached, FETCH_BYTES_FREE, 0),
        };
        let limits = PassLimits {
            mode,
            bytes_max: params.bytes_max.min(record_bytes_max),
            first_batch_bytes_max,
        };
        Self {
            limits,
            reservation,
        }
    }

    /// Shrinks the reservation to fit the response's records and returns it. Without a reservation, copies the records.
    fn into_reservation(self, results: &mut ReadResults) -> Option<ResponseReservation> {
        let Some(mut reservation) = self.reservation else {
            let records = results
                .values_mut()
                .flat_map(|outcome| &mut outcome.records);
            records.for_each(|slice| *slice = Bytes::copy_from_slice(slice));
            return None;
        };
        let bytes = results.bytes();
        reservation.shrink_to(results.retained_bytes().max(bytes + SLACK_BYTES) as u64);
        (bytes > 0).then_some(reservation)
    }
}

/// Returns false if the fetch must complete even without records.
fn may_wait(
    broker: &BrokerShard,
    partitions: &FetchPartitions,
    params: &FetchParams,
    results: &ReadResults,
) -> bool {
    let has_news = |replica: &ReplicaParams| replica.has_new_offsets(partitions, results);
    partitions.len() > 0 && !broker.is_stopping() && !params.replica.as_ref().is_some_and(has_news)
}

fn try_complete(results: &ReadResults, params: &FetchParams, may_wait: bool) -> FetchDecision {
    let bytes = results.bytes();
    let missing = params.bytes_min.saturating_sub(bytes as u64);
    // Respond at once if the available data did not all fit in the response, so that the client fetches the rest.
    // As in Kafka, records from tiered storage do not wait for `min_bytes` either.
    let cannot_wait = |outcome: &ReadOutcome| {
        outcome.is_rejected() || ((outcome.more || outcome.is_tiered) && bytes > 0)
    };
    let waits = missing > 0 && may_wait && !results.values().any(cannot_wait);
    if waits && now() < params.deadline.get() {
        FetchDecision::Wait(missing)
    } else {
        FetchDecision::Respond
    }
}

/// Marks partitions with nothing to read as idle, so that they are skipped until their owning shard signals a change.
fn mark_idle(partitions: &RefCell<FetchPartitions>, params: &FetchParams, results: &ReadResults) {
    let mut partitions = partitions.borrow_mut();
    for (slot_index, outcome) in results.iter() {
        if let (Some(tail_snapshot), Some(slot)) =
            (&outcome.tail_snapshot, partitions.slot_mut(*slot_index))
        {
            slot.tail_snapshot = Some(tail_snapshot.clone());
        }
        let has_no_more = match params.replica {
            Some(_) => outcome.is_caught_up,
            None => has_reached_high_watermark(&partitions, *slot_index, outcome),
        };
        if outcome.bytes == 0 && outcome.error.is_none() && has_no_more {
            partitions.make_idle(*slot_index);
        }
    }
}

fn has_reached_high_watermark(
    partitions: &FetchPartitions,
    slot_index: usize,
    outcome: &ReadOutcome,
) -> bool {
    partitions
        .slot(slot_index)
        .is_none_or(|slot| slot.request.fetch_offset >= outcome.high_watermark)
}

/// Waits for `needed` bytes, an urgent signal, the deadline or shutdown.
async fn park(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    needed: u64,
) {
    let set = partitions.borrow_mut().set();
    set.set_needed(needed);
    let marked = set.wait();
    let stopped = broker.stopping.notified();
    futures_util::pin_mut!(marked, stopped);
    let left = params.deadline.get() - now();
    // The next round reads again, whether signalled or timed out.
    let _ = timeout(left, select(marked, stopped)).await;
}

/// Builds the response and records the offsets that it reports. An incremental response includes only partitions with
/// records, an error, or a changed high watermark or log start offset.
pub(super) fn build_response(
    broker: &BrokerShard,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    results: ReadResults,
    changes_only: bool,
) -> Parts<FetchedPartition> {
    mark_idle(partitions, params, &results);
    let mut partitions = partitions.borrow_mut();
    let mut response = Parts::with_capacity(results.len());
    let mut served = SlotIndexes::new();
    for (slot_index, outcome) in results {
        let Some(slot) = partitions.slot_mut(slot_index) else {
            continue;
        };
        let changed = outcome.high_watermark != slot.sent_high_watermark
            || outcome.log_start_offset != slot.sent_log_start;
        let is_error = outcome.is_rejected();
        if outcome.error.is_some() {
            // The replica may be missing, and one that is opened later has no watch.
            slot.watched_epoch = None;
        }
        // An error is repeated in every response until it clears.
        slot.sent_high_watermark = if is_error { -1 } else { outcome.high_watermark };
        slot.sent_log_start = outcome.log_start_offset;
        if outcome.bytes > 0 {
            served.push(slot_index);
            slot.sent_end = Some(outcome.next_offset);
            if params.replica.is_none() {
                let offsets = outcome
                    .next_offset
                    .saturating_sub(slot.request.fetch_offset);
                let traffic = Traffic {
                    bytes_out: outcome.bytes as u64,
                    records_out: u64::try_from(offsets).unwrap_or(0),
                    ..Traffic::default()
                };
                let tp = TopicPartition::new(slot.topic_id, slot.request.partition);
                broker.count_traffic(tp, traffic);
            }
        }
        if !changes_only || changed || is_error || outcome.bytes > 0 {
            response.push(FetchedPartition {
                topic: slot.request.topic.clone(),
                partition: slot.request.partition,
                error: outcome.error,
                high_watermark: outcome.high_watermark,
                last_stable_offset: outcome.last_stable_offset,
                log_start_offset: outcome.log_start_offset,
                diverging_epoch: outcome.diverging_epoch,
                leader_epoch: outcome.leader_epoch,
                preferred_read_replica: outcome.preferred_read_replica,
                records: outcome.records,
                aborted: outcome.aborted,
            });
        }
    }
    partitions.serve_last(&served);
    response
}
