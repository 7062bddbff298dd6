//! The clock for all measurements: `CLOCK_MONOTONIC` in nanoseconds. All threads and processes of a
//! machine share it, so a consumer can compare a producer's timestamp with its own time.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Nanoseconds per second.
pub const SECOND_NS: u64 = 1_000_000_000;

/// Returns the monotonic time in nanoseconds.
pub fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(now.tv_sec).expect("monotonic time is not negative");
    seconds * SECOND_NS + u64::try_from(now.tv_nsec).expect("tv_nsec is not negative")
}

/// Returns the Unix time in milliseconds, for record timestamps.
pub fn unix_ms() -> i64 {
    let now = clock_gettime(ClockId::Realtime);
    now.tv_sec * 1000 + now.tv_nsec / 1_000_000
}

/// Converts a duration to nanoseconds, and saturates.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
