//! The synchronization primitives used by the lock-free parts of the mesh.
//!
//! ring.rs, inbox.rs, wake_cell.rs and ready_set.rs take their atomics, `Arc` and `UnsafeCell` only
//! from this module. The `tailwater-loom` package includes the same files with its own `sync`
//! module, which substitutes loom's primitives.

pub(super) use std::sync::Arc;
pub(super) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};

/// `std::cell::UnsafeCell` with loom's accessor API, which lets loom track each access.
pub(super) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

impl<T> UnsafeCell<T> {
    pub(super) const fn new(value: T) -> UnsafeCell<T> {
        UnsafeCell(std::cell::UnsafeCell::new(value))
    }

    /// Accesses the value for reading. Any number of threads may do so concurrently.
    pub(super) fn with<R>(&self, access: impl FnOnce(*const T) -> R) -> R {
        access(self.0.get())
    }

    /// Accesses the value for writing. The access must be exclusive.
    pub(super) fn with_mut<R>(&self, access: impl FnOnce(*mut T) -> R) -> R {
        access(self.0.get())
    }
}

/// Yields the CPU. Used only to wait for another thread that has a few instructions or one wakeup
/// left to finish.
pub(super) fn relax() {
    std::thread::yield_now();
}
