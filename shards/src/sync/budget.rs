//! A memory budget for the tasks of one shard, whose waiters can be observed.
//!
//! A task takes bytes from a *pool* (a semaphore), and returns them by dropping its permit. Unlike
//! a plain semaphore, the budget also wakes watchers when a task has to wait, so that they can free
//! memory.

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use super::{Notify, Permit, Semaphore};

/// A set of byte pools, each with its own wait queue. Clones share the pools.
///
/// A task that can free memory can watch for waiters with [`Budget::is_waited_for`].
#[derive(Clone)]
pub struct Budget {
    inner: Rc<Inner>,
}

struct Inner {
    pools: Box<[Semaphore]>,
    waited_for: Notify,
}

impl Budget {
    /// Creates a budget from semaphores whose permits are bytes. Pools are identified by their
    /// index.
    pub fn new(pools: impl IntoIterator<Item = Semaphore>) -> Self {
        Self {
            inner: Rc::new(Inner {
                pools: pools.into_iter().collect(),
                waited_for: Notify::default(),
            }),
        }
    }

    /// Takes `bytes` from `pool`, or returns `None` if that would have to wait.
    #[inline]
    pub fn try_take(&self, pool: usize, bytes: u64) -> Option<Permit> {
        self.inner.pools[pool].try_acquire(bytes)
    }

    /// Waits for `bytes` from `pool`, or for the whole pool if it is smaller. The future is queued
    /// from its first poll until it completes or is dropped.
    pub async fn take(&self, pool: usize, bytes: u64) -> Permit {
        let mut waiting = pin!(self.inner.pools[pool].acquire(bytes));

        // Poll once, which either takes the permit or joins the queue.
        let first = std::future::poll_fn(|cx| Poll::Ready(waiting.as_mut().poll(cx)));
        if let Poll::Ready(permit) = first.await {
            return permit;
        }

        // Notify only after queueing, so that watchers see this waiter.
        self.inner.waited_for.notify_all();
        waiting.await
    }

    /// Returns the number of tasks waiting for `pool`.
    pub fn waiters(&self, pool: usize) -> usize {
        self.inner.pools[pool].waiters()
    }

    /// Returns the total bytes requested by the waiters of `pool`.
    pub fn wanted(&self, pool: usize) -> u64 {
        self.inner.pools[pool].wanted()
    }

    /// Returns the capacity of `pool`, in bytes.
    pub fn total(&self, pool: usize) -> u64 {
        self.inner.pools[pool].total()
    }

    /// Returns the free bytes of `pool`.
    pub fn free(&self, pool: usize) -> u64 {
        self.inner.pools[pool].available()
    }

    /// Waits until any pool has a waiter.
    pub async fn is_waited_for(&self) {
        loop {
            let notified = self.inner.waited_for.notified();
            if self.inner.pools.iter().any(|pool| pool.waiters() > 0) {
                return;
            }
            notified.await;
        }
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.inner.pools).finish()
    }
}
