//! The work that a shard does between two of glommio's polls for I/O.
//!
//! glommio has no API for that, so one task, the *driver*, does it in every iteration of glommio's
//! loop, and a *hook* starts the driver:
//!
//! ```text
//! glommio runs the ready tasks    The driver goes first. It wakes the tasks whose timers have
//!                                 expired, that other threads have woken or that have yielded, and
//!                                 it installs the hook.
//! glommio submits their I/O
//! glommio calls the hook          The hook parks the thread unless there is work (`parker.rs`),
//!                                 and then wakes the driver.
//! glommio collects completions
//! ```
//!
//! The hook is a waker. One end of a glommio shared channel is woken in every iteration until the
//! other end connects, so the driver polls a channel whose other end never does.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use glommio::channels::shared_channel;

use super::Shard;
use super::parker::Parker;
use crate::engine::stall::StallDetector;
use crate::engine::timers::Timers;

/// The number of task polls after which all tasks wait for one poll for I/O. glommio itself polls
/// only when no task is ready.
const TASK_POLLS_MAX: u32 = 1024;

/// The state that the driver, the hook and the tasks of one shard share.
pub(super) struct EventLoop {
    pub(super) parker: Parker,
    pub(super) timers: Rc<Timers>,
    pub(super) stall_detector: StallDetector,
    /// The tasks to wake after the next poll for I/O.
    after_io_poll: RefCell<Vec<Waker>>,
    /// The task polls since the last poll for I/O.
    task_polls: Cell<u32>,
    /// glommio's waker of the driver, while the hook is installed.
    driver: Cell<Option<Waker>>,
}

impl EventLoop {
    pub(super) fn new(parker: Parker, stall_detector: StallDetector) -> EventLoop {
        EventLoop {
            parker,
            timers: Rc::default(),
            stall_detector,
            after_io_poll: RefCell::default(),
            task_polls: Cell::new(0),
            driver: Cell::new(None),
        }
    }

    /// Wakes the task after the next poll for I/O.
    pub(super) fn wake_after_io(&self, cx: &mut Context<'_>) {
        self.after_io_poll.borrow_mut().push(cx.waker().clone());
    }

    /// Counts a task poll. Returns true if the task must not run now, and then wakes it after the
    /// next poll for I/O. That keeps tasks which wake each other from starving I/O and timers.
    #[inline]
    pub(super) fn defer_if_poll_budget_spent(&self, cx: &mut Context<'_>) -> bool {
        if self.task_polls.get() == TASK_POLLS_MAX {
            self.wake_after_io(cx);
            return true;
        }
        self.task_polls.update(|polls| polls + 1);
        false
    }

    /// Runs the driver, which calls `on_iteration` after each poll for I/O. Never completes.
    pub(super) async fn drive(&self, mut on_iteration: impl FnMut()) {
        // The channel carries no messages. It exists only to make glommio call the hook.
        let (_other_end, channel) = shared_channel::new_bounded::<()>(1);
        let mut connecting = pin!(channel.connect());
        let hook = Waker::from(Arc::new(Hook));

        poll_fn(|cx| {
            // glommio has just polled for I/O. Renew the budget of task polls, and wake the tasks
            // that can now continue.
            self.task_polls.set(0);
            self.timers.fire(self.stall_detector.begin_polling());
            on_iteration();
            // Waking a task only queues it, so nothing else borrows the list meanwhile.
            for waker in self.after_io_poll.borrow_mut().drain(..) {
                waker.wake();
            }

            // Install the hook. glommio wakes a connecting channel once, in its next iteration.
            self.driver.set(Some(cx.waker().clone()));
            let polled = connecting.as_mut().poll(&mut Context::from_waker(&hook));
            assert!(polled.is_pending(), "the other end never connects");
            Poll::Pending
        })
        .await
    }

    /// Disables the hook and drops the wakers, each of which keeps a part of the executor alive.
    pub(super) fn end(&self) {
        self.driver.take();
        self.after_io_poll.take();
    }

    /// Runs the hook: sleeps unless there is work, and then wakes the driver.
    fn park_and_wake_driver(&self, shard: &Shard) {
        // There is no driver to wake after shutdown, or if the hook has already run.
        let Some(driver) = self.driver.take() else {
            return;
        };
        let has_yielded_tasks = !self.after_io_poll.borrow().is_empty();
        self.parker.park(&self.timers, has_yielded_tasks, || {
            shard.yield_to_io_workers()
        });

        // Restart the poll clock, so that the sleep is not charged to the tasks that glommio has
        // already queued. Those tasks run before the driver.
        self.stall_detector.begin_polling();
        driver.wake();
    }
}

/// The waker that glommio calls on the shard's thread, between running tasks and collecting
/// completions.
struct Hook;

impl Wake for Hook {
    fn wake(self: Arc<Self>) {
        let shard = Shard::current();
        shard.inner.event_loop.park_and_wake_driver(&shard);
    }
}
