//! Queues of one *shard* (server thread) that serve their owners in turn. An *owner* is a user, or
//! the address of a client that has not authenticated.
//!
//! A request first waits behind the other requests of its own owner, and only then joins the
//! *shared queue* of all owners. However many connections an owner has, only a few of its requests
//! can therefore be ahead of another owner's.
//!
//! ```text
//!   eve:   e4 e3 e2 --.
//!                      >-- shared queue: a1 e1 --> permits
//!   alice:          --'
//! ```
//!
//! The queues reject nothing. A connection waits with at most one request, so the limits on
//! connections bound their length, and those limits close the largest holder's connections first.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_shards::spawn_blocking;
use tailwater_shards::sync::{Permit, Semaphore};

use crate::constants::{AUTH_JOBS_MAX, AUTH_JOBS_PER_OWNER_MAX};

/// The semaphore of each owner that holds a permit or waits for one.
type Owners = Rc<RefCell<BTreeMap<Arc<str>, Rc<Semaphore>>>>;

/// A semaphore that serves the owners of its waiters in turn.
#[derive(Debug)]
pub(crate) struct FairSemaphore {
    shared: Semaphore,
    /// The number of an owner's requests that may hold a permit or be in the shared queue.
    per_owner: u64,
    owners: Owners,
}

/// A request's reference to its owner's semaphore. Dropping the last reference removes the
/// semaphore.
#[derive(Debug)]
struct OwnerEntry {
    owners: Owners,
    name: Arc<str>,
    semaphore: Rc<Semaphore>,
}

impl Drop for OwnerEntry {
    fn drop(&mut self) {
        // The two references are this entry's and the map's.
        if Rc::strong_count(&self.semaphore) == 2 {
            self.owners.borrow_mut().remove(&self.name);
        }
    }
}

/// A permit of a [`FairSemaphore`], released on drop.
#[derive(Debug)]
pub(crate) struct FairPermit {
    _shared: Permit,
    _of_owner: Permit,
    _entry: OwnerEntry,
}

impl FairSemaphore {
    /// Creates a semaphore with `permits` permits, of which one owner may hold `per_owner`.
    pub(crate) fn new(permits: u64, per_owner: u64) -> Self {
        Self {
            shared: Semaphore::new(permits),
            per_owner,
            owners: Rc::default(),
        }
    }

    /// Waits for a permit for a request of `owner`.
    pub(crate) async fn acquire(&self, owner: &Arc<str>) -> FairPermit {
        let entry = self.entry(owner);
        let of_owner = entry.semaphore.acquire(1).await;
        let shared = self.shared.acquire(1).await;
        FairPermit {
            _shared: shared,
            _of_owner: of_owner,
            _entry: entry,
        }
    }

    /// Returns a reference to the owner's semaphore, creating the semaphore if necessary.
    fn entry(&self, name: &Arc<str>) -> OwnerEntry {
        let mut owners = self.owners.borrow_mut();
        let semaphore = owners.entry(Arc::clone(name));
        let semaphore = semaphore.or_insert_with(|| Rc::new(Semaphore::new(self.per_owner)));
        OwnerEntry {
            owners: Rc::clone(&self.owners),
            name: Arc::clone(name),
            semaphore: Rc::clone(semaphore),
        }
    }
}

/// The queue in front of the worker threads for the cryptography of TLS handshakes, or for password
/// and token verifications. The threads themselves run their jobs in the order of arrival.
#[derive(Debug)]
pub(crate) struct AuthQueue(FairSemaphore);

impl AuthQueue {
    pub(crate) fn new() -> Self {
        Self(FairSemaphore::new(AUTH_JOBS_MAX, AUTH_JOBS_PER_OWNER_MAX))
    }

    /// Waits for the turn of `owner`, and then runs `work` on a worker thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        owner: &Arc<str>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let _permit = self.0.acquire(owner).await;
        spawn_blocking(work).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tailwater_shards::sim::Simulation;

    use super::*;

    #[test]
    fn backlog_of_one_address_does_not_delay_authentication_at_another() {
        Simulation::new(1).run(async {
            let queue = AuthQueue::new();
            let started = Arc::new(AtomicU64::new(0));

            // Each job returns how many jobs have started before it.
            let mut owners = vec![Arc::<str>::from("10.0.0.1"); 1000];
            owners.push("10.0.0.2".into());
            let jobs = owners.iter().map(|owner| {
                let started = Arc::clone(&started);
                queue.run(owner, move || started.fetch_add(1, Ordering::Relaxed))
            });
            let positions = join_all(jobs).await;

            assert!(positions[1000] <= AUTH_JOBS_MAX, "{}", positions[1000]);
            assert!(queue.0.owners.borrow().is_empty());
        });
    }

    #[test]
    fn cancelled_waits_leave_nothing_behind() {
        let semaphore = FairSemaphore::new(1, 1);
        let held = semaphore.acquire(&"alice".into()).now_or_never().unwrap();
        for owner in ["alice", "bob"] {
            assert!(semaphore.acquire(&owner.into()).now_or_never().is_none());
        }

        drop(held);
        assert!(semaphore.owners.borrow().is_empty());
        assert_eq!(semaphore.shared.available(), 1);
    }
}
