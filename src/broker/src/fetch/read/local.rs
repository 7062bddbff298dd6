//! The owning shard's side of a fetch: registers watches, and reads the partitions within the
//! fetch's byte limit.
//!
//! The shard that received a fetch sends one [`ReadRequest`] to each shard that owns some of its
//! partitions. A *watch* is a request to signal the fetch when a partition changes.
//!
//! [`read`] first validates every partition's fetch position, and then reads the partitions in
//! order. Reads are synchronous for as long as the records are in the *tail cache*, which holds
//! recently appended batches. From the first partition that needs the disk, the remaining reads
//! continue in a future.
//!
//! [`ReadMode::Probe`] reads only the partitions whose records are cached and fit in the request's
//! limit. It *defers* the others: it returns their offsets and an estimate of their size.
//!
//! A fetch should not hold response memory while it waits for the disk. In
//! [`ReadMode::Prefetched`], a read that would wait therefore gives up. The fetch then sends a
//! *prefetch*, which only loads the data into the read cache, and reads again.
//!
//! A fetch session serves next the partitions for which a response had no room. Their prefetch
//! starts at once, so that the disk works while the response is sent.

use super::reader::Reader;
use super::{ReadMode, bucket_consumer};
use crate::broker::BrokerShard;
use crate::response_memory::RetainedBuffers;
use crate::shard_load::LoadMeter;
use crate::{BrokerError, Parts};
use bytes::Bytes;
use futures_util::future::{Either, FutureExt, LocalBoxFuture, Ready, ready};
use std::rc::Rc;
use std::sync::Arc;
use tailwater_partition::{
    EpochEnd, FetchPosition, FetchStart, Isolation, Partition, PartitionError, PartitionOffsets,
    ReadRange, Records, TailRead, TailSnapshotCell,
};
use tailwater_shards::{ReadyMarker, YieldBudget, spawn};
use tailwater_storage::{AbortedTransaction, Prefetch, TopicPartition};

/// The bytes whose validation counts as one unit of a [`YieldBudget`].
const BYTES_PER_WORK_UNIT: usize = 8 << 10;

/// The reads that a fetch requests from one shard.
#[derive(Debug)]
pub(crate) struct ReadRequest {
    pub(crate) isolation: Isolation,
    /// The byte limit over all partitions.
    pub(crate) bytes_max: usize,
    /// The size up to which the first batch may exceed the byte limits.
    pub(crate) first_batch_bytes_max: usize,
    pub(crate) mode: ReadMode,
    /// The memory that the records may keep alive beyond their own bytes.
    pub(crate) slack_max: usize,
    /// The watch set ID, which identifies the fetch that registers the watches.
    pub(crate) watch_set: u64,
    /// Whether the fetch has a session, in which case its partition watches stay registered after
    /// the response.
    pub(crate) in_session: bool,
    pub(crate) parts: Parts<ReadPart>,
}

impl ReadRequest {
    /// Returns whether a follower in the cluster has sent the fetch.
    pub(crate) fn is_from_follower(&self) -> bool {
        let first = self.parts.first();
        first.is_some_and(|part| matches!(part.reader, Reader::Follower { .. }))
    }
}

/// The read of one partition.
pub(crate) struct ReadPart {
    pub(crate) tp: TopicPartition,
    pub(crate) position: FetchPosition,
    pub(crate) reader: Reader,
    pub(crate) bytes_max: usize,
    /// A watch to register before the partition is read, so that later appends signal the fetch.
    pub(crate) watch: Option<ReadyMarker>,
    /// Whether the fetch is on another shard and still needs the partition's tail snapshot (a
    /// shared copy of its offsets and newest batches).
    pub(crate) wants_tail_snapshot: bool,
}

impl std::fmt::Debug for ReadPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadPart")
            .field("tp", &self.tp)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

/// The read result of one partition.
#[derive(Debug)]
pub(crate) struct ReadOutcome {
    pub(crate) error: Option<BrokerError>,
    pub(crate) high_watermark: i64,
    /// The end of the records that were acknowledged, which may be above the high watermark.
    pub(crate) acknowledged_end: i64,
    pub(crate) last_stable_offset: i64,
    pub(crate) log_start_offset: i64,
    pub(crate) diverging_epoch: Option<EpochEnd>,
    pub(crate) leader_epoch: Option<i32>,
    pub(crate) preferred_read_replica: Option<i32>,
    pub(crate) records: Parts<Bytes>,
    pub(crate) aborted: Vec<AbortedTransaction>,
    /// The size of `records`.
    pub(crate) bytes: usize,
    /// The memory that `records` keep alive, apart from buffers that an earlier partition's records
    /// share.
    pub(crate) retained_bytes: usize,
    /// The offset after `records`. Meaningless if there are none.
    pub(crate) next_offset: i64,
    /// Whether the owning shard found no records that the client may read.
    pub(crate) is_caught_up: bool,
    /// Whether data is available that did not fit in the partition's or the fetch's byte limit.
    pub(crate) has_more: bool,
    /// Whether data is available but not even one batch fit.
    pub(crate) starved: bool,
    /// If `starved`, the size of that batch, or 0 if it is unknown.
    pub(crate) oversized_batch_bytes: usize,
    /// If the read was deferred, the estimated bytes that it would return, and otherwise 0.
    pub(crate) deferred_bytes: u32,
    /// Whether more data is available that did not fit in the fetch's overall byte limit.
    pub(crate) hit_fetch_limit: bool,
    /// Whether nothing was read because [`ReadMode::Prefetched`] found data missing from the read
    /// cache.
    pub(crate) needs_prefetch: bool,
    /// Whether the records come from tiered storage.
    pub(crate) is_tiered: bool,
    /// The partition's tail snapshot (a shared copy of its offsets and newest batches), for a fetch
    /// on another shard that has caught up. Later reads try the snapshot first.
    pub(crate) tail_snapshot: Option<Arc<TailSnapshotCell>>,
}

impl ReadOutcome {
    /// Creates the result of a read that failed with `error`.
    pub(crate) fn failed(error: BrokerError) -> Self {
        Self {
            error: Some(error),
            ..Self::empty(PartitionOffsets::UNKNOWN)
        }
    }

    /// Creates the result of a read that was deferred, and would return about `bytes` bytes.
    pub(super) fn deferred(offsets: PartitionOffsets, bytes: usize) -> Self {
        Self {
            deferred_bytes: u32::try_from(bytes.max(1)).unwrap_or(u32::MAX),
            has_more: true,
            starved: true,
            hit_fetch_limit: true,
            ..Self::empty(offsets)
        }
    }

    /// Returns whether the client must change its request: it got an error, a divergence or another
    /// replica.
    pub(crate) fn is_rejected(&self) -> bool {
        self.error.is_some()
            || self.diverging_epoch.is_some()
            || self.preferred_read_replica.is_some()
    }

    /// Returns whether records have been acknowledged that are not visible yet.
    pub(crate) fn has_early_acks(&self) -> bool {
        self.acknowledged_end > self.high_watermark
    }

    /// Creates a result without records.
    pub(super) fn empty(offsets: PartitionOffsets) -> Self {
        Self {
            error: None,
            tail_snapshot: None,
            high_watermark: offsets.high_watermark,
            acknowledged_end: offsets.acknowledged_end,
            last_stable_offset: offsets.last_stable_offset,
            log_start_offset: offsets.log_start,
            diverging_epoch: None,
            leader_epoch: None,
            preferred_read_replica: None,
            is_caught_up: false,
            records: Parts::new(),
            aborted: Vec::new(),
            bytes: 0,
            retained_bytes: 0,
            next_offset: offsets.high_watermark,
            has_more: false,
            starved: false,
            oversized_batch_bytes: 0,
            deferred_bytes: 0,
            hit_fetch_limit: false,
            needs_prefetch: false,
            is_tiered: false,
        }
    }
}

impl From<TailRead> for ReadOutcome {
    fn from(read: TailRead) -> Self {
        let mut outcome = Self::empty(read.offsets);
        if let Some(records) = read.records {
            outcome.bytes = records.len();
            outcome.retained_bytes = records.len();
            outcome.records.push(records);
        }
        outcome
    }
}

/// A partition read after validation.
pub(super) enum Validated {
    /// The result is already known, and there is nothing to read.
    Done(ReadOutcome),
    Readable(Readable),
}

/// A partition that has records for the fetch.
pub(super) struct Readable {
    pub(super) partition: Rc<Partition>,
    pub(super) range: ReadRange,
    pub(super) bytes_max: usize,
    /// Followers never read from tiered storage.
    pub(super) is_follower: bool,
}

impl Readable {
    /// Returns whether the records must be read from tiered storage. That can become true at any
    /// await.
    #[inline]
    fn is_tiered(&self) -> bool {
        self.partition.is_remote(self.range.start()) && !self.is_follower
    }
}

/// The results so far and the byte budget for the remaining partitions.
struct ReadProgress {
    outcomes: Parts<ReadOutcome>,
    /// The size up to which the next batch may exceed the byte limits. It is 0 once the response
    /// has records.
    first_batch_bytes_max: usize,
    retained: RetainedBuffers,
    load_meter: Rc<LoadMeter>,
}

impl ReadProgress {
    /// Returns the byte limit for reading `part`: the lower of its own limit and what the fetch has
    /// left.
    fn bytes_max(&self, part: &Readable) -> usize {
        part.bytes_max.min(self.retained.bytes_left())
    }

    /// Completes a partition's read if that is possible without the disk, and returns `None`.
    /// Otherwise returns the partition, which is still to be read.
    fn read_cached(&mut self, broker: &BrokerShard, part: Validated) -> Option<Readable> {
        let part = match part {
            Validated::Done(outcome) => {
                self.outcomes.push(outcome);
                return None;
            }
            Validated::Readable(part) => part,
        };

        if part.is_tiered() {
            self.read_tiered(broker, &part);
            return None;
        }

        let bytes_max = self.bytes_max(&part);
        let Some(result) =
            part.partition
                .try_read(&part.range, bytes_max, self.first_batch_bytes_max)
        else {
            return Some(part);
        };
        self.push(&part, result);
        None
    }

    /// Completes a partition's read if its records are in memory and the fetch's limit does not cut
    /// it short. Otherwise defers the read.
    fn read_or_defer(&mut self, broker: &BrokerShard, part: &Readable) {
        let partition = &part.partition;
        let range = &part.range;
        let bytes_max = self.bytes_max(part);

        let result = if part.is_tiered() {
            // The size of remote records is unknown, but this read starts their download.
            match broker.remote_reader() {
                Ok(reader) => partition.try_read_remote(reader, range, bytes_max, 0),
                Err(error) => return self.outcomes.push(ReadOutcome::failed(error)),
            }
        } else {
            let estimate = partition.estimate_bytes(range).min(part.bytes_max);
            let mut cached = None;
            if self.retained.has_room_for(estimate) {
                cached = partition.try_read(range, bytes_max, 0);
            }
            if cached.is_none() {
                let deferred = ReadOutcome::deferred(partition.offsets(), estimate);
                return self.outcomes.push(deferred);
            }
            cached
        };

        match result {
            // The download has yet to finish.
            None => self.outcomes.push(ReadOutcome::empty(partition.offsets())),
            // The partition has more than was expected, so it may need all of its own limit.
            Some(Ok(records)) if records.has_more && bytes_max < part.bytes_max => {
                let deferred = ReadOutcome::deferred(partition.offsets(), part.bytes_max);
                self.outcomes.push(deferred);
            }
            Some(result) => {
                self.push(part, result);
                self.outcomes.last_mut().expect("just pushed").is_tiered = part.is_tiered();
            }
        }
    }

    /// Reads the partitions in [`ReadMode::Probe`].
    #[inline(never)]
    fn probe(mut self, broker: &BrokerShard, parts: Parts<Validated>) -> Parts<ReadOutcome> {
        for part in parts {
            match part {
                Validated::Done(outcome) => self.outcomes.push(outcome),
                Validated::Readable(part) => self.read_or_defer(broker, &part),
            }
        }
        self.outcomes
    }

    /// Completes a partition's read from tiered storage with the records that have been downloaded
    /// so far, which may be none.
    #[cold]
    fn read_tiered(&mut self, broker: &BrokerShard, part: &Readable) {
        let reader = match broker.remote_reader() {
            Ok(reader) => reader,
            Err(error) => return self.outcomes.push(ReadOutcome::failed(error)),
        };
        let partition = &part.partition;
        let bytes_max = self.bytes_max(part);
        match partition.try_read_remote(reader, &part.range, bytes_max, self.first_batch_bytes_max)
        {
            Some(result) => {
                self.push(part, result);
                self.outcomes.last_mut().expect("just pushed").is_tiered = true;
            }
            None => self.outcomes.push(ReadOutcome::empty(partition.offsets())),
        }
    }

    /// Returns whether a partition that needs the disk should wait for a later fetch, because the
    /// response is half full and its limit would cut the read short. The rest of what such a read
    /// loads may be evicted before the partition is served again.
    fn should_postpone(&self, part: &Readable, fetch_bytes_max: usize) -> bool {
        let bytes_left = self.retained.bytes_left();
        let has_records = self.retained.retained_bytes() > 0;
        has_records
            && bytes_left <= fetch_bytes_max / 2
            && bytes_left < part.bytes_max
            && bytes_left < part.partition.estimate_bytes(&part.range)
    }

    /// Reads `first`, which is not in the tail cache, and then the other partitions. With
    /// [`ReadMode::Prefetched`], the disk reads end at the first partition that needs a prefetch.
    async fn read_uncached(
        mut self,
        broker: Rc<BrokerShard>,
        first: Readable,
        rest: impl Iterator<Item = Validated>,
        mode: ReadMode,
        fetch_bytes_max: usize,
        in_session: bool,
    ) -> Parts<ReadOutcome> {
        let mut work = YieldBudget::default();
        let mut postponed = Vec::new();
        let mut needs_prefetch = false;
        self.retained.expect_large_read();

        for part in std::iter::once(Validated::Readable(first)).chain(rest) {
            let Some(part) = self.read_cached(&broker, part) else {
                continue;
            };

            // Keep the serving order: no later partition uses the disk either.
            if !postponed.is_empty() || self.should_postpone(&part, fetch_bytes_max) {
                self.outcomes.push(ReadOutcome {
                    has_more: true,
                    starved: true,
                    hit_fetch_limit: true,
                    ..ReadOutcome::empty(part.partition.offsets())
                });
                postponed.push(part);
                work.spend(1).await;
                continue;
            }

            // Once one partition needs a prefetch, the whole pass is repeated, so skip the
            // remaining disk reads too.
            let partition = &part.partition;
            let bytes_max = self.bytes_max(&part);
            needs_prefetch = needs_prefetch
                || (mode == ReadMode::Prefetched
                    && partition.needs_prefetch(&part.range, bytes_max));
            if needs_prefetch {
                self.outcomes.push(ReadOutcome {
                    needs_prefetch,
                    ..ReadOutcome::empty(partition.offsets())
                });
                continue;
            }

            let read = partition.read(&part.range, bytes_max, self.first_batch_bytes_max);
            let result = read.await;
            if part.is_tiered() {
                // The segment was deleted locally during the read, perhaps before its transaction
                // index was read.
                self.read_tiered(&broker, &part);
                continue;
            }

            let bytes = result.as_ref().map_or(0, |records| records.read.bytes);
            self.push(&part, result);
            work.spend(bytes / BYTES_PER_WORK_UNIT).await;
        }

        if in_session && !needs_prefetch && !postponed.is_empty() {
            let start = async move { drop(start_prefetches(postponed, fetch_bytes_max).await) };
            spawn("prefetch", start).detach();
        }
        self.outcomes
    }

    /// Adds the result of a partition's read to the outcomes, and charges its records to the byte
    /// budget.
    fn push(&mut self, part: &Readable, result: Result<Records, PartitionError>) {
        let retained_before = self.retained.retained_bytes();
        let outcome = match result {
            // Data was available in the range, so an empty read means that no batch fit.
            Ok(Records {
                read,
                aborted,
                has_more,
            }) => ReadOutcome {
                has_more,
                starved: read.bytes == 0,
                oversized_batch_bytes: read.oversized_batch_bytes,
                // The fetch's limit ended the read only if it was below the partition's limit.
                hit_fetch_limit: has_more && self.retained.bytes_left() < part.bytes_max,
                bytes: read.bytes,
                next_offset: read.next,
                records: self
                    .retained
                    .keep(read.slices, tailwater_shards::allocation_of),
                retained_bytes: self.retained.retained_bytes() - retained_before,
                aborted,
                ..ReadOutcome::empty(part.partition.offsets())
            },
            Err(error) => ReadOutcome::failed(error.into()),
        };

        if outcome.bytes > 0 {
            self.first_batch_bytes_max = 0;
            self.load_meter
                .count_partition_work(part.partition.tp(), outcome.bytes);
        }
        self.outcomes.push(outcome);
    }
}

/// One shard's read results, one per partition: either ready or a future.
pub(crate) type PendingReads =
    Either<Ready<Parts<ReadOutcome>>, LocalBoxFuture<'static, Parts<ReadOutcome>>>;

/// Registers the watches and then reads the partitions in order. Cached data is read before this
/// returns; only disk reads are awaited.
pub(crate) fn read(broker: &Rc<BrokerShard>, request: ReadRequest) -> PendingReads {
    let mut progress = ReadProgress {
        outcomes: Parts::with_capacity(request.parts.len()),
        first_batch_bytes_max: request.first_batch_bytes_max,
        retained: RetainedBuffers::new(request.bytes_max, request.slack_max),
        load_meter: Rc::clone(&broker.load_meter),
    };

    // Register all watches and validate all positions before the first read.
    let mut parts = Parts::with_capacity(request.parts.len());
    for part in request.parts {
        parts.push(watch_and_validate(
            broker,
            part,
            request.isolation,
            request.watch_set,
            request.in_session,
        ));
    }

    if request.mode == ReadMode::Prefetch {
        return Either::Right(prefetch(parts, request.bytes_max).boxed_local());
    }
    if request.mode == ReadMode::Probe {
        return Either::Left(ready(progress.probe(broker, parts)));
    }

    let mut parts = parts.into_iter();
    while let Some(part) = parts.next() {
        let Some(uncached) = progress.read_cached(broker, part) else {
            continue;
        };

        // A read without reserved memory must not use the disk. Report that data is waiting.
        if request.mode == ReadMode::SmallCached {
            progress.outcomes.push(ReadOutcome {
                starved: true,
                hit_fetch_limit: true,
                ..ReadOutcome::empty(uncached.partition.offsets())
            });
            continue;
        }

        // This partition and all later ones are read asynchronously.
        let rest = progress.read_uncached(
            Rc::clone(broker),
            uncached,
            parts,
            request.mode,
            request.bytes_max,
            request.in_session,
        );
        return Either::Right(rest.boxed_local());
    }
    Either::Left(ready(progress.outcomes))
}

/// Loads what a read of `bytes_max` bytes needs from segment files, for all partitions
/// concurrently. Returns no outcomes.
async fn prefetch(parts: Parts<Validated>, bytes_max: usize) -> Parts<ReadOutcome> {
    let readable = parts.into_iter().filter_map(|part| match part {
        Validated::Readable(part) => Some(part),
        Validated::Done(_) => None,
    });
    for (partition, prefetch) in start_prefetches(readable, bytes_max).await {
        partition.wait_prefetched(prefetch).await;
    }
    Parts::new()
}

/// Starts the prefetches of the first partitions, until they cover `bytes_max` bytes. The last one
/// is not cut short, because its read is not either (see [`ReadProgress::should_postpone`]).
async fn start_prefetches(
    parts: impl IntoIterator<Item = Readable>,
    bytes_max: usize,
) -> Vec<(Rc<Partition>, Prefetch)> {
    let mut started = Vec::new();
    let mut bytes_left = bytes_max;
    for part in parts {
        if part.is_tiered() {
            continue;
        }

        let part_bytes_max = part.bytes_max.min(bytes_max);
        let prefetch = part.partition.prefetch(&part.range, part_bytes_max).await;
        bytes_left = bytes_left.saturating_sub(prefetch.bytes());
        started.push((part.partition, prefetch));
        if bytes_left == 0 {
            break;
        }
    }
    started
}

/// Registers the partition's watch, if the read has one, and then checks the fetch position.
/// Returns the range to read, or the final result if there is nothing to read.
fn watch_and_validate(
    broker: &Rc<BrokerShard>,
    part: ReadPart,
    isolation: Isolation,
    watch_set: u64,
    in_session: bool,
) -> Validated {
    if let Reader::BucketConsumer { leader, is_in_rack } = part.reader {
        if !is_in_rack {
            return bucket_consumer::redirect_to(leader);
        }
        return bucket_consumer::watch_and_validate(
            broker, &part, leader, isolation, watch_set, in_session,
        );
    }

    let partition = match (broker.partitions.borrow().find(part.tp), &part.reader) {
        (Ok(partition), _) => partition,
        (Err(error), Reader::Consumer) => {
            return Validated::Done(ReadOutcome::failed(error.into()));
        }
        // In a cluster, the requesting shard has found the topic in its metadata. The replica has
        // therefore moved or is not open yet.
        (Err(_), _) => {
            return Validated::Done(ReadOutcome::failed(BrokerError::NotLeaderOrFollower));
        }
    };

    // Watch before looking at the offsets, so that no later append is missed.
    if let Some(marker) = part.watch.clone() {
        match part.reader {
            Reader::Follower {
                wakes_on_high_watermark,
                ..
            } => partition.watch_as_follower(watch_set, marker, wakes_on_high_watermark),
            _ => partition.watch(watch_set, marker, in_session),
        }
    }

    let empty = || ReadOutcome::empty(partition.offsets());
    let start = validate(&partition, &part, isolation);

    // Redirect a consumer with a valid position to a follower in its rack (KIP-392).
    if let Reader::RackConsumer { candidates } = &part.reader
        && matches!(start, Ok(FetchStart::Records(_) | FetchStart::CaughtUp))
        && let Some(follower) = partition.preferred_read_replica(candidates, part.position.offset)
    {
        return Validated::Done(ReadOutcome {
            preferred_read_replica: Some(follower),
            ..empty()
        });
    }

    let is_throttled = matches!(
        part.reader,
        Reader::Follower {
            is_throttled: true,
            ..
        }
    );
    Validated::Done(match start {
        Ok(FetchStart::Records(_)) if is_throttled => empty(),
        Ok(FetchStart::Records(range)) => {
            return Validated::Readable(Readable {
                partition,
                range,
                bytes_max: part.bytes_max,
                is_follower: matches!(part.reader, Reader::Follower { .. }),
            });
        }
        Ok(FetchStart::CaughtUp) => ReadOutcome {
            tail_snapshot: part.wants_tail_snapshot.then(|| partition.tail_snapshot()),
            is_caught_up: true,
            ..empty()
        },
        Ok(FetchStart::Diverging(end)) => ReadOutcome {
            diverging_epoch: Some(end),
            ..empty()
        },
        Err(error) => rejection(error, &part.reader),
    })
}

/// Checks the fetch position by the rules for this kind of client and this replica's role. For a
/// follower, also records its acknowledgement.
#[inline]
fn validate(
    partition: &Partition,
    part: &ReadPart,
    isolation: Isolation,
) -> Result<FetchStart, PartitionError> {
    match &part.reader {
        Reader::Follower {
            broker_id,
            acknowledgement,
            sent_end,
            ..
        } => {
            partition.validate_replica_fetch(*broker_id, part.position, *acknowledgement, *sent_end)
        }
        // A survivor serves reads in place of a lost leader, while there is no quorum to
        // elect another.
        _ if partition.is_survivor() => {
            partition.validate_fetch_on_survivor(part.position, isolation)
        }
        Reader::LeaderConsumer if !partition.is_leader() => Err(PartitionError::WrongRole),
        Reader::RackConsumer { .. } if !partition.is_leader() => {
            partition.validate_fetch_on_follower(part.position, isolation)
        }
        _ => partition.validate_fetch(part.position, isolation),
    }
}

/// Returns the result of a read that failed its validation, with what the client needs in order to
/// recover.
pub(super) fn rejection(error: PartitionError, reader: &Reader) -> ReadOutcome {
    let mut outcome = ReadOutcome::failed(error.clone().into());
    match (error, reader) {
        (PartitionError::FencedLeaderEpoch { current, .. }, _) => {
            outcome.leader_epoch = Some(current)
        }
        // Tell a follower where the log starts, which saves it a ListOffsets request per partition.
        (
            PartitionError::OffsetOutOfRange { log_start, .. }
            | PartitionError::OffsetMovedToTieredStorage { log_start },
            Reader::Follower { .. },
        ) => {
            outcome.log_start_offset = log_start;
        }
        _ => {}
    }
    outcome
}

/// Reads one partition that this shard leads, from `offset`. The read returns at most `bytes_max`
/// bytes, unless its first batch is larger and has at most `first_batch_bytes_max` bytes.
pub(crate) async fn read_as_leader(
    broker: &Rc<BrokerShard>,
    tp: TopicPartition,
    offset: i64,
    isolation: Isolation,
    bytes_max: usize,
    first_batch_bytes_max: usize,
) -> ReadOutcome {
    let position = FetchPosition {
        offset,
        // -1 skips the leader epoch check and the divergence check.
        current_leader_epoch: -1,
        last_fetched_epoch: -1,
    };
    let part = ReadPart {
        tp,
        position,
        reader: Reader::LeaderConsumer,
        bytes_max,
        watch: None,
        wants_tail_snapshot: false,
    };

    let request = ReadRequest {
        isolation,
        bytes_max,
        first_batch_bytes_max,
        mode: ReadMode::Reserved,
        slack_max: crate::response_memory::SLACK_BYTES,
        // No watch is registered, so the watch set ID is unused.
        watch_set: 0,
        in_session: false,
        parts: Parts::from([part]),
    };
    read(broker, request).await.remove(0)
}
