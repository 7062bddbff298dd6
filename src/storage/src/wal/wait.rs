//! The future with which a request waits for its batch of the write-ahead log (WAL).
//!
//! Data is *written* once it survives a process crash, and *durable* once it is fsynced. The WAL
//! numbers its batches, and tracks the highest sequence number that has reached each state.
//! [`WalWait`] compares its own number with that one, and registers its waker until the number is
//! reached.
//!
//! A large append is written directly to its segment first, and has no WAL batch while it waits in
//! its log's *bypass queue*. Its wait is *deferred*: it first awaits the sequence number.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_shards::timeout;

use super::{Wal, WalBatchTimes, WalSeq};
use crate::error::StorageError;

/// A future that resolves when appended data, and everything before it in the WAL, is written or
/// durable. See [`Log::wait_written`](crate::Log::wait_written) and
/// [`Log::wait_durable`](crate::Log::wait_durable).
#[must_use = "futures do nothing unless awaited"]
pub struct WalWait {
    /// `None` if the storage was already dropped.
    wal: Option<Rc<Wal>>,
    wal_seq: u64,
    /// Whether to wait until the batch is durable, rather than written.
    durable: bool,
    /// ID in the waiter list, once registered.
    id: Option<u64>,
    /// Set while the data has not reached the WAL: the future of `wal_seq`.
    deferred: Option<LocalBoxFuture<'static, Result<WalSeq, StorageError>>>,
}

impl WalWait {
    /// Interval at which all waiters are woken, so that a waiter with a deadline needs its own
    /// timer only when the deadline is near.
    pub const WAKE_INTERVAL: Duration = Duration::from_secs(1);

    pub(super) fn new(wal: &Rc<Wal>, wal_seq: WalSeq, durable: bool) -> Self {
        Self {
            wal: Some(Rc::clone(wal)),
            wal_seq: wal_seq.0,
            durable,
            id: None,
            deferred: None,
        }
    }

    /// Creates a wait for the WAL batch that `wal_seq` resolves to. This wait requests no fsync, so
    /// the batch must be fsynced anyway.
    pub(crate) fn deferred(
        wal: &Rc<Wal>,
        wal_seq: LocalBoxFuture<'static, Result<WalSeq, StorageError>>,
        durable: bool,
    ) -> Self {
        let mut wait = Self::new(wal, WalSeq::NONE, durable);
        wait.deferred = Some(wal_seq);
        wait
    }

    /// Creates a wait that fails with [`StorageError::ShuttingDown`].
    pub(crate) fn stopped() -> Self {
        Self {
            wal: None,
            wal_seq: 0,
            durable: false,
            id: None,
            deferred: None,
        }
    }

    /// Returns when the awaited WAL batch was built, written and made durable. The times are zero
    /// if there was nothing to wait for, or if the batch is no longer in the recent history.
    #[must_use]
    pub fn batch_times(&self) -> WalBatchTimes {
        match &self.wal {
            Some(wal) if self.wal_seq != WalSeq::NONE.0 => wal.times.of(self.wal_seq),
            _ => WalBatchTimes::default(),
        }
    }
}

impl Future for WalWait {
    type Output = Result<(), StorageError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let Some(wal) = &this.wal else {
            return Poll::Ready(Err(StorageError::ShuttingDown));
        };

        // If the data is in a bypass queue, first wait for it to reach the WAL.
        if let Some(deferred) = &mut this.deferred {
            let wal_seq = ready!(deferred.as_mut().poll(cx));
            this.deferred = None;
            let wal_seq = match wal_seq {
                Ok(wal_seq) => wal_seq,
                Err(error) => {
                    // Callers may poll again, and must not see success then.
                    this.wal = None;
                    return Poll::Ready(Err(error));
                }
            };
            this.wal_seq = wal_seq.0;

            // The batch counts as written once it is copied to the staging buffer, which survives a
            // process crash. Have that done now.
            if !this.durable {
                wal.stage_upto(wal_seq);
            }
        }

        // `Progress` calls a batch *kept* once it is written or in the staging buffer.
        let mut progress = wal.progress.borrow_mut();
        let (reached, waiters) = if this.durable {
            (progress.durable_seq, &mut progress.durable_waiters)
        } else {
            (progress.kept_seq, &mut progress.kept_waiters)
        };
        if reached >= this.wal_seq {
            return Poll::Ready(Ok(()));
        }
        if wal.stopped.get() {
            return Poll::Ready(Err(StorageError::ShuttingDown));
        }

        // Register the waker. The first waiter also starts the periodic wake-ups.
        if waiters.is_empty() {
            wal.signals.waiting.notify_one();
        }
        this.id = Some(waiters.register(this.wal_seq, this.id, cx.waker()));
        Poll::Pending
    }
}

impl Drop for WalWait {
    fn drop(&mut self) {
        if let (Some(wal), Some(id)) = (&self.wal, self.id) {
            let mut progress = wal.progress.borrow_mut();
            if self.durable {
                progress.durable_waiters.forget(self.wal_seq, id)
            } else {
                progress.kept_waiters.forget(self.wal_seq, id)
            }
        }
    }
}

impl Wal {
    /// Wakes all waiters every [`WalWait::WAKE_INTERVAL`], using one timer instead of one per
    /// request.
    pub(super) async fn wake_waiters_periodically(self: Rc<Self>) {
        while !self.stopped.get() {
            let wakers: Vec<_> = self.progress.borrow().wakers().collect();
            if wakers.is_empty() {
                self.signals.waiting.notified().await;
            }
            for waker in wakers {
                waker.wake();
            }
            if !self.stopped.get() {
                let _is_due = timeout(WalWait::WAKE_INTERVAL, self.signals.ended.notified()).await;
            }
        }
    }
}
