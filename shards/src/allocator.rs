//! Process-wide tuning of the C library's allocator.
//!
//! By default glibc raises its mmap threshold dynamically up to 32 MiB, and its trim threshold to
//! twice that. Buffers for WAL writes and cold reads then stay in the shard threads' arenas, and
//! resident memory never shrinks after a peak. With the initial values (128 KiB for both), the top
//! of an arena is released and reacquired on every WAL write, which costs up to a fifth of the
//! throughput.

mod caching;
mod small;

use std::ffi::c_int;

pub(crate) use caching::enable_thread_cache;
pub use caching::{BUFFER_CACHE_BYTES_DEFAULT, CachingAllocator, set_buffer_cache_limit};

/// The mmap threshold of a process with shards, which cache the larger buffers themselves.
pub(crate) const SHARD_MMAP_THRESHOLD_BYTES: c_int = 128 * 1024;

/// glibc's trim threshold: the most free memory that an arena retains at its top.
const TRIM_THRESHOLD_BYTES: c_int = 8 * 1024 * 1024;

/// Sets glibc's mmap and trim thresholds (mallopt(3)) for the whole process, so that freed memory
/// is returned to the kernel. Allocations of at least `mmap_threshold_bytes` are returned as soon
/// as they are freed.
pub fn set_malloc_thresholds(mmap_threshold_bytes: c_int) {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (parameter, bytes) in [
        (libc::M_MMAP_THRESHOLD, mmap_threshold_bytes),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
    ] {
        // SAFETY: `mallopt` takes two integers and may be called at any time.
        let status = unsafe { libc::mallopt(parameter, bytes) };
        if status == 0 {
            tracing::debug!("mallopt failed; using the allocator's default threshold");
        }
    }
}

/// Returns the free pages inside glibc's arenas to the kernel (malloc_trim(3)). By itself, glibc
/// returns only those at the top of an arena. This locks each arena in turn, so a process with
/// shards must not call it.
pub fn trim_malloc_arenas() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `malloc_trim` takes an integer and may be called at any time.
    unsafe {
        libc::malloc_trim(0);
    }
}
