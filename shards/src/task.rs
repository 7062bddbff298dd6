//! Spawning and controlling tasks on the current shard.
//!
//! [`spawn`] wraps a future in `CatchPanic` and hands it to the shard's *engine*: glommio, our
//! native executor or the simulator. A *client task* ([`spawn_for`]) serves one client, and is
//! scheduled fairly among the clients' IP addresses.
//!
//! Invariant: a panic never propagates out of its task. It is caught, logged with the task's name,
//! counted, and returned to whoever awaits the task. On *embedded* shards, which run inside another
//! program, a panic also stops all tasks.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::context;
use crate::counters::{Counter, count};
use crate::embedded::{self, Embedded, Failure, ShardStops};
use crate::engine::{EngineHandle, glommio, native};
use crate::fatal::ProcessEnds;
use crate::sim::engine as sim;

/// The result of [`poll_max`] in the simulator.
const SIMULATED_POLL_MAX: Duration = Duration::from_micros(200);

/// The error for a task that panicked. The panic has already been logged and counted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("task {task} panicked: {message}")]
pub struct TaskPanicked {
    /// The name given to [`spawn`].
    pub task: &'static str,
    /// The panic message, if the payload was a string.
    pub message: String,
}

/// A spawned task. Awaiting it yields its output; dropping it cancels the task at its next
/// await point; [`Task::detach`] lets it run on its own.
#[must_use = "dropping a task cancels it: await, keep or detach it"]
pub struct Task<T> {
    handle: Handle<T>,
}

enum Handle<T> {
    Glommio(glommio::TaskHandle<Result<T, TaskPanicked>>),
    Native(native::TaskHandle<Result<T, TaskPanicked>>),
    Sim(sim::TaskHandle<Result<T, TaskPanicked>>),
}

impl<T: 'static> Task<T> {
    /// Lets the task run to completion in the background.
    pub fn detach(self) {
        match self.handle {
            Handle::Glommio(handle) => handle.detach(),
            Handle::Native(handle) => handle.detach(),
            Handle::Sim(handle) => handle.detach(),
        }
    }
}

impl<T> Unpin for Task<T> {}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, TaskPanicked>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.get_mut().handle {
            Handle::Glommio(handle) => Pin::new(handle).poll(cx),
            Handle::Native(handle) => Pin::new(handle).poll(cx),
            Handle::Sim(handle) => Pin::new(handle).poll(cx),
        }
    }
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

/// Spawns `future` on the current shard. It is first polled after this call returns. `name` is a
/// short label for logs and metrics.
pub fn spawn<F>(name: &'static str, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    spawn_any(name, None, future)
}

/// Like [`spawn`], for a task that serves the client at the given IP address. On an overloaded
/// shard, each address gets equal CPU time regardless of its number of tasks, and light clients go
/// first.
pub fn spawn_for<F>(client_addr: IpAddr, name: &'static str, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    spawn_any(name, Some(client_addr), future)
}

/// Returns how long the current task waited between becoming ready and being polled. Zero unless it
/// was spawned with [`spawn_for`] on a real engine.
pub fn scheduling_delay() -> Duration {
    context::with(|context| match &context.engine {
        EngineHandle::Native(shard) => Duration::from_nanos(shard.scheduling_delay_nanos()),
        EngineHandle::Glommio(shard) => shard.scheduling_delay(),
        EngineHandle::Sim(_) => Duration::ZERO,
    })
}

/// Returns how long a client task may run in one poll before it should yield with
/// [`wake_after_io`]. The budget is smaller while other clients are waiting.
pub fn poll_max() -> Duration {
    context::with(|context| match &context.engine {
        EngineHandle::Native(shard) => shard.poll_max(),
        EngineHandle::Glommio(shard) => shard.poll_max(),
        EngineHandle::Sim(_) => SIMULATED_POLL_MAX,
    })
}

/// Implements [`spawn`] and [`spawn_for`].
fn spawn_any<F>(name: &'static str, client_addr: Option<IpAddr>, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    let caught = CatchPanic::new(name, future);
    let handle = context::with(|context| match &context.engine {
        EngineHandle::Glommio(shard) => Handle::Glommio(match client_addr {
            Some(addr) => shard.spawn_for(addr, name, caught),
            None => shard.spawn(name, caught),
        }),
        EngineHandle::Native(shard) => Handle::Native(shard.spawn(name, client_addr, caught)),
        EngineHandle::Sim(shard) => Handle::Sim(shard.spawn(name, caught)),
    });
    Task { handle }
}

/// Yields until the shard's other ready tasks have run and the engine has polled for I/O. Long
/// CPU-bound work should call this periodically.
pub async fn yield_now() {
    let mut yielded = false;
    std::future::poll_fn(move |cx| {
        if yielded {
            return Poll::Ready(());
        }
        yielded = true;
        wake_after_io(cx);
        Poll::Pending
    })
    .await;
}

/// Wakes the task after the other ready tasks have run and the engine has polled for I/O. A future
/// that has used up its time budget calls this instead of waking itself.
pub fn wake_after_io(cx: &mut Context<'_>) {
    let context = context::try_current();
    match context.as_ref().map(|context| &context.engine) {
        Some(EngineHandle::Glommio(shard)) => shard.wake_after_io(cx),
        Some(EngineHandle::Native(shard)) => shard.wake_after_io(cx),
        Some(EngineHandle::Sim(_)) | None => cx.waker().wake_by_ref(),
    }
}

/// Returns whether a task may continue to busy-poll. It may not while a thread that performs this
/// shard's file I/O needs the shard's CPU. That thread gets the CPU only when the shard sleeps.
pub(crate) fn may_busy_poll() -> bool {
    context::with(|context| match &context.engine {
        // This engine lets its I/O workers run at once, so the task never has to stop.
        EngineHandle::Glommio(shard) => {
            shard.yield_to_io_workers();
            true
        }
        EngineHandle::Native(shard) => shard.may_busy_poll(),
        EngineHandle::Sim(_) => true,
    })
}

/// Marks the current task poll as idle, so that it does not count as busy time.
pub(crate) fn mark_idle_poll() {
    context::with(|context| match &context.engine {
        EngineHandle::Glommio(shard) => shard.mark_idle_poll(),
        EngineHandle::Native(shard) => shard.mark_idle_poll(),
        EngineHandle::Sim(_) => {}
    });
}

/// Returns the current shard's poll mode. Simulated shards always park.
pub(crate) fn poll_mode() -> crate::PollMode {
    context::with(|context| match &context.engine {
        EngineHandle::Glommio(shard) => shard.poll_mode(),
        EngineHandle::Native(shard) => shard.poll_mode(),
        EngineHandle::Sim(_) => crate::PollMode::Park,
    })
}

/// Returns the number of task panics caught on this shard since it started.
pub fn caught_panics() -> u64 {
    context::with(|context| context.caught_panics.get())
}

/// A future wrapper that turns a panic in the future, or in its destructor, into an error.
///
/// The future is boxed, so that the engines' task code is compiled once per output type instead of
/// once per future.
pub(crate) struct CatchPanic<T> {
    name: &'static str,
    future: Option<LocalBoxFuture<'static, T>>,
    /// On an embedded shard, the failure after which the future must not be polled.
    failure: Option<Failure>,
}

impl<T> CatchPanic<T> {
    pub(crate) fn new(
        name: &'static str,
        future: impl Future<Output = T> + 'static,
    ) -> CatchPanic<T> {
        CatchPanic {
            name,
            future: Some(Box::pin(future)),
            failure: Embedded::current().map(|embedded| embedded.failure),
        }
    }
}

impl<T> Future for CatchPanic<T> {
    type Output = Result<T, TaskPanicked>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();

        // After a failure of embedded shards, no task makes progress.
        if this.failure.as_ref().and_then(Failure::get).is_some() {
            return Poll::Pending;
        }

        // Drop a finished future inside `catch_unwind` too, because its destructors may panic.
        let polled = catch_unwind(AssertUnwindSafe(|| {
            let future = this.future.as_mut();
            let polled = future.expect("polled after completion").as_mut().poll(cx);
            if polled.is_ready() {
                this.future = None;
            }
            polled
        }));

        let output = match polled {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(output)) => Ok(output),
            Err(payload) => {
                // Stop the other shards before they can see what the future's destructors do.
                fail_if_embedded(this.name, &*payload);
                // Drop the panicked future here, catching any second panic.
                drop_caught(this.name, &mut this.future);
                Err(caught(this.name, payload))
            }
        };
        Poll::Ready(output)
    }
}

impl<T> Drop for CatchPanic<T> {
    fn drop(&mut self) {
        // A cancelled task's destructors may panic too.
        drop_caught(self.name, &mut self.future);
    }
}

/// Drops the future; a panic of its destructors is logged and counted.
fn drop_caught<T>(name: &'static str, future: &mut Option<LocalBoxFuture<'static, T>>) {
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| *future = None)) {
        caught(name, payload);
    }
}

/// Stops embedded shards because of a panic in `task`. Does nothing on other shards.
fn fail_if_embedded(task: &str, payload: &(dyn Any + Send)) {
    embedded::fail(|| format!("task {task} panicked: {}", panic_message(payload)));
}

/// Logs and counts a caught panic. Rethrows the payload that terminates a simulated process.
pub(crate) fn caught(task: &'static str, payload: Box<dyn Any + Send>) -> TaskPanicked {
    // `ProcessEnds` is how `fatal` ends a simulated process, so it must reach the simulator.
    if payload.is::<ProcessEnds>() {
        resume_unwind(payload);
    }

    let message = panic_message(&*payload);

    // `ShardStops` is not a new panic: it ends a task of a shard that has already failed.
    if payload.is::<ShardStops>() {
        return TaskPanicked { task, message };
    }

    fail_if_embedded(task, &*payload);
    // Drop the payload under `catch_unwind`, because a panic in its destructor would unwind into
    // the executor.
    if let Err(second) = catch_unwind(AssertUnwindSafe(move || drop(payload))) {
        std::mem::forget(second);
    }

    if let Some(context) = context::try_current() {
        context.caught_panics.set(context.caught_panics.get() + 1);
        count(Counter::TaskPanics);
        tracing::error!(task, shard = context.id.0, %message, "a task panicked");
    }
    TaskPanicked { task, message }
}

/// Returns a panic payload's message, or a placeholder if it is not a string.
pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<&'static str>() {
        (*text).to_owned()
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text.clone()
    } else {
        "(no message)".to_owned()
    }
}
