//! The limit on input that is buffered for calls that wait for authentication.
//!
//! A client may fill the windows of all its calls before any of them is authenticated, and h2 would
//! read all of that. The socket is therefore read in *steps* of [`STEP_BYTES`]. After each step,
//! [`GatedReader`] pauses until [`InputGate::run`] grants the next one:
//!
//! - If no call is waiting, the step is free.
//! - If a call is waiting, the step needs a permit from a pool that all connections share.
//! - If the pool is empty, reading resumes when the connection's calls have been authenticated or
//!   rejected. That needs no permit, so strangers cannot lock a user out.
//! - On a connection with several users, such a pause would delay all of them, so the waiting calls
//!   fail instead.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf};
use tokio::sync::{Notify, Semaphore, watch};

/// The size of a step. Its last read can exceed this by h2's read buffer, which is about one frame.
const STEP_BYTES: usize = 32 << 10;
/// The pool of permits, for 16 MiB of input in total.
static SHARED_STEPS: Semaphore = Semaphore::const_new((16 << 20) / STEP_BYTES);

/// The state of one connection's input.
#[derive(Default)]
pub(crate) struct InputGate {
    /// The bytes that the current step has read.
    read_bytes: AtomicUsize,
    /// Tells [`Self::run`] that the step has ended, or that the connection has become shared.
    changed: Notify,
    reader: AtomicWaker,
    /// Has a receiver for each [`WaitingCall`]. The value is true when those calls must fail.
    waiting: watch::Sender<bool>,
    /// Whether the connection is *shared*, which means that it has had calls of several users.
    is_shared: AtomicBool,
}

/// A handle that counts a call as waiting until it is dropped. Its value says whether the call must
/// fail.
pub(crate) type WaitingCall = watch::Receiver<bool>;

impl InputGate {
    /// Returns `stream` with its reading side behind this gate.
    pub(crate) fn wrap<S: AsyncRead + AsyncWrite>(
        self: Arc<Self>,
        stream: S,
    ) -> impl AsyncRead + AsyncWrite + Unpin {
        let (inner, writer) = tokio::io::split(stream);
        tokio::io::join(GatedReader { inner, gate: self }, writer)
    }

    pub(crate) fn add_call(&self) -> WaitingCall {
        self.waiting.subscribe()
    }

    pub(crate) fn set_shared(&self) {
        if !self.is_shared.swap(true, Relaxed) {
            self.changed.notify_one();
        }
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared.load(Relaxed)
    }

    /// Grants the steps. This must run in the connection's task, so that all calls that arrive in
    /// one step have been added before the next step is granted.
    pub(crate) async fn run(&self) -> Infallible {
        let mut permits = Vec::new();
        loop {
            let is_paused = self.is_paused();
            let is_failing_calls = *self.waiting.borrow();
            let may_fail = is_paused && self.is_shared() && !is_failing_calls;
            tokio::select! {
                biased;
                // No call is waiting, so no permits are needed.
                () = self.waiting.closed(), if is_paused || !permits.is_empty() => permits.clear(),
                Ok(permit) = SHARED_STEPS.acquire(), if is_paused => permits.push(permit),
                () = self.changed.notified() => continue,
                // Nothing above is ready, and a shared connection must not stay paused.
                () = std::future::ready(()), if may_fail => {
                    self.waiting.send_replace(true);
                    continue;
                }
            }

            // Start the next step. `take` resets the flag that makes waiting calls fail.
            self.waiting.send_if_modified(std::mem::take);
            self.read_bytes.store(0, Relaxed);
            self.reader.wake();
        }
    }

    fn is_paused(&self) -> bool {
        self.read_bytes.load(Relaxed) >= STEP_BYTES
    }
}

/// The reading side of a socket, which pauses at the end of each step.
struct GatedReader<S> {
    inner: ReadHalf<S>,
    gate: Arc<InputGate>,
}

impl<S: AsyncRead> AsyncRead for GatedReader<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.gate.is_paused() {
            self.gate.reader.register(cx.waker());
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(cx, buffer);
        let count = buffer.filled().len() - before;

        self.gate.read_bytes.fetch_add(count, Relaxed);
        if self.gate.is_paused() {
            self.gate.changed.notify_one();
        }
        polled
    }
}
