//! The current shard's context: its id, its engine (executor and I/O backend) and its metrics.
//!
//! An engine creates one [`ShardContext`] per shard and calls [`enter`] before it runs that shard's
//! code. Free functions such as `spawn` and `now` then find their shard through [`with`].
//!
//! The context is a thread-local. Invariant: it is set exactly while that shard's code runs, so no
//! other shard ever sees anything reached through it. This module is independent of the engines'
//! internals.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::mem::ManuallyDrop;
use std::rc::Rc;

use crate::ShardId;
use crate::engine::EngineHandle;
use crate::file_encryption::FileKeys;
use crate::io_scheduler::IoScheduler;
use crate::memory_dir::TmpfsQuota;
use crate::metrics::ShardMetrics;
use crate::wall_clock::ClockState;

/// The per-shard state behind this crate's free functions.
pub(crate) struct ShardContext {
    pub(crate) id: ShardId,
    pub(crate) shard_count: u16,
    pub(crate) engine: EngineHandle,

    pub(crate) io: IoScheduler,
    /// Number of task panics caught since the shard started.
    pub(crate) caught_panics: Cell<u64>,
    /// The metrics of all shards in the process.
    pub(crate) metrics: ShardMetrics,
    /// Set if all files are on tmpfs, with the quota that applies there. See
    /// [`crate::RunConfig::tmpfs`].
    pub(crate) tmpfs: OnceCell<TmpfsQuota>,
    /// The encryption keys of the files that this shard opens. See [`crate::set_file_keys`].
    pub(crate) file_keys: RefCell<Option<Rc<dyn FileKeys>>>,
    /// See [`crate::set_clock_state`].
    pub(crate) clock_state: Cell<ClockState>,
    /// The values of [`shard_local`].
    locals: RefCell<Vec<Rc<dyn Any>>>,
}

impl ShardContext {
    /// Creates the context for a shard that an engine is starting.
    pub(crate) fn new(
        id: ShardId,
        shard_count: u16,
        engine: EngineHandle,
        metrics: ShardMetrics,
    ) -> Rc<ShardContext> {
        assert!(id.0 < shard_count, "{id} of {shard_count}");
        Rc::new(ShardContext {
            id,
            shard_count,
            engine,
            io: IoScheduler::new(&metrics.io_devices, id),
            caught_panics: Cell::new(0),
            metrics,
            tmpfs: OnceCell::new(),
            file_keys: RefCell::new(None),
            clock_state: Cell::default(),
            locals: RefCell::default(),
        })
    }
}

thread_local! {
    // `ManuallyDrop` avoids a thread-local destructor, whose state every access would have to
    // check. Nothing leaks, because dropping the outermost `ContextGuard` empties the slot.
    static CURRENT: ManuallyDrop<RefCell<Option<Rc<ShardContext>>>> =
        const { ManuallyDrop::new(RefCell::new(None)) };
}

/// Makes `context` current until the guard is dropped, which restores the previous context.
#[must_use = "the context is left when the guard is dropped"]
pub(crate) fn enter(context: Rc<ShardContext>) -> ContextGuard {
    ContextGuard {
        before: CURRENT.with(|current| current.replace(Some(context))),
    }
}

/// A guard that restores the previous context when dropped. Returned by [`enter`].
pub(crate) struct ContextGuard {
    before: Option<Rc<ShardContext>>,
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        let before = self.before.take();
        drop(CURRENT.with(|current| current.replace(before)));
    }
}

/// Runs `f` on the current shard's context.
///
/// # Panics
/// Outside a shard.
pub(crate) fn with<R>(f: impl FnOnce(&Rc<ShardContext>) -> R) -> R {
    CURRENT.with(|current| {
        let current = current.borrow();
        f(current
            .as_ref()
            .expect("called outside a shard: this function requires a shard's executor"))
    })
}

/// Runs `f` on the current shard's context, if there is one.
pub(crate) fn with_current(f: impl FnOnce(&ShardContext)) {
    CURRENT.with(|current| {
        if let Some(context) = current.borrow().as_ref() {
            f(context);
        }
    });
}

/// Returns the current shard's context as an `Rc` that can be held across an await.
pub(crate) fn current() -> Rc<ShardContext> {
    with(Rc::clone)
}

/// Returns the current shard's context, or `None` outside a shard.
pub(crate) fn try_current() -> Option<Rc<ShardContext>> {
    CURRENT.with(|current| {
        current
            .try_borrow()
            .ok()
            .and_then(|context| context.clone())
    })
}

/// Returns whether the caller runs on a shard, where this crate's free functions may be used.
pub fn in_shard() -> bool {
    try_current().is_some()
}

/// Returns the current shard's id. Panics outside a shard.
pub fn shard() -> ShardId {
    with(|context| context.id)
}

/// Returns the number of shards in the process. Panics outside a shard.
pub fn shard_count() -> u16 {
    with(|context| context.shard_count)
}

/// Returns the current shard's value of type `T`, which is created on first use. Panics outside a
/// shard.
///
/// Use this instead of a thread-local, because all simulated shards run on one thread and would
/// share the value.
pub fn shard_local<T: Default + 'static>() -> Rc<T> {
    with(|context| {
        // There is at most one value per type, so look for the value that downcasts to `T`.
        let found = context
            .locals
            .borrow()
            .iter()
            .find_map(|value| Rc::clone(value).downcast().ok());
        if let Some(value) = found {
            return value;
        }

        let value = Rc::new(T::default());
        context.locals.borrow_mut().push(value.clone());
        value
    })
}
