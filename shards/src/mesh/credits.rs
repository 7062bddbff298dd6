//! Credit-based flow control for the requests from one shard to another. Requests and replies
//! travel in two *rings*, bounded queues with one ring for each direction.
//!
//! A sender takes a credit before each request. The credit reserves a slot in the request ring, the
//! peer's capacity to handle the request, and a slot in the return ring for the reply. The credit
//! is released when the reply arrives. So neither ring ever fills up, and replies never wait.
//!
//! When no credit is free, senders wait in a FIFO queue ([`Credits::take`]). Each waiter has a
//! *ticket*, a number that determines its place in the queue. The queue's length is the number of
//! sending tasks, which callers must limit. Some credits can be reserved for *urgent* requests,
//! such as a cluster's control messages, which also go to the front of the queue.
//!
//! The type is single-threaded and lives on the sending shard.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// The first ticket of an ordinary waiter. Urgent waiters have lower tickets.
const ORDINARY_TICKETS: u64 = 1 << 63;

/// The credits for requests to one peer shard.
pub(super) struct Credits {
    limit: usize,
    free: Cell<usize>,
    /// The number of free credits that only urgent requests may take.
    reserved: Cell<usize>,
    closed: Cell<bool>,
    /// Waiting senders, in ascending ticket order.
    queue: RefCell<VecDeque<Waiter>>,
    next_ticket: Cell<u64>,
    /// The number of senders that have had to wait.
    waits: Cell<u64>,
}

struct Waiter {
    ticket: u64,
    waker: Waker,
}

/// The error returned when waiting for a credit after the peer has left the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CreditsClosed;

impl Credits {
    pub(super) fn new(limit: usize) -> Credits {
        Credits {
            limit,
            free: Cell::new(limit),
            reserved: Cell::new(0),
            closed: Cell::new(false),
            queue: RefCell::new(VecDeque::new()),
            next_ticket: Cell::new(0),
            waits: Cell::new(0),
        }
    }

    /// Reserves `credits` for urgent requests.
    pub(super) fn reserve(&self, credits: usize) {
        assert!(credits < self.limit, "ordinary requests need a credit");
        self.reserved.set(credits);
    }

    /// Takes a credit if one is free and no other sender is waiting.
    pub(super) fn try_take(&self) -> bool {
        if self.free.get() <= self.reserved.get() || !self.queue.borrow().is_empty() {
            return false;
        }
        self.free.set(self.free.get() - 1);
        true
    }

    /// Waits for a credit. Waiters are served in the order of their first poll, and urgent waiters
    /// go first. If no credits are reserved, `is_urgent` has no effect.
    pub(super) fn take(&self, is_urgent: bool) -> Take<'_> {
        Take {
            credits: self,
            is_urgent: is_urgent && self.reserved.get() > 0,
            ticket: None,
        }
    }

    /// Releases a credit after its reply has arrived.
    pub(super) fn release(&self) {
        self.free.set(self.free.get() + 1);
        assert!(self.free.get() <= self.limit, "more replies than requests");
        self.wake_first();
    }

    /// Fails all current and future waits.
    pub(super) fn close(&self) {
        self.closed.set(true);
        let wakers: Vec<Waker> = self
            .queue
            .borrow()
            .iter()
            .map(|waiter| waiter.waker.clone())
            .collect();
        for waker in wakers {
            waker.wake();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Returns how often a sender has had to wait.
    pub(super) fn waits(&self) -> u64 {
        self.waits.get()
    }

    fn wake_first(&self) {
        let first = self
            .queue
            .borrow()
            .front()
            .map(|waiter| waiter.waker.clone());
        if let Some(waker) = first {
            waker.wake();
        }
    }

    fn is_first(&self, ticket: u64) -> bool {
        self.queue
            .borrow()
            .front()
            .is_some_and(|waiter| waiter.ticket == ticket)
    }

    /// Removes a waiter from the queue.
    fn leave(&self, ticket: u64) {
        let mut queue = self.queue.borrow_mut();
        if let Ok(index) = queue.binary_search_by_key(&ticket, |waiter| waiter.ticket) {
            queue.remove(index);
        }
        drop(queue);

        // The new head of the queue may not have been woken for the free credits.
        if self.free.get() > 0 {
            self.wake_first();
        }
    }

    /// Adds a waiter behind all others of its kind, and returns its ticket.
    fn enqueue(&self, waker: &Waker, is_urgent: bool) -> u64 {
        let ticket = self.next_ticket.replace(self.next_ticket.get() + 1);
        let ticket = if is_urgent {
            ticket
        } else {
            ticket + ORDINARY_TICKETS
        };

        let mut queue = self.queue.borrow_mut();
        let index = queue.partition_point(|waiter| waiter.ticket < ticket);
        let waker = waker.clone();
        queue.insert(index, Waiter { ticket, waker });
        ticket
    }

    /// Updates a waiter's waker.
    fn renew(&self, ticket: u64, waker: &Waker) {
        let mut queue = self.queue.borrow_mut();
        let index = queue.binary_search_by_key(&ticket, |waiter| waiter.ticket);
        let index = index.expect("a waiter stays queued until it leaves");
        queue[index].waker.clone_from(waker);
    }
}

/// The future returned by [`Credits::take`]. Dropping it leaves the queue.
pub(super) struct Take<'a> {
    credits: &'a Credits,
    is_urgent: bool,
    /// The place in the queue. `None` until a poll has returned `Pending`, and again once the
    /// credit has been taken.
    ticket: Option<u64>,
}

impl Future for Take<'_> {
    type Output = Result<(), CreditsClosed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let credits = self.credits;
        if credits.is_closed() {
            return Poll::Ready(Err(CreditsClosed));
        }

        // On the first poll, take a credit at once if possible, and join the queue otherwise. A new
        // ticket is stored in `self.ticket` only below, if this poll has to return `Pending`.
        let ticket = match self.ticket {
            None if credits.try_take() => return Poll::Ready(Ok(())),
            None => credits.enqueue(cx.waker(), self.is_urgent),
            Some(ticket) => ticket,
        };

        // Only the head of the queue may take a credit, and an ordinary request must leave the
        // reserved credits.
        let reserved = if self.is_urgent {
            0
        } else {
            credits.reserved.get()
        };
        if credits.free.get() > reserved && credits.is_first(ticket) {
            credits.free.set(credits.free.get() - 1);
            self.ticket = None;
            credits.leave(ticket);
            return Poll::Ready(Ok(()));
        }

        // Keep waiting, and store the ticket for the next poll.
        if self.ticket.is_none() {
            // This is the first poll, so count the wait. `enqueue` has already stored the waker.
            credits.waits.set(credits.waits.get() + 1);
        } else {
            // The waker of a later poll may differ from the stored waker.
            credits.renew(ticket, cx.waker());
        }
        self.ticket = Some(ticket);
        Poll::Pending
    }
}

impl Drop for Take<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.credits.leave(ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn urgent_request_gets_a_reserved_credit_while_others_wait() {
        let credits = Credits::new(3);
        credits.reserve(1);
        assert!(credits.try_take() && credits.try_take() && !credits.try_take());
        let mut ordinary = credits.take(false);
        assert_eq!((&mut ordinary).now_or_never(), None);
        assert_eq!(credits.take(true).now_or_never(), Some(Ok(())));

        let mut urgent = credits.take(true);
        assert_eq!((&mut urgent).now_or_never(), None);
        credits.release();
        assert_eq!((&mut ordinary).now_or_never(), None);
        assert_eq!(urgent.now_or_never(), Some(Ok(())));
        credits.release();
        credits.release();
        assert_eq!(ordinary.now_or_never(), Some(Ok(())));
    }
}
