//! Early registration for `membarrier`, which glommio's threads use to wake each other.
//!
//! glommio registers when an executor first tries to park, which is rare with our parker. With several threads, the kernel
//! then waits for an RCU grace period, which would stall the shard for 5 to 15 ms. Registering while single-threaded needs no wait, and the second
//! registration is then free.

use std::ffi::c_long;

/// Registers the process, ideally while it is still single-threaded. Failure is harmless, because glommio has a
/// fallback.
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
