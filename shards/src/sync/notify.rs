//! Task notification within one shard.
//!
//! Invariant: a wakeup is never lost. If a waiter woken by `notify_one` is dropped before it is
//! polled, the notification passes to the next waiter.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use slab::Slab;

/// A signal that lets tasks on one shard wait for each other.
///
/// If no task is waiting, `notify_one` stores a permit that the next waiter takes immediately;
/// multiple permits coalesce into one. `notify_all` wakes only the current waiters and stores no
/// permit.
#[derive(Default)]
pub struct Notify {
    state: RefCell<WaitList>,
}

#[derive(Default)]
struct WaitList {
    /// Whether a `notify_one` has found no waiter.
    permit: bool,
    /// The state of each [`Notified`] future. The slab keeps its allocation while there are no
    /// waiters.
    waiters: Slab<Waiter>,
    /// The waiters that have not been woken, oldest first.
    queue: VecDeque<usize>,
}

#[derive(Default)]
struct Waiter {
    woken: Woken,
    waker: Option<Waker>,
}

/// Whether a waiter has been notified, and by which method.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Woken {
    #[default]
    No,
    ByOne,
    ByAll,
}

impl Notify {
    /// Creates a `Notify` without a permit.
    pub fn new() -> Notify {
        Notify::default()
    }

    /// Waits for the next notification. The waiter is registered by this call, not by the first
    /// poll. So a caller that checks its condition after this call, and then awaits the future,
    /// misses no notification.
    pub fn notified(&self) -> Notified<'_> {
        let mut state = self.state.borrow_mut();
        let mut waiter = Waiter::default();
        let has_permit = std::mem::take(&mut state.permit);
        if has_permit {
            waiter.woken = Woken::ByOne;
        }
        let id = state.waiters.insert(waiter);
        if !has_permit {
            state.queue.push_back(id);
        }
        Notified { notify: self, id }
    }

    /// Wakes the oldest waiter, or stores a permit if there is none.
    pub fn notify_one(&self) {
        let waker = {
            let mut state = self.state.borrow_mut();
            match state.queue.pop_front() {
                Some(id) => state.wake(id, Woken::ByOne),
                None => {
                    state.permit = true;
                    None
                }
            }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Wakes all current waiters.
    pub fn notify_all(&self) {
        // Take one waiter at a time, so that nothing is borrowed while a waker runs.
        for _ in 0..self.waiters() {
            let waker = {
                let mut state = self.state.borrow_mut();
                let Some(id) = state.queue.pop_front() else {
                    break;
                };
                state.wake(id, Woken::ByAll)
            };
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Returns the number of current waiters.
    pub fn waiters(&self) -> usize {
        self.state.borrow().queue.len()
    }
}

impl WaitList {
    /// Marks a waiter as notified, and returns its waker for the caller to wake.
    fn wake(&mut self, id: usize, how: Woken) -> Option<Waker> {
        let waiter = &mut self.waiters[id];
        waiter.woken = how;
        waiter.waker.take()
    }
}

impl fmt::Debug for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notify")
            .field("waiters", &self.waiters())
            .finish_non_exhaustive()
    }
}

/// The future returned by [`Notify::notified`].
#[must_use = "a wait does nothing unless awaited"]
pub struct Notified<'a> {
    notify: &'a Notify,
    /// The waiter's slab index, until the future completes.
    id: usize,
}

/// The id of a future that has completed.
const DONE: usize = usize::MAX;

impl Future for Notified<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.notify.state.borrow_mut();
        let waiter = &mut state.waiters[self.id];
        if waiter.woken != Woken::No {
            state.waiters.remove(self.id);
            drop(state);
            self.id = DONE;
            return Poll::Ready(());
        }

        // Store the waker, and drop the previous waker only after releasing the borrow.
        let old = match &waiter.waker {
            Some(held) if held.will_wake(cx.waker()) => None,
            _ => waiter.waker.replace(cx.waker().clone()),
        };
        drop(state);
        drop(old);
        Poll::Pending
    }
}

impl Drop for Notified<'_> {
    fn drop(&mut self) {
        if self.id == DONE {
            return;
        }
        let waiter = {
            let mut state = self.notify.state.borrow_mut();
            state.queue.retain(|id| *id != self.id);
            state.waiters.remove(self.id)
        };

        // Pass on a notification that this waiter has not consumed.
        if waiter.woken == Woken::ByOne {
            self.notify.notify_one();
        }
    }
}
