//! A bell: tasks wait for it, others of the same shard ring it.
//!
//! Invariant: a wake is never lost. A notified waiter that is dropped before it is polled
//! passes a `notify_one` on to the next.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use slab::Slab;

/// Lets tasks of one shard wait for a word from others of it.
///
/// `notify_one` with nobody waiting leaves one permit, which the next waiter takes at once;
/// further ones coalesce with it. `notify_all` wakes those who wait now and leaves nothing.
#[derive(Default)]
pub struct Notify {
    state: RefCell<WaitList>,
}

#[derive(Default)]
struct WaitList {
    permit: bool,
    /// Kept for its memory when nobody waits.
    waiters: Slab<Waiter>,
    /// Those who have not been woken, by how long they have waited.
    line: VecDeque<usize>,
}

#[derive(Default)]
struct Waiter {
    woken: Woken,
    waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Woken {
    #[default]
    No,
    ByOne,
    ByAll,
}

impl Notify {
    /// A bell that has not rung.
    pub fn new() -> Notify {
        Notify::default()
    }

    /// Waits for the next notification. One that comes after this call, and before the first
    /// poll, counts: look at the condition between the two.
    pub fn notified(&self) -> Notified<'_> {
        let mut state = self.state.borrow_mut();
        let mut waiter = Waiter::default();
        let has_permit = std::mem::take(&mut state.permit);
        if has_permit {
            waiter.woken = Woken::ByOne;
        }
        let id = state.waiters.insert(waiter);
        if !has_permit {
            state.line.push_back(id);
        }
        Notified { notify: self, id }
    }

    /// Wakes the one who has waited longest, or leaves a permit.
    pub fn notify_one(&self) {
        let waker = {
            let mut state = self.state.borrow_mut();
            match state.line.pop_front() {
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

    /// Wakes all who wait now.
    pub fn notify_all(&self) {
        let mut left = self.waiters();
        while left > 0 {
            let waker = {
                let mut state = self.state.borrow_mut();
                let Some(id) = state.line.pop_front() else {
                    break;
                };
                state.wake(id, Woken::ByAll)
            };
            if let Some(waker) = waker {
                waker.wake();
            }
            left -= 1;
        }
    }

    /// How many wait now.
    pub fn waiters(&self) -> usize {
        self.state.borrow().line.len()
    }
}

impl WaitList {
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

/// The wait of one task, from [`Notify::notified`].
#[must_use = "a wait does nothing unless awaited"]
pub struct Notified<'a> {
    notify: &'a Notify,
    /// Its waiter's, until it is done.
    id: usize,
}

/// Of one that is done.
const NOBODY: usize = usize::MAX;

impl Future for Notified<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.notify.state.borrow_mut();
        let waiter = &mut state.waiters[self.id];
        if waiter.woken != Woken::No {
            state.waiters.remove(self.id);
            drop(state);
            self.id = NOBODY;
            return Poll::Ready(());
        }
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
        if self.id == NOBODY {
            return;
        }
        let waiter = {
            let mut state = self.notify.state.borrow_mut();
            state.line.retain(|id| *id != self.id);
            state.waiters.remove(self.id)
        };
        if waiter.woken == Woken::ByOne {
            self.notify.notify_one();
        }
    }
}
