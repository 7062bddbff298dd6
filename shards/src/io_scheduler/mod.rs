//! I/O classes: per-class concurrency limits and counters for file operations.
//!
//! Every file operation names its class. The engines are unaware of classes.
//!
//! The limits apply to the device, so the shards that are busy share each (see device_limit.rs). WAL writes are never
//! delayed here; the WAL limits its own in-flight writes. While the WAL is active, cold reads run between WAL
//! writes, and only as many at a time as its latency allows (see cold_read_gate.rs).
//!
//! [`set_background_share`] can further limit the background classes to a fraction of the time (see duty_cycle.rs).

mod cold_read_gate;
mod device_limit;
mod duty_cycle;

use std::cell::Cell;

use cold_read_gate::{ColdReadGate, GateGuard};
use device_limit::{BusyShards, DeviceLimit, DeviceSlot};
use duty_cycle::{DutyCycle, DutyCycleGuard};

use crate::context;

/// The purpose of a file operation, which determines its limits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum IoClass {
    /// WAL writes, which acknowledgements wait for. This class has no concurrency limit.
    Wal,
    /// Writes of large appends directly to their segments, which acknowledgements also wait for. Storage limits them.
    Bypass,
    /// Reads near the end of a log, for consumers that are caught up.
    TailRead,
    /// Reads of old data.
    ColdRead,
    /// Flushes of data from the WAL to segment files.
    SegmentFlush,
    /// All other file I/O: checkpoints, recovery, zeroing and deletion.
    Maintenance,
}

impl IoClass {
    /// All classes, in order.
    pub const ALL: [IoClass; 6] = [
        IoClass::Wal,
        IoClass::Bypass,
        IoClass::TailRead,
        IoClass::ColdRead,
        IoClass::SegmentFlush,
        IoClass::Maintenance,
    ];

    /// Returns the class's name for metrics.
    pub fn name(self) -> &'static str {
        match self {
            IoClass::Wal => "wal",
            IoClass::Bypass => "bypass",
            IoClass::TailRead => "tail_read",
            IoClass::ColdRead => "cold_read",
            IoClass::SegmentFlush => "segment_flush",
            IoClass::Maintenance => "maintenance",
        }
    }

    /// Returns the class's limit on in-flight operations across all shards, or `None` if it is unlimited.
    ///
    /// An NVMe device serves a few dozen requests in parallel. Further requests queue inside it and delay WAL writes,
    /// so the limits add up to 64.
    pub const fn device_in_flight_max(self) -> Option<u64> {
        match self {
            IoClass::Wal | IoClass::Bypass => None,
            IoClass::TailRead => Some(32),
            IoClass::ColdRead => Some(16),
            IoClass::SegmentFlush => Some(8),
            IoClass::Maintenance => Some(8),
        }
    }

    /// Returns the minimum fraction of time, in thousandths, that the class may run when it is throttled because
    /// acknowledgements are late. WAL space must still be freed, and consumers that are nearly caught up must not fall
    /// behind.
    const fn share_min(self) -> u32 {
        match self {
            IoClass::Wal | IoClass::Bypass => FULL_SHARE,
            IoClass::TailRead => 250,
            IoClass::ColdRead => 31,
            IoClass::SegmentFlush | IoClass::Maintenance => 125,
        }
    }

    /// Returns whether freeing WAL space depends on this class.
    const fn frees_wal(self) -> bool {
        match self {
            IoClass::TailRead | IoClass::SegmentFlush | IoClass::Maintenance => true,
            IoClass::Wal | IoClass::Bypass | IoClass::ColdRead => false,
        }
    }

    const fn index(self) -> usize {
        self as usize
    }
}

/// One class's I/O counters on one shard since startup. Failed operations are counted, with zero bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClassStats {
    /// Completed reads.
    pub reads: u64,
    /// Completed writes.
    pub writes: u64,
    /// Completed syncs. A `write_durable` counts as one write and one sync.
    pub syncs: u64,
    /// Bytes read.
    pub bytes_read: u64,
    /// Bytes written.
    pub bytes_written: u64,
}

/// The I/O counters of all classes on one shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct IoStats {
    classes: [ClassStats; IoClass::ALL.len()],
}

impl IoStats {
    /// Returns the counters of one class.
    pub fn class(&self, class: IoClass) -> ClassStats {
        self.classes[class.index()]
    }

    /// Returns the counters summed over all classes.
    pub fn total(&self) -> ClassStats {
        self.classes
            .iter()
            .fold(ClassStats::default(), |sum, class| ClassStats {
                reads: sum.reads + class.reads,
                writes: sum.writes + class.writes,
                syncs: sum.syncs + class.syncs,
                bytes_read: sum.bytes_read + class.bytes_read,
                bytes_written: sum.bytes_written + class.bytes_written,
            })
    }
}

/// The background I/O share that means no throttling: all of the time, in thousandths.
pub const FULL_SHARE: u32 = 1000;

/// Limits the current shard's background I/O to `thousandths` of the time, subject to each class's minimum. With
/// `is_freeing`, the classes needed to free WAL space are not throttled. Panics outside a shard.
pub fn set_background_share(thousandths: u32, is_freeing: bool) {
    context::with(|context| {
        context.io.share.set(thousandths.clamp(1, FULL_SHARE));
        context.io.is_freeing.set(is_freeing);
    });
}

/// Returns the current shard's I/O counters.
pub fn io_stats() -> IoStats {
    context::with(|context| context.io.stats())
}

/// A guard for an admitted operation. Dropping it marks the operation as complete.
pub(crate) struct Admitted<'a> {
    _paced: Option<DutyCycleGuard<'a>>,
    _gate_guard: Option<GateGuard<'a>>,
    _slot: Option<DeviceSlot<'a>>,
}

/// For each class, the number of shards in the process that are using it.
pub(crate) type BusyShardsByClass = [BusyShards; IoClass::ALL.len()];

/// A shard's part of the device's limits on in-flight operations, and its I/O counters.
pub(crate) struct IoScheduler {
    limits: [Option<DeviceLimit>; IoClass::ALL.len()],
    duty_cycles: [DutyCycle; IoClass::ALL.len()],
    gate: ColdReadGate,
    /// The fraction of time in which background I/O may run, in thousandths.
    share: Cell<u32>,
    is_freeing: Cell<bool>,
    stats: std::cell::RefCell<IoStats>,
}

impl IoScheduler {
    pub(crate) fn new(busy_shards: &BusyShardsByClass) -> IoScheduler {
        IoScheduler {
            limits: IoClass::ALL.map(|class| {
                let device = class.device_in_flight_max()?;
                Some(DeviceLimit::new(device, busy_shards[class.index()].clone()))
            }),
            duty_cycles: Default::default(),
            gate: ColdReadGate::default(),
            share: Cell::new(FULL_SHARE),
            is_freeing: Cell::new(false),
            stats: std::cell::RefCell::default(),
        }
    }

    /// Waits until the class may start another operation.
    pub(crate) async fn admit(&self, class: IoClass) -> Admitted<'_> {
        let depth_max = match class {
            IoClass::ColdRead => self.gate.depth_max(),
            _ => None,
        };
        let slot = match &self.limits[class.index()] {
            Some(limit) => Some(limit.acquire(depth_max).await),
            None => None,
        };
        let duty_cycle = &self.duty_cycles[class.index()];
        let paced = duty_cycle.begin(|| self.share_of(class)).await;
        let gate_guard = match class {
            IoClass::Wal | IoClass::Bypass => Some(self.gate.begin_wal_write()),
            IoClass::ColdRead => Some(self.gate.read().await),
            _ => None,
        };
        Admitted {
            _paced: paced,
            _gate_guard: gate_guard,
            _slot: slot,
        }
    }

    fn share_of(&self, class: IoClass) -> u32 {
        if self.is_freeing.get() && class.frees_wal() {
            return FULL_SHARE;
        }
        self.share.get().max(class.share_min())
    }

    pub(crate) fn count(&self, class: IoClass, change: impl FnOnce(&mut ClassStats)) {
        change(&mut self.stats.borrow_mut().classes[class.index()]);
    }

    fn stats(&self) -> IoStats {
        *self.stats.borrow()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join;

    use super::*;
    use crate::sim::Simulation;
    use crate::{now, sleep};

    #[test]
    fn cold_read_waits_for_wal_gap_up_to_previous_read_time() {
        Simulation::new(1).run(async {
            let (budget, ms) = (
                IoScheduler::new(&BusyShardsByClass::default()),
                Duration::from_millis,
            );
            // Runs one operation and returns how long it waited for admission.
            let operation = async |class, takes| {
                let requested = now();
                let _admitted = budget.admit(class).await;
                let waited = now() - requested;
                sleep(takes).await;
                waited.as_millis()
            };
            for (read_takes, commit_takes, waits) in [(4, 2, 2), (4, 50, 4), (30, 50, 10)] {
                assert_eq!(operation(IoClass::ColdRead, ms(read_takes)).await, 0);
                let commit = operation(IoClass::Wal, ms(commit_takes));
                let read = operation(IoClass::ColdRead, ms(1));
                assert_eq!(join(commit, read).await, (0, waits));
            }
        });
    }

    #[test]
    fn cold_reads_are_serialized_while_wal_is_active() {
        Simulation::new(1).run(async {
            let budget = IoScheduler::new(&BusyShardsByClass::default());
            let begins = || budget.admit(IoClass::ColdRead).now_or_never();
            let both = (begins(), begins());
            assert!(both.0.is_some() && both.1.is_some());
            drop(both);
            drop(budget.admit(IoClass::Wal).await);
            let first = begins();
            assert!(first.is_some() && begins().is_none());
            drop(first);
            assert!(begins().is_some(), "the next read is admitted");
            sleep(Duration::from_secs(1)).await;
            let both = (begins(), begins());
            assert!(both.0.is_some() && both.1.is_some());
        });
    }
}
