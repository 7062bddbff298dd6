//! The owner's side of a produce: idempotence, append, and the wait for what `acks` promises.

use super::check::{Checked, Refused};
use super::times::OwnerTimes;
use super::{PartOutcome, ProduceRefusal, Produced};
use crate::broker::Inner;
use crate::partition::{Acks, Partition};
use crate::producer_state::Verdict;
use crate::until::{Position, Until};
use crate::{BrokerError, Parts};
use futures_util::future::{FutureExt, LocalBoxFuture};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{Counter, Instant, count, now, timeout, wall_clock_ms};
use tailwater_storage::{StorageError, Sync, TopicPartition};

/// What a produce request has for the partitions of one owner.
#[derive(Debug)]
pub(crate) struct AppendRequest {
    pub(crate) acks: Acks,
    pub(crate) timeout: Duration,
    pub(crate) parts: Parts<AppendPart>,
}

/// A batch for one partition; or one that was refused already, to learn the log start.
#[derive(Debug)]
pub(crate) struct AppendPart {
    pub(crate) tp: TopicPartition,
    /// Of a transactional batch: the coordinator has said that the partition belongs to its transaction.
    pub(crate) place: Option<InTransaction>,
    pub(crate) batch: Result<Checked, Box<ProduceRefusal>>,
}

/// The transaction of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InTransaction {
    /// Its number.
    pub(crate) token: u64,
    /// When its coordinator was asked, in Unix ms: it had not ended then.
    pub(crate) asked_ms: i64,
    /// Its client's epoch rises with each end, so that its sequences begin at 0.
    pub(crate) begins_at_zero: bool,
}

/// What became of an owner's parts.
#[derive(Debug)]
pub(crate) struct AppendReply {
    /// An outcome for each part.
    pub(crate) outcomes: Parts<PartOutcome>,
    pub(crate) times: OwnerTimes,
}

/// Batches that were handed to their owner. Ends when what `acks` promises holds.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all are appended at once, and need no box then"
)]
pub(crate) enum Appending {
    /// Their order is fixed.
    Appended(Appended),
    /// They queue for it.
    Queued(LocalBoxFuture<'static, AppendReply>),
}

/// Batches whose order is fixed, and what their answer waits for.
pub(crate) struct Appended {
    outcomes: Parts<PartOutcome>,
    until: Until,
    times: OwnerTimes,
}

impl Future for Appending {
    type Output = AppendReply;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AppendReply> {
        match self.get_mut() {
            Self::Appended(appended) => appended.poll(cx),
            Self::Queued(queued) => queued.poll_unpin(cx),
        }
    }
}

impl Appended {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<AppendReply> {
        let mut outcomes = std::mem::take(&mut self.outcomes);
        if !self.until.positions.is_empty() {
            let Poll::Ready(ended) = Pin::new(&mut self.until).poll(cx) else {
                self.outcomes = outcomes;
                return Poll::Pending;
            };
            self.times.done_ns = now().as_nanos();
            self.times.commit = self.until.commit_times();
            if let Err(error) = ended {
                let refuse = |outcome: PartOutcome| outcome.and(Err(error.clone().into()));
                outcomes = outcomes.into_iter().map(refuse).collect();
            }
            // Who reads after this answer must see what it acknowledges.
            self.until.partitions().for_each(Partition::advance);
        }
        let times = self.times;
        Poll::Ready(AppendReply { outcomes, times })
    }
}

/// Appends in the order of the calls: when this returns, every later call comes after.
///
/// The log takes no more while its WAL is full. Then calls queue in their order, each for no
/// longer than its request's timeout.
pub(crate) fn append(broker: &Rc<Inner>, request: AppendRequest) -> Appending {
    let taken_ns = now().as_nanos();
    let free = broker.append_gate.try_acquire(1);
    if free.is_some() && broker.storage.has_room() {
        return Appending::Appended(append_now(broker, request, taken_ns));
    }
    drop(free);
    count(Counter::WaitsForWalRoom);
    // Polled once, so that it stands in line.
    let mut queued = append_later(Rc::clone(broker), request, taken_ns).boxed_local();
    match (&mut queued).now_or_never() {
        Some(reply) => Appending::Queued(std::future::ready(reply).boxed_local()),
        None => Appending::Queued(queued),
    }
}

async fn append_later(broker: Rc<Inner>, request: AppendRequest, taken_ns: u64) -> AppendReply {
    let (acks, wait_max) = (request.acks, request.timeout);
    let header = |part: &AppendPart| part.batch.as_ref().ok().map(|batch| batch.header);
    let queuing: Vec<_> = request.parts.iter().map(|p| (p.tp, header(p))).collect();
    let queued = timeout(wait_max, async {
        let _turn = broker.append_gate.acquire(1).await;
        broker.storage.room().await;
        append_now(&broker, request, taken_ns)
    });
    if let Ok(appended) = queued.await {
        return Appending::Appended(appended).await;
    }
    tracing::debug!(
        parts = queuing.len(),
        ?acks,
        "the log had no room within the request's timeout"
    );
    for (tp, header) in &queuing {
        let partition = broker.partitions.borrow().find(*tp).ok();
        if let (Some(partition), Some(header)) = (partition, header) {
            partition.producers().refused(header);
        }
    }
    let refused = || Err(BrokerError::RequestTimedOut.into());
    AppendReply {
        outcomes: queuing.iter().map(|_| refused()).collect(),
        times: OwnerTimes::default(),
    }
}

/// Never inlined: profiles count requests by the calls of this function.
#[inline(never)]
fn append_now(broker: &Rc<Inner>, request: AppendRequest, taken_ns: u64) -> Appended {
    let AppendRequest {
        acks,
        timeout,
        parts,
    } = request;
    // A commit promises stable storage for all that was acknowledged in it, whatever its topics promise.
    let is_transactional = parts.iter().any(|part| part.place.is_some());
    let is_transactional = planted::twist(Planted::CachedNotSettled, is_transactional, |_| false);
    let acks = if is_transactional && acks != Acks::None {
        Acks::Durable
    } else {
        acks
    };
    let now_ms = wall_clock_ms();
    let due = Instant::from_nanos(taken_ns) + timeout;
    let mut until = Until::new(broker, acks, Some(due));
    let mut outcomes = Parts::with_capacity(parts.len());
    let mut repeated = false;
    for part in parts {
        let partition = broker.partitions.borrow().find(part.tp);
        let appended = partition
            .map_err(Box::<ProduceRefusal>::from)
            .and_then(|partition| append_part(broker, partition, part, now_ms));
        outcomes.push(appended.map(|done| {
            repeated |= done.repeated;
            let early = done.repeated && planted::is(Planted::DuplicateAnsweredEarly);
            if acks != Acks::None && !early {
                until.positions.push(done.position);
            }
            done.produced
        }));
    }
    if repeated || acks == Acks::Leader || until.partitions().any(Partition::write_caching) {
        // A new batch that has to be durable has its commit synced unasked. Of anything else the log is
        // told now: the first poll may come late, when the connection's earlier answers have left.
        until.say_so();
    }
    let appended_ns = now().as_nanos();
    Appended {
        outcomes,
        until,
        times: OwnerTimes {
            taken_ns,
            appended_ns,
            done_ns: appended_ns,
            ..OwnerTimes::default()
        },
    }
}

/// A batch that the log has.
struct Done {
    produced: Produced,
    /// Where it ends.
    position: Position,
    /// It had been appended before.
    repeated: bool,
}

fn append_part(
    broker: &Rc<Inner>,
    partition: Rc<Partition>,
    part: AppendPart,
    now_ms: i64,
) -> Result<Done, Box<ProduceRefusal>> {
    partition.check_in_service()?;
    let with_log_start = |mut refusal: Box<ProduceRefusal>| {
        refusal.log_start_offset = partition.log_start();
        refusal
    };
    let checked = part.batch.map_err(with_log_start)?;
    let verdict = if checked.header.has_producer_id() {
        let expiration_ms = broker.image().settings().producer_id_expiration_ms;
        let offset = partition.log().appended_end().0;
        let mut producers = partition.producers();
        let name = || partition.name();
        let verdict = producers.check(&checked.header, offset, &name, now_ms, expiration_ms);
        let verdict = match (verdict, part.place) {
            (Ok(Verdict::New), Some(place)) => producers
                .check_transaction(&checked.header, place, offset, &name)
                .map(|()| Verdict::New),
            (verdict, _) => verdict,
        };
        drop(producers);
        verdict.map_err(|error| with_log_start(error.into()))?
    } else {
        Verdict::New
    };
    // A repeated batch is acknowledged by the condition of the first one.
    let (base_offset, last_offset, repeated) = match verdict {
        Verdict::New => {
            let (base, last) = append_new(broker, &partition, &checked, now_ms)?;
            (base, last, false)
        }
        Verdict::Duplicate {
            base_offset,
            last_offset,
        } => (base_offset, last_offset, true),
    };
    let produced = Produced {
        base_offset,
        log_append_time_ms: checked.log_append_time_ms,
        log_start_offset: partition.log_start(),
    };
    let offset = last_offset + 1;
    Ok(Done {
        produced,
        position: Position::Records(partition, offset),
        repeated,
    })
}

/// Appends a batch; its first and last offset.
fn append_new(
    broker: &Rc<Inner>,
    partition: &Partition,
    checked: &Checked,
    now_ms: i64,
) -> Result<(i64, i64), Box<ProduceRefusal>> {
    let sync = match partition.write_caching() {
        true => Sync::Cached,
        false => Sync::Durable,
    };
    let bytes = checked.batch.len();
    let appended = partition
        .log()
        .append(checked.batch.clone(), &checked.header, sync)
        .map_err(|error| {
            if matches!(error, StorageError::DiskFull) {
                partition.producers().refused(&checked.header);
            }
            Box::<ProduceRefusal>::from(BrokerError::from(error))
        })?;
    assert!(
        appended.last_offset >= appended.base_offset,
        "a batch has records"
    );
    if checked.header.has_producer_id() {
        let expiration_ms = broker.image().settings().producer_id_expiration_ms;
        partition
            .producers()
            .append(&checked.header, appended.base_offset, now_ms, expiration_ms);
    }
    partition.appended(appended.last_offset + 1, bytes);
    Ok((appended.base_offset, appended.last_offset))
}

impl AppendPart {
    /// A batch that was refused before; the owner adds the log start where Kafka tells it.
    pub(super) fn refused(
        tp: TopicPartition,
        refused: Refused,
    ) -> Result<Self, Box<ProduceRefusal>> {
        if refused.tells_log_start {
            Ok(Self {
                tp,
                place: None,
                batch: Err(refused.refusal),
            })
        } else {
            Err(refused.refusal)
        }
    }
}
