//! The clock for all measurements: `CLOCK_MONOTONIC` in nanoseconds. All threads and processes of a machine share it,
//! so a consumer can compare a producer's timestamp with its own time.

use rustix::time::{ClockId, clock_gettime};

/// Nanoseconds per second.
pub(crate) const SECOND_NS: u64 = 1_000_000_000;

/// Returns the monotonic time in nanoseconds.
pub(crate) fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(now.tv_sec).expect("monotonic time is not negative");
    seconds * SECOND_NS + u64::try_from(now.tv_nsec).expect("tv_nsec is not negative")
}

/// Returns the Unix time in milliseconds, for record timestamps.
pub(crate) fn unix_ms() -> i64 {
    let now = clock_gettime(ClockId::Realtime);
    now.tv_sec * 1000 + now.tv_nsec / 1_000_000
}
