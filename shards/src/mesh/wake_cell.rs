//! The sleep and wake protocol between one task and other threads.
//!
//! There is one **sleeper** (a task that stays on one thread) and any number of **notifiers** (on
//! any thread). A notifier publishes its work (a message in a ring, a bit in a set) and then calls
//! [`WakeCell::notify`], which costs one fence and one load while the sleeper is awake. A sleeper
//! that finds no work calls [`WakeCell::prepare_sleep`], **checks for work again**, and only then
//! returns `Poll::Pending`.
//!
//! No wakeup is lost. The notifier has a `SeqCst` fence between publishing and loading the state,
//! and the sleeper has one between storing the state and its second check. If the notifier's fence
//! comes first, the second check finds the work. Otherwise the notifier sees that the sleeper is
//! asleep, or that another notifier is already waking it.
//!
//! The waker stays in the cell and is woken by reference. So an unchanged waker is not cloned on
//! each sleep, and it is dropped on the sleeper's own thread.

use std::task::Waker;

use super::sync::{AtomicUsize, Ordering, UnsafeCell, fence, relax};

/// The sleeper is running or already scheduled. It has exclusive access to the waker slot.
const AWAKE: usize = 0;
/// The sleeper is waiting to be woken. No thread writes to the waker slot.
const ASLEEP: usize = 1;
/// One notifier is waking the sleeper and is reading the waker slot.
const WAKING: usize = 2;

/// A lock-free cell through which any thread can wake one sleeping task.
pub(crate) struct WakeCell {
    state: AtomicUsize,
    waker: UnsafeCell<Option<Waker>>,
}

// SAFETY: `state` controls all access to `waker`, and `Waker` is `Send + Sync`.
unsafe impl Sync for WakeCell {}

impl WakeCell {
    pub(crate) fn new() -> WakeCell {
        WakeCell {
            state: AtomicUsize::new(AWAKE),
            waker: UnsafeCell::new(None),
        }
    }

    /// Wakes the sleeper if it is asleep. Returns true if this call woke it.
    pub(crate) fn notify(&self) -> bool {
        fence(Ordering::SeqCst);
        self.notify_after_fence()
    }

    /// Like [`notify`](Self::notify), for a caller that has issued a `SeqCst` fence since
    /// publishing its work.
    pub(crate) fn notify_after_fence(&self) -> bool {
        // Load before the compare-exchange, so that the cache line stays shared while the sleeper
        // is awake.
        if self.state.load(Ordering::Relaxed) != ASLEEP {
            return false;
        }

        // Of several notifiers, only the one that changes the state wakes the sleeper.
        let claimed =
            self.state
                .compare_exchange(ASLEEP, WAKING, Ordering::Acquire, Ordering::Relaxed);
        if claimed.is_err() {
            return false;
        }

        self.waker.with(|waker| {
            // SAFETY: no thread writes to the slot in state `WAKING`. The compare-exchange above
            // acquired the writer's `Release` store of `ASLEEP`.
            let waker = unsafe { &*waker };
            if let Some(waker) = waker {
                waker.wake_by_ref();
            }
        });
        self.state.store(AWAKE, Ordering::Release);
        true
    }

    /// Registers `waker` to be woken by any later notification. The caller must then check for work
    /// again before sleeping.
    ///
    /// # Safety
    /// Only the single sleeper may call this, from one thread at a time.
    pub(crate) unsafe fn prepare_sleep(&self, waker: &Waker) {
        // SAFETY: the caller guarantees that it is the only sleeper.
        unsafe { self.cancel_sleep() };
        if self.state.load(Ordering::Acquire) != AWAKE {
            // A notifier is still in `WAKING`, and its wakeup may be the reason that this task is
            // running. The notifier is one instruction from finishing, unless it was preempted
            // there.
            relax();
            if self.state.load(Ordering::Acquire) != AWAKE {
                // Do not block the shard's other tasks. Retry after they have run.
                waker.wake_by_ref();
                return;
            }
        }

        // SAFETY: in state `AWAKE`, the sleeper (our caller) has exclusive access to the slot.
        self.waker
            .with_mut(|slot| store(unsafe { &mut *slot }, waker));
        // A plain store is enough, because only the sleeper leaves the `AWAKE` state.
        self.state.store(ASLEEP, Ordering::Release);
        fence(Ordering::SeqCst);
    }

    /// Marks the sleeper as awake. It must then check for work.
    ///
    /// # Safety
    /// Only the single sleeper may call this, from one thread at a time.
    pub(crate) unsafe fn cancel_sleep(&self) {
        if self.state.load(Ordering::Relaxed) == ASLEEP {
            // A concurrent notifier may cause one spurious wakeup.
            let _ =
                self.state
                    .compare_exchange(ASLEEP, AWAKE, Ordering::Acquire, Ordering::Relaxed);
        }
    }

    /// Marks the sleeper as awake and returns the stored waker, so that it is dropped on the
    /// sleeper's thread. Waits for a concurrent notifier to finish its wakeup.
    ///
    /// # Safety
    /// Only the single sleeper may call this, from one thread at a time.
    pub(crate) unsafe fn take_waker(&self) -> Option<Waker> {
        loop {
            // SAFETY: the caller guarantees that it is the only sleeper.
            unsafe { self.cancel_sleep() };
            if self.state.load(Ordering::Acquire) == AWAKE {
                break;
            }
            relax();
        }
        // SAFETY: in state `AWAKE`, the sleeper (our caller) has exclusive access to the slot.
        self.waker.with_mut(|slot| unsafe { (*slot).take() })
    }
}

/// Puts a clone of `waker` into `slot`, unless the slot already holds an equivalent waker.
fn store(slot: &mut Option<Waker>, waker: &Waker) {
    if !slot.as_ref().is_some_and(|stored| stored.will_wake(waker)) {
        *slot = Some(waker.clone());
    }
}
