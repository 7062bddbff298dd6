//! Carries requests and replies between the per-core threads. This file has one thread's state for
//! that: it sends requests, runs the handler for the requests that arrive, and matches each reply
//! with its request.
//!
//! - A *shard* is one of those threads, and its *peers* are the others.
//! - A *ring* is a bounded queue from one shard to another.
//! - The *mesh* is the rings between all shards.
//! - The *drain task* reads a shard's inbound rings, one from each peer.
//! - A *credit* is the right to have one request in flight to a peer.
//! - A *reply slot* is the table entry in which the sender awaits the reply.
//!
//! The state is single-threaded. It is shared by the drain task and by the shard's `Mesh` handles,
//! which send.
//!
//! A request takes this path, where `Q` is the type of the request and `A` the type of the reply:
//!
//! ```text
//!   sending shard                              receiving shard
//!   send: takes a credit and a reply slot
//!                   --- Request(slot, Q) --->  handle: runs the handler
//!                   <--- Reply(slot, A) -----  push_reply
//!   handle: releases the credit, and
//!   completes the slot's PendingReply
//! ```
//!
//! Invariants: every in-flight request to a peer holds one of that peer's credits. Nothing here is
//! borrowed while a handler, a waker or a message's destructor runs, because each may reenter by
//! sending.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_util::future::LocalBoxFuture;

use super::credits::Credits;
use super::inbox::Inbox;
use super::link::{Link, Links, Message};
use super::reply::{MeshClosed, PendingReply, Replies, ReplySlot};
use super::sync::Arc;
use super::wake_cell::WakeCell;
use crate::{Counter, ShardId, count, spawn, task};

/// The name of the tasks that finish requests whose handler did not reply immediately.
const TASK_NAME: &str = "mesh request";

/// The result of a request handler; see [`Mesh::serve_replies`](super::Mesh::serve_replies).
pub enum MeshReply<A> {
    /// An immediate reply, which needs no allocation or task.
    Now(A),
    /// A future that is polled once inline, and spawned as a task if it is still pending.
    Later(LocalBoxFuture<'static, A>),
}

/// This shard's mesh counters since it attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MeshStats {
    /// Requests and replies sent to other shards.
    pub messages_sent: u64,
    /// Number of sent messages that had to wake the receiving shard.
    pub wakes: u64,
    /// Number of requests that had to wait for a flow-control credit, because too many were in
    /// flight to the same shard.
    pub credit_waits: u64,
    /// Number of times that an inbound ring was polled for messages.
    pub ring_polls: u64,
}

type Handler<Q, A> = Rc<dyn Fn(ShardId, Q) -> MeshReply<A>>;

/// One shard's mesh state.
pub(super) struct Endpoint<Q, A> {
    pub(super) me: ShardId,
    peers: Vec<Peer<Q, A>>,
    /// The record of which peers have sent messages, and the means to wake the drain task.
    inbox: Arc<Inbox>,
    replies: Rc<Replies<A>>,
    handler: RefCell<Option<Handler<Q, A>>>,
    /// Requests that arrived before a handler was set. Bounded by the peers' limits on in-flight
    /// requests.
    early_requests: RefCell<VecDeque<EarlyRequest<Q>>>,
    messages_sent: Cell<u64>,
    wakes: Cell<u64>,
    ring_polls: Cell<u64>,
    closed: Cell<bool>,
}

/// A request that arrived before the handler was installed.
struct EarlyRequest<Q> {
    from: ShardId,
    slot: ReplySlot,
    request: Q,
}

/// The link to another shard, and the credits for requests to that shard.
pub(super) struct Peer<Q, A> {
    pub(super) link: Link<Q, A>,
    credits: Credits,
}

impl<Q, A> Peer<Q, A> {
    /// Returns whether the peer has sent a message, or has left the mesh and is yet to be
    /// disconnected.
    pub(super) fn has_work(&self) -> bool {
        !self.link.is_empty() || (self.link.is_finished() && !self.credits.is_closed())
    }
}

impl<Q: 'static, A: 'static> Endpoint<Q, A> {
    pub(super) fn new(me: ShardId, links: Links<Q, A>, capacity: usize) -> Self {
        let peer = |link| Peer {
            link,
            credits: Credits::new(capacity),
        };
        Endpoint {
            me,
            peers: links.links.into_iter().map(peer).collect(),
            inbox: links.inbox,
            replies: Replies::new(),
            handler: RefCell::new(None),
            early_requests: RefCell::new(VecDeque::new()),
            messages_sent: Cell::new(0),
            wakes: Cell::new(0),
            ring_polls: Cell::new(0),
            closed: Cell::new(false),
        }
    }

    /// Returns the peers whose inbound rings must be polled, in shard order.
    pub(super) fn active_peers(&self) -> impl Iterator<Item = &Peer<Q, A>> {
        self.inbox.active_senders().map(|sender| {
            self.ring_polls.set(self.ring_polls.get() + 1);
            self.peer(sender).expect("a shard has no ring to itself")
        })
    }

    pub(super) fn inbox(&self) -> &Inbox {
        &self.inbox
    }

    pub(super) fn shards(&self) -> u16 {
        u16::try_from(self.peers.len() + 1).expect("shards are counted in u16")
    }

    pub(super) fn wake_cell(&self) -> &WakeCell {
        &self.inbox.wake_cell
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    pub(super) fn reserve_credits(&self, credits: usize) {
        for peer in &self.peers {
            peer.credits.reserve(credits);
        }
    }

    pub(super) fn stats(&self) -> MeshStats {
        MeshStats {
            messages_sent: self.messages_sent.get(),
            wakes: self.wakes.get(),
            credit_waits: self.peers.iter().map(|peer| peer.credits.waits()).sum(),
            ring_polls: self.ring_polls.get(),
        }
    }

    #[cfg(test)]
    pub(super) fn replies_in_use(&self) -> usize {
        self.replies.entries_in_use()
    }

    /// Returns the peer for `shard`, or `None` for this shard itself. Panics if there is no such
    /// shard.
    fn peer(&self, shard: ShardId) -> Option<&Peer<Q, A>> {
        assert!(shard.0 < self.shards(), "{shard} of {}", self.shards());
        // Peers are in shard order, without an entry for this shard.
        let index = match shard.cmp(&self.me) {
            std::cmp::Ordering::Less => shard.0,
            std::cmp::Ordering::Equal => return None,
            std::cmp::Ordering::Greater => shard.0 - 1,
        };
        Some(&self.peers[usize::from(index)])
    }

    /// Waits for a credit, then sends `request` to the handler on shard `to`.
    pub(super) async fn send(
        self: &Rc<Self>,
        to: ShardId,
        request: Q,
        is_urgent: bool,
    ) -> PendingReply<A> {
        match self.peer(to) {
            None => self.send_to_self(request),
            Some(peer) => match peer.credits.take(is_urgent).await {
                Ok(()) => self.send_with_credit(peer, request),
                Err(_closed) => self.replies.closed(),
            },
        }
    }

    /// Sends the request without waiting, or returns it if no credit is available.
    pub(super) fn try_send(self: &Rc<Self>, to: ShardId, request: Q) -> Result<PendingReply<A>, Q> {
        match self.peer(to) {
            None => Ok(self.send_to_self(request)),
            Some(peer) if peer.credits.is_closed() => Ok(self.replies.closed()),
            Some(peer) if peer.credits.try_take() => Ok(self.send_with_credit(peer, request)),
            Some(_) => Err(request),
        }
    }

    /// Sends a request for which the caller has taken a credit.
    fn send_with_credit(&self, peer: &Peer<Q, A>, request: Q) -> PendingReply<A> {
        // Register that a reply is expected. The slot travels with the request and returns with the
        // reply.
        let (slot, reply) = self.replies.register(peer.link.peer);
        self.push(peer, Message::Request(slot, request));
        reply
    }

    /// Calls this shard's own handler directly, without a ring or a credit. The caller must limit
    /// the number of such requests.
    fn send_to_self(self: &Rc<Self>, request: Q) -> PendingReply<A> {
        if self.is_closed() {
            return self.replies.closed();
        }
        let (slot, reply) = self.replies.register(self.me);
        self.handle_request(self.me, slot, request);
        reply
    }

    /// Puts a message into the peer's ring, or drops it if this endpoint is closed.
    fn push(&self, peer: &Peer<Q, A>, message: Message<Q, A>) {
        if self.is_closed() {
            return;
        }

        let woke = peer.link.push(message);
        count(Counter::MeshMessages);
        self.messages_sent.set(self.messages_sent.get() + 1);
        if woke {
            self.wakes.set(self.wakes.get() + 1);
        }
    }

    /// Installs `handler`, after passing it the requests that arrived earlier.
    pub(super) fn serve(self: &Rc<Self>, handler: Handler<Q, A>) {
        assert!(
            self.handler.borrow().is_none(),
            "a shard may install only one mesh handler"
        );

        // Install the handler only afterwards, so that new requests queue behind the earlier ones.
        loop {
            let next = self.early_requests.borrow_mut().pop_front();
            let Some(EarlyRequest {
                from,
                slot,
                request,
            }) = next
            else {
                break;
            };
            self.run_handler(&handler, from, slot, request);
        }
        if !self.is_closed() {
            *self.handler.borrow_mut() = Some(handler);
        }
    }

    /// Handles a message that the drain task has read from `peer`.
    pub(super) fn handle(self: &Rc<Self>, peer: &Peer<Q, A>, message: Message<Q, A>) {
        let from = peer.link.peer;
        match message {
            Message::Request(slot, request) => self.handle_request(from, slot, request),
            Message::Reply(slot, reply) => {
                peer.credits.release();
                self.replies.arrive(from, slot, Ok(reply));
            }
            Message::NoReply(slot) => {
                peer.credits.release();
                self.replies.arrive(from, slot, Err(MeshClosed));
            }
        }
    }

    /// Runs the handler on a request, or queues the request if no handler is installed yet.
    fn handle_request(self: &Rc<Self>, from: ShardId, slot: ReplySlot, request: Q) {
        let handler = self.handler.borrow().clone();
        match handler {
            Some(handler) => self.run_handler(&handler, from, slot, request),
            None => self.early_requests.borrow_mut().push_back(EarlyRequest {
                from,
                slot,
                request,
            }),
        }
    }

    /// Calls the handler, and sends its reply now or from a new task. Every request gets exactly
    /// one reply or error.
    fn run_handler(
        self: &Rc<Self>,
        handler: &Handler<Q, A>,
        from: ShardId,
        slot: ReplySlot,
        request: Q,
    ) {
        let guard = ReplyGuard {
            endpoint: Rc::clone(self),
            from,
            slot,
            replied: false,
        };

        // Call the handler, and poll its future once, because many futures complete without
        // waiting.
        let result = catch_unwind(AssertUnwindSafe(|| match handler(from, request) {
            MeshReply::Now(reply) => MeshReply::Now(reply),
            MeshReply::Later(mut future) => {
                // A no-op waker is enough: a pending future is polled again immediately by its own
                // task.
                let mut cx = Context::from_waker(Waker::noop());
                match future.as_mut().poll(&mut cx) {
                    Poll::Ready(reply) => MeshReply::Now(reply),
                    Poll::Pending => MeshReply::Later(future),
                }
            }
        }));

        match result {
            Ok(MeshReply::Now(reply)) => guard.send_reply(reply),
            Ok(MeshReply::Later(future)) => {
                spawn(TASK_NAME, async move { guard.send_reply(future.await) }).detach();
            }
            // Log and count the panic. The guard's destructor sends the caller an error.
            Err(payload) => {
                drop(task::caught(TASK_NAME, payload));

                // If the shard is embedded in another program, the panic stops all its tasks,
                // including this one.
                crate::embedded::unwind_if_failed();
            }
        }
    }

    /// Sends the outcome of a request back to shard `to`.
    fn push_reply(&self, to: ShardId, slot: ReplySlot, reply: Result<A, MeshClosed>) {
        let Some(peer) = self.peer(to) else {
            // The request came from this shard itself.
            if !self.is_closed() {
                self.replies.arrive(to, slot, reply);
            }
            return;
        };

        let message = match reply {
            Ok(reply) => Message::Reply(slot, reply),
            Err(MeshClosed) => Message::NoReply(slot),
        };
        self.push(peer, message);
    }

    /// Handles a peer that has closed its endpoint: fails all waits for its replies and credits.
    pub(super) fn disconnect(&self, peer: &Peer<Q, A>) {
        if !peer.credits.is_closed() {
            peer.credits.close();
            self.replies.fail_all(peer.link.peer);
        }
    }

    /// Leaves the mesh: notifies every peer and fails all pending replies.
    pub(super) fn close(&self) {
        if self.closed.replace(true) {
            return;
        }

        for peer in &self.peers {
            peer.link.close();
            self.disconnect(peer);
        }
        self.replies.fail_all(self.me);

        // Drop the handler and the unhandled requests with nothing borrowed, because their
        // destructors may send.
        let handler = self.handler.borrow_mut().take();
        let early_requests = std::mem::take(&mut *self.early_requests.borrow_mut());
        drop(handler);
        drop(early_requests);

        // SAFETY: the endpoint stays on its shard and is the only sleeper on this wake cell.
        let drain = unsafe { self.wake_cell().take_waker() };
        // Wake the drain task, so that it sees the close.
        if let Some(drain) = drain {
            drain.wake();
        }
    }
}

/// A guard for a request that still needs a reply. If dropped without one, after a panic or a
/// cancellation, it sends the caller an error.
struct ReplyGuard<Q: 'static, A: 'static> {
    endpoint: Rc<Endpoint<Q, A>>,
    from: ShardId,
    slot: ReplySlot,
    replied: bool,
}

impl<Q, A> ReplyGuard<Q, A> {
    fn send_reply(mut self, reply: A) {
        self.replied = true;
        self.endpoint.push_reply(self.from, self.slot, Ok(reply));
    }
}

impl<Q, A> Drop for ReplyGuard<Q, A> {
    fn drop(&mut self) {
        if !self.replied {
            self.endpoint
                .push_reply(self.from, self.slot, Err(MeshClosed));
        }
    }
}
