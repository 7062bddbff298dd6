//! The owner's side of a fetch: watch, check, read.

use super::Bulletin;
use super::memory::Kept;
use crate::broker::Inner;
use crate::offsets::Isolation;
use crate::partition::Partition;
use crate::{BrokerError, Parts};
use bytes::Bytes;
use futures_util::future::{Either, FutureExt, LocalBoxFuture, Ready, ready};
use std::rc::Rc;
use std::sync::Arc;
use tailwater_shards::Marker;
use tailwater_shards::planted::{self, Planted};
use tailwater_storage::{AbortedTransaction, Read, ReadError, Timeline, TopicPartition};

/// What a fetch wants of the partitions of one owner.
#[derive(Debug)]
pub(crate) struct ReadRequest {
    pub(crate) isolation: Isolation,
    /// Of all parts together.
    pub(crate) bytes_max: usize,
    /// The first batch comes whatever its size.
    pub(crate) first_batch: bool,
    /// Only what memory has: what takes the disk is starved.
    pub(crate) memory_only: bool,
    /// What the records may keep alive beyond their bytes.
    pub(crate) slack_max: usize,
    /// The set of watches that the markers are of.
    pub(crate) set: u64,
    /// The watches stay: a fetch session's.
    pub(crate) standing: bool,
    pub(crate) parts: Parts<ReadPart>,
}

/// What a fetch wants of one partition.
pub(crate) struct ReadPart {
    pub(crate) tp: TopicPartition,
    pub(crate) current_leader_epoch: i32,
    pub(crate) fetch_offset: i64,
    pub(crate) last_fetched_epoch: i32,
    pub(crate) bytes_max: usize,
    /// To be registered before anything is looked at.
    pub(crate) watch: Option<Marker>,
    /// The reader is on another shard, and has no bulletin of this partition yet.
    pub(crate) wants_bulletin: bool,
}

impl std::fmt::Debug for ReadPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadPart")
            .field("tp", &self.tp)
            .field("fetch_offset", &self.fetch_offset)
            .finish_non_exhaustive()
    }
}

/// What was read of one partition.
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
    /// There is something, and not a batch of it fitted.
    pub(crate) starved: bool,
    /// There is more than fitted with what others have.
    pub(crate) more: bool,
    /// Where a reader on another shard that has reached the end may look first from now on.
    pub(crate) bulletin: Option<Arc<Bulletin>>,
}

impl ReadOutcome {
    /// Nothing was read because of that.
    pub(crate) fn failed(error: BrokerError) -> Self {
        Self {
            error: Some(error),
            ..Self::empty(-1, -1, -1)
        }
    }

    /// There was nothing to read.
    pub(super) fn empty(
        log_start_offset: i64,
        last_stable_offset: i64,
        high_watermark: i64,
    ) -> Self {
        Self {
            error: None,
            bulletin: None,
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

/// What a part is found to be, once it was checked.
enum Checked {
    /// There is nothing to read.
    Done(ReadOutcome),
    Readable(Readable),
}

/// What can be read of a partition: from the fetch offset up to there.
struct Readable {
    partition: Rc<Partition>,
    /// That of its log when the fetch offset was checked.
    timeline: Timeline,
    from: i64,
    upto: i64,
    bytes_max: usize,
    /// Its reader has to know what was aborted.
    committed: bool,
}

/// What has been found of the parts so far, and what those to come may take.
struct Found {
    outcomes: Parts<ReadOutcome>,
    left: usize,
    none_yet: bool,
    kept: Kept,
}

impl Found {
    /// Takes what memory has of a part; gives back one that has to come from the disk.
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
            // Only what can be read is read.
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

/// An owner's outcomes, one for each part: there already, or to be waited for.
pub(crate) type Reading =
    Either<Ready<Parts<ReadOutcome>>, LocalBoxFuture<'static, Parts<ReadOutcome>>>;

/// Reads the parts in their order, each after its watch is registered. All that memory has is read
/// before this returns; only what has to come from the disk is awaited.
pub(crate) fn read(broker: &Rc<Inner>, request: ReadRequest) -> Reading {
    let mut found = Found {
        outcomes: Parts::with_capacity(request.parts.len()),
        left: request.bytes_max,
        none_yet: request.first_batch,
        kept: Kept::new(request.slack_max),
    };
    let mut parts = Parts::with_capacity(request.parts.len());
    for part in request.parts {
        parts.push(look(
            broker,
            part,
            request.isolation,
            request.set,
            request.standing,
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
        // It and all after it are read in a future.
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

fn look(
    broker: &Rc<Inner>,
    part: ReadPart,
    isolation: Isolation,
    set: u64,
    standing: bool,
) -> Checked {
    let partition = match broker.partitions.borrow().find(part.tp) {
        Ok(partition) => partition,
        Err(error) => return Checked::Done(ReadOutcome::failed(error)),
    };
    if let Some(marker) = part.watch.clone() {
        partition.watch(set, marker, standing);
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
            bulletin: part.wants_bulletin.then(|| partition.bulletin()),
            ..empty(&partition)
        }),
        Err(Refusal::Diverging(epoch, end)) => Checked::Done(ReadOutcome {
            diverging_epoch: Some((epoch, end)),
            ..empty(&partition)
        }),
        Err(Refusal::Error(error)) => {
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

enum Refusal {
    Error(BrokerError),
    Diverging(i32, i64),
}

impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Self {
        Self::Error(error)
    }
}

/// Up to where may be read; `None` when there is nothing (yet) at the fetch offset.
fn check(
    partition: &Partition,
    part: &ReadPart,
    isolation: Isolation,
) -> Result<Option<i64>, Refusal> {
    partition.check_in_service()?;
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
                return Err(Refusal::Diverging(epoch, epoch_end));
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

/// The end of what that reader may see.
pub(crate) fn visible_end(partition: &Partition, isolation: Isolation) -> i64 {
    if planted::is(Planted::FetchPassesHighWatermark) && isolation == Isolation::ReadUncommitted {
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
