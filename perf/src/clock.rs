//! Timing and waiting, on the clock of the load generator.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
pub(crate) use tailwater_load::clock::{SECOND_NS, nanos, now_ns, unix_ms};

/// The longest wait for an event, such as the startup of a cluster.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(180);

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
