//! A link between two shards: one *ring* (a bounded single-producer, single-consumer queue) in each
//! direction.
//!
//! [`links`] connects every pair of shards at startup. After each push, the sender notifies the
//! peer's `Inbox`, which records that the ring must be read and wakes the peer if it is asleep. A
//! ring carries both requests (`Q`) and replies (`A`). A `ReplySlot` is the id that matches a reply
//! to its request.

use super::inbox::Inbox;
use super::reply::ReplySlot;
use super::ring::{Consumer, Producer, ring};
use super::sync::Arc;
use crate::ShardId;

/// A ring message: a request from the sending shard, or its reply to one of the receiver's
/// requests.
pub(super) enum Message<Q, A> {
    Request(ReplySlot, Q),
    Reply(ReplySlot, A),
    /// Sent instead of a reply when the handler panicked or was cancelled.
    NoReply(ReplySlot),
}

/// One shard's side of a link to a peer. Closed when dropped.
pub(super) struct Link<Q, A> {
    me: ShardId,
    pub(super) peer: ShardId,
    out: Producer<Message<Q, A>>,
    inbound: Consumer<Message<Q, A>>,
    peer_inbox: Arc<Inbox>,
}

impl<Q, A> Link<Q, A> {
    fn new(
        me: u16,
        peer: u16,
        out: Producer<Message<Q, A>>,
        inbound: Consumer<Message<Q, A>>,
        peer_inbox: &Arc<Inbox>,
    ) -> Link<Q, A> {
        Link {
            me: ShardId(me),
            peer: ShardId(peer),
            out,
            inbound,
            peer_inbox: Arc::clone(peer_inbox),
        }
    }

    /// Sends a message, and returns true if that woke the peer. Panics if the ring is full, which
    /// credit-based flow control prevents.
    pub(super) fn push(&self, message: Message<Q, A>) -> bool {
        if self.out.push(message).is_err() {
            unreachable!("a credit reserves a slot for a request and one for its reply");
        }
        self.peer_inbox.notify(self.me)
    }

    pub(super) fn pop(&self) -> Option<Message<Q, A>> {
        self.inbound.pop()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inbound.is_empty()
    }

    /// Returns whether the peer has closed the link and all its messages have been popped.
    pub(super) fn is_finished(&self) -> bool {
        self.inbound.is_finished()
    }

    /// Closes the outbound ring and drops the pending inbound messages. Idempotent.
    pub(super) fn close(&self) {
        self.out.close();
        self.peer_inbox.notify(self.me);
        while let Some(message) = self.inbound.pop() {
            drop(message);
        }
    }
}

impl<Q, A> Drop for Link<Q, A> {
    fn drop(&mut self) {
        self.close();
    }
}

/// One shard's links to its peers, and the `Inbox` through which they notify it.
pub(super) struct Links<Q, A> {
    pub(super) inbox: Arc<Inbox>,
    /// One link per other shard, in shard order.
    pub(super) links: Vec<Link<Q, A>>,
}

/// Links every pair of shards. Each ring holds `requests` requests and as many replies.
pub(super) fn links<Q, A>(shards: u16, requests: usize) -> Vec<Links<Q, A>> {
    let unlinked = || Links {
        inbox: Arc::new(Inbox::new(shards)),
        links: Vec::new(),
    };
    let mut all: Vec<Links<Q, A>> = (0..shards).map(|_| unlinked()).collect();

    // Give each pair one ring in each direction. This order of iteration leaves each shard's links
    // in shard order.
    for high in 0..shards {
        for low in 0..high {
            let (low_out, high_in) = ring(requests * 2);
            let (high_out, low_in) = ring(requests * 2);
            let at_low = usize::from(low);
            let at_high = usize::from(high);
            let to_high = Link::new(low, high, low_out, low_in, &all[at_high].inbox);
            let to_low = Link::new(high, low, high_out, high_in, &all[at_low].inbox);
            all[at_low].links.push(to_high);
            all[at_high].links.push(to_low);
        }
    }
    all
}
