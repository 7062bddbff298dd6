//! Replies to the socket: vectored, not copied as long as nobody needs the memory around them,
//! and bounded in time.

use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tailwater_shards::{Counter, count, timeout};

use super::in_flight::Reply;
use super::{Control, Holding, Transport};
use crate::limits::{SEND_STEP_BYTES, SEND_STEP_MAX};

/// Slices that one write takes at most.
const SLICES_MAX: usize = 256;

/// Why replies could not be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the peer took less than {SEND_STEP_BYTES} bytes in {SEND_STEP_MAX:?}")]
    TooSlow,
    #[error("writing failed: {0}")]
    Io(#[from] io::Error),
}

/// Where a connection's replies go.
pub(crate) struct Outlet<'a> {
    pub(crate) transport: &'a Transport,
    pub(crate) control: &'a Rc<Control>,
}

/// Sends `replies` in order. What they held is held no more when this returns, whatever it
/// returns; while the peer does not take them they can be told to copy it.
pub(crate) async fn send(outlet: Outlet<'_>, replies: &mut [Reply]) -> Result<(), SendError> {
    if poll_fn(|cx| Poll::Ready(leaves_at_once(cx, &outlet, replies))).await {
        return Ok(());
    }
    let pieces = replies
        .iter_mut()
        .filter_map(|reply| reply.answer.take())
        .flat_map(|answer| answer.pieces)
        .filter(|piece| !piece.is_empty());
    let mut unsent = Unsent {
        pieces: pieces.collect(),
        sent: 0,
        step_bytes: 0,
        copied: false,
        taken: None,
    };
    let _stalled = Stalled(&outlet.control.holding);
    while !unsent.is_empty() {
        unsent.step_bytes = 0;
        let step = poll_fn(|cx| unsent.poll_step(cx, &outlet, replies));
        match timeout(SEND_STEP_MAX, step).await {
            Ok(sent) => sent?,
            Err(_) => {
                count(Counter::ClosedSlowReader);
                return Err(SendError::TooSlow);
            }
        }
    }
    Ok(())
}

/// Gives the socket one small answer, which it nearly always takes whole: then nothing of it has to be
/// kept. Of one that it takes a part of, the rest stays.
fn leaves_at_once(cx: &mut Context<'_>, outlet: &Outlet<'_>, replies: &mut [Reply]) -> bool {
    let [reply] = replies else { return false };
    let Some(answer) = &mut reply.answer else {
        return true;
    };
    let [piece] = answer.pieces.as_mut_slice() else {
        return false;
    };
    // What goes wrong here goes wrong again, and is told then.
    let one = std::slice::from_ref(piece);
    if let Poll::Ready(Ok(count)) = outlet.transport.poll_write(cx, one) {
        piece.advance(count);
    }
    piece.is_empty()
}

/// While this is there the peer may be waited for, and what is held of replies says so.
struct Stalled<'a>(&'a Holding);

impl Drop for Stalled<'_> {
    fn drop(&mut self) {
        self.0.writing.end();
        self.0.replies.take();
        self.0.copies.set(false);
    }
}

/// What has not been given to the socket.
struct Unsent {
    pieces: Vec<Bytes>,
    /// Pieces that have gone.
    sent: usize,
    /// Bytes that have gone in this step.
    step_bytes: usize,
    /// What is left lies in memory of its own size.
    copied: bool,
    /// What the peer had taken at the last look, once the socket was full.
    taken: Option<usize>,
}

impl Unsent {
    fn is_empty(&self) -> bool {
        self.sent == self.pieces.len()
    }

    /// Ready when a step has left, or all.
    fn poll_step(
        &mut self,
        cx: &mut Context<'_>,
        outlet: &Outlet<'_>,
        replies: &mut [Reply],
    ) -> Poll<io::Result<()>> {
        while !self.is_empty() && self.step_bytes < SEND_STEP_BYTES {
            let end = self.pieces.len().min(self.sent + SLICES_MAX);
            let next = self.pieces.get(self.sent..end).unwrap_or_default();
            match outlet.transport.poll_write(cx, next) {
                Poll::Ready(Ok(count)) => {
                    self.step_bytes += count;
                    self.advance(count);
                    if self.taken.is_some() {
                        self.look(outlet);
                    }
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    self.stall(outlet, replies);
                    return Poll::Pending;
                }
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
    fn look(&mut self, outlet: &Outlet<'_>) {
        let taken = outlet.transport.taken();
        if let Some(before) = self.taken.replace(taken) {
            let writing = &outlet.control.holding.writing;
            writing.passed(taken.wrapping_sub(before));
        }
    }

    /// The socket is full: says what is held, and copies it when told to.
    fn stall(&mut self, outlet: &Outlet<'_>, replies: &mut [Reply]) {
        let holding = &outlet.control.holding;
        holding.writing.begin();
        self.look(outlet);
        holding.replies.set(held(replies));
        if self.copied || !holding.copies.get() {
            return;
        }
        self.copied = true;
        let mut bytes = 0;
        for piece in self.pieces.iter_mut().skip(self.sent) {
            *piece = Bytes::copy_from_slice(piece);
            bytes += piece.len() as u64;
        }
        // A fetch is never in flight with others: one reply at most holds anything.
        for held in replies
            .iter_mut()
            .filter_map(|reply| reply.admission.answer())
        {
            held.shrink_to(bytes);
        }
        holding.replies.set(held(replies));
    }
}

/// Reply memory that these hold, of each half.
fn held(replies: &mut [Reply]) -> [u64; 2] {
    let mut bytes = [0; 2];
    for held in replies
        .iter_mut()
        .filter_map(|reply| reply.admission.answer())
    {
        bytes[usize::from(held.lags())] += held.bytes();
    }
    bytes
}
