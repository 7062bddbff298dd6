//! All that a request has taken of its shard, from its frame until its answer has left.
//!
//! | taken | from | until |
//! |---|---|---|
//! | its frame's bytes | [`RequestMemory`] | the answer is encoded, or a coordinator has taken the request over |
//! | a permit, if it is large and its client lags | [`LargeReplies`](crate::large_replies::LargeReplies) | the response is encoded |
//! | working memory, if it is large | [`RequestMemory`] | the response is encoded; for Produce and Fetch, sent |
//! | the turn to make a large answer | [`LargeReplies`](crate::large_replies::LargeReplies) | the answer's bytes are held |
//! | its answer's bytes | [`ReplyMemory`](tailwater_broker::fetch::ReplyMemory) | the socket has taken them |
//!
//! Invariant: they are taken in this order, and a request that holds one waits for none above it. So a request that
//! holds one can always finish, or be closed (`pressure`). A request gives up by being dropped, wherever it is.
//!
//! Credits of the mesh are not here: a credit belongs to one message, and lasts until the other shard has
//! replied, though the request may have been dropped. The same goes for the broker's bounds on such messages.

use tailwater_broker::fetch::HeldReply;
use tailwater_shards::sync::Permit;
use tailwater_shards::{Counter, count};

use crate::request_memory::{Charge, RequestMemory};

/// Dropping it gives everything back. The default holds nothing.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    frame: Option<Charge>,
    lagging_permit: Option<Permit>,
    working: Option<Charge>,
    turn: Option<Permit>,
    answer: Option<HeldReply>,
}

impl Admission {
    /// Of a request whose frame has been read.
    pub(crate) fn new(frame: Charge) -> Self {
        Self {
            frame: Some(frame),
            ..Self::default()
        }
    }

    /// Moves the frame to the memory of requests that wait for long. `false`: there is no room, and the
    /// request must not wait.
    pub(crate) fn park(&mut self, memory: &RequestMemory) -> bool {
        let mut charges = self.frame.iter_mut().chain(&mut self.working);
        let parked = charges.all(|charge| memory.park(charge));
        if !parked {
            count(Counter::FetchesNotParked);
        }
        parked
    }

    /// Nothing of the frame is kept any more, or it counts elsewhere.
    pub(crate) fn release_frame(&mut self) {
        self.frame = None;
    }

    /// Releases the frame and the working memory: a coordinator has taken the request over.
    pub(crate) fn release_request(&mut self) {
        (self.frame, self.working) = (None, None);
    }

    /// Records the permit for a large request of a client that lags.
    pub(crate) fn take_lagging_permit(&mut self, permit: Permit) {
        self.lagging_permit = Some(permit);
    }

    /// Records the working memory that was reserved for a large request.
    pub(crate) fn take_working(&mut self, working: Charge) {
        self.working = Some(working);
    }

    /// Releases the working memory.
    pub(crate) fn release_working(&mut self) {
        self.working = None;
    }

    /// The request's turn has come to make a large answer.
    pub(crate) fn take_turn(&mut self, turn: Permit) {
        assert!(
            self.turn.is_none() && self.answer.is_none(),
            "taken in order"
        );
        self.turn = Some(turn);
    }

    /// Releases the frame and the turn once the response is encoded, and keeps the response's memory instead.
    pub(crate) fn answered(&mut self, answer: Option<HeldReply>) {
        (self.frame, self.lagging_permit, self.turn) = (None, None, None);
        self.answer = answer;
    }

    /// What the answer holds.
    pub(crate) fn answer(&mut self) -> Option<&mut HeldReply> {
        self.answer.as_mut()
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tailwater_broker::fetch::ReplyMemory;
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::sync::Semaphore;

    use super::*;

    #[test]
    fn a_request_that_is_dropped_before_or_after_its_answer_gives_everything_back() {
        Simulation::new(1).run(async {
            const ALL: u64 = 8 << 20;
            let (requests, replies) = (RequestMemory::new(ALL), ReplyMemory::new(ALL));
            let line = Semaphore::new(1);
            let taken = || {
                (
                    ALL - requests.available(),
                    1 - line.available(),
                    replies.held(),
                )
            };
            for is_answered in [false, true] {
                let mut admission = Admission::new(requests.charge(100, &Rc::default()).await);
                admission.take_turn(line.acquire(1).await);
                assert_eq!(taken(), (100, 1, 0));
                if is_answered {
                    admission.answered(Some(replies.reserve(5000, false).await));
                    assert_eq!(taken(), (0, 0, 5000));
                }
                drop(admission);
                assert_eq!(taken(), (0, 0, 0));
            }
        });
    }
}
