//! Cross-shard readiness flags: which partitions have new data, and how many bytes in total.
//!
//! A delayed fetch creates a [`ReadySet`] with one slot per partition and gives each partition's
//! owning shard a [`ReadyMarker`], with which it marks its slot when data arrives. Marks coalesce:
//! any number of them before the next [`ReadySet::take`] become one bit and one byte total. The
//! waiter is woken only when the total reaches its threshold.
//!
//! No mark is lost. A marker sets its bit before adding its bytes, and `take` reads the total
//! before clearing the bits. So `reset_total` subtracts only bytes whose bits `take` has visited,
//! and the others stay in the total.
//!
//! A set uses `slots / 8` bytes plus a few words, however often it is marked.
//!
//! The mesh's queues do not suit this purpose. A request that completes when data arrives would
//! hold a slot for as long as the fetch waits, and a message for each new high watermark would fill
//! the queues, even for fetches that have completed.
//!
//! A set lasts as long as its fetch session, and an incremental fetch visits only the marked slots.
//! A partition must therefore mark its slot whenever a fetch would get another result, even if no
//! fetch is waiting.

use std::cell::Cell;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::sync::{Arc, AtomicBool, AtomicU64, Ordering, fence};
use super::wake_cell::WakeCell;

/// The state that a set shares with its markers.
struct Shared {
    /// Bytes marked and not yet subtracted by `reset_total`.
    total: AtomicU64,
    /// The waiter is woken when `total` reaches this.
    needed: AtomicU64,
    /// Whether to wake the waiter even if `total` is below the threshold.
    urgent: AtomicBool,
    /// Whether the set has been dropped, so that marking it has no effect.
    dead: AtomicBool,
    waiter: WakeCell,
    /// A bit set with one bit per slot.
    words: Box<[AtomicU64]>,
}

/// The waiter's side of a set of readiness flags. Stays on the shard that created it.
pub struct ReadySet {
    shared: Arc<Shared>,
    slots: usize,
    /// The part of `total` that the last `take` accounted for.
    taken: Cell<u64>,
    waiting: Cell<bool>,
    /// Makes the type `!Send`, so that the waiter's stored waker is dropped on its own thread.
    _shard: PhantomData<*const ()>,
}

/// A handle that marks one slot from any shard. May safely outlive the set.
#[derive(Clone)]
pub struct ReadyMarker {
    shared: Arc<Shared>,
    slot: usize,
}

impl ReadySet {
    /// Creates a set of `slots` unmarked slots, with a wakeup threshold of one byte.
    pub fn new(slots: usize) -> ReadySet {
        let words = (0..slots.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        let shared = Arc::new(Shared {
            total: AtomicU64::new(0),
            needed: AtomicU64::new(1),
            urgent: AtomicBool::new(false),
            dead: AtomicBool::new(false),
            waiter: WakeCell::new(),
            words,
        });
        ReadySet {
            shared,
            slots,
            taken: Cell::new(0),
            waiting: Cell::new(false),
            _shard: PhantomData,
        }
    }

    /// Returns the marker for `slot`. Panics if there is no such slot.
    pub fn marker(&self, slot: usize) -> ReadyMarker {
        assert!(slot < self.slots, "slot {slot} of {}", self.slots);
        ReadyMarker {
            shared: Arc::clone(&self.shared),
            slot,
        }
    }

    /// Clears the marks and visits each marked slot in ascending order. A slot that is marked
    /// concurrently is visited by this call or the next.
    pub fn take(&self, mut visit: impl FnMut(usize)) {
        // Swap instead of storing, so that this also acquires the slot's bit, which `mark_urgent`
        // sets before the urgent flag.
        self.shared.urgent.swap(false, Ordering::AcqRel);
        self.taken.set(self.shared.total.load(Ordering::Acquire));

        // Clear each nonzero word, and visit the bits that were set in it.
        for (index, word) in self.shared.words.iter().enumerate() {
            if word.load(Ordering::Relaxed) == 0 {
                continue;
            }
            let mut bits = word.swap(0, Ordering::AcqRel);
            while bits != 0 {
                visit(index * 64 + bits.trailing_zeros() as usize);

                // Clear the lowest set bit.
                bits &= bits - 1;
            }
        }
    }

    /// Subtracts the bytes of the marks taken so far from the total. Bytes of later marks remain.
    pub fn reset_total(&self) {
        self.shared
            .total
            .fetch_sub(self.taken.take(), Ordering::AcqRel);
    }

    /// Returns the bytes marked and not yet subtracted.
    pub fn total(&self) -> u64 {
        self.shared.total.load(Ordering::Acquire)
    }

    /// Sets the byte total at which [`wait`](Self::wait) completes. With zero it completes
    /// immediately.
    pub fn set_needed(&self, bytes: u64) {
        // `prepare_sleep` issues a fence between this store and the load of the total.
        self.shared.needed.store(bytes, Ordering::Relaxed);
    }

    /// Waits until the total reaches the threshold or an urgent mark arrives. Consumes nothing: it
    /// keeps completing immediately until [`take`](Self::take) and
    /// [`reset_total`](Self::reset_total) are called. Panics on concurrent waits.
    pub fn wait(&self) -> impl Future<Output = ()> {
        assert!(!self.waiting.replace(true), "a ready set has one waiter");
        Wait { set: self }
    }

    fn is_ready(&self) -> bool {
        let shared = &self.shared;
        shared.urgent.load(Ordering::Acquire)
            || shared.total.load(Ordering::Acquire) >= shared.needed.load(Ordering::Relaxed)
    }
}

impl Drop for ReadySet {
    fn drop(&mut self) {
        self.shared.dead.store(true, Ordering::Relaxed);
        // SAFETY: the set is `!Send` and is the cell's only sleeper.
        drop(unsafe { self.shared.waiter.take_waker() });
    }
}

/// The future of [`ReadySet::wait`].
struct Wait<'a> {
    set: &'a ReadySet,
}

impl Future for Wait<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let waiter = &self.set.shared.waiter;
        // SAFETY: the set is `!Send` and is the cell's only sleeper.
        unsafe { waiter.cancel_sleep() };
        if self.set.is_ready() {
            return Poll::Ready(());
        }
        // SAFETY: the set is `!Send` and is the cell's only sleeper.
        unsafe { waiter.prepare_sleep(cx.waker()) };

        // Check again, because a mark may have arrived before the waker was registered.
        if self.set.is_ready() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.set.waiting.set(false);
        // SAFETY: the set is `!Send` and is the cell's only sleeper.
        unsafe { self.set.shared.waiter.cancel_sleep() };
    }
}

impl ReadyMarker {
    /// Marks the slot, adds `bytes`, and wakes a sleeping waiter if the threshold is reached.
    /// Returns true if this call woke it. Call this after publishing the data that the waiter will
    /// read.
    pub fn mark(&self, bytes: u64) -> bool {
        self.set_bit();
        let previous_total = self.shared.total.fetch_add(bytes, Ordering::AcqRel);
        let total = previous_total.wrapping_add(bytes);

        // This fence pairs with the one in `prepare_sleep`; see wake_cell.rs.
        fence(Ordering::SeqCst);
        if total < self.shared.needed.load(Ordering::Relaxed) {
            return false;
        }
        self.shared.waiter.notify_after_fence()
    }

    /// Marks the slot and wakes the waiter regardless of the byte threshold. Used when the slot's
    /// partition has an error or is removed.
    pub fn mark_urgent(&self) -> bool {
        self.set_bit();
        // Swap, as in `take`, so that whichever runs second synchronizes with the first.
        self.shared.urgent.swap(true, Ordering::AcqRel);
        self.shared.waiter.notify()
    }

    /// Returns whether the set has been dropped, in which case the marker can be discarded.
    pub fn is_dead(&self) -> bool {
        self.shared.dead.load(Ordering::Relaxed)
    }

    fn set_bit(&self) {
        // Always use a read-modify-write, even if the bit is already set, because it publishes
        // earlier writes.
        self.shared.words[self.slot / 64].fetch_or(1 << (self.slot % 64), Ordering::AcqRel);
    }
}
