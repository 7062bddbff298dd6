//! *Embedded* shards run inside another program, where a failure must stop them instead of the
//! process.
//!
//! A fatal error or a panic on any of the shards calls [`fail`], which records the first
//! [`Failure`]. Every shard runs its main future through [`run_main`], which returns as soon as a
//! failure is recorded.
//!
//! Invariant: once a [`Failure`] is recorded, no task of those shards is polled again. Each shard
//! then drops its tasks, which closes their sockets and files, and its thread exits.
//!
//! A panic is not contained in its task, because it may have left state that all of a shard's
//! connections share half changed. The data directory is left as after `kill -9`. Destructors still
//! run, so they must neither write to the data directory nor complete a request successfully.

use std::cell::RefCell;
use std::future::Future;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use futures_util::future::select;

use crate::ShardId;
use crate::boot::ShardPanicked;
use crate::shutdown::Shutdown;
use crate::task::{CatchPanic, TaskPanicked};
use crate::worker_pool::WorkerPools;

/// The first fatal error or panic among a set of embedded shards. Clones share it, and any thread
/// may read it.
#[derive(Clone, Default, Debug)]
pub struct Failure(Arc<FailureState>);

#[derive(Default, Debug)]
struct FailureState {
    first: OnceLock<ShardPanicked>,
    /// Triggered when `first` is set, to wake the main future of every shard.
    recorded: Shutdown,
}

impl Failure {
    /// Returns what stopped the shards, if anything has.
    #[inline]
    pub fn get(&self) -> Option<&ShardPanicked> {
        self.0.first.get()
    }
}

/// The failure state and worker pools of one set of embedded shards. Shards that own their process
/// abort it on a failure, and use process-wide pools.
#[derive(Clone, Default)]
pub(crate) struct Embedded {
    pub(crate) failure: Failure,
    pub(crate) pools: Arc<WorkerPools>,
}

thread_local! {
    /// Set on the thread of an embedded shard.
    static CURRENT: RefCell<Option<(ShardId, Embedded)>> = const { RefCell::new(None) };
}

impl Embedded {
    /// Makes the calling thread the embedded shard `id`, until it exits.
    pub(crate) fn enter(self, id: ShardId) {
        block_sigpipe();
        CURRENT.set(Some((id, self)));
    }

    /// Returns the shared state if the calling thread is an embedded shard.
    pub(crate) fn current() -> Option<Embedded> {
        CURRENT.with_borrow(|current| {
            let (_shard, embedded) = current.as_ref()?;
            Some(embedded.clone())
        })
    }
}

/// Blocks SIGPIPE on the calling thread. glommio sends without MSG_NOSIGNAL, so a write to a closed
/// socket raises the signal. That would kill a host program written in C, unless it ignores
/// SIGPIPE.
fn block_sigpipe() {
    // SAFETY: `sigset_t` is a bit array, and all zeros is the empty set.
    let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: `set` is a valid signal set.
    unsafe { libc::sigaddset(&mut set, libc::SIGPIPE) };
    // SAFETY: `set` is a valid signal set, and a null pointer discards the previous mask.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()) };
}

/// Stops the calling shard and its peers if they are embedded, and does nothing otherwise. Only the
/// first `message` is kept.
pub(crate) fn fail(message: impl FnOnce() -> String) {
    let Some((shard, Embedded { failure, .. })) = CURRENT.with_borrow(Clone::clone) else {
        return;
    };

    let state = &failure.0;
    let message = message();
    let is_first = state.first.set(ShardPanicked { shard, message }).is_ok();
    if is_first {
        state.recorded.trigger();
    }
}

/// The unwind payload that ends the current task of a failed shard.
pub(crate) struct ShardStops;

/// Ends the current task, without running the panic hook, if the calling shard is embedded and has
/// failed.
pub(crate) fn unwind_if_failed() {
    if Embedded::current().is_some_and(|embedded| embedded.failure.get().is_some()) {
        resume_unwind(Box::new(ShardStops));
    }
}

/// Runs a shard's main future, and returns an error if it panics. On embedded shards,
/// returns `Ok` as soon as any of them fails, so that the engine shuts down as usual; the
/// [`Failure`] has the reason.
pub(crate) async fn run_main(main: impl Future<Output = ()> + 'static) -> Result<(), TaskPanicked> {
    let main = CatchPanic::new("main", main);
    let Some(Embedded { failure, .. }) = Embedded::current() else {
        return main.await;
    };

    // Run until `main` ends or any shard fails. The result is not needed, because a panic in `main`
    // has been recorded as the failure.
    let failed = pin!(failure.0.recorded.triggered());
    drop(select(main, failed).await);
    Ok(())
}
