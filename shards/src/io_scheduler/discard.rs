//! Paces the freeing of disk blocks.
//!
//! With the `discard` mount option, freeing blocks occupies the device, for up to a millisecond per
//! MiB. Files are therefore truncated in steps ([`DiscardPacer::step`]). The size of a step adapts
//! so that the step takes about as long as a WAL write, and a pause follows each step, so that all
//! shards together free blocks during a quarter of the time.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use super::device_limit::{BusyShards, DeviceLimit};
use crate::buf::BLOCK_BYTES;
use crate::time::{now, sleep};

/// The range of a step's size.
const STEP_BYTES_MIN: u64 = 128 << 10;
const STEP_BYTES_MAX: u64 = 4 << 20;

/// A step is at most 1/`STEP_GROWTH_DIVISOR` larger than the previous step.
const STEP_GROWTH_DIVISOR: u64 = 4;

/// The intended duration of a step.
const STEP_DURATION: Duration = Duration::from_micros(250);

/// The time from one step to the next, as a multiple of its duration.
const PERIOD_FACTOR: u32 = 4;

/// The longest pause, which matters after a step during which the disk stalled.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The lowest acceptable rate of freeing. Below it, steps grow again although they take too long.
/// On such a device a step is slow whatever its size.
const BYTES_PER_S_MIN: f64 = (64 << 20) as f64;

/// One shard's pacing state. The shard shrinks one file at a time.
pub(crate) struct DiscardPacer {
    limit: DeviceLimit,
    step_bytes: Cell<u64>,
}

impl DiscardPacer {
    pub(super) fn new(busy_shards: BusyShards) -> Self {
        Self {
            limit: DeviceLimit::new(1, busy_shards),
            step_bytes: Cell::new(STEP_BYTES_MIN),
        }
    }

    /// Calls `free` with the number of bytes to free, at most `bytes_max`, and returns that number.
    /// Pauses after the call unless `is_urgent`.
    pub(crate) async fn step(
        &self,
        bytes_max: u64,
        is_urgent: bool,
        free: impl AsyncFnOnce(u64) -> io::Result<()>,
    ) -> io::Result<u64> {
        if is_urgent {
            let bytes = bytes_max.min(STEP_BYTES_MAX);
            free(bytes).await?;
            return Ok(bytes);
        }

        // Wait for this shard's previous step and pause. The slot also counts this shard as one
        // that is freeing blocks.
        let _slot = self.limit.acquire(|| None).await;
        let bytes = bytes_max.min(self.step_bytes.get());
        let began = now();
        free(bytes).await?;
        let took = began.elapsed();
        self.step_bytes.update(|step| next_step_bytes(step, took));

        // Pause for the rest of the period, which is longer the more shards are freeing blocks.
        let period_in_steps = PERIOD_FACTOR * self.limit.busy_shards();
        let pause = took * (period_in_steps - 1);
        sleep(pause.min(PAUSE_MAX)).await;
        Ok(bytes)
    }
}

/// Returns the size of the next step, after a step of `bytes` that `took` this long.
fn next_step_bytes(bytes: u64, took: Duration) -> u64 {
    // Aim for `STEP_DURATION`, but free at least `BYTES_PER_S_MIN`.
    let for_latency = bytes as f64 * STEP_DURATION.div_duration_f64(took);
    let for_progress = BYTES_PER_S_MIN * (took * PERIOD_FACTOR).as_secs_f64();

    let next = (for_latency.max(for_progress) as u64).min(bytes + bytes / STEP_GROWTH_DIVISOR);
    next.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
        .next_multiple_of(BLOCK_BYTES as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the step size on a device where a step takes `fixed_us`, plus `us_per_mib`.
    fn settled(fixed_us: u64, us_per_mib: u64) -> u64 {
        (0..100).fold(STEP_BYTES_MIN, |bytes, _| {
            next_step_bytes(
                bytes,
                Duration::from_micros(fixed_us + ((us_per_mib * bytes) >> 20)),
            )
        })
    }

    #[test]
    fn steps_are_small_only_where_that_makes_them_short() {
        assert_eq!(settled(50, 0), STEP_BYTES_MAX);
        assert!((200 << 10..220 << 10).contains(&settled(50, 1_000)));
        assert!(settled(8_000, 0) >= 2 << 20);
    }
}
