//! The owning shard's side of a produce: idempotence checks, the append, and the wait for `acks`.

use super::check::Checked;
use super::part::{OpenPart, Part};
use super::{ProduceRefusal, ProduceTimes, Produced};
use crate::broker::Inner;
use crate::partition::{Acks, Partition};
use crate::producer_state::Verdict;
use crate::until::{Position, Until};
use crate::{BrokerError, Parts};
use futures_util::future::FutureExt;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{Counter, Instant, ShardId, count, now, poll_began, timeout, wall_clock_ms};
use tailwater_storage::{StorageError, Sync};

/// Partitions of a Produce request. The same value carries the batches to their owning shard and the results back.
#[derive(Debug)]
pub(crate) struct Share {
    pub(super) acks: Acks,
    pub(super) timeout: Duration,
    pub(super) parts: Parts<Part>,
    pub(super) times: ProduceTimes,
}

/// Returns whether the WAL has space and no earlier append is queued for it.
pub(super) fn has_room(broker: &Inner) -> bool {
    broker.append_gate.available() > 0 && broker.storage.has_room()
}

impl Share {
    pub(super) fn new(acks: Acks, timeout: Duration) -> Self {
        Self {
            acks,
            timeout,
            parts: Parts::new(),
            times: ProduceTimes::default(),
        }
    }

    /// Returns the partitions that are still to be appended.
    pub(super) fn open(&self) -> impl Iterator<Item = &OpenPart> {
        self.parts.iter().filter_map(Part::open)
    }

    /// Fails each pending partition for which `refusal` returns an error.
    pub(super) fn refuse(&mut self, refusal: impl Fn(&OpenPart) -> Option<BrokerError>) {
        for part in &mut self.parts {
            if let Some(error) = part.open().and_then(&refusal) {
                *part = Part::Done(Err(error.into()));
            }
        }
    }

    /// Moves the pending partitions that `owner` owns into a separate value.
    pub(super) fn split_off(&mut self, owner: ShardId) -> Box<Share> {
        let mut share = Box::new(Share::new(self.acks, self.timeout));
        for part in &mut self.parts {
            if part.open().is_some_and(|open| open.owner == owner) {
                share.parts.push(std::mem::replace(part, Part::Away(owner)));
            }
        }
        share
    }

    /// Merges in the results from `owner`; `None` means that the shard has stopped. Keeps the timings of the shard that
    /// finished last.
    pub(super) fn merge(&mut self, owner: ShardId, mut back: Option<Box<Share>>) {
        let is_away = |part: &&mut Part| matches!(part, Part::Away(at) if *at == owner);
        for (index, part) in self.parts.iter_mut().filter(is_away).enumerate() {
            match &mut back {
                Some(back) => std::mem::swap(part, &mut back.parts[index]),
                None => *part = Part::Done(Err(BrokerError::ShuttingDown.into())),
            }
        }
        if let Some(back) = back.filter(|back| back.times.done_ns >= self.times.done_ns) {
            self.times = back.times;
        }
    }

    /// Appends on the owning shard and waits until `acks` is satisfied. The first poll fixes the order.
    ///
    /// While the WAL is full, appends queue in order, each for at most its request's timeout.
    pub(crate) async fn append(mut self: Box<Self>, broker: Rc<Inner>) -> Box<Self> {
        self.times.taken_ns = now().as_nanos();
        let mut turn = None;
        if !has_room(&broker) {
            count(Counter::WaitsForWalRoom);
            let queued = timeout(self.timeout, async {
                turn = Some(broker.append_gate.acquire(1).await);
                broker.storage.room().await;
            });
            if Box::pin(queued).await.is_err() {
                self.give_up(&broker);
                return self;
            }
        }
        let mut until = Until::new(&broker);
        append_now(&mut self, &mut until, wall_clock_ms());
        drop(turn);
        poll_fn(|cx| self.poll_acknowledged(&mut until, cx)).await;
        self
    }

    fn give_up(&mut self, broker: &Inner) {
        tracing::debug!(acks = ?self.acks, "produce timed out waiting for WAL space");
        self.times = ProduceTimes::default();
        self.refuse(|part| {
            let partition = broker.partitions.borrow().find(part.tp);
            if let (Ok(partition), Ok(batch)) = (partition, &part.batch) {
                partition.producers().refused(&batch.header);
            }
            Some(BrokerError::RequestTimedOut)
        });
    }

    /// Completes when the batches from [`append_now`] satisfy `acks`. If the wait fails, their results become errors.
    pub(super) fn poll_acknowledged(
        &mut self,
        until: &mut Until,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if until.positions.is_empty() {
            return Poll::Ready(());
        }
        if let Err(error) = ready!(until.poll_unpin(cx)) {
            for part in &mut self.parts {
                if let Part::Done(outcome @ Ok(_)) = part {
                    *outcome = Err(error.clone().into());
                }
            }
        }
        until.positions.clear();
        self.times.done_ns = self.times.done_ns.max(poll_began().as_nanos());
        self.times.commit = until.commit_times();
        Poll::Ready(())
    }
}

/// Appends the pending partitions that this shard owns, and registers their end offsets with `until`.
///
/// Never inlined, because profiles count requests by the calls of this function.
#[inline(never)]
pub(super) fn append_now(share: &mut Share, until: &mut Until, now_ms: i64) {
    // A committed transaction must be durable, so its batches are fsynced regardless of the topic's configuration.
    let is_transactional = share.open().any(|part| part.transaction.is_some());
    let is_transactional = planted::twist(Planted::CachedNotSettled, is_transactional, |_| false);
    until.acks = match share.acks {
        Acks::Leader | Acks::All if is_transactional => Acks::Durable,
        acks => acks,
    };
    until.due = Some(Instant::from_nanos(share.times.taken_ns) + share.timeout);
    // A new durable batch triggers its own WAL fsync. In all other cases, notify the log now: the first poll may come
    // late, after the connection's earlier responses have been sent.
    let mut tells_log = until.acks == Acks::Leader;
    for part in &mut share.parts {
        let open = match part {
            Part::Open(open) if open.owner == until.broker.shard => open,
            _ => continue,
        };
        let outcome = append_part(&until.broker, open, now_ms).map(|done| {
            tells_log |= done.repeated || done.partition.write_caching();
            let early = done.repeated && planted::is(Planted::DuplicateAnsweredEarly);
            if until.acks != Acks::None && !early {
                until
                    .positions
                    .push(Position::Records(done.partition, done.end));
            }
            done.produced
        });
        *part = Part::Done(outcome);
    }
    if tells_log {
        until.tell_log();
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
    broker: &Inner,
    part: &mut OpenPart,
    now_ms: i64,
) -> Result<AppendedBatch, Box<ProduceRefusal>> {
    let partition = broker.partitions.borrow().find(part.tp)?;
    partition.check_in_service()?;
    let with_log_start = |mut refusal: Box<ProduceRefusal>| {
        refusal.log_start_offset = partition.log_start();
        refusal
    };
    let checked = part
        .batch
        .as_mut()
        .map_err(|refusal| with_log_start(refusal.clone()))?;
    let verdict = if checked.header.has_producer_id() {
        let expiration_ms = broker.image().settings().producer_id_expiration_ms;
        let offset = partition.log().appended_end().0;
        let mut producers = partition.producers();
        let name = || partition.name();
        let verdict = producers.check(&checked.header, offset, &name, now_ms, expiration_ms);
        let verdict = match (verdict, part.transaction) {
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
    // A duplicate is acknowledged only once the original batch satisfies `acks`.
    let (base_offset, last_offset, repeated) = match verdict {
        Verdict::New => {
            let (base, last) = append_new(broker, &partition, checked, now_ms)?;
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

    Ok(AppendedBatch {
        produced,
        partition,
        end: last_offset + 1,
        repeated,
    })
}

/// Appends a batch and returns its first and last offset.
fn append_new(
    broker: &Inner,
    partition: &Partition,
    checked: &mut Checked,
    now_ms: i64,
) -> Result<(i64, i64), Box<ProduceRefusal>> {
    let sync = match partition.write_caching() {
        true => Sync::Cached,
        false => Sync::Durable,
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
