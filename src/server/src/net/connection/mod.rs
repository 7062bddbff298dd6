//! One client connection: reads requests and sends responses in order.
//!
//! Owns the socket and request ordering. API logic is behind [`Service`], which decodes frames, starts requests and
//! produces responses.
//!
//! A connection is a state machine with three steps: *reading* reads one frame ahead, the *ordered stage* runs the part
//! of each request that must execute in request order, and *writing* sends responses. A request passes through them as
//! one boxed [`InFlightRequest`], which never moves.
//!
//! Invariants: request n finishes its ordered stage before request n+1 starts its own; a request that is not pipelined
//! starts only after all earlier responses are sent; responses are sent in request order.

mod control;
mod frame_reader;
mod in_flight;
mod request;
mod send;
mod socket_wait;
mod transport;

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_shards::{
    Counter, Instant, Sleep, Stage, count, now, poll_max, sleep_until, wake_after_io,
};
use tailwater_wire::WireError;

pub(crate) use control::{ConnectionCommand, ConnectionControl};
#[cfg(feature = "fuzzing")]
pub(crate) use frame_reader::ByteSource;
pub(crate) use frame_reader::{Frame, FrameError, FrameReader, Scratch, scratch};
use in_flight::InFlight;
pub(crate) use request::{InFlightRequest, Reply, RequestOrdering};
pub(crate) use send::SendError;
use send::Unsent;
pub(crate) use socket_wait::PauseDetector;
use socket_wait::SocketWaits;
pub(crate) use transport::Transport;

use crate::constants::{
    DISCONNECT_CHECK_INTERVAL, READ_STEP_BYTES, ROUNDS_PER_POLL_MAX, SOCKET_WAIT_MIN,
};
use crate::memory::request_memory::RequestMemory;

/// The request processing behind a connection.
pub(crate) trait Service {
    /// The service's per-request state.
    type Request;

    /// Decodes a frame. The request must keep the frame's memory reservation as long as it keeps any of its bytes.
    ///
    /// # Errors
    /// The reason for closing the connection.
    fn decode(&self, frame: Frame) -> Result<Box<InFlightRequest<Self::Request>>, CloseReason>;

    /// Starts a request's ordered stage, the part that must run in request order. Returns `true` if the stage completed
    /// immediately.
    fn begin(&self, pending: &mut InFlightRequest<Self::Request>) -> bool;

    /// Completes an ordered stage that [`Self::begin`] left unfinished. The future returns the request.
    fn finish_ordering(
        &self,
        pending: Box<InFlightRequest<Self::Request>>,
    ) -> OrderedStage<'_, Self::Request>;

    /// Polls for the response of a request that has finished its ordered stage. A pipelined request appends its
    /// response to `pipelined_responses`; any other stores it in its [`Reply`].
    fn poll_reply(
        &self,
        pending: &mut InFlightRequest<Self::Request>,
        cx: &mut Context<'_>,
        pipelined_responses: &mut BytesMut,
    ) -> Poll<()>;
}

/// A future that runs a request's ordered stage (the part that must run in request order) and returns the request.
pub(crate) type OrderedStage<'a, R> = LocalBoxFuture<'a, Box<InFlightRequest<R>>>;

/// The reason that a connection closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("closed by the client")]
    ByPeer,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Malformed(#[from] WireError),
    #[error("{0}")]
    Send(#[from] SendError),
    #[error("{0}")]
    Authentication(#[from] AuthStateError),
    #[error(
        "a request failed: an acks=0 produce, authentication, or a malformed or oversized message"
    )]
    RequestFailed,
    #[error("the server is shutting down")]
    Drained,
    #[error("closed by the broker: idle timeout, stalled client or shutdown")]
    Closed,
}

/// A request that is not allowed in the connection's authentication state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct AuthStateError(pub(crate) String);

/// The shard resources that a connection uses.
pub(crate) struct Resources {
    /// The shard's request memory.
    pub(crate) request_memory: RequestMemory,
    /// The shard's read buffer.
    pub(crate) scratch: Scratch,
    /// `socket.request.max.bytes`.
    pub(crate) request_bytes_max: usize,
}

/// Serves a connection until it closes.
pub(crate) async fn serve<S: Service>(
    transport: Rc<Transport>,
    control: Rc<ConnectionControl>,
    resources: Resources,
    pauses: Rc<PauseDetector>,
    service: &S,
) -> CloseReason {
    let frames = FrameReader::new(Rc::clone(&transport), resources, Rc::clone(&control));
    let mut connection = Connection {
        service,
        transport: &transport,
        control: &control,
        frames,
        next: None,
        next_socket_wait: Duration::ZERO,
        next_held_in: None,
        socket_waits: SocketWaits::new(pauses),
        last_response: Instant::from_nanos(0),
        ordered: Ordered::Idle,
        in_flight: InFlight::default(),
        pipelined_responses: BytesMut::new(),
        unsent: None,
        close_reason: None,
        may_read: true,
        may_write: true,
    };
    poll_fn(|cx| control.timed(|| connection.poll(cx))).await
}

struct Connection<'a, S: Service> {
    service: &'a S,
    transport: &'a Transport,
    control: &'a ConnectionControl,
    frames: FrameReader<Rc<Transport>>,
    /// The frame read ahead.
    next: Option<Frame>,
    /// How long that frame waited in the socket.
    next_socket_wait: Duration,
    /// The stage in which it waits now, if it cannot be decoded at once.
    next_held_in: Option<Stage>,
    socket_waits: SocketWaits,
    last_response: Instant,
    ordered: Ordered<'a, S::Request>,
    in_flight: InFlight<S::Request>,
    /// The buffer for pipelined responses that are sent together. Empty between polls.
    pipelined_responses: BytesMut,
    /// Response bytes that the socket has not accepted yet.
    unsent: Option<Box<Unsent>>,
    /// The reason that reading has stopped.
    close_reason: Option<CloseReason>,
    /// Whether reading (or, for `may_write`, writing) is still worth trying in this poll. Both start as `true`, because
    /// a wakeup does not say which direction is ready, and each is cleared once its direction returns pending.
    may_read: bool,
    may_write: bool,
}

/// The state of the ordered stage, which starts the connection's requests one at a time.
enum Ordered<'a, R> {
    /// Ready for the next frame.
    Idle,
    /// Throttled, because the client exceeded a quota.
    Muted(Sleep),
    /// A decoded request is waiting for earlier in-flight requests before it can start.
    Waits(Box<InFlightRequest<R>>),
    /// A request is executing. The timer schedules the next disconnect check for a long poll.
    Runs(OrderedStage<'a, R>, Option<Sleep>),
    /// No more requests will start.
    Ended,
}

impl<S: Service> Connection<'_, S> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        self.control.register(cx);
        match self.control.order() {
            ConnectionCommand::Serve => {}
            ConnectionCommand::Drain => {
                self.next = None;
                self.end_input(CloseReason::Drained);
            }
            ConnectionCommand::Close => return Poll::Ready(CloseReason::Closed),
        }
        self.control.usage.begin_poll();
        self.may_read = true;
        self.may_write = true;
        self.read(cx);
        // The start time for limiting this poll's duration. Taken only after the first iteration, which is usually the
        // only one.
        let mut began = None;
        for _ in 0..ROUNDS_PER_POLL_MAX {
            if self.may_begin() || matches!(self.ordered, Ordered::Muted(_) | Ordered::Runs(..)) {
                _ = self.poll_begin(cx);
            }
            if self.may_write {
                match self.poll_write(cx) {
                    Poll::Ready(Err(close_reason)) => return Poll::Ready(close_reason),
                    written => self.may_write = written.is_ready(),
                }
            }
            self.read(cx);
            if self.control.is_parked() && self.is_abandoned(cx) {
                self.ordered = Ordered::Ended;
            }
            if matches!(self.ordered, Ordered::Ended) && self.in_flight.is_empty() {
                // Mark the connection idle, so that the idle timeout bounds the wait for the final flush.
                self.control.set_busy(false);
                ready!(self.transport.poll_flush(cx));
                return Poll::Ready(self.close_reason.take().unwrap_or(CloseReason::ByPeer));
            }
            if !self.may_begin() {
                return Poll::Pending;
            }
            let at = now();
            if at - *began.get_or_insert(at) >= poll_max() {
                break;
            }
        }
        wake_after_io(cx);
        Poll::Pending
    }

    /// Reads the next frame while the previous request is still being processed. At most one frame is read ahead.
    fn read(&mut self, cx: &mut Context<'_>) {
        if !self.may_read || self.next.is_some() || self.close_reason.is_some() {
            return;
        }
        match self.frames.poll_next(cx) {
            Poll::Pending => self.may_read = false,
            Poll::Ready(Ok(Some(frame))) => {
                self.next_socket_wait = self.socket_wait(&frame);
                self.next_held_in =
                    (!matches!(self.ordered, Ordered::Idle)).then_some(Stage::RequestQueue);
                self.next = Some(frame);
                self.control.set_has_next_request(true);
            }
            Poll::Ready(Ok(None)) => self.end_input(CloseReason::ByPeer),
            Poll::Ready(Err(error)) => self.end_input(error.into()),
        }
    }

    /// Returns how long a frame that was just read had waited for the shard. That takes a system call, which is made only
    /// after a pause and for a connection that has been idle for a while.
    #[inline]
    fn socket_wait(&mut self, frame: &Frame) -> Duration {
        let bytes_ahead = self.frames.bytes_ahead();
        let requests_ahead = (size_of::<i32>() + frame.bytes.len() + bytes_ahead < READ_STEP_BYTES)
            .then(|| bytes_ahead / frame.bytes.len().max(1));
        let last_arrival = || {
            let age = self.transport.since_last_receive().as_nanos() as u64;
            Instant::from_nanos(now().as_nanos().saturating_sub(age))
        };
        let waits = &mut self.socket_waits;
        if let Some(at) =
            waits.arrival_in_pause(frame.began, bytes_ahead, requests_ahead, last_arrival)
        {
            return frame.began - at;
        }
        let idle = frame.began - self.last_response;
        if idle < SOCKET_WAIT_MIN
            || !self.in_flight.is_empty()
            || !matches!(self.ordered, Ordered::Idle)
        {
            return Duration::ZERO;
        }
        let wait = self
            .transport
            .since_last_receive()
            .saturating_sub(frame.began.elapsed());
        if wait >= SOCKET_WAIT_MIN {
            wait.min(idle)
        } else {
            Duration::ZERO
        }
    }

    fn end_input(&mut self, reason: CloseReason) {
        self.close_reason.get_or_insert(reason);
        self.frames.forget();
    }

    /// Returns whether the ordered stage can make progress.
    fn may_begin(&self) -> bool {
        match &self.ordered {
            Ordered::Idle => self.next.is_some() || self.close_reason.is_some(),
            Ordered::Muted(_) => self.close_reason.is_some(),
            Ordered::Waits(pending) => self.in_flight.admits(pending),
            Ordered::Runs(..) | Ordered::Ended => false,
        }
    }

    /// Advances one request through the ordered stage as far as possible.
    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(self.ordered, Ordered::Idle)
            && let Some(until) = self.control.muted_until.take()
        {
            self.ordered = Ordered::Muted(sleep_until(until));
            self.next_held_in = Some(Stage::Throttle);
        }
        if let Ordered::Muted(timer) = &mut self.ordered {
            if self.close_reason.is_none() {
                ready!(timer.poll_unpin(cx));
            }
            self.ordered = Ordered::Idle;
        }
        if matches!(self.ordered, Ordered::Idle) {
            self.take_frame();
        } else if self.may_begin()
            && let Ordered::Waits(mut pending) = std::mem::replace(&mut self.ordered, Ordered::Idle)
        {
            pending.stages.stamp_begun();
            self.begin(pending);
        }
        if let Ordered::Runs(running, _) = &mut self.ordered {
            self.in_flight.push(ready!(running.poll_unpin(cx)));
            self.ordered = Ordered::Idle;
            // A large frame may have been waiting for the long poll to finish.
            self.may_read |= self.control.is_parked();
            self.control.set_parked(false);
        }
        Poll::Ready(())
    }

    fn take_frame(&mut self) {
        let Some(frame) = self.next.take() else {
            assert!(self.close_reason.is_some(), "the input has ended");
            self.ordered = Ordered::Ended;
            return;
        };
        self.control.set_has_next_request(false);
        let read_at = frame.began;
        let held = self.next_held_in.map(|stage| (stage, now().as_nanos()));
        let mut pending = match self.service.decode(frame) {
            Ok(pending) => pending,
            // Earlier requests still get responses; later bytes cannot be parsed.
            Err(error) => {
                count(Counter::ClosedBadRequest);
                return self.end_input(error);
            }
        };
        pending.stages.record_socket_wait(self.next_socket_wait);
        pending.stages.held = held;
        let overlaps = pending.overlaps();
        let at_once = self.in_flight.admits(&pending);
        if overlaps {
            self.socket_waits.record_produce(read_at);
        }
        // Skip the decode timestamp for a produce that starts immediately: its decoding and validation are timed as one
        // stage.
        if !(overlaps && at_once) {
            pending.stages.stamp_decoded();
        }
        if at_once {
            return self.begin(pending);
        }
        if overlaps {
            count(Counter::BackpressureInFlight);
        }
        self.ordered = Ordered::Waits(pending);
    }

    fn begin(&mut self, mut pending: Box<InFlightRequest<S::Request>>) {
        self.control.set_busy(true);
        let service = self.service;
        if service.begin(&mut pending) {
            return self.in_flight.push(pending);
        }
        self.control
            .set_parked(pending.ordering == RequestOrdering::ExclusiveLongPoll);
        self.ordered = Ordered::Runs(service.finish_ordering(pending), None);
    }

    /// Returns whether the long poll should be cancelled, because the client disconnected or the server is shutting
    /// down. A read-ahead frame hides the end of the stream, so in that case the socket is checked every [`DISCONNECT_CHECK_INTERVAL`].
    fn is_abandoned(&mut self, cx: &mut Context<'_>) -> bool {
        while let (Ordered::Runs(_, disconnect_check), Some(_)) = (&mut self.ordered, &self.next) {
            let timer = disconnect_check
                .get_or_insert_with(|| sleep_until(now() + DISCONNECT_CHECK_INTERVAL));
            if timer.poll_unpin(cx).is_pending() {
                break;
            }
            if self.transport.peer_has_closed() {
                return true;
            }
            *disconnect_check = None;
        }
        self.close_reason.is_some()
    }

    /// Sends responses in order, batching all that are ready. Ready when nothing is in flight.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        while !self.in_flight.is_empty() {
            if self.unsent.is_none() {
                let pipelined_responses = &mut self.pipelined_responses;
                let usage = &self.control.usage;
                let poll =
                    |pending: &mut _| self.service.poll_reply(pending, cx, pipelined_responses);
                let first = ready!(self.in_flight.poll_ready(poll));
                self.unsent = send::send(cx, self.transport, usage, first, pipelined_responses);
            }
            if let Some(unsent) = &mut self.unsent {
                ready!(unsent.poll(cx, self.transport))?;
                self.unsent = None;
            }
            let at = now();
            let mut closes = false;
            self.last_response = at;
            while let Some(mut pending) = self.in_flight.pop_sent() {
                self.control.responded(self.transport.given(), at);
                pending.replied(at);
                closes |= pending.reply.then_close;
            }
            if closes {
                // Drop all later requests. This close reason overrides any other.
                self.next = None;
                self.close_reason = None;
                self.ordered = Ordered::Ended;
                self.in_flight = InFlight::default();
                self.end_input(CloseReason::RequestFailed);
            }
            let runs = matches!(self.ordered, Ordered::Runs(..));
            self.control.set_busy(runs || !self.in_flight.is_empty());
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
