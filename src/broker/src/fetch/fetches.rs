//! The entry point for Fetch requests, and the state shared by all fetches of a shard.

use super::memory::{HeldReply, ReplyMemory};
use super::rounds::{Terms, answer, find};
use super::scope::Scope;
use super::session::SessionCache;
use super::{FetchOutcome, FetchRequest};
use crate::BrokerError;
use crate::broker::Inner;
use crate::messages::{ShardReply, ShardRequest};
use crate::reach::Reach;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{ShardId, YieldBudget, now};

/// Limit on fetches that a shard forwards concurrently to the shards that hold their sessions. Each may wait there and
/// holds a mesh credit meanwhile. Further fetches get FETCH_SESSION_ID_NOT_FOUND, so that the client creates a new
/// session on this shard.
pub(crate) const FORWARDED_FETCHES_MAX: u64 = 64;

/// A shard's response memory limit until one is configured.
const REPLY_BYTES_DEFAULT: u64 = 256 << 20;

/// The state shared by all fetches of a shard.
pub(crate) struct Fetches {
    pub(super) sessions: RefCell<SessionCache>,
    forwarded: Semaphore,
    memory: RefCell<ReplyMemory>,
    watch_set_last: Cell<u64>,
}

impl Fetches {
    pub(crate) fn new(sessions_max: usize, shard: ShardId, shards: u16) -> Self {
        Self {
            sessions: RefCell::new(SessionCache::new(sessions_max, shard, shards)),
            forwarded: Semaphore::new(FORWARDED_FETCHES_MAX),
            memory: RefCell::new(ReplyMemory::new(REPLY_BYTES_DEFAULT)),
            watch_set_last: Cell::new(u64::from(shard.0) << 48),
        }
    }

    /// Divides `bytes_max` between fetch sessions (a sixteenth) and response memory.
    pub(crate) fn bound(&self, bytes_max: u64) {
        let sessions = bytes_max / 16;
        self.sessions.borrow_mut().bound(sessions);
        self.memory.replace(ReplyMemory::new(bytes_max - sessions));
    }

    /// Returns the memory budget for fetched records.
    pub(crate) fn memory(&self) -> ReplyMemory {
        self.memory.borrow().clone()
    }

    /// Returns a watch set ID that is unique across all shards.
    pub(super) fn next_watch_set(&self) -> u64 {
        self.watch_set_last.update(|last| last + 1);
        self.watch_set_last.get()
    }

    pub(crate) fn check_invariants(&self) {
        self.sessions.borrow().check_invariants();
    }
}

/// Handles a fetch and returns the response with the memory reserved for its records. A fetch whose session is on
/// another shard is forwarded there if `reach` allows; otherwise its session is not found.
pub(crate) async fn fetch(
    broker: &Rc<Inner>,
    reach: Reach,
    mut request: FetchRequest,
    lags: &dyn Fn() -> bool,
) -> (FetchOutcome, Option<HeldReply>) {
    let home = SessionCache::home(request.session_id, broker.shards);
    if request.session_id != 0 && home != broker.shard && reach.covers(broker, home) {
        let mut outcome = forward(broker, home, request).await;
        // Copy the records, which are in the other shard's memory. The limit on forwarded fetches bounds this.
        let bytes = copy_records(&mut outcome);
        let held = broker.fetches.memory().reserve(bytes, lags()).await;
        return (outcome, Some(held));
    }
    let (named, mut work) = (request.partitions.len(), YieldBudget::default());
    let scope = match Scope::open(broker, &mut request).await {
        Ok(scope) => scope,
        Err(error) => return (error.into(), None),
    };
    let terms = Terms::of(broker, reach, &request, scope.is_standing());
    work.spend(named).await;
    let (looked, held) = find(broker, scope.interest(), &terms, lags).await;
    work.spend(named).await;
    let changes_only = matches!(scope, Scope::Incremental(_));
    let outcome = FetchOutcome {
        error: None,
        partitions: answer(scope.interest(), looked, changes_only),
        session_id: scope.close(broker, request.uses_topic_ids),
        away: terms.away.get(),
    };
    (outcome, held)
}

async fn forward(broker: &Rc<Inner>, home: ShardId, request: FetchRequest) -> FetchOutcome {
    let Some(_permit) = broker.fetches.forwarded.try_acquire(1) else {
        let id = request.session_id;
        return BrokerError::FetchSessionIdNotFound { id }.into();
    };
    let sent = now();
    let answer = broker.call(home, ShardRequest::Fetch(Box::new(request)));
    match answer.await {
        // Subtract the time spent on the other shard, so that only the round trip counts as cross-shard time.
        Ok(ShardReply::Fetched(outcome, took)) => FetchOutcome {
            away: (now() - sent).saturating_sub(took) + outcome.away,
            ..*outcome
        },
        _ => BrokerError::ShuttingDown.into(),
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
