//! Counts the *durable acknowledgements* (responses that wait for an fsync) that meet or miss a
//! latency target, and publishes each shard's *background I/O share* (the fraction of time in which
//! background I/O may run).
//!
//! A shard calls [`record_acknowledgement`] for each such response. Code outside this module reads
//! the counts, computes the share from them, and stores it here with
//! [`AckLatencyStats::set_share`].
//!
//! Each shard has one row of counts that only it writes and any thread may read. Nothing is counted
//! without a target.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::io_scheduler::FULL_SHARE;
use crate::{ShardId, context};

/// One shard's counts, on their own cache lines.
#[repr(align(128))]
struct Row {
    /// The number of durable acknowledgements.
    all: AtomicU64,
    /// The number of acknowledgements that took longer than the target.
    late: AtomicU64,
    /// The background I/O share, in thousandths.
    share: AtomicU32,
}

/// Per-shard counts of durable acknowledgements that met or missed the latency target. Clones share
/// the counts.
#[derive(Clone)]
pub struct AckLatencyStats {
    /// The latency target in nanoseconds, or 0 if there is none.
    target: Arc<AtomicU64>,
    rows: Arc<[Row]>,
}

/// A snapshot of acknowledgement counts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct AckCounts {
    /// Total number of durable acknowledgements.
    pub all: u64,
    /// Number of acknowledgements that took longer than the target.
    pub late: u64,
}

impl std::fmt::Debug for AckLatencyStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let target = self.target();
        f.debug_struct("Acknowledgements")
            .field("target", &target)
            .finish_non_exhaustive()
    }
}

impl AckLatencyStats {
    /// Creates zeroed counts without a target, for `shards` shards.
    pub(crate) fn new(shards: u16) -> AckLatencyStats {
        let row = |_| Row {
            all: AtomicU64::new(0),
            late: AtomicU64::new(0),
            share: AtomicU32::new(FULL_SHARE),
        };
        AckLatencyStats {
            target: Arc::default(),
            rows: (0..shards).map(row).collect(),
        }
    }

    /// Sets the latency target and starts counting.
    pub fn set_target(&self, target: Duration) {
        let nanos = u64::try_from(target.as_nanos()).unwrap_or(u64::MAX);

        // Store at least 1, because 0 means that there is no target.
        self.target.store(nanos.max(1), Ordering::Relaxed);
    }

    /// Returns the latency target, if one is set.
    pub fn target(&self) -> Option<Duration> {
        let nanos = self.target.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    fn row(&self, shard: ShardId) -> &Row {
        &self.rows[usize::from(shard.0)]
    }

    /// Records an acknowledgement that took `nanos`. Only `shard` itself may call this.
    fn record(&self, shard: ShardId, nanos: u64) {
        let target = self.target.load(Ordering::Relaxed);
        if target == 0 {
            return;
        }

        let row = self.row(shard);
        // There is a single writer, so a separate load and store cannot lose an update.
        let increment =
            |cell: &AtomicU64| cell.store(cell.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        if nanos > target {
            increment(&row.late);
        }
        increment(&row.all);
    }

    /// Returns a shard's counts since the target was set.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn of_shard(&self, shard: ShardId) -> AckCounts {
        let row = self.row(shard);
        AckCounts {
            all: row.all.load(Ordering::Relaxed),
            late: row.late.load(Ordering::Relaxed),
        }
    }

    /// Returns the counts summed over all shards.
    pub fn total(&self) -> AckCounts {
        let mut total = AckCounts::default();
        for index in 0..self.rows.len() {
            let counts = self.of_shard(ShardId(index as u16));
            total.all += counts.all;
            total.late += counts.late;
        }
        total
    }

    /// Publishes the fraction of time in which the shard's background I/O may run, in thousandths.
    /// Only `shard` itself may call this.
    pub fn set_share(&self, shard: ShardId, thousandths: u32) {
        self.row(shard).share.store(thousandths, Ordering::Relaxed);
    }

    /// Returns a shard's background I/O share, in thousandths.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn share(&self, shard: ShardId) -> u32 {
        self.row(shard).share.load(Ordering::Relaxed)
    }
}

/// Records a durable acknowledgement on the current shard that took `nanos`. Does nothing outside a
/// shard or without a latency target.
pub fn record_acknowledgement(nanos: u64) {
    context::with_current(|context| context.metrics.acknowledgements.record(context.id, nanos));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_late_acks_only_when_target_is_set() {
        let stats = AckLatencyStats::new(2);
        stats.record(ShardId(0), 5_000);
        assert_eq!(
            (stats.target(), stats.total()),
            (None, AckCounts::default())
        );
        stats.set_target(Duration::from_micros(2));
        for (shard, nanos) in [(0, 1_000), (0, 2_000), (0, 2_001), (1, 9_000)] {
            stats.record(ShardId(shard), nanos);
        }
        assert_eq!(stats.of_shard(ShardId(0)), AckCounts { all: 3, late: 1 });
        assert_eq!(stats.total(), AckCounts { all: 4, late: 2 });
    }
}
