//! Implicit fetch sessions, for clients that send only full fetches, as librdkafka does.
//!
//! Without a session, a fetch that waits reads all its partitions, registers their watches, and
//! reads them again. The next fetch usually lists the same partitions. The broker therefore keeps
//! the slots of a connection's fetch as a session that the client does not know of. The next fetch
//! then goes to the owning shards only for the partitions that have signalled or whose request
//! differs. For the others, it repeats the offsets of the last response.
//!
//! An implicit session is only a cache. It is stored and evicted like any session, and a fetch that
//! cannot use it reads all its partitions.

use super::cache::{Session, SessionGuard, SessionKind};
use super::partitions::{FetchPartitions, ReplacedPartitions};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::fetch::FetchPartition;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tailwater_shards::{Instant, now, random_u64};

/// The least time between a connection's attempts to create a session. Each attempt scans all
/// sessions of the shard, which must not happen for every fetch if the cache is full or the client
/// keeps changing its partitions.
const CREATION_INTERVAL: Duration = Duration::from_secs(1);

/// A connection's handle to the state of its last fetch without a fetch session. It must be used on
/// one shard only. Dropping the handle frees the state.
#[derive(Default)]
pub struct ImplicitSession {
    cached: RefCell<Option<CachedSession>>,
    last_creation: Cell<Option<Instant>>,
}

/// An entry of the session cache, which is removed on drop unless it has been evicted.
struct CachedSession {
    broker: Weak<BrokerShard>,
    session: Weak<Session>,
}

impl Drop for CachedSession {
    fn drop(&mut self) {
        // The watches stay on their partitions until they are swept, like those of any full fetch.
        if let Some(broker) = self.broker.upgrade()
            && let Some(session) = self.session.upgrade()
        {
            let mut sessions = broker.fetches.sessions.borrow_mut();
            sessions.remove_implicit(&session);
        }
    }
}

impl ImplicitSession {
    /// Acquires the session, and moves `requested` into it. Returns `None` and leaves `requested`
    /// as it is if there is no session that the request can use.
    pub(super) fn resume(
        &self,
        broker: &BrokerShard,
        requested: &mut Parts<FetchPartition>,
    ) -> Option<(SessionGuard, ReplacedPartitions)> {
        let session = self.cached.borrow().as_ref()?.session.upgrade()?;
        let session = session.acquire(now())?;

        let size_before = session.partitions.borrow().size();
        let Some(replaced) = session.partitions.borrow_mut().replace(requested) else {
            session.finish();
            return None;
        };

        // A session that has grown beyond the cache's memory limit ends with this fetch.
        let has_grown = session.partitions.borrow().size() > size_before;
        if has_grown && !broker.fetches.sessions.borrow().has_capacity_for(0) {
            self.cached.take();
        }
        Some((session, replaced))
    }

    /// Replaces the session with the `partitions` of a completed fetch, and charges it to `owner`.
    /// Does nothing within [`CREATION_INTERVAL`] of the last attempt.
    pub(super) fn create(
        &self,
        broker: &Rc<BrokerShard>,
        partitions: FetchPartitions,
        owner: Option<&Arc<str>>,
    ) {
        let now = now();
        let last_creation = self.last_creation.get();
        if last_creation.is_some_and(|last| now - last < CREATION_INTERVAL) {
            return;
        }
        self.last_creation.set(Some(now));
        self.cached.take();

        let mut sessions = broker.fetches.sessions.borrow_mut();
        let created = sessions.create(partitions, owner, SessionKind::Implicit, now, random_u64);
        if let Ok(session) = created {
            self.cached.replace(Some(CachedSession {
                broker: Rc::downgrade(broker),
                session: Rc::downgrade(&session),
            }));
        }
    }
}
