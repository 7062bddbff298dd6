//! Reads the partitions of a fetch once, each on the thread that owns it. The threads read in
//! parallel, so the fetch's byte limit must be divided between them beforehand.
//!
//! - A *shard* is one of those threads.
//! - A *slot* is the fetch's state for one partition. It is *ready* if the partition must be read.
//! - A partition is *starved* if it has data but not even one batch fit.
//! - A *watch* asks the owning shard to signal the fetch when the partition changes.
//! - A *tail snapshot* is a copy of a partition's offsets and newest batches that any shard can
//!   read.
//! - *Slack* is the memory that records keep alive beyond their own size, because they are slices
//!   of larger buffers.
//! - A *prefetch* loads data from segment files into the read cache.
//!
//! [`read_partitions`] runs on the shard that received the fetch, and `local` on each owning shard.
//! A single owner gets the whole limit. With several, a pass has up to three steps:
//!
//! 1. Each owner is *probed* with a small part of the limit. It returns the partitions that have
//!    only a few cached records, and *defers* the others. A consumer that keeps up needs no more.
//! 2. `backlog` gives the rest of the limit to the first deferred partitions, each of which gets
//!    all that it can return.
//! 3. If the first partition with data is starved, it is read again alone, so that the fetch makes
//!    progress.
//!
//! For example, a fetch of 4 MiB finds a backlog in 100 partitions with a limit of 1 MiB each. All
//! are deferred, and the first three are then read. If the first batch of the first partition has
//! 2 MiB, that partition is starved and is read once more, with a first batch that may exceed the
//! limit.

mod backlog;
mod bucket_consumer;
mod local;
mod reader;
mod results;

use super::FetchParams;
use super::session::{FetchPartitions, Slot};
use crate::broker::BrokerShard;
use crate::cross_shard::{ShardReply, ShardRequest};
use crate::response_memory::SLACK_BYTES;
use crate::routing::{ByShard, items_of};
use crate::{BrokerError, Parts};
use futures_util::future::FutureExt;
use local::{PendingReads, ReadPart};
use reader::Reader;
use std::cell::RefCell;
use std::rc::Rc;
use tailwater_metadata::{MetadataError, MetadataImage, TopicKey};
use tailwater_partition::{FetchPosition, PartitionOffsets};
use tailwater_shards::ShardId;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::TopicPartition;

pub(crate) use local::{ReadOutcome, ReadRequest, read, read_as_leader};
pub(super) use results::ReadResults;

/// The mode of a read pass, which decides how much it may return and whether it may read from disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Reads up to the reserved memory. The first batch may exceed the client's limits.
    Reserved,
    /// Like [`Self::Reserved`], but gives up instead of waiting for a segment file.
    Prefetched,
    /// Reads the partitions whose records are in memory and all fit, and defers the others.
    Probe,
    /// Only loads the read cache, without reserved memory, and returns nothing.
    Prefetch,
    /// Reads a small amount from the cache, to be copied, without reserved memory. The disk is not
    /// read, because even a small disk read needs a large buffer and nothing would limit how many
    /// run at once.
    SmallCached,
}

/// The mode and limits of a read pass.
#[derive(Clone, Copy)]
pub(super) struct PassLimits {
    pub(super) mode: ReadMode,
    /// The byte limit over all partitions.
    pub(super) bytes_max: usize,
    /// The size up to which the first batch may exceed `bytes_max` and its partition's limit.
    pub(super) first_batch_bytes_max: usize,
}

/// The reason why a read pass must be repeated.
pub(super) enum ReadRetryReason {
    /// [`ReadMode::SmallCached`] cannot serve the first partition that has data.
    NeedsReservation,
    /// The first batch, of this many bytes, exceeds [`PassLimits::first_batch_bytes_max`].
    OversizedBatch(usize),
    /// [`ReadMode::Prefetched`] found data missing from the read cache, while reading these slots.
    NeedsPrefetch(Vec<usize>),
}

/// The reads of one pass, each with its slot index, grouped by owning shard.
type ReadsByShard = ByShard<(usize, ReadPart)>;

/// Reads the ready partitions: this shard's directly, and those of other shards from their tail
/// snapshots (shared copies of the newest batches) or with one message per shard. If `watch` is
/// set, also watches the partitions for new records.
///
/// Returns an error if the pass must be repeated, because it needs a prefetch or cannot serve the
/// first partition that has data. That partition has waited longest and must not be starved by the
/// others.
pub(super) async fn read_partitions(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    limits: PassLimits,
    watch: bool,
) -> Result<ReadResults, ReadRetryReason> {
    let mode = limits.mode;
    let bytes_max = limits.bytes_max;
    let image = broker.image();
    let ready = partitions.borrow_mut().take_ready();

    // Serve what the tail snapshots can, and group the other reads by shard. The snapshots may use
    // half of the byte limit; the rest is left for partitions whose consumer is further behind.
    let mut found = Parts::with_capacity(ready.len());
    let by_shard = group_by_shard(
        broker,
        partitions,
        params,
        &ready,
        watch,
        bytes_max / 2,
        &mut found,
    );
    let snapshot_bytes: usize = found.iter().map(|(_, outcome)| outcome.bytes).sum();

    // Read from all owning shards in parallel. Split the byte limit between them, so that together
    // they do not exceed it. A probe leaves half of the limit to the partitions that it defers.
    let owner_count = by_shard.len().max(1);
    let has_reservation = mode != ReadMode::SmallCached;
    let is_deferred = |(_, outcome): &(usize, ReadOutcome)| outcome.deferred_bytes > 0;
    let is_probe = has_reservation && (owner_count > 1 || found.iter().any(is_deferred));
    let shard_bytes_max = (bytes_max - snapshot_bytes) / owner_count;

    // Only a shard that supplies the whole response may exceed the limit.
    let first_batch_may_exceed = has_reservation && !is_probe && snapshot_bytes == 0;
    let watch_set = partitions.borrow().id;
    let request_of = |_, parts| ReadRequest {
        isolation: params.isolation,
        bytes_max: if is_probe {
            shard_bytes_max / 2
        } else {
            shard_bytes_max
        },
        first_batch_bytes_max: if first_batch_may_exceed {
            limits.first_batch_bytes_max
        } else {
            0
        },
        mode: if is_probe { ReadMode::Probe } else { mode },
        slack_max: SLACK_BYTES / owner_count,
        watch_set,
        in_session: params.in_session,
        parts,
    };
    read_all(broker, params, by_shard, request_of, &mut found).await;

    let mut results = ReadResults::new(found);
    if params.replica.is_some() {
        clear_acknowledgements(partitions, &results);
    }
    if results.needs_prefetch() {
        return Err(ReadRetryReason::NeedsPrefetch(ready.to_vec()));
    }

    // Give the rest of the limit to the first deferred partitions.
    if is_probe && results.iter().any(is_deferred) {
        let read = backlog::read_deferred(broker, partitions, params, limits, &ready, &mut results);
        Box::pin(read).await?;
    }

    assert!(
        owner_count == 1 || results.bytes() <= bytes_max,
        "read exceeded the fetch's byte limit"
    );

    // A starved partition is read again, which needs reserved memory.
    if starved_first(&ready, &results).is_some() {
        if !has_reservation {
            return Err(ReadRetryReason::NeedsReservation);
        }
        reread_starved(
            broker,
            partitions,
            params,
            &image,
            limits,
            &ready,
            &mut results,
        )
        .await?;
    }

    keep_within(&ready, &mut results, bytes_max);
    Ok(results)
}

/// Rereads the first starved partition alone, so that the fetch makes progress. If that partition
/// has been deleted meanwhile, moves on to the next starved one. Each is reread at most once.
///
/// # Errors
/// Fails if the read needs a prefetch, or its first batch exceeds the reserved memory.
async fn reread_starved(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    image: &MetadataImage,
    limits: PassLimits,
    ready: &[usize],
    results: &mut ReadResults,
) -> Result<(), ReadRetryReason> {
    let bytes_left = limits.bytes_max.saturating_sub(results.bytes());
    let watch_set = partitions.borrow().id;

    while let Some(slot_index) = starved_first(ready, results) {
        let part = read_part_for_slot(broker, params, image, partitions, slot_index, false);
        let outcome = match part {
            Err(rejected) => *rejected,
            Ok(part) => {
                let owner = broker.owner(part.tp);
                let request = ReadRequest {
                    isolation: params.isolation,
                    bytes_max: bytes_left,
                    // The first batch may exceed the bytes that are left.
                    first_batch_bytes_max: limits.first_batch_bytes_max,
                    mode: limits.mode,
                    slack_max: SLACK_BYTES,
                    watch_set,
                    in_session: params.in_session,
                    parts: Parts::from_iter([part]),
                };
                read_one(broker, params, owner, request).await
            }
        };

        if outcome.needs_prefetch {
            return Err(ReadRetryReason::NeedsPrefetch(vec![slot_index]));
        }
        if outcome.oversized_batch_bytes > 0 {
            return Err(ReadRetryReason::OversizedBatch(
                outcome.oversized_batch_bytes,
            ));
        }

        if let Some(before) = results.get_mut(slot_index) {
            *before = ReadOutcome {
                starved: false,
                ..outcome
            };
        }
    }
    Ok(())
}

/// Asks the owning shards to load what a read of `slots` needs from segment files into their read
/// caches, and waits until they have. Each shard loads at most `bytes_max` bytes.
pub(super) async fn prefetch_partitions(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    slots: &[usize],
    bytes_max: usize,
) {
    let image = broker.image();
    let mut by_shard = ReadsByShard::new();
    for &slot_index in slots {
        if let Ok(part) = read_part_for_slot(broker, params, &image, partitions, slot_index, false)
        {
            items_of(&mut by_shard, broker.owner(part.tp)).push((slot_index, part));
        }
    }
    drop(image);

    let watch_set = partitions.borrow().id;
    let request_of = |_, parts| ReadRequest {
        isolation: params.isolation,
        bytes_max,
        first_batch_bytes_max: 0,
        mode: ReadMode::Prefetch,
        slack_max: 0,
        watch_set,
        in_session: params.in_session,
        parts,
    };

    read_all(broker, params, by_shard, request_of, &mut Parts::new()).await;
}

/// Clears the pending acknowledgement of each slot that was read. A follower's fetch offset
/// acknowledges the records below it, and the owning shard must record that only once. A rejected
/// read keeps its acknowledgement for the next pass.
fn clear_acknowledgements(partitions: &RefCell<FetchPartitions>, results: &ReadResults) {
    let mut partitions = partitions.borrow_mut();
    for (slot_index, outcome) in results.iter() {
        if let Some(slot) = partitions.slot_mut(*slot_index) {
            slot.has_acknowledgement &= outcome.is_rejected();
        }
    }
}

/// Groups the reads by owning shard. Reads that fail immediately, that would repeat the previous
/// result, or that tail snapshots serve within a total of `snapshot_bytes_max`, are added to
/// `found` instead.
fn group_by_shard(
    broker: &BrokerShard,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    ready: &[usize],
    watch: bool,
    mut snapshot_bytes_max: usize,
    found: &mut Parts<(usize, ReadOutcome)>,
) -> ReadsByShard {
    let image = broker.image();
    let mut by_shard = ReadsByShard::new();
    for &slot_index in ready {
        let part = match read_part_for_slot(broker, params, &image, partitions, slot_index, watch) {
            Ok(part) => part,
            Err(rejected) => {
                found.push((slot_index, *rejected));
                continue;
            }
        };

        match read_without_owner(partitions, slot_index, &part, params, snapshot_bytes_max) {
            Some(outcome) => {
                snapshot_bytes_max -= outcome.bytes;
                found.push((slot_index, outcome));
            }
            None => items_of(&mut by_shard, broker.owner(part.tp)).push((slot_index, part)),
        }
    }
    by_shard
}

/// Serves a read from the slot's previous result or from the partition's tail snapshot, if
/// possible.
fn read_without_owner(
    partitions: &RefCell<FetchPartitions>,
    slot_index: usize,
    part: &ReadPart,
    params: &FetchParams,
    bytes_max: usize,
) -> Option<ReadOutcome> {
    if !part.reader.may_use_tail_snapshot() {
        return None;
    }

    let partitions = partitions.borrow();
    let slot = partitions.slot(slot_index)?;
    if slot.is_unchanged {
        return Some(previous_outcome(slot));
    }

    let snapshot = slot.tail_snapshot.as_ref()?;
    let bytes_max = bytes_max.min(part.bytes_max);
    snapshot
        .read(part.position, params.isolation, bytes_max)
        .map(ReadOutcome::from)
}

/// Returns the result that the previous response had for an [unchanged](Slot::is_unchanged) slot.
fn previous_outcome(slot: &Slot) -> ReadOutcome {
    let offsets = PartitionOffsets {
        log_start: slot.sent_log_start,
        last_stable_offset: slot.sent_last_stable_offset,
        high_watermark: slot.sent_high_watermark,
        acknowledged_end: slot.sent_high_watermark,
    };
    match slot.deferred_bytes {
        0 => ReadOutcome::empty(offsets),
        bytes => ReadOutcome::deferred(offsets, bytes as usize),
    }
}

/// Returns the slot index of the first partition with data, if that partition is starved: not even
/// one of its batches fit in its shard's byte limit.
fn starved_first(ready: &[usize], results: &ReadResults) -> Option<usize> {
    let mut found = ready
        .iter()
        .filter_map(|slot_index| Some((*slot_index, results.get(*slot_index)?)));
    let (slot_index, first) = found.find(|(_, outcome)| outcome.bytes > 0 || outcome.starved)?;
    first.starved.then_some(slot_index)
}

/// Sends each owning shard its reads, then waits for all results.
async fn read_all(
    broker: &Rc<BrokerShard>,
    params: &FetchParams,
    mut by_shard: ReadsByShard,
    request: impl Fn(ShardId, Parts<ReadPart>) -> ReadRequest,
    found: &mut Parts<(usize, ReadOutcome)>,
) {
    // Send to the other shards first and collect their results last, so that they work in parallel
    // with this shard.
    by_shard.sort_unstable_by_key(|(owner, _)| *owner == broker.shard);
    let is_cross_shard = by_shard
        .first()
        .is_some_and(|(owner, _)| *owner != broker.shard);

    let mut pending: Parts<(Parts<usize>, PendingReads)> = Parts::new();
    for (owner, reads) in by_shard {
        let (slot_indexes, parts): (Parts<usize>, Parts<ReadPart>) = reads.into_iter().unzip();
        pending.push((
            slot_indexes,
            start_read(broker, owner, request(owner, parts)).await,
        ));
    }

    let responses = async {
        while let Some((slot_indexes, reading)) = pending.pop() {
            found.extend(slot_indexes.into_iter().zip(reading.await));
        }
    };
    params.await_reads(is_cross_shard, responses).await;
}

/// Runs a request for a single partition on its owning shard, and returns the result.
async fn read_one(
    broker: &Rc<BrokerShard>,
    params: &FetchParams,
    owner: ShardId,
    request: ReadRequest,
) -> ReadOutcome {
    let pending = start_read(broker, owner, request).await;
    let mut outcomes = params.await_reads(owner != broker.shard, pending).await;
    outcomes
        .pop()
        .unwrap_or_else(|| ReadOutcome::failed(BrokerError::ShuttingDown))
}

/// Starts one shard's reads, and returns the future of their results. If the shard has stopped,
/// each read fails with `ShuttingDown`.
async fn start_read(
    broker: &Rc<BrokerShard>,
    owner: ShardId,
    request: ReadRequest,
) -> PendingReads {
    if owner == broker.shard {
        return read(broker, request);
    }

    let count = request.parts.len();
    let request = ShardRequest::Read(Box::new(request));
    let reply = broker.send(owner, request).await;
    let outcomes = async move {
        match reply.await {
            Ok(ShardReply::Read(outcomes)) => outcomes.into(),
            _ => (0..count)
                .map(|_| ReadOutcome::failed(BrokerError::ShuttingDown))
                .collect(),
        }
    };
    PendingReads::Right(outcomes.boxed_local())
}

/// Builds one partition's read request for its owning shard, including a new watch if `watch` is
/// set and the partition has none yet. If the outcome is known without a read, returns that outcome
/// as `Err`.
fn read_part_for_slot(
    broker: &BrokerShard,
    params: &FetchParams,
    image: &MetadataImage,
    partitions: &RefCell<FetchPartitions>,
    slot_index: usize,
    watch: bool,
) -> Result<ReadPart, Box<ReadOutcome>> {
    let mut partitions = partitions.borrow_mut();
    let slot = partitions
        .slot_mut(slot_index)
        .expect("ready slot is occupied");
    let rejected = |error| Box::new(ReadOutcome::failed(error));

    // Resolve the topic, and remember its ID and name in the slot.
    let topic = image.topic_by_key(&slot.request.topic);
    let topic = topic.ok_or_else(|| rejected(missing_topic_error(image, slot)))?;
    slot.topic_id = topic.id;
    if slot.topic_name.is_none() {
        slot.topic_name = Some(topic.name.clone());
    }
    if !(0..topic.partitions).contains(&slot.request.partition) {
        return Err(rejected(BrokerError::Metadata(
            MetadataError::UnknownTopicOrPartition,
        )));
    }

    // Check that this connection may serve the partition, and decide which kind of client reads it.
    // Only in a cluster does a partition have a `state`.
    let tp = TopicPartition::new(topic.id, slot.request.partition);
    if !params.routing.covers(broker.shard, broker.owner(tp)) {
        // No watch is registered, so the error repeats until the client removes the partition.
        return Err(Box::new(ReadOutcome {
            leader_epoch: Some(broker.partition_state(topic, tp.partition).leader_epoch),
            ..ReadOutcome::failed(BrokerError::NotLeaderOrFollower)
        }));
    }
    let state = topic.state(tp.partition);
    let reader = match state {
        Some(state) => {
            Reader::in_cluster(broker, params, image, topic, state, slot).map_err(rejected)?
        }
        None => Reader::Consumer,
    };

    // A tail snapshot saves messages only for a partition on another shard.
    let wants_tail_snapshot = watch
        && slot.tail_snapshot.is_none()
        && broker.owner(tp) != broker.shard
        && reader.may_use_tail_snapshot();
    let mut part = ReadPart {
        tp,
        position: FetchPosition {
            offset: slot.request.fetch_offset,
            current_leader_epoch: slot.request.current_leader_epoch,
            last_fetched_epoch: slot.request.last_fetched_epoch,
        },
        bytes_max: usize::try_from(slot.request.max_bytes).unwrap_or(0),
        watch: None,
        wants_tail_snapshot,
        reader,
    };

    if watch {
        // A replica loses its watches when it is reopened or moves to another shard. The partition
        // epoch counts the former and the shard table the latter, so their sum changes with both.
        let partition_epoch = state.map_or(0, |state| state.partition_epoch);
        let moves = broker.router.table().moves();
        let moves = mutant::mutate(Mutant::WatchNotRenewedAfterMove, moves, |_| 0);
        let epoch = partition_epoch.wrapping_add_unsigned(moves);
        part.watch = partitions.watch(slot_index, tp, epoch);
    }
    Ok(part)
}

/// Returns the error for a missing topic. As in Kafka, a topic ID that resolved earlier gives
/// INCONSISTENT_TOPIC_ID if another topic now has its name.
fn missing_topic_error(image: &MetadataImage, slot: &Slot) -> BrokerError {
    let successor = match (&slot.request.topic, &slot.topic_name) {
        (TopicKey::Name(_), _) => None,
        (TopicKey::Id(_), None) => return BrokerError::Metadata(MetadataError::UnknownTopicId),
        (TopicKey::Id(_), Some(name)) => image.topic(name),
    };
    match successor {
        Some(successor) if (0..successor.partitions).contains(&slot.request.partition) => {
            BrokerError::InconsistentTopicId
        }
        _ => BrokerError::Metadata(MetadataError::UnknownTopicOrPartition),
    }
}

/// Drops the records of partitions that no longer fit after an oversized first batch. A later fetch
/// reads them.
fn keep_within(ready: &[usize], results: &mut ReadResults, bytes_max: usize) {
    let mut total = 0;
    let mut retained = 0;
    for slot_index in ready {
        let Some(outcome) = results.get_mut(*slot_index) else {
            continue;
        };
        let fits = total + outcome.bytes <= bytes_max
            && retained + outcome.retained_bytes <= bytes_max + SLACK_BYTES;

        // The first partition with records is always kept.
        if total > 0 && !fits {
            outcome.records.clear();
            outcome.bytes = 0;
            outcome.retained_bytes = 0;
        }
        total += outcome.bytes;
        retained += outcome.retained_bytes;
    }
}
