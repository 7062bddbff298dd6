//! The connection shard's side of a produce: validates batches, sends them to their owners and collects the results.

use super::append::ShardAppend;
use super::check::{CheckFailure, ValidatedBatch, check, check_in_steps, rejection_before_acks};
use super::check_budget::{Attempt, CheckBudget, is_slow_to_check};
use super::delayed_produce::DelayedProduce;
use super::diskless_quota::PARTITION_BYTES;
use super::part::{PendingBatch, ProducePartition};
use super::schema_check::{ScannedBatch, check_and_scan, check_registered};
use super::{PartOutcome, ProduceParams, ProduceRejection, ProduceTimes, transactional};
use crate::broker::BrokerShard;
use crate::cross_shard::{ShardReply, ShardRequest, hold_until_reply};
use crate::routing::{ByShard, Routing, items_of, topic_with_partition};
use crate::{BrokerError, Parts};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::lock::Mutex;
use std::future::{poll_fn, ready};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tailwater_metadata::{MetadataError, MetadataImage, Topic, TopicTarget};
use tailwater_partition::Acks;
use tailwater_record::{BatchHeader, Codec, Limits, Workspace};
use tailwater_shards::sync::Permit;
use tailwater_shards::{
    Instant, PendingReply, is_yield_due, now, offload, spawn, wall_clock_ms, yield_if_due,
    yield_now,
};
use tailwater_storage::TopicPartition;

/// One Produce request in progress. The caller keeps it in place, [adds](Self::add) the batches,
/// [submits](Self::submit) them without awaiting in between, [polls](Self::poll) it to completion (also with acks=0),
/// and reads the [results](Self::outcomes).
///
/// A request for one partition on this shard does not allocate.
pub struct Produce {
    broker: Rc<BrokerShard>,
    params: ProduceParams,
    routing: Routing,
    /// When the request arrived, in Unix ms.
    now_ms: i64,
    /// All partitions, in request order.
    all: ShardAppend,
    /// The wait for `acks` of the batches that were appended directly on this shard.
    delayed: DelayedProduce,
    /// The appends that are pending on other shards or queued for WAL space, each with its positions in `all.parts`.
    pending: Parts<(Parts<usize>, PendingAppend)>,
    budget: CheckBudget,
    /// Batches whose validation was deferred until after a yield. They follow `all.parts` in the request.
    deferred: Vec<UncheckedBatch>,
    /// The approximate request memory of all partitions.
    bytes: usize,
    has_diskless: bool,
}

/// A batch that has not been validated yet.
#[derive(Clone)]
struct UncheckedBatch {
    topic: TopicTarget,
    partition: i32,
    records: Bytes,
}

/// An append whose result has not arrived yet.
enum PendingAppend {
    /// Sent to another shard.
    Sent(PendingReply<ShardReply>),
    /// Awaited by another task, for example while it is queued on this shard for WAL space.
    Queued(LocalBoxFuture<'static, Option<Box<ShardAppend>>>),
}

impl PendingAppend {
    /// Keeps a diskless request's permits exactly until the append completes, even if its connection stalls or closes.
    fn holding(mut self, admission: Option<&Rc<Permit>>, credit: Option<Permit>) -> Self {
        let Some(admission) = admission.cloned() else {
            return self;
        };
        let result = poll_fn(move |cx| self.poll(cx));
        Self::Queued(hold_until_reply((admission, credit), result).boxed_local())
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
        // With an invalid `acks`, every partition is rejected before any wait, so the fallback is unused.
        let acks = acks_of(params.acks).unwrap_or(Acks::None);
        Self {
            now_ms: wall_clock_ms(),
            all: ShardAppend::new(acks, params.timeout),
            broker: Rc::clone(broker),
            delayed: DelayedProduce::default(),
            pending: Parts::new(),
            budget: CheckBudget::default(),
            deferred: Vec::new(),
            bytes: 0,
            has_diskless: false,
            params,
            routing,
        }
    }

    /// Makes room for exactly `partitions` partitions, so that a large request needs no more memory than it was charged.
    #[inline]
    pub fn reserve(&mut self, partitions: usize) {
        self.all.parts.reserve_exact(partitions);
    }

    /// Adds and validates one partition's records, which must be exactly one batch.
    #[inline]
    pub fn add(&mut self, topic: TopicTarget, partition: i32, records: Bytes) {
        self.bytes += records.len() + PARTITION_BYTES;
        let batch = UncheckedBatch {
            topic,
            partition,
            records,
        };
        if !self.deferred.is_empty() || !self.try_check(&batch, Attempt::Quick) {
            self.deferred.push(batch);
        }
    }

    /// Fast path of [`Self::submit`] for requests that need no wait and no other shard. Returns false if it did
    /// nothing.
    pub fn try_submit(&mut self) -> bool {
        let broker = &self.broker;
        let is_plain = |part: &PendingBatch| {
            part.owner == broker.shard && part.transactional_producer().is_none()
        };
        let at_once = self.deferred.is_empty()
            && !self.has_diskless
            && self.all.open().all(is_plain)
            && self.all.has_room(broker);
        if at_once {
            self.append_here(self.now_ms);
        }
        at_once
    }

    /// Submits the batches. Once this completes, later produces are ordered after this one in every partition. May wait
    /// for schema IDs, for the transaction coordinator and for capacity in the cross-shard channels. Sends one message
    /// to each other owning shard.
    pub async fn submit(&mut self) {
        let broker = Rc::clone(&self.broker);
        if !self.deferred.is_empty() {
            Box::pin(self.check_deferred()).await;
        }
        if self
            .all
            .open()
            .any(|part| part.transactional_producer().is_some())
        {
            let transaction = self.params.transaction.as_ref();
            Box::pin(transactional::add_or_verify_first(
                &broker,
                transaction,
                &mut self.all,
            ))
            .await;
        }
        let remote = broker.remote.as_ref().filter(|_| self.has_diskless);
        let quota = remote.map(|remote| &remote.diskless_quota);
        let admission = quota.and_then(|it| it.try_admit(self.bytes)).map(Rc::new);
        self.all.rejects_diskless = self.has_diskless && admission.is_none();
        if self.all.open().any(|part| part.owner == broker.shard) {
            if self.all.has_room(&broker) && admission.is_none() {
                self.append_here(wall_clock_ms())
            } else {
                self.queue_here(&broker, admission.as_ref())
            }
        }
        let mut by_owner = ByShard::new();
        for (owner, position) in self.all.open_positions() {
            items_of(&mut by_owner, owner).push(position);
        }
        for (owner, positions) in by_owner {
            let mut append = self.all.split_off(&positions);
            let credit = match quota.filter(|_| admission.is_some()) {
                Some(quota) => Some(quota.acquire_credit(owner).await),
                None => None,
            };
            append.times.sent_ns = now().as_nanos();
            let reply = broker.send(owner, ShardRequest::Append(append)).await;
            self.pending.push((
                positions,
                PendingAppend::Sent(reply).holding(admission.as_ref(), credit),
            ));
        }
    }

    /// Completes when `acks` is satisfied; with acks=0, when every owning shard has appended or rejected its batches.
    #[inline]
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(
            self.delayed
                .poll(&mut self.all.parts, &mut self.all.times, cx)
        );
        while let Some((positions, result)) = self.pending.last_mut() {
            self.all.merge(positions, ready!(result.poll(cx)));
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

    /// Queues this shard's batches for WAL space. A separate task holds the queue position, because the caller may not
    /// poll for a long time and would then block all later appends.
    fn queue_here(&mut self, broker: &Rc<BrokerShard>, admission: Option<&Rc<Permit>>) {
        let local = |(owner, position)| (owner == broker.shard).then_some(position);
        let positions: Parts<usize> = self.all.open_positions().filter_map(local).collect();
        let append = self.all.split_off(&positions);
        let mut queued = Box::pin(append.append(Rc::clone(broker)));
        let result = match (&mut queued).now_or_never() {
            Some(append) => ready(Some(append)).boxed_local(),
            None => spawn("queued append", queued).map(Result::ok).boxed_local(),
        };
        self.pending.push((
            positions,
            PendingAppend::Queued(result).holding(admission, None),
        ));
    }

    /// Validates the deferred batches in order, yielding between slices.
    async fn check_deferred(&mut self) {
        let started = now();
        let schema_wait = self.broker.schema_ids.begin_wait();
        'batches: for batch in std::mem::take(&mut self.deferred) {
            yield_if_due().await;
            if self.try_check(&batch, Attempt::Quick)
                || self.try_check_in_steps(&batch, started).await
            {
                continue;
            }
            if let Some(topic) = self.topic_with_schema_validation(&batch) {
                let partition = batch.partition;
                let bytes = batch.records.len();
                let checked = match self.scan_schema_ids(batch, &topic, started).await {
                    Ok(batch) => {
                        check_registered(&self.broker, schema_wait, &topic, partition, batch).await
                    }
                    Err(failure) => Err(failure),
                };
                self.add_checked(TopicPartition::new(topic.id, partition), bytes, checked);
                continue;
            }
            for attempt in [Attempt::Usual, Attempt::WholeSlice] {
                yield_now().await;
                self.budget.next_slice(now() - started);
                if self.try_check(&batch, attempt) {
                    continue 'batches;
                }
            }
            self.check_on_worker_thread(batch).await;
        }
    }

    /// Validates a batch with yields, and adds its partition to the produce. Returns false, and adds nothing, if it has
    /// schema IDs, exceeds a slice, or if all workspaces for that are in use. A queue for them would bypass the fair
    /// scheduling of connections.
    async fn try_check_in_steps(&mut self, batch: &UncheckedBatch, started: Instant) -> bool {
        if self.topic_with_schema_validation(batch).is_some() {
            return false;
        }
        yield_now().await;
        self.budget.next_slice(now() - started);
        let broker = Rc::clone(&self.broker);
        let image = self.broker.image();
        let topic = self
            .writable_topic(&image, batch)
            .ok()
            .filter(|topic| topic.config.schema_validation.is_none());
        let Some((topic, mut workspace)) =
            topic.zip(broker.yielding_workspaces.iter().find_map(Mutex::try_lock))
        else {
            return false;
        };
        let Some(limits) = self
            .budget
            .reserve(&batch.records, &topic.config, Attempt::WholeSlice)
        else {
            return false;
        };
        let records = batch.records.clone();
        let zstd_allowed = self.params.zstd_allowed;
        let checked = check_in_steps(
            records,
            topic,
            batch.partition,
            zstd_allowed,
            self.now_ms,
            limits,
            &mut workspace,
        )
        .await;
        drop(workspace);
        match checked {
            Err(failure) if failure.exceeds_limit => {
                self.check_on_worker_thread(batch.clone()).await
            }
            checked => self.add_checked(
                TopicPartition::new(topic.id, batch.partition),
                batch.records.len(),
                checked,
            ),
        }
        true
    }

    fn topic_with_schema_validation(&self, batch: &UncheckedBatch) -> Option<Arc<Topic>> {
        let TopicTarget::Known(id) = batch.topic else {
            return None;
        };
        let image = self.broker.image.borrow();
        let topic = image.topic_by_id(id)?;
        topic.config.schema_validation.map(|_| Arc::clone(topic))
    }

    /// Validates `batch` and collects its schema IDs: in this slice, in a later one, or else on a worker thread.
    async fn scan_schema_ids(
        &mut self,
        batch: UncheckedBatch,
        topic: &Arc<Topic>,
        started: Instant,
    ) -> Result<ScannedBatch, CheckFailure> {
        let zstd_allowed = self.params.zstd_allowed;
        let now_ms = self.now_ms;
        let scan = move |batch: &UncheckedBatch, topic: &Topic, limits, space: &mut Workspace| {
            let records = &batch.records;
            let index = batch.partition;
            check_and_scan(records, topic, index, zstd_allowed, now_ms, limits, space)
        };
        let attempts = [Attempt::Usual, Attempt::Usual, Attempt::WholeSlice];
        for (number, attempt) in attempts.into_iter().enumerate() {
            if number > 0 {
                yield_now().await;
                self.budget.next_slice(now() - started);
            }
            let Some(limits) = self.budget.reserve(&batch.records, &topic.config, attempt) else {
                continue;
            };
            let scanned = scan(
                &batch,
                topic,
                limits,
                &mut self.broker.workspace.borrow_mut(),
            );
            if !scanned.as_ref().is_err_and(|failure| failure.exceeds_limit) {
                return scanned;
            }
        }
        let topic = Arc::clone(topic);
        offload(move || scan(&batch, &topic, Limits::default(), &mut Workspace::new())).await
    }

    /// Validates `batch` and adds its partition to the produce. Returns false, and adds nothing, if validation needs
    /// more work than `attempt` allows before the next yield, or includes schema IDs, for which it may have to wait.
    #[inline]
    fn try_check(&mut self, batch: &UncheckedBatch, attempt: Attempt) -> bool {
        let broker = Rc::clone(&self.broker);
        let image = broker.image.borrow();
        let topic = match self.writable_topic(&image, batch) {
            Ok(topic) => topic,
            Err(rejection) => {
                self.all.parts.push(ProducePartition::Done(Err(rejection)));
                return true;
            }
        };
        self.has_diskless |= topic.config.is_diskless;
        if topic.config.schema_validation.is_some() {
            return false;
        }
        let has_had_turn = || {
            BatchHeader::peek_codec(&batch.records) != Some(Codec::None)
                && !self.all.parts.is_empty()
                && is_yield_due()
        };
        if matches!(attempt, Attempt::Quick)
            && (is_slow_to_check(&batch.records, &topic.config) || has_had_turn())
        {
            return false;
        }
        let Some(limits) = self.budget.reserve(&batch.records, &topic.config, attempt) else {
            return false;
        };
        let checked = check(
            batch.records.clone(),
            topic,
            batch.partition,
            self.params.zstd_allowed,
            self.now_ms,
            limits,
            &mut broker.workspace.borrow_mut(),
        );
        if checked
            .as_ref()
            .is_err_and(|rejected| rejected.exceeds_limit)
        {
            return false;
        }
        let tp = TopicPartition::new(topic.id, batch.partition);
        self.add_checked(tp, batch.records.len(), checked);
        true
    }

    /// Validates `batch` on a worker thread with the full decompression limits, and adds its partition to the produce.
    async fn check_on_worker_thread(&mut self, batch: UncheckedBatch) {
        let image = self.broker.image();
        let topic = match self.writable_topic(&image, &batch) {
            Ok(topic) => topic.clone(),
            Err(rejection) => return self.all.parts.push(ProducePartition::Done(Err(rejection))),
        };
        let tp = TopicPartition::new(topic.id, batch.partition);
        let bytes = batch.records.len();
        let zstd_allowed = self.params.zstd_allowed;
        let now_ms = self.now_ms;
        let checked = offload(move || {
            let limits = Limits::default();
            let workspace = &mut Workspace::new();
            check(
                batch.records,
                &topic,
                batch.partition,
                zstd_allowed,
                now_ms,
                limits,
                workspace,
            )
        });
        let checked = checked.await;
        self.add_checked(tp, bytes, checked);
    }

    /// Returns the topic of `batch` if the request may write to that partition here.
    #[inline]
    fn writable_topic<'a>(
        &self,
        image: &'a MetadataImage,
        batch: &UncheckedBatch,
    ) -> Result<&'a Topic, Box<ProduceRejection>> {
        let broker = &self.broker;
        let acks = self.params.acks;
        let zstd_allowed = self.params.zstd_allowed;
        let topic = topic_with_partition(image, batch.topic, batch.partition)?;
        if acks_of(acks).is_none() {
            let workspace = &mut broker.workspace.borrow_mut();
            let before = rejection_before_acks(
                &batch.records,
                topic,
                batch.partition,
                zstd_allowed,
                workspace,
            );
            return Err(before.unwrap_or(BrokerError::InvalidRequiredAcks { acks }.into()));
        }
        if topic.is_internal() && !self.params.internal_allowed {
            let message = format!("Cannot append to internal topic {}", topic.name);
            return Err(BrokerError::Metadata(MetadataError::InvalidTopic(message)).into());
        }
        // The partition decides for a topic that is frozen or being promoted.
        if topic.followed().is_some() {
            topic.check_writable().map_err(BrokerError::from)?;
        }
        let tp = TopicPartition::new(topic.id, batch.partition);
        if !self.routing.covers(broker.shard, broker.owner(tp)) {
            return Err(BrokerError::NotLeaderOrFollower.into());
        }
        if self.budget.is_exhausted() {
            return Err(BrokerError::RequestTimedOut.into());
        }
        Ok(topic)
    }

    /// Adds a partition with its validation result to the produce. `bytes` is the size that its batch had in the
    /// request.
    #[inline]
    fn add_checked(
        &mut self,
        tp: TopicPartition,
        bytes: usize,
        checked: Result<ValidatedBatch, CheckFailure>,
    ) {
        match &checked {
            Ok(checked) => self.budget.add_batch(bytes, checked.batch.len()),
            Err(rejected) => self.budget.add_rejection(&rejected.rejection),
        }
        self.all.parts.push(match checked {
            Err(rejected) if !rejected.includes_log_start => {
                ProducePartition::Done(Err(rejected.rejection))
            }
            checked => ProducePartition::Open(PendingBatch {
                owner: self.broker.owner(tp),
                tp,
                transaction: None,
                batch: checked.map_err(|rejected| rejected.rejection),
            }),
        });
    }
}

fn acks_of(acks: i16) -> Option<Acks> {
    match acks {
        0 => Some(Acks::None),
        1 => Some(Acks::Leader),
        -1 => Some(Acks::All),
        _ => None,
    }
}
