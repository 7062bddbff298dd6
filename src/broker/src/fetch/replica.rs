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
//! A *pipelined* fetch is sent while the follower is still syncing the previous response. Its fetch
//! offset is therefore behind, and the read continues after the records that the session has
//! already returned. A session is *catching up* if the follower uses it for replicas outside the
//! ISR. A *watch* asks the shard that owns a partition to wake the fetch when the partition
//! changes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use tailwater_metadata::{MetadataError, MetadataImage, Topic};
use tailwater_shards::{Counter, count_many, now};
use tailwater_storage::TopicPartition;

use super::delayed_fetch::{build_response, read_until_complete};
use super::read::ReadResults;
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
    pub(super) is_pipelined: bool,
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

    /// Handles the fetch of a follower that the caller has authenticated, and returns the response
    /// with the memory reserved for its records. The fetch stops waiting when `interrupt`
    /// completes. Dropping the future ends the session. A pipelined fetch does not repeat the
    /// records that its session has returned.
    pub async fn fetch_as_replica(
        &self,
        session: &ReplicaSession,
        replica: ReplicaId,
        mut request: FetchRequest,
        is_pipelined: bool,
        interrupt: impl Future<Output = ()>,
    ) -> (FetchOutcome, Option<ResponseReservation>) {
        let broker = &self.inner;
        let image = self.image();

        // Check the follower's registration, and take the session from the connection. The session
        // is put back at the end, so an error or a cancellation ends it.
        let opened = async {
            let memory = memory_of(broker, &image, replica)?;
            broker.note_peer_contact(replica.broker_id);
            let state = open_session(
                broker,
                &image,
                session.0.take(),
                replica,
                &mut request,
                is_pipelined,
            )
            .await?;
            Ok::<_, BrokerError>((memory, state))
        };
        let (memory, mut state) = match opened.await {
            Ok(opened) => opened,
            Err(error) => return (error.into(), None),
        };
        let params = replica_fetch_params(broker, &image, &state, &request, is_pipelined).await;
        drop(image);

        // Read, waiting for records if there are none. Response memory has two halves. A follower
        // that is catching up uses the half for slow clients, which leaves the other half to its
        // in-sync replicas.
        let is_catching_up = || state.is_catching_up;
        let (results, reservation) = {
            let read =
                read_until_complete(broker, &state.partitions, &params, &memory, &is_catching_up);
            match select(pin!(read), pin!(interrupt)).await {
                Either::Left((read, _)) => read,
                Either::Right(((), read)) => {
                    // End the wait: expire the deadline, wake the read and let it finish. An urgent
                    // signal on any slot wakes the read, so slot 0 will do.
                    params.deadline.set(now());
                    state.partitions.borrow_mut().set().marker(0).mark_urgent();
                    read.await
                }
            }
        };

        let changes_only = request.session_epoch > INITIAL_EPOCH;
        let partitions = build_response(broker, &state.partitions, &params, results, changes_only);
        if let Some(replica) = &params.replica {
            state.exceeds_throttle =
                account_response(broker, replica, &partitions, state.is_catching_up).await;
        }

        // Keep the session for the next request, unless the follower closes it or it has grown too
        // large.
        let continues =
            request.session_epoch != FINAL_EPOCH && is_small_enough(&broker.image(), &state);
        if continues {
            session.0.set(Some(state));
        } else {
            session.0.set(None);
        }

        let outcome = FetchOutcome {
            error: None,
            session_id: if continues { SESSION_ID } else { 0 },
            partitions,
            cross_shard_time: params.cross_shard_time.get(),
        };
        (outcome, reservation)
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

    /// Returns whether appends are rejected because the disk is nearly full.
    pub fn is_disk_full(&self) -> bool {
        self.inner.storage.is_full()
    }

    /// Returns the broker ID of this shard. In a cluster it is the node ID.
    pub fn local_broker_id(&self) -> i32 {
        self.inner.broker_id()
    }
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
    request: &mut FetchRequest,
    is_pipelined: bool,
) -> Result<Box<SessionState>, BrokerError> {
    // A full request starts a new session, which inherits only the throttle state. An incremental
    // request must match the previous session.
    let id = request.session_id;
    let got = request.session_epoch;
    let mut state = if got == INITIAL_EPOCH || got == FINAL_EPOCH {
        let partitions = FetchPartitions::new(broker.fetches.next_watch_set(), Parts::new());
        Box::new(SessionState {
            replica,
            epoch: INITIAL_EPOCH,
            partitions: RefCell::new(partitions),
            is_catching_up: false,
            exceeds_throttle: previous.is_some_and(|previous| previous.exceeds_throttle),
        })
    } else {
        let state = previous.filter(|state| id == SESSION_ID && state.replica == replica);
        let state = state.ok_or(BrokerError::FetchSessionIdNotFound { id })?;
        let expected = state.epoch;
        if got != expected {
            return Err(BrokerError::InvalidFetchSessionEpoch { got, expected });
        }
        state
    };
    state.epoch = next_epoch(state.epoch);

    // The request's first partition decides whether the session counts as catching up.
    if let Some(first) = request.partitions.first() {
        let topic = image.topic_by_key(&first.topic);
        let first_state = topic.and_then(|topic| topic.state(first.partition));
        state.is_catching_up =
            first_state.is_some_and(|first_state| !first_state.isr.contains(&replica.broker_id));
    }

    // Add or update the listed partitions, and remove the forgotten ones with their watches.
    let partitions = state.partitions.get_mut();
    for requested in std::mem::take(&mut request.partitions) {
        partitions.put_acknowledgement(requested, is_pipelined);
    }
    let forgotten = request.forgotten.iter();
    let watched = forgotten.filter_map(|(topic, partition)| partitions.forget(topic, *partition));
    let watched: Vec<_> = watched.collect();
    if !watched.is_empty() {
        Box::pin(unwatch(Rc::clone(broker), partitions.id, watched)).await;
    }

    Ok(state)
}

/// Returns whether a session is small enough to be kept. Otherwise its follower sends full
/// requests.
fn is_small_enough(image: &MetadataImage, state: &SessionState) -> bool {
    state.partitions.borrow().len() <= image.partition_count() + UNKNOWN_PARTITIONS_MAX
}

/// Builds the parameters of a follower's fetch, with the replication throttle applied.
async fn replica_fetch_params(
    broker: &Rc<BrokerShard>,
    image: &MetadataImage,
    state: &SessionState,
    request: &FetchRequest,
    is_pipelined: bool,
) -> FetchParams {
    // If the throttle was exceeded last time, check it again by charging zero bytes. While it stays
    // exceeded, respond no later than the next check is due.
    let throttle_wait = if state.exceeds_throttle {
        throttle::charge(broker, ThrottleSide::Leader, 0).await
    } else {
        None
    };
    // A follower's watches always stay registered after the response.
    let in_session = true;
    let params = FetchParams::new(image.settings(), Routing::AnyShard, request, in_session);
    if let Some(wait) = throttle_wait {
        params
            .deadline
            .update(|deadline| deadline.min(now() + wait));
    }

    let replica = ReplicaParams {
        id: state.replica,
        is_pipelined,
        has_throttle_rate: image.settings().replica_fetch.leader_bytes_per_s.is_some(),
        exceeds_throttle: throttle_wait.is_some(),
        wakes_on_high_watermark: image.settings().replica_fetch.is_rack_aware,
    };

    // Throttled records are charged only after the read, so limit a response that can have some to
    // one second's worth.
    let mut bytes_max = params.bytes_max;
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
