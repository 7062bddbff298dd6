//! The state of one request on a connection, from its decoding until its response is sent.
//!
//! The connection's `Service` creates an [`InFlightRequest`] and later fills in its [`Reply`]. The
//! connection reads the [`RequestOrdering`] to decide when the request may start, and sends the
//! reply.
//!
//! A small produce request is nearly all overhead, so it takes one allocation and normally creates
//! no future: its results replace its batches in place. Every other request runs as a boxed future,
//! because every idle connection would otherwise contain the largest handler's future.

use tailwater_shards::Instant;
use tailwater_wire::Encoded;

use crate::memory::admission::Admission;
use crate::observability::request_stages::Stages;
use crate::observability::slow_request::SlowRequestInfo;

/// A request together with its response and timings.
pub(crate) struct InFlightRequest<R> {
    /// The service's state for the request.
    pub(crate) request: R,
    pub(crate) ordering: RequestOrdering,
    /// The size of the request as it was received, without its length prefix.
    pub(crate) frame_bytes: usize,
    /// The timestamps for the latency metrics.
    pub(crate) stages: Stages,
    /// Empty until the service reports that the response is ready.
    pub(crate) reply: Reply,
}

/// When a request may start relative to others on its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOrdering {
    /// Starts after all earlier responses are sent.
    Exclusive,
    /// Starts after all earlier responses are sent, then may wait for a long time. Cancelled if the
    /// client disconnects.
    ExclusiveLongPoll,
    /// May start while earlier requests are in flight.
    Pipelined,
}

/// The outgoing result of one request.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The encoded response. Empty if there is no response, and for a pipelined request, whose
    /// response goes to a buffer of the connection.
    pub(crate) response: Encoded,
    /// The memory reservations that are held until the response is sent.
    pub(crate) admission: Admission,
    /// Whether to close the connection after sending. This is the only way to signal an error to an
    /// `acks=0` producer.
    pub(crate) then_close: bool,
    /// Whether the request runs again for a further response, unless another request has arrived. A
    /// follower's streaming fetch does that.
    pub(crate) then_continue: bool,
    /// Set if the request's timings are to be recorded: it is slow, or its client ID asks for every
    /// request to be recorded.
    pub(crate) slow_request: Option<Box<SlowRequestInfo>>,
}

impl<R> InFlightRequest<R> {
    #[inline]
    pub(crate) fn new(
        request: R,
        ordering: RequestOrdering,
        frame_bytes: usize,
        stages: Stages,
    ) -> Self {
        Self {
            request,
            ordering,
            frame_bytes,
            stages,
            reply: Reply::default(),
        }
    }

    /// Returns whether the request may be in flight together with others.
    pub(super) fn overlaps(&self) -> bool {
        self.ordering == RequestOrdering::Pipelined
    }

    /// Prepares the request for a further response. The metrics count that as a request that has
    /// arrived at time `at`.
    pub(super) fn restart(&mut self, at: Instant) {
        self.reply = Reply::default();
        if let Some(api) = self.stages.api {
            self.stages = Stages::new(api, at, at);
        }
    }

    /// Records the request's timings once its response is sent.
    pub(super) fn replied(&mut self, at: Instant) {
        self.stages.replied(at);
        if let Some(slow_request) = self.reply.slow_request.take() {
            slow_request.record(&self.stages);
        }
        tracing::trace!(stages = ?self.stages, "response sent");
    }
}
