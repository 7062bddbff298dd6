//! The glommio engine: one glommio executor pinned to each shard's CPU.
//!
//! All use of glommio is in this module, except for its buffer types.
//!
//! Workarounds for glommio 0.9:
//! - A panic ends the executor, so every spawn (in the facade) and the shard's thread catch panics.
//! - `spawn_local` would run the task inside the call, so tasks are spawned into the queue instead.
//! - Its wakers must not be dropped on other threads while the task's handle is being dropped, so tasks get our own
//!   wakers ([`wake`]).
//! - On exit it neither drops its tasks nor waits for in-flight I/O, so [`Shard::end`] does both.
//! - If its preempt timer expires before the first task of an iteration, as when the thread is paused, it parks although
//!   tasks are ready. So that timer never expires, and [`io_poll`] makes it poll for I/O while tasks are ready.
//!
//! Known limitation: glommio treats a peer's FIN as write readiness. A half-closed peer that does not read keeps the
//! shard busy until the connection is closed.

use std::cell::Cell;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use glommio::TaskQueueHandle;
use glommio::timer::Timer;

use super::host;
use crate::buf::remote_free::RemoteFreeList;
use crate::embedded::Embedded;

mod barrier;
pub(crate) mod boot;
mod client_tasks;
pub(crate) mod file;
mod io_poll;
pub(crate) mod net;
pub(crate) mod wake;

use client_tasks::ClientTasks;
use wake::{RemoteWakeQueue, Tasks, WithWaker};

/// The maximum time that shard shutdown waits for abandoned calls on the blocking thread.
const BLOCKING_END_MAX: Duration = Duration::from_millis(100);

/// The maximum time that shard shutdown waits for in-flight file operations.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// A glommio shard's handle.
#[derive(Clone)]
pub(crate) struct Shard {
    inner: Rc<Inner>,
}

struct Inner {
    tasks: Tasks,
    clients: Rc<ClientTasks>,
    free_list: Arc<RemoteFreeList>,
    /// Whether the shard sleeps or busy-polls when idle.
    poll: crate::boot::PollMode,
    /// Number of file operations whose future was dropped before they completed. The executor owns their buffers until
    /// then.
    abandoned: Cell<u64>,
    /// File operations in flight.
    in_flight: Cell<u64>,
    is_embedded: bool,
}

impl Shard {
    /// Creates the shard for the calling thread. If `busy_time` is given, task poll times are added to it.
    fn for_current_thread(
        poll: crate::boot::PollMode,
        busy_time: Option<crate::busy_time::BusyTime>,
    ) -> Shard {
        host::begin();
        Shard {
            inner: Rc::new(Inner {
                tasks: Tasks::new(RemoteWakeQueue::for_current_thread(), busy_time),
                clients: Rc::default(),
                free_list: RemoteFreeList::for_current_thread(),
                poll,
                abandoned: Cell::new(0),
                in_flight: Cell::new(0),
                is_embedded: Embedded::current().is_some(),
            }),
        }
    }

    /// Returns the current shard.
    fn current() -> Shard {
        match crate::context::with(|context| context.engine.clone()) {
            super::EngineHandle::Glommio(shard) => shard,
            _ => unreachable!("dispatched to the wrong engine"),
        }
    }

    pub(crate) fn sleep_until(&self, at_nanos: u64) -> Sleep {
        let left = at_nanos.saturating_sub(host::now_nanos());
        Sleep {
            timer: (left > 0).then(|| Timer::new(Duration::from_nanos(left))),
        }
    }

    pub(crate) fn spawn<F: Future + 'static>(
        &self,
        name: &'static str,
        future: F,
    ) -> TaskHandle<F::Output> {
        let future = WithWaker::new(&self.inner.tasks, name, future);
        let task = glommio::spawn_local_into(future, TaskQueueHandle::default())
            .expect("the default queue is always there");
        TaskHandle { task: Some(task) }
    }

    /// See [`crate::spawn_for`].
    pub(crate) fn spawn_for<F: Future + Unpin + 'static>(
        &self,
        client: IpAddr,
        name: &'static str,
        future: F,
    ) -> TaskHandle<F::Output> {
        self.spawn(name, self.inner.clients.wrap(client, future))
    }

    pub(crate) fn scheduling_delay(&self) -> Duration {
        self.inner.clients.scheduling_delay()
    }

    pub(crate) fn poll_max(&self) -> Duration {
        self.inner.clients.poll_max()
    }

    pub(crate) fn poll_began_nanos(&self) -> u64 {
        self.inner.tasks.poll_began_nanos()
    }

    /// Wakes the task after the executor next polls for I/O.
    pub(crate) fn wake_after_io(&self, cx: &mut Context<'_>) {
        self.inner.clients.has_yielded.set(true);
        self.inner.tasks.io_poll_waker.wake(cx);
    }

    pub(crate) fn poll(&self) -> crate::boot::PollMode {
        self.inner.poll
    }

    /// Yields the CPU if a file operation is in flight, and always returns true. Fsyncs, and sometimes writes, run on
    /// an io_uring worker bound to this CPU. A spinning thread would block that worker for its whole time slice of
    /// several milliseconds.
    pub(crate) fn may_busy_poll(&self) -> bool {
        if self.inner.in_flight.get() > 0 {
            rustix::thread::sched_yield();
        }
        true
    }

    /// Marks the current task poll as idle, so that it does not count as busy time.
    pub(crate) fn mark_idle_poll(&self) {
        self.inner.tasks.mark_idle_poll();
    }

    pub(crate) fn free_list(&self) -> &Arc<RemoteFreeList> {
        &self.inner.free_list
    }

    /// Starts the shard's internal background tasks.
    fn begin(&self) -> TaskHandle<()> {
        // This task forwards wakeups from other threads to the shard's tasks. It is not in the task table and uses
        // glommio's own waker. Other threads may safely use that waker, because this task lives until the table is
        // empty.
        let forwarder =
            glommio::spawn_local_into(self.inner.tasks.serve(), TaskQueueHandle::default())
                .expect("the default queue is always there");
        self.spawn(
            "client dispatcher",
            Rc::clone(&self.inner.clients).dispatch(),
        )
        .detach();
        let free_list = Arc::clone(&self.inner.free_list);
        self.spawn("home", async move {
            loop {
                std::future::poll_fn(|cx| free_list.poll_due(cx)).await;
                free_list.free();
            }
        })
        .detach();
        TaskHandle {
            task: Some(forwarder),
        }
    }

    /// Drops every task's future and gives the kernel time to cancel their operations.
    async fn end(&self, forwarder: TaskHandle<()>) {
        // Dropping a future may spawn another task. Give up after 64 rounds.
        for _ in 0..64 {
            if self.inner.tasks.cancel_all() == 0 {
                break;
            }
            crate::task::yield_now().await;
        }
        self.drain_file_operations().await;
        self.end_blocking_calls().await;
        self.inner.tasks.io_poll_waker.end();
        self.inner.tasks.close();
        drop(forwarder);
        // Cancellations are submitted in the executor's next iteration.
        Timer::new(Duration::from_millis(1)).await;
        self.inner.free_list.free();
    }

    /// Waits up to [`DRAIN_MAX`] for the file operations that have outlived their tasks; see [`Shard::file_operation`].
    async fn drain_file_operations(&self) {
        let until = crate::now() + DRAIN_MAX;
        while self.inner.in_flight.get() > 0 && crate::now() < until {
            Timer::new(Duration::from_millis(1)).await;
        }
    }

    /// Waits for glommio's blocking thread to finish its calls, because that thread panics if a call finishes after the
    /// executor is gone. Calls run in order, so once a final no-op completes, all abandoned calls have too. If a call
    /// hangs, the wait times out and the executor is leaked.
    async fn end_blocking_calls(&self) {
        let last = super::fs_ops::run_blocking(|| Ok(()));
        if crate::time::timeout(BLOCKING_END_MAX, last).await.is_err() {
            self.inner.abandoned.set(self.inner.abandoned.get() + 1);
        }
    }

    /// Returns whether the executor may be dropped: the kernel holds none of its buffers, and the blocking thread is
    /// done.
    fn kernel_is_done(&self) -> bool {
        self.inner.abandoned.get() == 0 && self.inner.in_flight.get() == 0
    }

    /// Runs a file operation. On an embedded shard it gets its own task, which cannot be cancelled: an abandoned
    /// operation leaks the executor, which is acceptable only if the process exits with its shards.
    async fn file_operation<T: 'static>(&self, operation: impl Future<Output = T> + 'static) -> T {
        let in_flight = self.in_flight();
        if !self.inner.is_embedded {
            let output = operation.await;
            in_flight.completed();
            return output;
        }
        let task = glommio::spawn_local(async move {
            let output = operation.await;
            in_flight.completed();
            output
        });
        task.detach().await.expect("nothing cancels the task")
    }

    /// Returns a guard that tracks one file operation; see [`InFlight`].
    fn in_flight(&self) -> InFlight {
        let count = &self.inner.in_flight;
        count.set(count.get() + 1);
        InFlight {
            shard: self.clone(),
            completed: false,
        }
    }
}

/// A guard that counts a file operation as abandoned unless it is marked complete. A closed io_uring releases its
/// buffers at an unknown later time, so an executor with an abandoned operation is never dropped.
struct InFlight {
    shard: Shard,
    completed: bool,
}

impl InFlight {
    fn completed(mut self) {
        self.completed = true;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let count = &self.shard.inner.in_flight;
        count.set(count.get() - 1);
        if !self.completed {
            let abandoned = &self.shard.inner.abandoned;
            abandoned.set(abandoned.get() + 1);
        }
    }
}

pub(crate) struct Sleep {
    /// The timer, or `None` if the deadline has passed.
    timer: Option<Timer>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        if let Some(timer) = &mut this.timer {
            ready!(Pin::new(timer).poll(cx));
            this.timer = None;
        }
        Poll::Ready(())
    }
}

pub(crate) struct TaskHandle<T> {
    /// The glommio task. `None` only during `detach`.
    task: Option<glommio::Task<T>>,
}

impl<T> TaskHandle<T> {
    pub(crate) fn detach(mut self) {
        if let Some(task) = self.task.take() {
            drop(task.detach());
        }
    }
}

impl<T> Future for TaskHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let task = self.get_mut().task.as_mut().expect("there until detached");
        Pin::new(task).poll(cx)
    }
}
