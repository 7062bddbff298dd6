//! Remote-free lists for memory that only its owning shard may free.
//!
//! glommio's I/O buffers (the *payloads*) have non-atomic reference counts, but their bytes are
//! shared with other threads. So each non-simulated shard has a [`RemoteFreeList`]. When another
//! thread drops the last reference, [`BufferOwner::release`] puts the payload on the owner's list.
//! The owner frees it at its next I/O, or when woken because the list has grown large.
//!
//! The same struct also keeps an index of the shard's live buffers by address. A buffer is
//! *registered* while it is in that index. The index tells how much memory a given slice keeps
//! alive.
//!
//! Invariants: a payload is dropped only on its owner's thread. Payloads that arrive after the
//! shard has exited are leaked, because io_uring may still reference them.

use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use glommio::io::{DmaBuffer, ReadResult};

use super::Allocation;
use crate::engine::thread_id::ShardThreadId;

/// The list size, in bytes, at which the owning shard is woken to free it.
const WAKE_BYTES: usize = 1 << 20;

/// A buffer that must be freed on its owning shard.
pub(crate) enum Payload {
    /// A buffer that was filled and then made immutable. Its in-flight writes also reference it.
    Written(Rc<DmaBuffer>),
    /// The result of a read, which may be in io_uring registered memory.
    Read(ReadResult),
}

impl Payload {
    fn bytes(&self) -> usize {
        match self {
            Payload::Written(buffer) => buffer.len(),
            Payload::Read(result) => result.len(),
        }
    }

    fn as_bytes(&self) -> &[u8] {
        match self {
            Payload::Written(buffer) => buffer.as_bytes(),
            Payload::Read(result) => result,
        }
    }
}

/// A payload queued for its owning shard. Other threads may only move it.
struct InTransit(ManuallyDrop<Payload>);

// SAFETY: other threads only move the payload. It is either unwrapped by `RemoteFreeList::free` on
// the owner's thread, or leaked.
unsafe impl Send for InTransit {}

/// One shard's remote-free list, and the index of its live buffers.
pub(crate) struct RemoteFreeList {
    thread: ShardThreadId,
    /// Bytes on the list. Lets the shard see that the list is empty without locking.
    waiting_bytes: AtomicUsize,
    /// The buffers waiting to be freed, or `None` after the shard has exited. Bounded by what the
    /// shard has allocated.
    list: Mutex<Option<List>>,
    /// The address and length of every shared payload and of every [`Arena`](super::Arena) chunk.
    /// Other threads lock it only briefly, to remove an entry.
    registered: Mutex<BTreeMap<usize, usize>>,
}

/// The part of a [`RemoteFreeList`] that its lock protects.
#[derive(Default)]
struct List {
    payloads: Vec<InTransit>,
    /// The waker of the owner's task that waits in [`RemoteFreeList::poll_due`].
    waker: Option<Waker>,
}

impl RemoteFreeList {
    /// Creates the list for the shard on this thread.
    pub(crate) fn for_current_thread() -> Arc<RemoteFreeList> {
        Arc::new(RemoteFreeList {
            thread: ShardThreadId::current(),
            waiting_bytes: AtomicUsize::new(0),
            list: Mutex::new(Some(List::default())),
            registered: Mutex::default(),
        })
    }

    /// Adds a buffer whose bytes may now be shared to the index of live allocations.
    fn register_buffer(&self, payload: &[u8]) {
        self.register_range(payload.as_ptr().addr(), payload.len());
    }

    fn lock_registered(&self) -> MutexGuard<'_, BTreeMap<usize, usize>> {
        self.registered
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn register_range(&self, address: usize, bytes: usize) {
        self.lock_registered().insert(address, bytes);
    }

    fn unregister_buffer(&self, payload: &[u8]) {
        self.unregister_range(payload.as_ptr().addr());
    }

    fn unregister_range(&self, address: usize) {
        self.lock_registered().remove(&address);
    }

    /// Returns whether a payload is registered at `address`.
    #[cfg(test)]
    pub(crate) fn is_registered(&self, address: usize) -> bool {
        self.lock_registered().contains_key(&address)
    }

    /// Returns the address and length of the registered allocation that contains `bytes`.
    pub(crate) fn allocation_of(&self, bytes: &[u8]) -> Option<Allocation> {
        let registered = self.lock_registered();

        // Allocations do not overlap, so only the last one that starts at or before `bytes` can
        // contain them.
        let address = bytes.as_ptr().addr();
        let (&start, &len) = registered.range(..=address).next_back()?;
        let is_contained = address + bytes.len() <= start + len;
        is_contained.then_some(Allocation {
            address: start,
            bytes: len,
        })
    }

    /// Frees the queued payloads. Cheap when there are none.
    pub(crate) fn free(&self) {
        assert!(self.thread.is_current(), "must run on the owning shard");
        if self.waiting_bytes.load(Ordering::Acquire) == 0 {
            return;
        }

        // Take the payloads under the lock, and drop them after releasing it.
        let payloads = {
            let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
            self.waiting_bytes.store(0, Ordering::Release);
            list.as_mut().map(|list| std::mem::take(&mut list.payloads))
        };
        for payload in payloads.into_iter().flatten() {
            let payload = ManuallyDrop::into_inner(payload.0);
            self.unregister_buffer(payload.as_bytes());
        }
    }

    /// Frees the queued payloads at shard exit. Payloads that arrive later are leaked.
    pub(crate) fn close(&self) {
        self.free();
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        *list = None;
    }

    /// Returns `Ready` when the list is large enough that the shard should free it now.
    pub(crate) fn poll_due(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        if self.waiting_bytes.load(Ordering::Acquire) >= WAKE_BYTES {
            return Poll::Ready(());
        }
        if let Some(list) = list.as_mut() {
            list.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Queues a payload from another thread, and wakes the owner if the list has reached
    /// [`WAKE_BYTES`].
    fn put(&self, payload: Payload) {
        let bytes = payload.bytes();
        let payload = InTransit(ManuallyDrop::new(payload));
        let waker = {
            let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);

            // After the owner has exited, the payload is leaked.
            let Some(list) = list.as_mut() else { return };
            list.payloads.push(payload);
            let before = self.waiting_bytes.fetch_add(bytes, Ordering::AcqRel);
            if before + bytes >= WAKE_BYTES {
                list.waker.take()
            } else {
                None
            }
        };

        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The shard, if any, on which a buffer must be freed.
#[derive(Clone)]
pub(crate) enum BufferOwner {
    /// A non-simulated shard.
    Shard(Arc<RemoteFreeList>),
    /// No owner: the buffer was frozen in the simulator or outside any shard, so io_uring never
    /// sees it and its `Rc` is never cloned.
    Unowned,
}

impl BufferOwner {
    /// Returns the current shard as an owner.
    pub(crate) fn current() -> BufferOwner {
        crate::engine::current_free_list().map_or(BufferOwner::Unowned, BufferOwner::Shard)
    }

    /// Returns whether the current shard is the owner, and so may submit the payload for I/O.
    pub(crate) fn is_this_shard(&self) -> bool {
        match self {
            BufferOwner::Shard(owner) => owner.thread.is_current(),
            BufferOwner::Unowned => false,
        }
    }

    /// Adds the buffer to its owner's index of live allocations, until it is released.
    pub(crate) fn register_buffer(&self, payload: &[u8]) {
        if let BufferOwner::Shard(owner) = self {
            owner.register_buffer(payload);
        }
    }

    /// Adds `bytes` bytes at `address` to the owner's index of live allocations, until they are
    /// unregistered.
    pub(crate) fn register_range(&self, address: usize, bytes: usize) {
        if let BufferOwner::Shard(owner) = self {
            owner.register_range(address, bytes);
        }
    }

    /// Unregisters the allocation at `address`. May be called from any thread.
    pub(crate) fn unregister_range(&self, address: usize) {
        if let BufferOwner::Shard(owner) = self {
            owner.unregister_range(address);
        }
    }

    /// Frees the payload if called on the owning shard, and otherwise queues it for that shard.
    pub(crate) fn release(&self, payload: Payload) {
        match self {
            BufferOwner::Shard(owner) if !owner.thread.is_current() => owner.put(payload),
            // On the owning shard, the payload is freed when this function returns.
            BufferOwner::Shard(owner) => owner.unregister_buffer(payload.as_bytes()),
            BufferOwner::Unowned => drop(payload),
        }
    }
}
