//! A shutdown signal for all shards.
//!
//! Tasks on any thread wait in [`Shutdown::triggered`], which puts their wakers on a shared list.
//! [`Shutdown::trigger`] sets a flag and wakes every task on that list.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A one-shot signal that all shards can wait for. Clones share the signal.
#[derive(Clone, Default)]
pub struct Shutdown {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    triggered: AtomicBool,
    waiters: Mutex<Waiters>,
}

#[derive(Default)]
struct Waiters {
    next_id: u64,
    /// Wakers in registration order, which keeps simulated runs deterministic. Bounded by the
    /// number of waiting tasks.
    wakers: Vec<Waiter>,
}

/// A waiting task's waker, with the id of its [`Registration`].
struct Waiter {
    id: u64,
    waker: Waker,
}

impl Shutdown {
    /// Creates an untriggered signal.
    pub fn new() -> Shutdown {
        Shutdown::default()
    }

    /// Triggers the signal from any thread. Idempotent.
    pub fn trigger(&self) {
        if self.inner.triggered.swap(true, Ordering::SeqCst) {
            return;
        }
        let wakers = std::mem::take(&mut self.inner.lock().wakers);
        for waiter in wakers {
            waiter.waker.wake();
        }
    }

    /// Returns whether the signal has been triggered.
    pub fn is_triggered(&self) -> bool {
        self.inner.triggered.load(Ordering::SeqCst)
    }

    /// Waits until the signal is triggered. Returns immediately if it already is.
    pub async fn triggered(&self) {
        let mut registration = Registration {
            inner: &self.inner,
            id: None,
        };
        std::future::poll_fn(move |cx| {
            if self.is_triggered() {
                return Poll::Ready(());
            }

            registration.register(cx.waker());
            // Check again, because the signal may have been triggered before the waker was
            // registered.
            if self.is_triggered() {
                return Poll::Ready(());
            }
            Poll::Pending
        })
        .await;
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, Waiters> {
        // Poisoning is harmless: no critical section leaves the list inconsistent.
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A waiter's entry in the waker list, removed when dropped.
struct Registration<'a> {
    inner: &'a Inner,
    id: Option<u64>,
}

impl Registration<'_> {
    /// Adds the waker to the list, or replaces the waker from an earlier poll.
    fn register(&mut self, waker: &Waker) {
        let mut waiters = self.inner.lock();
        if let Some(id) = self.id
            && let Some(waiter) = waiters.wakers.iter_mut().find(|waiter| waiter.id == id)
        {
            waiter.waker.clone_from(waker);
            return;
        }

        let id = waiters.next_id;
        waiters.next_id += 1;
        waiters.wakers.push(Waiter {
            id,
            waker: waker.clone(),
        });
        self.id = Some(id);
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.inner.lock().wakers.retain(|waiter| waiter.id != id);
        }
    }
}

impl fmt::Debug for Shutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shutdown")
            .field("triggered", &self.is_triggered())
            .finish_non_exhaustive()
    }
}
