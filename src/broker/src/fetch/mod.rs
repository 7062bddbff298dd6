//! Fetch requests. A consumer's fetch enters through `fetch` and passes through three modules:
//!
//! - `session` resolves its partitions, from the request or from a fetch session (KIP-227).
//! - `delayed_fetch` reserves response memory, and decides after each read whether to respond or to
//!   wait.
//! - `read` reads the ready partitions on the shards that own them.
//!
//! A follower's fetch enters through `replica`, which has its own sessions and memory, and is
//! limited by `throttle`.
//!
//! # Terms
//!
//! - A *slot* is a fetch's state for one of its partitions.
//! - A *watch* asks the shard that owns a partition to signal the fetch when the partition changes.
//!   A *watch set* is all the watches of one fetch or session.
//! - A partition is *ready* if it must be read. It is *idle* if it had nothing to return and its
//!   watch has not signalled since.
//!
//! A *shard* is a thread that owns some of the partitions. *Response memory* is a shard's budget
//! for the records of unsent responses. Half of it is set aside for *lagging* clients, which have
//! not read their earlier responses yet.

mod delayed_fetch;
mod early_acks;
mod read;
mod replica;
mod session;
mod throttle;

use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::response_memory::{ResponseMemory, ResponseReservation};
use crate::routing::Routing;
use crate::{BrokerError, Parts};
use bytes::Bytes;
use delayed_fetch::{build_response, read_until_complete};
use replica::{ReplicaMemory, ReplicaParams};
use session::{FINAL_EPOCH, FetchScope};
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tailwater_metadata::TopicKey;
use tailwater_metadata::config::BrokerSettings;
use tailwater_partition::{EpochEnd, Isolation};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Instant, ShardId, YieldBudget, now};
use tailwater_storage::AbortedTransaction;
use tailwater_tiered::RemoteReader;
use throttle::Throttles;

pub(crate) use read::{ReadOutcome, ReadRequest, read, read_as_leader};
pub use replica::{ReplicaId, ReplicaResponse, ReplicaSession, window_bytes_of};
pub use session::ImplicitSession;
pub(crate) use session::SessionCache;
pub use throttle::ThrottleSide;

/// Limit on fetches that a shard forwards concurrently to the shards that hold their sessions. Each
/// may long-poll there, and meanwhile holds a mesh credit (a slot for one cross-shard request).
/// Further fetches get FETCH_SESSION_ID_NOT_FOUND, so that the client creates a new session on this
/// shard.
pub(crate) const FORWARDED_FETCHES_MAX: u64 = 64;

/// A shard's response memory limit until one is configured.
const RESPONSE_BYTES_DEFAULT: u64 = 256 << 20;

/// Fetch sessions get 1/`SESSION_MEMORY_DIVISOR` of a shard's fetch memory.
const SESSION_MEMORY_DIVISOR: u64 = 16;

/// The position of the shard ID in a watch set ID. The bits below it are a per-shard counter.
const WATCH_SET_SHARD_SHIFT: u32 = 48;

/// A Fetch request.
#[derive(Clone, Debug)]
pub struct FetchRequest {
    /// The longest wait for `min_bytes`.
    pub max_wait: Duration,
    /// The bytes, over all partitions, at which the response is sent.
    pub min_bytes: i32,
    /// The response's byte limit, which only its first batch may exceed.
    pub max_bytes: i32,
    /// The isolation level.
    pub isolation: Isolation,
    /// The fetch session ID (KIP-227), or 0 for none.
    pub session_id: i32,
    /// 0 creates a session, -1 closes `session_id` and uses none; any other value must be the
    /// session's next epoch.
    pub session_epoch: i32,
    /// Whether the request identifies topics by ID (version 13 and above).
    pub uses_topic_ids: bool,
    /// The partitions to fetch, or those that changed since the session's last request.
    pub partitions: Parts<FetchPartition>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<(TopicKey, i32)>,
    /// The rack of a consumer that may read from a follower (KIP-392). Without it, only leaders
    /// serve the fetch.
    pub rack: Option<Arc<str>>,
}

/// One partition of a Fetch request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchPartition {
    /// The topic's name or ID, as in the request.
    pub topic: TopicKey,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch that the caller knows, -1 for none.
    pub current_leader_epoch: i32,
    /// The first offset to read.
    pub fetch_offset: i64,
    /// The epoch of the client's last fetched record, which enables the log divergence check; -1
    /// for none.
    pub last_fetched_epoch: i32,
    /// A follower's log start offset; -1 for a consumer.
    pub log_start_offset: i64,
    /// The partition's byte limit, which only the response's first batch may exceed.
    pub max_bytes: i32,
}

/// The result of a Fetch request.
#[derive(Debug, Default)]
pub struct FetchOutcome {
    /// The top-level error. If set, the other fields are meaningless.
    pub error: Option<BrokerError>,
    /// The fetch session ID, or 0 for none.
    pub session_id: i32,
    /// The partitions in request order. An incremental fetch includes only those with records or
    /// changes.
    pub partitions: Parts<FetchedPartition>,
    /// The time spent waiting for reads on other shards.
    pub cross_shard_time: Duration,
}

/// The fetch result of one partition.
#[derive(Debug)]
pub struct FetchedPartition {
    /// The topic's name or ID, as in the request.
    pub topic: TopicKey,
    /// The partition's index.
    pub partition: i32,
    /// The partition's error. If set, nothing was read.
    pub error: Option<BrokerError>,
    /// The high watermark, or -1 if unknown.
    pub high_watermark: i64,
    /// The last stable offset, or -1 if unknown.
    pub last_stable_offset: i64,
    /// The log start offset, or -1 if unknown.
    pub log_start_offset: i64,
    /// If the client's log diverges: this broker's epoch and end offset for the client's
    /// `last_fetched_epoch`.
    pub diverging_epoch: Option<EpochEnd>,
    /// The current leader epoch; set with leader and epoch errors.
    pub leader_epoch: Option<i32>,
    /// The follower from which the consumer should fetch instead (KIP-392). If set, nothing was
    /// read.
    pub preferred_read_replica: Option<i32>,
    /// Whole batches, as slices to be sent in order without copying.
    pub records: Parts<Bytes>,
    /// The aborted transactions in `records`, which a `read_committed` consumer must skip.
    pub aborted: Vec<AbortedTransaction>,
}

impl FetchedPartition {
    /// Creates the result for a partition that failed with `error`.
    pub fn failed(topic: TopicKey, partition: i32, error: BrokerError) -> Self {
        Self {
            topic,
            partition,
            error: Some(error),
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            diverging_epoch: None,
            leader_epoch: None,
            preferred_read_replica: None,
            records: Parts::new(),
            aborted: Vec::new(),
        }
    }

    /// Returns the total record bytes.
    pub fn bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }
}

impl From<BrokerError> for FetchOutcome {
    /// Creates the result of a fetch that failed as a whole.
    fn from(error: BrokerError) -> Self {
        Self {
            error: Some(error),
            ..Self::default()
        }
    }
}

/// The state shared by all fetches of a shard.
pub(crate) struct Fetches {
    sessions: RefCell<SessionCache>,
    /// Limits the fetches that are being forwarded, to [`FORWARDED_FETCHES_MAX`].
    forwarded: Semaphore,
    memory: RefCell<ResponseMemory>,
    replica_memory: ReplicaMemory,
    /// The broker's replication throttles; used on shard 0 only.
    throttles: Throttles,
    /// The most recently assigned watch set ID.
    watch_set_last: Cell<u64>,
    /// Created by the first read from tiered storage.
    remote_reader: OnceCell<Rc<RemoteReader>>,
}

impl BrokerShard {
    /// Returns this shard's reader of tiered storage, or a retriable error if the broker has no
    /// bucket.
    pub(crate) fn remote_reader(&self) -> Result<&Rc<RemoteReader>, BrokerError> {
        let bucket = self.bucket().ok_or_else(|| BrokerError::Storage {
            detail: "the records are in tiered storage, but --remote-storage is not set".to_owned(),
        })?;
        Ok(self
            .fetches
            .remote_reader
            .get_or_init(|| RemoteReader::new(bucket)))
    }
}

impl Fetches {
    pub(crate) fn new(sessions_max: usize, shard: ShardId, shards: u16) -> Self {
        Self {
            sessions: RefCell::new(SessionCache::new(sessions_max, shard, shards)),
            forwarded: Semaphore::new(FORWARDED_FETCHES_MAX),
            memory: RefCell::new(ResponseMemory::new(RESPONSE_BYTES_DEFAULT)),
            replica_memory: ReplicaMemory::default(),
            throttles: Throttles::default(),
            watch_set_last: Cell::new(u64::from(shard.0) << WATCH_SET_SHARD_SHIFT),
            remote_reader: OnceCell::new(),
        }
    }

    /// Divides `bytes_max` between fetch sessions (a sixteenth) and response memory.
    pub(crate) fn set_limit(&self, bytes_max: u64) {
        let sessions = bytes_max / SESSION_MEMORY_DIVISOR;
        self.sessions.borrow_mut().set_limit(sessions);
        self.memory
            .replace(ResponseMemory::new(bytes_max - sessions));
    }

    /// Returns the memory budget for fetched records.
    pub(crate) fn memory(&self) -> ResponseMemory {
        self.memory.borrow().clone()
    }

    /// Returns a new watch set ID, which identifies one fetch's partition watches and is unique
    /// across all shards.
    pub(crate) fn next_watch_set(&self) -> u64 {
        self.watch_set_last.update(|last| last + 1);
        self.watch_set_last.get()
    }

    /// Returns the number of this shard's fetch sessions.
    #[cfg(test)]
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.borrow().len()
    }

    pub(crate) fn check_invariants(&self) {
        self.sessions.borrow().check_invariants();
    }
}

/// The parameters of a fetch, apart from its partitions.
struct FetchParams {
    routing: Routing,
    isolation: Isolation,
    bytes_max: usize,
    bytes_min: u64,
    /// When the fetch stops waiting for `bytes_min`. A follower's fetch can have its deadline moved
    /// earlier.
    deadline: Cell<Instant>,
    /// The rack of a consumer that may read from a follower.
    rack: Option<Arc<str>>,
    /// Present if a follower fetches.
    replica: Option<ReplicaParams>,
    /// Whether the fetch has a session, in which case its partition watches stay registered after
    /// the response.
    in_session: bool,
    /// The time spent waiting for other shards so far.
    cross_shard_time: Cell<Duration>,
}

impl FetchParams {
    fn new(
        settings: &BrokerSettings,
        routing: Routing,
        request: &FetchRequest,
        in_session: bool,
    ) -> Self {
        let limit = settings.fetch_bytes_max;
        let rack = if settings.replica_fetch.is_rack_aware {
            request.rack.clone()
        } else {
            None
        };

        Self {
            routing,
            isolation: request.isolation,
            bytes_max: usize::try_from(request.max_bytes).unwrap_or(0).min(limit),
            bytes_min: u64::try_from(request.min_bytes).unwrap_or(0),
            deadline: Cell::new(now() + request.max_wait),
            rack,
            replica: None,
            in_session,
            cross_shard_time: Cell::default(),
        }
    }

    /// Awaits read results, and counts the wait as cross-shard time if any read is on another
    /// shard.
    async fn await_reads<T>(&self, is_cross_shard: bool, responses: impl Future<Output = T>) -> T {
        if !is_cross_shard {
            return responses.await;
        }

        let sent = now();
        let responses = responses.await;
        self.cross_shard_time
            .set(self.cross_shard_time.get() + (now() - sent));
        responses
    }
}

/// Handles a fetch and returns the response with the memory reserved for its records. A fetch whose
/// session is on another shard is forwarded there if `routing` allows; otherwise its session is not
/// found. A new session belongs to `principal`, which is known only if ACLs are enforced.
/// `implicit` is the implicit session of the client's connection.
pub(crate) async fn fetch(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    principal: Option<&Arc<str>>,
    implicit: Option<&ImplicitSession>,
    mut request: FetchRequest,
    lags: &dyn Fn() -> bool,
) -> (FetchOutcome, Option<ResponseReservation>) {
    // The session ID encodes the shard that holds the session.
    let session_shard = SessionCache::shard_of(request.session_id, broker.shards);
    if request.session_id != 0
        && session_shard != broker.shard
        && routing.covers(broker.shard, session_shard)
    {
        return forward(broker, session_shard, principal.cloned(), request, lags).await;
    }

    // Resolve the partitions to read. A single partition is not worth an implicit session.
    let partition_count = request.partitions.len();
    let implicit = implicit.filter(|_| {
        partition_count > 1 && request.session_id == 0 && request.session_epoch == FINAL_EPOCH
    });
    let mut work = YieldBudget::default();
    let scope = match FetchScope::open(broker, implicit, &mut request).await {
        Ok(scope) => scope,
        Err(error) => return (error.into(), None),
    };
    let params = FetchParams::new(
        broker.image().settings(),
        routing,
        &request,
        scope.is_in_session(),
    );
    work.spend(partition_count).await;

    // Read, waiting for records if there are too few.
    let memory = broker.fetches.memory().for_principal(principal);
    let (results, reservation) =
        read_until_complete(broker, scope.partitions(), &params, &memory, lags).await;
    work.spend(partition_count).await;

    // Build the response, then keep or create the session.
    let changes_only = matches!(scope, FetchScope::Incremental(_));
    let mut outcome = FetchOutcome {
        error: None,
        partitions: build_response(broker, scope.partitions(), &params, results, changes_only),
        session_id: 0,
        cross_shard_time: params.cross_shard_time.get(),
    };
    outcome.session_id = scope.close(
        broker,
        implicit,
        principal,
        request.uses_topic_ids,
        &mut outcome.partitions,
    );
    (outcome, reservation)
}

/// Runs a fetch on its session's shard. Returns the response and the memory reserved for it on this
/// shard.
///
/// The records arrive before this shard has reserved memory for them. Waiting for that memory would
/// keep them outside any budget. If the memory is not free at once, the fetch therefore fails with
/// FETCH_SESSION_ID_NOT_FOUND, and the client repeats it with a new session on this shard.
async fn forward(
    broker: &Rc<BrokerShard>,
    session_shard: ShardId,
    principal: Option<Arc<str>>,
    request: FetchRequest,
    lags: &dyn Fn() -> bool,
) -> (FetchOutcome, Option<ResponseReservation>) {
    let id = request.session_id;
    let not_found = || (BrokerError::FetchSessionIdNotFound { id }.into(), None);
    let Some(_permit) = broker.fetches.forwarded.try_acquire(1) else {
        return not_found();
    };

    // Run the fetch on the session's shard, as for a client that does not lag. The reservation is
    // released there, so only its size is returned.
    let sent = now();
    let timed_fetch = async move |broker: &Rc<BrokerShard>| {
        let started = now();
        let (outcome, reservation) = fetch(
            broker,
            Routing::AnyShard,
            principal.as_ref(),
            None,
            request,
            &|| false,
        )
        .await;
        let reserved = reservation.map(|reservation| reservation.bytes());
        (outcome, reserved, now() - started)
    };
    let reply = broker
        .submit_to(session_shard, CallKind::Client, timed_fetch)
        .await;
    let (mut outcome, reserved, elapsed) = match reply.await {
        Ok(returned) => returned,
        Err(stopped) => return (BrokerError::from(stopped).into(), None),
    };

    // Subtract the time spent on the other shard, so that only the round trip counts as cross-shard
    // time.
    outcome.cross_shard_time += (now() - sent).saturating_sub(elapsed);

    // Charge the records to this shard, which sends the response.
    let Some(bytes) = reserved else {
        return (outcome, None);
    };
    let memory = broker.fetches.memory();
    let uses_lagging_half = lags() || memory.needs_lagging_half(bytes);
    match memory.try_reserve(bytes, uses_lagging_half) {
        Some(reservation) => (outcome, Some(reservation)),
        None => not_found(),
    }
}
