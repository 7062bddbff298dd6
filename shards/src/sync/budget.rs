//! Memory that many want: who waits for some, and for how much.

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use super::{Notify, Permit, Semaphore};

/// Bytes in pools, each with a line of its own. Clones are the same.
///
/// Whoever waits tells those who can do something about it: see [`Budget::is_waited_for`].
#[derive(Clone)]
pub struct Budget {
    inner: Rc<Inner>,
}

struct Inner {
    pools: Box<[Semaphore]>,
    waited_for: Notify,
}

impl Budget {
    /// One with these pools, whose permits are bytes. They are named by their places here.
    pub fn new(pools: impl IntoIterator<Item = Semaphore>) -> Self {
        Self {
            inner: Rc::new(Inner {
                pools: pools.into_iter().collect(),
                waited_for: Notify::default(),
            }),
        }
    }

    /// So many bytes of that pool, unless they would have to be waited for.
    #[inline]
    pub fn try_take(&self, pool: usize, bytes: u64) -> Option<Permit> {
        self.inner.pools[pool].try_acquire(bytes)
    }

    /// Waits for so many bytes of that pool, or all it has if that is less. Takes part in the line from its
    /// first poll until it is dropped.
    pub async fn take(&self, pool: usize, bytes: u64) -> Permit {
        let mut waiting = pin!(self.inner.pools[pool].acquire(bytes));
        let first = std::future::poll_fn(|cx| Poll::Ready(waiting.as_mut().poll(cx)));
        if let Poll::Ready(permit) = first.await {
            return permit;
        }
        // It stands in the line now: whoever watches finds it there.
        self.inner.waited_for.notify_all();
        waiting.await
    }

    /// How many wait for that pool.
    pub fn waiters(&self, pool: usize) -> usize {
        self.inner.pools[pool].waiters()
    }

    /// What they want together, in bytes.
    pub fn wanted(&self, pool: usize) -> u64 {
        self.inner.pools[pool].wanted()
    }

    /// All bytes of that pool.
    pub fn total(&self, pool: usize) -> u64 {
        self.inner.pools[pool].total()
    }

    /// Those that nobody holds.
    pub fn free(&self, pool: usize) -> u64 {
        self.inner.pools[pool].available()
    }

    /// Ends once somebody waits, for any pool.
    pub async fn is_waited_for(&self) {
        loop {
            let rung = self.inner.waited_for.notified();
            if self.inner.pools.iter().any(|pool| pool.waiters() > 0) {
                return;
            }
            rung.await;
        }
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.inner.pools).finish()
    }
}
