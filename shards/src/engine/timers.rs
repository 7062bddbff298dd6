//! A shard's timer queue. The event loop sleeps until the earliest deadline.
//!
//! Each pending timer has a slab entry with its waker, and a heap entry with its deadline. Most
//! timers are timeouts that are cancelled before they fire, so cancelling only frees the slab
//! entry. The stale heap entry is removed when it reaches the top, or when stale entries outnumber
//! live timers.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use slab::Slab;

use super::host;

/// The longest single sleep. A deadline may be further away than the kernel's timeout can
/// represent.
const SLEEP_MAX: Duration = Duration::from_secs(3_600);

/// A time longer than any iteration of an event loop is expected to take.
const FAR_NANOS: u64 = 100_000_000;

/// A handle to a pending timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Timer {
    /// The key of the timer's slab entry.
    index: usize,
    /// A unique number, which tells this timer from a later one that reuses the slab entry.
    number: u64,
}

/// The timers of a shard, one per waiting future.
pub(super) struct Timers {
    state: RefCell<Deadlines>,
    /// The time at which the event loop last fired the timers.
    fired_nanos: Cell<u64>,
}

impl Default for Timers {
    fn default() -> Timers {
        Timers {
            state: RefCell::default(),
            fired_nanos: Cell::new(host::now_nanos()),
        }
    }
}

/// The pending timers and their order.
#[derive(Default)]
struct Deadlines {
    /// The timers that have neither fired nor been cancelled.
    set: Slab<Entry>,
    /// A min-heap by deadline and then creation order. May contain cancelled timers.
    order: BinaryHeap<Reverse<Deadline>>,
    next_number: u64,
}

/// A heap entry. The order of the fields defines the order of the heap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Deadline {
    at_nanos: u64,
    number: u64,
    index: usize,
}

impl Deadline {
    fn timer(self) -> Timer {
        Timer {
            index: self.index,
            number: self.number,
        }
    }
}

struct Entry {
    number: u64,
    waker: Waker,
}

/// The heap is swept once stale entries exceed live timers by more than this.
const CANCELLED_SLACK: usize = 64;

impl Deadlines {
    fn is_set(&self, timer: Timer) -> bool {
        let entry = self.set.get(timer.index);
        entry.is_some_and(|entry| entry.number == timer.number)
    }

    /// Returns the earliest deadline of a live timer, after popping the stale entries above it.
    fn first(&mut self) -> Option<Deadline> {
        while let Some(&Reverse(deadline)) = self.order.peek() {
            if self.is_set(deadline.timer()) {
                return Some(deadline);
            }
            self.order.pop();
        }
        None
    }

    /// Removes all stale heap entries if there are too many of them.
    fn sweep(&mut self) {
        if self.order.len() > 2 * self.set.len() + CANCELLED_SLACK {
            let mut order = std::mem::take(&mut self.order);
            order.retain(|Reverse(deadline)| self.is_set(deadline.timer()));
            self.order = order;
        }
    }
}

impl Timers {
    /// Returns a future that completes at `at_nanos`.
    pub(super) fn sleep_until(self: &Rc<Self>, at_nanos: u64) -> Sleep {
        Sleep {
            timers: Rc::clone(self),
            at_nanos,
            timer: None,
        }
    }

    fn set(&self, at_nanos: u64, waker: &Waker) -> Timer {
        let mut state = self.state.borrow_mut();
        let number = state.next_number;
        state.next_number += 1;
        let waker = waker.clone();
        let index = state.set.insert(Entry { number, waker });
        state.order.push(Reverse(Deadline {
            at_nanos,
            number,
            index,
        }));
        Timer { index, number }
    }

    /// Updates the timer's waker. Returns false if the timer has already fired.
    fn renew(&self, timer: Timer, waker: &Waker) -> bool {
        let mut state = self.state.borrow_mut();
        if !state.is_set(timer) {
            return false;
        }

        let current = &mut state.set[timer.index].waker;
        if !current.will_wake(waker) {
            let old = std::mem::replace(current, waker.clone());

            // Release the borrow first, because dropping a waker can run arbitrary code.
            drop(state);
            drop(old);
        }
        true
    }

    /// Cancels the timer, unless it has already fired.
    fn forget(&self, timer: Timer) {
        let mut state = self.state.borrow_mut();
        if state.is_set(timer) {
            let entry = state.set.remove(timer.index);
            state.sweep();

            // Release the borrow before the entry's waker is dropped.
            drop(state);
            drop(entry);
        }
    }

    /// Returns the earliest deadline.
    fn next_nanos(&self) -> Option<u64> {
        self.state
            .borrow_mut()
            .first()
            .map(|deadline| deadline.at_nanos)
    }

    /// Returns how long the shard may sleep, or `None` if no timer is set.
    pub(super) fn time_to_next(&self) -> Option<Duration> {
        let left_nanos = self.next_nanos()?.saturating_sub(host::now_nanos());
        Some(Duration::from_nanos(left_nanos).min(SLEEP_MAX))
    }

    /// Fires all timers that are due.
    pub(super) fn fire(&self, now_nanos: u64) {
        self.fired_nanos.set(now_nanos);
        loop {
            let mut state = self.state.borrow_mut();
            let Some(deadline) = state.first() else {
                return;
            };
            if deadline.at_nanos > now_nanos {
                return;
            }

            state.order.pop();
            let entry = state.set.remove(deadline.index);
            drop(state);
            entry.waker.wake();
        }
    }
}

/// The future returned by [`Timers::sleep_until`].
pub(crate) struct Sleep {
    timers: Rc<Timers>,
    at_nanos: u64,
    /// `None` until the first poll that returns `Pending`.
    timer: Option<Timer>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        let timers = &this.timers;

        // A timer that is no longer set has fired. The clock check below then completes the sleep.
        if let Some(timer) = this.timer {
            if timers.renew(timer, cx.waker()) {
                return Poll::Pending;
            }
            this.timer = None;
        }

        // Skip reading the clock if the deadline is far in the future.
        let ahead = this.at_nanos.saturating_sub(timers.fired_nanos.get());
        if ahead < FAR_NANOS && host::now_nanos() >= this.at_nanos {
            return Poll::Ready(());
        }

        this.timer = Some(timers.set(this.at_nanos, cx.waker()));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.take() {
            self.timers.forget(timer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_timers_are_swept_and_others_fire_in_order() {
        let timers = Timers::default();
        let waker = Waker::noop();
        let kept = timers.set(50, waker);
        for at in 0..10_000 {
            let timer = timers.set(1_000_000 + at, waker);
            timers.forget(timer);
            assert!(!timers.renew(timer, waker), "the timer was cancelled");
        }
        assert!(timers.state.borrow().order.len() <= CANCELLED_SLACK + 3);
        let first = timers.set(10, waker);
        assert_eq!(timers.next_nanos(), Some(10));
        timers.fire(49);
        assert!(!timers.renew(first, waker) && timers.renew(kept, waker));
        timers.fire(50);
        assert_eq!(timers.next_nanos(), None);
        // Cancelling a stale handle must not affect the slot's next timer.
        let next = timers.set(60, waker);
        timers.forget(kept);
        assert!(timers.renew(next, waker));
    }
}
