//! The owning shard's side of a produce: queueing for WAL space, the append, and the wait for
//! `acks`.
//!
//! The shard of the connection validates the batches and collects them in a [`ShardAppend`]. It
//! calls [`ShardAppend::append_now`] for its own partitions if the WAL (the shard's write-ahead
//! log) has room. It splits the other partitions off and sends them to their owning shards, which
//! run [`ShardAppend::append`]. A partition is *open* until it has a result.
//!
//! After a retriable error, the partition is told to *expect a retry*. Suppose a new idempotent
//! producer has batches 1 and 2 in flight, and batch 1 fails. The partition has no sequence number
//! for that producer yet, so it would accept batch 2 first. `Partition::expect_retry` makes it
//! reject batch 2 instead.
//!
//! A *diskless* partition commits its batches to the *bucket*, an object store. A [`Mutant`] is a
//! deliberate bug that only tests enable, to prove that they detect it.

use super::delayed_produce::DelayedProduce;
use super::part::{PendingBatch, ProducePartition};
use super::{ProduceRejection, ProduceTimes, Produced};
use crate::broker::BrokerShard;
use crate::metrics::Traffic;
use crate::{BrokerError, Parts};
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;
use tailwater_partition::{
    Acks, AppendParams, AppendedBatch, Partition, PartitionError, ProducerOwner,
};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, Instant, ShardId, count, now, timeout, wall_clock_ms};
use tailwater_storage::TopicPartition;

/// The partitions of a Produce request: all of them, or those that one shard owns. The same value
/// carries the batches to their owning shard and the results back.
#[derive(Debug)]
pub(crate) struct ShardAppend {
    pub(super) acks: Acks,
    pub(super) timeout: Duration,
    producer_owner: ProducerOwner,
    pub(super) parts: Parts<ProducePartition>,
    pub(super) times: ProduceTimes,
    /// Whether the request exceeds the [`DisklessQuota`](super::DisklessQuota). The owning shard
    /// rejects the diskless batches, because only it can tell their partitions to expect a retry.
    pub(super) rejects_diskless: bool,
}

impl ShardAppend {
    /// Returns whether this shard's batches can be appended without queueing. That is so if the WAL
    /// has space and no earlier append waits for it, or if this append may overtake the queue.
    #[inline]
    pub(super) fn has_room(&self, broker: &BrokerShard) -> bool {
        (broker.append_queue.is_empty() && broker.storage.has_capacity())
            || self.may_overtake(broker)
    }

    /// Returns whether this append may skip the queue. A small append may, if the WAL is full only
    /// because of other partitions' large appends, and none of its own partitions has a queued
    /// append.
    #[cold]
    fn may_overtake(&self, broker: &BrokerShard) -> bool {
        let parts = || self.open().filter(|part| part.owner == broker.shard);
        let bytes = parts().map(PendingBatch::bytes).sum();
        broker
            .storage
            .may_overtake_bypass(bytes, parts().map(|part| part.tp))
            && parts().all(|part| !broker.append_queue.contains(part.tp))
    }

    pub(super) fn new(acks: Acks, timeout: Duration, producer_owner: ProducerOwner) -> Self {
        Self {
            acks,
            timeout,
            producer_owner,
            parts: Parts::new(),
            times: ProduceTimes::default(),
            rejects_diskless: false,
        }
    }

    /// Returns the partitions that are still to be appended.
    pub(super) fn open(&self) -> impl Iterator<Item = &PendingBatch> {
        self.parts.iter().filter_map(ProducePartition::open)
    }

    pub(super) fn open_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        self.open().map(|part| part.tp)
    }

    /// Looks up the owners of the pending partitions again, because some may have moved.
    pub(super) fn find_owners(&mut self, broker: &BrokerShard) {
        for part in &mut self.parts {
            if let ProducePartition::Open(pending) = part {
                pending.owner = broker.owner(pending.tp);
            }
        }
    }

    fn count_owned_by(&self, shard: ShardId) -> usize {
        self.open().filter(|part| part.owner == shard).count()
    }

    /// Fails each pending partition for which `rejection` returns an error.
    pub(super) fn reject(&mut self, rejection: impl Fn(&PendingBatch) -> Option<BrokerError>) {
        for part in &mut self.parts {
            if let Some(error) = part.open().and_then(&rejection) {
                *part = ProducePartition::Done(Err(error.into()));
            }
        }
    }

    /// Returns the pending partitions' owners, each with the position of its partition in `parts`.
    pub(super) fn open_positions(&self) -> impl Iterator<Item = (ShardId, usize)> {
        let parts = self.parts.iter().enumerate();
        parts.filter_map(|(position, part)| Some((part.open()?.owner, position)))
    }

    /// Moves the partitions at `positions` into a separate `ShardAppend`.
    pub(super) fn split_off(&mut self, positions: &[usize]) -> Box<ShardAppend> {
        let mut split = Box::new(ShardAppend::new(
            self.acks,
            self.timeout,
            self.producer_owner,
        ));
        split.rejects_diskless = self.rejects_diskless;
        split.parts.reserve_exact(positions.len());
        for position in positions {
            let part = std::mem::replace(&mut self.parts[*position], ProducePartition::Remote);
            split.parts.push(part);
        }
        split
    }

    /// Merges in the results of the partitions that were split off at `positions`; `None` means
    /// that their shard has stopped. Keeps the timings of the shard that finished last.
    pub(super) fn merge(&mut self, positions: &[usize], mut results: Option<Box<ShardAppend>>) {
        for (index, position) in positions.iter().enumerate() {
            let part = &mut self.parts[*position];
            match &mut results {
                Some(results) => std::mem::swap(part, &mut results.parts[index]),
                None => *part = ProducePartition::Done(Err(BrokerError::ShuttingDown.into())),
            }
        }
        if let Some(results) = results
            && results.times.done_ns >= self.times.done_ns
        {
            self.times = results.times;
        }
    }

    /// Appends on the owning shard and waits until `acks` is satisfied. The first poll of the
    /// future fixes the order relative to other appends.
    ///
    /// While the WAL is full, appends queue, each for at most its request's timeout.
    pub(crate) async fn append(mut self: Box<Self>, broker: Rc<BrokerShard>) -> Box<Self> {
        self.times.taken_ns = now().as_nanos();

        if !self.has_room(&broker) {
            count(Counter::BackpressureWalSpace);
            let _blocked = broker.load_meter.begin_wal_wait();
            let bytes = self.open().map(PendingBatch::bytes).sum();
            let place = broker.append_queue.push(self.open_partitions(), bytes);
            let queued = timeout(self.timeout, place.admitted(&broker.storage));
            if Box::pin(queued).await.is_err() {
                self.give_up(&broker);
                return self;
            }
        }

        let mut delayed = DelayedProduce::default();
        self.append_now(&broker, &mut delayed, wall_clock_ms());
        poll_fn(|cx| delayed.poll(&mut self.parts, &mut self.times, cx)).await;
        self
    }

    /// Fails every batch after a timeout in the queue.
    fn give_up(&mut self, broker: &BrokerShard) {
        tracing::debug!(acks = ?self.acks, "produce timed out waiting for WAL space");
        self.times = ProduceTimes::default();
        self.reject(|part| {
            // Until this batch is retried, the partition must not accept the producer's next one.
            let partition = broker.partitions.borrow().find(part.tp);
            if let (Ok(partition), Ok(batch)) = (partition, &part.batch) {
                partition.expect_retry(&batch.header);
            }
            Some(BrokerError::RequestTimedOut)
        });
    }

    /// Appends the pending partitions that this shard owns, and adds their waits for `acks` to
    /// `delayed`.
    ///
    /// Never inlined, because profiles count requests by the calls of this function.
    #[inline(never)]
    pub(super) fn append_now(
        &mut self,
        broker: &BrokerShard,
        delayed: &mut DelayedProduce,
        now_ms: i64,
    ) {
        let acks = self.effective_acks();
        let deadline = Instant::from_nanos(self.times.taken_ns) + self.timeout;

        // Decide whether the waits must be registered with the log now. A new batch that must be
        // durable triggers a WAL fsync by itself. For acks=1, a duplicate, or a topic that defers
        // its fsyncs (`write.caching`), the log acts only once a wait is registered. The first poll
        // would register the wait too, but may come only after the connection's earlier responses
        // have been sent.
        let mut start_now = acks == Acks::Leader;
        if self.parts.len() > 1 && acks != Acks::None {
            delayed.reserve(self.count_owned_by(broker.shard));
        }

        // While this guard lives, the request's appends are grouped for the WAL.
        let _group = (self.parts.len() > 1).then(|| broker.storage.group_appends());

        for (index, part) in self.parts.iter_mut().enumerate() {
            let pending = match part {
                ProducePartition::Open(pending) if pending.owner == broker.shard => pending,
                _ => continue,
            };
            let partition = broker.partitions.borrow().find(pending.tp);
            let outcome = partition.map_err(Into::into).and_then(|partition| {
                if self.rejects_diskless
                    && partition.is_diskless()
                    && let Ok(batch) = &pending.batch
                {
                    count(Counter::DisklessRejections);
                    partition.expect_retry(&batch.header);
                    return Err(PartitionError::NotEnoughReplicas.into());
                }

                let (appended, produced) = append_batch(
                    broker,
                    &partition,
                    pending,
                    acks,
                    self.producer_owner,
                    now_ms,
                )?;
                start_now |= appended.is_duplicate || partition.write_caching();

                // A duplicate is acknowledged only once the original batch satisfies `acks`.
                let skips_wait =
                    appended.is_duplicate && mutant::is_injected(Mutant::DuplicateAckedEarly);
                if acks != Acks::None && !skips_wait {
                    let wait = partition.wait_committed(appended.end_offset, acks);
                    delayed.push(index, wait.with_deadline(deadline));
                }
                Ok(produced)
            });
            *part = ProducePartition::Done(outcome);
        }

        if start_now {
            delayed.start();
        } else {
            // Only note which WAL write to wait for, so that its timings reach the metrics.
            delayed.find_wal_batch();
        }

        self.times.appended_ns = now().as_nanos();
        self.times.done_ns = self.times.appended_ns;
    }

    /// Returns the level to wait for. A committed transaction must be durable, so its batches are
    /// fsynced regardless of `acks` and of the topic's configuration.
    fn effective_acks(&self) -> Acks {
        let is_transactional = self.open().any(|part| part.transaction.is_some());
        match self.acks {
            acks if mutant::is_injected(Mutant::CachedNotFlushedBeforeCommit) => acks,
            Acks::Leader | Acks::All if is_transactional => Acks::Durable,
            acks => acks,
        }
    }
}

/// Appends one batch. Returns its position and the result for the response.
#[inline]
fn append_batch(
    broker: &BrokerShard,
    partition: &Partition,
    pending: &mut PendingBatch,
    acks: Acks,
    producer_owner: ProducerOwner,
    now_ms: i64,
) -> Result<(AppendedBatch, Produced), Box<ProduceRejection>> {
    // As in Kafka, errors that concern the batch itself come with the log start offset.
    let with_log_start = |mut rejection: Box<ProduceRejection>| {
        rejection.log_start_offset = partition.log_start();
        rejection
    };
    let validated = match &mut pending.batch {
        Ok(validated) => validated,
        Err(rejection) => {
            partition.check_available()?;
            return Err(with_log_start(rejection.clone()));
        }
    };

    // Each of these errors is retriable, so the partition must expect the batch again.
    if let Err(error) = partition.check_accepts_produce(acks) {
        partition.expect_retry(&validated.header);
        return Err(error.into());
    }
    // Another copy of this cluster has put records in the bucket at these offsets.
    if partition.is_behind_bucket() && broker.has_bucket_conflict() {
        partition.expect_retry(&validated.header);
        return Err(BrokerError::BehindBucket.into());
    }

    let params = AppendParams {
        acks,
        now_ms,
        producer_expiration_ms: broker.image.borrow().settings().producer_id_expiration_ms,
        producer_owner,
        transaction: pending.transaction,
    };
    let batch = std::mem::take(&mut validated.batch);
    let bytes_in = batch.len() as u64;
    broker
        .load_meter
        .count_partition_work(pending.tp, batch.len());
    let appended = match partition.append_as_leader(batch, &validated.header, params) {
        Ok(appended) => appended,
        Err(error @ PartitionError::Producer(_)) => return Err(with_log_start(error.into())),
        Err(error @ PartitionError::WrongRole) => {
            // This replica may be elected before the producer's next batch arrives.
            partition.expect_retry(&validated.header);
            return Err(error.into());
        }
        Err(error) => return Err(error.into()),
    };

    // A duplicate was counted when it first arrived.
    if !appended.is_duplicate {
        let traffic = Traffic {
            bytes_in,
            records_in: appended.end_offset.abs_diff(appended.base_offset),
            ..Traffic::default()
        };
        broker.count_traffic(pending.tp, traffic);
    }

    let produced = Produced {
        base_offset: appended.base_offset,
        log_append_time_ms: validated.log_append_time_ms,
        log_start_offset: partition.log_start(),
    };
    Ok((appended, produced))
}

#[cfg(test)]
mod tests {
    use tailwater_partition::CommitWait;

    use super::*;

    /// The request decoder charges 512 bytes for each partition (`PartitionCost`). A partition of
    /// another shard has an entry on both shards, a wait, and a position in a list that may be half
    /// empty.
    #[test]
    fn partition_state_fits_its_memory_charge() {
        let bytes = 2 * size_of::<ProducePartition>()
            + size_of::<(usize, CommitWait)>()
            + 2 * size_of::<usize>();
        assert!(bytes <= 512, "{bytes} bytes");
    }
}
