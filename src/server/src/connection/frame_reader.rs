//! Frames out of a byte stream, charged to the shard's request memory.
//!
//! Owns the bytes between two frames. It must not know what a frame holds.
//!
//! A frame is charged whole: a small one once it is there, a larger one when its first
//! [`SMALL_FRAME_BYTES_MAX`] are; what is read ahead of frames is charged too, but for
//! [`READ_STEP_UNCHARGED_BYTES`], or as long as its connection waits for memory. That much a connection
//! holds uncharged, and no more. Invariants: no frame leaves and no buffer grows past that before
//! it is charged; a frame's buffer is never larger than the first step or [`FRAME_GROWTH_FACTOR`]
//! times what has arrived of it, so an announced length takes no memory by itself.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_shards::{Counter, Instant, count, now, poll_began};
use tailwater_wire::WireError;
use tailwater_wire::frame::{LENGTH_BYTES, parse_length};

use super::{Control, Resources, Transport};
use crate::limits::{
    FRAME_FIRST_STEP_BYTES, FRAME_GROWTH_FACTOR, READ_STEP_BYTES, READ_STEP_UNCHARGED_BYTES,
    SMALL_FRAME_BYTES_MAX,
};
use crate::request_memory::{Charge, RequestMemory};

const _: () = assert!(
    READ_STEP_BYTES <= SMALL_FRAME_BYTES_MAX,
    "what one read brings of a frame fits its first buffer"
);

/// Where bytes come from.
pub(crate) trait ByteSource {
    /// Reads some bytes; zero means that the peer sends no more.
    fn poll_read(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>>;

    /// The next few bytes, if the source has them in a buffer of their own, which they fill by half at least.
    fn poll_received(&self, _: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        Poll::Ready(Ok(None))
    }
}

impl ByteSource for Rc<Transport> {
    fn poll_read(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        Transport::poll_read(self, cx, into)
    }

    fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        Transport::poll_received(self, cx)
    }
}

/// One buffer of a shard that its sockets are read into, one poll at a time.
pub(crate) type Scratch = Rc<RefCell<Box<[u8]>>>;

/// A fresh scratch buffer for a shard.
pub(crate) fn scratch() -> Scratch {
    Rc::new(RefCell::new(vec![0; READ_STEP_BYTES].into_boxed_slice()))
}

/// A request's bytes, without their length, and what they cost.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) bytes: Bytes,
    pub(crate) charge: Charge,
    /// When its length had come, and when all of it.
    pub(crate) began: Instant,
    pub(crate) read: Instant,
}

/// Why no more frames come from a stream. All of them close its connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("{0}")]
    Length(#[from] WireError),
    #[error("the stream ended inside a frame, after {arrived} of its bytes")]
    EndedInside { arrived: usize },
    #[error("reading failed: {0}")]
    Io(#[from] io::Error),
    #[error(
        "it speaks TLS, and this listener does not: the client's security.protocol is to be PLAINTEXT or SASL_PLAINTEXT here"
    )]
    SpeaksTls,
}

/// Reads one connection's frames.
pub(crate) struct FrameReader<R> {
    source: R,
    resources: Resources,
    control: Rc<Control>,
    arriving: Option<Arriving>,
    ahead: Ahead,
}

/// Bytes that arrived behind the last frame: at most [`READ_STEP_BYTES`] and a part of a length. An idle connection keeps no buffer.
#[derive(Default)]
struct Ahead {
    bytes: Vec<u8>,
    used: usize,
    /// If they are more than [`READ_STEP_UNCHARGED_BYTES`].
    charge: Option<Charge>,
}

/// A frame that is not all there, or not charged yet.
struct Arriving {
    length: usize,
    /// As long as the step that is being filled.
    body: Vec<u8>,
    arrived: usize,
    began: Instant,
    charge: Option<Charge>,
    /// Its place in the line for memory.
    charging: Option<LocalBoxFuture<'static, Charge>>,
}

impl<R: ByteSource> FrameReader<R> {
    /// Reads from `source`; `control` is told what comes, and what does not.
    pub(crate) fn new(source: R, resources: Resources, control: Rc<Control>) -> Self {
        Self {
            source,
            resources,
            control,
            arriving: None,
            ahead: Ahead::default(),
        }
    }

    /// The next frame; `None` when the peer ended the stream between two.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame>, FrameError>> {
        while self.arriving.is_none() {
            let arrived = self.ahead.bytes.len() - self.ahead.used;
            let frame = if arrived >= LENGTH_BYTES {
                self.begin_from_ahead()?
            } else if arrived == 0
                && let Some(came) = ready!(self.source.poll_received(cx))?
            {
                self.adopt_as_frame(came)?
            } else {
                let scratch = Rc::clone(&self.resources.scratch);
                let mut scratch = scratch.borrow_mut();
                match (ready!(self.poll_step(cx, &mut scratch))?, arrived) {
                    (0, 0) => return Poll::Ready(Ok(None)),
                    (0, _) => return Poll::Ready(Err(FrameError::EndedInside { arrived })),
                    (count, _) => self.take_in(&scratch[..count])?,
                }
            };
            if frame.is_some() {
                return Poll::Ready(Ok(frame));
            }
        }
        self.poll_arriving(cx).map_ok(Some)
    }

    /// Gives back all that is held: no further frame is wanted.
    pub(crate) fn forget(&mut self) {
        (self.arriving, self.ahead) = (None, Ahead::default());
        self.control.holding.reading.end();
    }

    /// The next frame, as a connection would read it.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        let next = std::future::poll_fn(|cx| self.poll_next(cx)).await;
        next.inspect_err(|_| self.forget())
    }

    /// Reads once, between frames.
    fn poll_step(&self, cx: &mut Context<'_>, scratch: &mut [u8]) -> Poll<io::Result<usize>> {
        let step = match self
            .resources
            .request_memory
            .has_room_ahead(READ_STEP_BYTES)
        {
            true => READ_STEP_BYTES,
            false => READ_STEP_UNCHARGED_BYTES,
        };
        let polled = self.source.poll_read(cx, &mut scratch[..step]);
        if polled.is_pending() && !self.ahead.bytes.is_empty() {
            // A part of a length has come.
            self.control.holding.reading.begin();
        }
        polled
    }

    /// A buffer that holds exactly one frame becomes that frame, and is charged whole.
    fn adopt_as_frame(&mut self, came: Vec<u8>) -> Result<Option<Frame>, FrameError> {
        let (memory, holding) = (&self.resources.request_memory, &self.control.holding);
        if let Some((&prefix, rest)) = came.split_first_chunk()
            && parse_length(prefix, self.bytes_max()).is_ok_and(|length| length == rest.len())
            && let Some(charge) = memory.try_charge(came.capacity(), holding)
        {
            let began = poll_began();
            self.control.came(came.len());
            let mut bytes = Bytes::from(came);
            bytes.advance(LENGTH_BYTES);
            return Ok(Some(Frame {
                bytes,
                charge,
                began,
                read: began,
            }));
        }
        self.take_in(&came)
    }

    fn bytes_max(&self) -> usize {
        self.resources
            .request_bytes_max
            .min(self.control.frame_bytes_max.get())
    }

    /// Keeps what a read has brought. A frame at its front is copied once.
    fn take_in(&mut self, mut came: &[u8]) -> Result<Option<Frame>, FrameError> {
        self.control.came(came.len());
        let frame = match self.ahead.bytes.is_empty() {
            true => self.begin(&mut came, now())?,
            false => None,
        };
        if !came.is_empty() {
            self.ahead.bytes.reserve_exact(came.len());
            self.ahead.bytes.extend_from_slice(came);
        }
        if came.len() > READ_STEP_UNCHARGED_BYTES {
            let memory = &self.resources.request_memory;
            self.ahead.charge = memory.try_charge_ahead(came.len(), &self.control.holding);
        }
        Ok(frame)
    }

    fn begin_from_ahead(&mut self) -> Result<Option<Frame>, FrameError> {
        let mut ahead = std::mem::take(&mut self.ahead);
        let mut rest = &ahead.bytes[ahead.used..];
        let frame = self.begin(&mut rest, now())?;
        if rest.len() < LENGTH_BYTES {
            self.ahead.bytes = rest.to_vec();
        } else {
            ahead.used = ahead.bytes.len() - rest.len();
            self.ahead = ahead;
        }
        Ok(frame)
    }

    /// Takes a frame from the front of `bytes`, if they have its length. One that is not whole and charged at
    /// once is left [`Arriving`].
    fn begin(&mut self, bytes: &mut &[u8], began: Instant) -> Result<Option<Frame>, FrameError> {
        let Some((&prefix, rest)) = bytes.split_first_chunk() else {
            return Ok(None);
        };
        let (resources, control) = (&self.resources, &self.control);
        let length = parse_length(prefix, self.bytes_max()).map_err(|error| {
            count(Counter::ClosedBadRequest);
            match prefix {
                // The first record of a handshake.
                [0x16, 0x03, ..] => FrameError::SpeaksTls,
                _ => error.into(),
            }
        })?;
        let (came, rest) = rest.split_at(length.min(rest.len()));
        *bytes = rest;
        if came.len() == length
            && let Some(charge) = resources
                .request_memory
                .try_charge(length, &control.holding)
        {
            control.holding.reading.end();
            return Ok(Some(Frame {
                bytes: Bytes::copy_from_slice(came),
                charge,
                began,
                read: began,
            }));
        }
        // What has come already counts as far as it may be kept before it is charged.
        let step =
            (came.len() * FRAME_GROWTH_FACTOR).clamp(FRAME_FIRST_STEP_BYTES, SMALL_FRAME_BYTES_MAX);
        let mut body = vec![0; length.min(step)];
        body[..came.len()].copy_from_slice(came);
        self.arriving = Some(Arriving {
            length,
            body,
            arrived: came.len(),
            began,
            charge: None,
            charging: None,
        });
        Ok(None)
    }

    /// Reads the rest of a frame, growing its buffer as it arrives.
    fn poll_arriving(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, FrameError>> {
        let frame = self.arriving.as_mut().expect("one has begun");
        loop {
            ready!(frame.poll_fill(cx, &self.source, &self.control))?;
            if frame.charge.is_none() && frame.arrived >= frame.length.min(SMALL_FRAME_BYTES_MAX) {
                // A connection that waits for memory holds none that others wait for.
                let charge = frame.poll_charge(cx, &self.resources.request_memory, &self.control);
                self.ahead.charge.take_if(|_| charge.is_pending());
                frame.charge = Some(ready!(charge));
            }
            if frame.arrived == frame.length {
                break;
            }
            let most = frame
                .charge
                .as_ref()
                .map_or(SMALL_FRAME_BYTES_MAX, |_| usize::MAX);
            let grown = (frame.arrived * FRAME_GROWTH_FACTOR)
                .min(frame.length)
                .min(most);
            frame.body.reserve_exact(grown - frame.arrived);
            frame.body.resize(grown, 0);
        }
        self.control.holding.reading.end();
        let frame = self.arriving.take().expect("one has begun");
        Poll::Ready(Ok(Frame {
            bytes: Bytes::from(frame.body),
            charge: frame.charge.expect("charged when whole, at the latest"),
            began: frame.began,
            read: now(),
        }))
    }
}

impl Arriving {
    /// Reads until the step is full.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        source: &impl ByteSource,
        control: &Control,
    ) -> Poll<Result<(), FrameError>> {
        while self.arrived < self.body.len() {
            let arrived = self.arrived;
            let Poll::Ready(count) = source.poll_read(cx, &mut self.body[arrived..])? else {
                control.holding.reading.begin();
                return Poll::Pending;
            };
            if count == 0 {
                return Poll::Ready(Err(FrameError::EndedInside { arrived }));
            }
            control.came(count);
            control.holding.reading.passed(count);
            self.arrived += count;
        }
        Poll::Ready(Ok(()))
    }

    /// Memory for the whole frame. A large one gets none behind a parked request, whose end has this polled again.
    fn poll_charge(
        &mut self,
        cx: &mut Context<'_>,
        memory: &RequestMemory,
        control: &Control,
    ) -> Poll<Charge> {
        // From here the peer waits for us.
        control.holding.reading.end();
        let length = self.length;
        if length > SMALL_FRAME_BYTES_MAX && control.is_parked() && self.charging.is_none() {
            return Poll::Pending;
        }
        let charging = self.charging.get_or_insert_with(|| {
            let (memory, holding) = (memory.clone(), Rc::clone(&control.holding));
            async move { memory.charge(length, &holding).await }.boxed_local()
        });
        charging.poll_unpin(cx)
    }
}

#[cfg(test)]
#[path = "frame_reader_tests.rs"]
mod tests;
