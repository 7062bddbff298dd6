//! The signal that closes a connection to make room for another user.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

tokio::task_local! {
    /// The signal of the connection that this task serves.
    static CURRENT: Arc<Eviction>;
}

/// Whether a connection has been evicted. Once set, it stays so.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    is_set: AtomicBool,
    waiters: Notify,
    socket: AtomicWaker,
}

impl Eviction {
    /// Returns the signal of the connection that the current task serves, if any.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Makes this the [current](Self::current) signal while `work` runs.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
        self.waiters.notify_waiters();
        self.socket.wake();
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    pub(crate) async fn wait(&self) {
        // Subscribe before the check, so that an eviction in between is not missed.
        let notified = pin!(self.waiters.notified());
        if !self.is_set() {
            notified.await;
        }
    }

    /// Fails after the eviction. Before it, arranges for the task that uses the socket to be woken
    /// by the eviction.
    pub(crate) fn check_socket(&self, cx: &Context<'_>) -> io::Result<()> {
        self.socket.register(cx.waker());
        if self.is_set() {
            let reason = "the connection was evicted to make room for another client";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(())
    }
}
