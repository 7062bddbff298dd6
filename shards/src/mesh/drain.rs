//! The task that drains a shard's inbound message rings, even while its outbound rings are full. A
//! *ring* is a bounded queue from one shard to another. The task passes each request to the shard's
//! handler, and each reply to the task that awaits it.
//!
//! The task works in rounds. A round handles a limited number of messages from each *active* peer,
//! which is a peer that has sent messages recently (see inbox.rs). After an empty round the task
//! busy-polls or sleeps, and after much work it yields.
//!
//! The task waits only for messages. A request that cannot be completed immediately continues in
//! its own task, and every reply has a reserved slot. So two shards that fill each other's rings
//! cannot deadlock.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::busy_poll::BusyPoll;
use super::endpoint::{Endpoint, Peer};
use crate::{ShardId, now, task};

/// The maximum number of messages handled from one peer before moving to the next.
const MESSAGES_PER_PEER: usize = 32;

/// Number of messages handled before yielding to the shard's other tasks.
const POLL_MESSAGES: usize = 256;

/// The time spent handling messages before yielding to other tasks and I/O. Needed in addition to
/// the count, because one message may be expensive.
const POLL_MAX: Duration = Duration::from_micros(250);

/// The drain task's future. Completes when this shard's endpoint is closed, and closes the endpoint
/// if dropped earlier.
pub(super) struct Drain<Q: 'static, A: 'static> {
    endpoint: Rc<Endpoint<Q, A>>,
    busy_poll: BusyPoll,
    /// The sender of the latest message. It stays active while its ring is empty, so that two
    /// shards that exchange messages do not write to each other's inboxes.
    last_sender: Option<ShardId>,
}

impl<Q, A> Drain<Q, A> {
    /// Creates the drain task for the current shard.
    pub(super) fn new(endpoint: Rc<Endpoint<Q, A>>) -> Drain<Q, A> {
        Drain {
            endpoint,
            busy_poll: BusyPoll::default(),
            last_sender: None,
        }
    }

    /// Handles a limited number of messages from each active peer. Returns the number handled.
    fn drain_round(&mut self) -> usize {
        let mut handled = 0;
        for peer in self.endpoint.active_peers() {
            let sender = peer.link.peer;
            if peer.has_work() {
                handled += self.drain_peer(peer);
                self.last_sender = Some(sender);
            } else if self.last_sender != Some(sender) {
                // Stop polling this peer's empty ring. Its next message activates it again.
                self.endpoint.inbox().deactivate(sender, || peer.has_work());
            }
        }
        handled
    }

    /// Handles messages from `peer` until its share of [`POLL_MAX`] has passed, but at least one
    /// message if there is any. Returns the number handled.
    fn drain_peer(&self, peer: &Peer<Q, A>) -> usize {
        let until = now() + POLL_MAX / self.endpoint.inbox().active_count().max(1);
        let mut handled = 0;
        while let Some(message) = peer.link.pop() {
            self.endpoint.handle(peer, message);
            handled += 1;
            if handled == MESSAGES_PER_PEER || now() >= until {
                break;
            }
        }

        // The peer has closed its ring, so fail the requests that still wait for it.
        if peer.link.is_finished() {
            self.endpoint.disconnect(peer);
        }
        handled
    }

    /// Returns whether all inbound rings are empty and no peer disconnect is pending.
    fn is_idle(&self) -> bool {
        !self.endpoint.active_peers().any(Peer::has_work)
    }

    /// Arranges the next poll after finding no messages: either at once (busy-polling), or when a
    /// peer wakes this task. Returns true if the task may now return `Pending`, and false if a
    /// message has arrived meanwhile.
    fn idle(&mut self, cx: &mut Context<'_>) -> bool {
        if self.busy_poll.poll_again(cx) {
            return true;
        }
        // SAFETY: this shard's single drain task is the only sleeper on its wake cell.
        unsafe { self.endpoint.wake_cell().prepare_sleep(cx.waker()) };
        self.is_idle()
    }
}

impl<Q, A> Unpin for Drain<Q, A> {}

impl<Q, A> Future for Drain<Q, A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        let mut handled = 0;
        let began = now();
        while !this.endpoint.is_closed() {
            // SAFETY: this shard's single drain task is the only sleeper on its wake cell.
            unsafe { this.endpoint.wake_cell().cancel_sleep() };

            let count = this.drain_round();
            handled += count;
            if count > 0 {
                this.busy_poll.record_activity();
            } else if !this.endpoint.is_closed() && this.idle(cx) {
                // There is no message, and `idle` has arranged for the next poll.
                if handled == 0 {
                    task::mark_idle_poll();
                }
                return Poll::Pending;
            }

            // Yield after much work, so that the shard's other tasks and I/O are not delayed.
            if handled >= POLL_MESSAGES || (count > 0 && now() - began >= POLL_MAX) {
                task::wake_after_io(cx);
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl<Q, A> Drop for Drain<Q, A> {
    fn drop(&mut self) {
        self.endpoint.close();
    }
}
