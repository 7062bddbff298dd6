//! The long-poll loop of a fetch, [`read_until_complete`], like Kafka's `DelayedFetch`. The fetch
//! reads its partitions, and sleeps if it cannot respond yet. There is no polling: it wakes when
//! enough bytes were signalled, on an urgent signal (an error or a deletion), at its deadline, or
//! at shutdown.
//!
//! - *Response memory* is this thread's (*shard's*) budget for the records of unsent responses.
//! - A *lagging* client has not read its earlier responses yet. One half of the response memory is
//!   for such clients.
//! - A *round* is one pass of the loop: it reserves response memory, reads, and decides whether to
//!   respond.
//! - A *watch* is a request to be signalled about a partition's new records. A fetch registers its
//!   watches, then reads, and only then waits, so it cannot miss an append that follows the read.
//! - A *slot* is the fetch's state for one partition. It is *ready* if the next round must read it,
//!   and *idle* until the next signal otherwise.
//!
//! A round that would wait for a segment file gives up, and the data is *prefetched* into the read
//! cache while the fetch holds no memory. The next round reads from the disk only what the cache
//! had no room for.
//!
//! A round never waits for tiered storage. A partition whose records are being downloaded returns
//! nothing, and sends an urgent signal when the download ends.
//!
//! Invariant: between read rounds, a fetch holds neither records nor response memory.

use super::early_acks::EarlyAcks;
use super::read::{
    PassLimits, ReadMode, ReadOutcome, ReadResults, ReadRetryReason, prefetch_partitions,
    read_partitions,
};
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
use tailwater_shards::{Instant, now, timeout};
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
    /// Load the read cache for these slots, and read again.
    Prefetch(Vec<usize>),
    /// Wait until the partitions that are moving to another shard have arrived, and read again.
    Reroute,
    /// Wait for this many more bytes, or until the deadline.
    Wait { bytes: u64, deadline: Instant },
}

/// Reads and waits until the fetch can complete. Returns the latest result of every partition that
/// was read, and the memory reserved for the records. `lags` reports whether the client has yet to
/// read earlier responses.
pub(super) async fn read_until_complete(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    memory: &ResponseMemory,
    lags: &dyn Fn() -> bool,
) -> (ReadResults, Option<ResponseReservation>) {
    // Without a session, the first round does not watch the partitions for new records, because
    // most fetches find enough data immediately.
    let mut watch = params.in_session;
    let mut needed_bytes = None;
    let mut mode = ReadMode::Prefetched;
    let mut results = ReadResults::default();
    let mut is_first_read = true;
    let mut early_acks = None;

    loop {
        // Reserve memory and read the ready partitions.
        let plan = ReadPlan::new(memory, params, needed_bytes.take(), lags(), mode).await;
        let moves_before = broker.router.table().moves();
        let decision = match read_partitions(broker, partitions, params, plan.limits, watch).await {
            Ok(found) if may_have_failed_due_to_move(broker, partitions, &found, moves_before) => {
                FetchDecision::Reroute
            }
            Ok(found) => {
                results.update(found);
                if std::mem::take(&mut is_first_read) && params.replica.is_none() {
                    early_acks = EarlyAcks::of(&results);
                }
                let may_wait = may_wait(broker, &partitions.borrow(), params, &results);
                try_complete(&results, params, may_wait, early_acks.as_ref())
            }
            Err(ReadRetryReason::NeedsReservation) => {
                FetchDecision::Reserve(memory.reservation(params.bytes_max))
            }
            Err(ReadRetryReason::OversizedBatch(bytes)) => {
                FetchDecision::Reserve((bytes + SLACK_BYTES) as u64)
            }
            Err(ReadRetryReason::NeedsPrefetch(slots)) => FetchDecision::Prefetch(slots),
        };

        match decision {
            FetchDecision::Respond => {
                let reservation = plan.into_reservation(&mut results);
                return (results, reservation);
            }
            FetchDecision::Reserve(bytes) => needed_bytes = Some(bytes),
            FetchDecision::Prefetch(slots) => {
                // Release the reservation during the prefetch, and ask for the same amount in the
                // next round. That round may read from the disk.
                let bytes_max = plan.limits.bytes_max;
                needed_bytes = plan.reservation.as_ref().map(ResponseReservation::bytes);
                drop(plan);
                let prefetch = prefetch_partitions(broker, partitions, params, &slots, bytes_max);
                Box::pin(prefetch).await;
                mode = ReadMode::Reserved;
            }
            FetchDecision::Reroute => {
                // Read again as soon as this shard's table names the new owner.
                drop(plan);
                if broker.router.table().moves() == moves_before {
                    Box::pin(broker.router.wait_for_switch()).await;
                }
            }
            // The partitions are not watched yet. Register the watches and read once more before
            // waiting, so that no append is missed.
            FetchDecision::Wait { .. } if !watch => watch = true,

            FetchDecision::Wait { bytes, deadline } => {
                mark_idle(partitions, params, &results);
                // Release the records and the reservation before waiting.
                results.forget_records();
                drop(plan);
                park(broker, partitions, bytes, deadline).await;
                mode = ReadMode::Prefetched;
            }
        }

        results.forget_records();
    }
}

impl ReadPlan {
    /// Plans a read round, and reserves its response memory.
    ///
    /// - If the previous round asked for `needed_bytes`, this waits for that amount.
    /// - A lagging consumer waits for the default amount.
    /// - Any other fetch takes the default amount only if it is free. Otherwise it gets a small
    ///   read from the cache, without a reservation. A follower's first round must not wait,
    ///   because that round records the follower's fetch offsets, on which the high watermark
    ///   depends.
    ///
    /// `mode` applies if there is a reservation.
    async fn new(
        memory: &ResponseMemory,
        params: &FetchParams,
        needed_bytes: Option<u64>,
        lags: bool,
        mode: ReadMode,
    ) -> Self {
        let bytes = needed_bytes.unwrap_or_else(|| memory.reservation(params.bytes_max));
        let is_consumer = params.replica.is_none();
        let uses_lagging_half = lags || (is_consumer && memory.needs_lagging_half(bytes));
        let waits_for_memory = needed_bytes.is_some() || (lags && is_consumer);
        let reservation = if waits_for_memory {
            Some(memory.reserve(bytes, uses_lagging_half).await)
        } else {
            memory.try_reserve(bytes, uses_lagging_half)
        };

        let limits = match &reservation {
            Some(reservation) => {
                // A batch that is larger than its half of the budget is read while no other fetch
                // uses that half.
                let first_batch_bytes_max = if memory.fills_half(reservation) {
                    usize::MAX
                } else {
                    reservation.record_bytes()
                };
                PassLimits {
                    mode,
                    bytes_max: params.bytes_max.min(reservation.record_bytes()),
                    first_batch_bytes_max,
                }
            }
            None => PassLimits {
                mode: ReadMode::SmallCached,
                bytes_max: params.bytes_max.min(FETCH_BYTES_FREE),
                first_batch_bytes_max: 0,
            },
        };
        Self {
            limits,
            reservation,
        }
    }

    /// Shrinks the reservation to fit the response's records and returns it. Without a reservation,
    /// copies the records.
    fn into_reservation(self, results: &mut ReadResults) -> Option<ResponseReservation> {
        let Some(mut reservation) = self.reservation else {
            // A slice would keep its whole buffer alive, and nothing is reserved for that.
            for outcome in results.values_mut() {
                for slice in &mut outcome.records {
                    *slice = Bytes::copy_from_slice(slice);
                }
            }
            return None;
        };

        let bytes = results.bytes();
        // `SLACK_BYTES` allows for the larger buffers that the records are slices of.
        reservation.shrink_to(results.retained_bytes().max(bytes + SLACK_BYTES) as u64);
        (bytes > 0).then_some(reservation)
    }
}

/// Returns whether a read may have failed only because its partition has left the shard that was
/// asked. `moves_before` is the shard table's count of moves when the round began.
#[inline]
fn may_have_failed_due_to_move(
    broker: &BrokerShard,
    partitions: &RefCell<FetchPartitions>,
    results: &ReadResults,
    moves_before: u32,
) -> bool {
    let router = &broker.router;
    let has_table_changed = router.table().moves() != moves_before;
    if !has_table_changed && !router.has_paused_partitions() {
        return false;
    }

    let partitions = partitions.borrow();
    let failed = results
        .iter()
        .filter(|(_, outcome)| outcome.error.is_some());
    failed
        .filter_map(|(slot_index, _)| partitions.slot(*slot_index))
        .map(|slot| TopicPartition::new(slot.topic_id, slot.request.partition))
        .any(|tp| has_table_changed || router.is_leaving(tp))
}

/// Returns whether the fetch may wait for its minimum bytes.
fn may_wait(
    broker: &BrokerShard,
    partitions: &FetchPartitions,
    params: &FetchParams,
    results: &ReadResults,
) -> bool {
    if partitions.len() == 0 || broker.is_stopping() {
        return false;
    }
    match &params.replica {
        Some(replica) => !replica.has_new_offsets(partitions, results),
        None => true,
    }
}

/// Decides, after a successful read, whether to respond or to wait for more bytes.
fn try_complete(
    results: &ReadResults,
    params: &FetchParams,
    may_wait: bool,
    early_acks: Option<&EarlyAcks>,
) -> FetchDecision {
    let bytes = results.bytes();
    let missing = params.bytes_min.saturating_sub(bytes as u64);

    // Respond at once if the available data did not all fit in the response, so that the client
    // fetches the rest. As in Kafka, records from tiered storage do not wait for `min_bytes`
    // either.
    let cannot_wait = |outcome: &ReadOutcome| {
        outcome.is_rejected() || ((outcome.hit_fetch_limit || outcome.is_tiered) && bytes > 0)
    };

    let deadline = params.deadline.get();
    if may_wait && missing > 0 && !results.values().any(cannot_wait) && now() < deadline {
        return FetchDecision::Wait {
            bytes: missing,
            deadline,
        };
    }

    // Wait for the fsync of records that were acknowledged before the fetch arrived, even during a
    // shutdown, which signals the fetch when it closes the partition. Every advance of the high
    // watermark counts as at least one byte.
    match early_acks.and_then(|early_acks| early_acks.wait_deadline(results)) {
        Some(deadline) => FetchDecision::Wait { bytes: 1, deadline },
        None => FetchDecision::Respond,
    }
}

/// Marks partitions with nothing to read as idle, so that they are skipped until their owning shard
/// signals a change.
fn mark_idle(partitions: &RefCell<FetchPartitions>, params: &FetchParams, results: &ReadResults) {
    let mut partitions = partitions.borrow_mut();
    for (slot_index, outcome) in results.iter() {
        // Remember the tail snapshot, a copy of the partition's offsets and newest batches that any
        // shard can read. Later reads can then avoid a message to the owning shard.
        if let Some(tail_snapshot) = &outcome.tail_snapshot
            && let Some(slot) = partitions.slot_mut(*slot_index)
        {
            slot.tail_snapshot = Some(tail_snapshot.clone());
        }

        let has_no_more = match params.replica {
            Some(_) => outcome.is_caught_up,
            None => has_read_all_acknowledged(&partitions, *slot_index, outcome),
        };
        if outcome.bytes == 0 && outcome.error.is_none() && has_no_more {
            partitions.make_idle(*slot_index);
        }
    }
}

/// Returns whether a consumer's fetch offset is at or above the partition's high watermark, and
/// above every acknowledged record.
fn has_read_all_acknowledged(
    partitions: &FetchPartitions,
    slot_index: usize,
    outcome: &ReadOutcome,
) -> bool {
    partitions
        .slot(slot_index)
        .is_none_or(|slot| slot.request.fetch_offset >= outcome.acknowledged_end)
}

/// Waits for `needed_bytes` more bytes, an urgent signal, the deadline or shutdown.
async fn park(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    needed_bytes: u64,
    deadline: Instant,
) {
    let set = partitions.borrow_mut().set();
    set.set_needed(needed_bytes);

    let marked = set.wait();
    let stopped = broker.stopping.notified();
    futures_util::pin_mut!(marked, stopped);
    let left = deadline - now();
    // The result is ignored, because the next round reads again after a signal and after a timeout
    // alike.
    let _ = timeout(left, select(marked, stopped)).await;
}

/// Builds the response and records the offsets that it reports. An incremental response includes
/// only partitions with records, an error, or a changed high watermark or log start offset.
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

        // Compare with the previous response, and remember what this one reports.
        let changed = outcome.high_watermark != slot.sent_high_watermark
            || outcome.log_start_offset != slot.sent_log_start;
        let is_error = outcome.is_rejected();
        if is_error {
            // Register the watch again in the next read. The replica may be missing, and a replica
            // that is opened later has no watch.
            slot.watched_epoch = None;
        }
        // -1 makes the high watermark count as changed next time, so that the client is also told
        // when the error has cleared.
        slot.sent_high_watermark = if is_error { -1 } else { outcome.high_watermark };
        slot.sent_log_start = outcome.log_start_offset;
        slot.sent_last_stable_offset = outcome.last_stable_offset;
        slot.deferred_bytes = outcome.deferred_bytes;
        slot.is_unchanged = (slot.is_idle() || outcome.deferred_bytes > 0)
            && !is_error
            && !outcome.has_early_acks();

        // Note the returned records, and count a consumer's records in the topic's metrics.
        if outcome.bytes > 0 {
            broker.load_meter.count_connection_work(outcome.bytes);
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

    // Move the partitions that returned records to the end of the order, for fairness.
    partitions.serve_last(&served);
    response
}
