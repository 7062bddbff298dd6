//! A cheap identifier of the current thread.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

/// The id of a thread that runs or has run a shard. Unlike thread-local addresses, ids are never
/// reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardThreadId(u64);

thread_local! {
    /// This thread's id, or 0 if it has none yet.
    static THREAD_ID: Cell<u64> = const { Cell::new(0) };
}

impl ShardThreadId {
    /// Returns this thread's id, which is assigned on first use.
    pub(crate) fn current() -> ShardThreadId {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        THREAD_ID.with(|id| {
            if id.get() == 0 {
                id.set(NEXT.fetch_add(1, Ordering::Relaxed));
            }
            ShardThreadId(id.get())
        })
    }

    /// Returns whether the caller runs on the thread with this id.
    pub(crate) fn is_current(self) -> bool {
        THREAD_ID.try_with(|id| id.get() == self.0).unwrap_or(false)
    }
}
