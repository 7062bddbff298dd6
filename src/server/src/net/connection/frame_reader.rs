//! Splits a connection's byte stream into *frames*, each of which is one length-prefixed request.
//! The contents of a frame are not interpreted here.
//!
//! The reader also *charges* each frame: it reserves the frame's size from the request memory that
//! all connections of the *shard* (server thread) share. While memory is short, the frame stays in
//! the socket. `control.usage.reading` records whether the reader is waiting for the peer, so that
//! a peer that stalls in the middle of a frame can be disconnected.
//!
//! [`FrameReader::poll_next`] is the entry point. Between frames, it reads into the shard's scratch
//! buffer, because it does not know yet how much will arrive. One read can hold several frames:
//!
//! ```text
//!   | length | frame 1 | length | frame 2 | length | start of frame 3 |
//!   '---- returned ----'--------------- kept in `Ahead` --------------'
//! ```
//!
//! Later calls take their frames from the `Ahead` buffer. A frame that is incomplete, like frame 3,
//! or for which there is no memory yet, becomes `Arriving`. Once it is charged, it gets a buffer of
//! its full length, and the rest of it is received there without zeroing or copying.
//!
//! A frame is charged in full: a small frame once it is complete, and a larger frame once
//! [`LARGE_FRAME_HEAD_BYTES`] have arrived. Read-ahead bytes are charged too, except up to
//! [`READ_STEP_UNCHARGED_BYTES`] or while the connection waits for memory. A connection that has
//! authenticated holds no other uncharged input.
//!
//! Invariants: no frame is returned, and no buffer grows past those sizes, before it is charged. An
//! uncharged frame's buffer is never larger than [`FRAME_FIRST_STEP_BYTES`] or
//! [`FRAME_GROWTH_FACTOR`] times the bytes received, so a declared length alone allocates nothing.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_shards::{Counter, Instant, count, now, poll_began, wake_after_io};
use tailwater_wire::WireError;
use tailwater_wire::frame::{LENGTH_BYTES, parse_length};

use super::{ConnectionControl, Resources, Transport};
use crate::constants::{
    FRAME_FIRST_STEP_BYTES, FRAME_GROWTH_FACTOR, FRAME_POLL_BYTES_MAX, READ_STEP_BYTES,
    READ_STEP_UNCHARGED_BYTES, SMALL_FRAME_BYTES_MAX,
};
use crate::memory::request_memory::{Charge, RequestMemory};

const _: () = assert!(
    READ_STEP_BYTES <= SMALL_FRAME_BYTES_MAX,
    "one read must fit in a frame's first buffer"
);

/// The bytes of a large frame that must arrive before it is charged. One read that starts at its
/// length prefix is enough.
const LARGE_FRAME_HEAD_BYTES: usize = SMALL_FRAME_BYTES_MAX - LENGTH_BYTES;

/// A readable byte stream.
pub(crate) trait ByteSource {
    /// Reads some bytes; zero means end of stream.
    fn poll_read(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>>;

    /// Appends up to `bytes_max` bytes to `into`, which has the capacity for them; zero means end
    /// of stream.
    fn poll_append(
        &self,
        cx: &mut Context<'_>,
        into: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>>;

    /// Takes the next bytes without copying, if the source has them in an owned buffer that is at
    /// least half full. `Ok(None)` means that there is no such buffer, and the caller must read as
    /// usual.
    fn poll_received(&self, _: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        Poll::Ready(Ok(None))
    }

    /// Returns when the kernel received the last bytes that were read, if that is known.
    fn last_arrival(&self) -> Option<Instant> {
        None
    }
}

impl ByteSource for Rc<Transport> {
    fn poll_read(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        Transport::poll_read(self, cx, into)
    }

    fn poll_append(
        &self,
        cx: &mut Context<'_>,
        into: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        Transport::poll_append(self, cx, into, bytes_max)
    }

    fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        Transport::poll_received(self, cx)
    }

    fn last_arrival(&self) -> Option<Instant> {
        Transport::last_arrival(self)
    }
}

/// A read buffer shared by all sockets of a shard, borrowed for one poll at a time.
pub(crate) type Scratch = Rc<RefCell<Box<[u8]>>>;

/// Allocates a shard's scratch buffer.
pub(crate) fn scratch() -> Scratch {
    Rc::new(RefCell::new(vec![0; READ_STEP_BYTES].into_boxed_slice()))
}

/// A request's bytes without the length prefix, and their memory reservation.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) bytes: Bytes,
    pub(crate) charge: Charge,
    /// When the kernel received the read that had the length prefix, or else `began`.
    pub(crate) arrival: Instant,
    /// When the length prefix was read.
    pub(crate) began: Instant,
    /// When the frame was complete.
    pub(crate) read: Instant,
}

/// An error while reading frames. Every variant closes the connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("{0}")]
    Length(#[from] WireError),
    #[error("connection closed in the middle of a request, after {arrived} bytes")]
    EndedInside { arrived: usize },
    #[error("reading failed: {0}")]
    Io(#[from] io::Error),
    #[error(
        "TLS client on a plaintext listener; set the client's security.protocol to PLAINTEXT or \
         SASL_PLAINTEXT"
    )]
    UnexpectedTls,
}

/// Reads one connection's frames.
pub(crate) struct FrameReader<R> {
    source: R,
    resources: Resources,
    control: Rc<ConnectionControl>,
    arriving: Option<Arriving>,
    ahead: Ahead,
}

/// Bytes read past the last frame: at most [`READ_STEP_BYTES`] plus a partial length prefix. An
/// idle connection keeps no buffer.
#[derive(Default)]
struct Ahead {
    bytes: Vec<u8>,
    /// The number of `bytes` that earlier frames have consumed.
    used: usize,
    /// The buffer's reservation of request memory. Present only if the buffer exceeds
    /// [`READ_STEP_UNCHARGED_BYTES`].
    charge: Option<Charge>,
}

/// A frame that is incomplete, or whose request memory is not yet reserved.
struct Arriving {
    /// The declared length, without the length prefix.
    length: usize,
    /// The bytes received so far.
    body: Vec<u8>,
    arrival: Instant,
    began: Instant,
    charge: Option<Charge>,
    /// The pending memory reservation, which keeps the frame's position in the queue.
    charging: Option<LocalBoxFuture<'static, Charge>>,
}

impl<R: ByteSource> FrameReader<R> {
    /// Creates a reader for `source` that reports progress and stalls to `control`.
    pub(crate) fn new(source: R, resources: Resources, control: Rc<ConnectionControl>) -> Self {
        Self {
            source,
            resources,
            control,
            arriving: None,
            ahead: Ahead::default(),
        }
    }

    /// Polls for the next frame. Returns `None` if the stream ends at a frame boundary.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame>, FrameError>> {
        // Find the start of the next frame. A frame that is complete and charged at once is
        // returned from this loop.
        while self.arriving.is_none() {
            let arrived = self.bytes_ahead();
            let frame = if arrived >= LENGTH_BYTES {
                // An earlier read has already brought the length prefix.
                self.begin_from_ahead()?
            } else if arrived == 0
                && let Some(received) = ready!(self.source.poll_received(cx))?
            {
                // The I/O engine has received bytes into a buffer that can be taken over.
                self.adopt_as_frame(received)?
            } else {
                let scratch = Rc::clone(&self.resources.scratch);
                let mut scratch = scratch.borrow_mut();
                let count = ready!(self.poll_read_between_frames(cx, &mut scratch))?;
                if count == 0 {
                    // The stream has ended, which is an error inside a length prefix.
                    if arrived > 0 {
                        return Poll::Ready(Err(FrameError::EndedInside { arrived }));
                    }
                    return Poll::Ready(Ok(None));
                }
                self.consume_read(&scratch[..count])?
            };
            if frame.is_some() {
                return Poll::Ready(Ok(frame));
            }
        }

        self.poll_arriving(cx).map_ok(Some)
    }

    /// Returns the number of bytes that have been read beyond the last frame.
    pub(crate) fn bytes_ahead(&self) -> usize {
        self.ahead.bytes.len() - self.ahead.used
    }

    /// Removes the bytes that have been read beyond the last frame, which must be complete.
    pub(super) fn take_ahead(&mut self) -> Vec<u8> {
        assert!(self.arriving.is_none(), "no frame is in progress");
        let mut ahead = std::mem::take(&mut self.ahead);
        ahead.bytes.split_off(ahead.used)
    }

    /// Gives a new reader the result of [`Self::take_ahead`]. The bytes stay uncharged if memory is
    /// short, as they do while a connection waits for memory.
    pub(super) fn put_ahead(&mut self, bytes: Vec<u8>) {
        if bytes.len() > READ_STEP_UNCHARGED_BYTES {
            let memory = &self.resources.request_memory;
            self.ahead.charge = memory.try_charge_ahead(bytes.len(), &self.control.usage);
        }
        self.ahead.bytes = bytes;
    }

    /// Releases all buffers and memory. Called when no more frames will be read.
    pub(crate) fn forget(&mut self) {
        self.arriving = None;
        self.ahead = Ahead::default();
        self.control.usage.reading.end();
    }

    /// Reads the next frame, as a connection would.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        let next = std::future::poll_fn(|cx| self.poll_next(cx)).await;
        next.inspect_err(|_| self.forget())
    }

    /// Performs one socket read between frames. The read is small if memory for read-ahead bytes is
    /// short.
    fn poll_read_between_frames(
        &self,
        cx: &mut Context<'_>,
        scratch: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let step = if self
            .resources
            .request_memory
            .can_read_ahead(READ_STEP_BYTES)
        {
            READ_STEP_BYTES
        } else {
            READ_STEP_UNCHARGED_BYTES
        };

        let polled = self.source.poll_read(cx, &mut scratch[..step]);
        if polled.is_pending() && !self.ahead.bytes.is_empty() {
            // Part of a length prefix has arrived.
            self.control.usage.reading.begin();
        }
        polled
    }

    /// Turns a buffer that holds exactly one frame into that frame without copying, and charges the
    /// buffer's full capacity. Any other buffer is treated like the bytes of an ordinary read.
    fn adopt_as_frame(&mut self, received: Vec<u8>) -> Result<Option<Frame>, FrameError> {
        let memory = &self.resources.request_memory;
        let usage = &self.control.usage;
        if let Some((&prefix, rest)) = received.split_first_chunk()
            && parse_length(prefix, self.bytes_max()).is_ok_and(|length| length == rest.len())
            && let Some(charge) = memory.try_charge(received.capacity(), usage)
        {
            let began = poll_began();
            self.control.record_received(received.len());
            let mut bytes = Bytes::from(received);
            bytes.advance(LENGTH_BYTES);
            return Ok(Some(Frame {
                bytes,
                charge,
                arrival: self.source.last_arrival().unwrap_or(began),
                began,
                read: began,
            }));
        }

        self.consume_read(&received)
    }

    /// Returns the current size limit for a frame.
    fn bytes_max(&self) -> usize {
        self.resources
            .request_bytes_max
            .min(self.control.frame_bytes_max.get())
    }

    /// Takes in the bytes of one read. Returns the frame at their start if it is complete and
    /// charged, and keeps the remaining bytes in `ahead`. That first frame is thus copied only
    /// once.
    fn consume_read(&mut self, mut received: &[u8]) -> Result<Option<Frame>, FrameError> {
        self.control.record_received(received.len());

        // Leftover bytes in `ahead` are the start of a length prefix. `received` then continues
        // that prefix, and is only appended below.
        let frame = if self.ahead.bytes.is_empty() {
            self.begin(&mut received, now())?
        } else {
            None
        };

        if !received.is_empty() {
            self.ahead.bytes.reserve_exact(received.len());
            self.ahead.bytes.extend_from_slice(received);
        }

        // Charge a large remainder. The read was that large only because memory was free.
        if received.len() > READ_STEP_UNCHARGED_BYTES {
            let memory = &self.resources.request_memory;
            self.ahead.charge = memory.try_charge_ahead(received.len(), &self.control.usage);
        }
        Ok(frame)
    }

    /// Begins a frame from the bytes that were read ahead.
    fn begin_from_ahead(&mut self) -> Result<Option<Frame>, FrameError> {
        let mut ahead = std::mem::take(&mut self.ahead);
        let mut rest = &ahead.bytes[ahead.used..];
        let frame = self.begin(&mut rest, now())?;

        // If at most a partial length prefix remains, release the buffer and its charge.
        if rest.len() < LENGTH_BYTES {
            self.ahead.bytes = rest.to_vec();
        } else {
            ahead.used = ahead.bytes.len() - rest.len();
            self.ahead = ahead;
        }
        Ok(frame)
    }

    /// Takes a frame from the start of `bytes` if they include its length prefix. A frame that
    /// cannot be completed and charged immediately is stored as [`Arriving`].
    fn begin(&mut self, bytes: &mut &[u8], began: Instant) -> Result<Option<Frame>, FrameError> {
        let Some((&prefix, rest)) = bytes.split_first_chunk() else {
            return Ok(None);
        };

        let arrival = self.source.last_arrival().unwrap_or(began);
        let resources = &self.resources;
        let control = &self.control;
        let length = parse_length(prefix, self.bytes_max()).map_err(|error| {
            count(Counter::ClosedBadRequest);
            match prefix {
                // The start of a TLS handshake record.
                [0x16, 0x03, ..] => FrameError::UnexpectedTls,
                _ => error.into(),
            }
        })?;

        // The usual case: the whole frame has arrived and there is memory for it.
        let (received, rest) = rest.split_at(length.min(rest.len()));
        *bytes = rest;
        if received.len() == length
            && let Some(charge) = resources.request_memory.try_charge(length, &control.usage)
        {
            control.usage.reading.end();
            return Ok(Some(Frame {
                bytes: Bytes::copy_from_slice(received),
                charge,
                arrival,
                began,
                read: began,
            }));
        }

        let mut frame = Arriving {
            length,
            body: Vec::new(),
            arrival,
            began,
            charge: None,
            charging: None,
        };
        frame.body.reserve_exact(frame.capacity_for(received.len()));
        frame.body.extend_from_slice(received);
        self.arriving = Some(frame);
        Ok(None)
    }

    /// Reads the rest of a frame, and charges it on the way.
    fn poll_arriving(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, FrameError>> {
        let frame = self.arriving.as_mut().expect("a frame is in progress");

        // Read as much as is allowed without a charge, and then wait for memory.
        if frame.charge.is_none() {
            ready!(frame.poll_fill(cx, &self.source, &self.control))?;

            let Poll::Ready(charge) =
                frame.poll_charge(cx, &self.resources.request_memory, &self.control)
            else {
                // Release the reservation for read-ahead bytes while this frame waits, because
                // other connections may be waiting for that memory.
                self.ahead.charge = None;
                return Poll::Pending;
            };
            frame.charge = Some(charge);
        }

        ready!(frame.poll_fill(cx, &self.source, &self.control))?;
        self.control.usage.reading.end();

        let frame = self.arriving.take().expect("a frame is in progress");
        Poll::Ready(Ok(Frame {
            bytes: Bytes::from(frame.body),
            charge: frame.charge.expect("a complete frame is charged"),
            arrival: frame.arrival,
            began: frame.began,
            read: now(),
        }))
    }
}

impl Arriving {
    /// Returns how much of the frame may be read: all of it, unless it is large and not charged
    /// yet.
    fn readable_bytes(&self) -> usize {
        if self.charge.is_some() || self.length <= SMALL_FRAME_BYTES_MAX {
            self.length
        } else {
            LARGE_FRAME_HEAD_BYTES
        }
    }

    /// Returns the size of the buffer once `arrived` bytes have been received.
    fn capacity_for(&self, arrived: usize) -> usize {
        if self.charge.is_some() {
            return self.length;
        }
        (arrived * FRAME_GROWTH_FACTOR)
            .clamp(FRAME_FIRST_STEP_BYTES, SMALL_FRAME_BYTES_MAX)
            .min(self.length)
    }

    /// Reads up to [`Self::readable_bytes`], growing the buffer when it is full or the frame has
    /// been charged.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        source: &impl ByteSource,
        control: &ConnectionControl,
    ) -> Poll<Result<(), FrameError>> {
        let end = self.readable_bytes();
        let poll_end = self.body.len() + FRAME_POLL_BYTES_MAX;
        while self.body.len() < end {
            let arrived = self.body.len();
            // Yield, so that one very large frame does not stall the shard.
            if arrived == poll_end {
                wake_after_io(cx);
                return Poll::Pending;
            }

            if self.charge.is_some() || arrived == self.body.capacity() {
                self.body
                    .reserve_exact(self.capacity_for(arrived) - arrived);
            }

            let bytes_max = end.min(poll_end).min(self.body.capacity()) - arrived;
            let Poll::Ready(count) = source.poll_append(cx, &mut self.body, bytes_max)? else {
                control.usage.reading.begin();
                return Poll::Pending;
            };
            if count == 0 {
                return Poll::Ready(Err(FrameError::EndedInside { arrived }));
            }

            control.record_received(count);
            control.usage.reading.passed(count);
        }
        Poll::Ready(Ok(()))
    }

    /// Reserves memory for the whole frame.
    ///
    /// A large frame does not start to reserve while a long poll, such as a fetch, is running on
    /// its connection. The frame would hold its memory for as long as that request waits. The
    /// connection polls the frame again when the long poll completes.
    fn poll_charge(
        &mut self,
        cx: &mut Context<'_>,
        memory: &RequestMemory,
        control: &ConnectionControl,
    ) -> Poll<Charge> {
        // From here on the broker, not the peer, causes any delay.
        control.usage.reading.end();

        let length = self.length;
        if length > SMALL_FRAME_BYTES_MAX && control.is_parked() && self.charging.is_none() {
            // A follower's fetch ends for the next request, whatever its size.
            control.set_has_next_request(true);
            return Poll::Pending;
        }

        let charging = self.charging.get_or_insert_with(|| {
            let memory = memory.clone();
            let usage = Rc::clone(&control.usage);
            async move { memory.charge(length, &usage).await }.boxed_local()
        });
        charging.poll_unpin(cx)
    }
}

#[cfg(test)]
#[path = "frame_reader_tests.rs"]
mod tests;
