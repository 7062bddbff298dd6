//! A link to one peer shard: an outbound message ring, an inbound message ring, and the `WakeCell` that wakes the peer.

use super::cache_line::CacheLine;
use super::reply::ReplySlot;
use super::ring::{Consumer, Producer, ring};
use super::sync::Arc;
use super::wake_cell::WakeCell;
use crate::ShardId;

/// A ring message: a request from the sending shard, or its reply to one of the receiver's requests.
pub(super) enum Message<Q, A> {
    Request(ReplySlot, Q),
    Reply(ReplySlot, A),
    /// Sent instead of a reply when the handler panicked or was cancelled.
    NoReply(ReplySlot),
}

/// A shared handle through which other shards wake a shard's sleeping drain task.
pub(super) type SharedWakeCell = Arc<CacheLine<WakeCell>>;

/// One shard's side of a link to a peer. Closed when dropped.
pub(super) struct Link<Q, A> {
    pub(super) peer: ShardId,
    out: Producer<Message<Q, A>>,
    inbox: Consumer<Message<Q, A>>,
    /// The peer's wake cell.
    wake_cell: SharedWakeCell,
}

impl<Q, A> Link<Q, A> {
    fn new(
        peer: u16,
        out: Producer<Message<Q, A>>,
        inbox: Consumer<Message<Q, A>>,
        wake_cell: &SharedWakeCell,
    ) -> Link<Q, A> {
        Link {
            peer: ShardId(peer),
            out,
            inbox,
            wake_cell: Arc::clone(wake_cell),
        }
    }

    /// Sends a message, and returns true if that woke the peer. Panics if the ring is full, which credit-based flow
    /// control prevents.
    pub(super) fn push(&self, message: Message<Q, A>) -> bool {
        if self.out.push(message).is_err() {
            unreachable!("a credit reserves a slot for a request and one for its reply");
        }
        self.wake_cell.notify()
    }

    pub(super) fn pop(&self) -> Option<Message<Q, A>> {
        self.inbox.pop()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inbox.is_empty()
    }

    /// Returns whether the peer has closed the link and all its messages have been popped.
    pub(super) fn is_finished(&self) -> bool {
        self.inbox.is_finished()
    }

    /// Closes the outbound ring and drops the pending inbound messages. Idempotent.
    pub(super) fn close(&self) {
        self.out.close();
        self.wake_cell.notify();
        while let Some(message) = self.inbox.pop() {
            drop(message);
        }
    }
}

impl<Q, A> Drop for Link<Q, A> {
    fn drop(&mut self) {
        self.close();
    }
}

/// One shard's links to its peers, and the `WakeCell` through which they wake it.
pub(super) struct Links<Q, A> {
    /// The cell through which peers wake this shard.
    pub(super) wake_cell: SharedWakeCell,
    /// One link per other shard, in shard order.
    pub(super) links: Vec<Link<Q, A>>,
}

/// Links every pair of shards. Each ring holds `requests` requests and as many replies.
pub(super) fn links<Q, A>(shards: u16, requests: usize) -> Vec<Links<Q, A>> {
    let unlinked = || Links {
        wake_cell: Arc::new(CacheLine(WakeCell::new())),
        links: Vec::new(),
    };
    let mut all: Vec<Links<Q, A>> = (0..shards).map(|_| unlinked()).collect();
    for high in 0..shards {
        for low in 0..high {
            let (low_out, high_inbox) = ring(requests * 2);
            let (high_out, low_inbox) = ring(requests * 2);
            let (at_low, at_high) = (usize::from(low), usize::from(high));
            let to_high = Link::new(high, low_out, low_inbox, &all[at_high].wake_cell);
            let to_low = Link::new(low, high_out, high_inbox, &all[at_low].wake_cell);
            all[at_low].links.push(to_high);
            all[at_high].links.push(to_low);
        }
    }
    all
}
