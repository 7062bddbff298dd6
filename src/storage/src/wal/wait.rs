//! The future for waiting on a WAL batch.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use tailwater_shards::timeout;

use super::{Wal, WalSeq};
use crate::error::StorageError;

/// A future that resolves when a WAL batch and all earlier ones are written or durable. See
/// [`Storage::written`](crate::Storage::written) and [`Storage::durable`](crate::Storage::durable).
#[must_use = "futures do nothing unless awaited"]
pub struct WalWait {
    wal: Rc<Wal>,
    wal_seq: u64,
    durable: bool,
    /// ID in the waiter list, once registered.
    id: Option<u64>,
}

impl WalWait {
    /// Interval at which all waiters are woken, so that a waiter with a deadline needs its own timer only when the
    /// deadline is near.
    pub const WAKE_INTERVAL: Duration = Duration::from_secs(1);

    pub(super) fn new(wal: &Rc<Wal>, wal_seq: WalSeq, durable: bool) -> Self {
        Self {
            wal: Rc::clone(wal),
            wal_seq: wal_seq.0,
            durable,
            id: None,
        }
    }
}

impl Future for WalWait {
    type Output = Result<(), StorageError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let id = {
            let mut progress = self.wal.progress.borrow_mut();
            let (reached, waiters) = match self.durable {
                true => (progress.durable_seq, &mut progress.durable_waiters),
                false => (progress.written_seq, &mut progress.written_waiters),
            };
            if reached >= self.wal_seq {
                return Poll::Ready(Ok(()));
            }
            if self.wal.stopped.get() {
                return Poll::Ready(Err(StorageError::ShuttingDown));
            }
            if waiters.is_empty() {
                self.wal.signals.waiting.notify_one();
            }
            waiters.register(self.wal_seq, self.id, cx.waker())
        };
        self.id = Some(id);
        Poll::Pending
    }
}

impl Drop for WalWait {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let mut progress = self.wal.progress.borrow_mut();
            match self.durable {
                true => progress.durable_waiters.forget(self.wal_seq, id),
                false => progress.written_waiters.forget(self.wal_seq, id),
            }
        }
    }
}

impl Wal {
    /// Wakes all waiters every [`WalWait::WAKE_INTERVAL`], using one timer instead of one per request.
    pub(super) async fn wake_waiters_periodically(self: Rc<Self>) {
        while !self.stopped.get() {
            let wakers: Vec<_> = self.progress.borrow().wakers().collect();
            if wakers.is_empty() {
                self.signals.waiting.notified().await;
            }
            wakers.into_iter().for_each(std::task::Waker::wake);
            if !self.stopped.get() {
                let _is_due = timeout(WalWait::WAKE_INTERVAL, self.signals.ended.notified()).await;
            }
        }
    }
}
