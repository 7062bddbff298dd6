//! The clock for all measurements: `CLOCK_MONOTONIC` in nanoseconds. All threads and processes of a
//! machine share it, so a consumer can compare a producer's timestamp with its own time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::time::{ClockId, clock_gettime};

/// Nanoseconds per second.
pub(crate) const SECOND_NS: u64 = 1_000_000_000;
/// The longest wait for an event, such as the startup of a cluster.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(180);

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

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A result, and the time that it took.
pub(crate) struct Timed<T> {
    pub(crate) elapsed_ms: f64,
    pub(crate) value: T,
}

/// Returns the milliseconds that `work` takes, and its result.
pub(crate) fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<Timed<T>> {
    let began = Instant::now();
    let value = work()?;
    let elapsed_ms = began.elapsed().as_secs_f64() * 1e3;
    Ok(Timed { elapsed_ms, value })
}

/// Repeats `attempt` until it succeeds, for at most [`WAIT_MAX`]. The pauses add at most 2% or 0.2
/// ms to the wait.
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || began.elapsed() > WAIT_MAX {
            return result.with_context(|| format!("gave up after {WAIT_MAX:?}"));
        }
        let pause = began.elapsed() / 50;
        std::thread::sleep(pause.clamp(Duration::from_micros(200), Duration::from_millis(100)));
    }
}

/// Polls like [`retry`] until `condition` holds, but fails at its first error.
pub(crate) fn wait_until(event: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    // Only `Ok(false)` makes `retry` repeat. An error of `condition` is wrapped in `Ok`, so that it
    // ends the wait.
    retry(|| {
        let outcome = condition();
        ensure!(!matches!(outcome, Ok(false)), "waiting until {event}");
        Ok(outcome.map(drop))
    })?
}
