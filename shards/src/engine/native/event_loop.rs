//! The event loop of the native executor ([`Shard::run_until`]): runs ready tasks, polls for I/O
//! and timers, and idles when there is nothing to do.
//!
//! A *client task* serves one client, and is scheduled fairly by its *flow* (the client's IP
//! address). All other tasks, such as the WAL writer, are *internal*. Each iteration has three
//! steps:
//! 1. Poll each internal task that was ready at the start, plus some that became ready meanwhile,
//!    so that a task woken by another need not also wait for an I/O poll.
//! 2. Poll for I/O.
//! 3. Poll client tasks for up to [`CLIENT_SLICE_NANOS`]. I/O therefore waits at most that long
//!    plus one task poll. An internal task woken in this step, such as the WAL writer, gets all
//!    requests from the step as one batch.
//!
//! With io_uring, an I/O poll costs only a few loads if there is nothing to submit or complete; a
//! system call is made only otherwise, or to sleep. With epoll, every I/O poll is a system call.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shard;
use super::op::Op;
use super::queue::{RunQueue, Runnable};
use crate::PollMode;
use crate::context;
use crate::counters::{Counter, count_many};
use crate::engine::EngineHandle;
use crate::engine::host;
use crate::engine::scheduler::CLIENT_SLICE_NANOS;

/// The maximum time that shard shutdown waits for in-flight operations.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// The minimum number of internal task polls per iteration, as long as such tasks are ready.
const POLLS_MIN: usize = 64;

/// The minimum number of internal task polls per iteration while client tasks are waiting. It is
/// lower than `POLLS_MIN` because busy-polling internal tasks are always ready.
const POLLS_BEFORE_CLIENTS_MIN: usize = 8;

/// The shard polls for I/O once this many sends are queued. Sending them takes about
/// [`CLIENT_SLICE_NANOS`].
const SENDS_MAX: usize = 32;

/// How long after waking a shard defers its socket sends and its wakeups of other shards. The
/// deferral ends with the task poll during which this time passes.
///
/// A shard that sleeps when idle usually sleeps again within this time, and the system call for
/// that sleep then submits the deferred operations too.
const DEFER_NANOS_MAX: u64 = 50_000;

/// Number of busy-poll iterations between two clock reads.
const POLLS_PER_CLOCK_READ: u32 = 16;

/// The maximum number of times that shard shutdown cancels all tasks.
const CANCEL_ROUNDS_MAX: usize = 64;

/// The latest idle gap (see [`AdaptiveSpin`]) contributes 1/`GAP_SMOOTHING` to the moving average.
const GAP_SMOOTHING: u64 = 8;

/// An idle gap counts as at most this multiple of the busy-polling time.
const GAP_SPINS_MAX: u64 = 4;

/// The traffic statistics that drive adaptive busy-polling. An *idle gap* is the time from when the
/// shard runs out of work until it has work again.
#[derive(Default)]
pub(super) struct AdaptiveSpin {
    /// The moving average of recent idle gaps, in nanoseconds.
    usual_gap_nanos: Cell<u64>,
}

impl AdaptiveSpin {
    /// Returns how long to busy-poll before sleeping, in nanoseconds: `spin`, or 0 if the average
    /// gap is longer and polling would be wasted.
    pub(super) fn budget(&self, spin: Duration) -> u64 {
        let spin = u64::try_from(spin.as_nanos()).unwrap_or(u64::MAX);
        if self.usual_gap_nanos.get() > spin {
            0
        } else {
            spin
        }
    }

    /// Records an idle gap that has just ended.
    pub(super) fn record_gap(&self, gap_nanos: u64, spin: Duration) {
        // Cap the gap. One long pause predicts little, and a few short gaps should outweigh it.
        let spin_nanos = u64::try_from(spin.as_nanos()).unwrap_or(u64::MAX / 16);
        let gap = gap_nanos.min(spin_nanos.saturating_mul(GAP_SPINS_MAX));

        let mean = self.usual_gap_nanos.get();
        self.usual_gap_nanos
            .set(mean - mean / GAP_SMOOTHING + gap / GAP_SMOOTHING);
    }
}

impl Shard {
    /// Runs the event loop until `is_over` returns true.
    pub(super) fn run_until(&self, is_over: impl Fn() -> bool) {
        self.inner.stall_detector.begin_polling();
        loop {
            self.run_internal_tasks();

            // Check before idling, because no further event may arrive to end the sleep.
            if is_over() {
                self.inner.defers_until_nanos.set(None);
                return;
            }

            // Step 2: take the tasks that other threads have woken, and poll for I/O. The poll may
            // block only if no task is ready or has yielded.
            self.inner.queue.drain_inbox();
            if self.inner.queue.is_empty() && self.inner.after_io_poll.borrow().is_empty() {
                self.idle();
            } else {
                self.poll_io();
            }

            self.run_client_tasks();
        }
    }

    /// Queues a wakeup of another shard for this thread's next `io_uring_enter`. Returns false if
    /// no such call is imminent, in which case the caller must wake the other shard itself.
    pub(super) fn try_defer_wake(other: &Arc<RunQueue>) -> bool {
        let Some(context) = context::try_current() else {
            return false;
        };
        match &context.engine {
            EngineHandle::Native(Shard { inner }) if inner.defers_until_nanos.get().is_some() => {
                // Leave the target's sleep flag set, so that a third shard can still wake the
                // target without waiting for this task poll to end.
                if other.signal.is_sleeping() {
                    drop(inner.operations.begin(Op::WakeShard(Arc::clone(other))));
                }
                true
            }
            _ => false,
        }
    }

    /// Runs step 1 of an iteration: polls the internal tasks.
    fn run_internal_tasks(&self) {
        let queue = &self.inner.queue;
        let polls_min = if queue.with_local(|local| local.scheduler.is_empty()) {
            POLLS_MIN
        } else {
            POLLS_BEFORE_CLIENTS_MIN
        };

        for _ in 0..queue.len().max(polls_min) {
            let Some(runnable) = queue.pop() else { break };
            self.poll_task(runnable);
        }
    }

    /// Runs step 3 of an iteration: polls client tasks in fair order until their time slice ends.
    fn run_client_tasks(&self) {
        let queue = &self.inner.queue;
        let mut slice_left_nanos = CLIENT_SLICE_NANOS;
        let mut late_tasks = 0;

        let mut next = queue.with_local(|local| local.scheduler.pop());
        while let Some(runnable) = next {
            // Measure how long the task has waited. The task can read that through
            // `scheduling_delay`.
            let ready_nanos = runnable.metadata().ready_nanos.load(Ordering::Relaxed);
            let delay = self
                .inner
                .stall_detector
                .last_poll_end_nanos()
                .saturating_sub(ready_nanos);
            self.inner.scheduling_delay_nanos.set(delay);
            if delay > CLIENT_SLICE_NANOS {
                late_tasks += 1;
            }

            let elapsed = self.poll_task(runnable);
            self.inner.scheduling_delay_nanos.set(0);

            // Charge the poll to its flow. Continue unless the slice is used up or many sends are
            // waiting to be submitted.
            let now = self.inner.stall_detector.last_poll_end_nanos();
            slice_left_nanos = slice_left_nanos.saturating_sub(elapsed);
            let may_continue =
                slice_left_nanos > 0 && self.inner.operations.kernel().sends() < SENDS_MAX;
            next = queue.with_local(|local| {
                local.now_nanos = now;
                if may_continue {
                    return local.scheduler.pop_after(elapsed);
                }
                local.scheduler.charge(elapsed);
                None
            });
        }

        count_many(Counter::SchedulerDelays, late_tasks);
    }

    /// Returns how long a client task may run in one poll before it should yield. See
    /// [`crate::poll_max`].
    pub(crate) fn poll_max(&self) -> Duration {
        self.inner
            .queue
            .with_local(|local| local.scheduler.poll_max())
    }

    /// Polls a task once and returns the CPU time used, in nanoseconds.
    fn poll_task(&self, runnable: Runnable) -> u64 {
        let name = runnable.metadata().name;
        let inner = &self.inner;
        let elapsed = inner.stall_detector.watch(name, || _ = runnable.run());

        // Submit the deferred sends if the shard has stayed awake for longer than
        // `DEFER_NANOS_MAX`.
        if let Some(until) = inner.defers_until_nanos.get()
            && inner.stall_detector.last_poll_end_nanos() > until
        {
            inner.defers_until_nanos.set(None);
            if inner.operations.kernel().sends() > 0 {
                inner.operations.kernel().enter_without_waiting();
                inner.stall_detector.begin_polling();
            }
        }
        elapsed
    }

    /// Submits pending operations and processes completions, without blocking.
    fn poll_io(&self) {
        let inner = &self.inner;
        let kernel = inner.operations.kernel();
        let sends = kernel.sends();
        let began = inner.stall_detector.last_poll_end_nanos();

        // Skip the system call if it would only submit sends that are being deferred.
        let may_defer = inner.defers_until_nanos.get().is_some()
            && kernel
                .ring_for_sockets()
                .is_some_and(|ring| ring.has_only_sends());
        if !may_defer && kernel.needs_syscall() {
            kernel.enter_without_waiting();
        }
        self.process_completions();

        // Time spent on sending counts as busy time.
        if sends > 0 {
            inner
                .stall_detector
                .add_busy_time(inner.stall_detector.last_poll_end_nanos() - began);
        }
    }

    /// Processes completions and expired timers, and wakes the tasks that yielded.
    fn process_completions(&self) {
        let inner = &self.inner;
        inner.operations.reap();
        let now = inner.stall_detector.begin_polling();
        inner.queue.with_local(|local| local.now_nanos = now);
        inner.timers.fire(now);

        // Wake the tasks that yielded. While `yielded` is set, a woken client task goes into the
        // scheduler's bulk queue.
        if inner.after_io_poll.borrow().is_empty() {
            return;
        }
        let mut woken = inner.after_io_poll.take();
        let set_yielded = |yielded| inner.queue.with_local(|local| local.yielded = yielded);
        set_yielded(true);
        for waker in woken.drain(..) {
            waker.wake();
        }
        set_yielded(false);

        if inner.after_io_poll.borrow().is_empty() {
            // Reuse the allocation.
            inner.after_io_poll.replace(woken);
        }
    }

    fn has_ready_tasks(&self) -> bool {
        !self.inner.queue.is_empty() || self.inner.queue.signal.has_work()
    }

    /// Busy-polls or sleeps until there is work. Called when no task is ready.
    fn idle(&self) {
        match self.inner.poll.get() {
            PollMode::Park => self.sleep(),
            // Submit sends separately: sending counts as busy time, and busy-polling does not.
            _ if self.inner.operations.kernel().sends() > 0 => self.poll_io(),
            PollMode::Spin => {
                if !self.busy_poll(None) {
                    self.sleep();
                }
            }
            // Busy-poll only if recent idle gaps were short enough for that to pay off.
            PollMode::Adaptive { spin } => {
                let began = host::now_nanos();
                let budget = self.inner.spinning.budget(spin);
                if budget == 0 || !self.busy_poll(Some(began.saturating_add(budget))) {
                    self.sleep();
                }
                let gap = host::now_nanos().saturating_sub(began);
                self.inner.spinning.record_gap(gap, spin);
            }
        }
    }

    /// Returns whether the shard may busy-poll. It may not while an I/O worker that is bound to
    /// this CPU may need to run, because the worker would wait milliseconds behind a spinning
    /// thread, even if that thread yields.
    pub(super) fn may_busy_poll_at(&self, now_nanos: u64) -> bool {
        !(self.inner.shares_with_workers.get() && self.inner.operations.need_worker(now_nanos))
    }

    /// Busy-polls until a task is ready. Returns false if the shard should sleep instead, because
    /// `until` has passed or an I/O worker needs the CPU.
    fn busy_poll(&self, until: Option<u64>) -> bool {
        let inner = &self.inner;
        let kernel = inner.operations.kernel();
        let mut polls = 0;
        loop {
            if kernel.needs_syscall() {
                kernel.enter_without_waiting();
            }
            inner.operations.reap();

            // Everything that needs the clock is checked only in some iterations.
            if polls % POLLS_PER_CLOCK_READ == 0 {
                let now = host::now_nanos();
                inner.timers.fire(now);
                let is_over = until.is_some_and(|until| now >= until);
                if !self.has_ready_tasks() && (is_over || !self.may_busy_poll_at(now)) {
                    return false;
                }
            }

            if self.has_ready_tasks() {
                inner.stall_detector.begin_polling();
                return true;
            }
            polls += 1;
            std::hint::spin_loop();
        }
    }

    /// Sleeps in the kernel until an event arrives or a timer is due.
    fn sleep(&self) {
        let inner = &self.inner;
        let timeout = inner.timers.time_to_next();
        if timeout == Some(Duration::ZERO) {
            self.poll_io();
            return;
        }

        // Once the sleep flag is set, other threads that publish work wake the shard. Recheck for
        // work that arrived before that.
        let kernel = inner.operations.kernel();
        if !inner.queue.signal.prepare_sleep() || kernel.has_completions() {
            inner.queue.signal.cancel_sleep();
            self.poll_io();
            return;
        }

        kernel.enter_and_wait(timeout);
        inner.queue.signal.cancel_sleep();
        self.process_completions();

        // Start to defer sends; see `DEFER_NANOS_MAX`.
        if inner.poll.get() == PollMode::Park && kernel.ring_for_sockets().is_some() {
            let until = inner.stall_detector.last_poll_end_nanos() + DEFER_NANOS_MAX;
            inner.defers_until_nanos.set(Some(until));
        }
    }

    /// Cancels all tasks and waits briefly for their in-flight operations. Returns false if some
    /// remain, in which case the caller must leak the memory that the kernel may write to.
    pub(super) fn end(&self) -> bool {
        let inner = &self.inner;
        // Cancel in rounds, because dropping a future may spawn another task.
        for _ in 0..CANCEL_ROUNDS_MAX {
            let wakers: Vec<_> = {
                let alive = inner.alive.borrow();
                alive.iter().map(|(_, waker)| waker.clone()).collect()
            };
            if wakers.is_empty() {
                break;
            }

            // Wake every live task, which puts its runnable into one of the queues.
            for waker in &wakers {
                waker.wake_by_ref();
            }
            drop(wakers);
            inner.queue.drain_inbox();

            // Dropping a runnable drops its future and everything that the future holds.
            while let Some(runnable) = inner.queue.pop() {
                drop(runnable);
            }
            drop(inner.queue.with_local(|local| local.scheduler.drain()));
        }

        // Wait for the kernel and for the helper thread. Then drop the tasks that were woken
        // meanwhile, and the buffers that other threads have handed back.
        let is_done = self.drain_operations();
        inner.blocking.end();
        for runnable in inner.queue.close() {
            drop(runnable);
        }
        inner.free_list.free();
        inner.free_list.close();
        is_done
    }

    /// Waits up to [`DRAIN_MAX`] until the only operation in flight is the poll on the shard's
    /// wakeup eventfd. Returns false on timeout.
    fn drain_operations(&self) -> bool {
        let inner = &self.inner;
        let kernel = inner.operations.kernel();
        let began = host::now_nanos();
        loop {
            inner.operations.reap();
            if inner.operations.is_idle() {
                return true;
            }

            let elapsed = Duration::from_nanos(host::now_nanos().saturating_sub(began));
            let left = DRAIN_MAX.saturating_sub(elapsed);
            if left.is_zero() {
                return false;
            }

            // Ignore tasks woken by other threads: during shutdown they must not keep the shard
            // from sleeping.
            let _is_inbox_empty = inner.queue.signal.prepare_sleep();
            if !kernel.has_completions() {
                kernel.enter_and_wait(Some(left));
            }
            inner.queue.signal.cancel_sleep();
        }
    }
}
