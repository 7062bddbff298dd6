//! Write pacing: background writes are issued in small steps with a pause after each.
//!
//! A WAL write completes only after the device has also stored everything submitted before it. A single 1 MiB
//! background write therefore adds milliseconds to the concurrent acknowledgements; at 2,000 requests per second it
//! determined the 99th percentile. The I/O scheduler knows which size suits the device.
//!
//! Steps grow with the backlog, so that background writes keep up at any append rate. Writes that appends will soon
//! block on are issued without pauses.

use std::time::Duration;

use tailwater_shards::{background_step_bytes, sleep};

/// Minimum size of a step.
const STEP_BYTES: u64 = 32 << 10;

/// Maximum size of a step.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of a [merged](WriteStep::merged) step. It is moderate, because other shards use the same device.
const MERGED_STEP_BYTES: u64 = 128 << 10;

/// Longest pause after a step, during which the WAL has the device to itself.
const PAUSE_MAX: Duration = Duration::from_millis(1);
const PAUSE_MIN: Duration = Duration::from_micros(250);

/// Target time for writing out a large backlog.
const CATCH_UP: Duration = Duration::from_millis(64);

/// WAL headroom below which pacing is disabled. A fast device fills this much in a few milliseconds.
const HEADROOM_BYTES_MIN: u64 = 2 << 20;

/// Size of the next background write and the pause after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriteStep {
    /// Size of the write in bytes, a multiple of the block size.
    pub(crate) bytes: u64,
    pause: Duration,
}

impl WriteStep {
    /// The largest write, with no pause.
    pub(crate) const URGENT: Self = Self {
        bytes: STEP_BYTES_MAX,
        pause: Duration::ZERO,
    };

    /// A moderate write, with no pause. All shards zero a WAL file at startup, and the WAL queues behind one step of each.
    pub(crate) const AT_STARTUP: Self = Self {
        bytes: 256 << 10,
        pause: Duration::ZERO,
    };

    /// Returns the step for `backlog` bytes, when `headroom` more bytes can be appended before appends block.
    pub(crate) fn of(backlog: u64, headroom: u64) -> Self {
        match headroom < HEADROOM_BYTES_MIN {
            true => Self::URGENT,
            false => Self::at(backlog / CATCH_UP.as_millis() as u64),
        }
    }

    /// Returns the step needed to write `left` bytes before appends use up the WAL's `headroom` (in bytes). `append_rate`
    /// is the recent append rate in bytes per millisecond. Aims to finish in a quarter of the available time, because
    /// the writes themselves take time too.
    pub(crate) fn for_deadline(left: u64, headroom: u64, append_rate: u64) -> Self {
        match headroom < HEADROOM_BYTES_MIN {
            true => Self::URGENT,
            false => Self::at(left.saturating_mul(append_rate.saturating_mul(4)) / headroom),
        }
    }

    /// Returns the step for `rate` bytes per millisecond. Higher rates first shorten the pause, then enlarge the write.
    fn at(rate: u64) -> Self {
        let shortest = (PAUSE_MAX.as_micros() / PAUSE_MIN.as_micros()) as u64;
        let times = rate.div_ceil(STEP_BYTES).clamp(1, shortest);
        let bytes = (rate / times).clamp(STEP_BYTES, STEP_BYTES_MAX);
        Self {
            bytes: bytes.next_power_of_two(),
            pause: PAUSE_MAX / u32::try_from(times).expect("divisor is small"),
        }
    }

    /// Merges several steps of a range of `range_bytes` into one, at the same rate. This saves CPU time when small steps
    /// would not shorten any acknowledgement.
    pub(crate) fn merged(self, range_bytes: u64) -> Self {
        self.enlarged_to(range_bytes.min(MERGED_STEP_BYTES))
    }

    /// Merges steps like [`Self::merged`], up to the size that suits the device.
    pub(crate) fn for_device(self, range_bytes: u64) -> Self {
        self.enlarged_to(range_bytes.min(background_step_bytes()))
    }

    fn enlarged_to(self, bytes: u64) -> Self {
        let steps = (bytes / self.bytes).max(1);
        Self {
            bytes: self.bytes * steps,
            pause: self.pause * u32::try_from(steps).expect("factor is small"),
        }
    }

    /// Sleeps for the pause that follows the write.
    pub(crate) async fn pause(self) {
        if !self.pause.is_zero() {
            sleep(self.pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn merged_step_keeps_rate_and_fits_range() {
        let slowest = WriteStep::of(0, 9 * MIB);
        let merged = slowest.merged(MIB);
        assert_eq!((merged.bytes, merged.pause), (128 << 10, 4 * PAUSE_MAX));
        assert_eq!(slowest.merged(40 << 10), slowest);
        assert_eq!(WriteStep::URGENT.merged(9 * MIB), WriteStep::URGENT);
    }

    #[test]
    fn pacing_scales_with_backlog() {
        let slowest = WriteStep::of(0, 9 * MIB);
        assert_eq!((slowest.bytes, slowest.pause), (STEP_BYTES, PAUSE_MAX));
        assert_eq!(WriteStep::of(2 * MIB, 9 * MIB), slowest);
        for backlog in [4 * MIB, 9 * MIB, 20 * MIB, 60 * MIB] {
            let step = WriteStep::of(backlog, 9 * MIB);
            let duration = step.pause * u32::try_from(backlog / step.bytes).unwrap();
            assert!(duration <= CATCH_UP, "{step:?}");
        }
        assert_eq!(WriteStep::of(0, MIB), WriteStep::URGENT);

        assert_eq!(
            WriteStep::for_deadline(32 * MIB, 30 * MIB, 7 << 10),
            slowest
        );
        assert_eq!(
            WriteStep::for_deadline(32 * MIB, 16 * MIB, 8 << 10),
            WriteStep {
                pause: PAUSE_MAX / 2,
                ..slowest
            }
        );
        let fastest = WriteStep::for_deadline(32 * MIB, 16 * MIB, MIB);
        assert_eq!((fastest.bytes, fastest.pause), (STEP_BYTES_MAX, PAUSE_MIN));
        assert_eq!(WriteStep::for_deadline(MIB, MIB, 1), WriteStep::URGENT);
    }
}
