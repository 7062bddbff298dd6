//! Schedules a device's background writes in small steps, with gaps for the WAL.
//!
//! A WAL write completes only after the device has also stored everything submitted before it, so a
//! single background write of 1 MiB adds milliseconds to an acknowledgement, even far below the
//! device's limits.
//!
//! A writer states the rate that it needs as a [`WriteDemand`], and gets a [`WriteStep`]: the size
//! of its next write and the pause after that write. A higher rate first shortens the pause, and
//! then enlarges the write. For a single writer on a fast device:
//!
//! | Demand | Write | Pause |
//! |---|---|---|
//! | up to 32 KiB/ms | 32 KiB | 1 ms |
//! | 128 KiB/ms | 32 KiB | 0.25 ms |
//! | 512 KiB/ms | 128 KiB | 0.25 ms |
//! | urgent | 1 MiB | none |
//!
//! A device has one schedule for the writers of all shards. Each write takes the next free time in
//! it (a *turn*), unless waiting that long would keep the writer from its rate.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::cost::OPERATION_BYTES_MAX;
use super::device::IoDevice;
use crate::time::{Instant, now, sleep_until};

/// The range of a step's size.
pub(super) const STEP_BYTES_MIN: u64 = 32 << 10;
const STEP_BYTES_MAX: u64 = 1 << 20;

/// The size of a [merged](WriteDemand::merged) step. It is moderate, because other shards use the
/// same device.
const MERGED_STEP_BYTES: u64 = 128 << 10;

/// The pause after the smallest step, during which the WAL has the device to itself.
const PAUSE: Duration = Duration::from_millis(1);

/// The largest factor by which a high rate shortens a pause, and by which other writers lengthen
/// it.
const PAUSE_FACTOR_MAX: u32 = 4;

/// The target time for writing out a backlog.
const CATCH_UP_MS: u64 = 64;

/// The factor by which a writer with a deadline exceeds the rate that would just meet the deadline.
const DEADLINE_SPEEDUP: u64 = 4;

/// Writes are urgent below this *headroom*: the bytes that can still be appended to the WAL before
/// appends block. A fast device fills this much in a few milliseconds.
const HEADROOM_BYTES_MIN: u64 = 2 << 20;

/// How fast a background writer must proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteDemand {
    /// The rate that the writer needs, or `None` if there must be no pauses.
    bytes_per_ms: Option<u64>,
    step_bytes_min: u64,
}

impl WriteDemand {
    /// The largest steps, without pauses.
    pub const URGENT: Self = Self {
        bytes_per_ms: None,
        step_bytes_min: STEP_BYTES_MAX,
    };

    /// Moderate steps, without pauses. At startup every shard zeroes a WAL file, and a WAL write
    /// queues behind one step of each shard.
    pub const AT_STARTUP: Self = Self {
        bytes_per_ms: None,
        step_bytes_min: OPERATION_BYTES_MAX as u64,
    };

    /// Returns the demand for `backlog` bytes, when `headroom` more bytes can be appended before
    /// appends block.
    pub fn for_backlog(backlog: u64, headroom: u64) -> Self {
        Self::at_rate(backlog / CATCH_UP_MS, headroom)
    }

    /// Returns the demand for writing `left` bytes before appends, at `append_rate` bytes per
    /// millisecond, use up `headroom` bytes. The demand aims for a quarter of that time, because
    /// the writes themselves take time too.
    pub fn for_deadline(left: u64, headroom: u64, append_rate: u64) -> Self {
        let scaled_append_rate = append_rate.saturating_mul(DEADLINE_SPEEDUP);
        let bytes_per_ms = left.saturating_mul(scaled_append_rate) / headroom.max(1);
        Self::at_rate(bytes_per_ms, headroom)
    }

    /// Returns the demand for `bytes_per_ms`, or an urgent demand if little headroom is left.
    fn at_rate(bytes_per_ms: u64, headroom: u64) -> Self {
        if headroom < HEADROOM_BYTES_MIN {
            Self::URGENT
        } else {
            Self {
                bytes_per_ms: Some(bytes_per_ms),
                step_bytes_min: STEP_BYTES_MIN,
            }
        }
    }

    /// Asks for larger steps at the same rate. Larger steps save CPU time when small steps would
    /// not shorten any acknowledgement.
    #[must_use]
    pub fn merged(self) -> Self {
        Self {
            step_bytes_min: self.step_bytes_min.max(MERGED_STEP_BYTES),
            ..self
        }
    }
}

/// The time from which a device is free for another background write, in nanoseconds.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct NextTurn(AtomicU64);

/// The size of the next background write, and the pause after it.
#[derive(Debug)]
pub struct WriteStep {
    /// The size in bytes, a multiple of the block size.
    pub bytes: u64,
    device: Arc<IoDevice>,
    /// The pause of a writer that has the device to itself.
    pause_min: Duration,
    /// The longest pause that still gives the writer its rate.
    pause_max: Duration,
}

impl WriteStep {
    /// Returns the next step of a writer that has `range_bytes` left to write. Higher rates first
    /// shorten the pause, and then enlarge the write.
    pub(super) fn new(device: Arc<IoDevice>, demand: WriteDemand, range_bytes: u64) -> Self {
        let Some(bytes_per_ms) = demand.bytes_per_ms else {
            return Self {
                bytes: demand.step_bytes_min,
                device,
                pause_min: Duration::ZERO,
                pause_max: Duration::ZERO,
            };
        };

        // Reach the rate with more steps per millisecond, and beyond that with larger steps.
        let steps_per_ms = bytes_per_ms
            .div_ceil(STEP_BYTES_MIN)
            .clamp(1, PAUSE_FACTOR_MAX.into());
        let single_step_bytes = (bytes_per_ms / steps_per_ms)
            .clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
            .next_power_of_two();

        // Merge several steps and their pauses if the writer or the device prefers larger writes.
        let preferred_bytes = demand.step_bytes_min.max(device.step_bytes());
        let merged_steps = (range_bytes.min(preferred_bytes) / single_step_bytes).max(1);
        let bytes = single_step_bytes * merged_steps;
        let pause_min = PAUSE * merged_steps as u32 / steps_per_ms as u32;

        // Other writers may lengthen the pause up to the time that this step may take at the
        // demanded rate.
        let period = Duration::from_micros(1000 * bytes / bytes_per_ms.max(1));
        Self {
            bytes,
            device,
            pause_min,
            pause_max: period.clamp(pause_min, pause_min * PAUSE_FACTOR_MAX),
        }
    }

    /// Waits after the write until it is this writer's turn again.
    pub async fn pause(self) {
        if self.pause_min.is_zero() {
            return;
        }

        // Take the device's next free turn, within the bounds of this writer's pause. Two shards
        // may take the same turn, which is harmless.
        let next_turn = &self.device.next_turn.0;
        let ended = now();
        let turn = Instant::from_nanos(next_turn.load(Relaxed))
            .clamp(ended + self.pause_min, ended + self.pause_max);
        next_turn.fetch_max((turn + self.pause_min).as_nanos(), Relaxed);
        sleep_until(turn).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::super::Operation;
    use super::*;
    use crate::ShardId;
    use crate::sim::Simulation;

    const MIB: u64 = 1 << 20;

    fn device_with_latency(latency_us: u64) -> Arc<IoDevice> {
        let device = IoDevice::new(1);
        let write = Operation::Write(4096);
        let [began, ended] = [0, 1000 * latency_us].map(Instant::from_nanos);
        device.record_completion(ShardId(0), write, write.cost(true), began, ended);
        Arc::new(device)
    }

    /// Returns the MiB that each writer of one fast device writes in a second.
    fn written_mib(demands: Vec<WriteDemand>) -> Vec<u64> {
        Simulation::new(1).run(async move {
            let device = device_with_latency(50);
            let end = now() + Duration::from_secs(1);
            let write = async |demand| {
                let mut bytes = 0;
                while now() < end {
                    let step = WriteStep::new(Arc::clone(&device), demand, MIB);
                    bytes += step.bytes;
                    step.pause().await;
                }
                bytes / MIB
            };
            join_all(demands.into_iter().map(write)).await
        })
    }

    #[test]
    fn step_suits_the_demand_the_device_and_the_range() {
        let step = |latency_us, demand, range_bytes| {
            let step = WriteStep::new(device_with_latency(latency_us), demand, range_bytes);
            (step.bytes >> 10, step.pause_min.as_micros())
        };
        let slowest = WriteDemand::for_backlog(0, 9 * MIB);
        assert_eq!(step(50, slowest, MIB), (32, 1000));
        assert_eq!(step(700, slowest, MIB), (256, 8000));
        assert_eq!(step(50, slowest.merged(), MIB), (128, 4000));
        assert_eq!(step(700, slowest.merged(), 40 << 10), (32, 1000));
        let at = |append_rate| WriteDemand::for_deadline(32 * MIB, 16 * MIB, append_rate);
        assert_eq!(step(50, at(8 << 10), MIB), (32, 500));
        assert_eq!(step(50, at(MIB), MIB), (1024, 250));
        assert_eq!(
            step(50, WriteDemand::for_backlog(0, MIB).merged(), MIB),
            (1024, 0)
        );
    }

    #[test]
    fn writers_in_no_hurry_share_the_rate_of_one() {
        let slowest = WriteDemand::for_backlog(0, 9 * MIB);
        assert_eq!(written_mib(vec![slowest]), [31]);
        assert_eq!(written_mib(vec![slowest; 4]), [7; 4]);
    }

    #[test]
    fn each_writer_gets_its_rate_beside_any_others() {
        let backlogs_mib = [0, 1, 4, 9, 20, 60].repeat(4);
        let demands = backlogs_mib
            .iter()
            .map(|mib| WriteDemand::for_backlog(mib * MIB, 9 * MIB));
        for (written, backlog) in written_mib(demands.collect()).into_iter().zip(backlogs_mib) {
            assert!(
                written >= (backlog * 15).max(7),
                "{backlog} MiB: {written} MiB/s"
            );
        }
    }
}
