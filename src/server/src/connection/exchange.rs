//! A request and its reply: the one structure that a connection has of them, from the frame to the socket.

use tailwater_shards::Instant;
use tailwater_wire::Encoded;

use crate::admission::Admission;
use crate::stages::Stages;
use crate::whose::Whose;

/// See the module.
pub(crate) struct Exchange<R> {
    /// What the service keeps.
    pub(crate) request: R,
    pub(crate) begins: Begins,
    pub(crate) frame_bytes: usize,
    pub(crate) stages: Stages,
    /// Empty until the service says that it is ready.
    pub(crate) reply: Reply,
}

/// When a request may begin on its connection, and how long it may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Begins {
    /// When all before it are answered.
    Alone,
    /// The same; then it waits for something to happen, and is forgotten when its client goes.
    AloneAndParks,
    /// While earlier ones of its kind are in flight.
    Overlapping,
}

/// What leaves the connection for one request.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The answer as it goes to the socket; without pieces for a request that has none, or that overlaps others.
    pub(crate) answer: Encoded,
    /// Held until the answer has left.
    pub(crate) admission: Admission,
    /// Whether the connection ends once this has left: the only way to tell an `acks=0`
    /// producer of an error.
    pub(crate) then_close: bool,
    /// Of a request that operators are to be told of.
    pub(crate) whose: Option<Box<Whose>>,
}

impl<R> Exchange<R> {
    #[inline]
    pub(crate) fn new(request: R, begins: Begins, frame_bytes: usize, stages: Stages) -> Self {
        Self {
            request,
            begins,
            frame_bytes,
            stages,
            reply: Reply::default(),
        }
    }

    pub(super) fn overlaps(&self) -> bool {
        self.begins == Begins::Overlapping
    }

    /// The reply has left: the request is over, and is recorded.
    pub(super) fn replied(&mut self, at: Instant) {
        self.stages.replied(at);
        if let Some(whose) = self.reply.whose.take() {
            whose.tell(&self.stages);
        }
        tracing::trace!(stages = ?self.stages, "answered");
    }
}
