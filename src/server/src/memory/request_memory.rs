//! The memory budget for requests on one *shard* (server thread). A connection reserves memory here
//! while it reads a *frame* (the length-prefixed bytes of one request), and holds that memory until
//! the response is ready.
//!
//! Users have four [`Pool`]s: for small frames, large frames, working memory (large requests in
//! decoded form), and *parked* requests (long polls, which may wait for a minute). To *charge*
//! memory is to reserve it. Code that keeps a request's bytes keeps the [`Charge`], which releases
//! the memory on drop.
//!
//! A frame is charged in full and atomically. A frame that does not fit waits unread and holds
//! nothing of its pool, so frames cannot deadlock. Large frames are served smallest first, without
//! starvation, so that many huge frames delay only each other.
//!
//! A small frame is charged when it is complete, and a larger frame after at most
//! [`SMALL_FRAME_BYTES_MAX`] bytes. A client that declares a large frame and sends little therefore
//! costs at most that much. A client that stalls halfway through a large frame blocks only other
//! large frames, and is evicted once there are waiters.
//!
//! Users share the pool for parked requests by the rule of [`tailwater_fair_share`], because a
//! client decides how long its requests stay there. In the other pools, the slow client evictor
//! closes connections of the largest holder when it delays another user.
//!
//! A client that has not authenticated takes nothing from those pools. Its large frames, such as a
//! long bearer token, wait for a small fifth pool. Its small frames are not counted, so that an
//! ordinary login never waits for memory. A connection holds at most two of them, one running and
//! one read ahead, and the number of unauthenticated connections is limited.
//!
//! Charging a frame in steps would let well-behaved producers each hold a part and wait for more.
//! Admitting one large frame beyond the budget could double the memory use.

use std::cell::RefCell;
use std::rc::Rc;

use tailwater_broker::Owner;
use tailwater_broker::response_memory::{MemoryWaiters, WaitingPrincipals};
use tailwater_fair_share::{FairBudget, Priority, Usage};
use tailwater_shards::sync::{Budget, Permit, Semaphore};
use tailwater_shards::{Counter, count};

use crate::constants::{
    PARKED_DIVISOR, PEER_CONNECTIONS_MAX, SMALL_FRAME_BYTES_MAX, SMALL_FRAMES_DIVISOR,
    UNAUTHENTICATED_FRAMES_BYTES, WORKING_BYTES_LIMIT, WORKING_BYTES_PER_PARTITION,
};
use crate::memory::connection_usage::{ConnectionUsage, ParkedBytes, to_units};

/// A pool of request memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Frames of at most [`SMALL_FRAME_BYTES_MAX`].
    Small,
    /// Frames above the small-frame limit. Small frames also use this pool while it has spare
    /// capacity.
    Large,
    /// Long-polling requests. This pool never has waiters.
    Parked,
    /// Working memory of large requests: their decoded form and the lists that their handlers work
    /// on.
    Working,
    /// Frames above the small-frame limit from clients that have not authenticated.
    Unauthenticated,
}

/// The number of pools.
pub(crate) const POOLS: usize = 5;

impl Pool {
    /// Returns the pool that a frame of this size waits for.
    fn of(bytes: usize) -> Pool {
        if bytes <= SMALL_FRAME_BYTES_MAX {
            Pool::Small
        } else {
            Pool::Large
        }
    }
}

/// One shard's request memory. Clones share the budget.
#[derive(Clone)]
pub(crate) struct RequestMemory {
    budget: Budget,
    /// The source of the empty permits for frames that are not counted.
    uncounted: Semaphore,
    parked_bytes: ParkedBytes,
    /// The principals, or the addresses of unauthenticated clients, that wait for each pool.
    waiting: Rc<[WaitingPrincipals; POOLS]>,
}

/// Returns the size of the pool for large frames, given the total request memory. No frame can be
/// larger.
pub(crate) fn large_frames_bytes(bytes: u64) -> u64 {
    bytes - bytes / SMALL_FRAMES_DIVISOR - bytes / PARKED_DIVISOR
}

impl RequestMemory {
    /// Creates `bytes` of memory for frames, and no working memory.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn new(bytes: u64) -> Self {
        Self::with_working(bytes, 0)
    }

    /// Creates `bytes` of memory for frames and `working_bytes` of working memory.
    pub(crate) fn with_working(bytes: u64, working_bytes: u64) -> Self {
        let large = large_frames_bytes(bytes);
        let parked = bytes / PARKED_DIVISOR;

        // The order is that of the variants of `Pool`.
        let pools = [
            Semaphore::new(bytes - large - parked),
            Semaphore::smallest_first(large),
            Semaphore::new(parked),
            Semaphore::smallest_first(working_bytes),
            Semaphore::smallest_first(UNAUTHENTICATED_FRAMES_BYTES),
        ];
        Self::of_pools(pools)
    }

    /// Creates the memory for requests from other nodes: `bytes` for large frames and parked
    /// requests, and `working_bytes` of working memory.
    ///
    /// Small frames, such as Raft heartbeats, never wait. A connection holds at most two of them,
    /// one running and one read ahead, and their pool has room for two on every connection. A frame
    /// that exceeds its pool takes the whole pool.
    pub(crate) fn for_peers(bytes: u64, working_bytes: u64) -> Self {
        let pools = [
            Semaphore::new((PEER_CONNECTIONS_MAX * 2 * SMALL_FRAME_BYTES_MAX) as u64),
            Semaphore::smallest_first(bytes / 2),
            Semaphore::new(bytes / 2),
            Semaphore::smallest_first(working_bytes),
            Semaphore::smallest_first(UNAUTHENTICATED_FRAMES_BYTES),
        ];
        Self::of_pools(pools)
    }

    fn of_pools(pools: [Semaphore; POOLS]) -> Self {
        let budget = Budget::new(pools);
        let parked_bytes_max = to_units(budget.total(Pool::Parked as usize));
        Self {
            budget,
            uncounted: Semaphore::new(0),
            parked_bytes: Rc::new(RefCell::new(FairBudget::new(parked_bytes_max))),
            waiting: Rc::default(),
        }
    }

    /// Charges the requests of a connection that has authenticated to `owner`.
    pub(crate) fn assign(&self, usage: &ConnectionUsage, owner: Owner) {
        usage.set_owner(owner, &self.parked_bytes);
    }

    /// Reserves memory for a whole frame, or returns `None` if that would require waiting.
    pub(crate) fn try_charge(&self, bytes: usize, usage: &Rc<ConnectionUsage>) -> Option<Charge> {
        if usage.is_unauthenticated() {
            return self.try_charge_unauthenticated(bytes, usage);
        }

        // A small frame falls back to the pool for large frames.
        [Pool::of(bytes), Pool::Large].into_iter().find_map(|pool| {
            let permit = self.budget.try_take(pool as usize, bytes as u64)?;
            Some(Charge::new(pool, permit, usage))
        })
    }

    /// Like [`Self::try_charge`], for a client that has not authenticated.
    #[cold]
    fn try_charge_unauthenticated(
        &self,
        bytes: usize,
        usage: &Rc<ConnectionUsage>,
    ) -> Option<Charge> {
        let pool = Pool::Unauthenticated;
        let permit = if bytes <= SMALL_FRAME_BYTES_MAX {
            self.uncounted.try_acquire(0)?
        } else {
            self.budget.try_take(pool as usize, bytes as u64)?
        };
        Some(Charge::new(pool, permit, usage))
    }

    /// Reserves memory for a whole frame, waiting without a timeout. The caller must not hold
    /// memory that another frame may wait for.
    pub(crate) async fn charge(&self, bytes: usize, usage: &Rc<ConnectionUsage>) -> Charge {
        if let Some(charge) = self.try_charge(bytes, usage) {
            return charge;
        }

        let pool = if usage.is_unauthenticated() {
            Pool::Unauthenticated
        } else {
            Pool::of(bytes)
        };
        self.wait_for(pool, bytes as u64, usage).await
    }

    /// Queues for `bytes` of a pool that does not have them now.
    async fn wait_for(&self, pool: Pool, bytes: u64, usage: &Rc<ConnectionUsage>) -> Charge {
        count(Counter::BackpressureRequestMemory);
        let waiting = self.waiting_principals(pool);
        let _entry = usage.holder().map(|holder| waiting.enter(holder));
        let permit = self.budget.take(pool as usize, bytes).await;
        Charge::new(pool, permit, usage)
    }

    /// Returns the working memory limit for one request, in bytes, in a cluster with `partitions`
    /// partitions. The limit also bounds the request's CPU time, so it is capped however large the
    /// pool is.
    pub(crate) fn working_bytes_max(&self, partitions: usize) -> usize {
        let pool = usize::try_from(self.budget.total(Pool::Working as usize)).unwrap_or(usize::MAX);
        let base = pool.clamp(*WORKING_BYTES_LIMIT.start(), *WORKING_BYTES_LIMIT.end());
        base + partitions * WORKING_BYTES_PER_PARTITION
    }

    /// Waits for `bytes` of working memory. A request that needs more than the pool has takes all
    /// of it.
    pub(crate) async fn charge_working(&self, bytes: usize, usage: &Rc<ConnectionUsage>) -> Charge {
        let pool = Pool::Working as usize;
        let bytes = self.budget.total(pool).min(bytes as u64);
        match self.budget.try_take(pool, bytes) {
            Some(permit) => Charge::new(Pool::Working, permit, usage),
            None => self.wait_for(Pool::Working, bytes, usage).await,
        }
    }

    /// Returns whether a connection may read `bytes` beyond the end of its current frame. That is
    /// allowed only while half of the pool for large frames is free and nothing is waiting for that
    /// pool.
    pub(crate) fn can_read_ahead(&self, bytes: usize) -> bool {
        let large = Pool::Large as usize;
        let free_min = (self.budget.total(large) / 2).max(bytes as u64);
        self.budget.free(large) >= free_min && self.budget.waiters(large) == 0
    }

    /// Reserves memory for read-ahead bytes. Succeeds right after [`Self::can_read_ahead`] returned
    /// `true`. Never waits, because holders of such memory could otherwise deadlock.
    ///
    /// Returns `None` for a client that has not authenticated, whose read-ahead is not counted.
    pub(crate) fn try_charge_ahead(
        &self,
        bytes: usize,
        usage: &Rc<ConnectionUsage>,
    ) -> Option<Charge> {
        if usage.is_unauthenticated() {
            return None;
        }

        let permit = self.budget.try_take(Pool::Large as usize, bytes as u64)?;
        Some(Charge::new(Pool::Large, permit, usage))
    }

    /// Moves a memory reservation to the long-poll pool, so that a request of unknown duration does
    /// not block other requests. Returns `false` if that pool, or the user's share of it, is full.
    pub(crate) fn park(&self, charge: &mut Charge) -> bool {
        let bytes = match charge.pool {
            // Keep a quarter of the working memory: a waiting fetch holds only its partition list,
            // and most of the estimate was for the per-partition results.
            Pool::Working => charge.bytes() / 4,
            _ => charge.bytes(),
        };

        let pool = Pool::Parked as usize;
        if let Some(owner) = charge.usage.owner()
            && owner.priority == Priority::Normal
        {
            let usage = Usage {
                total: to_units(self.budget.total(pool) - self.budget.free(pool)),
                ..self.parked_bytes.borrow().usage(&owner.principal)
            };
            if usage.check(to_units(bytes), owner.priority).is_err() {
                return false;
            }
        }

        let Some(permit) = self.budget.try_take(pool, bytes) else {
            return false;
        };
        *charge = Charge::new(Pool::Parked, permit, &charge.usage);
        true
    }

    /// Completes once any pool has a waiter.
    pub(crate) async fn is_waited_for(&self) {
        self.budget.is_waited_for().await;
    }

    /// Returns the number of waiters for `pool` and the total bytes that they need.
    pub(crate) fn waiters(&self, pool: Pool) -> MemoryWaiters {
        let pool = pool as usize;
        MemoryWaiters {
            requests: self.budget.waiters(pool),
            bytes: self.budget.wanted(pool),
        }
    }

    /// Returns the principals that wait for `pool`.
    pub(crate) fn waiting_principals(&self, pool: Pool) -> &WaitingPrincipals {
        &self.waiting[pool as usize]
    }

    /// Returns the free bytes in the pools of users.
    pub(crate) fn available(&self) -> u64 {
        let pools = [Pool::Small, Pool::Large, Pool::Parked, Pool::Working];
        pools
            .iter()
            .map(|pool| self.budget.free(*pool as usize))
            .sum()
    }
}

/// A reservation of request memory, released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    pool: Pool,
    permit: Permit,
    usage: Rc<ConnectionUsage>,
}

impl Charge {
    fn new(pool: Pool, permit: Permit, usage: &Rc<ConnectionUsage>) -> Self {
        usage.add(pool, permit.count());
        Self {
            pool,
            permit,
            usage: Rc::clone(usage),
        }
    }

    /// Returns the reserved bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.permit.count()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.usage.release(self.pool, self.permit.count());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::time::Duration;

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{sleep, spawn};

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn small_frames_are_not_blocked_by_large_ones_and_can_borrow_their_pool() {
        Simulation::new(1).run(async {
            let memory = RequestMemory::new(8 * MIB as u64);
            let usage = Rc::<ConnectionUsage>::default();
            let large = memory.charge(7 * MIB, &usage).await;
            let served: Rc<RefCell<Vec<&str>>> = Rc::default();
            for (name, bytes) in [("large", 6 * MIB), ("small", SMALL_FRAME_BYTES_MAX)] {
                let memory = memory.clone();
                let served = Rc::clone(&served);
                spawn("frame", async move {
                    let held = memory.charge(bytes, &Rc::default()).await;
                    served.borrow_mut().push(name);
                    drop(held);
                })
                .detach();
            }
            memory.is_waited_for().await;
            sleep(Duration::from_millis(1)).await;
            assert_eq!(*served.borrow(), ["small"]);
            assert_eq!(
                memory.waiters(Pool::Large),
                MemoryWaiters {
                    requests: 1,
                    bytes: 6 * MIB as u64
                }
            );
            drop(large);
            sleep(Duration::from_millis(1)).await;
            assert_eq!(*served.borrow(), ["small", "large"]);
            assert_eq!(memory.waiters(Pool::Large), MemoryWaiters::default());

            // Small frames can fill every pool except the one for long polls.
            let mut held = Vec::new();
            let parked = 8 * MIB / PARKED_DIVISOR as usize;
            for _ in 0..(8 * MIB - parked) / SMALL_FRAME_BYTES_MAX {
                let next = memory.charge(SMALL_FRAME_BYTES_MAX, &usage);
                held.push(tailwater_shards::timeout(Duration::from_secs(1), next).await);
            }
            assert!(held.iter().all(Result::is_ok));
            assert_eq!(memory.available(), parked as u64);
            // Moving one request to the long-poll pool frees its memory for the next request.
            let mut parks = held.pop().unwrap().unwrap();
            assert!(memory.park(&mut parks));
            assert_eq!(usage.held(Pool::Parked), SMALL_FRAME_BYTES_MAX as u64);
            let next = memory.try_charge(SMALL_FRAME_BYTES_MAX, &usage);
            assert!(next.is_some());
            drop((held, parks, next));
            assert_eq!(memory.available(), 8 * MIB as u64);
            assert_eq!(usage.held(Pool::Small) + usage.held(Pool::Large), 0);
        });
    }

    #[test]
    fn parked_requests_of_greedy_users_leave_room_for_others() {
        Simulation::new(4).run(async {
            let memory = RequestMemory::new(8 * MIB as u64);
            let fill = |principal: &str, priority| {
                let usage = Rc::<ConnectionUsage>::default();
                let principal = principal.into();
                memory.assign(
                    &usage,
                    Owner {
                        principal,
                        priority,
                    },
                );
                let park = || {
                    let mut charge = memory.try_charge(512, &usage)?;
                    memory.park(&mut charge).then_some(charge)
                };
                std::iter::from_fn(park).collect::<Vec<Charge>>()
            };

            let parked = ["a", "b", "c", "d", "newcomer"].map(|user| fill(user, Priority::Normal));
            assert!(parked.iter().all(|charges| !charges.is_empty()));
            assert!(fill("a", Priority::Normal).is_empty());
            assert!(fill("admin", Priority::Reserved).len() >= 64);

            drop(parked);
            assert_eq!(memory.parked_bytes.borrow().total(), 0);
        });
    }

    #[test]
    fn many_huge_frames_do_not_block_ordinary_large_frame() {
        Simulation::new(3).run(async {
            let memory = RequestMemory::new(8 * MIB as u64);
            let served = Rc::new(Cell::new(0));
            // Each huge frame stalls for the minimum stall timeout.
            for _ in 0..2_000 {
                let memory = memory.clone();
                let served = Rc::clone(&served);
                spawn("giant", async move {
                    let held = memory.charge(7 * MIB, &Rc::default()).await;
                    sleep(Duration::from_millis(100)).await;
                    served.set(served.get() + 1);
                    drop(held);
                })
                .detach();
            }
            sleep(Duration::from_millis(950)).await;
            // An ordinary large frame waits only for the huge frame in progress.
            for _ in 0..20 {
                let began = tailwater_shards::now();
                drop(memory.charge(MIB, &Rc::default()).await);
                let waited = tailwater_shards::now() - began;
                assert!(waited <= Duration::from_millis(100), "{waited:?}");
            }
            sleep(Duration::from_secs(250)).await;
            assert_eq!(served.get(), 2_000);
        });
    }

    #[test]
    fn large_frames_never_hold_a_part_and_wait_for_more() {
        Simulation::new(2).run(async {
            let memory = RequestMemory::new(8 * MIB as u64);
            let done = Rc::new(Cell::new(0));
            // Each frame needs most of the pool, so partial reservations would deadlock.
            for _ in 0..50 {
                let memory = memory.clone();
                let done = Rc::clone(&done);
                spawn("frame", async move {
                    let held = memory.charge(5 * MIB, &Rc::default()).await;
                    sleep(Duration::from_millis(10)).await;
                    drop(held);
                    done.set(done.get() + 1);
                })
                .detach();
            }
            sleep(Duration::from_millis(600)).await;
            assert_eq!(done.get(), 50);
        });
    }
}
