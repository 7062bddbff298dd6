//! Puts an idle shard's thread to sleep (*parks* it), so that glommio does not. The event loop
//! calls [`Parker::park`] once in every iteration of glommio's loop.
//!
//! glommio's own way to sleep takes seven system calls. One of them is `membarrier`, which
//! interrupts every other running shard. Here a sleep is one `epoll_wait` on glommio's io_uring
//! rings, which are readable while they hold a completion, and on the shard's [`WakeSignal`].
//!
//! Invariant: the thread sleeps only if glommio has nothing to do. glommio does not expose that, so
//! each kind of work is tracked on our side:
//!
//! | glommio has | The parker knows from |
//! |---|---|
//! | a ready task | [`note_task_woken`] |
//! | requests that did not fit its submission queue | [`note_request`] |
//! | polled I/O in flight, which raises no event | [`Parker::stay_awake`] |
//! | a timer, a blocking call or a wakeup from another thread | nothing: we use our own instead |
//!
//! There is one more case. glommio stops running its ready tasks when its *latency ring*, the ring
//! for urgent I/O, gets a completion. That ring is then readable, which ends the sleep at once.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};

use super::rings::RING_DEPTH;
use crate::PollMode;
use crate::engine::timers::Timers;
use crate::engine::wake_signal::WakeSignal;
use crate::engine::{epoll_wait, host};

/// The number of requests that one iteration is certain to submit.
///
/// glommio submits at most one ring of entries per iteration and keeps the rest queued, so after a
/// burst the shard must iterate again instead of sleeping. A noted request has at most two entries.
const REQUESTS_PER_ITERATION: usize = RING_DEPTH / 2;

/// The lateness that the kernel may add to a timeout. Its default of 50 µs is as long as our
/// shortest timers.
const TIMER_SLACK_NANOS: u64 = 1_000;

thread_local! {
    /// Whether a task has been woken since the last task poll began.
    static IS_TASK_WOKEN: Cell<bool> = const { Cell::new(false) };

    /// An upper bound of the requests that glommio has queued and not yet submitted.
    static QUEUED_REQUESTS: Cell<usize> = const { Cell::new(0) };
}

/// Records that glommio has queued a task.
pub(super) fn note_task_woken() {
    IS_TASK_WOKEN.set(true);
}

/// Records that glommio is polling a task. glommio empties its run queue before it calls the
/// parker, so all tasks woken so far will have run by then.
pub(super) fn note_task_polled() {
    IS_TASK_WOKEN.set(false);
}

/// Records a call into glommio that may queue an I/O request or a cancellation.
pub(super) fn note_request() {
    QUEUED_REQUESTS.set(QUEUED_REQUESTS.get() + 1);
}

/// Awaits one of glommio's I/O futures, and records the requests that it may queue.
pub(super) async fn noting_requests<F: Future>(future: F) -> F::Output {
    /// A guard for the cancellation that dropping the future queues.
    struct NoteOnDrop;

    impl Drop for NoteOnDrop {
        fn drop(&mut self) {
            note_request();
        }
    }

    let _note_cancellation = NoteOnDrop;
    let mut future = pin!(future);
    poll_fn(|cx| {
        note_request();
        future.as_mut().poll(cx)
    })
    .await
}

/// The sleeping and busy-polling of one shard.
pub(super) struct Parker {
    epoll: OwnedFd,
    /// The event buffer. Which descriptor was ready does not matter.
    events: RefCell<Vec<Event>>,
    signal: Arc<WakeSignal>,
    pub(super) poll: Cell<PollMode>,
    /// The number of live [`StayAwake`] guards.
    stay_awake: Cell<usize>,
}

impl Parker {
    /// Creates the parker of the calling thread, whose executor has `rings`.
    pub(super) fn new(
        rings: &[BorrowedFd<'_>],
        signal: Arc<WakeSignal>,
        poll: PollMode,
    ) -> io::Result<Parker> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let unused = EventData::new_u64(0);
        for ring in rings {
            epoll::add(&epoll, ring, unused, EventFlags::IN)?;
        }
        epoll::add(
            &epoll,
            signal.eventfd(),
            unused,
            EventFlags::IN | EventFlags::ET,
        )?;
        rustix::thread::set_current_timer_slack(NonZeroU64::new(TIMER_SLACK_NANOS))?;

        Ok(Parker {
            epoll,
            events: RefCell::new(Vec::with_capacity(rings.len() + 1)),
            signal,
            poll: Cell::new(poll),
            stay_awake: Cell::new(0),
        })
    }

    /// Keeps the shard from sleeping while the guard exists.
    pub(super) fn stay_awake(&self) -> StayAwake<'_> {
        self.stay_awake.update(|guards| guards + 1);
        StayAwake(self)
    }

    /// Blocks until there may be work, or returns at once if `has_yielded_tasks`. If the poll mode
    /// asks for it, busy-polls before sleeping, and calls `between_polls` in each round.
    pub(super) fn park(&self, timers: &Timers, has_yielded_tasks: bool, between_polls: impl Fn()) {
        // glommio has just submitted one iteration's worth of its queue.
        let unsubmitted = QUEUED_REQUESTS.get().saturating_sub(REQUESTS_PER_ITERATION);
        QUEUED_REQUESTS.set(unsubmitted);
        let has_ready_tasks = IS_TASK_WOKEN.take() || has_yielded_tasks;
        if has_ready_tasks || unsubmitted > 0 || self.stay_awake.get() > 0 {
            return;
        }

        let spin = match self.poll.get() {
            PollMode::Park => return self.sleep(timers),
            PollMode::Adaptive { spin } => spin,
            PollMode::Spin => Duration::MAX,
        };

        // Busy-poll for wakeups from other threads, due timers and completions.
        let began_nanos = host::now_nanos();
        while Duration::from_nanos(host::now_nanos() - began_nanos) < spin {
            if self.signal.has_work()
                || timers.time_to_next() == Some(Duration::ZERO)
                || self.wait(Some(Duration::ZERO))
            {
                return;
            }
            between_polls();
        }

        self.sleep(timers);
    }

    /// Sleeps until a ring has a completion, another thread wakes a task, or a timer is due.
    fn sleep(&self, timers: &Timers) {
        let timeout = timers.time_to_next();
        if timeout == Some(Duration::ZERO) {
            return;
        }

        // Tell other threads that they must wake this shard, and sleep unless one of them has just
        // published work.
        if self.signal.prepare_sleep() {
            self.wait(timeout);
        }
        self.signal.cancel_sleep();
    }

    /// Waits up to `timeout`, and returns whether a descriptor is ready.
    fn wait(&self, timeout: Option<Duration>) -> bool {
        let mut events = self.events.borrow_mut();
        events.clear();
        epoll_wait::wait(&self.epoll, &mut events, timeout);
        !events.is_empty()
    }
}

/// The guard of [`Parker::stay_awake`].
pub(super) struct StayAwake<'a>(&'a Parker);

impl Drop for StayAwake<'_> {
    fn drop(&mut self) {
        self.0.stay_awake.update(|guards| guards - 1);
    }
}
