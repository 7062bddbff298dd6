//! Replies to the socket: vectored, not copied as long as nobody needs the memory around them,
//! and bounded in time.

use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use tailwater_shards::{Counter, Sleep, count, now, sleep_until};

use super::{Holding, Reply, Transport};
use crate::admission::Admission;
use crate::limits::{SEND_STEP_BYTES, SEND_STEP_MAX};

/// Slices that one write takes at most.
const SLICES_MAX: usize = 256;

/// Room for answers that a connection keeps for the next ones: five of one partition each fit.
const ANSWERS_BYTES_KEPT: usize = 512;

/// Why replies could not be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the peer took less than {SEND_STEP_BYTES} bytes in {SEND_STEP_MAX:?}")]
    TooSlow,
    #[error("writing failed: {0}")]
    Io(#[from] io::Error),
}

/// Begins to send the replies that are ready, and gives what is left of them: the answer that the first one brings,
/// then `answers`, which is empty afterwards. Mostly there is one of the two, and the socket takes it whole.
pub(super) fn send(
    cx: &mut Context<'_>,
    transport: &Transport,
    holding: &Rc<Holding>,
    first: &mut Reply,
    answers: &mut BytesMut,
) -> Option<Box<Unsent>> {
    let polled = match (&first.answer.pieces[..], &answers[..]) {
        ([], []) => return None,
        ([], bytes) => transport.poll_write(cx, &[bytes]),
        (pieces, []) if pieces.len() <= SLICES_MAX => transport.poll_write(cx, pieces),
        _ => Poll::Pending,
    };
    // An error is dropped here: `Unsent::poll` meets it again and reports it.
    let sent = match polled {
        Poll::Ready(Ok(count)) => count,
        Poll::Ready(Err(_)) | Poll::Pending => 0,
    };
    if sent == first.answer.total_bytes + answers.len() {
        answers.clear();
        if answers.capacity() > ANSWERS_BYTES_KEPT {
            *answers = BytesMut::new();
        }
        return None;
    }
    let admission = std::mem::take(&mut first.admission);
    let pieces = first.answer.pieces.drain(..);
    let pieces = pieces.chain([std::mem::take(answers).freeze()]);
    let mut unsent = Box::new(Unsent {
        pieces: pieces.filter(|piece| !piece.is_empty()).collect(),
        sent: 0,
        admission,
        holding: Rc::clone(holding),
        step_bytes: sent,
        step_due: None,
        copied: false,
        taken: None,
    });
    unsent.advance(sent);
    Some(unsent)
}

/// What has not been given to the socket. While the peer does not take it, its connection's [`Holding`] says so.
pub(super) struct Unsent {
    pieces: Vec<Bytes>,
    /// Pieces that have gone.
    sent: usize,
    /// That of the first reply: the others are of produces, whose answers hold nothing.
    admission: Admission,
    holding: Rc<Holding>,
    /// Bytes that have gone in this step, and when [`SEND_STEP_BYTES`] have to.
    step_bytes: usize,
    step_due: Option<Sleep>,
    /// What is left lies in memory of its own size.
    copied: bool,
    /// What the peer had taken at the last look, once the socket was full.
    taken: Option<usize>,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.holding.writing.end();
        self.holding.replies.take();
        self.holding.copies.set(false);
    }
}

impl Unsent {
    /// Ready when all has left.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        transport: &Transport,
    ) -> Poll<Result<(), SendError>> {
        while let Some(next) = self.pieces[self.sent..].chunks(SLICES_MAX).next() {
            if self.step_bytes >= SEND_STEP_BYTES {
                (self.step_bytes, self.step_due) = (0, None);
            }
            let Poll::Ready(sent) = transport.poll_write(cx, next)? else {
                self.stall(transport);
                let timer = || sleep_until(now() + SEND_STEP_MAX);
                ready!(self.step_due.get_or_insert_with(timer).poll_unpin(cx));
                count(Counter::ClosedSlowReader);
                return Poll::Ready(Err(SendError::TooSlow));
            };
            self.step_bytes += sent;
            self.advance(sent);
            if self.taken.is_some() {
                self.look(transport);
            }
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, mut count: usize) {
        while count > 0 {
            let piece = self.pieces.get_mut(self.sent);
            let piece = piece.expect("no more was sent than there was");
            let taken = count.min(piece.len());
            piece.advance(taken);
            count -= taken;
            if piece.is_empty() {
                // Its memory is free, or another piece's.
                *piece = Bytes::new();
                self.sent += 1;
            }
        }
    }

    /// Notes what the peer has taken since the last look. The socket would tell of it only once a third of its
    /// memory is free.
    fn look(&mut self, transport: &Transport) {
        let taken = transport.taken();
        if let Some(before) = self.taken.replace(taken) {
            // `taken` falls when the ring hands the socket a send that was already counted.
            let more = taken.wrapping_sub(before).cast_signed().max(0);
            self.holding.writing.passed(more.cast_unsigned());
        }
    }

    /// The socket is full: says what is held, and copies it when told to.
    fn stall(&mut self, transport: &Transport) {
        self.holding.writing.begin();
        self.look(transport);
        let Some(held) = self.admission.answer() else {
            return;
        };
        if self.holding.copies.get() && !std::mem::replace(&mut self.copied, true) {
            for piece in &mut self.pieces[self.sent..] {
                *piece = Bytes::copy_from_slice(piece);
            }
            held.shrink_to(self.pieces.iter().map(|piece| piece.len() as u64).sum());
        }
        let mut bytes = [0; 2];
        bytes[usize::from(held.lags())] = held.bytes();
        self.holding.replies.set(bytes);
    }
}
