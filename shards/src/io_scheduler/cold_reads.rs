//! Schedules a device's cold reads (reads of old data) around its WAL writes.
//!
//! A device finishes its pending reads before a WAL write, and again before the fsync, so cold
//! reads delay acknowledgements. Two rules limit that delay.
//!
//! First, while any shard's WAL is active, the number of concurrent cold reads (the *depth*)
//! follows the fraction of WAL writes that reads delay. The depth starts at one, and changes by one
//! step after each *period* of about 100 ms. See [`DepthController`].
//!
//! Second, at a depth of one, a read does not start while its own shard has a WAL write in flight.
//! If no gap comes, the read waits only as long as the previous read took, which at most halves the
//! reader's throughput. See [`ColdReadQueue::read`].

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::context::in_shard;
use crate::sync::Notify;
use crate::time::{Instant, now, poll_began, timeout};

/// The WAL counts as idle once it has not been written for [`IDLE_INTERVALS`] times the longest
/// recent interval between its writes. These constants bound that time.
const IDLE_NANOS_MIN: u64 = 100_000_000;
const IDLE_NANOS_MAX: u64 = 1_000_000_000;

/// The number of intervals between WAL writes after which the WAL counts as idle.
const IDLE_INTERVALS: u64 = 2;

/// The latest WAL write contributes 1/`LATENCY_SMOOTHING` to the moving average of WAL write
/// durations.
const LATENCY_SMOOTHING: u64 = 8;

/// The maximum time that a cold read waits for a gap between WAL writes, however slow the previous
/// read was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// A WAL write that overlaps a cold read counts as delayed if it takes this many times as long as
/// usual, and at least [`DELAY_NANOS_MIN`] longer. A shard that serves a reader notices any
/// completion about that much later, whatever the depth.
const DELAY_FACTOR: u64 = 2;
const DELAY_NANOS_MIN: u64 = 200_000;

/// The depths between which the limit moves. The last one is the I/O class's own limit.
const DEPTHS: [u64; 10] = [1, 2, 3, 4, 6, 8, 12, 16, 24, 32];

/// The minimum length of a period, and the minimum number of WAL writes in it.
const PERIOD_NANOS: u64 = 100_000_000;
const PERIOD_WRITES_MIN: u32 = 32;

/// The depth is too high if more than one in this many WAL writes is delayed. Some writes are slow
/// on any device, even without reads.
const WRITES_PER_DELAY: u32 = 8;

/// The number of delayed writes from which a depth that is too high ends its period early.
const DELAYED_WRITES_EARLY_END: u32 = 8;

/// Each failed increase multiplies the number of periods before the next attempt by this factor, up
/// to [`HOLD_PERIODS_MAX`]. Failed attempts then delay fewer than 1% of the writes.
const HOLD_FACTOR: u32 = 4;
const HOLD_PERIODS_MAX: u32 = 64;

/// The granularity of [`ColdReadLimit::wal_idle_from_nanos`], so that WAL writes seldom write to
/// its cache line.
const IDLE_STEP_NANOS: u64 = 10_000_000;

/// Chooses the depth from the WAL writes that overlap a cold read. It has no clock and does no I/O.
///
/// For example, a device serves five operations in parallel. The depth rises to 6 in four periods,
/// and returns to 4 after eight delayed writes. It is tried again after 4, 16 and then 64 periods.
#[derive(Debug, Default)]
struct DepthController {
    /// The index of the depth in [`DEPTHS`].
    step: usize,
    /// The start of the current period, and the writes in it.
    period_began_nanos: u64,
    writes: u32,
    delayed_writes: u32,
    /// Whether the depth was raised at the start of this period.
    is_probing: bool,
    /// The number of periods for which the depth is held after a failed increase.
    hold_periods: u32,
    /// How many of the `hold_periods` are left.
    hold_periods_left: u32,
}

impl DepthController {
    /// Counts a WAL write that has ended at `now_nanos`, and adjusts the depth if that ends the
    /// period.
    fn record_write(&mut self, now_nanos: u64, was_delayed: bool) {
        if self.writes == 0 {
            self.period_began_nanos = now_nanos;
        }
        self.writes += 1;
        self.delayed_writes += u32::from(was_delayed);

        let is_too_deep = self.delayed_writes * WRITES_PER_DELAY > self.writes;
        let is_complete =
            self.writes >= PERIOD_WRITES_MIN && now_nanos >= self.period_began_nanos + PERIOD_NANOS;
        let ends_early = is_too_deep && self.delayed_writes >= DELAYED_WRITES_EARLY_END;
        if is_complete || ends_early {
            self.end_period(is_too_deep);
        }
    }

    fn end_period(&mut self, is_too_deep: bool) {
        self.writes = 0;
        self.delayed_writes = 0;
        let was_probing = std::mem::take(&mut self.is_probing);

        if is_too_deep {
            self.step = self.step.saturating_sub(1);
            if was_probing {
                self.hold_periods = (HOLD_FACTOR * self.hold_periods.max(1)).min(HOLD_PERIODS_MAX);
                self.hold_periods_left = self.hold_periods;
            }
            return;
        }

        if was_probing {
            self.hold_periods = 0;
        }
        if self.hold_periods_left > 0 {
            self.hold_periods_left -= 1;
        } else if self.step + 1 < DEPTHS.len() {
            self.step += 1;
            self.is_probing = true;
        }
    }
}

/// A device's limit on concurrent cold reads, which all shards adjust.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct ColdReadLimit {
    /// The time from which the WALs of all shards count as idle.
    wal_idle_from_nanos: AtomicU64,
    reads_in_flight: AtomicU32,
    last_read_ended_nanos: AtomicU64,
    controller: Mutex<DepthController>,
    /// A copy of the controller's step, which reads load without the lock.
    step: AtomicUsize,
}

impl ColdReadLimit {
    /// Returns whether a cold read has been in flight on any shard at some time since `began`.
    fn has_read_since(&self, began: Instant) -> bool {
        self.reads_in_flight.load(Relaxed) > 0
            || self.last_read_ended_nanos.load(Relaxed) > began.as_nanos()
    }

    /// Adjusts the limit after a WAL write that overlapped a cold read.
    fn adjust(&self, ended: Instant, was_delayed: bool) {
        // Shards never wait for each other. A race only loses one sample.
        if let Ok(mut controller) = self.controller.try_lock() {
            controller.record_write(ended.as_nanos(), was_delayed);
            self.step.store(controller.step, Relaxed);
        }
    }
}

/// One shard's cold reads and WAL writes on a device.
#[derive(Default)]
pub(super) struct ColdReadQueue {
    limit: Arc<ColdReadLimit>,
    wal_writes_in_flight: Cell<u32>,
    last_wal_write_began: Cell<Option<Instant>>,
    /// The longest recent interval between WAL writes. It shrinks by the time that passes with
    /// shorter intervals.
    wal_interval_nanos: Cell<u64>,
    /// The moving average of a WAL write's duration without cold reads, or 0 if unknown.
    usual_wal_nanos: Cell<u64>,
    /// Notified when the shard's last WAL write in flight ends.
    gap: Notify,
    /// How long the shard's previous cold read took.
    read_duration: Cell<Duration>,
}

/// A guard that marks an operation as in flight until it is dropped, with the operation's start
/// time.
pub(super) enum InFlight<'a> {
    Wal(&'a ColdReadQueue, Instant),
    Read(&'a ColdReadQueue, Instant),
}

fn nanos_between(earlier: Instant, later: Instant) -> u64 {
    later.as_nanos().saturating_sub(earlier.as_nanos())
}

impl ColdReadQueue {
    pub(super) fn new(limit: Arc<ColdReadLimit>) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Returns how many cold reads may run concurrently on the device, or `None` if every WAL is
    /// idle.
    pub(super) fn depth_max(&self) -> Option<u64> {
        let is_wal_idle = now().as_nanos() >= self.limit.wal_idle_from_nanos.load(Relaxed);
        if is_wal_idle {
            return None;
        }
        Some(DEPTHS[self.limit.step.load(Relaxed)])
    }

    /// Records the start of a WAL write.
    pub(super) fn begin_wal_write(&self) -> InFlight<'_> {
        self.wal_writes_in_flight.update(|writes| writes + 1);
        let began = poll_began();

        // Track the longest recent interval between WAL writes. A very long pause resets it. For
        // example, after an interval of 300 ms, writes every 100 ms lower the value to 200 ms and
        // then to 100 ms.
        if let Some(previous) = self.last_wal_write_began.replace(Some(began)) {
            let interval = nanos_between(previous, began);
            let longest = if interval < IDLE_NANOS_MAX {
                self.wal_interval_nanos
                    .get()
                    .saturating_sub(interval)
                    .max(interval)
            } else {
                0
            };
            self.wal_interval_nanos.set(longest);
        }

        // Tell all shards for how long the WAL counts as active.
        let active_nanos =
            (IDLE_INTERVALS * self.wal_interval_nanos.get()).clamp(IDLE_NANOS_MIN, IDLE_NANOS_MAX);
        let idle_from = began.as_nanos() + active_nanos;
        let shared = &self.limit.wal_idle_from_nanos;
        if idle_from > shared.load(Relaxed) {
            shared.fetch_max(idle_from + IDLE_STEP_NANOS, Relaxed);
        }
        InFlight::Wal(self, began)
    }

    /// Records the end of a WAL write, and uses its duration to adjust the device's limit.
    fn end_wal_write(&self, began: Instant) {
        self.wal_writes_in_flight.update(|writes| writes - 1);
        if self.wal_writes_in_flight.get() == 0 {
            self.gap.notify_all();
        }

        // The write may be dropped after its shard has exited. There is no clock then.
        if !in_shard() {
            return;
        }

        let ended = poll_began();
        let nanos = nanos_between(began, ended);
        let usual = self.usual_wal_nanos.get();
        let overlapped_read = self.limit.has_read_since(began);

        // Update the usual duration with the writes that no read overlapped. Include an overlapped
        // write too if it was much faster than usual. A continuous reader overlaps every write, so
        // an average that is too high would otherwise never be corrected.
        if !overlapped_read || DELAY_FACTOR * nanos < usual || usual == 0 {
            let average = if usual == 0 { nanos } else { usual };
            self.usual_wal_nanos
                .set(average - average / LATENCY_SMOOTHING + nanos / LATENCY_SMOOTHING);
        }

        if overlapped_read {
            let undelayed_nanos_max = (DELAY_FACTOR * usual).max(usual + DELAY_NANOS_MIN);
            self.limit.adjust(ended, nanos > undelayed_nanos_max);
        }
    }

    /// Records the start of a cold read. First waits for a gap between WAL writes, unless the
    /// device has shown that it serves reads and WAL writes in parallel.
    pub(super) async fn read(&self) -> InFlight<'_> {
        if self.limit.step.load(Relaxed) == 0 {
            let gap = async {
                while self.wal_writes_in_flight.get() > 0 {
                    self.gap.notified().await;
                }
            };
            let wait_max = self.read_duration.get().min(WAIT_MAX);
            // The read starts whether or not a gap has come.
            let _found_gap = timeout(wait_max, gap).await;
        }

        self.limit.reads_in_flight.fetch_add(1, Relaxed);
        InFlight::Read(self, now())
    }

    fn end_read(&self, began: Instant) {
        self.limit.reads_in_flight.fetch_sub(1, Relaxed);
        if in_shard() {
            let ended = now();
            self.limit
                .last_read_ended_nanos
                .store(ended.as_nanos(), Relaxed);
            self.read_duration.set(ended - began);
        }
    }
}

impl Drop for InFlight<'_> {
    /// Ends the operation. There is no clock if the shard has exited and its tasks are being
    /// dropped.
    fn drop(&mut self) {
        match *self {
            InFlight::Wal(queue, began) => queue.end_wal_write(began),
            InFlight::Read(queue, began) => queue.end_read(began),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Simulation;
    use crate::sleep;

    const MS: Duration = Duration::from_millis(1);

    async fn write_wal(queue: &ColdReadQueue, times: u32, takes: Duration) {
        for _ in 0..times {
            let _write = queue.begin_wal_write();
            sleep(takes).await;
        }
    }

    /// Records one write per millisecond for a minute. `is_delayed` gets the write's number and the
    /// depth. Returns the depth after each write.
    fn depths_during(is_delayed: impl Fn(u64, u64) -> bool) -> Vec<u64> {
        let mut controller = DepthController::default();
        let mut depths = Vec::new();
        for write in 0..60_000 {
            let was_delayed = is_delayed(write, DEPTHS[controller.step]);
            controller.record_write(write * 1_000_000, was_delayed);
            depths.push(DEPTHS[controller.step]);
        }
        depths
    }

    #[test]
    fn occasional_slow_writes_do_not_lower_the_depth() {
        let depths = depths_during(|write, _| write % 20 == 0);
        let class_limit = crate::IoClass::ColdRead.device_in_flight_max();
        assert!(
            depths[1_000..]
                .iter()
                .all(|depth| Some(*depth) == class_limit)
        );
    }

    #[test]
    fn depth_that_delays_writes_is_seldom_tried() {
        let depths = depths_during(|_, depth| depth > 4);
        assert!(depths[400..].iter().all(|depth| *depth >= 4));
        let delayed_writes = depths.iter().filter(|depth| **depth > 4).count();
        assert!((1..120).contains(&delayed_writes), "{delayed_writes}");
    }

    #[test]
    fn depth_recovers_within_a_second_of_a_slow_episode() {
        let depths = depths_during(|write, _| (5_000..6_000).contains(&write));
        assert_eq!([depths[5_100], depths[7_100]], [1, 32]);
    }

    #[test]
    fn wal_is_idle_sooner_after_frequent_writes_than_after_sparse_ones() {
        Simulation::new(1).run(async {
            let queue = ColdReadQueue::new(Arc::default());
            for _ in 0..2 {
                write_wal(&queue, 10, MS).await;
                sleep(400 * MS).await;
            }
            assert_eq!(queue.depth_max(), Some(1), "the next burst is due");
            write_wal(&queue, 1000, MS).await;
            assert_eq!(queue.depth_max(), Some(1));
            sleep(110 * MS).await;
            assert_eq!(queue.depth_max(), None);
        });
    }

    #[test]
    fn reads_follow_the_wal_of_another_shard() {
        Simulation::new(1).run(async {
            let device = Arc::default();
            let [writer, reader] = [(); 2].map(|()| ColdReadQueue::new(Arc::clone(&device)));
            write_wal(&writer, 100, MS).await;
            assert_eq!(reader.depth_max(), Some(1));
            let _read = reader.read().await;
            write_wal(&writer, 310, MS).await;
            assert_eq!(reader.depth_max(), Some(4));
            write_wal(&writer, DELAYED_WRITES_EARLY_END, 3 * MS).await;
            assert_eq!(reader.depth_max(), Some(3));
        });
    }
}
