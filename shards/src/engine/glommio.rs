//! Runs this crate's tasks and their file and socket I/O on glommio, with one executor pinned to
//! each CPU in use. This module has its own timers, blocking calls, wakeups from other threads and
//! sleeping, because glommio's versions cost several times as many system calls. All use of glommio
//! is in this module, except for its buffer types.
//!
//! - A *shard* is one pinned thread with its executor. [`boot`] creates a [`Shard`] on each thread.
//! - The *facade* is the crate's public functions, which forward to that [`Shard`].
//! - The *driver* is a task that runs in every iteration of glommio's loop. It fires our timers and
//!   passes on the wakeups from other threads.
//! - A file operation is *abandoned* if its future was dropped before it completed. The kernel may
//!   still use its buffer.
//!
//! This file follows the life of a shard. [`Shard::begin`] starts the driver and two background
//! tasks. [`Shard::spawn`] starts the application's tasks, and [`Shard::file_operation`] counts
//! their file operations. [`Shard::end`] cancels the tasks, waits for the file operations in
//! flight, and then stops the driver. An executor with an abandoned operation is leaked instead of
//! dropped.
//!
//! Workarounds for glommio 0.9:
//! - A panic ends the executor, so every spawn (in the facade) and the shard's thread catch panics.
//! - `spawn_local` would run the task inside the call, so tasks are spawned into the queue instead.
//! - glommio's wakers must not be dropped on other threads while the task's handle is being
//!   dropped, so tasks get our own wakers ([`wake`]).
//! - On exit glommio neither drops its tasks nor waits for in-flight I/O, so [`Shard::end`] does
//!   both.
//! - If glommio's preempt timer expires before the first task of an iteration, as when the thread
//!   is paused, glommio parks although tasks are ready. So the timer is set never to expire, and
//!   [`event_loop`] makes glommio poll for I/O while tasks are ready.
//!
//! The crate is used unchanged, because a fork would have to be maintained. Putting our own ring
//! below glommio's executor, or watching the sockets with our epoll instance, would be cheaper, but
//! glommio would then no longer do the I/O. The remaining cost over the `uring` engine is in
//! glommio's reactor, which renews its timers in every iteration and makes a system call for each
//! receive and send. NAPI busy polling is unavailable, because the kernel does it only for a thread
//! that waits inside a ring.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use glommio::{GlommioError, TaskQueueHandle};

use super::blocking::Blocking;
use super::timers::Sleep;
use crate::buf::remote_free::RemoteFreeList;
use crate::embedded::Embedded;

mod barrier;
pub(crate) mod boot;
mod client_tasks;
mod devices;
mod event_loop;
pub(crate) mod file;
pub(crate) mod net;
mod parker;
mod rings;
pub(crate) mod wake;

use client_tasks::ClientTasks;
use devices::Devices;
use event_loop::EventLoop;
use wake::{OnShutdown, Tasks, WithWaker};

/// How long shard shutdown sleeps to let the kernel complete operations.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The maximum time that shard shutdown waits for in-flight file operations.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// The maximum number of times that shard shutdown cancels all tasks.
const CANCEL_ROUNDS_MAX: usize = 64;

/// A glommio shard's handle.
#[derive(Clone)]
pub(crate) struct Shard {
    inner: Rc<Inner>,
}

struct Inner {
    event_loop: Rc<EventLoop>,
    tasks: Tasks,
    blocking: Blocking,
    devices: Devices,
    /// The fair scheduling of the tasks that serve clients.
    clients: Rc<ClientTasks>,
    /// The buffers that other threads have dropped, and that only this thread may free.
    free_list: Arc<RemoteFreeList>,
    /// Number of file operations whose future was dropped before they completed. The executor owns
    /// their buffers until then.
    abandoned: Cell<u64>,
    /// File operations in flight.
    in_flight: Cell<u64>,
    /// Whether the shard runs inside another program, whose process outlives the shard.
    is_embedded: bool,
}

impl Shard {
    /// Creates the shard for the calling thread.
    fn for_current_thread(event_loop: Rc<EventLoop>, tasks: Tasks, blocking: Blocking) -> Shard {
        Shard {
            inner: Rc::new(Inner {
                event_loop,
                tasks,
                blocking,
                devices: Devices::default(),
                clients: Rc::default(),
                free_list: RemoteFreeList::for_current_thread(),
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
        self.inner.event_loop.timers.sleep_until(at_nanos)
    }

    pub(crate) fn spawn<F: Future + 'static>(
        &self,
        name: &'static str,
        future: F,
    ) -> TaskHandle<F::Output> {
        TaskHandle::spawn(WithWaker::new(
            &self.inner.tasks,
            name,
            OnShutdown::Cancel,
            future,
        ))
    }

    /// Spawns a task that serves the client at the IP address `client`. See [`crate::spawn_for`].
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

    /// Returns how long a client's task may run in one call of `Future::poll` before it should
    /// yield.
    pub(crate) fn poll_max(&self) -> Duration {
        self.inner.clients.poll_max()
    }

    /// Returns roughly when the running call of `Future::poll` began, in monotonic nanoseconds. To
    /// save a clock reading, this is the time at which the previous call ended.
    pub(crate) fn poll_began_nanos(&self) -> u64 {
        self.inner.event_loop.stall_detector.last_poll_end_nanos()
    }

    /// Wakes the running task after the executor next checks for completed I/O.
    pub(crate) fn wake_after_io(&self, cx: &mut Context<'_>) {
        // Tell the scheduler of client tasks that this task stops with work left, and not because
        // it waits for an event.
        self.inner.clients.has_yielded.set(true);
        self.inner.event_loop.wake_after_io(cx);
    }

    /// Returns whether the shard sleeps or spins (busy-polls) when it is idle.
    pub(crate) fn poll_mode(&self) -> crate::PollMode {
        self.inner.event_loop.parker.poll.get()
    }

    pub(crate) fn set_poll_mode(&self, poll: crate::PollMode) {
        let event_loop = &self.inner.event_loop;
        event_loop.parker.poll.set(poll);
        event_loop.stall_detector.set_poll_mode(poll);
    }

    /// Yields the CPU if a file operation is in flight. Fsyncs, and sometimes writes, run on an
    /// io_uring worker bound to this CPU. A spinning thread would block that worker for its whole
    /// time slice of several milliseconds.
    pub(crate) fn yield_to_io_workers(&self) {
        if self.inner.in_flight.get() > 0 {
            rustix::thread::sched_yield();
        }
    }

    /// Marks the running call of `Future::poll` as idle, so that it does not count as busy time.
    pub(crate) fn mark_idle_poll(&self) {
        self.inner.event_loop.stall_detector.mark_idle_poll();
    }

    pub(crate) fn free_list(&self) -> &Arc<RemoteFreeList> {
        &self.inner.free_list
    }

    pub(super) fn blocking(&self) -> &Blocking {
        &self.inner.blocking
    }

    /// Starts the shard's internal background tasks. Returns the event loop's driver.
    fn begin(&self) -> TaskHandle<()> {
        // The driver is not in the task table, because shutdown needs it until the table is empty.
        let inner = Rc::clone(&self.inner);
        let driver = TaskHandle::spawn(async move {
            let on_iteration = || {
                // Client tasks share a time budget (a slice) between two checks for I/O. Renew that
                // budget, and wake the tasks that other threads have signalled.
                inner.clients.begin_slice();
                inner.tasks.forward_remote_wakes();
            };
            inner.event_loop.drive(on_iteration).await;
        });

        // The dispatcher decides which client's task runs next when the shard is overloaded.
        self.spawn(
            "client dispatcher",
            Rc::clone(&self.inner.clients).dispatch(),
        )
        .detach();

        // Free the buffers that other threads have dropped, whenever enough of them have
        // accumulated.
        let free_list = Arc::clone(&self.inner.free_list);
        self.spawn("remote frees", async move {
            loop {
                std::future::poll_fn(|cx| free_list.poll_due(cx)).await;
                free_list.free();
            }
        })
        .detach();
        driver
    }

    /// Drops every task's future and gives the kernel time to cancel their operations.
    async fn end(&self, driver: TaskHandle<()>) {
        // Cancel in rounds, because dropping a future may spawn another task.
        for _ in 0..CANCEL_ROUNDS_MAX {
            if self.inner.tasks.cancel_all() == 0 {
                break;
            }
            crate::task::yield_now().await;
        }

        self.drain_file_operations().await;
        self.inner.blocking.end();

        // Cancellations are submitted in the executor's next iteration.
        crate::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        self.inner.event_loop.end();
        drop(driver);
        self.inner.tasks.close();
        self.inner.free_list.free();
    }

    /// Waits up to [`DRAIN_MAX`] for the file operations that have outlived their tasks; see
    /// [`Shard::file_operation`].
    async fn drain_file_operations(&self) {
        let until = crate::now() + DRAIN_MAX;
        while self.inner.in_flight.get() > 0 && crate::now() < until {
            crate::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Returns whether the executor may be dropped, because the kernel holds none of its buffers.
    fn kernel_is_done(&self) -> bool {
        self.inner.abandoned.get() == 0 && self.inner.in_flight.get() == 0
    }

    /// Runs a file operation, and tracks it as in flight.
    ///
    /// If the caller drops the future early, the operation is *abandoned*: the kernel may still use
    /// its buffer, so the executor is leaked at shutdown. That is acceptable only if the process
    /// exits with its shards. On an embedded shard, the operation therefore gets its own task,
    /// which cannot be cancelled.
    async fn file_operation<T: 'static>(&self, operation: impl Future<Output = T> + 'static) -> T {
        let in_flight = self.track_operation();

        // The parker puts this thread to sleep when it is idle. Report the operation's requests to
        // the parker, so that the thread stays awake until glommio has submitted them.
        let operation = parker::noting_requests(operation);
        if !self.inner.is_embedded {
            let output = operation.await;
            in_flight.completed();
            return output;
        }

        let to_completion = async move {
            let output = operation.await;
            in_flight.completed();
            output
        };
        let tasks = &self.inner.tasks;
        let future = WithWaker::new(tasks, "file operation", OnShutdown::Finish, to_completion);
        let task = glommio::spawn_local_into(future, TaskQueueHandle::default())
            .expect("the default queue is always there");
        task.detach().await.expect("nothing cancels the task")
    }

    /// Returns a guard that tracks one file operation; see [`InFlight`].
    fn track_operation(&self) -> InFlight {
        let count = &self.inner.in_flight;
        count.set(count.get() + 1);
        InFlight {
            shard: self.clone(),
            completed: false,
        }
    }
}

/// A guard that counts a file operation as abandoned unless it is marked complete. A closed
/// io_uring releases its buffers at an unknown later time, so an executor with an abandoned
/// operation is never dropped.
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

/// Converts a glommio error to an `io::Error`. glommio's own conversion loses the error number,
/// which callers need to tell a lack of descriptors from a damaged disk.
fn to_io_error(error: GlommioError<()>) -> io::Error {
    match error {
        GlommioError::EnhancedIoError { source, .. } => source,
        other => other.into(),
    }
}

/// A handle to a spawned task. Dropping it cancels the task.
pub(crate) struct TaskHandle<T> {
    /// The glommio task. `None` only during `detach`.
    task: Option<glommio::Task<T>>,
}

impl<T> TaskHandle<T> {
    /// Queues `future` as a glommio task.
    fn spawn(future: impl Future<Output = T> + 'static) -> TaskHandle<T>
    where
        T: 'static,
    {
        let task = glommio::spawn_local_into(future, TaskQueueHandle::default())
            .expect("the default queue is always there");
        TaskHandle { task: Some(task) }
    }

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
