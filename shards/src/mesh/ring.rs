//! A bounded single-producer, single-consumer ring from one shard to another.
//!
//! Invariants:
//! - One thread pushes and one pops. The two halves are neither `Clone` nor `Sync`.
//! - `head <= tail <= head + capacity`, counted in items since creation (both wrap).
//! - Slots in `head..tail` hold an item and belong to the consumer. The others are empty and belong
//!   to the producer. Each half hands over a slot by storing its own counter with `Release`.
//!
//! If the ring is full, `push` returns the item. That never happens between shards, because flow
//! control (credits.rs) reserves a slot for every message before it is sent.

use std::cell::Cell;
use std::mem::MaybeUninit;

use super::cache_line::CacheLine;
use super::sync::{Arc, AtomicUsize, Ordering, UnsafeCell};

/// The flag in `Ring::tail` that means the producer has closed the ring.
const CLOSED: usize = 1;

struct Ring<T> {
    /// The number of items pushed, shifted left by one bit, with the `CLOSED` flag in the lowest
    /// bit. One load thus reads both. Written by the producer.
    tail: CacheLine<AtomicUsize>,
    /// Number of items popped. Written by the consumer.
    head: CacheLine<AtomicUsize>,
    /// The slots. Their number is a power of two.
    slots: Box<[UnsafeCell<MaybeUninit<T>>]>,
}

// SAFETY: each item is moved in by one thread and out by another, so `T: Send` is enough. `head`
// and `tail` give each slot to exactly one thread at a time.
unsafe impl<T: Send> Sync for Ring<T> {}

/// The pushing half of a ring.
pub(super) struct Producer<T> {
    ring: Arc<Ring<T>>,
    /// Number of items pushed: a local copy of the count in `Ring::tail`.
    tail: Cell<usize>,
    /// The last observed `Ring::head`. The actual value can only be higher.
    head_seen: Cell<usize>,
    closed: Cell<bool>,
}

/// The popping half of a ring.
pub(super) struct Consumer<T> {
    ring: Arc<Ring<T>>,
    /// Number of items popped: a local copy of `Ring::head`.
    head: Cell<usize>,
    /// The last observed count in `Ring::tail`. The actual value can only be higher.
    tail_seen: Cell<usize>,
    closed_seen: Cell<bool>,
}

/// Creates a ring for `capacity` items, rounded up to a power of two.
///
/// Memory is touched only when used, so an idle ring costs only address space.
pub(super) fn ring<T>(capacity: usize) -> (Producer<T>, Consumer<T>) {
    assert!(capacity > 0, "ring capacity must be at least 1");
    let slots = (0..capacity.next_power_of_two())
        .map(|_| UnsafeCell::new(MaybeUninit::uninit()))
        .collect();
    let ring = Arc::new(Ring {
        tail: CacheLine(AtomicUsize::new(0)),
        head: CacheLine(AtomicUsize::new(0)),
        slots,
    });
    let producer = Producer {
        ring: Arc::clone(&ring),
        tail: Cell::new(0),
        head_seen: Cell::new(0),
        closed: Cell::new(false),
    };
    let consumer = Consumer {
        ring,
        head: Cell::new(0),
        tail_seen: Cell::new(0),
        closed_seen: Cell::new(false),
    };
    (producer, consumer)
}

/// The largest count that fits beside the flag in `Ring::tail`. Counts wrap at this value.
const COUNT_MASK: usize = usize::MAX >> 1;

impl<T> Ring<T> {
    fn slot(&self, count: usize) -> &UnsafeCell<MaybeUninit<T>> {
        &self.slots[count & (self.slots.len() - 1)]
    }
}

impl<T> Producer<T> {
    /// Pushes `item`, or returns it if the ring is full or closed. Does not wake the consumer.
    pub(super) fn push(&self, item: T) -> Result<(), T> {
        let tail = self.tail.get();
        if self.closed.get() || self.is_full(tail) {
            return Err(item);
        }
        // SAFETY: `tail` is outside of `head..tail`, so the slot is ours and empty.
        self.ring
            .slot(tail)
            .with_mut(|slot| unsafe { slot.write(MaybeUninit::new(item)) });

        let tail = tail.wrapping_add(1) & COUNT_MASK;
        self.tail.set(tail);
        self.ring.tail.store(tail << 1, Ordering::Release);
        Ok(())
    }

    /// Returns whether the ring is full. Reloads the consumer's counter only if the last value seen
    /// leaves no free slot.
    fn is_full(&self, tail: usize) -> bool {
        let is_full_at =
            |head: usize| tail.wrapping_sub(head) & COUNT_MASK == self.ring.slots.len();
        if !is_full_at(self.head_seen.get()) {
            return false;
        }
        // `Acquire`: the consumer's reads of the freed slots happen before we overwrite them.
        self.head_seen.set(self.ring.head.load(Ordering::Acquire));
        is_full_at(self.head_seen.get())
    }

    /// Closes the ring after the items already pushed. Does not wake the consumer.
    pub(super) fn close(&self) {
        if !self.closed.replace(true) {
            self.ring
                .tail
                .store((self.tail.get() << 1) | CLOSED, Ordering::Release);
        }
    }
}

impl<T> Drop for Producer<T> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<T> Consumer<T> {
    /// Pops the oldest item, or returns `None` if the ring is empty.
    pub(super) fn pop(&self) -> Option<T> {
        if self.is_empty() {
            return None;
        }
        let head = self.head.get();
        // SAFETY: `head` is within `head..tail`, so the slot is ours and holds an item. The item is
        // moved out only once, because `head` advances before the next access.
        let item = self.ring.slot(head).with(|slot| unsafe { slot.read() });

        let head = head.wrapping_add(1) & COUNT_MASK;
        self.head.set(head);
        self.ring.head.store(head, Ordering::Release);
        // SAFETY: the slot was within `head..tail`, so it held an item.
        Some(unsafe { item.assume_init() })
    }

    /// Returns whether the ring is empty. Reloads the producer's counter only after all previously
    /// seen items have been popped.
    pub(super) fn is_empty(&self) -> bool {
        if self.head.get() == self.tail_seen.get() {
            // `Acquire`: makes the producer's writes to the slots visible.
            let tail = self.ring.tail.load(Ordering::Acquire);
            self.tail_seen.set(tail >> 1);
            self.closed_seen.set(tail & CLOSED != 0);
        }
        self.head.get() == self.tail_seen.get()
    }

    /// Returns whether the ring is closed and empty.
    pub(super) fn is_finished(&self) -> bool {
        self.is_empty() && self.closed_seen.get()
    }
}

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        // `Acquire` is not strictly needed: both halves are gone, and dropping the last `Arc` has
        // synchronized.
        let tail = self.tail.load(Ordering::Acquire) >> 1;
        let mut head = self.head.load(Ordering::Acquire);
        while head != tail {
            // SAFETY: we have exclusive access to the ring, and each slot is read once.
            let item = self.slot(head).with(|slot| unsafe { slot.read() });
            // SAFETY: slots in `head..tail` hold an item.
            drop(unsafe { item.assume_init() });
            head = head.wrapping_add(1) & COUNT_MASK;
        }
    }
}
