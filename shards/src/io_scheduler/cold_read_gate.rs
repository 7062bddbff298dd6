//! Schedules cold reads (reads of old data) around WAL writes.
//!
//! A device finishes its pending reads before a WAL write, and again before the fsync. So a cold read does not start
//! while this shard has a WAL write in flight. If no gap comes, the read waits only as long as the previous read took,
//! which at most halves the reader's throughput.
//!
//! While the WAL is active, the number of concurrent cold reads follows its latency. The limit starts at one, doubles
//! after many WAL writes that reads did not delay, and halves after each that they did.

use std::cell::Cell;
use std::time::Duration;

use crate::context::in_shard;
use crate::sync::Notify;
use crate::time::{Instant, now, poll_began, timeout};

/// The WAL is idle after twice the longest recent interval between its writes, within these bounds.
const IDLE_NANOS_MIN: u64 = 100_000_000;
const IDLE_NANOS_MAX: u64 = 1_000_000_000;

/// The maximum time that a cold read waits for a gap between WAL writes, however slow the previous read was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// A WAL write beside a cold read counts as delayed if it takes this many times as long as usual.
const DELAY_FACTOR: u64 = 2;

/// The consecutive undelayed WAL writes after which more concurrency is tried. Failed attempts then delay fewer than
/// 1% of the writes.
const PROBE_WRITES: u32 = 256;

/// The most concurrent cold reads while the WAL is active.
const DEPTH_MAX: u64 = 8;

/// One shard's gate that delays cold reads while WAL writes are in flight.
#[derive(Default)]
pub(super) struct ColdReadGate {
    /// Number of WAL writes in flight.
    wal_writes: Cell<u32>,
    last_wal_write_began: Cell<Option<Instant>>,
    /// The longest recent interval between WAL writes. It shrinks by the time that passes with shorter intervals.
    wal_interval_nanos: Cell<u64>,
    opened: Notify,
    /// Number of cold reads in flight.
    reads: Cell<u32>,
    last_read_ended: Cell<Option<Instant>>,
    read_duration: Cell<Duration>,
    depth: ReadDepth,
}

/// The limit on concurrent cold reads while the WAL is active.
struct ReadDepth {
    limit: Cell<u64>,
    /// The moving average of a WAL write's duration without cold reads, or 0 if unknown.
    usual_nanos: Cell<u64>,
    undelayed_writes: Cell<u32>,
}

impl Default for ReadDepth {
    fn default() -> Self {
        Self {
            limit: Cell::new(1),
            usual_nanos: Cell::new(0),
            undelayed_writes: Cell::new(0),
        }
    }
}

impl ReadDepth {
    /// Adjusts the limit after a WAL write that took `nanos`.
    fn record_wal_write(&self, nanos: u64, overlapped_read: bool) {
        let usual = self.usual_nanos.get();
        // A fast write always counts, because a continuous reader leaves no others to correct a stale average.
        if !overlapped_read || nanos < usual {
            self.usual_nanos.set(usual - usual / 8 + nanos / 8);
        }
        if !overlapped_read {
            return;
        }
        let undelayed = self.undelayed_writes.take() + 1;
        if nanos > DELAY_FACTOR * usual {
            self.limit.update(|limit| (limit / 2).max(1));
        } else if undelayed == PROBE_WRITES {
            self.limit.update(|limit| (limit * 2).min(DEPTH_MAX));
        } else {
            self.undelayed_writes.set(undelayed);
        }
    }
}

/// A guard that marks an operation as in flight until it is dropped, with the operation's start time.
pub(super) enum GateGuard<'a> {
    Wal(&'a ColdReadGate, Instant),
    Read(&'a ColdReadGate, Instant),
}

fn nanos_between(earlier: Instant, later: Instant) -> u64 {
    later.as_nanos().saturating_sub(earlier.as_nanos())
}

impl ColdReadGate {
    /// Returns how many cold reads may run concurrently, or `None` if the WAL is idle.
    pub(super) fn depth_max(&self) -> Option<u64> {
        let quiet = nanos_between(self.last_wal_write_began.get()?, now());
        let idle = (2 * self.wal_interval_nanos.get()).clamp(IDLE_NANOS_MIN, IDLE_NANOS_MAX);
        (quiet < idle).then(|| self.depth.limit.get())
    }

    /// Records the start of a WAL write.
    pub(super) fn begin_wal_write(&self) -> GateGuard<'_> {
        self.wal_writes.update(|wal_writes| wal_writes + 1);
        let began = poll_began();
        if let Some(previous) = self.last_wal_write_began.replace(Some(began)) {
            let interval = nanos_between(previous, began);
            self.wal_interval_nanos.update(|longest| match interval {
                ..IDLE_NANOS_MAX => longest.saturating_sub(interval).max(interval),
                _ => 0,
            });
        }
        GateGuard::Wal(self, began)
    }

    fn end_wal_write(&self, began: Instant) {
        self.wal_writes.update(|wal_writes| wal_writes - 1);
        if self.wal_writes.get() == 0 {
            self.opened.notify_all();
        }
        if in_shard() {
            let overlapped_read = self.reads.get() > 0 || self.last_read_ended.get() > Some(began);
            let nanos = nanos_between(began, poll_began());
            self.depth.record_wal_write(nanos, overlapped_read);
        }
    }

    /// Waits for a gap between WAL writes, then records the start of a cold read.
    pub(super) async fn read(&self) -> GateGuard<'_> {
        let gap = async {
            while self.wal_writes.get() > 0 {
                self.opened.notified().await;
            }
        };
        let _found_one = timeout(self.read_duration.get().min(WAIT_MAX), gap).await;
        self.reads.update(|reads| reads + 1);
        GateGuard::Read(self, now())
    }

    fn end_read(&self, began: Instant) {
        self.reads.update(|reads| reads - 1);
        if in_shard() {
            let ended = now();
            self.last_read_ended.set(Some(ended));
            self.read_duration.set(ended - began);
        }
    }
}

impl Drop for GateGuard<'_> {
    /// Ends the operation. There is no clock if the shard has exited and its tasks are being dropped.
    fn drop(&mut self) {
        match *self {
            GateGuard::Wal(gate, began) => gate.end_wal_write(began),
            GateGuard::Read(gate, began) => gate.end_read(began),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Simulation;
    use crate::sleep;

    const MS: Duration = Duration::from_millis(1);

    async fn write_wal(gate: &ColdReadGate, times: u32, takes: Duration) {
        for _ in 0..times {
            let _write = gate.begin_wal_write();
            sleep(takes).await;
        }
    }

    #[test]
    fn concurrency_grows_until_reads_delay_wal_writes() {
        Simulation::new(1).run(async {
            let gate = ColdReadGate::default();
            write_wal(&gate, 2 * PROBE_WRITES, MS).await;
            assert_eq!(gate.depth_max(), Some(1), "no read has been tried");
            let _read = gate.read().await;
            for depth in [2, 4, DEPTH_MAX, DEPTH_MAX] {
                write_wal(&gate, PROBE_WRITES, MS).await;
                assert_eq!(gate.depth_max(), Some(depth));
            }
            for depth in [4, 2, 1, 1] {
                write_wal(&gate, 1, 3 * MS).await;
                assert_eq!(gate.depth_max(), Some(depth));
            }
        });
    }

    #[test]
    fn wal_is_idle_sooner_after_frequent_writes_than_after_sparse_ones() {
        Simulation::new(1).run(async {
            let gate = ColdReadGate::default();
            for _ in 0..2 {
                write_wal(&gate, 10, MS).await;
                sleep(400 * MS).await;
            }
            assert_eq!(gate.depth_max(), Some(1), "the next burst is due");
            write_wal(&gate, 500, MS).await;
            assert_eq!(gate.depth_max(), Some(1));
            sleep(100 * MS).await;
            assert_eq!(gate.depth_max(), None);
        });
    }
}
