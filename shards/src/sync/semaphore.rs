//! A counting semaphore that grants permits in FIFO order or smallest request first.
//!
//! A request that cannot be served at once joins a queue. Whoever releases permits *grants* them to
//! the next waiters and wakes those, so a woken task never has to compete for its permits.
//!
//! Invariant: free permits + held permits + permits granted but not yet taken = the total.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A semaphore that limits concurrent use of a resource within one shard. Clones share the permits.
///
/// With [`Semaphore::new`] it is FIFO: a large request at the head blocks smaller ones behind it,
/// so none starves. With [`Semaphore::smallest_first`], small requests go first.
#[derive(Clone)]
pub struct Semaphore {
    inner: Rc<Inner>,
}

/// In smallest-first mode, the oldest waiter gets priority once the permits granted to newer
/// waiters reach this multiple of its own request.
const PASSED_TIMES_MAX: u64 = 8;

struct Inner {
    smallest_first: bool,
    total: Cell<u64>,
    free: Cell<u64>,
    /// The waiting requests, oldest first.
    waiters: RefCell<VecDeque<Rc<Waiter>>>,
}

/// A request that waits for permits.
struct Waiter {
    wanted: u64,
    /// The permits granted to newer requests while this request was the oldest.
    passed: Cell<u64>,
    granted: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Semaphore {
    /// Creates a FIFO semaphore with `permits` permits.
    pub fn new(permits: u64) -> Semaphore {
        Semaphore::with(permits, false)
    }

    /// Creates a semaphore with `permits` permits that serves the smallest request first, and is
    /// FIFO within each power-of-two size class. The oldest waiter goes next once eight times its
    /// size has been granted to newer waiters. So no request starves, and large requests get at
    /// least a ninth of the throughput.
    pub fn smallest_first(permits: u64) -> Semaphore {
        Semaphore::with(permits, true)
    }

    fn with(permits: u64, smallest_first: bool) -> Semaphore {
        Semaphore {
            inner: Rc::new(Inner {
                smallest_first,
                total: Cell::new(permits),
                free: Cell::new(permits),
                waiters: RefCell::default(),
            }),
        }
    }

    /// Waits for `wanted` permits at once. A request larger than the total is reduced to the total,
    /// so it cannot block forever.
    pub fn acquire(&self, wanted: u64) -> Acquire {
        Acquire {
            inner: Rc::clone(&self.inner),
            wanted: wanted.min(self.inner.total.get()),
            waiter: None,
        }
    }

    /// Takes `wanted` permits if they are free and no request is waiting.
    pub fn try_acquire(&self, wanted: u64) -> Option<Permit> {
        let free = self.inner.free.get();
        if !self.inner.waiters.borrow().is_empty() || free < wanted {
            return None;
        }
        self.inner.free.set(free - wanted);
        Some(Permit {
            inner: Rc::clone(&self.inner),
            count: wanted,
        })
    }

    /// Returns the total number of permits.
    pub fn total(&self) -> u64 {
        self.inner.total.get()
    }

    /// Returns the number of free permits.
    pub fn available(&self) -> u64 {
        self.inner.free.get()
    }

    /// Returns the number of waiting requests.
    pub fn waiters(&self) -> usize {
        self.inner.waiters.borrow().len()
    }

    /// Returns the total permits wanted by the waiting requests.
    pub fn wanted(&self) -> u64 {
        let waiters = self.inner.waiters.borrow();
        waiters.iter().map(|waiter| waiter.wanted).sum()
    }
}

impl Inner {
    fn release(&self, count: u64) {
        self.free.set(self.free.get() + count);
        assert!(
            self.free.get() <= self.total.get(),
            "a permit was released twice"
        );
        self.grant();
    }

    /// Grants free permits to waiters in priority order.
    fn grant(&self) {
        while let Some(waiter) = self.grant_next() {
            // Nothing is borrowed while the waker runs.
            if let Some(waker) = waiter.waker.take() {
                waker.wake();
            }
        }
    }

    /// Grants permits to the next waiter and removes it from the queue. Returns `None` if there is
    /// no waiter, or if its request does not fit.
    fn grant_next(&self) -> Option<Rc<Waiter>> {
        let mut waiters = self.waiters.borrow_mut();
        let index = self.next(&waiters)?;
        let next = &waiters[index];
        if next.wanted > self.free.get() {
            return None;
        }

        self.free.set(self.free.get() - next.wanted);
        next.granted.set(true);

        // Record that the oldest waiter has been overtaken, so that it eventually gets priority.
        if index > 0 {
            let oldest = &waiters[0];
            oldest.passed.set(oldest.passed.get() + next.wanted);
        }
        waiters.remove(index)
    }

    /// Returns the index of the waiter to serve next.
    fn next(&self, waiters: &VecDeque<Rc<Waiter>>) -> Option<usize> {
        let oldest = waiters.front()?;
        let was_passed = oldest.passed.get() >= oldest.wanted.saturating_mul(PASSED_TIMES_MAX);
        if !self.smallest_first || was_passed {
            return Some(0);
        }

        // Choose the smallest size class. On ties `min_by_key` returns the first waiter, which is
        // the oldest.
        let class = |(_, waiter): &(usize, &Rc<Waiter>)| waiter.wanted.checked_ilog2();
        let smallest = waiters.iter().enumerate().min_by_key(class);
        smallest.map(|(index, _)| index)
    }
}

impl fmt::Debug for Semaphore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Semaphore")
            .field("total", &self.inner.total.get())
            .field("free", &self.inner.free.get())
            .field("waiters", &self.waiters())
            .finish()
    }
}

/// The future returned by [`Semaphore::acquire`]. It joins the queue on its first poll, and leaves
/// it when dropped.
#[must_use = "a wait does nothing unless awaited"]
pub struct Acquire {
    inner: Rc<Inner>,
    wanted: u64,
    waiter: Option<Rc<Waiter>>,
}

impl Acquire {
    /// Joins the queue. The returned waiter may have been granted its permits already.
    fn enqueue(&self) -> Rc<Waiter> {
        let waiter = Rc::new(Waiter {
            wanted: self.wanted,
            passed: Cell::new(0),
            granted: Cell::new(false),
            waker: RefCell::default(),
        });
        self.inner
            .waiters
            .borrow_mut()
            .push_back(Rc::clone(&waiter));

        // In smallest-first mode, the new request may overtake the waiting requests.
        self.inner.grant();
        waiter
    }
}

impl Future for Acquire {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Permit> {
        // On the first poll, take the permits at once if possible, and join the queue otherwise.
        if self.waiter.is_none() {
            let free = self.inner.free.get();
            if free >= self.wanted && self.inner.waiters.borrow().is_empty() {
                self.inner.free.set(free - self.wanted);
            } else {
                self.waiter = Some(self.enqueue());
            }
        }

        if let Some(waiter) = &self.waiter
            && !waiter.granted.get()
        {
            waiter.waker.replace(Some(cx.waker().clone()));
            return Poll::Pending;
        }

        // The permits now belong to the `Permit`, so dropping this future must not release them.
        self.waiter = None;
        Poll::Ready(Permit {
            inner: Rc::clone(&self.inner),
            count: self.wanted,
        })
    }
}

impl Drop for Acquire {
    fn drop(&mut self) {
        let Some(waiter) = self.waiter.take() else {
            return;
        };
        if waiter.granted.get() {
            self.inner.release(waiter.wanted);
        } else {
            let mut waiters = self.inner.waiters.borrow_mut();
            waiters.retain(|other| !Rc::ptr_eq(other, &waiter));
            drop(waiters);
            // The requests behind this one may fit now.
            self.inner.grant();
        }
    }
}

/// Held permits, which are released on drop.
#[must_use = "the permits are released when this is dropped"]
pub struct Permit {
    inner: Rc<Inner>,
    count: u64,
}

impl Permit {
    /// Returns the number of permits held.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Releases all but `keep` permits.
    pub fn shrink_to(&mut self, keep: u64) {
        let released = self.count.saturating_sub(keep);
        self.count -= released;
        self.inner.release(released);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.inner.release(self.count);
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit")
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}
