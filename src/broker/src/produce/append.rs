//! The owning shard's side of a produce: idempotence checks, the append, and the wait for `acks`.

use super::check::ValidatedBatch;
use super::part::{PendingBatch, ProducePartition};
use super::{ProduceRejection, ProduceTimes, Produced};
use crate::ack_waiter::{AckWaiter, RequiredOffset};
use crate::broker::BrokerShard;
use crate::partition::{Acks, Partition};
use crate::producer_state::SequenceCheck;
use crate::{BrokerError, Parts};
use futures_util::future::FutureExt;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, Instant, ShardId, count, now, poll_began, timeout, wall_clock_ms};
use tailwater_storage::{Durability, StorageError};

/// Partitions of a Produce request. The same value carries the batches to their owning shard and the results back.
#[derive(Debug)]
pub(crate) struct ShardAppend {
    pub(super) acks: Acks,
    pub(super) timeout: Duration,
    pub(super) parts: Parts<ProducePartition>,
    pub(super) times: ProduceTimes,
}

/// Returns whether the WAL has space and no earlier append is queued for it.
pub(super) fn has_room(broker: &BrokerShard) -> bool {
    broker.append_gate.available() > 0 && broker.storage.has_capacity()
}

impl ShardAppend {
    pub(super) fn new(acks: Acks, timeout: Duration) -> Self {
        Self {
            acks,
            timeout,
            parts: Parts::new(),
            times: ProduceTimes::default(),
        }
    }

    /// Returns the partitions that are still to be appended.
    pub(super) fn open(&self) -> impl Iterator<Item = &PendingBatch> {
        self.parts.iter().filter_map(ProducePartition::open)
    }

    /// Fails each pending partition for which `rejection` returns an error.
    pub(super) fn reject(&mut self, rejection: impl Fn(&PendingBatch) -> Option<BrokerError>) {
        for part in &mut self.parts {
            if let Some(error) = part.open().and_then(&rejection) {
                *part = ProducePartition::Done(Err(error.into()));
            }
        }
    }

    /// Moves the pending partitions of shard `owner` into a separate `ShardAppend`.
    pub(super) fn split_off(&mut self, owner: ShardId) -> Box<ShardAppend> {
        let mut share = Box::new(ShardAppend::new(self.acks, self.timeout));
        for part in &mut self.parts {
            if part.open().is_some_and(|open| open.owner == owner) {
                share
                    .parts
                    .push(std::mem::replace(part, ProducePartition::Remote(owner)));
            }
        }
        share
    }

    /// Merges in the results from `owner`; `None` means that the shard has stopped. Keeps the timings of the shard that
    /// finished last.
    pub(super) fn merge(&mut self, owner: ShardId, mut back: Option<Box<ShardAppend>>) {
        let is_remote = |part: &&mut ProducePartition| matches!(part, ProducePartition::Remote(at) if *at == owner);
        for (index, part) in self.parts.iter_mut().filter(is_remote).enumerate() {
            match &mut back {
                Some(back) => std::mem::swap(part, &mut back.parts[index]),
                None => *part = ProducePartition::Done(Err(BrokerError::ShuttingDown.into())),
            }
        }
        if let Some(back) = back.filter(|back| back.times.done_ns >= self.times.done_ns) {
            self.times = back.times;
        }
    }

    /// Appends on the owning shard and waits until `acks` is satisfied. The first poll of the future fixes the order
    /// relative to other appends.
    ///
    /// While the WAL is full, appends queue in order, each for at most its request's timeout.
    pub(crate) async fn append(mut self: Box<Self>, broker: Rc<BrokerShard>) -> Box<Self> {
        self.times.taken_ns = now().as_nanos();
        let mut turn = None;
        if !has_room(&broker) {
            count(Counter::BackpressureWalSpace);
            let queued = timeout(self.timeout, async {
                turn = Some(broker.append_gate.acquire(1).await);
                broker.storage.wait_for_capacity().await;
            });
            if Box::pin(queued).await.is_err() {
                self.give_up(&broker);
                return self;
            }
        }
        let mut ack_waiter = AckWaiter::new(&broker);
        append_now(&mut self, &mut ack_waiter, wall_clock_ms());
        drop(turn);
        poll_fn(|cx| self.poll_acknowledged(&mut ack_waiter, cx)).await;
        self
    }

    fn give_up(&mut self, broker: &BrokerShard) {
        tracing::debug!(acks = ?self.acks, "produce timed out waiting for WAL space");
        self.times = ProduceTimes::default();
        self.reject(|part| {
            let partition = broker.partitions.borrow().find(part.tp);
            if let (Ok(partition), Ok(batch)) = (partition, &part.batch) {
                partition.producers().rejected(&batch.header);
            }
            Some(BrokerError::RequestTimedOut)
        });
    }

    /// Completes when the batches from [`append_now`] satisfy `acks`. If the wait fails, their results become errors.
    pub(super) fn poll_acknowledged(
        &mut self,
        ack_waiter: &mut AckWaiter,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if ack_waiter.positions.is_empty() {
            return Poll::Ready(());
        }
        if let Err(error) = ready!(ack_waiter.poll_unpin(cx)) {
            for part in &mut self.parts {
                if let ProducePartition::Done(outcome @ Ok(_)) = part {
                    *outcome = Err(error.clone().into());
                }
            }
        }
        ack_waiter.positions.clear();
        self.times.done_ns = self.times.done_ns.max(poll_began().as_nanos());
        self.times.commit = ack_waiter.wal_batch_times();
        Poll::Ready(())
    }
}

/// Appends the pending partitions that this shard owns, and registers their end offsets with `ack_waiter`.
///
/// Never inlined, because profiles count requests by the calls of this function.
#[inline(never)]
pub(super) fn append_now(share: &mut ShardAppend, ack_waiter: &mut AckWaiter, now_ms: i64) {
    // A committed transaction must be durable, so its batches are fsynced regardless of the topic's configuration.
    let is_transactional = share.open().any(|part| part.transaction.is_some());
    let is_transactional = mutant::mutate(
        Mutant::CachedNotFlushedBeforeCommit,
        is_transactional,
        |_| false,
    );
    ack_waiter.acks = match share.acks {
        Acks::Leader | Acks::All if is_transactional => Acks::Durable,
        acks => acks,
    };
    ack_waiter.due = Some(Instant::from_nanos(share.times.taken_ns) + share.timeout);
    // A new batch that must be durable triggers a WAL fsync by itself. In all other cases, register the wait with the
    // WAL now: the first poll may come late, after the connection's earlier responses have been sent.
    let mut notify_now = ack_waiter.acks == Acks::Leader;
    for part in &mut share.parts {
        let open = match part {
            ProducePartition::Open(open) if open.owner == ack_waiter.broker.shard => open,
            _ => continue,
        };
        let outcome = append_part(&ack_waiter.broker, open, now_ms).map(|done| {
            notify_now |= done.repeated || done.partition.write_caching();
            let early = done.repeated && mutant::is(Mutant::DuplicateAckedEarly);
            if ack_waiter.acks != Acks::None && !early {
                ack_waiter
                    .positions
                    .push(RequiredOffset::Records(done.partition, done.end));
            }
            done.produced
        });
        *part = ProducePartition::Done(outcome);
    }
    if notify_now {
        ack_waiter.notify_log();
    }
    share.times.appended_ns = now().as_nanos();
    share.times.done_ns = share.times.appended_ns;
}

/// A batch that is in the log.
struct AppendedBatch {
    produced: Produced,
    partition: Rc<Partition>,
    /// The offset after the batch.
    end: i64,
    /// Whether the batch is a duplicate of an earlier append.
    repeated: bool,
}

fn append_part(
    broker: &BrokerShard,
    part: &mut PendingBatch,
    now_ms: i64,
) -> Result<AppendedBatch, Box<ProduceRejection>> {
    let partition = broker.partitions.borrow().find(part.tp)?;
    partition.check_available()?;
    let with_log_start = |mut rejection: Box<ProduceRejection>| {
        rejection.log_start_offset = partition.log_start();
        rejection
    };
    let checked = part
        .batch
        .as_mut()
        .map_err(|rejection| with_log_start(rejection.clone()))?;
    let verdict = if checked.header.has_producer_id() {
        let expiration_ms = broker.image().settings().producer_id_expiration_ms;
        let offset = partition.log().log_end_offset().0;
        let mut producers = partition.producers();
        let name = || partition.name();
        let verdict = producers.check(&checked.header, offset, &name, now_ms, expiration_ms);
        let verdict = match (verdict, part.transaction) {
            (Ok(SequenceCheck::New), Some(place)) => producers
                .check_transaction(&checked.header, place, offset, &name)
                .map(|()| SequenceCheck::New),
            (verdict, _) => verdict,
        };
        drop(producers);
        verdict.map_err(|error| with_log_start(error.into()))?
    } else {
        SequenceCheck::New
    };
    // A duplicate is acknowledged only once the original batch satisfies `acks`.
    let (base_offset, last_offset, repeated) = match verdict {
        SequenceCheck::New => {
            let (base, last) = append_new(broker, &partition, checked, now_ms)?;
            (base, last, false)
        }
        SequenceCheck::Duplicate {
            base_offset,
            last_offset,
        } => (base_offset, last_offset, true),
    };
    let produced = Produced {
        base_offset,
        log_append_time_ms: checked.log_append_time_ms,
        log_start_offset: partition.log_start(),
    };

    Ok(AppendedBatch {
        produced,
        partition,
        end: last_offset + 1,
        repeated,
    })
}

/// Appends a batch and returns its first and last offset.
fn append_new(
    broker: &BrokerShard,
    partition: &Partition,
    checked: &mut ValidatedBatch,
    now_ms: i64,
) -> Result<(i64, i64), Box<ProduceRejection>> {
    let sync = match partition.write_caching() {
        true => Durability::Cached,
        false => Durability::Durable,
    };
    let bytes = checked.batch.len();
    let appended = partition
        .log()
        .append(
            std::mem::take(&mut checked.batch),
            &checked.header,
            sync,
            now_ms,
        )
        .map_err(|error| {
            if matches!(error, StorageError::DiskFull) {
                partition.producers().rejected(&checked.header);
            }
            Box::<ProduceRejection>::from(BrokerError::from(error))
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
