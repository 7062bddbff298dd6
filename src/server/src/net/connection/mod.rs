//! One client connection: reads requests and sends responses in order.
//!
//! This module owns the socket and the ordering of requests. The API logic is behind [`Service`],
//! which decodes frames, starts requests and produces responses. [`serve`] is the entry point.
//!
//! - A *frame* is the length-prefixed bytes of one request.
//! - Requests are *pipelined* if several can be in flight at once. Only produce requests are.
//! - A *long poll* is a request that may wait for a long time, such as a fetch.
//! - The connection is *parked* while a long poll runs.
//! - The *shard* is the thread on which this connection and many others run.
//!
//! A connection is one task that polls a state machine with three steps. A request passes through
//! them as one boxed [`InFlightRequest`], which never moves.
//!
//! ```text
//!             reading          ordered stage          writing
//!   socket --> `next` --------> `ordered` ----------> `in_flight` --> socket
//!             one frame        one request            a queue
//! ```
//!
//! - *Reading* reads one frame ahead.
//! - The *ordered stage* runs the part of a request that must execute in request order. For a
//!   produce, that is handing its batches to the broker. For any other request, it is the whole
//!   handler.
//! - *Writing* waits for the responses, oldest first, and sends all that are ready together.
//!
//! Invariants: request n finishes its ordered stage before request n+1 starts its own; a request
//! that is not pipelined starts only after all earlier responses are sent; responses are sent in
//! request order.

mod control;
mod frame_reader;
mod in_flight;
mod migration;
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

pub(crate) use control::{ConnectionCommand, ConnectionControl, DetachedControl};
#[cfg(feature = "fuzzing")]
pub(crate) use frame_reader::ByteSource;
pub(crate) use frame_reader::{Frame, FrameError, FrameReader, Scratch, scratch};
use in_flight::InFlight;
use migration::MigrationPause;
pub(crate) use migration::{Departure, ReadAhead};
pub(crate) use request::{InFlightRequest, Reply, RequestOrdering};
pub(crate) use send::SendError;
use send::Unsent;
pub(crate) use socket_wait::PauseDetector;
use socket_wait::SocketWaits;
pub(crate) use transport::{DetachedTransport, Transport};

use crate::constants::{DISCONNECT_CHECK_INTERVAL, READ_STEP_BYTES, ROUNDS_PER_POLL_MAX};
use crate::memory::request_memory::RequestMemory;

/// The request processing behind a connection.
pub(crate) trait Service {
    /// The service's per-request state.
    type Request;

    /// Decodes a frame. The request must keep the frame's memory reservation as long as it keeps
    /// any of its bytes.
    ///
    /// # Errors
    /// The reason for closing the connection.
    fn decode(&self, frame: Frame) -> Result<Box<InFlightRequest<Self::Request>>, CloseReason>;

    /// Starts a request's ordered stage, the part that must run in request order. Returns `true` if
    /// the stage completed immediately.
    fn begin(&self, pending: &mut InFlightRequest<Self::Request>) -> bool;

    /// Completes an ordered stage that [`Self::begin`] left unfinished. The future returns the
    /// request.
    fn finish_ordering(
        &self,
        pending: Box<InFlightRequest<Self::Request>>,
    ) -> OrderedStage<'_, Self::Request>;

    /// Polls for the response of a request that has finished its ordered stage. A pipelined request
    /// appends its response to `pipelined_responses`; any other stores it in its [`Reply`].
    fn poll_reply(
        &self,
        pending: &mut InFlightRequest<Self::Request>,
        cx: &mut Context<'_>,
        pipelined_responses: &mut BytesMut,
    ) -> Poll<()>;
}

/// A future that runs a request's ordered stage (the part that must run in request order) and
/// returns the request.
pub(crate) type OrderedStage<'a, R> = LocalBoxFuture<'a, Box<InFlightRequest<R>>>;

/// The reason that a connection closed, or ended on this shard.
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
    #[error("migrated to another shard")]
    Migrated(Box<Departure>),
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

/// Serves a connection until it closes or migrates. `read_ahead` is the input that the connection
/// has brought along from another shard.
pub(crate) async fn serve<S: Service>(
    transport: Rc<Transport>,
    control: Rc<ConnectionControl>,
    resources: Resources,
    pauses: Rc<PauseDetector>,
    read_ahead: Option<Box<ReadAhead>>,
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
        next_wait_stage: None,
        socket_waits: SocketWaits::new(pauses),
        blocked_until: Instant::from_nanos(0),
        ordered: Ordered::Idle,
        in_flight: InFlight::default(),
        pipelined_responses: BytesMut::new(),
        unsent: None,
        close_reason: None,
        may_read: true,
        may_write: true,
    };
    if let Some(read_ahead) = read_ahead {
        connection.resume(*read_ahead);
    }
    poll_fn(|cx| control.timed(|| connection.poll(cx))).await
}

/// The state machine of one connection.
struct Connection<'a, S: Service> {
    service: &'a S,
    transport: &'a Transport,
    control: &'a ConnectionControl,
    frames: FrameReader<Rc<Transport>>,
    /// The frame read ahead.
    next: Option<Frame>,
    /// How long `next` waited in the socket before it was read.
    next_socket_wait: Duration,
    /// The stage under which the metrics count the time that `next` waits to be decoded: behind an
    /// earlier request, or because of throttling. `None` if the frame can be decoded at once.
    next_wait_stage: Option<Stage>,
    socket_waits: SocketWaits,
    /// When an earlier request last kept the connection from reading. The time before that does not
    /// count as a wait in the socket, which is meant to show that the shard did not run.
    blocked_until: Instant,
    ordered: Ordered<'a, S::Request>,
    /// The requests that have finished their ordered stage and whose responses have not been sent.
    in_flight: InFlight<S::Request>,
    /// The buffer for pipelined responses that are sent together. Empty between polls.
    pipelined_responses: BytesMut,
    /// Response bytes that the socket has not accepted yet.
    unsent: Option<Box<Unsent>>,
    /// The reason that reading has stopped. The connection closes with this reason once the earlier
    /// requests have their responses.
    close_reason: Option<CloseReason>,
    /// Whether reading (or, for `may_write`, writing) is still worth trying in this poll. Both
    /// start as `true`, because a wakeup does not say which direction is ready, and each is cleared
    /// once its direction returns pending.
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
    Waiting(Box<InFlightRequest<R>>),
    /// A request is executing. The timer schedules the next disconnect check for a long poll.
    Running(OrderedStage<'a, R>, Option<Sleep>),
    /// The next request is held back, so that the connection can migrate to another shard.
    Migrating(Box<MigrationPause>),
    /// No more requests will start.
    Ended,
}

impl<S: Service> Connection<'_, S> {
    /// Advances all three steps as far as possible. Ready when the connection has closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        // Check for a command from the shard first. A drain discards the frame that was read ahead,
        // because its request has not started.
        self.control.register(cx);
        match self.control.command() {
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

        // Each round starts at most one request. The clock that limits the poll's duration is read
        // only after the first round, which is usually the only round.
        let mut began = None;
        for _ in 0..ROUNDS_PER_POLL_MAX {
            if self.may_begin() || matches!(self.ordered, Ordered::Muted(_) | Ordered::Running(..))
            {
                _ = self.poll_begin(cx);
            }

            if self.may_write {
                match self.poll_write(cx) {
                    Poll::Ready(Err(close_reason)) => return Poll::Ready(close_reason),
                    written => self.may_write = written.is_ready(),
                }
            }

            self.read(cx);

            if matches!(self.ordered, Ordered::Migrating(_))
                && let Some(departure) = self.poll_departure(cx)
            {
                return Poll::Ready(CloseReason::Migrated(departure));
            }

            // Cancel a long poll that nobody waits for.
            if self.control.is_parked() && self.is_abandoned(cx) {
                self.ordered = Ordered::Ended;
            }

            // Close once no more requests will start and all responses have been written.
            if matches!(self.ordered, Ordered::Ended) && self.in_flight.is_empty() {
                // Mark the connection idle, so that the idle timeout bounds the wait for the final
                // flush.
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

        // There is more work, but the rounds or the time are used up. Yield to I/O and to other
        // tasks.
        wake_after_io(cx);
        Poll::Pending
    }

    /// Reads the next frame while the previous request is still being processed. At most one frame
    /// is read ahead.
    fn read(&mut self, cx: &mut Context<'_>) {
        if !self.may_read || self.next.is_some() || self.close_reason.is_some() {
            return;
        }
        match self.frames.poll_next(cx) {
            Poll::Pending => self.may_read = false,
            Poll::Ready(Ok(Some(frame))) => {
                self.next_socket_wait = self.socket_wait(&frame);
                let is_busy = !matches!(self.ordered, Ordered::Idle);
                self.next_wait_stage = is_busy.then_some(Stage::RequestQueue);
                self.next = Some(frame);
                self.control.set_has_next_request(true);
            }
            Poll::Ready(Ok(None)) => self.end_input(CloseReason::ByPeer),
            Poll::Ready(Err(error)) => self.end_input(error.into()),
        }
    }

    /// Returns, for the metrics, how long a frame that was just read had waited in the socket.
    #[inline]
    fn socket_wait(&mut self, frame: &Frame) -> Duration {
        let bytes_ahead = self.frames.bytes_ahead();
        let requests_ahead = || {
            // If the read did not fill its buffer, it emptied the socket. In that case, estimate
            // how many requests followed this request, assuming that they have the same size.
            let has_emptied_socket =
                size_of::<i32>() + frame.bytes.len() + bytes_ahead < READ_STEP_BYTES;
            has_emptied_socket.then(|| bytes_ahead / frame.bytes.len().max(1))
        };
        let waits = &mut self.socket_waits;
        let in_pause =
            waits.arrival_in_pause(frame.began, frame.arrival, bytes_ahead, requests_ahead);
        let arrival = in_pause.unwrap_or(frame.arrival.max(self.blocked_until));

        // The next frame could not be read while this frame waited for bytes or for memory.
        if frame.read > frame.began {
            self.blocked_until = frame.read;
        }
        frame.began - arrival
    }

    /// Stops reading. The first reason is the one that is kept.
    fn end_input(&mut self, reason: CloseReason) {
        self.close_reason.get_or_insert(reason);
        self.frames.forget();
    }

    /// Returns whether the ordered stage can make progress.
    fn may_begin(&self) -> bool {
        match &self.ordered {
            Ordered::Idle => self.next.is_some() || self.close_reason.is_some(),
            Ordered::Muted(_) => self.close_reason.is_some(),
            Ordered::Waiting(pending) => self.in_flight.admits(pending),
            Ordered::Running(..) | Ordered::Migrating(_) | Ordered::Ended => false,
        }
    }

    /// Returns whether the ordered stage is free, and neither a request nor the end of the input
    /// waits for it.
    fn has_nothing_to_begin(&self) -> bool {
        matches!(self.ordered, Ordered::Idle) && !self.may_begin()
    }

    /// Advances one request through the ordered stage as far as possible.
    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Start no request while the client is throttled. The end of the input cuts the wait short.
        if matches!(self.ordered, Ordered::Idle)
            && let Some(until) = self.control.muted_until.take()
        {
            self.ordered = Ordered::Muted(sleep_until(until));
            self.next_wait_stage = Some(Stage::Throttle);
            self.control.is_delayed.set(true);
        }
        if let Ordered::Muted(timer) = &mut self.ordered {
            if self.close_reason.is_none() {
                ready!(timer.poll_unpin(cx));
            }
            self.ordered = Ordered::Idle;
            self.control.is_delayed.set(false);
        }

        // Take the next frame, or start the request that was waiting for earlier requests.
        if matches!(self.ordered, Ordered::Idle) {
            if self.control.load.has_target() && self.pause_for_migration() {
                return Poll::Pending;
            }
            self.take_frame();
        } else if self.may_begin()
            && let Ordered::Waiting(mut pending) =
                std::mem::replace(&mut self.ordered, Ordered::Idle)
        {
            pending.stages.stamp_begun();
            self.begin(pending);
        }

        // When the running request finishes its ordered stage, queue it for writing.
        if let Ordered::Running(running, _) = &mut self.ordered {
            self.in_flight.push(ready!(running.poll_unpin(cx)));
            self.ordered = Ordered::Idle;
            // The frame reader reserves no memory for a large frame during a long poll. Now that
            // the long poll has finished, let the reader try again.
            self.may_read |= self.control.is_parked();
            self.control.set_parked(false);
            self.control.is_delayed.set(false);
        }
        Poll::Ready(())
    }

    /// Decodes the frame that was read ahead, and starts its request or makes it wait. Ends the
    /// ordered stage if there is no frame.
    fn take_frame(&mut self) {
        let Some(frame) = self.next.take() else {
            assert!(self.close_reason.is_some(), "the input has ended");
            self.ordered = Ordered::Ended;
            return;
        };

        self.control.set_has_next_request(false);
        let arrived_at = frame.began;
        let held = self.next_wait_stage.map(|stage| {
            self.blocked_until = now();
            (stage, self.blocked_until.as_nanos())
        });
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

        // Only produce requests overlap with others.
        let overlaps = pending.overlaps();
        let starts_now = self.in_flight.admits(&pending);
        if overlaps {
            self.socket_waits.record_produce(arrived_at);
        }
        // Skip the decode timestamp for a produce that starts immediately: its decoding and
        // validation are timed as one stage.
        if !(overlaps && starts_now) {
            pending.stages.stamp_decoded();
        }

        if starts_now {
            return self.begin(pending);
        }
        if overlaps {
            count(Counter::BackpressureInFlight);
        }
        self.ordered = Ordered::Waiting(pending);
    }

    /// Starts a request's ordered stage, which either completes at once or continues as a future.
    fn begin(&mut self, mut pending: Box<InFlightRequest<S::Request>>) {
        self.control.set_busy(true);
        let service = self.service;
        if service.begin(&mut pending) {
            return self.in_flight.push(pending);
        }

        self.control
            .set_parked(pending.ordering == RequestOrdering::ExclusiveLongPoll);
        self.control.is_delayed.set(!pending.overlaps());
        self.ordered = Ordered::Running(service.finish_ordering(pending), None);
    }

    /// Returns whether the long poll should be cancelled, because the client disconnected or the
    /// server is shutting down.
    ///
    /// A disconnect normally shows as the end of the stream. But once a frame has been read ahead,
    /// the connection stops reading and would never see that end. In that case, the socket is
    /// checked every [`DISCONNECT_CHECK_INTERVAL`].
    fn is_abandoned(&mut self, cx: &mut Context<'_>) -> bool {
        while let (Ordered::Running(_, disconnect_check), Some(_)) = (&mut self.ordered, &self.next)
        {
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
        let has_producers = self.socket_waits.shard_has_producers();
        while !self.in_flight.is_empty() {
            // Wait for the oldest response, and try to send it with all later responses that are
            // ready.
            if self.unsent.is_none() {
                let pipelined_responses = &mut self.pipelined_responses;
                let usage = &self.control.usage;
                let poll =
                    |pending: &mut _| self.service.poll_reply(pending, cx, pipelined_responses);
                let first = ready!(self.in_flight.poll_ready(poll));
                self.unsent = send::send(
                    cx,
                    self.transport,
                    usage,
                    first,
                    pipelined_responses,
                    has_producers,
                );
            }

            // Finish sending whatever the socket did not accept.
            if let Some(unsent) = &mut self.unsent {
                ready!(unsent.poll(cx, self.transport, has_producers))?;
                self.unsent = None;
            }

            // Retire the requests whose responses have been sent.
            let at = now();
            let mut closes = false;
            while let Some(mut pending) = self.in_flight.pop_sent() {
                self.control.responded(self.transport.given(), at);
                pending.replied(at);
                closes |= pending.reply.then_close;

                if pending.reply.then_continue && self.has_nothing_to_begin() {
                    pending.restart(at);
                    self.ordered = Ordered::Waiting(pending);
                }
            }

            if closes {
                // A reply asked to close the connection. Drop all later requests, and clear any
                // earlier close reason so that `RequestFailed` is reported.
                self.next = None;
                self.close_reason = None;
                self.ordered = Ordered::Ended;
                self.in_flight = InFlight::default();
                self.end_input(CloseReason::RequestFailed);
            }

            let is_running = matches!(self.ordered, Ordered::Running(..));
            self.control
                .set_busy(is_running || !self.in_flight.is_empty());
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
