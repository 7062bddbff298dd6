//! The single-threaded table of replies that this shard awaits from other shards.
//!
//! A sender creates an entry with [`Replies::register`], and sends its index (the *slot*) with the
//! request. The reply carries the slot back, and [`Replies::arrive`] stores the reply there and
//! wakes the [`PendingReply`] future (the *receiver*).
//!
//! An entry lives from the send until the reply has arrived (or failed) and its receiver has taken
//! it or been dropped. Entries are reused, so requests do not allocate here in the steady state.
//! The table grows to the peak number of outstanding replies. Flow control limits the replies in
//! flight, and callers limit the replies that have arrived but are unread.

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::ShardId;

/// The error for a request that gets no reply, because the peer has left the mesh or its handler
/// panicked. The request may or may not have been handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no reply from the target shard: it has shut down or its handler panicked")]
pub struct MeshClosed;

/// The index of a reply table entry. It is sent with the request and returned with the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReplySlot(u32);

enum Entry<A> {
    /// A free entry, which links to the next entry of the free list.
    Free(Option<ReplySlot>),
    /// The request has been sent to `from`, and its [`PendingReply`] is waiting.
    Awaited { from: ShardId, waker: Option<Waker> },
    /// The receiver was dropped, but the reply has not arrived yet.
    Forgotten { from: ShardId },
    /// The reply has arrived, and has not been taken yet.
    Arrived(Result<A, MeshClosed>),
}

/// A shard's table of pending replies.
pub(super) struct Replies<A> {
    table: RefCell<Table<A>>,
}

struct Table<A> {
    entries: Vec<Entry<A>>,
    /// The head of the free list.
    free: Option<ReplySlot>,
}

impl<A> Table<A> {
    fn at(&mut self, slot: ReplySlot) -> &mut Entry<A> {
        &mut self.entries[slot.0 as usize]
    }

    fn insert(&mut self, entry: Entry<A>) -> ReplySlot {
        if let Some(slot) = self.free {
            let before = std::mem::replace(self.at(slot), entry);
            let Entry::Free(next) = before else {
                unreachable!("a free entry is free")
            };
            self.free = next;
            return slot;
        }

        let slot =
            ReplySlot(u32::try_from(self.entries.len()).expect("the entry count fits in u32"));
        self.entries.push(entry);
        slot
    }

    fn remove(&mut self, slot: ReplySlot) -> Entry<A> {
        let next = self.free.replace(slot);
        std::mem::replace(self.at(slot), Entry::Free(next))
    }
}

impl<A> Replies<A> {
    pub(super) fn new() -> Rc<Replies<A>> {
        Rc::new(Replies {
            table: RefCell::new(Table {
                entries: Vec::new(),
                free: None,
            }),
        })
    }

    /// Creates an entry for a reply from `from`. Returns its slot and the future that awaits it.
    pub(super) fn register(self: &Rc<Self>, from: ShardId) -> (ReplySlot, PendingReply<A>) {
        let slot = self
            .table
            .borrow_mut()
            .insert(Entry::Awaited { from, waker: None });
        let pending = PendingReply {
            replies: Rc::clone(self),
            slot: Some(slot),
        };
        (slot, pending)
    }

    /// Returns a reply that has already failed with [`MeshClosed`].
    pub(super) fn closed(self: &Rc<Self>) -> PendingReply<A> {
        let slot = self
            .table
            .borrow_mut()
            .insert(Entry::Arrived(Err(MeshClosed)));
        PendingReply {
            replies: Rc::clone(self),
            slot: Some(slot),
        }
    }

    /// Delivers a reply or an error from `from`. Panics if the slot does not expect a reply from
    /// that shard, because each request gets exactly one reply.
    pub(super) fn arrive(&self, from: ShardId, slot: ReplySlot, reply: Result<A, MeshClosed>) {
        let mut table = self.table.borrow_mut();
        let expected_from = match table.at(slot) {
            Entry::Awaited { from, .. } | Entry::Forgotten { from } => Some(*from),
            Entry::Free(_) | Entry::Arrived(_) => None,
        };
        assert_eq!(
            expected_from,
            Some(from),
            "reply without a matching request"
        );

        if matches!(table.at(slot), Entry::Forgotten { .. }) {
            table.remove(slot);
            // Drop the reply last, with nothing borrowed, because its destructor may send.
            drop(table);
            drop(reply);
            return;
        }

        let before = std::mem::replace(table.at(slot), Entry::Arrived(reply));
        drop(table);
        if let Entry::Awaited {
            waker: Some(waker), ..
        } = before
        {
            waker.wake();
        }
    }

    /// Fails all replies pending from `from`.
    pub(super) fn fail_all(&self, from: ShardId) {
        // Borrow the table anew for each entry, because delivering an error runs wakers and
        // destructors.
        let mut index = 0;
        loop {
            let slot = ReplySlot(index);
            let is_expected = match self.table.borrow().entries.get(index as usize) {
                None => return,
                Some(Entry::Awaited { from: sender, .. } | Entry::Forgotten { from: sender }) => {
                    *sender == from
                }
                Some(Entry::Free(_) | Entry::Arrived(_)) => false,
            };
            if is_expected {
                self.arrive(from, slot, Err(MeshClosed));
            }
            index += 1;
        }
    }

    #[cfg(test)]
    pub(super) fn entries_in_use(&self) -> usize {
        let table = self.table.borrow();
        table
            .entries
            .iter()
            .filter(|entry| !matches!(entry, Entry::Free(_)))
            .count()
    }
}

/// The future for a reply. Dropping it discards the reply, but the request is still handled.
#[must_use = "await the reply, or drop it explicitly to discard it"]
pub struct PendingReply<A> {
    replies: Rc<Replies<A>>,
    /// `None` once the reply has been taken.
    slot: Option<ReplySlot>,
}

impl<A> Unpin for PendingReply<A> {}

impl<A> Future for PendingReply<A> {
    type Output = Result<A, MeshClosed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let slot = self.slot.expect("polled after completion");
        let mut table = self.replies.table.borrow_mut();
        if let Entry::Awaited { waker, .. } = table.at(slot) {
            match waker {
                Some(waker) => waker.clone_from(cx.waker()),
                None => *waker = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }

        let Entry::Arrived(reply) = table.remove(slot) else {
            unreachable!("an awaited entry is awaited until its reply arrives")
        };
        drop(table);
        self.slot = None;
        Poll::Ready(reply)
    }
}

impl<A> Drop for PendingReply<A> {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        let mut table = self.replies.table.borrow_mut();

        // If the reply has not arrived yet, keep the entry until it does.
        let before = if let Entry::Awaited { from, .. } = *table.at(slot) {
            std::mem::replace(table.at(slot), Entry::Forgotten { from })
        } else {
            table.remove(slot)
        };
        // Drop the reply or waker last, with nothing borrowed.
        drop(table);
        drop(before);
    }
}

impl<A> fmt::Debug for PendingReply<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingReply")
            .field("slot", &self.slot)
            .finish_non_exhaustive()
    }
}
