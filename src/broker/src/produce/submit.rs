//! The connection shard's side of a produce: validates batches, sends them to their owners and
//! collects the results.
//!
//! Each partition is owned by one shard (a thread pinned to a CPU). The server drives one
//! [`Produce`] for each request. Batches for this shard are appended in place, or queue if the WAL
//! (the shard's write-ahead log) is full. The other batches are *split off* into one message per
//! owning shard, and their results are merged back in request order. A partition is *open* until it
//! has been appended, rejected or split off.
//!
//! A *diskless* topic commits its batches to an object store, which may be slow. Its requests need
//! an [`Admission`] from the [`DisklessQuota`], which limits their memory and their slots in the
//! queues to other shards (*credits*).

use super::append::ShardAppend;
use super::delayed_produce::DelayedProduce;
use super::diskless_quota::{DisklessQuota, PARTITION_BYTES};
use super::part::{PendingBatch, ProducePartition};
use super::validator::{BatchValidator, Deferral, UncheckedBatch};
use super::{PartOutcome, ProduceParams, ProduceTimes, transactional};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::cross_shard::{ShardReply, ShardRequest, hold_until_reply};
use crate::routing::{ByShard, Routing, items_of};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use std::future::{poll_fn, ready};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tailwater_metadata::TopicTarget;
use tailwater_partition::Acks;
use tailwater_shards::sync::Permit;
use tailwater_shards::{PendingReply, now, spawn, wall_clock_ms};

/// One Produce request in progress. The caller keeps it in place, [adds](Self::add) the batches,
/// [submits](Self::submit) them without awaiting in between, [polls](Self::poll) it to completion
/// (also with acks=0), and reads the [results](Self::outcomes).
///
/// A request for one partition on this shard does not allocate.
pub struct Produce {
    broker: Rc<BrokerShard>,
    validator: BatchValidator,
    /// All partitions, in request order.
    all: ShardAppend,
    /// The wait for `acks` of the batches that were appended directly on this shard.
    delayed: DelayedProduce,
    /// The appends that are pending on other shards or queued for WAL space.
    pending: Parts<SplitAppend>,
    /// Batches whose validation was deferred until after a yield. They follow `all.parts` in the
    /// request.
    deferred: Vec<UncheckedBatch>,
    /// The approximate request memory of all partitions.
    bytes: usize,
}

/// The partitions that were split off from a request to be appended elsewhere or later.
struct SplitAppend {
    /// The positions of the partitions in the request.
    positions: Parts<usize>,
    result: PendingAppend,
}

/// The part of the [`DisklessQuota`] that a request holds.
struct Admission<'a> {
    quota: &'a DisklessQuota,
    /// Shared by the request's appends, and released when the last of them completes.
    memory: Rc<Permit>,
}

impl<'a> Admission<'a> {
    fn try_new(quota: &'a DisklessQuota, bytes: usize) -> Option<Self> {
        let memory = Rc::new(quota.try_admit(bytes)?);
        Some(Self { quota, memory })
    }
}

/// An append whose result has not arrived yet.
enum PendingAppend {
    /// Sent to another shard.
    Sent(PendingReply<ShardReply>),
    /// Awaited by another task, for example while it is queued on this shard for WAL space.
    Queued(LocalBoxFuture<'static, Option<Box<ShardAppend>>>),
}

impl PendingAppend {
    /// Keeps a diskless request's permits exactly until the append completes, even if its
    /// connection stalls or closes.
    fn holding(mut self, admission: Option<&Admission<'_>>, credit: Option<Permit>) -> Self {
        let Some(admission) = admission else {
            return self;
        };
        let permits = (Rc::clone(&admission.memory), credit);
        let result = poll_fn(move |cx| self.poll(cx));
        Self::Queued(hold_until_reply(permits, result).boxed_local())
    }

    /// Polls for the result; `None` means that the owning shard has stopped.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Box<ShardAppend>>> {
        match self {
            Self::Sent(reply) => reply.poll_unpin(cx).map(|reply| match reply {
                Ok(ShardReply::Appended(append)) => Some(append),
                _ => None,
            }),
            Self::Queued(append) => append.poll_unpin(cx),
        }
    }
}

impl Produce {
    #[inline]
    pub(crate) fn new(broker: &Rc<BrokerShard>, routing: Routing, params: ProduceParams) -> Self {
        // With an invalid `acks`, every partition is rejected before any wait, so the fallback is
        // unused.
        let acks = params.required_acks().unwrap_or(Acks::None);
        Self {
            broker: Rc::clone(broker),
            all: ShardAppend::new(acks, params.timeout, params.producer_owner),
            validator: BatchValidator::new(params, routing, wall_clock_ms()),
            delayed: DelayedProduce::default(),
            pending: Parts::new(),
            deferred: Vec::new(),
            bytes: 0,
        }
    }

    /// Makes room for exactly `partitions` partitions, so that a large request needs no more memory
    /// than it was charged.
    #[inline]
    pub fn reserve(&mut self, partitions: usize) {
        self.all.parts.reserve_exact(partitions);
    }

    /// Adds and validates one partition's records, which must be exactly one batch.
    #[inline]
    pub fn add(&mut self, topic: TopicTarget, partition: i32, records: Bytes) {
        self.bytes += records.len() + PARTITION_BYTES;
        self.broker.load_meter.count_connection_work(records.len());
        let batch = UncheckedBatch {
            topic,
            partition,
            records,
        };

        // Once a batch has been deferred, defer all later ones too, to keep the request's order.
        if self.deferred.is_empty()
            && let Some(part) = self.validator.validate_now(&self.broker, &batch)
        {
            self.all.parts.push(part);
        } else {
            self.deferred.push(batch);
        }
    }

    /// Fast path of [`Self::submit`] for requests that need no wait and no other shard. Returns
    /// false if it did nothing.
    pub fn try_submit(&mut self) -> bool {
        let broker = &self.broker;
        let is_plain = |part: &PendingBatch| {
            part.owner == broker.shard && part.transactional_producer().is_none()
        };
        let at_once = self.deferred.is_empty()
            && !self.validator.has_diskless
            && !broker.router.has_paused_partitions()
            && self.all.open().all(is_plain)
            && self.all.has_room(broker);
        if at_once {
            self.append_here(self.validator.now_ms);
        }
        at_once
    }

    /// Submits the batches. Once this completes, later produces are ordered after this one in every
    /// partition. May wait for schema IDs, for the transaction coordinator, for a partition that is
    /// moving to another shard, and for capacity in the cross-shard channels. Sends one message to
    /// each other owning shard.
    pub async fn submit(&mut self) {
        let broker = Rc::clone(&self.broker);
        let moves_at_validation = broker.router.table().moves();
        if !self.deferred.is_empty() {
            Box::pin(self.validate_deferred()).await;
        }

        let is_transactional = |part: &PendingBatch| part.transactional_producer().is_some();
        if self.all.open().any(is_transactional) {
            let transaction = self.validator.params.transaction.as_ref();
            let verifying = transactional::add_or_verify_first(&broker, transaction, &mut self.all);
            Box::pin(verifying).await;
        }

        // Wait for the partitions that are moving. None moves again until all batches are sent.
        let _route = broker.router.route(|| self.all.open_partitions()).await;
        if broker.router.table().moves() != moves_at_validation {
            self.all.find_owners(&broker);
        }

        // A request with diskless batches needs room in the quota. Without it they are rejected.
        let has_diskless = self.validator.has_diskless;
        let admission = match &broker.remote {
            Some(remote) if has_diskless => Admission::try_new(&remote.diskless_quota, self.bytes),
            _ => None,
        };
        self.all.rejects_diskless = has_diskless && admission.is_none();

        // Append this shard's batches. A diskless append takes the queued path, whose task holds
        // the quota until the append completes.
        if self.all.open().any(|part| part.owner == broker.shard) {
            if self.all.has_room(&broker) && admission.is_none() {
                self.append_here(wall_clock_ms());
            } else {
                self.queue_here(&broker, admission.as_ref());
            }
        }

        // Send the other batches to their owners, in one message for each shard.
        let mut by_owner = ByShard::new();
        for (owner, position) in self.all.open_positions() {
            items_of(&mut by_owner, owner).push(position);
        }
        for (owner, positions) in by_owner {
            let mut append = self.all.split_off(&positions);
            let credit = match &admission {
                Some(admission) => Some(admission.quota.acquire_credit(owner).await),
                None => None,
            };
            append.times.sent_ns = now().as_nanos();
            let reply = broker.send(owner, ShardRequest::Append(append)).await;
            let result = PendingAppend::Sent(reply).holding(admission.as_ref(), credit);
            self.pending.push(SplitAppend { positions, result });
        }
    }

    /// Completes when `acks` is satisfied; with acks=0, when every owning shard has appended or
    /// rejected its batches.
    #[inline]
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(
            self.delayed
                .poll(&mut self.all.parts, &mut self.all.times, cx)
        );

        while let Some(split) = self.pending.last_mut() {
            let results = ready!(split.result.poll(cx));
            self.all.merge(&split.positions, results);
            self.pending.pop();
        }
        Poll::Ready(())
    }

    /// Returns one result per partition, in the order in which they were added.
    ///
    /// # Panics
    /// If [`Self::poll`] has not completed.
    pub fn outcomes(&self) -> impl Iterator<Item = &PartOutcome> {
        assert!(
            self.delayed.is_complete(),
            "produce results read before completion"
        );
        self.all.parts.iter().map(|part| match part {
            ProducePartition::Done(outcome) => outcome,
            ProducePartition::Open(_) | ProducePartition::Remote => {
                unreachable!("produce results read before every shard replied")
            }
        })
    }

    /// Polls to completion and returns the results.
    pub async fn wait_for_results(mut self) -> Vec<PartOutcome> {
        poll_fn(|cx| self.poll(cx)).await;
        self.outcomes().cloned().collect()
    }

    /// Returns the stage timings of the shard that finished last.
    pub fn times(&self) -> ProduceTimes {
        self.all.times
    }

    fn append_here(&mut self, now_ms: i64) {
        self.all.times.taken_ns = now().as_nanos();
        self.all.append_now(&self.broker, &mut self.delayed, now_ms);
    }

    /// Queues this shard's batches for WAL space. A separate task holds the queue position, because
    /// the caller may not poll for a long time and would then block all later appends.
    fn queue_here(&mut self, broker: &Rc<BrokerShard>, admission: Option<&Admission<'_>>) {
        let positions: Parts<usize> = self
            .all
            .open_positions()
            .filter(|(owner, _)| *owner == broker.shard)
            .map(|(_, position)| position)
            .collect();
        let append = self.all.split_off(&positions);

        // Poll the append once before returning, because its first poll fixes its order.
        let mut queued = Box::pin(append.append(Rc::clone(broker)));
        let result = match (&mut queued).now_or_never() {
            Some(append) => ready(Some(append)).boxed_local(),
            None => spawn("queued append", queued).map(Result::ok).boxed_local(),
        };

        let result = PendingAppend::Queued(result).holding(admission, None);
        self.pending.push(SplitAppend { positions, result });
    }

    /// Validates the deferred batches in order.
    async fn validate_deferred(&mut self) {
        let deferral = Deferral::begin(&self.broker);
        for batch in std::mem::take(&mut self.deferred) {
            let part = self
                .validator
                .validate(&self.broker, &batch, deferral)
                .await;
            self.all.parts.push(part);
        }
    }
}
