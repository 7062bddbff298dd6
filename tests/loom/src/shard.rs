//! A minimal shard on one loom thread, with just what the mesh needs: a shard id and task spawning.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::task::Poll as Polled;
use std::time::Duration;

/// A stand-in for `tailwater_shards::ShardId`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ShardId(pub u16);

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "shard {}", self.0)
    }
}

/// A stand-in for `tailwater_shards::PollMode`.
#[derive(Clone, Copy)]
pub(crate) enum PollMode {
    Park,
    Adaptive { spin: Duration },
    Spin,
}

/// A stand-in for `tailwater_shards::Counter`.
pub(crate) enum Counter {
    MeshMessages,
}

/// Does nothing, because models have no metrics.
pub(crate) fn count(_counter: Counter) {}

pub(crate) type Instant = Duration;

/// Returns a constant, because time does not pass in a model.
pub(crate) fn now() -> Instant {
    Duration::ZERO
}

/// A task handle. Dropping it does not cancel the task, which ends with its shard.
pub(crate) struct Task<T>(PhantomData<T>);

impl<T> Task<T> {
    pub(crate) fn detach(self) {}
}

type Running = Pin<Box<dyn Future<Output = ()>>>;

loom::thread_local! {
    static SHARD: Cell<Option<ShardId>> = Cell::new(None);
    static SPAWNED: RefCell<Vec<Running>> = RefCell::new(Vec::new());
}

pub(crate) fn shard() -> ShardId {
    SHARD.with(Cell::get).expect("on a shard")
}

pub(crate) fn spawn<T: 'static>(
    _name: &'static str,
    future: impl Future<Output = T> + 'static,
) -> Task<T> {
    let future = async move { drop(future.await) };
    SPAWNED.with(|spawned| spawned.borrow_mut().push(Box::pin(future)));
    Task(PhantomData)
}

/// Runs `main` and the tasks that it spawns until `main` completes, then drops the remaining tasks.
pub(crate) fn run_shard<T>(id: ShardId, main: impl Future<Output = T>) -> T {
    SHARD.with(|shard| shard.set(Some(id)));
    let mut main = pin!(main);
    let mut tasks: Vec<Running> = Vec::new();
    loom::future::block_on(poll_fn(move |cx| {
        if let Polled::Ready(output) = main.as_mut().poll(cx) {
            return Polled::Ready(output);
        }
        loop {
            SPAWNED.with(|spawned| tasks.append(&mut spawned.borrow_mut()));
            tasks.retain_mut(|task| task.as_mut().poll(cx).is_pending());
            if SPAWNED.with(|spawned| spawned.borrow().is_empty()) {
                return main.as_mut().poll(cx);
            }
        }
    }))
}

pub(crate) mod embedded {
    //! A stand-in for `tailwater_shards::embedded`. The models' shards are not embedded.

    pub(crate) fn unwind_if_failed() {}
}

pub(crate) mod task {
    //! Stand-ins for the parts of `tailwater_shards::task` that the mesh uses.

    use std::any::Any;
    use std::task::Context;

    /// Rethrows a handler's panic, which fails the model.
    pub(crate) fn caught(_task: &'static str, payload: Box<dyn Any + Send>) -> Box<dyn Any> {
        std::panic::resume_unwind(payload)
    }

    /// Always parks, because the models check sleeping and waking.
    pub(crate) fn poll_mode() -> super::PollMode {
        super::PollMode::Park
    }

    pub(crate) fn may_busy_poll() -> bool {
        true
    }

    /// Does nothing, because models do not track busy time.
    pub(crate) fn mark_idle_poll() {}

    pub(crate) fn wake_after_io(cx: &mut Context<'_>) {
        cx.waker().wake_by_ref();
    }
}
