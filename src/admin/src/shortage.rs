//! The conditions that delay requests, and the sums of how long each lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_shards::{IoResource, ShardId};

use crate::host::{IoLimit, PressureFile};

/// A condition that delays or fails requests. Some have a *level*, which says how severe they were.
/// Volumes are named `data` or `wal`.
///
/// The diagnosis lists shortages in this order, which has the most specific first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    /// Produce requests were rejected because the disk was at its reserve.
    DiskFull,
    /// Responses had a throttle time.
    Quota,
    /// The broker's cgroup, or an ancestor, was at an I/O limit.
    CgroupIo(IoLimit),
    /// Other processes used a busy volume. The level is their bytes per second.
    DiskShared(&'static str),
    /// The broker's I/O scheduler held I/O back. The level is the limit per second.
    DiskLimit {
        volume: &'static str,
        resource: IoResource,
        /// Whether a flag sets the limit. Otherwise it is the scheduler's estimate.
        is_configured: bool,
    },
    /// A busy volume was slow to complete operations. The level is the seconds per operation.
    DiskSlow(&'static str),
    /// Appends waited for space in the WAL.
    WalFull,
    /// The kernel throttled a cgroup with this quota, in thousandths of a CPU. The level is the
    /// fraction of the time.
    CpuQuota(u32),
    /// Tasks waited for a resource, according to the kernel. The level is the fraction of the time.
    Stall(PressureFile),
    /// The process waited for its pages to be read. The level is the faults per second.
    MajorFaults,
    /// The hypervisor did not run a CPU. The level is the fraction of the time.
    Steal,
    /// The shard had work for nearly all the time.
    Overloaded(ShardId),
    /// The shard was ready to run, but other threads had its CPU. The level is the fraction of the
    /// time.
    Preempted(ShardId),
    /// Requests or responses waited for the broker's memory budget.
    MemoryBudget,
    /// The whole process did not run.
    Paused,
    /// The whole process was found stopped for a few milliseconds. The duration is that of the
    /// checks that found it so, and the level is the seconds until it continued.
    ShortPauses,
}

impl Shortage {
    /// Returns the shard that had the shortage, if it is one of a single shard.
    pub(crate) fn shard(self) -> Option<ShardId> {
        match self {
            Self::Overloaded(shard) | Self::Preempted(shard) => Some(shard),
            _ => None,
        }
    }
}

/// For how long a shortage lasted, and how severe it was.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Extent {
    pub(crate) duration: Duration,
    /// The integral of the level over the duration in seconds.
    level_seconds: f64,
}

impl Extent {
    /// Returns the mean level while the shortage lasted.
    pub(crate) fn level(self) -> f64 {
        self.level_seconds / self.duration.as_secs_f64()
    }
}

/// The shortages of a period.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shortages(BTreeMap<Shortage, Extent>);

impl Shortages {
    /// Adds a shortage that has no level.
    pub(crate) fn add(&mut self, shortage: Shortage, duration: Duration) {
        self.add_at_level(shortage, duration, 0.0);
    }

    pub(crate) fn add_at_level(&mut self, shortage: Shortage, duration: Duration, level: f64) {
        if !duration.is_zero() {
            let extent = self.0.entry(shortage).or_default();
            extent.duration += duration;
            extent.level_seconds += level * duration.as_secs_f64();
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (shortage, extent) in other.iter() {
            self.add_at_level(shortage, extent.duration, extent.level());
        }
    }

    pub(crate) fn retain(&mut self, mut is_kept: impl FnMut(Shortage, Extent) -> bool) {
        self.0
            .retain(|shortage, extent| is_kept(*shortage, *extent));
    }

    pub(crate) fn get(&self, shortage: Shortage) -> Option<Extent> {
        self.0.get(&shortage).copied()
    }

    /// Returns the shortages in the order of [`Shortage`].
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Shortage, Extent)> {
        self.0.iter().map(|(shortage, extent)| (*shortage, *extent))
    }

    /// Returns the approximate memory in use.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len() * size_of::<(Shortage, Extent)>()
    }
}
