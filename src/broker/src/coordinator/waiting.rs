//! Tracks requests that await a coordinator reply, both on the coordinator's shard and on the shard that forwarded
//! them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tailwater_coordinator::Trouble;
use tailwater_shards::sync::Notify;

/// A coordinator's reply, or the reason why it could not handle the request.
pub(crate) type Answer<R> = Result<R, Trouble>;

/// A reply, with the offset up to which the coordinator's log must be durable before it is sent.
#[derive(Debug)]
pub(crate) struct Settled<R> {
    pub(crate) answer: Answer<R>,
    pub(crate) durable: Option<i64>,
}

/// A one-shot slot for a reply.
pub(crate) struct Slot<R> {
    settled: RefCell<Option<Settled<R>>>,
    bell: Notify,
}

impl<R> Default for Slot<R> {
    fn default() -> Self {
        Self {
            settled: RefCell::new(None),
            bell: Notify::new(),
        }
    }
}

impl<R> Slot<R> {
    /// Stores the reply and wakes the waiter. Only the first reply is kept.
    pub(crate) fn settle(&self, settled: Settled<R>) {
        self.settled.borrow_mut().get_or_insert(settled);
        self.bell.notify_all();
    }

    /// Takes the reply if it has arrived.
    pub(crate) fn take(&self) -> Option<Settled<R>> {
        self.settled.borrow_mut().take()
    }

    /// Waits for the reply.
    pub(crate) async fn settled(&self) -> Settled<R> {
        loop {
            let rung = self.bell.notified();
            if let Some(settled) = self.take() {
                return settled;
            }
            rung.await;
        }
    }
}

/// A bounded table of pending requests, keyed by IDs that are never reused.
pub(crate) struct Waiting<R> {
    slots: RefCell<BTreeMap<u64, Rc<Slot<R>>>>,
    last: RefCell<u64>,
    max: usize,
}

impl<R> Waiting<R> {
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
    pub(crate) fn settle(&self, number: u64, settled: Settled<R>) {
        let slot = self.slots.borrow_mut().remove(&number);
        if let Some(slot) = slot {
            slot.settle(settled);
        }
    }

    /// Cancels a request. Returns whether it was still pending.
    pub(crate) fn forget(&self, number: u64) -> bool {
        self.slots.borrow_mut().remove(&number).is_some()
    }

    /// Fails all pending requests with the same error.
    pub(crate) fn refuse_all(&self, trouble: Trouble) {
        for slot in self.slots.take().into_values() {
            slot.settle(Settled {
                answer: Err(trouble),
                durable: None,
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

    fn refusal() -> Settled<()> {
        Settled {
            answer: Err(Trouble::NotCoordinator),
            durable: None,
        }
    }

    #[test]
    fn no_more_wait_than_may() {
        let waiting = Waiting::<()>::new(2);
        let (first, _) = waiting.begin().unwrap();
        let (second, slot) = waiting.begin().unwrap();
        assert!(waiting.begin().is_none());
        assert!(waiting.forget(first) && !waiting.forget(first));
        assert!(waiting.begin().is_some(), "a cancelled request frees its slot");
        waiting.settle(second, refusal());
        assert!(slot.take().is_some());
        assert_eq!(waiting.len(), 1);
    }

    #[test]
    fn an_answer_to_one_that_has_gone_is_dropped() {
        let waiting = Waiting::new(1);
        let (number, slot) = waiting.begin().unwrap();
        waiting.forget(number);
        waiting.settle(number, refusal());
        assert!(slot.take().is_none());
    }

    #[test]
    fn a_refusal_of_all_reaches_all() {
        let waiting = Waiting::<()>::new(2);
        let slots = [waiting.begin().unwrap().1, waiting.begin().unwrap().1];
        waiting.refuse_all(Trouble::NotAvailable);
        for slot in slots {
            let settled = slot.take().unwrap();
            assert_eq!(settled.answer, Err(Trouble::NotAvailable));
        }
        assert_eq!(waiting.len(), 0);
    }
}
