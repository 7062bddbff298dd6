//! The leader's side of a follower's fetch, which enters through [`Broker::fetch_as_replica`].
//!
//! The fetch reads and waits like a consumer's fetch, but has its own response memory and is
//! subject to the replication throttle. A follower's fetch session belongs to its connection
//! instead of the shard's session cache. Consumers therefore cannot evict the session, and it ends
//! with the connection.
//!
//! A fetch offset acknowledges that the follower has the records below it. Invariants: only the
//! offsets that a request lists are acknowledgements, and each is recorded in the leader epoch that
//! it names, before the fetch waits for anything.
//!
//! A *streaming* fetch gets a response whenever there are new records, until the next request
//! arrives or its maximum wait ends. The follower may still be syncing earlier responses. Its fetch
//! offset is therefore behind, and the read continues after the records that the session has
//! already returned. Consecutive streaming fetches form a *stream*, whose responses have records
//! only up to the end of the *window* that the follower grants. The leader keeps no response that
//! it has sent, so the window does not affect its memory.
//!
//! A session is *catching up* if the follower uses it for replicas outside the ISR. A *watch* asks
//! the shard that owns a partition to wake the fetch when the partition changes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use tailwater_metadata::{MetadataError, MetadataImage, Topic};
use tailwater_partition::PartitionError;
use tailwater_shards::{Counter, Instant, count_many, now};
use tailwater_storage::{StorageError, TopicPartition};

use super::delayed_fetch::{build_response, read_until_complete};
use super::read::{ReadOutcome, ReadResults};
use super::session::{FINAL_EPOCH, FetchPartitions, INITIAL_EPOCH, next_epoch, unwatch};
use super::throttle::{self, ThrottleSide};
use super::{FetchOutcome, FetchParams, FetchRequest, FetchedPartition};
use crate::broker::{Broker, BrokerShard};
use crate::response_memory::{ResponseMemory, ResponseReservation};
use crate::routing::Routing;
use crate::{BrokerError, Parts};

/// A shard's response memory for followers until a limit is configured.
const RESPONSE_BYTES_DEFAULT: u64 = 64 << 20;

/// The ID of every follower's session. A connection has only one.
const SESSION_ID: i32 = 1;

/// The number by which a session's partitions may exceed the partitions in this broker's metadata.
/// The follower's metadata may be newer or older.
const UNKNOWN_PARTITIONS_MAX: usize = 1024;

/// The bytes of a window that a response uses in addition to its records. They limit the number of
/// small responses that a follower has to track.
const RESPONSE_WINDOW_BYTES: usize = 4 << 10;

/// Returns the bytes of a stream's window that a response with `record_bytes` uses.
pub fn window_bytes_of(record_bytes: usize) -> i64 {
    (record_bytes + RESPONSE_WINDOW_BYTES) as i64
}

/// A response to a follower's fetch.
pub struct ReplicaResponse {
    /// The partitions, or the error of the whole fetch.
    pub outcome: FetchOutcome,
    /// The memory reserved for the records.
    pub reservation: Option<ResponseReservation>,
    /// Whether the fetch gets further responses from [`Broker::continue_replica_fetch`].
    pub continues: bool,
}

impl From<BrokerError> for ReplicaResponse {
    fn from(error: BrokerError) -> Self {
        Self {
            outcome: error.into(),
            reservation: None,
            continues: false,
        }
    }
}

/// The follower that sends a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaId {
    /// Its broker ID.
    pub broker_id: i32,
    /// Its broker epoch (KIP-903).
    pub broker_epoch: i64,
}

/// The fetch session of one connection from a follower (KIP-227). It is empty at first.
#[derive(Default)]
pub struct ReplicaSession(Cell<Option<Box<SessionState>>>);

/// The state of an open follower session.
struct SessionState {
    replica: ReplicaId,
    /// The fetch session epoch that the next request must have.
    epoch: i32,
    partitions: RefCell<FetchPartitions>,
    /// Whether the follower uses this session for replicas outside the ISR.
    is_catching_up: bool,
    /// Whether the replication throttle was exceeded when it was last checked.
    exceeds_throttle: bool,
    /// The bytes of the window that the current stream has used.
    streamed_bytes: i64,
    fetch: CurrentFetch,
}

/// The latest request of a session.
struct CurrentFetch {
    /// The request, without its partitions.
    request: FetchRequest,
    /// When its maximum wait ends.
    deadline: Instant,
    /// The end of the window, if it is a streaming fetch.
    window_end: Option<i64>,
}

/// The parameters that only a follower's fetch has.
pub(super) struct ReplicaParams {
    pub(super) id: ReplicaId,
    /// Whether `leader.replication.throttled.rate` is set. Without a rate, the topics' lists of
    /// throttled replicas have no effect.
    has_throttle_rate: bool,
    /// Whether throttled partitions return no records.
    pub(super) exceeds_throttle: bool,
    /// Whether a new high watermark alone completes the fetch, because consumers read from
    /// followers.
    pub(super) wakes_on_high_watermark: bool,
    /// Whether reads continue after the records that the session has returned.
    pub(super) is_streaming: bool,
    /// Whether the stream has used up its window, so that no partition returns records.
    pub(super) is_window_full: bool,
}

impl ReplicaParams {
    /// Returns whether the leader's replication throttle applies to what this follower reads from a
    /// partition.
    pub(super) fn counts_against_throttle(&self, topic: &Topic, partition: i32) -> bool {
        let Some(state) = topic.state(partition) else {
            return false;
        };
        // An in-sync follower is never throttled.
        if state.isr.contains(&self.id.broker_id) {
            return false;
        }

        // The throttle covers the replicas that the automatic balancer is copying, and the replicas
        // that the topic's configuration lists.
        state.is_balancing_to(self.id.broker_id)
            || (self.has_throttle_rate
                && topic
                    .config
                    .leader_throttled
                    .contains(partition, state.leader))
    }

    /// Returns whether the response can have records that count against the throttle.
    fn may_read_throttled(&self, image: &MetadataImage, partitions: &FetchPartitions) -> bool {
        !self.exceeds_throttle
            && partitions.slots().any(|(_, slot)| {
                let topic = image.topic_by_key(&slot.request.topic);
                topic.is_some_and(|topic| {
                    self.counts_against_throttle(topic, slot.request.partition)
                })
            })
    }

    /// Returns whether the results have offsets that the follower must learn without delay.
    pub(super) fn has_new_offsets(
        &self,
        partitions: &FetchPartitions,
        results: &ReadResults,
    ) -> bool {
        results.iter().any(|(slot_index, outcome)| {
            let Some(slot) = partitions.slot(*slot_index) else {
                return false;
            };
            let has_new_log_start = outcome.log_start_offset != slot.sent_log_start;
            let has_new_high_watermark = outcome.high_watermark != slot.sent_high_watermark;
            has_new_log_start || (self.wakes_on_high_watermark && has_new_high_watermark)
        })
    }

    /// Returns the record bytes of a response that count against the throttle.
    fn throttled_bytes(&self, image: &MetadataImage, response: &[FetchedPartition]) -> usize {
        let is_throttled = |fetched: &&FetchedPartition| {
            let topic = image.topic_by_key(&fetched.topic);
            topic.is_some_and(|topic| self.counts_against_throttle(topic, fetched.partition))
        };
        response
            .iter()
            .filter(is_throttled)
            .map(FetchedPartition::bytes)
            .sum()
    }
}

/// A shard's response memory for followers, which is separate from the memory for clients. Each
/// follower has an equal share, so a follower that stops reading does not delay the others. Half of
/// a share is for catching up.
pub(super) struct ReplicaMemory {
    bytes_max: Cell<u64>,
    /// Each follower's share, by broker ID.
    shares: RefCell<BTreeMap<i32, FollowerMemory>>,
}

/// One follower's share of [`ReplicaMemory`].
struct FollowerMemory {
    bytes_max: u64,
    memory: ResponseMemory,
}

impl Default for ReplicaMemory {
    fn default() -> Self {
        Self {
            bytes_max: Cell::new(RESPONSE_BYTES_DEFAULT),
            shares: RefCell::default(),
        }
    }
}

impl ReplicaMemory {
    /// Returns the share of a registered broker, given the number of registered brokers.
    fn share(&self, broker_id: i32, brokers: usize) -> ResponseMemory {
        let followers = brokers.saturating_sub(1).max(1);
        let bytes_max = self.bytes_max.get() / followers as u64;

        // The size of a share changes with the number of brokers. Shares of another size are
        // outdated.
        let mut shares = self.shares.borrow_mut();
        let is_current = |share: &FollowerMemory| share.bytes_max == bytes_max;
        if !shares.get(&broker_id).is_some_and(is_current) {
            shares.retain(|_, share| is_current(share));
            let memory = ResponseMemory::new(bytes_max);
            shares.insert(broker_id, FollowerMemory { bytes_max, memory });
        }

        shares[&broker_id].memory.clone()
    }
}

impl Broker {
    /// Sets this shard's memory limit for the records in responses to followers.
    pub fn set_replica_response_memory_limit(&self, bytes_max: u64) {
        self.inner.fetches.replica_memory.bytes_max.set(bytes_max);
    }

    /// Handles the fetch of a follower that the caller has authenticated, and returns its first
    /// response. The fetch stops waiting when `interrupt` completes. Dropping the future ends the
    /// session.
    ///
    /// A streaming fetch has a `window_end`, in the bytes of [`window_bytes_of`] since the stream
    /// began. It returns `None` if it is interrupted while it has nothing to send.
    pub async fn fetch_as_replica(
        &self,
        session: &ReplicaSession,
        replica: ReplicaId,
        request: FetchRequest,
        window_end: Option<i64>,
        interrupt: impl Future<Output = ()>,
    ) -> Option<ReplicaResponse> {
        let broker = &self.inner;
        let fetch = CurrentFetch {
            deadline: now() + request.max_wait,
            request,
            window_end,
        };

        // Check the follower's registration, and take the session from the connection. The session
        // is put back at the end, so an error or a cancellation ends it.
        let opened = async {
            let image = self.image();
            let memory = memory_of(broker, &image, replica)?;
            broker.note_peer_contact(replica.broker_id);
            let state = open_session(broker, &image, session.0.take(), replica, fetch).await?;
            Ok::<_, BrokerError>((memory, state))
        };
        match opened.await {
            Ok((memory, state)) => respond(broker, session, state, &memory, interrupt).await,
            Err(error) => Some(error.into()),
        }
    }

    /// Like [`Self::fetch_as_replica`], for the next response of a fetch that
    /// [continues](ReplicaResponse::continues).
    pub async fn continue_replica_fetch(
        &self,
        session: &ReplicaSession,
        interrupt: impl Future<Output = ()>,
    ) -> Option<ReplicaResponse> {
        let broker = &self.inner;
        let state = session.0.take()?;
        let memory = memory_of(broker, &self.image(), state.replica);
        match memory {
            Ok(memory) => respond(broker, session, state, &memory, interrupt).await,
            Err(error) => Some(error.into()),
        }
    }

    /// Waits until the WAL accepts a follower's append. Followers do not queue behind produce
    /// requests, because other brokers' acknowledgements wait for them.
    pub async fn wait_for_wal_capacity(&self, tp: TopicPartition, bytes: usize) {
        let storage = &self.inner.storage;
        if !storage.has_capacity() && !storage.may_overtake_bypass(bytes, [tp].into_iter()) {
            let _blocked = self.inner.load_meter.begin_wal_wait();
            storage.wait_for_capacity().await;
        }
    }

    /// Checks that a follower's append would not have to wait for an eviction.
    ///
    /// # Errors
    /// The error of an append to a full disk.
    pub fn check_disk_space(&self) -> Result<(), PartitionError> {
        if self.inner.storage.awaits_eviction() {
            return Err(StorageError::DiskFull.into());
        }
        Ok(())
    }

    /// Returns whether appends are rejected because the disk is nearly full.
    pub fn is_disk_full(&self) -> bool {
        self.inner.storage.is_full()
    }

    /// Returns the broker ID of this shard. In a cluster it is the node ID.
    pub fn local_broker_id(&self) -> i32 {
        self.inner.broker_id()
    }
}

/// Waits for the next response of a session's current fetch, and puts the session back into its
/// connection.
async fn respond(
    broker: &Rc<BrokerShard>,
    session: &ReplicaSession,
    mut state: Box<SessionState>,
    memory: &ResponseMemory,
    interrupt: impl Future<Output = ()>,
) -> Option<ReplicaResponse> {
    let params = replica_fetch_params(broker, &state).await;
    let replica = params.replica.as_ref().expect("a follower fetches");

    // Read, waiting for records if there are none. Response memory has two halves. A follower that
    // is catching up uses the half for slow clients, which leaves the other half to its in-sync
    // replicas.
    let is_catching_up = || state.is_catching_up;
    let mut is_interrupted = false;
    let (results, reservation) = {
        let read = read_until_complete(broker, &state.partitions, &params, memory, &is_catching_up);
        match select(pin!(read), pin!(interrupt)).await {
            Either::Left((read, _)) => read,
            Either::Right(((), read)) => {
                // End the wait: expire the deadline, wake the read and let it finish. An urgent
                // signal on any slot wakes the read, so slot 0 will do.
                is_interrupted = true;
                params.deadline.set(now());
                state.partitions.borrow_mut().set().marker(0).mark_urgent();
                read.await
            }
        }
    };

    // In a stream, the next request takes over the wait. Have it read these partitions again, so
    // that its response reports their high watermarks.
    let has_rejection = results.values().any(ReadOutcome::is_rejected);
    let is_superseded = replica.is_streaming
        && is_interrupted
        && results.bytes() == 0
        && !has_rejection
        && !replica.has_new_offsets(&state.partitions.borrow(), &results);
    if is_superseded {
        for (slot_index, _) in results.iter() {
            state.partitions.get_mut().make_ready(*slot_index);
        }
        keep_session(broker, session, state);
        return None;
    }

    if replica.is_streaming {
        state.streamed_bytes += window_bytes_of(results.bytes());
    }
    let changes_only = state.fetch.request.session_epoch > INITIAL_EPOCH;
    let partitions = build_response(broker, &state.partitions, &params, results, changes_only);
    state.exceeds_throttle =
        account_response(broker, replica, &partitions, state.is_catching_up).await;

    // A fetch that has returned an error or nothing would do so again at once.
    let may_continue = replica.is_streaming
        && changes_only
        && !partitions.is_empty()
        && !has_rejection
        && now() < params.deadline.get();
    let is_kept = keep_session(broker, session, state);
    Some(ReplicaResponse {
        outcome: FetchOutcome {
            error: None,
            session_id: if is_kept { SESSION_ID } else { 0 },
            partitions,
            cross_shard_time: params.cross_shard_time.get(),
        },
        reservation,
        continues: may_continue && is_kept,
    })
}

/// Keeps a session for the next request, unless the follower closes it or it has grown too large.
/// The follower then sends full requests. Returns whether the session was kept.
fn keep_session(broker: &BrokerShard, session: &ReplicaSession, state: Box<SessionState>) -> bool {
    let partitions_max = broker.image().partition_count() + UNKNOWN_PARTITIONS_MAX;
    let is_kept = state.fetch.request.session_epoch != FINAL_EPOCH
        && state.partitions.borrow().len() <= partitions_max;
    session.0.set(is_kept.then_some(state));
    is_kept
}

/// Returns the response memory of a follower.
///
/// # Errors
/// Fails if the follower is not registered, or has registered again since.
fn memory_of(
    broker: &BrokerShard,
    image: &MetadataImage,
    replica: ReplicaId,
) -> Result<ResponseMemory, BrokerError> {
    let cluster = image.cluster().ok_or(BrokerError::NotLeaderOrFollower)?;
    let registration = cluster
        .broker(replica.broker_id)
        .ok_or(BrokerError::NotLeaderOrFollower)?;
    if registration.epoch > replica.broker_epoch {
        return Err(MetadataError::StaleBrokerEpoch.into());
    }

    let brokers = cluster.brokers().count();
    Ok(broker
        .fetches
        .replica_memory
        .share(replica.broker_id, brokers))
}

/// Continues the connection's session or starts one, and moves the request's partitions into it. A
/// session that is dropped leaves its watches behind, and the next session that watches the same
/// partition removes them.
async fn open_session(
    broker: &Rc<BrokerShard>,
    image: &MetadataImage,
    previous: Option<Box<SessionState>>,
    replica: ReplicaId,
    mut fetch: CurrentFetch,
) -> Result<Box<SessionState>, BrokerError> {
    let listed = std::mem::take(&mut fetch.request.partitions);
    let forgotten = std::mem::take(&mut fetch.request.forgotten);
    let is_streaming = fetch.window_end.is_some();

    // A full request starts a new session, which inherits only the throttle state. An incremental
    // request must match the previous session.
    let id = fetch.request.session_id;
    let got = fetch.request.session_epoch;
    let mut state = if got == INITIAL_EPOCH || got == FINAL_EPOCH {
        let partitions = FetchPartitions::new(broker.fetches.next_watch_set(), Parts::new());
        Box::new(SessionState {
            replica,
            epoch: INITIAL_EPOCH,
            partitions: RefCell::new(partitions),
            is_catching_up: false,
            exceeds_throttle: previous.is_some_and(|previous| previous.exceeds_throttle),
            streamed_bytes: 0,
            fetch,
        })
    } else {
        let state = previous.filter(|state| id == SESSION_ID && state.replica == replica);
        let mut state = state.ok_or(BrokerError::FetchSessionIdNotFound { id })?;
        let expected = state.epoch;
        if got != expected {
            return Err(BrokerError::InvalidFetchSessionEpoch { got, expected });
        }
        state.fetch = fetch;
        state
    };
    state.epoch = next_epoch(state.epoch);
    if !is_streaming {
        state.streamed_bytes = 0;
    }

    // The request's first partition decides whether the session counts as catching up.
    if let Some(first) = listed.first() {
        let topic = image.topic_by_key(&first.topic);
        let first_state = topic.and_then(|topic| topic.state(first.partition));
        state.is_catching_up =
            first_state.is_some_and(|first_state| !first_state.isr.contains(&replica.broker_id));
    }

    // Add or update the listed partitions, and remove the forgotten ones with their watches.
    let partitions = state.partitions.get_mut();
    for requested in listed {
        partitions.put_acknowledgement(requested, is_streaming);
    }
    let forgotten = forgotten.iter();
    let watched = forgotten.filter_map(|(topic, partition)| partitions.forget(topic, *partition));
    let watched: Vec<_> = watched.collect();
    if !watched.is_empty() {
        Box::pin(unwatch(Rc::clone(broker), partitions.id, watched)).await;
    }

    Ok(state)
}

/// Builds the parameters of a follower's fetch, with its window and the replication throttle
/// applied.
async fn replica_fetch_params(broker: &Rc<BrokerShard>, state: &SessionState) -> FetchParams {
    // If the throttle was exceeded last time, check it again by charging zero bytes. While it stays
    // exceeded, respond no later than the next check is due.
    let throttle_wait = if state.exceeds_throttle {
        throttle::charge(broker, ThrottleSide::Leader, 0).await
    } else {
        None
    };

    // A follower's watches always stay registered after the response.
    let in_session = true;
    let image = &broker.image();
    let fetch = &state.fetch;
    let params = FetchParams::new(
        image.settings(),
        Routing::AnyShard,
        &fetch.request,
        in_session,
    );
    let deadline = throttle_wait.map_or(fetch.deadline, |wait| fetch.deadline.min(now() + wait));
    params.deadline.set(deadline);

    let window_bytes_left = fetch.window_end.map_or(usize::MAX, |window_end| {
        usize::try_from(window_end.saturating_sub(state.streamed_bytes)).unwrap_or(0)
    });
    let replica = ReplicaParams {
        id: state.replica,
        is_streaming: fetch.window_end.is_some(),
        is_window_full: window_bytes_left == 0,
        has_throttle_rate: image.settings().replica_fetch.leader_bytes_per_s.is_some(),
        exceeds_throttle: throttle_wait.is_some(),
        wakes_on_high_watermark: image.settings().replica_fetch.is_rack_aware,
    };

    // Throttled records are charged only after the read, so limit a response that can have some to
    // one second's worth.
    let mut bytes_max = params.bytes_max.min(window_bytes_left);
    if let Some(bytes_per_s) = ThrottleSide::Leader.bytes_per_s(image.settings())
        && state.is_catching_up
        && replica.may_read_throttled(image, &state.partitions.borrow())
    {
        bytes_max = bytes_max.min(usize::try_from(bytes_per_s).unwrap_or(usize::MAX));
    }

    FetchParams {
        bytes_max,
        // Any record completes a follower's fetch, whatever `min_bytes` it asks for.
        bytes_min: params.bytes_min.min(1),
        rack: None,
        replica: Some(replica),
        ..params
    }
}

/// Counts a response's records in the metrics and charges the throttled ones. Returns whether the
/// throttle must be checked before the next response.
async fn account_response(
    broker: &Rc<BrokerShard>,
    replica: &ReplicaParams,
    response: &[FetchedPartition],
    is_catching_up: bool,
) -> bool {
    let bytes: usize = response.iter().map(FetchedPartition::bytes).sum();
    count_many(Counter::ReplicationBytesOut, bytes as u64);

    if !is_catching_up && !replica.has_throttle_rate {
        return false;
    }
    let throttled_bytes = replica.throttled_bytes(&broker.image(), response);
    if throttled_bytes == 0 {
        return replica.exceeds_throttle;
    }
    let wait = throttle::charge(broker, ThrottleSide::Leader, throttled_bytes).await;
    wait.is_some()
}
