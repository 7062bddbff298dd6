//! One connection: frames in, replies out, in order.
//!
//! Owns the socket and the order of its requests. It must not know what an API does: a
//! [`Service`] decodes a frame, begins a request and says what becomes of it.
//!
//! One task drives three parts over one shared [`Link`]: *reading* takes one frame ahead,
//! *beginning* is the ordered stage, *writing* sends replies. The parts wait for each other with
//! [`Link::until`], which needs no wakers: whoever changes what another part may wait for leaves word
//! in its [`News`], and the task polls that part again before it sleeps.
//!
//! Invariants: request n has finished its ordered stage before n+1 begins its own; a request
//! that does not overlap begins only when everything before it is answered; replies leave in the
//! order of requests.

mod control;
mod frame_reader;
mod holding;
mod in_flight;
mod send;
mod transport;

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tailwater_shards::{Counter, Instant, now, poll_max, sleep, stood_in_line, wake_after_io};
use tailwater_wire::WireError;

pub(crate) use control::{Control, Order};
#[cfg(feature = "fuzzing")]
pub(crate) use frame_reader::ByteSource;
pub(crate) use frame_reader::{Frame, FrameError, FrameReader, Scratch, scratch};
pub(crate) use holding::Holding;
pub(crate) use in_flight::{Begun, InFlight, Reply};
use send::Outlet;
pub(crate) use send::SendError;
pub(crate) use transport::Transport;

use crate::limits::{GONE_LOOK, ROUNDS_PER_POLL_MAX};
use crate::request_memory::{Charge, RequestMemory};
use crate::security::LoginError;
use crate::stages::Stages;

/// A request that a [`Service`] has decoded.
pub(crate) struct Decoded<R> {
    /// The request.
    pub(crate) request: R,
    /// Whether it may begin while earlier ones of its kind are in flight: Produce.
    pub(crate) overlaps: bool,
    /// Whether it waits for something to happen and is forgotten when its client goes: Fetch.
    pub(crate) parks: bool,
}

/// What a connection does with its requests.
pub(crate) trait Service {
    /// A decoded request.
    type Request;

    /// Decodes a frame's bytes. The request keeps what they cost for as long as it keeps anything of
    /// them.
    ///
    /// # Errors
    /// The connection is closed and says why.
    fn decode(&self, bytes: Bytes, charge: Charge) -> Result<Decoded<Self::Request>, Ending>;

    /// Carries a request through its ordered stage; for all but overlapping ones that is to its
    /// answer. `stages` is stamped up to here.
    fn begin(&self, request: Self::Request, stages: Stages) -> impl Future<Output = Begun>;
}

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
    let link = Rc::new(Link::new(transport, control));
    let mut reading = pin!(read(&link, resources));
    let mut beginning = pin!(begin(&link, service));
    let mut writing = pin!(write(&link));
    let mut reads = true;
    let mut begins = true;
    let mut rounds = |cx: &mut Context<'_>| {
        link.control.register(cx);
        if link.control.order() == Order::Close {
            return Poll::Ready(Ending::Closed);
        }
        link.control.holding.look(stood_in_line());
        // The waker does not say which part it is for.
        link.news.for_all();
        // When the first round had ended: nearly always there is no more than that one and a short one.
        let mut began = None;
        for _ in 0..ROUNDS_PER_POLL_MAX {
            if link.is_draining() {
                link.end_input(Ending::Drained);
            }
            if link.news.reading.take() && reads && !link.input_ended.get() {
                reads = reading.as_mut().poll(cx).is_pending();
            }
            if link.news.beginning.take() && begins {
                begins = beginning.as_mut().poll(cx).is_pending();
            }
            if link.news.writing.take()
                && let Poll::Ready(ending) = writing.as_mut().poll(cx)
            {
                return Poll::Ready(ending);
            }
            if !link.news.is_any() {
                return Poll::Pending;
            }
            match began {
                None => began = Some(now()),
                Some(began) if now() - began >= poll_max() => break,
                Some(_) => {}
            }
        }
        wake_after_io(cx);
        Poll::Pending
    };
    poll_fn(|cx| link.control.timed(|| rounds(cx))).await
}

/// Which parts have to be polled again, as another has changed what they may wait for.
#[derive(Default)]
struct News {
    reading: Cell<bool>,
    beginning: Cell<bool>,
    writing: Cell<bool>,
}

impl News {
    fn for_all(&self) {
        for part in [&self.reading, &self.beginning, &self.writing] {
            part.set(true);
        }
    }

    fn is_any(&self) -> bool {
        self.reading.get() || self.beginning.get() || self.writing.get()
    }
}

/// What the three parts share. No borrow of it lasts over an await.
struct Link {
    transport: Rc<Transport>,
    control: Rc<Control>,
    /// The frame read ahead.
    next: RefCell<Option<Frame>>,
    /// No further frame will come.
    input_ended: Cell<bool>,
    /// No further request will begin.
    begin_ended: Cell<bool>,
    /// The first reason to end.
    ending: RefCell<Option<Ending>>,
    in_flight: RefCell<InFlight>,
    news: News,
}

impl Link {
    fn new(transport: Rc<Transport>, control: Rc<Control>) -> Self {
        Self {
            transport,
            control,
            next: RefCell::new(None),
            input_ended: Cell::new(false),
            begin_ended: Cell::new(false),
            ending: RefCell::new(None),
            in_flight: RefCell::new(InFlight::default()),
            news: News::default(),
        }
    }

    /// Waits for something that only this connection's own parts change.
    async fn until(&self, holds: impl Fn(&Self) -> bool) {
        poll_fn(|_| {
            if holds(self) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    fn end_input(&self, why: Ending) {
        if !self.input_ended.replace(true) {
            self.ending.borrow_mut().get_or_insert(why);
            self.news.beginning.set(true);
        }
    }

    fn take_next(&self) -> Option<Frame> {
        let frame = self.next.borrow_mut().take();
        self.news.reading.set(true);
        frame
    }

    fn is_draining(&self) -> bool {
        self.control.order() != Order::Serve
    }
}

/// Reads frames, one ahead of the one that is being begun.
async fn read(link: &Rc<Link>, resources: Resources) {
    let mut frames = FrameReader::new(
        Rc::clone(&link.transport),
        resources.request_memory,
        resources.scratch,
        resources.request_bytes_max,
        Rc::clone(&link.control),
    );
    loop {
        link.until(|link| link.next.borrow().is_none()).await;
        match frames.next().await {
            Ok(Some(frame)) => {
                *link.next.borrow_mut() = Some(frame);
                link.news.beginning.set(true);
            }
            Ok(None) => return link.end_input(Ending::ByPeer),
            Err(error) => return link.end_input(error.into()),
        }
    }
}

/// The ordered stage.
async fn begin<S: Service>(link: &Rc<Link>, service: &S) {
    loop {
        link.until(|link| link.next.borrow().is_some() || link.input_ended.get())
            .await;
        if let Some(until) = link.control.muted_until.take() {
            link.stay_mute(until).await;
        }
        let Some(frame) = link.take_next().filter(|_| !link.is_draining()) else {
            break;
        };
        let mut stages = frame.stages;
        let frame_bytes = frame.bytes.len();
        let decoded = match service.decode(frame.bytes, frame.charge) {
            Ok(decoded) => decoded,
            Err(error) => {
                // What came before is still answered; nothing behind this can be understood.
                link.end_input_refused(error);
                break;
            }
        };
        stages.stamp_decoded();
        if decoded.overlaps && link.in_flight.borrow().is_full_for(frame_bytes) {
            tailwater_shards::count(Counter::WaitsForInFlight);
        }
        let admits = |link: &Link| {
            let in_flight = link.in_flight.borrow();
            in_flight.admits(decoded.overlaps, frame_bytes)
        };
        let at_once = admits(link);
        link.until(admits).await;
        stages.stamp_begun(at_once);
        link.control.set_busy(true);
        let mut begun = pin!(service.begin(decoded.request, stages));
        let begun = if decoded.parks {
            link.control.set_parked(true);
            let begun = link.unless_abandoned(begun.as_mut()).await;
            link.control.set_parked(false);
            // A large frame may wait for that.
            link.news.reading.set(true);
            begun
        } else {
            Some(begun.await)
        };
        let Some(begun) = begun else { break };
        link.in_flight.borrow_mut().push(begun, frame_bytes);
        link.news.writing.set(true);
    }
    link.begin_ended.set(true);
    link.news.writing.set(true);
}

impl Link {
    /// Waits until then, unless the client goes before or the server stops.
    async fn stay_mute(&self, until: Instant) {
        let mut waiting = pin!(sleep(until - now()));
        // Nobody has to be held up who has gone: what they owe stays.
        poll_fn(|cx| match self.is_draining() || self.input_ended.get() {
            true => Poll::Ready(()),
            false => waiting.as_mut().poll(cx),
        })
        .await;
    }

    fn end_input_refused(&self, error: Ending) {
        tailwater_shards::count(Counter::ClosedBadRequest);
        self.input_ended.set(true);
        *self.ending.borrow_mut() = Some(error);
    }

    /// Runs `parked` to its end, unless it has to wait while nobody waits for it any more: the input
    /// has ended, as the client has gone or the server stops. Behind a frame read ahead that is not
    /// seen, so then the socket is asked.
    async fn unless_abandoned<F: Future>(&self, mut parked: Pin<&mut F>) -> Option<F::Output> {
        let mut gone = pin!(self.until_gone());
        poll_fn(|cx| {
            if let Poll::Ready(output) = parked.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            let reads_no_more = self.next.borrow().is_some();
            match self.input_ended.get() || reads_no_more && gone.as_mut().poll(cx).is_ready() {
                true => Poll::Ready(None),
                false => Poll::Pending,
            }
        })
        .await
    }

    /// Ends within [`GONE_LOOK`] of the client's last byte.
    async fn until_gone(&self) {
        loop {
            sleep(GONE_LOOK).await;
            if self.transport.peer_has_ended() {
                return;
            }
        }
    }

    fn poll_replies(&self, cx: &mut Context<'_>, replies: &mut Vec<Reply>) -> Poll<bool> {
        let mut in_flight = self.in_flight.borrow_mut();
        if in_flight.poll_ready(cx, replies).is_ready() {
            return Poll::Ready(true);
        }
        if self.begin_ended.get() && in_flight.is_empty() {
            return Poll::Ready(false);
        }
        Poll::Pending
    }
}

/// Sends replies in order, all that are ready in one go.
async fn write(link: &Rc<Link>) -> Ending {
    let mut replies = Vec::new();
    loop {
        let some = poll_fn(|cx| link.poll_replies(cx, &mut replies)).await;
        if !some {
            return link.ending.borrow_mut().take().unwrap_or(Ending::ByPeer);
        }
        let outlet = Outlet {
            transport: &link.transport,
            control: &link.control,
        };
        if let Err(error) = send::send(outlet, &mut replies).await {
            return error.into();
        }
        let at = now();
        let sent = link.transport.given();
        link.control.answered(replies.len(), sent, at);
        let mut closes = false;
        for reply in &mut replies {
            reply.stages.replied(at);
            if let Some(whose) = reply.whose.take() {
                whose.tell(&reply.stages);
            }
            closes |= reply.then_close;
            tracing::trace!(stages = ?reply.stages, "answered");
        }
        replies.clear();
        if closes {
            return Ending::FailedUnanswered;
        }
        let mut in_flight = link.in_flight.borrow_mut();
        in_flight.answered();
        link.control.set_busy(!in_flight.is_empty());
        link.news.beginning.set(true);
    }
}

#[cfg(test)]
mod tests;
