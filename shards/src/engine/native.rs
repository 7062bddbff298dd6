//! Tailwater's own (*native*) executor: an event loop over tasks, timers and I/O completions on
//! each shard's thread.
//!
//! The `uring` and `epoll` engines share this executor and differ only in their I/O backend
//! ([`kernel`]). All use of io_uring and epoll is in this module.
//!
//! A *client task* serves one client, and shares the CPU fairly with the tasks of other clients.
//! All tasks of one IP address form a *flow*. Every other task is *internal*, and runs in FIFO
//! order.
//!
//! - [`queue`]: the run queue, and wakeups from other threads.
//! - scheduler.rs: fair scheduling of client tasks, built on fair_queue.rs.
//! - op.rs: the I/O operations that can be submitted.
//! - [`operations`]: in-flight operations and the resources they hold.
//! - [`kernel`]: submission, completion and sleeping.
//! - event_loop.rs: the event loop.
//! - [`mod@file`], [`net`]: the implementations of the public file and socket types.
//!
//! Invariant: everything except [`queue::RunQueue`] and the jobs that [`kernel`] gives to worker
//! threads stays on the shard's thread.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, Waker};

use slab::Slab;

use super::blocking::Blocking;
use super::host;
use super::stall::StallDetector;
use super::timers::{Sleep, Timers};

use crate::buf::remote_free::RemoteFreeList;

pub(crate) mod boot;
mod event_loop;
pub(crate) mod file;
mod kernel;
pub(crate) mod net;
mod op;
mod operations;
mod queue;
#[cfg(test)]
mod tests;

use event_loop::AdaptiveSpin;
use operations::OpTable;
use queue::{RunQueue, TaskMeta};

/// The shard's handle.
#[derive(Clone)]
pub(crate) struct Shard {
    inner: Rc<Inner>,
}

struct Inner {
    queue: Arc<RunQueue>,
    /// A waker for each live task, used to cancel them all at shutdown.
    alive: RefCell<Slab<Waker>>,
    operations: Rc<OpTable>,
    timers: Rc<Timers>,
    /// Tasks to wake after the next I/O poll.
    after_io_poll: RefCell<Vec<Waker>>,
    blocking: Rc<Blocking>,
    /// The time until which socket sends and wakeups of other shards are deferred, so that the
    /// system call for the next sleep also submits them. It is set just after this shard wakes up.
    defers_until_nanos: Cell<Option<u64>>,
    /// The buffers that other threads have dropped, and that only this thread may free.
    free_list: Arc<RemoteFreeList>,
    /// Times each task poll, and reports the polls that stall the event loop.
    stall_detector: StallDetector,
    /// The scheduling delay of the task being polled, if it is a client task.
    scheduling_delay_nanos: Cell<u64>,
    /// Whether the shard sleeps or busy-polls when idle.
    poll: Cell<crate::PollMode>,
    spinning: AdaptiveSpin,
    /// The CPU that the shard is pinned to, if any.
    cpu: Option<usize>,
    /// Whether the threads that perform blocking file I/O (the *workers*) are bound to the shard's
    /// CPU. Only a pinned shard that busy-polls binds them. Unbound, a worker could wait several
    /// milliseconds behind another spinning thread. On the shard's own CPU it need not wait,
    /// because the shard stops spinning and sleeps whenever a worker may need to run.
    shares_with_workers: Cell<bool>,
}

impl Shard {
    /// Spawns a task. `flow` is the address of the client that the task serves, if any.
    pub(crate) fn spawn<F: Future + 'static>(
        &self,
        name: &'static str,
        flow: Option<IpAddr>,
        future: F,
    ) -> TaskHandle<F::Output> {
        let inner = &self.inner;

        // Register the task as live. Its waker does not exist yet, so the entry gets a placeholder.
        let id = inner.alive.borrow_mut().insert(Waker::noop().clone());
        let flow = flow.map(|address| {
            inner
                .queue
                .with_local(|local| local.scheduler.join(address))
        });
        let alive = TaskRegistration {
            inner: Rc::clone(inner),
            id,
            flow,
        };

        // Create the task. async-task calls `RunQueue::schedule` whenever the task is woken.
        let queue = Arc::clone(&inner.queue);
        let meta = TaskMeta {
            name,
            queue,
            flow,
            ready_nanos: AtomicU64::new(0),
        };
        let (runnable, task) = async_task::Builder::new().metadata(meta).spawn_local(
            move |_| RegisteredTask { future, alive },
            RunQueue::schedule,
        );

        // Replace the placeholder, and queue the task for its first poll.
        inner.alive.borrow_mut()[id] = runnable.waker();
        runnable.schedule();
        TaskHandle { task }
    }

    pub(crate) fn sleep_until(&self, at_nanos: u64) -> Sleep {
        self.inner.timers.sleep_until(at_nanos)
    }

    /// Wakes the task after the next I/O poll.
    pub(crate) fn wake_after_io(&self, cx: &mut Context<'_>) {
        let mut waiting = self.inner.after_io_poll.borrow_mut();
        waiting.push(cx.waker().clone());
    }

    pub(crate) fn poll_mode(&self) -> crate::PollMode {
        self.inner.poll.get()
    }

    /// Changes the poll mode, and moves the file I/O workers as it requires.
    pub(crate) fn set_poll_mode(&self, poll: crate::PollMode) {
        let inner = &self.inner;
        inner.poll.set(poll);
        inner.stall_detector.set_poll_mode(poll);

        let workers_cpu = inner.cpu.filter(|_| poll != crate::PollMode::Park);
        if workers_cpu.is_some() != inner.shares_with_workers.get() {
            let is_bound = inner.operations.kernel().bind_workers(workers_cpu);
            inner.shares_with_workers.set(is_bound);
        }
    }

    /// Returns whether a task may busy-poll. It may not while an I/O worker may need this CPU.
    pub(crate) fn may_busy_poll(&self) -> bool {
        self.may_busy_poll_at(host::now_nanos())
    }

    /// Marks the current task poll as idle, so that it does not count as busy time.
    pub(crate) fn mark_idle_poll(&self) {
        self.inner.stall_detector.mark_idle_poll();
    }

    /// Returns the shard's cached clock reading, in nanoseconds. See [`crate::poll_began`].
    pub(crate) fn poll_began_nanos(&self) -> u64 {
        self.inner.stall_detector.last_poll_end_nanos()
    }

    /// Returns how long the current task waited between becoming ready and being polled. See
    /// [`crate::scheduling_delay`].
    pub(crate) fn scheduling_delay_nanos(&self) -> u64 {
        self.inner.scheduling_delay_nanos.get()
    }

    pub(crate) fn free_list(&self) -> &Arc<RemoteFreeList> {
        &self.inner.free_list
    }

    pub(super) fn blocking(&self) -> &Blocking {
        &self.inner.blocking
    }
}

/// A task's future together with its registration. Wrapping it in an async block instead would
/// store the future twice.
struct RegisteredTask<F> {
    /// Declared first, so that it is dropped before the task is unregistered.
    future: F,
    #[expect(dead_code, reason = "held only for its destructor")]
    alive: TaskRegistration,
}

impl<F: Future> Future for RegisteredTask<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // SAFETY: `future` is structurally pinned: nothing moves it out, and this type has no
        // manual `Unpin` or `Drop` impl.
        unsafe { self.map_unchecked_mut(|task| &mut task.future) }.poll(cx)
    }
}

/// A guard that removes a task from the list of live tasks when dropped.
struct TaskRegistration {
    inner: Rc<Inner>,
    id: usize,
    flow: Option<usize>,
}

impl Drop for TaskRegistration {
    fn drop(&mut self) {
        let waker = self.inner.alive.borrow_mut().remove(self.id);
        drop(waker);
        if let Some(flow) = self.flow {
            self.inner
                .queue
                .with_local(|local| local.scheduler.leave(flow));
        }
    }
}

/// A handle to a spawned task. Dropping it cancels the task.
pub(crate) struct TaskHandle<T> {
    task: async_task::Task<T, TaskMeta>,
}

impl<T> TaskHandle<T> {
    pub(crate) fn detach(self) {
        self.task.detach();
    }
}

impl<T> Future for TaskHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.get_mut().task).poll(cx)
    }
}
