//! The entry point for Fetch requests, and the state shared by all fetches of a shard.

use super::delayed_fetch::{FetchParams, build_response, read_until_complete};
use super::session::{FetchScope, SessionCache};
use super::{FetchOutcome, FetchRequest};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::response_memory::{ResponseMemory, ResponseReservation};
use crate::routing::Routing;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{ShardId, YieldBudget, now};

/// Limit on fetches that a shard forwards concurrently to the shards that hold their sessions. Each may long-poll
/// there, and meanwhile holds a mesh credit (a slot for one cross-shard request). Further fetches get
/// FETCH_SESSION_ID_NOT_FOUND, so that the client creates a new session on this shard.
pub(crate) const FORWARDED_FETCHES_MAX: u64 = 64;

/// A shard's response memory limit until one is configured.
const REPLY_BYTES_DEFAULT: u64 = 256 << 20;

/// The state shared by all fetches of a shard.
pub(crate) struct Fetches {
    pub(super) sessions: RefCell<SessionCache>,
    forwarded: Semaphore,
    memory: RefCell<ResponseMemory>,
    watch_set_last: Cell<u64>,
}

impl Fetches {
    pub(crate) fn new(sessions_max: usize, shard: ShardId, shards: u16) -> Self {
        Self {
            sessions: RefCell::new(SessionCache::new(sessions_max, shard, shards)),
            forwarded: Semaphore::new(FORWARDED_FETCHES_MAX),
            memory: RefCell::new(ResponseMemory::new(REPLY_BYTES_DEFAULT)),
            watch_set_last: Cell::new(u64::from(shard.0) << 48),
        }
    }

    /// Divides `bytes_max` between fetch sessions (a sixteenth) and response memory.
    pub(crate) fn set_limit(&self, bytes_max: u64) {
        let sessions = bytes_max / 16;
        self.sessions.borrow_mut().set_limit(sessions);
        self.memory
            .replace(ResponseMemory::new(bytes_max - sessions));
    }

    /// Returns the memory budget for fetched records.
    pub(crate) fn memory(&self) -> ResponseMemory {
        self.memory.borrow().clone()
    }

    /// Returns a new watch set ID, which identifies one fetch's partition watches and is unique across all shards.
    pub(super) fn next_watch_set(&self) -> u64 {
        self.watch_set_last.update(|last| last + 1);
        self.watch_set_last.get()
    }

    pub(crate) fn check_invariants(&self) {
        self.sessions.borrow().check_invariants();
    }
}

/// Handles a fetch and returns the response with the memory reserved for its records. A fetch whose session is on
/// another shard is forwarded there if `routing` allows; otherwise its session is not found.
pub(crate) async fn fetch(
    broker: &Rc<BrokerShard>,
    routing: Routing,
    mut request: FetchRequest,
    lags: &dyn Fn() -> bool,
) -> (FetchOutcome, Option<ResponseReservation>) {
    let home = SessionCache::home(request.session_id, broker.shards);
    if request.session_id != 0 && home != broker.shard && routing.covers(broker, home) {
        let mut outcome = forward(broker, home, request).await;
        // Copy the records, which are in the other shard's memory. The limit on forwarded fetches bounds the memory of
        // these copies.
        let bytes = copy_records(&mut outcome);
        let held = broker.fetches.memory().reserve(bytes, lags()).await;
        return (outcome, Some(held));
    }
    let (named, mut work) = (request.partitions.len(), YieldBudget::default());
    let scope = match FetchScope::open(broker, &mut request).await {
        Ok(scope) => scope,
        Err(error) => return (error.into(), None),
    };
    let params = FetchParams::of(broker, routing, &request, scope.is_in_session());
    work.spend(named).await;
    let (results, held) = read_until_complete(broker, scope.interest(), &params, lags).await;
    work.spend(named).await;
    let changes_only = matches!(scope, FetchScope::Incremental(_));
    let outcome = FetchOutcome {
        error: None,
        partitions: build_response(scope.interest(), results, changes_only),
        session_id: scope.close(broker, request.uses_topic_ids),
        cross_shard_time: params.cross_shard_time.get(),
    };
    (outcome, held)
}

async fn forward(broker: &Rc<BrokerShard>, home: ShardId, request: FetchRequest) -> FetchOutcome {
    let Some(_permit) = broker.fetches.forwarded.try_acquire(1) else {
        let id = request.session_id;
        return BrokerError::FetchSessionIdNotFound { id }.into();
    };
    let sent = now();
    let timed_fetch = async move |broker: &Rc<BrokerShard>| {
        let started = now();
        let (outcome, _) = fetch(broker, Routing::AnyShard, request, &|| false).await;
        (outcome, now() - started)
    };
    let reply = broker.submit_to(home, CallKind::Client, timed_fetch).await;
    match reply.await {
        // Subtract the time spent on the other shard, so that only the round trip counts as cross-shard time.
        Ok((outcome, took)) => FetchOutcome {
            cross_shard_time: (now() - sent).saturating_sub(took) + outcome.cross_shard_time,
            ..outcome
        },
        Err(stopped) => BrokerError::from(stopped).into(),
    }
}

fn copy_records(outcome: &mut FetchOutcome) -> u64 {
    let mut bytes = 0;
    for fetched in &mut outcome.partitions {
        for slice in &mut fetched.records {
            bytes += slice.len() as u64;
            *slice = Bytes::copy_from_slice(slice);
        }
    }
    bytes
}
