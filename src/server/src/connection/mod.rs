//! One connection: frames in, replies out, in order.
//!
//! Owns the socket and the order of its requests. It must not know what an API does: a
//! [`Service`] decodes a frame, begins a request and says what becomes of it.
//!
//! A connection is a state machine with three steps: *reading* takes one frame ahead, *beginning* is the
//! ordered stage, *writing* sends replies. A request passes them as one [`Exchange`], which never moves.
//!
//! Invariants: request n has finished its ordered stage before n+1 begins its own; a request
//! that does not overlap begins only when everything before it is answered; replies leave in the
//! order of requests.

mod control;
mod exchange;
mod frame_reader;
mod holding;
mod in_flight;
mod send;
mod transport;

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_shards::{Counter, Sleep, count, now, poll_max, sleep_until, wake_after_io};
use tailwater_wire::WireError;

pub(crate) use control::{Control, Order};
pub(crate) use exchange::{Begins, Exchange, Reply};
#[cfg(feature = "fuzzing")]
pub(crate) use frame_reader::ByteSource;
pub(crate) use frame_reader::{Frame, FrameError, FrameReader, Scratch, scratch};
pub(crate) use holding::Holding;
use in_flight::InFlight;
pub(crate) use send::SendError;
use send::Unsent;
pub(crate) use transport::Transport;

use crate::limits::{GONE_LOOK, ROUNDS_PER_POLL_MAX};
use crate::request_memory::RequestMemory;
use crate::security::LoginError;

/// What a connection does with its requests.
pub(crate) trait Service {
    /// What it keeps of a request.
    type Request;

    /// Decodes a frame. The request keeps the frame's charge for as long as it keeps any of its bytes.
    ///
    /// # Errors
    /// The connection is closed and says why.
    fn decode(&self, frame: Frame) -> Result<Box<Exchange<Self::Request>>, Ending>;

    /// Begins a request's ordered stage; whether that is over.
    fn begin(&self, exchange: &mut Exchange<Self::Request>) -> bool;

    /// The rest of an ordered stage that [`Self::begin`] has not ended. The future gives the exchange back.
    fn finish_ordering(
        &self,
        exchange: Box<Exchange<Self::Request>>,
    ) -> OrderedStage<'_, Self::Request>;

    /// Ready when a request whose ordered stage is over has its reply. One that overlaps others adds its answer to
    /// `answers` then; any other has it in its [`Reply`].
    fn poll_reply(
        &self,
        exchange: &mut Exchange<Self::Request>,
        cx: &mut Context<'_>,
        answers: &mut BytesMut,
    ) -> Poll<()>;
}

/// A request in its ordered stage.
pub(crate) type OrderedStage<'a, R> = LocalBoxFuture<'a, Box<Exchange<R>>>;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ending {
    #[error("the peer closed it")]
    ByPeer,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Malformed(#[from] WireError),
    #[error("{0}")]
    Send(#[from] SendError),
    #[error("{0}")]
    Login(#[from] LoginError),
    #[error("a request without an answer failed, or a login")]
    FailedUnanswered,
    #[error("the server stops")]
    Drained,
    #[error("it was idle for too long, or the server stops")]
    Closed,
}

/// What a connection needs of its shard.
pub(crate) struct Resources {
    /// The shard's request memory.
    pub(crate) request_memory: RequestMemory,
    /// The shard's read buffer.
    pub(crate) scratch: Scratch,
    /// `socket.request.max.bytes`.
    pub(crate) request_bytes_max: usize,
}

/// Serves a connection to its end.
pub(crate) async fn serve<S: Service>(
    transport: Rc<Transport>,
    control: Rc<Control>,
    resources: Resources,
    service: &S,
) -> Ending {
    let frames = FrameReader::new(Rc::clone(&transport), resources, Rc::clone(&control));
    let mut connection = Connection {
        service,
        transport: &transport,
        control: &control,
        frames,
        next: None,
        ordered: Ordered::Idle,
        in_flight: InFlight::default(),
        answers: BytesMut::new(),
        unsent: None,
        ending: None,
        may_read: true,
        may_write: true,
    };
    poll_fn(|cx| control.timed(|| connection.poll(cx))).await
}

struct Connection<'a, S: Service> {
    service: &'a S,
    transport: &'a Transport,
    control: &'a Control,
    frames: FrameReader<Rc<Transport>>,
    /// The frame read ahead.
    next: Option<Frame>,
    ordered: Ordered<'a, S::Request>,
    in_flight: InFlight<S::Request>,
    /// Where answers are written that leave together. Empty between polls.
    answers: BytesMut,
    /// What the socket has not taken of the replies that are ready.
    unsent: Option<Box<Unsent>>,
    /// Why no further frame is read.
    ending: Option<Ending>,
    /// False once the step has been pending in this poll. The waker does not say which step it is for.
    may_read: bool,
    may_write: bool,
}

/// What the ordered stage does.
enum Ordered<'a, R> {
    /// It takes the next frame.
    Idle,
    /// It takes none for now: the client has used up a quota.
    Muted(Sleep),
    /// A request waits for those in flight.
    Waits(Box<Exchange<R>>),
    /// A request is in it. The timer says when to look whether the client of a parked request has gone.
    Runs(OrderedStage<'a, R>, Option<Sleep>),
    /// No further request begins.
    Ended,
}

impl<S: Service> Connection<'_, S> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Ending> {
        self.control.register(cx);
        match self.control.order() {
            Order::Serve => {}
            Order::Drain => {
                self.next = None;
                self.end_input(Ending::Drained);
            }
            Order::Close => return Poll::Ready(Ending::Closed),
        }
        self.control.holding.look();
        (self.may_read, self.may_write) = (true, true);
        self.read(cx);
        // When the first round had ended: nearly always there is no other.
        let mut began = None;
        for _ in 0..ROUNDS_PER_POLL_MAX {
            if self.may_begin() || matches!(self.ordered, Ordered::Muted(_) | Ordered::Runs(..)) {
                _ = self.poll_begin(cx);
            }
            if self.may_write {
                match self.poll_write(cx) {
                    Poll::Ready(Err(ending)) => return Poll::Ready(ending),
                    written => self.may_write = written.is_ready(),
                }
            }
            self.read(cx);
            if self.control.is_parked() && self.is_abandoned(cx) {
                self.ordered = Ordered::Ended;
            }
            if matches!(self.ordered, Ordered::Ended) && self.in_flight.is_empty() {
                // Not busy, so the idle timeout bounds the wait for the last send.
                self.control.set_busy(false);
                ready!(self.transport.poll_flush(cx));
                return Poll::Ready(self.ending.take().unwrap_or(Ending::ByPeer));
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

    /// Reads a frame, one ahead of the one in the ordered stage.
    fn read(&mut self, cx: &mut Context<'_>) {
        if !self.may_read || self.next.is_some() || self.ending.is_some() {
            return;
        }
        match self.frames.poll_next(cx) {
            Poll::Pending => self.may_read = false,
            Poll::Ready(Ok(Some(frame))) => self.next = Some(frame),
            Poll::Ready(Ok(None)) => self.end_input(Ending::ByPeer),
            Poll::Ready(Err(error)) => self.end_input(error.into()),
        }
    }

    fn end_input(&mut self, why: Ending) {
        self.ending.get_or_insert(why);
        self.frames.forget();
    }

    /// Whether the other steps have brought what the ordered stage waits for.
    fn may_begin(&self) -> bool {
        match &self.ordered {
            Ordered::Idle => self.next.is_some() || self.ending.is_some(),
            Ordered::Muted(_) => self.ending.is_some(),
            Ordered::Waits(exchange) => self.in_flight.admits(exchange),
            Ordered::Runs(..) | Ordered::Ended => false,
        }
    }

    /// Takes one request as far through the ordered stage as it can go.
    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(self.ordered, Ordered::Idle)
            && let Some(until) = self.control.muted_until.take()
        {
            self.ordered = Ordered::Muted(sleep_until(until));
        }
        if let Ordered::Muted(timer) = &mut self.ordered {
            if self.ending.is_none() {
                ready!(timer.poll_unpin(cx));
            }
            self.ordered = Ordered::Idle;
        }
        if matches!(self.ordered, Ordered::Idle) {
            self.take_frame();
        } else if self.may_begin()
            && let Ordered::Waits(mut exchange) =
                std::mem::replace(&mut self.ordered, Ordered::Idle)
        {
            exchange.stages.stamp_begun();
            self.begin(exchange);
        }
        if let Ordered::Runs(running, _) = &mut self.ordered {
            self.in_flight.push(ready!(running.poll_unpin(cx)));
            self.ordered = Ordered::Idle;
            // A large frame may have waited for that.
            self.may_read |= self.control.is_parked();
            self.control.set_parked(false);
        }
        Poll::Ready(())
    }

    fn take_frame(&mut self) {
        let Some(frame) = self.next.take() else {
            assert!(self.ending.is_some(), "no frame will come");
            self.ordered = Ordered::Ended;
            return;
        };
        let mut exchange = match self.service.decode(frame) {
            Ok(exchange) => exchange,
            // What came before is still answered; nothing behind this can be understood.
            Err(error) => {
                count(Counter::ClosedBadRequest);
                return self.end_input(error);
            }
        };
        let (overlaps, at_once) = (exchange.overlaps(), self.in_flight.admits(&exchange));
        // A produce that begins at once needs no stamp: decoding and checks are one stage.
        if !(overlaps && at_once) {
            exchange.stages.stamp_decoded();
        }
        if at_once {
            return self.begin(exchange);
        }
        if overlaps {
            count(Counter::WaitsForInFlight);
        }
        self.ordered = Ordered::Waits(exchange);
    }

    fn begin(&mut self, mut exchange: Box<Exchange<S::Request>>) {
        self.control.set_busy(true);
        let service = self.service;
        if service.begin(&mut exchange) {
            return self.in_flight.push(exchange);
        }
        self.control
            .set_parked(exchange.begins == Begins::AloneAndParks);
        self.ordered = Ordered::Runs(service.finish_ordering(exchange), None);
    }

    /// Whether nobody waits for the parked request any more: the client has gone, or the server stops. Behind a
    /// frame read ahead the end of the input is not seen, so then the socket is asked, each [`GONE_LOOK`].
    fn is_abandoned(&mut self, cx: &mut Context<'_>) -> bool {
        while let (Ordered::Runs(_, look), Some(_)) = (&mut self.ordered, &self.next) {
            let timer = look.get_or_insert_with(|| sleep_until(now() + GONE_LOOK));
            if timer.poll_unpin(cx).is_pending() {
                break;
            }
            if self.transport.peer_has_ended() {
                return true;
            }
            *look = None;
        }
        self.ending.is_some()
    }

    /// Sends replies in order, all that are ready in one go. Ready when nothing is in flight.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Ending>> {
        while !self.in_flight.is_empty() {
            if self.unsent.is_none() {
                let (answers, holding) = (&mut self.answers, &self.control.holding);
                let poll = |exchange: &mut _| self.service.poll_reply(exchange, cx, answers);
                let first = ready!(self.in_flight.poll_ready(poll));
                self.unsent = send::send(cx, self.transport, holding, first, answers);
            }
            if let Some(unsent) = &mut self.unsent {
                ready!(unsent.poll(cx, self.transport))?;
                self.unsent = None;
            }
            let (at, mut closes) = (now(), false);
            while let Some(mut exchange) = self.in_flight.pop_answered() {
                self.control.answered(self.transport.given(), at);
                exchange.replied(at);
                closes |= exchange.reply.then_close;
            }
            if closes {
                // Nothing behind that request is answered, and no other reason to end counts.
                (self.next, self.ending) = (None, None);
                (self.ordered, self.in_flight) = (Ordered::Ended, InFlight::default());
                self.end_input(Ending::FailedUnanswered);
            }
            let runs = matches!(self.ordered, Ordered::Runs(..));
            self.control.set_busy(runs || !self.in_flight.is_empty());
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
