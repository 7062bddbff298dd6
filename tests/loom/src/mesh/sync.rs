//! The loom counterpart of `shards/src/mesh/sync.rs`.

pub(super) use loom::cell::UnsafeCell;
pub(super) use loom::sync::Arc;
pub(super) use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};

/// Yields, so that loom runs another thread first.
pub(super) fn relax() {
    loom::thread::yield_now();
}
