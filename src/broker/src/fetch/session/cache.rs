//! A shard's cache of fetch sessions (KIP-227).
//!
//! The cache is limited by the shard's part of `max.incremental.fetch.session.cache.slots` and by
//! the memory of its sessions' partitions. When it is full, a new session evicts one that has been
//! idle for two minutes, or one of the user that holds the most, or a smaller one of its own user
//! that is over two minutes old. Otherwise the fetch proceeds without a session. Where ACLs are not
//! enforced, sessions have no users, and these are the rules of Kafka's `FetchSession.java`.
//!
//! An [implicit session](super::implicit) counts like any other. Its client does not notice an
//! eviction, so it is evicted at any age for a new session of the same user, unless the new session
//! is also implicit and no larger.
//!
//! A session that grows too large is closed, and its client starts over. A session lives on shard
//! `id % shards`.

use super::partitions::{FetchPartitions, PARTITION_BYTES};
use crate::BrokerError;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tailwater_fair_share::FairBudget;
use tailwater_shards::{Instant, ShardId};

/// The idle time or age after which a session may be evicted.
const EVICTION_AGE: Duration = Duration::from_secs(120);
/// The fetch session epoch of a request that closes its session.
pub(crate) const FINAL_EPOCH: i32 = -1;
/// The fetch session epoch of a request that asks for a new session.
pub(crate) const INITIAL_EPOCH: i32 = 0;

/// How the requests of a session refer to it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionKind {
    /// The client asked for the session, and sends its ID.
    Explicit { uses_topic_ids: bool },
    /// The session belongs to a connection whose client sends only full fetches.
    Implicit,
}

/// A fetch session.
pub(crate) struct Session {
    pub(super) id: i32,
    /// The fetch session epoch that the next request must have.
    epoch: Cell<i32>,
    /// The principal that created the session, if ACLs are enforced.
    owner: Option<Arc<str>>,
    kind: SessionKind,
    created: Instant,
    last_used: Cell<Instant>,
    /// Whether a fetch of this session is in progress.
    busy: Cell<bool>,
    /// Whether a fetch of this session was cancelled before it completed.
    cancelled: Cell<bool>,
    pub(super) partitions: RefCell<FetchPartitions>,
}

impl Session {
    fn is_explicit(&self) -> bool {
        self.kind != SessionKind::Implicit
    }

    /// Starts a fetch of the session. Returns `None` if another is in progress or was cancelled.
    pub(super) fn acquire(self: &Rc<Self>, now: Instant) -> Option<SessionGuard> {
        if self.busy.get() || self.cancelled.get() {
            return None;
        }

        self.last_used.set(now);
        self.busy.set(true);
        Some(SessionGuard {
            session: Rc::clone(self),
            finished: Cell::new(false),
        })
    }
}

/// Guard for a session that one fetch is using. If it is dropped unfinished, the session cannot be
/// used again. A cancelled fetch may not have subscribed to all partitions, so the session could
/// miss their new records.
pub(crate) struct SessionGuard {
    session: Rc<Session>,
    finished: Cell<bool>,
}

impl SessionGuard {
    /// Marks the fetch as completed, so that the session can be used again.
    pub(super) fn finish(&self) {
        self.finished.set(true);
    }
}

impl std::ops::Deref for SessionGuard {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.session.busy.set(false);
        if !self.finished.get() {
            self.session.cancelled.set(true);
        }
    }
}

/// The fetch sessions of one shard.
pub(crate) struct SessionCache {
    sessions: BTreeMap<i32, Rc<Session>>,
    sessions_max: usize,
    /// The limit on the sum of all sessions' [sizes](FetchPartitions::size).
    partitions_max: usize,
    shard: ShardId,
    shards: u16,
}

impl SessionCache {
    /// Creates a cache with this shard's part of `slots`, rounded up.
    pub(crate) fn new(slots: usize, shard: ShardId, shards: u16) -> Self {
        let sessions_max = slots.div_ceil(usize::from(shards));
        Self {
            sessions: BTreeMap::new(),
            sessions_max,
            partitions_max: usize::MAX,
            shard,
            shards,
        }
    }

    /// Sets the memory limit over all sessions.
    pub(crate) fn set_limit(&mut self, bytes_max: u64) {
        self.partitions_max = usize::try_from(bytes_max / PARTITION_BYTES).unwrap_or(usize::MAX);
    }

    /// Returns whether `partitions` more partitions fit within the limit.
    pub(super) fn has_capacity_for(&self, partitions: usize) -> bool {
        let sizes = self
            .sessions
            .values()
            .map(|session| session.partitions.borrow().size());
        sizes.sum::<usize>() + partitions <= self.partitions_max
    }

    /// Returns the shard that holds session `id`.
    pub(crate) fn shard_of(id: i32, shards: u16) -> ShardId {
        let index = id.unsigned_abs() % u32::from(shards);
        ShardId(u16::try_from(index).expect("a remainder of a u16 fits"))
    }

    /// Returns the session that a client may refer to as `id`.
    fn explicit(&self, id: i32) -> Option<&Rc<Session>> {
        let session = self.sessions.get(&id)?;
        session.is_explicit().then_some(session)
    }

    /// Removes an explicit session that was closed or is being replaced.
    pub(super) fn remove(&mut self, id: i32) -> Option<Rc<Session>> {
        self.explicit(id)?;
        self.sessions.remove(&id)
    }

    /// Removes an implicit session, unless it has been evicted.
    pub(super) fn remove_implicit(&mut self, session: &Rc<Session>) {
        let cached = self.sessions.get(&session.id);
        if cached.is_some_and(|cached| Rc::ptr_eq(cached, session)) {
            self.sessions.remove(&session.id);
        }
    }

    /// Returns the number of sessions.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Acquires the session for an incremental fetch and advances its epoch.
    pub(super) fn resume(
        &mut self,
        id: i32,
        epoch: i32,
        uses_topic_ids: bool,
        now: Instant,
    ) -> Result<SessionGuard, BrokerError> {
        let Some(session) = self.explicit(id) else {
            return Err(BrokerError::FetchSessionIdNotFound { id });
        };

        let expected = session.epoch.get();
        let invalid_epoch = BrokerError::InvalidFetchSessionEpoch {
            got: epoch,
            expected,
        };
        if expected != epoch {
            return Err(invalid_epoch);
        }
        if session.kind != (SessionKind::Explicit { uses_topic_ids }) {
            return Err(BrokerError::FetchSessionTopicId);
        }

        // If an earlier fetch is still waiting, the client has abandoned that connection and must
        // create a new session.
        let guard = session.acquire(now).ok_or(invalid_epoch)?;
        session.epoch.set(next_epoch(expected));
        Ok(guard)
    }

    /// Creates a session for `partitions`, evicting other sessions if allowed. Returns `partitions`
    /// as the error if the session does not fit in the cache. `random` is used for the session ID.
    pub(super) fn create(
        &mut self,
        partitions: FetchPartitions,
        owner: Option<&Arc<str>>,
        kind: SessionKind,
        now: Instant,
        mut random: impl FnMut() -> u64,
    ) -> Result<Rc<Session>, Box<FetchPartitions>> {
        if !self.make_room(partitions.size(), owner, kind, now) {
            return Err(Box::new(partitions));
        }

        // Pick an unused session ID. ID 0 means no session.
        let id = loop {
            let id = self.candidate(random());
            if id > 0 && !self.sessions.contains_key(&id) {
                break id;
            }
        };

        let session = Rc::new(Session {
            id,
            epoch: Cell::new(next_epoch(INITIAL_EPOCH)),
            owner: owner.cloned(),
            kind,
            created: now,
            last_used: Cell::new(now),
            busy: Cell::new(false),
            cancelled: Cell::new(false),
            partitions: RefCell::new(partitions),
        });
        self.sessions.insert(id, session.clone());
        Ok(session)
    }

    /// Maps a random number to a session ID of this shard.
    fn candidate(&self, random: u64) -> i32 {
        let shards = i32::from(self.shards);
        // The IDs of a shard are `shard`, `shard + shards`, `shard + 2 * shards` and so on.
        let ids_per_shard = i32::MAX / shards;
        let index = i32::try_from(random % u64::from(ids_per_shard.unsigned_abs()))
            .expect("a remainder of an i32 fits");
        index * shards + i32::from(self.shard.0)
    }

    /// Evicts sessions until a new one with `partitions` partitions fits. Returns false if that is
    /// not possible.
    fn make_room(
        &mut self,
        partitions: usize,
        owner: Option<&Arc<str>>,
        kind: SessionKind,
        now: Instant,
    ) -> bool {
        if partitions > self.partitions_max {
            return false;
        }
        while self.sessions.len() >= self.sessions_max || !self.has_capacity_for(partitions) {
            if !self.evict(partitions, owner, kind, now) {
                return false;
            }
        }
        true
    }

    /// Evicts one session in favour of a new one with `partitions` partitions. Returns false if
    /// none is evictable.
    fn evict(
        &mut self,
        partitions: usize,
        owner: Option<&Arc<str>>,
        kind: SessionKind,
        now: Instant,
    ) -> bool {
        let victim = self
            .longest_idle(now)
            .or_else(|| self.of_largest_owner(partitions, owner?))
            .or_else(|| self.of_same_owner(partitions, owner, kind, now));
        victim.is_some_and(|id| self.sessions.remove(&id).is_some())
    }

    /// Returns the ID of a session that `owner` gives up for a new one of `kind` with `partitions`
    /// partitions. An implicit session never evicts an explicit one of the same owner.
    fn of_same_owner(
        &self,
        partitions: usize,
        owner: Option<&Arc<str>>,
        kind: SessionKind,
        now: Instant,
    ) -> Option<i32> {
        if kind == SessionKind::Implicit {
            return self.smallest_implicit(partitions, owner);
        }
        self.smallest_implicit(usize::MAX, owner)
            .or_else(|| self.smallest_old(partitions, owner, now))
    }

    /// Returns the ID of the least recently used session, if it has been idle for over
    /// [`EVICTION_AGE`].
    fn longest_idle(&self, now: Instant) -> Option<i32> {
        let session = self
            .sessions
            .values()
            .min_by_key(|session| session.last_used.get())?;
        let idle_time = now - session.last_used.get();
        (idle_time > EVICTION_AGE).then_some(session.id)
    }

    /// Returns the ID of the least recently used session of the owner that holds the most, if that
    /// owner holds more than `owner` would with a new session of `partitions` partitions. Holdings
    /// are counted in slots if those are exhausted, and otherwise in partitions. Implicit sessions
    /// are chosen first.
    fn of_largest_owner(&self, partitions: usize, owner: &Arc<str>) -> Option<i32> {
        let lacks_slots = self.sessions.len() >= self.sessions_max;
        let units = |partitions: usize| if lacks_slots { 1 } else { partitions };

        let mut holdings = FairBudget::new(usize::MAX);
        for session in self.sessions.values() {
            if let Some(holder) = &session.owner {
                holdings.charge(holder, units(session.partitions.borrow().size()));
            }
        }
        let largest = holdings.largest_owner()?;
        if holdings.held_by(largest) <= holdings.held_by(owner) + units(partitions) {
            return None;
        }

        let session = self
            .sessions
            .values()
            .filter(|session| session.owner.as_ref() == Some(largest))
            .min_by_key(|session| (session.is_explicit(), session.last_used.get()))?;
        Some(session.id)
    }

    /// Returns the ID of the smallest implicit session of `owner`, if it has fewer than
    /// `partitions` partitions.
    fn smallest_implicit(&self, partitions: usize, owner: Option<&Arc<str>>) -> Option<i32> {
        let size = |session: &Session| session.partitions.borrow().size();
        let session = self
            .sessions
            .values()
            .filter(|session| !session.is_explicit() && session.owner.as_ref() == owner)
            .min_by_key(|session| size(session))?;
        (size(session) < partitions).then_some(session.id)
    }

    /// Returns the ID of the smallest session of `owner` that is older than [`EVICTION_AGE`], if it
    /// has at most `partitions_max` partitions. Among equals, the least recently used is chosen.
    fn smallest_old(
        &self,
        partitions_max: usize,
        owner: Option<&Arc<str>>,
        now: Instant,
    ) -> Option<i32> {
        let size = |session: &Session| session.partitions.borrow().size();
        let session = self
            .sessions
            .values()
            .filter(|session| session.owner.as_ref() == owner)
            .filter(|session| now - session.created > EVICTION_AGE)
            .min_by_key(|session| (size(session), session.last_used.get(), session.id))?;
        (size(session) <= partitions_max).then_some(session.id)
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.sessions.len() <= self.sessions_max,
            "session cache exceeds its limit"
        );
        for (id, session) in &self.sessions {
            assert_eq!(*id, session.id, "session is stored under the wrong ID");
            assert_eq!(
                Self::shard_of(*id, self.shards),
                self.shard,
                "session ID maps to another shard"
            );
            assert!(
                session.epoch.get() > 0,
                "a session's next epoch is positive"
            );
        }
    }
}

/// Returns the next session epoch, wrapping from `i32::MAX` to 1.
pub(crate) fn next_epoch(epoch: i32) -> i32 {
    if epoch == i32::MAX { 1 } else { epoch + 1 }
}

#[cfg(test)]
mod tests;
