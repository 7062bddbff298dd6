//! Share sessions (KIP-932), which belong to a connection. Ending a session releases its record
//! locks on all shards.
//!
//! [`Broker::share_fetch`] handles ShareFetch and ShareAcknowledge. It takes the member's session
//! from the connection, applies the request's acknowledgements, acquires records, and puts the
//! session back.
//!
//! A session has one *slot* for each partition that it has ever fetched. A slot is *ready* if its
//! partition may have records or an error. In one *round*, a fetch asks the ready partitions one
//! after another, starting at `next_slot`. When none is ready, it waits for a signal from the
//! shards that own the partitions.
//!
//! In a cluster, a leader delivers records only under a short *lease*, which proves that no other
//! leader does. It renews an expired lease by writing its state to the group coordinator, and the
//! fetch waits for that.
//!
//! Tailwater extends the protocol with two optional fields. A fetch can *waive* the limit on
//! delivery attempts. It can also ask to stop at a *gap*, a range of records that were deleted
//! before the group consumed them.

mod migration;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use tailwater_codec::messages::{
    AcknowledgeTopic, ShareFetchRequest, ShareFetchedPartition, ShareGap,
};
use tailwater_group::{GroupError, HolderId};
use tailwater_metadata::TopicTarget;
use tailwater_shards::{Instant, ReadySet, YieldBudget, now, sleep, spawn, timeout, yield_now};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

pub use self::migration::DetachedShareSessions;
use super::acknowledge::acknowledge_local;
use super::acquire::{AcquireRequest, Acquired, GapCheck, Readiness, acquire, new_acquisition};
use super::held_records::HeldRecords;
use super::partition::COMMIT_WAIT_MAX;
use super::{SettingsCache, ShareError, ShareKey, ShareMemory};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::response_memory::{ResponseReservation, SLACK_BYTES};
use crate::routing::topic_with_partition;
use crate::{Broker, BrokerError};

/// The most partitions of one session, including those that it has forgotten.
const SLOTS_MAX: usize = 10_240;
/// The most sessions of one connection. A client needs one.
const SESSIONS_PER_CONNECTION_MAX: usize = 256;
/// The estimated memory of a session without its slots.
const SESSION_BYTES: usize = 4096;
/// The estimated memory of each slot.
const SLOT_BYTES: usize = 160;
/// The session epoch of a request that opens a session.
const INITIAL_EPOCH: i32 = 0;
/// The session epoch of a request that closes its session.
const FINAL_EPOCH: i32 = -1;
/// The work of asking one partition for records, in the units of a [`YieldBudget`].
const ACQUIRE_WORK: usize = 8;

/// The identity of a session within its connection.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SessionKey {
    group: Arc<str>,
    member: Arc<str>,
}

/// The share sessions of one connection. A session is taken out while a request uses it.
#[derive(Default)]
pub struct ShareSessions(RefCell<BTreeMap<SessionKey, Box<ShareSession>>>);

/// The result of [`Broker::share_fetch`].
#[derive(Default)]
pub struct ShareOutcome {
    /// The partitions that the request named, and any others with records or an error. The caller
    /// adds the leader hints.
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
    /// Returns the response of a partition, adding an empty one if necessary.
    fn partition_mut(&mut self, tp: TopicPartition) -> &mut ShareFetchedPartition {
        self.partitions
            .entry(tp)
            .or_insert_with(|| ShareFetchedPartition {
                partition_index: tp.partition,
                ..Default::default()
            })
    }
}

/// One partition of a session.
struct Slot {
    tp: TopicPartition,
    /// Whether the member still fetches the partition. A forgotten partition keeps its slot,
    /// because the member may still hold locks in it.
    is_fetched: bool,
}

/// The byte limits of one round over the ready partitions.
#[derive(Clone, Copy)]
struct RoundLimits {
    /// The limit over all partitions.
    bytes_max: usize,
    /// The size up to which the first batch may exceed `bytes_max`.
    first_batch_bytes_max: usize,
}

/// The result of one round over the ready partitions. At most one field is not 0.
struct RoundResult {
    /// The memory that the acquired records keep alive.
    retained_bytes: usize,
    /// The size of a first batch that did not fit.
    oversized_batch_bytes: usize,
}

/// One member's share session.
struct ShareSession {
    broker: Broker,
    group: Arc<str>,
    principal: Arc<str>,
    /// Identifies the session's locks and watches on all shards.
    id: HolderId,
    next_epoch: i32,
    slots: Vec<Slot>,
    /// The index of each partition's slot.
    by_partition: BTreeMap<TopicPartition, usize>,
    /// The slots that the partitions' shards have signalled.
    signals: ReadySet,
    /// The slots that may have records or an error.
    ready: BTreeSet<usize>,
    /// The slots that have not been asked since they were added.
    newly_added: BTreeSet<usize>,
    /// When the current request arrived.
    request_start: Instant,
    /// When the current fetch began to wait for the partition at `next_slot` to renew its lease.
    /// `None` if it is not waiting for a renewal.
    renewing_since: Option<Instant>,
    /// Where the next fetch starts, so that all partitions take turns.
    next_slot: usize,
    held: HeldRecords,
    settings: SettingsCache,
    memory: ShareMemory,
}

/// A function that authorizes reading a topic, and resolves its ID.
type Authorize<'a> = &'a dyn Fn(Uuid) -> TopicTarget;

impl Broker {
    /// Applies a request's acknowledgements, waits for their commit, and then acquires records,
    /// waiting up to `max_wait_ms` for them. A ShareAcknowledge is passed as such a request with
    /// `is_fetch` false. Dropping the future ends the session.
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
        let key = SessionKey {
            group: request.group_id.take().unwrap_or_default(),
            member: request.member_id.take().unwrap_or_default(),
        };
        let epoch = request.share_session_epoch;
        let max_wait = Duration::from_millis(request.max_wait_ms.max(0) as u64);

        let mut session = match self.take_session(sessions, principal, &key, &request, is_fetch) {
            Err(error @ GroupError::ShareSessionLimitReached) => {
                // Delay the error, because clients retry at once.
                sleep(max_wait).await;
                return Err(error);
            }
            other => other?,
        };

        let rules = session.settings.get(&self.image(), &key.group).rules;
        let mut outcome = ShareOutcome {
            lock_duration: rules.lock_duration,
            is_delivery_limit_waived: request
                .waive_delivery_limit
                .map(|waives| !rules.has_limit(waives)),
            gaps: request.reported_gaps.is_some().then(Vec::new),
            ..ShareOutcome::default()
        };

        let topics = std::mem::take(&mut request.topics);
        session
            .acknowledge(topics, request.is_renew_ack, authorize, &mut outcome)
            .await;
        if epoch == FINAL_EPOCH {
            session.detach().await;
            return Ok(outcome);
        }

        // Acquire records, unless the request is there to renew its locks.
        if is_fetch && !request.is_renew_ack && request.max_records > 0 {
            session
                .fetch(&request, max_wait, authorize, lags, &mut outcome)
                .await;
        }

        // Put the session back. Its epoch wraps from `i32::MAX` to 1.
        session.next_epoch = epoch % i32::MAX + 1;
        sessions.0.borrow_mut().insert(key, session);
        Ok(outcome)
    }

    /// Checks the request's session epoch, and takes the session out of `sessions` or creates it.
    /// Applies a fetch's changes to the session's partitions.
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
        let existing = sessions.get(key);
        if epoch == INITIAL_EPOCH {
            if !is_fetch {
                return Err(GroupError::InvalidShareSessionEpoch);
            }
            let mut partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
            if partitions.any(|partition| !partition.acknowledgement_batches.is_empty()) {
                return Err(GroupError::InvalidRequest(
                    "A session's first request cannot acknowledge records.".into(),
                ));
            }
            if existing.is_none() && sessions.len() >= SESSIONS_PER_CONNECTION_MAX {
                return Err(GroupError::ShareSessionLimitReached);
            }
        } else {
            let session = existing.ok_or(GroupError::ShareSessionNotFound)?;
            if epoch != FINAL_EPOCH && epoch != session.next_epoch {
                return Err(GroupError::InvalidShareSessionEpoch);
            }
        }

        let mut session = match sessions.remove(key) {
            Some(session) => session,
            None => ShareSession::new(self, &key.group, principal)?,
        };
        session.request_start = now();
        session.renewing_since = None;
        if is_fetch {
            session.update(request)?;
        }
        Ok(session)
    }
}

impl ShareSession {
    /// Creates a session without partitions, if the principal's limits allow another session.
    fn new(
        broker: &Broker,
        group: &Arc<str>,
        principal: &Arc<str>,
    ) -> Result<Box<Self>, GroupError> {
        let shard = &broker.inner;
        ShareMemory::new(shard, broker.requester()).check_room(SESSION_BYTES)?;
        let sessions = shard.shares.session_counts.borrow().held_by(principal);
        if sessions >= shard.settings().number("group.share.max.share.sessions") {
            return Err(GroupError::ShareSessionLimitReached);
        }
        Ok(Self::new_charged(broker, group, principal))
    }

    /// Creates a session without partitions, and charges it to the principal without checking any
    /// limit.
    fn new_charged(broker: &Broker, group: &Arc<str>, principal: &Arc<str>) -> Box<Self> {
        let shard = &broker.inner;
        let counts = &shard.shares.session_counts;
        counts.borrow_mut().charge(principal, 1);
        let memory = ShareMemory::new(shard, broker.requester());
        memory.set(SESSION_BYTES);

        Box::new(Self {
            broker: broker.clone(),
            group: group.clone(),
            principal: principal.clone(),
            newly_added: BTreeSet::new(),
            request_start: now(),
            renewing_since: None,
            id: HolderId(shard.fetches.next_watch_set()),
            next_epoch: 0,
            slots: Vec::new(),
            by_partition: BTreeMap::new(),
            signals: ReadySet::new(SLOTS_MAX),
            ready: BTreeSet::new(),
            next_slot: 0,
            held: HeldRecords::default(),
            settings: SettingsCache::default(),
            memory,
        })
    }

    /// Adds and forgets partitions as `request` says. A request that opens the session replaces all
    /// its partitions.
    fn update(&mut self, request: &ShareFetchRequest) -> Result<(), GroupError> {
        if request.share_session_epoch == INITIAL_EPOCH {
            for slot in &mut self.slots {
                slot.is_fetched = false;
            }
        }

        for topic in &request.topics {
            for partition in &topic.partitions {
                self.add_partition(TopicPartition::new(
                    topic.topic_id,
                    partition.partition_index,
                ))?;
            }
        }

        for topic in &request.forgotten_topics_data {
            for &partition in &topic.partitions {
                let tp = TopicPartition::new(topic.topic_id, partition);
                if let Some(&slot) = self.by_partition.get(&tp) {
                    self.slots[slot].is_fetched = false;
                }
            }
        }
        Ok(())
    }

    /// Starts or continues to fetch a partition, and marks it ready.
    fn add_partition(&mut self, tp: TopicPartition) -> Result<(), GroupError> {
        // A new partition gets the next slot.
        let slot = *self.by_partition.entry(tp).or_insert(self.slots.len());
        if slot == SLOTS_MAX {
            return Err(GroupError::ShareSessionLimitReached);
        }
        if slot == self.slots.len() {
            self.memory.check_room(SLOT_BYTES)?;
            self.slots.push(Slot {
                tp,
                is_fetched: false,
            });
            self.memory
                .set(SESSION_BYTES + SLOT_BYTES * self.slots.len());
        }

        if !self.slots[slot].is_fetched {
            self.slots[slot].is_fetched = true;
            self.newly_added.insert(slot);
        }
        self.ready.insert(slot);
        Ok(())
    }

    /// Checks that a partition exists, and that this connection may read it.
    fn check_access(&self, tp: TopicPartition, authorize: Authorize<'_>) -> Result<(), ShareError> {
        let Broker { inner, routing, .. } = &self.broker;
        topic_with_partition(&inner.image(), authorize(tp.topic), tp.partition)?;

        if !routing.covers(inner.shard, inner.owner(tp)) {
            return Err(BrokerError::NotLeaderOrFollower.into());
        }
        Ok(())
    }

    /// Applies acknowledgements on the partitions' shards, waits for their commit, and records any
    /// errors in `outcome`.
    async fn acknowledge(
        &mut self,
        topics: Vec<AcknowledgeTopic>,
        is_renewal: bool,
        authorize: Authorize<'_>,
        outcome: &mut ShareOutcome,
    ) {
        // Collect the acknowledgements by partition. Every partition that the request names gets a
        // response.
        let mut all = BTreeMap::<_, Vec<_>>::new();
        let mut work = YieldBudget::default();
        for topic in topics {
            for partition in topic.partitions {
                let tp = TopicPartition::new(topic.topic_id, partition.partition_index);
                outcome.partition_mut(tp);
                if !partition.acknowledgement_batches.is_empty() {
                    all.entry(tp)
                        .or_default()
                        .extend(partition.acknowledgement_batches);
                }
                work.spend(1).await;
            }
        }

        // Wait for the partitions that are moving, because a move waits for all acknowledgements
        // that its source has applied. The guard is not kept, because a commit can take long.
        let broker = &self.broker.inner;
        let partitions = Vec::from_iter(all.keys().copied());
        drop(broker.router.route(|| partitions.iter().copied()).await);

        // Send one call to each owning shard.
        let id = self.id;
        let items = all.into_iter().map(|(tp, batches)| {
            self.check_access(tp, authorize)?;
            Ok((tp, Arc::from(batches)))
        });
        let results = broker.call_owners(items, async |owner, items| {
            let group = Arc::clone(&self.group);
            let call = async move |broker: &Rc<BrokerShard>| {
                acknowledge_local(broker, &group, id, items, is_renewal).await
            };
            if owner == broker.shard {
                Ok(call(broker).await)
            } else {
                Ok(broker
                    .invoke_limited(&broker.shares.waiting_calls, owner, CallKind::Client, call)
                    .await?)
            }
        });

        let results = results.await;
        for (tp, result) in partitions.into_iter().zip(results) {
            match result {
                Ok(held) => self.held.set(tp, held, now() + outcome.lock_duration),
                Err(ShareError { code, message }) => {
                    let partition = outcome.partition_mut(tp);
                    partition.acknowledge_error_code = code;
                    partition.acknowledge_error_message = Some(message);
                }
            }
        }
    }

    /// Acquires records into `outcome`, and waits until there are records or an error, or
    /// `max_wait` has passed. Holds no memory while it waits.
    ///
    /// If the next partition is renewing its lease, the fetch waits for that partition instead of
    /// moving on. Acknowledgements renew a lease too, so a slow member would otherwise read only
    /// the partitions that it has just acknowledged.
    ///
    /// That wait may exceed `max_wait`. If the renewal takes longer than the lease lasts, a later
    /// fetch would find the lease expired again, and nothing would ever be delivered.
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
        let memory = broker
            .fetches
            .memory()
            .for_principal(self.broker.principal());
        let bytes_max = (request.max_bytes.max(1) as usize).min(broker.settings().fetch_bytes_max);
        let mut needed_bytes = memory.reservation(bytes_max);
        self.signals.set_needed(request.min_bytes.max(1) as u64);
        self.held.make_room(request.max_records.into());

        loop {
            // Collect the signals from the partitions' shards.
            self.signals.take(|slot| {
                self.ready.insert(slot);
            });
            self.signals.reset_total();
            self.ready.retain(|slot| self.slots[*slot].is_fetched);

            // Reserve memory, and ask the ready partitions for records. A client that has not read
            // its earlier responses (`lags`) takes its memory from a separate half of the budget.
            if self.can_acquire() {
                let uses_lagging_half = lags() || memory.needs_lagging_half(needed_bytes);
                let mut reservation = memory.reserve(needed_bytes, uses_lagging_half).await;
                let limits = RoundLimits {
                    bytes_max: bytes_max.min(reservation.record_bytes()),
                    first_batch_bytes_max: if memory.fills_half(&reservation) {
                        usize::MAX
                    } else {
                        reservation.record_bytes()
                    },
                };

                let round = self
                    .acquire_round(request, limits, authorize, outcome)
                    .await;
                if round.retained_bytes > 0 {
                    reservation.shrink_to(round.retained_bytes as u64);
                    outcome.reservation = Some(reservation);
                    return;
                }

                // Repeat the round with a larger reservation if the first batch did not fit.
                // `SLACK_BYTES` allows for the larger buffer that the batch is a slice of.
                let batch_bytes = (round.oversized_batch_bytes + SLACK_BYTES) as u64;
                if batch_bytes > needed_bytes {
                    needed_bytes = batch_bytes;
                    continue;
                }
            }

            // There are no records. Respond anyway at the deadline, or if there is a gap or an
            // error to report.
            let deadline = match self.renewing_since {
                Some(_) => deadline.max(self.request_start + COMMIT_WAIT_MAX),
                None => deadline,
            };
            if now() >= deadline
                || broker.is_stopping()
                || outcome.gaps.as_ref().is_some_and(|gaps| !gaps.is_empty())
                || outcome
                    .partitions
                    .values()
                    .any(|partition| partition.error_code != 0)
            {
                return;
            }

            // Try again at once if a partition is still ready, and otherwise wait for a signal.
            if self.can_acquire() {
                yield_now().await;
            } else {
                let wait_max = deadline - now();
                let signalled = pin!(self.signals.wait());
                let stopping = pin!(broker.stopping.notified());
                _ = timeout(wait_max, select(signalled, stopping)).await;
            }
        }
    }

    /// Returns whether a partition can be asked for records now. During a lease renewal, only the
    /// renewing partition counts.
    fn can_acquire(&self) -> bool {
        let is_ready = match self.renewing_since {
            Some(_) => self.ready.contains(&self.next_slot),
            None => !self.ready.is_empty(),
        };
        is_ready && self.held.room() > 0
    }

    /// Asks the ready partitions for records in turn, until the request's limits are reached, and
    /// adds the results to `outcome`.
    async fn acquire_round(
        &mut self,
        request: &ShareFetchRequest,
        limits: RoundLimits,
        authorize: Authorize<'_>,
        outcome: &mut ShareOutcome,
    ) -> RoundResult {
        let mut fetch = new_acquisition(self.id, request, self.held.room());
        let mut retained_bytes = 0;
        let mut work = YieldBudget::default();

        // Start at `next_slot`, and wrap around.
        let later = self.ready.range(self.next_slot..);
        let earlier = self.ready.range(..self.next_slot);
        let slots: Vec<usize> = later.chain(earlier).copied().collect();

        for slot in slots {
            if fetch.records_left <= 0 || retained_bytes >= limits.bytes_max {
                break;
            }

            // After a renewal, the lease need only cover the time at which the renewal began.
            let renewing_since = self.renewing_since.take();
            let as_of = renewing_since.unwrap_or_else(now);
            let tp = self.slots[slot].tp;
            let has_no_records_yet = retained_bytes == 0;
            let part = AcquireRequest {
                key: ShareKey::new(&self.group, tp),
                requester: self.broker.requester(),
                is_added: self.newly_added.remove(&slot),
                marker: self.signals.marker(slot),
                as_of,
                fetch: fetch.clone(),
                bytes_max: limits.bytes_max - retained_bytes,
                first_batch_bytes_max: if has_no_records_yet {
                    limits.first_batch_bytes_max
                } else {
                    0
                },
                gap_check: GapCheck::new(request, tp),
            };

            match self.acquire_from(part, authorize).await {
                Err(ShareError { code, message }) => {
                    let partition = outcome.partition_mut(tp);
                    partition.error_code = code;
                    partition.error_message = Some(message);
                }
                Ok(found) if found.oversized_batch_bytes > 0 && has_no_records_yet => {
                    return RoundResult {
                        retained_bytes: 0,
                        oversized_batch_bytes: found.oversized_batch_bytes,
                    };
                }
                Ok(found) if found.records.is_empty() => {
                    if let Some(gaps) = &mut outcome.gaps {
                        gaps.extend(found.gap);
                    }
                    if found.readiness != Readiness::Ready {
                        self.ready.remove(&slot);
                    }

                    // If the partition is renewing its lease, end the round, and make the next
                    // round start with this partition.
                    let is_renewing = found.readiness == Readiness::RenewingLease
                        || (found.readiness == Readiness::AwaitingWrite
                            && renewing_since.is_some());
                    if has_no_records_yet && is_renewing {
                        self.next_slot = slot;
                        self.renewing_since = Some(as_of);
                        break;
                    }
                }
                Ok(found) => {
                    // The next fetch starts after the first partition that had records.
                    if has_no_records_yet {
                        self.next_slot = slot + 1;
                    }
                    fetch = found.fetch;
                    retained_bytes += found.retained_bytes;
                    self.held.set(tp, found.held, now() + outcome.lock_duration);

                    let partition = outcome.partition_mut(tp);
                    partition.records.0 = found.records;
                    partition.acquired_records = std::mem::take(&mut fetch.acquired);
                }
            }
            work.spend(ACQUIRE_WORK).await;
        }

        RoundResult {
            retained_bytes,
            oversized_batch_bytes: 0,
        }
    }

    /// Runs [`acquire`] on the shard that owns the partition.
    async fn acquire_from(
        &self,
        part: AcquireRequest,
        authorize: Authorize<'_>,
    ) -> Result<Acquired, ShareError> {
        self.check_access(part.key.tp, authorize)?;

        let broker = &self.broker.inner;
        let acquire_on = async |owner| {
            let part = part.clone();
            let call = async move |broker: &Rc<BrokerShard>| acquire(broker, part).await;
            broker.invoke_on(owner, CallKind::Client, call).await?
        };
        broker.call_owner(part.key.tp, acquire_on).await
    }

    /// Empties the session, and returns a future that removes its watches and releases its locks on
    /// all shards.
    fn detach(&mut self) -> impl Future<Output = ()> + use<> {
        let broker = self.broker.inner.clone();
        let group = self.group.clone();
        let id = self.id;
        let slots = std::mem::take(&mut self.slots);

        async move {
            // Keep the partitions from moving, or their locks would stay until they expire.
            let tps = || slots.iter().map(|slot| slot.tp);
            let _route = broker.router.route(tps).await;
            let mut by_shard = BTreeMap::<_, Vec<_>>::new();
            for tp in tps() {
                by_shard.entry(broker.owner(tp)).or_default().push(tp);
            }

            for (owner, partitions) in by_shard {
                let group = group.clone();
                let detach = async move |broker: &Rc<BrokerShard>| {
                    broker.unwatch(id.0, &partitions);
                    let shares = broker.shares.partitions.borrow();
                    for &tp in &partitions {
                        if let Some(share) = shares.get(&ShareKey::new(&group, tp)) {
                            share.detach(broker, id);
                        }
                    }
                };
                _ = broker.invoke_on(owner, CallKind::Internal, detach).await;
            }
        }
    }
}

impl Drop for ShareSession {
    fn drop(&mut self) {
        let counts = &self.broker.inner.shares.session_counts;
        counts.borrow_mut().release(&self.principal, 1);
        if !self.slots.is_empty() && !self.broker.inner.is_stopping() {
            spawn("share session end", self.detach()).detach();
        }
    }
}
