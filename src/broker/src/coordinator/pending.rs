//! Tracks requests that await a coordinator reply, both on the coordinator's shard and on the shard
//! that forwarded them.
//!
//! A caller registers its request with [`PendingRequests::begin`], and gets an ID and a [`Slot`] to
//! wait on. Whoever produces the reply passes the ID to [`PendingRequests::complete`], which fills
//! the slot.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tailwater_coordinator::CoordinatorError;
use tailwater_shards::sync::Notify;

/// A coordinator's reply, or the reason why it could not handle the request.
pub(crate) type ReplyResult<R> = Result<R, CoordinatorError>;

/// A reply, with the offset up to which the coordinator's log must be committed before it is sent.
#[derive(Debug)]
pub(crate) struct CompletedReply<R> {
    pub(crate) result: ReplyResult<R>,
    /// `None` if the reply can be sent immediately.
    pub(crate) end_offset: Option<i64>,
}

/// A one-shot slot for a reply.
pub(crate) struct Slot<R> {
    completed: RefCell<Option<CompletedReply<R>>>,
    notify: Notify,
}

impl<R> Default for Slot<R> {
    fn default() -> Self {
        Self {
            completed: RefCell::new(None),
            notify: Notify::new(),
        }
    }
}

impl<R> Slot<R> {
    /// Stores the reply and wakes the waiter. Only the first reply is kept.
    pub(crate) fn complete(&self, completed: CompletedReply<R>) {
        self.completed.borrow_mut().get_or_insert(completed);
        self.notify.notify_all();
    }

    /// Takes the reply if it has arrived.
    pub(crate) fn take(&self) -> Option<CompletedReply<R>> {
        self.completed.borrow_mut().take()
    }

    /// Waits for the reply.
    pub(crate) async fn completed(&self) -> CompletedReply<R> {
        loop {
            let notified = self.notify.notified();
            if let Some(completed) = self.take() {
                return completed;
            }
            notified.await;
        }
    }
}

/// A bounded table of pending requests, keyed by IDs that are never reused.
pub(crate) struct PendingRequests<R> {
    slots: RefCell<BTreeMap<u64, Rc<Slot<R>>>>,
    /// The most recently assigned ID.
    last: RefCell<u64>,
    /// The limit on pending requests.
    max: usize,
}

impl<R> PendingRequests<R> {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            slots: RefCell::default(),
            last: RefCell::new(0),
            max,
        }
    }

    /// Registers a request and returns its ID and slot, or `None` if the table is full.
    pub(crate) fn begin(&self) -> Option<(u64, Rc<Slot<R>>)> {
        let mut slots = self.slots.borrow_mut();
        if slots.len() >= self.max {
            return None;
        }

        let mut last = self.last.borrow_mut();
        *last += 1;
        let slot = Rc::new(Slot::default());
        slots.insert(*last, slot.clone());
        Some((*last, slot))
    }

    /// Completes a request. Does nothing if it was cancelled.
    pub(crate) fn complete(&self, number: u64, completed: CompletedReply<R>) {
        let slot = self.slots.borrow_mut().remove(&number);
        if let Some(slot) = slot {
            slot.complete(completed);
        }
    }

    /// Returns whether a request still awaits its reply.
    pub(crate) fn contains(&self, number: u64) -> bool {
        self.slots.borrow().contains_key(&number)
    }

    /// Cancels a request. Returns whether it was still pending.
    pub(crate) fn forget(&self, number: u64) -> bool {
        self.slots.borrow_mut().remove(&number).is_some()
    }

    /// Fails all pending requests with the same error.
    pub(crate) fn fail_all(&self, error: CoordinatorError) {
        for slot in self.slots.take().into_values() {
            slot.complete(CompletedReply {
                result: Err(error),
                end_offset: None,
            });
        }
    }

    /// Returns the number of pending requests.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.slots.borrow().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection() -> CompletedReply<()> {
        CompletedReply {
            result: Err(CoordinatorError::NotCoordinator),
            end_offset: None,
        }
    }

    #[test]
    fn rejects_requests_at_limit() {
        let waiting = PendingRequests::<()>::new(2);
        let (first, _) = waiting.begin().unwrap();
        let (second, slot) = waiting.begin().unwrap();
        assert!(waiting.begin().is_none());
        assert!(waiting.forget(first) && !waiting.forget(first));
        assert!(
            waiting.begin().is_some(),
            "a cancelled request frees its slot"
        );
        waiting.complete(second, rejection());
        assert!(slot.take().is_some());
        assert_eq!(waiting.len(), 1);
    }

    #[test]
    fn reply_to_cancelled_request_is_dropped() {
        let waiting = PendingRequests::new(1);
        let (number, slot) = waiting.begin().unwrap();
        waiting.forget(number);
        waiting.complete(number, rejection());
        assert!(slot.take().is_none());
    }

    #[test]
    fn fail_all_completes_every_request() {
        let waiting = PendingRequests::<()>::new(2);
        let slots = [waiting.begin().unwrap().1, waiting.begin().unwrap().1];
        waiting.fail_all(CoordinatorError::NotAvailable);
        for slot in slots {
            let completed = slot.take().unwrap();
            assert_eq!(completed.result, Err(CoordinatorError::NotAvailable));
        }
        assert_eq!(waiting.len(), 0);
    }
}
