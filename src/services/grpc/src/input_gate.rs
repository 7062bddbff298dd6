//! The limit on input that is buffered for calls that wait for authentication.
//!
//! hyper reads up to a connection's window whether or not the calls take it, and cannot change that window later. So the
//! socket is read in steps. While a call waits, each further step needs a permit that all connections share. Without one,
//! reading pauses until the connection's calls are authenticated or rejected, so strangers cannot lock a user out.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf};
use tokio::sync::{Notify, Semaphore, watch};

/// The last read of a step can exceed this by hyper's read buffer, which is about one frame.
const STEP_BYTES: usize = 32 << 10;
static SHARED_STEPS: Semaphore = Semaphore::const_new((16 << 20) / STEP_BYTES);

/// The state of one connection's input.
#[derive(Default)]
pub(crate) struct InputGate {
    /// The bytes that the current step has read.
    read_bytes: AtomicUsize,
    step_ended: Notify,
    reader: AtomicWaker,
    /// Has a receiver for each [`WaitingCall`].
    waiting: watch::Sender<()>,
}

/// A call that does not read its input yet, until this is dropped.
pub(crate) type WaitingCall = watch::Receiver<()>;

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

    /// Grants the steps. It must run in the connection's task, so that all calls of a step have been added before the next.
    pub(crate) async fn run(&self) -> Infallible {
        let mut permits = Vec::new();
        loop {
            let is_paused = self.is_paused();
            tokio::select! {
                biased;
                () = self.waiting.closed(), if is_paused || !permits.is_empty() => permits.clear(),
                Ok(permit) = SHARED_STEPS.acquire(), if is_paused => permits.push(permit),
                () = self.step_ended.notified(), if !is_paused => continue,
            }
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
            self.gate.step_ended.notify_one();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(cx, buffer);
        let count = buffer.filled().len() - before;
        self.gate.read_bytes.fetch_add(count, Relaxed);
        polled
    }
}
