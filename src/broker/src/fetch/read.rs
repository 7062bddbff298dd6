//! The owning shard's side of a fetch: registers watches, validates offsets and epochs, and reads.

use super::TailSnapshotCell;
use super::memory::RetainedBuffers;
use crate::broker::BrokerShard;
use crate::offsets::Isolation;
use crate::partition::Partition;
use crate::{BrokerError, Parts};
use bytes::Bytes;
use futures_util::future::{Either, FutureExt, LocalBoxFuture, Ready, ready};
use std::rc::Rc;
use std::sync::Arc;
use tailwater_shards::ReadyMarker;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::{AbortedTransaction, Read, ReadError, Timeline, TopicPartition};

/// The reads that a fetch requests from one shard.
#[derive(Debug)]
pub(crate) struct ReadRequest {
    pub(crate) isolation: Isolation,
    /// The byte limit over all partitions.
    pub(crate) bytes_max: usize,
    /// Whether the first batch is returned regardless of its size.
    pub(crate) first_batch: bool,
    /// Whether to read only cached data. A partition that needs the disk is reported as `starved`.
    pub(crate) memory_only: bool,
    /// The memory that the records may keep alive beyond their own bytes.
    pub(crate) slack_max: usize,
    /// The watch set ID, which identifies the fetch that registers the watches.
    pub(crate) set: u64,
    /// Whether the fetch has a session, in which case its partition watches stay registered after the response.
    pub(crate) in_session: bool,
    pub(crate) parts: Parts<ReadPart>,
}

/// The read of one partition.
pub(crate) struct ReadPart {
    pub(crate) tp: TopicPartition,
    pub(crate) current_leader_epoch: i32,
    pub(crate) fetch_offset: i64,
    pub(crate) last_fetched_epoch: i32,
    pub(crate) bytes_max: usize,
    /// A watch to register before the partition is read, so that later appends signal the fetch.
    pub(crate) watch: Option<ReadyMarker>,
    /// Whether the fetch is on another shard and still needs the partition's tail snapshot (a shared copy of its
    /// offsets and newest batches).
    pub(crate) wants_tail_snapshot: bool,
}

impl std::fmt::Debug for ReadPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadPart")
            .field("tp", &self.tp)
            .field("fetch_offset", &self.fetch_offset)
            .finish_non_exhaustive()
    }
}

/// The read result of one partition.
#[derive(Debug)]
pub(crate) struct ReadOutcome {
    pub(crate) error: Option<BrokerError>,
    pub(crate) high_watermark: i64,
    pub(crate) last_stable_offset: i64,
    pub(crate) log_start_offset: i64,
    pub(crate) diverging_epoch: Option<(i32, i64)>,
    pub(crate) leader_epoch: Option<i32>,
    pub(crate) records: Parts<Bytes>,
    pub(crate) aborted: Vec<AbortedTransaction>,
    pub(crate) bytes: usize,
    /// Whether data is available but not even one batch fit.
    pub(crate) starved: bool,
    /// Whether more data is available that did not fit in the fetch's overall byte limit.
    pub(crate) more: bool,
    /// The partition's tail snapshot (a shared copy of its offsets and newest batches), for a fetch on another shard
    /// that has caught up. Later reads try the snapshot first.
    pub(crate) tail_snapshot: Option<Arc<TailSnapshotCell>>,
}

impl ReadOutcome {
    /// Creates the result of a read that failed with `error`.
    pub(crate) fn failed(error: BrokerError) -> Self {
        Self {
            error: Some(error),
            ..Self::empty(-1, -1, -1)
        }
    }

    /// Creates a result without records.
    pub(super) fn empty(
        log_start_offset: i64,
        last_stable_offset: i64,
        high_watermark: i64,
    ) -> Self {
        Self {
            error: None,
            tail_snapshot: None,
            high_watermark,
            last_stable_offset,
            log_start_offset,
            diverging_epoch: None,
            leader_epoch: None,
            records: Parts::new(),
            aborted: Vec::new(),
            bytes: 0,
            starved: false,
            more: false,
        }
    }
}

/// A partition read after validation.
enum Checked {
    /// The result is already known, and there is nothing to read.
    Done(ReadOutcome),
    Readable(Readable),
}

/// The readable offset range of a partition.
struct Readable {
    partition: Rc<Partition>,
    /// The log's timeline (truncation count) when the fetch offset was validated, to detect a later truncation.
    timeline: Timeline,
    from: i64,
    upto: i64,
    bytes_max: usize,
    /// Whether the fetch is `read_committed` and needs the aborted transactions.
    committed: bool,
}

/// The results so far and the byte budget for the remaining partitions.
struct ReadProgress {
    outcomes: Parts<ReadOutcome>,
    left: usize,
    none_yet: bool,
    kept: RetainedBuffers,
}

impl ReadProgress {
    /// Completes a partition's read from the cache. If the read needs the disk, returns the offset range to read
    /// instead.
    fn take(&mut self, part: Checked) -> Option<Readable> {
        let part = match part {
            Checked::Done(outcome) => {
                self.outcomes.push(outcome);
                return None;
            }
            Checked::Readable(part) => part,
        };
        let bytes_max = part.bytes_max.min(self.left);
        let log = part.partition.log();
        let read = match log.try_read(part.from, part.upto, bytes_max, self.none_yet) {
            Some(read) => read,
            None if bytes_max == 0 && !self.none_yet => Ok(Read::default()),
            None => return Some(part),
        };
        let aborted = match &read {
            Ok(read) if part.committed => log.try_aborted(part.from, read.next),
            _ => Some(Vec::new()),
        };
        let Some(aborted) = aborted else {
            return Some(part);
        };
        self.put(&part, read, aborted);
        None
    }

    async fn take_from_disk(&mut self, part: Readable) {
        let bytes_max = part.bytes_max.min(self.left);
        let log = part.partition.log();
        let (from, upto) = (part.from, part.upto);
        let found = match part.committed {
            true => {
                log.read_committed(from, upto, bytes_max, self.none_yet)
                    .await
            }
            false => {
                let read = log.read(from, upto, bytes_max, self.none_yet).await;
                read.map(|read| (read, Vec::new()))
            }
        };
        let (read, aborted) = match found {
            Ok((read, aborted)) => (Ok(read), aborted),
            Err(error) => (Err(error), Vec::new()),
        };
        self.put(&part, read, aborted);
    }

    fn put(
        &mut self,
        part: &Readable,
        read: Result<Read, ReadError>,
        aborted: Vec<AbortedTransaction>,
    ) {
        let outcome = match part.partition.log().check_timeline(part.timeline).and(read) {
            // Data was available in the range, so an empty read means that no batch fit.
            Ok(read) => ReadOutcome {
                starved: read.bytes == 0,
                more: self.left < part.bytes_max && read.next.max(part.from) < part.upto,
                bytes: read.bytes,
                records: self.kept.keep(read.slices, tailwater_shards::allocation_of),
                aborted,
                ..empty(&part.partition)
            },
            Err(error) => ReadOutcome::failed(error.into()),
        };
        part.partition.was_read(outcome.bytes);
        self.left = self.left.saturating_sub(outcome.bytes);
        self.none_yet &= outcome.bytes == 0;
        self.outcomes.push(outcome);
    }
}

/// One shard's read results, one per partition: either ready or a future.
pub(crate) type PendingReads =
    Either<Ready<Parts<ReadOutcome>>, LocalBoxFuture<'static, Parts<ReadOutcome>>>;

/// Registers the watches and then reads the partitions in order. Cached data is read before this returns; only disk
/// reads are awaited.
pub(crate) fn read(broker: &Rc<BrokerShard>, request: ReadRequest) -> PendingReads {
    let mut found = ReadProgress {
        outcomes: Parts::with_capacity(request.parts.len()),
        left: request.bytes_max,
        none_yet: request.first_batch,
        kept: RetainedBuffers::new(request.slack_max),
    };
    let mut parts = Parts::with_capacity(request.parts.len());
    for part in request.parts {
        parts.push(watch_and_validate(
            broker,
            part,
            request.isolation,
            request.set,
            request.in_session,
        ));
    }
    let mut parts = parts.into_iter();
    while let Some(part) = parts.next() {
        let Some(cold) = found.take(part) else {
            continue;
        };
        if request.memory_only {
            found.outcomes.push(ReadOutcome {
                starved: true,
                more: true,
                ..empty(&cold.partition)
            });
            continue;
        }
        // This partition and all later ones are read asynchronously.
        let rest = async move {
            found.take_from_disk(cold).await;
            for part in parts {
                if let Some(cold) = found.take(part) {
                    found.take_from_disk(cold).await;
                }
            }
            found.outcomes
        };
        return Either::Right(rest.boxed_local());
    }
    Either::Left(ready(found.outcomes))
}

fn watch_and_validate(
    broker: &Rc<BrokerShard>,
    part: ReadPart,
    isolation: Isolation,
    set: u64,
    in_session: bool,
) -> Checked {
    let partition = match broker.partitions.borrow().find(part.tp) {
        Ok(partition) => partition,
        Err(error) => return Checked::Done(ReadOutcome::failed(error)),
    };
    if let Some(marker) = part.watch.clone() {
        partition.watch(set, marker, in_session);
    }
    match check(&partition, &part, isolation) {
        Ok(Some(upto)) => Checked::Readable(Readable {
            timeline: partition.log().timeline(),
            partition,
            from: part.fetch_offset,
            upto,
            bytes_max: part.bytes_max,
            committed: isolation == Isolation::ReadCommitted,
        }),
        Ok(None) => Checked::Done(ReadOutcome {
            tail_snapshot: part.wants_tail_snapshot.then(|| partition.tail_snapshot()),
            ..empty(&partition)
        }),
        Err(ReadRejection::Diverging(epoch, end)) => Checked::Done(ReadOutcome {
            diverging_epoch: Some((epoch, end)),
            ..empty(&partition)
        }),
        Err(ReadRejection::Error(error)) => {
            let leader_epoch = match error {
                BrokerError::FencedLeaderEpoch { current, .. } => Some(current),
                _ => None,
            };
            Checked::Done(ReadOutcome {
                leader_epoch,
                ..ReadOutcome::failed(error)
            })
        }
    }
}

enum ReadRejection {
    Error(BrokerError),
    Diverging(i32, i64),
}

impl From<BrokerError> for ReadRejection {
    fn from(error: BrokerError) -> Self {
        Self::Error(error)
    }
}

/// Validates a read and returns the offset up to which it may read, or `None` if the fetch offset has no data yet.
fn check(
    partition: &Partition,
    part: &ReadPart,
    isolation: Isolation,
) -> Result<Option<i64>, ReadRejection> {
    partition.check_available()?;
    partition.check_epoch(part.current_leader_epoch)?;
    let (log_start, end) = (partition.log_start(), partition.ends().appended.0);
    let out_of_range = BrokerError::OffsetOutOfRange {
        offset: part.fetch_offset,
        log_start,
        end,
    };
    if part.last_fetched_epoch >= 0 {
        match partition.log().epoch_end(part.last_fetched_epoch, end) {
            None => return Err(out_of_range.into()),
            Some((epoch, epoch_end))
                if epoch < part.last_fetched_epoch || epoch_end < part.fetch_offset =>
            {
                return Err(ReadRejection::Diverging(epoch, epoch_end));
            }
            Some(_) => {}
        }
    }
    if part.fetch_offset < log_start || part.fetch_offset > end {
        return Err(out_of_range.into());
    }
    let upto = visible_end(partition, isolation);
    Ok((part.fetch_offset < upto).then_some(upto))
}

/// Returns the end offset that is visible at the given isolation level.
pub(crate) fn visible_end(partition: &Partition, isolation: Isolation) -> i64 {
    if mutant::is(Mutant::FetchPassesHighWatermark) && isolation == Isolation::ReadUncommitted {
        return partition.ends().appended.0;
    }
    match isolation {
        Isolation::ReadUncommitted => partition.high_watermark().0,
        Isolation::ReadCommitted => partition.last_stable_offset().0,
    }
}

fn empty(partition: &Partition) -> ReadOutcome {
    ReadOutcome::empty(
        partition.log_start(),
        partition.last_stable_offset().0,
        partition.high_watermark().0,
    )
}
