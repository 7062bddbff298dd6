//! Who is woken when. The loop sleeps until the first of them.
//!
//! Nearly all timers are forgotten before they fire: those of timeouts. So to forget one only frees its
//! entry; what is left of it in the order goes when its time comes, or when there is more of that than
//! of timers.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::Waker;

use slab::Slab;

/// A timer that is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Timer {
    index: usize,
    number: u64,
}

/// The timers of a shard; as many as there are futures that wait for one.
#[derive(Default)]
pub(super) struct Timers {
    state: RefCell<Deadlines>,
}

#[derive(Default)]
struct Deadlines {
    set: Slab<Entry>,
    /// By time, then by who came first. Those that were forgotten are still in it.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    next_number: u64,
}

struct Entry {
    number: u64,
    waker: Waker,
}

/// What is left of forgotten timers in the order, at most, beside as much as there are timers.
const FORGOTTEN_MAX: usize = 64;

impl Deadlines {
    fn is_set(&self, timer: Timer) -> bool {
        let entry = self.set.get(timer.index);
        entry.is_some_and(|entry| entry.number == timer.number)
    }

    fn first(&mut self) -> Option<(u64, Timer)> {
        while let Some(Reverse((at, number, index))) = self.order.peek().copied() {
            let timer = Timer { index, number };
            if self.is_set(timer) {
                return Some((at, timer));
            }
            self.order.pop();
        }
        None
    }

    fn sweep(&mut self) {
        if self.order.len() > 2 * self.set.len() + FORGOTTEN_MAX {
            let mut order = std::mem::take(&mut self.order);
            order.retain(|Reverse((_, number, index))| {
                let (number, index) = (*number, *index);
                self.is_set(Timer { index, number })
            });
            self.order = order;
        }
    }
}

impl Timers {
    pub(super) fn set(&self, at_nanos: u64, waker: &Waker) -> Timer {
        let mut state = self.state.borrow_mut();
        let number = state.next_number;
        state.next_number += 1;
        let waker = waker.clone();
        let index = state.set.insert(Entry { number, waker });
        state.order.push(Reverse((at_nanos, number, index)));
        Timer { index, number }
    }

    /// The timer now wakes that one; false if it has fired.
    pub(super) fn renew(&self, timer: Timer, waker: &Waker) -> bool {
        let mut state = self.state.borrow_mut();
        if !state.is_set(timer) {
            return false;
        }
        let held = &mut state.set[timer.index].waker;
        if !held.will_wake(waker) {
            let old = std::mem::replace(held, waker.clone());
            drop(state);
            drop(old);
        }
        true
    }

    pub(super) fn forget(&self, timer: Timer) {
        let mut state = self.state.borrow_mut();
        if state.is_set(timer) {
            let entry = state.set.remove(timer.index);
            state.sweep();
            drop(state);
            drop(entry);
        }
    }

    /// When the first one fires.
    pub(super) fn next_nanos(&self) -> Option<u64> {
        self.state.borrow_mut().first().map(|(at, _)| at)
    }

    /// Wakes all whose time has come.
    pub(super) fn fire(&self, now_nanos: u64) {
        loop {
            let mut state = self.state.borrow_mut();
            let Some((_, timer)) = state.first().filter(|(at, _)| *at <= now_nanos) else {
                return;
            };
            state.order.pop();
            let entry = state.set.remove(timer.index);
            drop(state);
            entry.waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_that_are_forgotten_leave_little_behind_and_others_fire_in_their_order() {
        let timers = Timers::default();
        let waker = Waker::noop();
        let kept = timers.set(50, waker);
        for at in 0..10_000 {
            let timer = timers.set(1_000_000 + at, waker);
            timers.forget(timer);
            assert!(!timers.renew(timer, waker), "it was forgotten");
        }
        assert!(timers.state.borrow().order.len() <= FORGOTTEN_MAX + 3);
        let first = timers.set(10, waker);
        assert_eq!(timers.next_nanos(), Some(10));
        timers.fire(49);
        assert!(!timers.renew(first, waker) && timers.renew(kept, waker));
        timers.fire(50);
        assert_eq!(timers.next_nanos(), None);
        // The entry's next owner is not taken for it.
        let next = timers.set(60, waker);
        timers.forget(kept);
        assert!(timers.renew(next, waker));
    }
}
