//! Registers the process for membarrier(2) at startup, so that glommio does not stall a shard by
//! doing so later.
//!
//! glommio calls `membarrier` before it puts its thread to sleep, and registers on first use.
//! Shards normally sleep in our own code instead (parker.rs). But glommio still begins its own way
//! to sleep when a burst of completions preempts it before any task has run.
//!
//! In a process with several threads, registering waits for an RCU grace period, which stalls the
//! shard for 5 to 15 ms. Registering while single-threaded needs no wait, and makes the second
//! registration free.

use std::ffi::c_long;

/// Registers the process, ideally while it is still single-threaded. Failure is harmless, because
/// glommio has a fallback.
pub(crate) fn register() {
    // SAFETY: the call takes two integers, accesses no memory, and may be made at any time.
    let outcome: c_long = unsafe {
        libc::syscall(
            libc::SYS_membarrier,
            libc::MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED,
            0,
        )
    };
    if outcome < 0 {
        tracing::debug!("membarrier registration failed");
    }
}
