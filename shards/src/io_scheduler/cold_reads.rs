//! Schedules a device's cold reads (reads of old data) around its WAL writes.
//!
//! A device finishes its pending reads before a WAL write, and again before the fsync, so cold
//! reads delay acknowledgements. Two rules limit that delay.
//!
//! First, while any shard's WAL is active, the number of concurrent cold reads (the *depth*)
//! follows the latency of WAL writes. The depth starts at one. It doubles after many WAL writes
//! that overlapped a read without being delayed, and it halves after each WAL write that was
//! delayed. See [`ColdReadLimit`].
//!
//! Second, a read does not start while its own shard has a WAL write in flight. If no gap comes,
//! the read waits only as long as the previous read took, which at most halves the reader's
//! throughput. See [`ColdReadQueue::read`].

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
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
/// usual.
const DELAY_FACTOR: u64 = 2;

/// The number of consecutive undelayed WAL writes after which a higher depth is tried. Failed
/// attempts then delay fewer than 1% of the writes.
const PROBE_WRITES: u32 = 256;

/// The maximum number of concurrent cold reads while the WAL is active.
const DEPTH_MAX: u64 = 8;

/// The granularity of [`ColdReadLimit::wal_idle_from_nanos`], so that WAL writes seldom write to
/// its cache line.
const IDLE_STEP_NANOS: u64 = 10_000_000;

/// A device's limit on concurrent cold reads, which all shards adjust. A race only loses one
/// adjustment.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct ColdReadLimit {
    /// The time from which the WALs of all shards count as idle.
    wal_idle_from_nanos: AtomicU64,
    reads_in_flight: AtomicU32,
    last_read_ended_nanos: AtomicU64,
    /// The base-2 logarithm of the limit.
    depth_log2: AtomicU32,
    /// The number of undelayed WAL writes since the last adjustment.
    undelayed_writes: AtomicU32,
}

impl ColdReadLimit {
    /// Returns whether a cold read has been in flight on any shard at some time since `began`.
    fn has_read_since(&self, began: Instant) -> bool {
        self.reads_in_flight.load(Relaxed) > 0
            || self.last_read_ended_nanos.load(Relaxed) > began.as_nanos()
    }

    /// Adjusts the limit after a WAL write that overlapped a cold read.
    fn adjust(&self, was_delayed: bool) {
        let depth_log2 = self.depth_log2.load(Relaxed);
        let adjusted = if was_delayed {
            depth_log2.saturating_sub(1)
        } else {
            let undelayed_writes = self.undelayed_writes.fetch_add(1, Relaxed) + 1;
            if undelayed_writes < PROBE_WRITES {
                return;
            }
            DEPTH_MAX.ilog2().min(depth_log2 + 1)
        };

        self.depth_log2.store(adjusted, Relaxed);
        self.undelayed_writes.store(0, Relaxed);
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
        Some(1 << self.limit.depth_log2.load(Relaxed))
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

        let nanos = nanos_between(began, poll_began());
        let usual = self.usual_wal_nanos.get();
        let overlapped_read = self.limit.has_read_since(began);

        // Update the usual duration with the writes that no read overlapped. Include an overlapped
        // write too if it was faster than usual. A continuous reader overlaps every write, so an
        // average that is too high would otherwise never be corrected.
        if !overlapped_read || nanos < usual || usual == 0 {
            let average = if usual == 0 { nanos } else { usual };
            self.usual_wal_nanos
                .set(average - average / LATENCY_SMOOTHING + nanos / LATENCY_SMOOTHING);
        }

        if overlapped_read {
            self.limit.adjust(nanos > DELAY_FACTOR * usual);
        }
    }

    /// Waits for a gap between WAL writes, then records the start of a cold read.
    pub(super) async fn read(&self) -> InFlight<'_> {
        let gap = async {
            while self.wal_writes_in_flight.get() > 0 {
                self.gap.notified().await;
            }
        };
        let wait_max = self.read_duration.get().min(WAIT_MAX);
        // The read starts whether or not a gap has come.
        let _found_gap = timeout(wait_max, gap).await;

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

    #[test]
    fn concurrency_grows_until_reads_delay_wal_writes() {
        Simulation::new(1).run(async {
            let queue = ColdReadQueue::new(Arc::default());
            write_wal(&queue, 2 * PROBE_WRITES, MS).await;
            assert_eq!(queue.depth_max(), Some(1), "no read has been tried");
            let _read = queue.read().await;
            for depth in [2, 4, DEPTH_MAX, DEPTH_MAX] {
                write_wal(&queue, PROBE_WRITES, MS).await;
                assert_eq!(queue.depth_max(), Some(depth));
            }
            for depth in [4, 2, 1, 1] {
                write_wal(&queue, 1, 3 * MS).await;
                assert_eq!(queue.depth_max(), Some(depth));
            }
        });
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
            write_wal(&writer, 2 * PROBE_WRITES, MS).await;
            assert_eq!(reader.depth_max(), Some(4));
            write_wal(&writer, 1, 3 * MS).await;
            assert_eq!(reader.depth_max(), Some(2));
        });
    }
}
