//! Share sessions, which belong to a connection. Ending one releases its locks on all shards.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select};
use tailwater_codec::messages::{
    AcknowledgeTopic, AcknowledgementBatch, ShareFetchRequest, ShareFetchedPartition, ShareGap,
};
use tailwater_group::{Acquisition, GroupError, HolderId};
use tailwater_metadata::TopicTarget;
use tailwater_shards::{
    Instant, ReadySet, ShardId, YieldBudget, now, sleep, spawn, timeout, yield_now,
};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::acquire::{AcquireRequest, Acquired, GapCheck, Readiness, acquire};
use super::partition::COMMIT_WAIT_MAX;
use super::{SettingsCache, ShareError, ShareKey, ShareMemory};
use crate::broker::BrokerShard;
use crate::cross_shard::{CallKind, scatter_gather};
use crate::response_memory::{ResponseReservation, SLACK_BYTES};
use crate::routing::topic_with_partition;
use crate::{Broker, BrokerError};

/// The most partitions that a session can have had.
const SLOTS_MAX: usize = 10_240;
/// The most sessions of one connection. A client needs one.
const SESSIONS_PER_CONNECTION_MAX: usize = 256;
/// The estimated memory of a session, and of each of its partitions.
const SESSION_BYTES: usize = 4096;
const SLOT_BYTES: usize = 96;
const FINAL_EPOCH: i32 = -1;

/// A group and a member.
type SessionKey = (Arc<str>, Arc<str>);

/// The share sessions of one connection. A session is taken out while a request uses it.
#[derive(Default)]
pub struct ShareSessions(RefCell<BTreeMap<SessionKey, Box<ShareSession>>>);

/// The result of [`Broker::share_fetch`].
#[derive(Default)]
pub struct ShareOutcome {
    /// The partitions that the request named, and those with records or an error. The caller adds the leader hints.
    pub partitions: BTreeMap<TopicPartition, ShareFetchedPartition>,
    /// The duration of the locks.
    pub lock_duration: Duration,
    /// Whether the delivery limit is waived, if the request asked for that.
    pub is_delivery_limit_waived: Option<bool>,
    /// The unreported gaps at which the fetch stopped, if the request asked for that.
    pub gaps: Option<Vec<ShareGap>>,
    /// The memory of the records, to be held until they are sent.
    pub reservation: Option<ResponseReservation>,
}

impl ShareOutcome {
    fn of(&mut self, tp: TopicPartition) -> &mut ShareFetchedPartition {
        self.partitions
            .entry(tp)
            .or_insert_with(|| ShareFetchedPartition {
                partition_index: tp.partition,
                ..Default::default()
            })
    }
}

struct ShareSession {
    broker: Broker,
    group: Arc<str>,
    principal: Arc<str>,
    id: HolderId,
    next_epoch: i32,
    /// Each partition, and whether it is still fetched. The member may hold records of one that it has forgotten.
    slots: Vec<(TopicPartition, bool)>,
    by_partition: BTreeMap<TopicPartition, usize>,
    signals: ReadySet,
    /// The slots that may have records or an error.
    ready: BTreeSet<usize>,
    /// The slots that have not been asked since they were added.
    added: BTreeSet<usize>,
    /// When the current request arrived.
    request_start: Instant,
    /// Since when the current fetch has waited for the lease of `next_slot`.
    renewing_since: Option<Instant>,
    /// Where the next fetch starts, so that all partitions take turns.
    next_slot: usize,
    settings: SettingsCache,
    memory: ShareMemory,
}

/// A function that authorizes reading a topic, and resolves its ID.
type Authorize<'a> = &'a dyn Fn(Uuid) -> TopicTarget;

impl Broker {
    /// Applies a request's acknowledgements, waits for their commit, and then acquires records. It waits up to `max_wait_ms` for
    /// any. A ShareAcknowledge is passed as such a request with `is_fetch` false. Dropping the future ends the session.
    ///
    /// # Errors
    /// The session does not exist, has another epoch, or cannot be created.
    pub async fn share_fetch(
        &self,
        sessions: &ShareSessions,
        principal: &Arc<str>,
        mut request: ShareFetchRequest,
        is_fetch: bool,
        authorize: &dyn Fn(Uuid) -> TopicTarget,
        lags: &dyn Fn() -> bool,
    ) -> Result<ShareOutcome, GroupError> {
        let key = (
            request.group_id.take().unwrap_or_default(),
            request.member_id.take().unwrap_or_default(),
        );
        let epoch = request.share_session_epoch;
        let max_wait = Duration::from_millis(request.max_wait_ms.max(0) as u64);
        let mut session = match self.take_session(sessions, principal, &key, &request, is_fetch) {
            Err(error @ GroupError::ShareSessionLimitReached) => {
                // Clients retry at once.
                sleep(max_wait).await;
                return Err(error);
            }
            other => other?,
        };
        let rules = session.settings.get(&self.image(), &key.0).rules;
        let mut outcome = ShareOutcome {
            lock_duration: rules.lock_duration,
            is_delivery_limit_waived: request.waive_delivery_limit.map(|it| !rules.has_limit(it)),
            gaps: request.reported_gaps.is_some().then(Vec::new),
            ..ShareOutcome::default()
        };
        session
            .acknowledge(
                std::mem::take(&mut request.topics),
                request.is_renew_ack,
                authorize,
                &mut outcome,
            )
            .await;
        if epoch == FINAL_EPOCH {
            session.detach().await;
            return Ok(outcome);
        }
        if is_fetch && !request.is_renew_ack && request.max_records > 0 {
            session
                .fetch(&request, max_wait, authorize, lags, &mut outcome)
                .await;
        }
        session.next_epoch = epoch % i32::MAX + 1;
        sessions.0.borrow_mut().insert(key, session);
        Ok(outcome)
    }

    fn take_session(
        &self,
        sessions: &ShareSessions,
        principal: &Arc<str>,
        key: &SessionKey,
        request: &ShareFetchRequest,
        is_fetch: bool,
    ) -> Result<Box<ShareSession>, GroupError> {
        let mut sessions = sessions.0.borrow_mut();
        let epoch = request.share_session_epoch;
        let mut partitions = request.topics.iter().flat_map(|it| &it.partitions);
        match (epoch, sessions.get(key)) {
            (0, _) if !is_fetch => return Err(GroupError::InvalidShareSessionEpoch),
            (0, _) if partitions.any(|it| !it.acknowledgement_batches.is_empty()) => {
                return Err(GroupError::InvalidRequest(
                    "A session's first request cannot acknowledge records.".into(),
                ));
            }
            (0, None) if sessions.len() >= SESSIONS_PER_CONNECTION_MAX => {
                return Err(GroupError::ShareSessionLimitReached);
            }
            (0, _) => {}
            (_, None) => return Err(GroupError::ShareSessionNotFound),
            (_, Some(session)) if [FINAL_EPOCH, session.next_epoch].contains(&epoch) => {}
            _ => return Err(GroupError::InvalidShareSessionEpoch),
        }
        let mut session = sessions
            .remove(key)
            .map_or_else(|| ShareSession::new(self, &key.0, principal), Ok)?;
        session.request_start = now();
        session.renewing_since = None;
        if is_fetch {
            session.update(request)?;
        }
        Ok(session)
    }
}

impl ShareSession {
    fn new(
        broker: &Broker,
        group: &Arc<str>,
        principal: &Arc<str>,
    ) -> Result<Box<Self>, GroupError> {
        let shard = &broker.inner;
        let memory = ShareMemory::new(&broker.inner, principal);
        memory.check_room(SESSION_BYTES)?;
        if memory.usage.sessions.get() >= shard.settings().number("group.share.max.share.sessions")
        {
            return Err(GroupError::ShareSessionLimitReached);
        }
        memory.usage.sessions.update(|it| it + 1);
        memory.set(SESSION_BYTES);
        Ok(Box::new(Self {
            broker: broker.clone(),
            group: group.clone(),
            principal: principal.clone(),
            added: BTreeSet::new(),
            request_start: now(),
            renewing_since: None,
            id: HolderId(shard.fetches.next_watch_set()),
            next_epoch: 0,
            slots: Vec::new(),
            by_partition: BTreeMap::new(),
            signals: ReadySet::new(SLOTS_MAX),
            ready: BTreeSet::new(),
            next_slot: 0,
            settings: SettingsCache::default(),
            memory,
        }))
    }

    /// Adds and forgets partitions.
    fn update(&mut self, request: &ShareFetchRequest) -> Result<(), GroupError> {
        if request.share_session_epoch == 0 {
            self.slots.iter_mut().for_each(|it| it.1 = false);
        }
        for tp in request.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(|it| TopicPartition::new(topic.topic_id, it.partition_index))
        }) {
            let slot = *self.by_partition.entry(tp).or_insert(self.slots.len());
            if slot == SLOTS_MAX {
                return Err(GroupError::ShareSessionLimitReached);
            }
            if slot == self.slots.len() {
                self.memory.check_room(SLOT_BYTES)?;
                self.slots.push((tp, false));
                self.memory
                    .set(SESSION_BYTES + SLOT_BYTES * self.slots.len());
            }
            if !std::mem::replace(&mut self.slots[slot].1, true) {
                self.added.insert(slot);
            }
            self.ready.insert(slot);
        }
        for topic in &request.forgotten_topics_data {
            let slots = topic.partitions.iter().filter_map(|it| {
                self.by_partition
                    .get(&TopicPartition::new(topic.topic_id, *it))
            });
            slots.for_each(|slot| self.slots[*slot].1 = false);
        }
        Ok(())
    }

    fn route(&self, tp: TopicPartition, authorize: Authorize<'_>) -> Result<ShardId, ShareError> {
        let Broker { inner, routing } = &self.broker;
        topic_with_partition(&inner.image(), authorize(tp.topic), tp.partition)?;
        Some(inner.owner(tp))
            .filter(|owner| routing.covers(inner.shard, *owner))
            .ok_or_else(|| BrokerError::NotLeaderOrFollower.into())
    }

    async fn acknowledge(
        &self,
        topics: Vec<AcknowledgeTopic>,
        is_renewal: bool,
        authorize: Authorize<'_>,
        outcome: &mut ShareOutcome,
    ) {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        let mut work = YieldBudget::default();
        for topic in topics {
            for partition in topic.partitions {
                let tp = TopicPartition::new(topic.topic_id, partition.partition_index);
                outcome.of(tp);
                if !partition.acknowledgement_batches.is_empty() {
                    all.entry(tp)
                        .or_default()
                        .extend(partition.acknowledgement_batches);
                }
                work.spend(1).await;
            }
        }
        let broker = &self.broker.inner;
        let id = self.id;
        let partitions = Vec::from_iter(all.keys().copied());
        let routed = all.into_iter().map(|(tp, batches)| {
            Ok((
                self.route(tp, authorize)?,
                ((self.group.clone(), tp), batches),
            ))
        });
        let results = scatter_gather(routed, async |owner, items| {
            let call = async move |broker: &Rc<BrokerShard>| {
                acknowledge_local(broker, id, items, is_renewal).await
            };
            if owner == broker.shard {
                Ok(call(broker).await)
            } else {
                Ok(broker
                    .invoke_limited(&broker.shares.waiting_calls, owner, CallKind::Client, call)
                    .await?)
            }
        });
        for (tp, result) in partitions.into_iter().zip(results.await) {
            if let Err(ShareError { code, message }) = result {
                let partition = outcome.of(tp);
                partition.acknowledge_error_code = code;
                partition.acknowledge_error_message = Some(message);
            }
        }
    }

    /// Reads and waits until there are records or an error. It holds no memory while it waits.
    ///
    /// A partition keeps its turn while its lease is renewed, or a slow member would read only those that it acknowledges. That may
    /// exceed `max_wait`, or nothing would be delivered while a commit takes longer than the lease.
    async fn fetch(
        &mut self,
        request: &ShareFetchRequest,
        max_wait: Duration,
        authorize: Authorize<'_>,
        lags: &dyn Fn() -> bool,
        outcome: &mut ShareOutcome,
    ) {
        let broker = self.broker.inner.clone();
        let deadline = now() + max_wait;
        let memory = broker.fetches.memory();
        let bytes_max = (request.max_bytes.max(1) as usize).min(broker.settings().fetch_bytes_max);
        let mut needed = memory.reservation(bytes_max);
        self.signals.set_needed(request.min_bytes.max(1) as u64);
        loop {
            self.signals.take(|slot| _ = self.ready.insert(slot));
            self.signals.reset_total();
            self.ready.retain(|slot| self.slots[*slot].1);
            if self.can_acquire() {
                let mut reservation = memory
                    .reserve(needed, lags() || memory.needs_lagging_half(needed))
                    .await;
                let limits = (
                    bytes_max.min(reservation.record_bytes()),
                    if memory.fills_half(&reservation) {
                        usize::MAX
                    } else {
                        reservation.record_bytes()
                    },
                );
                let (retained, oversized) = self
                    .acquire_round(request, limits, authorize, outcome)
                    .await;
                if retained > 0 {
                    reservation.shrink_to(retained as u64);
                    return outcome.reservation = Some(reservation);
                } else if (oversized + SLACK_BYTES) as u64 > needed {
                    needed = (oversized + SLACK_BYTES) as u64;
                    continue;
                }
            }
            let deadline = match self.renewing_since {
                Some(_) => deadline.max(self.request_start + COMMIT_WAIT_MAX),
                None => deadline,
            };
            if now() >= deadline
                || broker.is_stopping()
                || outcome.gaps.as_ref().is_some_and(|it| !it.is_empty())
                || outcome.partitions.values().any(|it| it.error_code != 0)
            {
                return;
            }
            if self.can_acquire() {
                yield_now().await
            } else {
                _ = timeout(
                    deadline - now(),
                    select(pin!(self.signals.wait()), pin!(broker.stopping.notified())),
                )
                .await
            }
        }
    }

    fn can_acquire(&self) -> bool {
        match self.renewing_since {
            Some(_) => self.ready.contains(&self.next_slot),
            None => !self.ready.is_empty(),
        }
    }

    /// Asks the ready partitions in turn. `limits` are the bytes of the response and of its first batch. Returns the memory that the
    /// records retain, and the size of a first batch that did not fit.
    async fn acquire_round(
        &mut self,
        request: &ShareFetchRequest,
        limits: (usize, usize),
        authorize: Authorize<'_>,
        outcome: &mut ShareOutcome,
    ) -> (usize, usize) {
        let mut fetch = new_acquisition(self.id, request);
        let mut retained = 0;
        let mut work = YieldBudget::default();
        for slot in Vec::from_iter(
            self.ready
                .range(self.next_slot..)
                .chain(self.ready.range(..self.next_slot))
                .copied(),
        ) {
            if fetch.records_left <= 0 || retained >= limits.0 {
                break;
            }
            let tp = self.slots[slot].0;
            let renewing_since = self.renewing_since.take();
            let as_of = renewing_since.unwrap_or_else(now);
            let part = AcquireRequest {
                key: (self.group.clone(), tp),
                principal: self.principal.clone(),
                is_added: self.added.remove(&slot),
                marker: self.signals.marker(slot),
                as_of,
                fetch: fetch.clone(),
                bytes_max: limits.0 - retained,
                first_batch_bytes_max: if retained == 0 { limits.1 } else { 0 },
                gap_check: GapCheck::new(request, tp),
            };
            match self.acquire_from(part, authorize).await {
                Err(ShareError { code, message }) => {
                    let partition = outcome.of(tp);
                    partition.error_code = code;
                    partition.error_message = Some(message);
                }
                Ok(found) if found.oversized_batch_bytes > 0 && retained == 0 => {
                    return (0, found.oversized_batch_bytes);
                }
                Ok(found) if found.records.is_empty() => {
                    outcome.gaps.iter_mut().for_each(|it| it.extend(found.gap));
                    if found.readiness != Readiness::Ready {
                        self.ready.remove(&slot);
                    }
                    let is_still_renewing =
                        found.readiness == Readiness::AwaitingWrite && renewing_since.is_some();
                    if retained == 0
                        && (found.readiness == Readiness::RenewingLease || is_still_renewing)
                    {
                        self.next_slot = slot;
                        self.renewing_since = Some(as_of);
                        break;
                    }
                }
                Ok(found) => {
                    if retained == 0 {
                        self.next_slot = slot + 1;
                    }
                    fetch = found.fetch;
                    retained = retained + found.retained_bytes;
                    let partition = outcome.of(tp);
                    partition.records.0 = found.records;
                    partition.acquired_records = std::mem::take(&mut fetch.acquired);
                }
            }
            work.spend(8).await;
        }
        (retained, 0)
    }

    async fn acquire_from(
        &self,
        part: AcquireRequest,
        authorize: Authorize<'_>,
    ) -> Result<Acquired, ShareError> {
        let owner = self.route(part.key.1, authorize)?;
        let call = async move |broker: &Rc<BrokerShard>| acquire(broker, part).await;
        self.broker
            .inner
            .invoke_on(owner, CallKind::Client, call)
            .await?
    }

    /// Returns a future that releases the session's locks.
    fn detach(&mut self) -> impl Future<Output = ()> + use<> {
        let broker = self.broker.inner.clone();
        let group = self.group.clone();
        let id = self.id;
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        self.slots
            .drain(..)
            .for_each(|(tp, _)| by_shard.entry(broker.owner(tp)).or_default().push(tp));
        async move {
            for (owner, partitions) in by_shard {
                let group = group.clone();
                let detach = async move |broker: &Rc<BrokerShard>| {
                    broker.unwatch(id.0, &partitions);
                    let all = broker.shares.partitions.borrow();
                    partitions
                        .iter()
                        .filter_map(|tp| all.get(&(group.clone(), *tp)))
                        .for_each(|it| it.detach(broker, id));
                };
                _ = broker.invoke_on(owner, CallKind::Internal, detach).await;
            }
        }
    }
}

impl Drop for ShareSession {
    fn drop(&mut self) {
        self.memory.usage.sessions.update(|it| it - 1);
        if !self.slots.is_empty() && !self.broker.inner.is_stopping() {
            spawn("share session end", self.detach()).detach();
        }
    }
}

fn new_acquisition(holder: HolderId, request: &ShareFetchRequest) -> Acquisition {
    let is_strict = request.share_acquire_mode == 1;
    Acquisition {
        holder,
        records_left: request.max_records.into(),
        is_strict,
        waives_limit: request.waive_delivery_limit == Some(true),
        batch_size: if is_strict {
            request.max_records.into()
        } else {
            request.batch_size.into()
        },
        has_records: false,
        acquired: Vec::new(),
    }
}

async fn acknowledge_local(
    broker: &BrokerShard,
    id: HolderId,
    items: Vec<(ShareKey, Vec<AcknowledgementBatch>)>,
    is_renewal: bool,
) -> Vec<Result<(), ShareError>> {
    join_all(items.iter().map(async |(key, batches)| {
        match broker.shares.find(key) {
            Some(share) => share.acknowledge(broker, id, batches, is_renewal).await,
            None if broker
                .partitions
                .borrow()
                .find(key.1)
                .is_ok_and(|it| it.is_leader()) =>
            {
                Err(GroupError::InvalidRecordState.into())
            }
            None => Err(BrokerError::NotLeaderOrFollower.into()),
        }
    }))
    .await
}
