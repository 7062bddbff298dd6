//! Decides from two readings of the host's counters which resources were short between them.

use std::time::Duration;

use super::HostCounters;
use crate::shortage::{Shortage, Shortages};

/// A cgroup counts as at its I/O limit from this fraction of the limit. The kernel enforces the
/// limit over a tenth of a second, so a cgroup is held back before a whole second reaches it.
const IO_LIMIT_REACHED_FROM: f64 = 0.8;

/// A device counts as busy if it has operations in flight for this fraction of the time.
const DEVICE_BUSY_FROM: f64 = 0.25;

/// A busy device counts as slow from this mean latency of its operations.
const DEVICE_SLOW_FROM: Duration = Duration::from_millis(5);

/// Operations count as queued in a busy device from this mean latency, or from this mean number in
/// flight.
const DEVICE_QUEUED_FROM: Duration = Duration::from_millis(1);
const DEVICE_QUEUED_DEPTH_FROM: f64 = 2.0;

/// What a file system may write to its journal for one fsync. The kernel does not charge these
/// bytes to the process.
const JOURNAL_BYTES_PER_FSYNC: u64 = 16 << 10;

/// Other processes count as users of a device from this many bytes per second, if that is also this
/// fraction of the device's bytes.
const FOREIGN_BYTES_PER_S_MIN: f64 = 256.0 * 1024.0;
const FOREIGN_SHARE_MIN: f64 = 0.33;

/// A cgroup counts as at its CPU quota if it is throttled for this fraction of the time.
const CPU_THROTTLED_FROM: f64 = 0.01;

/// The fraction of the time from which stalls and steal time count.
const STALLED_FROM: f64 = 0.1;

/// The number of major page faults per second from which they count.
const MAJOR_FAULTS_PER_S_MIN: f64 = 20.0;

/// The time between two readings.
pub(crate) struct HostInterval<'a> {
    pub(crate) before: &'a HostCounters,
    pub(crate) after: &'a HostCounters,
    pub(crate) lasted: Duration,
    /// The number of the broker's WAL fsyncs in the interval.
    pub(crate) own_fsyncs: u64,
}

impl HostInterval<'_> {
    /// Returns the shortages, each of which counts for the whole interval.
    pub(crate) fn shortages(&self) -> Shortages {
        let mut found = Shortages::default();
        self.find_io_limits(&mut found);
        self.find_busy_devices(&mut found);
        self.find_cpu_shortages(&mut found);
        self.find_stalls(&mut found);
        found
    }

    /// Returns the growth of a counter per second.
    fn rate(&self, before: u64, after: u64) -> f64 {
        after.saturating_sub(before) as f64 / self.lasted.as_secs_f64()
    }

    /// Returns the growth of a time as a multiple of the interval.
    fn fraction(&self, before: Duration, after: Duration) -> f64 {
        after.saturating_sub(before).div_duration_f64(self.lasted)
    }

    fn find_io_limits(&self, found: &mut Shortages) {
        for (key, used) in &self.after.io_use {
            let (_, limit) = key;
            let shortage = Shortage::CgroupIo(*limit);

            // A cgroup and its parent can have the same limit, which counts once.
            if let Some(used_before) = self.before.io_use.get(key)
                && self.rate(*used_before, *used) >= IO_LIMIT_REACHED_FROM * limit.per_second as f64
                && found.get(shortage).is_none()
            {
                found.add(shortage, self.lasted);
            }
        }
    }

    fn find_busy_devices(&self, found: &mut Shortages) {
        for (volume, after) in &self.after.devices {
            let Some(before) = self.before.devices.get(volume) else {
                continue;
            };
            if self.fraction(before.busy, after.busy) < DEVICE_BUSY_FROM {
                continue;
            }

            // If nothing has completed, the operations in flight take at least the busy time.
            let operations = after.operations.saturating_sub(before.operations);
            let latency = if operations == 0 {
                after.busy.saturating_sub(before.busy)
            } else {
                let waited = after.waited.saturating_sub(before.waited);
                waited.div_f64(operations as f64)
            };
            if latency >= DEVICE_SLOW_FROM {
                let seconds = latency.as_secs_f64();
                found.add_at_level(Shortage::DiskSlow(volume), self.lasted, seconds);
            }

            let depth = self.fraction(before.waited, after.waited);
            let is_queued = latency >= DEVICE_QUEUED_FROM || depth >= DEVICE_QUEUED_DEPTH_FROM;
            let device_rate = self.rate(before.bytes, after.bytes);
            if is_queued && let Some(own_rate) = self.own_bytes_per_s() {
                let foreign_rate = device_rate - own_rate;
                if foreign_rate >= FOREIGN_BYTES_PER_S_MIN.max(FOREIGN_SHARE_MIN * device_rate) {
                    found.add_at_level(Shortage::DiskShared(volume), self.lasted, foreign_rate);
                }
            }
        }
    }

    /// Returns the most bytes per second that the broker can have caused on any one device.
    fn own_bytes_per_s(&self) -> Option<f64> {
        let journal_bytes = self.own_fsyncs * JOURNAL_BYTES_PER_FSYNC;
        let after = self.after.own_io_bytes? + journal_bytes;
        Some(self.rate(self.before.own_io_bytes?, after))
    }

    fn find_cpu_shortages(&self, found: &mut Shortages) {
        // The kernel sums the throttled time over the CPUs, so it can exceed the interval.
        let mut throttled: f64 = 0.0;
        for (cgroup, after) in &self.after.cpu_throttled {
            if let Some(before) = self.before.cpu_throttled.get(cgroup) {
                throttled = throttled.max(self.fraction(*before, *after).min(1.0));
            }
        }
        if let Some(cpus) = self.after.cpu_quota
            && throttled >= CPU_THROTTLED_FROM
        {
            let millicpus = (cpus * 1e3).round() as u32;
            found.add_at_level(Shortage::CpuQuota(millicpus), self.lasted, throttled);
        }

        let cpus = self.before.steal.iter().zip(&self.after.steal);
        let stolen = cpus.map(|(before, after)| self.fraction(*before, *after));
        let stolen = stolen.fold(0.0, f64::max);
        if stolen >= STALLED_FROM {
            found.add_at_level(Shortage::Steal, self.lasted, stolen);
        }
    }

    fn find_stalls(&self, found: &mut Shortages) {
        for (key, after) in &self.after.stalled {
            let (_, file) = key;
            let Some(before) = self.before.stalled.get(key) else {
                continue;
            };
            let stalled = self.fraction(*before, *after);
            if stalled >= STALLED_FROM {
                found.add_at_level(Shortage::Stall(*file), self.lasted, stalled);
            }
        }

        if let Some(before) = self.before.major_faults
            && let Some(after) = self.after.major_faults
        {
            let rate = self.rate(before, after);
            if rate >= MAJOR_FAULTS_PER_S_MIN {
                found.add_at_level(Shortage::MajorFaults, self.lasted, rate);
            }
        }
    }
}
