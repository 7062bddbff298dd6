//! Writes responses to the socket with vectored I/O and a timeout.
//!
//! The connection calls [`send`] when responses are ready. That function tries one write, which
//! usually takes everything and allocates nothing. Whatever the socket does not accept becomes an
//! [`Unsent`], which the connection polls until it is written. The client must read a *step* of
//! [`SEND_STEP_BYTES`] within each timeout.
//!
//! A durable produce needs several iterations of the event loop, and each of them waits for the
//! sends of other connections. While the shard has producers, a connection therefore writes at most
//! [`BESIDE_PRODUCERS_BYTES_MAX`] of a response in each iteration.
//!
//! A response is a list of *pieces*, which reference shared buffers such as WAL batches. A small
//! piece can thus keep a large buffer alive. When other connections wait for memory, the slow
//! client evictor sets `usage.copies`, and the pieces are then copied. Produce responses are
//! instead collected in one buffer, `pipelined_responses`.

use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use tailwater_shards::{Counter, Sleep, count, is_yield_due, now, sleep_until, wake_after_io};

use super::transport::prefix;
use super::{Reply, Transport};
use crate::constants::{SEND_STEP_BYTES, SEND_STEP_MAX};
use crate::memory::admission::Admission;
use crate::memory::connection_usage::ConnectionUsage;

/// The maximum number of slices per write.
const SLICES_MAX: usize = 256;

/// The maximum bytes per write while the shard has producers. Writing them takes about 50 µs.
const BESIDE_PRODUCERS_BYTES_MAX: usize = 128 << 10;

/// The response buffer capacity that a connection retains: enough for five single-partition produce
/// responses.
const RESPONSE_BUFFER_BYTES_KEPT: usize = 512;

/// The largest remainder of a response that is copied under memory pressure. A larger copy would
/// block the shard.
const COPIED_BYTES_MAX: u64 = 4 << 20;

/// An error while sending responses.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the client read less than {SEND_STEP_BYTES} bytes in {SEND_STEP_MAX:?}")]
    TooSlow,
    #[error("writing failed: {0}")]
    Io(#[from] io::Error),
}

/// Starts sending the ready responses: the response of `first`, and then `pipelined_responses`,
/// which is left empty. Returns the unsent remainder, if any. Usually only one of the two is
/// present, and the socket accepts all of it.
pub(super) fn send(
    cx: &mut Context<'_>,
    transport: &Transport,
    usage: &Rc<ConnectionUsage>,
    first: &mut Reply,
    pipelined_responses: &mut BytesMut,
    has_producers: bool,
) -> Option<Box<Unsent>> {
    let polled = match (&first.response.pieces[..], &pipelined_responses[..]) {
        ([], []) => return None,
        ([], bytes) => transport.poll_write(cx, &[bytes]),
        (pieces, []) if pieces.len() <= SLICES_MAX => write(cx, transport, pieces, has_producers),
        // Both kinds of response, or too many pieces: leave the writing to `Unsent`.
        _ => Poll::Pending,
    };
    // An error is ignored here: `Unsent::poll` hits it again and reports it.
    let sent = match polled {
        Poll::Ready(Ok(count)) => count,
        Poll::Ready(Err(_)) | Poll::Pending => 0,
    };

    if sent == first.response.total_bytes + pipelined_responses.len() {
        pipelined_responses.clear();
        if pipelined_responses.capacity() > RESPONSE_BUFFER_BYTES_KEPT {
            *pipelined_responses = BytesMut::new();
        }
        return None;
    }

    // Keep the remainder, together with its memory reservation.
    let admission = std::mem::take(&mut first.admission);
    let pieces = first.response.pieces.drain(..);
    let pieces = pieces.chain([std::mem::take(pipelined_responses).freeze()]);
    let mut unsent = Box::new(Unsent {
        pieces: pieces.filter(|piece| !piece.is_empty()).collect(),
        pieces_sent: 0,
        admission,
        usage: Rc::clone(usage),
        step_bytes: sent,
        step_due: None,
        copied: false,
        has_written: sent > 0,
        taken: None,
    });
    unsent.advance(sent);
    Some(unsent)
}

/// Writes at least one byte of `pieces`, and only a limited amount if the shard `has_producers`.
#[inline]
fn write(
    cx: &mut Context<'_>,
    transport: &Transport,
    pieces: &[Bytes],
    has_producers: bool,
) -> Poll<io::Result<usize>> {
    if has_producers && pieces.iter().map(Bytes::len).sum::<usize>() > BESIDE_PRODUCERS_BYTES_MAX {
        return transport.poll_write(cx, &prefix(pieces, BESIDE_PRODUCERS_BYTES_MAX));
    }
    transport.poll_write(cx, pieces)
}

/// Response bytes not yet written to the socket. Stalls are recorded in the connection's
/// [`ConnectionUsage`].
pub(super) struct Unsent {
    pieces: Vec<Bytes>,
    /// The number of `pieces` that have been fully written.
    pieces_sent: usize,
    /// The memory reservations of the first response. The later responses are produce responses,
    /// which have no reservations.
    admission: Admission,
    usage: Rc<ConnectionUsage>,
    /// The bytes written since the send timeout last restarted.
    step_bytes: usize,
    /// The deadline for `step_bytes` to reach [`SEND_STEP_BYTES`]. It is set when the socket is
    /// first full.
    step_due: Option<Sleep>,
    /// Whether the remaining bytes were copied into exact-size buffers.
    copied: bool,
    /// Whether a write was tried since the last yield, which guarantees progress.
    has_written: bool,
    /// The bytes that the peer had received at the last check. Set once the socket is full.
    taken: Option<usize>,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.usage.writing.end();
        self.usage.replies.take();
        self.usage.copies.set(false);
    }
}

impl Unsent {
    /// Writes the remaining bytes. Ready when all are written.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        transport: &Transport,
        has_producers: bool,
    ) -> Poll<Result<(), SendError>> {
        while let Some(next) = self.pieces[self.pieces_sent..].chunks(SLICES_MAX).next() {
            // Restart the send timeout after each step of progress.
            if self.step_bytes >= SEND_STEP_BYTES {
                self.step_bytes = 0;
                self.step_due = None;
            }

            // Yield to producers, or when the task has run for long enough, but only after at least
            // one write.
            if self.has_written && (has_producers || is_yield_due()) {
                self.has_written = false;
                wake_after_io(cx);
                return Poll::Pending;
            }
            self.has_written = true;

            let Poll::Ready(sent) = write(cx, transport, next, has_producers)? else {
                // The socket is full. Wait for it, but fail if the send timeout expires first.
                self.stall(transport);
                let timer = || sleep_until(now() + SEND_STEP_MAX);
                ready!(self.step_due.get_or_insert_with(timer).poll_unpin(cx));
                count(Counter::ClosedSlowReader);
                return Poll::Ready(Err(SendError::TooSlow));
            };

            self.step_bytes += sent;
            self.advance(sent);
            if self.taken.is_some() {
                self.record_progress(transport);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Drops the first `count` unsent bytes, which the socket has accepted.
    fn advance(&mut self, mut count: usize) {
        while count > 0 {
            let piece = self.pieces.get_mut(self.pieces_sent);
            let piece = piece.expect("the sent count does not exceed the buffered bytes");
            let taken = count.min(piece.len());
            piece.advance(taken);
            count -= taken;
            if piece.is_empty() {
                // Release the piece's reference to its buffer.
                *piece = Bytes::new();
                self.pieces_sent += 1;
            }
        }
    }

    /// Records the bytes that the peer has received since the last check. Writability is too coarse
    /// a sign of progress, because the socket becomes writable only once a third of its buffer is
    /// free.
    fn record_progress(&mut self, transport: &Transport) {
        let taken = transport.taken();
        if let Some(before) = self.taken.replace(taken) {
            // Clamp at zero: the count of bytes received by the peer can decrease when io_uring
            // hands the socket a send that was already counted.
            let more = taken.wrapping_sub(before).cast_signed().max(0);
            self.usage.writing.passed(more.cast_unsigned());
        }
    }

    /// Handles a full socket: reports how much memory the unsent responses hold, and copies their
    /// remaining bytes if the slow client evictor asked for that.
    fn stall(&mut self, transport: &Transport) {
        self.usage.writing.begin();
        self.record_progress(transport);

        let Some(held) = self.admission.response() else {
            return;
        };

        // Copying frees the larger buffers that the pieces reference, so the reservation can shrink
        // to the copies' size.
        let unsent_bytes = |pieces: &[Bytes]| pieces.iter().map(|piece| piece.len() as u64).sum();
        if self.usage.copies.get() && !self.copied && COPIED_BYTES_MAX >= unsent_bytes(&self.pieces)
        {
            self.copied = true;
            for piece in &mut self.pieces[self.pieces_sent..] {
                *piece = Bytes::copy_from_slice(piece);
            }
            held.shrink_to(unsent_bytes(&self.pieces));
        }

        // Report the reservation under its pool: index 0 for clients that read promptly, and index
        // 1 for slow readers.
        let mut bytes = [0; 2];
        bytes[usize::from(held.lags())] = held.bytes();
        self.usage.replies.set(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::{Ipv4Addr, SocketAddr};

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{Listener, Stream, spawn};
    use tailwater_wire::Encoded;

    use super::*;

    /// Sends a response of 1 MiB, and returns the most bytes that one poll has written.
    fn largest_poll(has_producers: bool) -> usize {
        Simulation::new(1).run(async move {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9092));
            let listener = Listener::bind(address).unwrap();
            let _peer = spawn("peer", async move {
                let stream = Stream::connect(address).await.unwrap();
                let mut buffer = vec![0; 1 << 20];
                while stream.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
            });
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            let transport = Transport::new(stream, None);

            let mut reply = Reply {
                response: Encoded {
                    total_bytes: 1 << 20,
                    pieces: [Bytes::from(vec![0; 1 << 20])].into_iter().collect(),
                },
                ..Reply::default()
            };
            let usage = Rc::default();
            let mut unsent = None;
            let mut largest = 0;
            poll_fn(|cx| {
                let before = transport.given();
                let unsent = unsent.get_or_insert_with(|| {
                    let pipelined = &mut BytesMut::new();
                    send(cx, &transport, &usage, &mut reply, pipelined, has_producers).unwrap()
                });
                let polled = unsent.poll(cx, &transport, has_producers);
                largest = largest.max(transport.given() - before);
                polled
            })
            .await
            .unwrap();

            assert_eq!(transport.given(), 1 << 20);
            largest
        })
    }

    #[test]
    fn large_response_yields_to_producers_after_each_short_write() {
        assert!(largest_poll(true) <= BESIDE_PRODUCERS_BYTES_MAX);
        assert!(largest_poll(false) > BESIDE_PRODUCERS_BYTES_MAX);
    }
}
