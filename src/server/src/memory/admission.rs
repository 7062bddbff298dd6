//! The memory and the permits that a request holds, from reading its *frame* (its length-prefixed
//! bytes) until its response is sent. All come from the budgets of one *shard* (server thread).
//!
//! Each request has an [`Admission`], in which the router and the handlers store what they acquire
//! for it. *Working memory* covers a large request in decoded form. A client *lags* if it is slow
//! to read its responses.
//!
//! | resource | source | held until |
//! |---|---|---|
//! | frame bytes | [`RequestMemory`] | the response is encoded, or a coordinator has taken the request over |
//! | a permit, if the request is large and its client lags | [`LargeResponses`](crate::request::large_responses::LargeResponses) | the response is encoded |
//! | working memory, if the request is large | [`RequestMemory`] | the response is encoded; for Produce and Fetch, sent |
//! | the permit to build a large response | [`LargeResponses`](crate::request::large_responses::LargeResponses) | memory for the response is reserved |
//! | response bytes | [`ResponseMemory`](tailwater_broker::response_memory::ResponseMemory) | they are written to the socket |
//!
//! Invariant: resources are acquired in this order, and a request that holds a resource never waits
//! for an earlier one. Requests therefore cannot deadlock: each either finishes, or waits for its
//! own client, whose connection is closed if it stalls. Dropping a request at any point cancels it.
//!
//! The slots in the queues between shards are not tracked here. A slot belongs to one message and
//! stays taken until the other shard replies, even if the request was dropped. The same applies to
//! the broker's limits on such messages.

use tailwater_broker::response_memory::ResponseReservation;
use tailwater_shards::{Counter, count};

use crate::fair_queue::FairPermit;
use crate::memory::request_memory::{Charge, RequestMemory};

/// The resources held by one request, released on drop. The default holds nothing. The permits are
/// boxed, because every request has an `Admission` and few have a permit.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    frame: Option<Charge>,
    lagging_permit: Option<Box<FairPermit>>,
    working: Option<Charge>,
    build_permit: Option<Box<FairPermit>>,
    response: Option<ResponseReservation>,
}

impl Admission {
    /// Starts tracking the resources of a request whose frame has been read.
    pub(crate) fn new(frame: Charge) -> Self {
        Self {
            frame: Some(frame),
            ..Self::default()
        }
    }

    /// *Parks* the request: moves its memory reservations to the pool for long-polling requests, so
    /// that its wait does not block other requests. Returns `false` if that pool is full, in which
    /// case the request must not wait.
    pub(crate) fn park(&mut self, memory: &RequestMemory) -> bool {
        let parked = self.try_park(memory);
        if !parked {
            count(Counter::DelayedFetchesSkipped);
        }
        parked
    }

    /// Like [`Self::park`], for a request that waits regardless of the result. A failure is not
    /// counted in the metrics.
    pub(crate) fn try_park(&mut self, memory: &RequestMemory) -> bool {
        let mut charges = self.frame.iter_mut().chain(&mut self.working);
        charges.all(|charge| memory.park(charge))
    }

    /// Releases the frame's memory, once the frame is dropped or accounted for elsewhere.
    pub(crate) fn release_frame(&mut self) {
        self.frame = None;
    }

    /// Releases the frame's memory and the working memory, once a coordinator has taken over the
    /// request.
    pub(crate) fn release_request(&mut self) {
        self.frame = None;
        self.working = None;
    }

    /// Records the permit for a large request from a lagging client (one that is slow to read its
    /// responses).
    pub(crate) fn take_lagging_permit(&mut self, permit: FairPermit) {
        self.lagging_permit = Some(Box::new(permit));
    }

    /// Records the working memory that was reserved for a large request.
    pub(crate) fn take_working(&mut self, working: Charge) {
        self.working = Some(working);
    }

    /// Releases the working memory.
    pub(crate) fn release_working(&mut self) {
        self.working = None;
    }

    /// Records the permit to build a large response.
    pub(crate) fn take_build_permit(&mut self, build_permit: FairPermit) {
        assert!(
            self.build_permit.is_none() && self.response.is_none(),
            "resources must be acquired in order"
        );
        self.build_permit = Some(Box::new(build_permit));
    }

    /// Releases the frame and the permits once the response is encoded, and keeps the response's
    /// memory instead.
    pub(crate) fn responded(&mut self, response: Option<ResponseReservation>) {
        self.frame = None;
        self.lagging_permit = None;
        self.build_permit = None;
        self.response = response;
    }

    /// Returns the response's memory reservation.
    pub(crate) fn response(&mut self) -> Option<&mut ResponseReservation> {
        self.response.as_mut()
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use futures_util::FutureExt;
    use tailwater_broker::response_memory::ResponseMemory;
    use tailwater_shards::sim::Simulation;

    use super::*;
    use crate::fair_queue::FairSemaphore;

    #[test]
    fn dropped_request_releases_all_resources() {
        Simulation::new(1).run(async {
            const ALL: u64 = 8 << 20;
            let requests = RequestMemory::new(ALL);
            let replies = ResponseMemory::new(ALL);
            let permits = FairSemaphore::new(1, 1);
            let owner = "alice".into();
            let taken = || {
                (
                    ALL - requests.available(),
                    u8::from(permits.acquire(&owner).now_or_never().is_none()),
                    replies.held(),
                )
            };
            for has_response in [false, true] {
                let mut admission = Admission::new(requests.charge(100, &Rc::default()).await);
                admission.take_build_permit(permits.acquire(&owner).await);
                assert_eq!(taken(), (100, 1, 0));
                if has_response {
                    admission.responded(Some(replies.reserve(5000, false).await));
                    assert_eq!(taken(), (0, 0, 5000));
                }
                drop(admission);
                assert_eq!(taken(), (0, 0, 0));
            }
        });
    }
}
