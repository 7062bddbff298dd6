//! The queue of started requests on one connection, which keeps responses in request order.
//! Independent of sockets and APIs.
//!
//! Only the oldest request without a response is polled: later ones cannot be sent before it, and
//! they make progress without being polled.
//!
//! The connection checks `admits` before it starts a request, and then calls `push`. To respond, it
//! calls `poll_ready`, writes the responses, and removes their requests with `pop_sent`. Only a
//! *pipelined* request (a produce) can join a queue that has other requests. Any other request is
//! *exclusive*: it starts only when the queue is empty.
//!
//! Invariant: at most [`IN_FLIGHT_COUNT_MAX`] requests and [`IN_FLIGHT_BYTES_MAX`] bytes (or one
//! larger request) are in flight.

use std::collections::VecDeque;
use std::task::Poll;

use super::{InFlightRequest, Reply};
use crate::constants::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_COUNT_MAX};

/// Requests in flight on one connection.
pub(super) struct InFlight<R> {
    /// The requests, oldest first.
    requests: VecDeque<Box<InFlightRequest<R>>>,
    /// The number of requests at the front whose responses are being written.
    ready: usize,
    /// The total size of the requests' frames.
    bytes: usize,
}

impl<R> Default for InFlight<R> {
    fn default() -> Self {
        Self {
            requests: VecDeque::new(),
            ready: 0,
            bytes: 0,
        }
    }
}

impl<R> InFlight<R> {
    /// Returns whether a request may start. Any request may start when the queue is empty.
    /// Otherwise only a pipelined request may start, and only within the in-flight limits.
    pub(super) fn admits(&self, pending: &InFlightRequest<R>) -> bool {
        if self.is_empty() {
            return true;
        }
        pending.overlaps()
            && self.requests.len() < IN_FLIGHT_COUNT_MAX
            && self.bytes + pending.frame_bytes <= IN_FLIGHT_BYTES_MAX
    }

    /// Returns whether all responses have been sent.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Appends a request that has finished its ordered stage (the part that must run in request
    /// order).
    pub(super) fn push(&mut self, pending: Box<InFlightRequest<R>>) {
        assert!(self.admits(&pending), "the request was admitted");
        self.bytes += pending.frame_bytes;
        self.requests.push_back(pending);
    }

    /// Polls the requests with `poll`, oldest first, and marks them as ready until one is pending.
    /// Returns the oldest request's reply, or `Pending` if that request is not ready.
    pub(super) fn poll_ready(
        &mut self,
        mut poll: impl FnMut(&mut InFlightRequest<R>) -> Poll<()>,
    ) -> Poll<&mut Reply> {
        assert_eq!(self.ready, 0, "the previous responses were sent");

        while let Some(oldest) = self.requests.get_mut(self.ready)
            && poll(oldest).is_ready()
        {
            let has_own_response = oldest.reply.response.total_bytes > 0;
            assert!(
                self.ready == 0 || !has_own_response,
                "only an exclusive request, which is always first, has its own response buffer"
            );
            self.ready += 1;
        }

        match self.ready {
            0 => Poll::Pending,
            _ => Poll::Ready(&mut self.requests[0].reply),
        }
    }

    /// Removes the oldest ready request. Call only after all ready responses are sent.
    pub(super) fn pop_sent(&mut self) -> Option<Box<InFlightRequest<R>>> {
        self.ready = self.ready.checked_sub(1)?;
        let pending = self.requests.pop_front()?;
        self.bytes -= pending.frame_bytes;
        Some(pending)
    }
}

#[cfg(test)]
#[path = "in_flight_tests.rs"]
mod tests;
