//! The limit on input that is buffered for calls that wait for authentication.
//!
//! A client may fill the windows of all its calls before any of them is authenticated, and h2 reads all of that. So the
//! socket is read in steps. While a call waits, each further step needs a permit that all connections share. Without one,
//! reading pauses until the connection's calls are authenticated or rejected, so strangers cannot lock a user out.
//! On a connection with several users, a pause would delay them all, so its waiting calls fail instead.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf};
use tokio::sync::{Notify, Semaphore, watch};

/// The last read of a step can exceed this by h2's read buffer, which is about one frame.
const STEP_BYTES: usize = 32 << 10;
static SHARED_STEPS: Semaphore = Semaphore::const_new((16 << 20) / STEP_BYTES);

/// The state of one connection's input.
#[derive(Default)]
pub(crate) struct InputGate {
    /// The bytes that the current step has read.
    read_bytes: AtomicUsize,
    changed: Notify,
    reader: AtomicWaker,
    /// Has a receiver for each [`WaitingCall`].
    waiting: watch::Sender<bool>,
    /// Whether the connection has had calls of several users.
    is_shared: AtomicBool,
}

/// A call that does not read its input yet, until this is dropped. The value says whether it must fail.
pub(crate) type WaitingCall = watch::Receiver<bool>;

impl InputGate {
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

    /// Grants the steps. It must run in the connection's task, so that all calls of a step have been added before the next.
    pub(crate) async fn run(&self) -> Infallible {
        let mut permits = Vec::new();
        loop {
            let is_paused = self.is_paused();
            let may_fail = is_paused && self.is_shared() && !*self.waiting.borrow();
            tokio::select! {
                biased;
                () = self.waiting.closed(), if is_paused || !permits.is_empty() => permits.clear(),
                Ok(permit) = SHARED_STEPS.acquire(), if is_paused => permits.push(permit),
                () = self.changed.notified() => continue,
                () = std::future::ready(()), if may_fail => {
                    self.waiting.send_replace(true);
                    continue;
                }
            }
            self.waiting.send_if_modified(std::mem::take);
            self.read_bytes.store(0, Relaxed);
            self.reader.wake();
        }
    }

    fn is_paused(&self) -> bool {
        self.read_bytes.load(Relaxed) >= STEP_BYTES
    }
}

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
