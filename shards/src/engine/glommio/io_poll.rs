//! Makes glommio poll for I/O, which it does only when no task is ready.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

/// The number of task polls after which all tasks wait for one poll for I/O.
const TASK_POLLS_MAX: u32 = 1024;

/// Whether tasks are deferred. Waking it ends that.
#[derive(Default)]
struct Deferral(AtomicBool);

impl Wake for Deferral {
    fn wake(self: Arc<Self>) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Wakes tasks the next time the executor polls for I/O.
///
/// glommio has no API for this. But one end of a shared channel retries on every event loop iteration until the other
/// end connects, so this uses a channel whose other end never connects.
#[derive(Default)]
pub(super) struct IoPollWaker {
    /// The future that waits for the channel to connect. Created on first use, because it needs a running executor.
    waits: RefCell<Option<Pin<Box<dyn Future<Output = ()>>>>>,
    task_polls: Cell<u32>,
    deferral: Arc<Deferral>,
}

impl IoPollWaker {
    pub(super) fn wake(&self, cx: &mut Context<'_>) {
        let mut waits = self.waits.borrow_mut();
        let waits = waits.get_or_insert_with(|| {
            let (other_end, end) = glommio::channels::shared_channel::new_bounded::<()>(1);
            Box::pin(async move {
                let _other_end = other_end;
                drop(end.connect().await);
            })
        });
        let polled = waits.as_mut().poll(cx);
        assert!(polled.is_pending(), "the other end never connects");
    }

    /// Counts a task poll. Returns true if the task must not run now, and then wakes it after the next poll for I/O. That
    /// keeps tasks which wake each other from starving I/O and timers.
    #[inline]
    pub(super) fn defer_if_due(&self, cx: &mut Context<'_>) -> bool {
        if self.deferral.0.load(Ordering::Relaxed) {
            self.wake(cx);
            return true;
        }
        self.task_polls.update(|polls| (polls + 1) % TASK_POLLS_MAX);
        if self.task_polls.get() == 0 {
            self.deferral.0.store(true, Ordering::Relaxed);
            self.wake(&mut Context::from_waker(&Waker::from(Arc::clone(
                &self.deferral,
            ))));
        }
        false
    }

    /// Drops the channel. Must be called before the executor is dropped.
    pub(super) fn end(&self) {
        self.waits.take();
    }
}
