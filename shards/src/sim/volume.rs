//! A model of a cloud volume, which serves reads and writes in arrival order within limits on IOPS
//! and bandwidth. If a test has set such limits, the simulated disk adds the delay from
//! [`VolumeModel::transfer`] to each read and write. [`ChannelModel`] does the same for the
//! internal parallelism of an SSD.

use std::time::Duration;

use crate::io_scheduler::OPERATION_BYTES_MAX;

/// The unused time that a volume may catch up on.
const BURST_NANOS: u64 = 20_000_000;

/// The limits of a simulated volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeLimits {
    /// Reads and writes of up to 256 KiB per second. Must be positive.
    pub iops: u64,
    /// Bytes read or written per second. Must be positive.
    pub bytes_per_s: u64,
    /// The latency of a read or write that is within the limits.
    pub latency: Duration,
}

impl VolumeLimits {
    /// The baseline of an AWS gp3 volume.
    pub const GP3: Self = Self {
        iops: 3_000,
        bytes_per_s: 125 << 20,
        latency: Duration::from_micros(700),
    };
}

/// A volume's queue.
#[derive(Debug)]
pub struct VolumeModel {
    limits: VolumeLimits,
    /// The time until which the queued operations use up the IOPS limit.
    operations_done_nanos: u64,
    /// The time until which the queued operations use up the bandwidth limit.
    bytes_done_nanos: u64,
}

impl VolumeModel {
    /// Creates an idle volume.
    pub fn new(limits: VolumeLimits) -> Self {
        Self {
            limits,
            operations_done_nanos: 0,
            bytes_done_nanos: 0,
        }
    }

    /// Queues a read or write, and returns its latency.
    pub fn transfer(&mut self, now_nanos: u64, bytes: usize) -> Duration {
        let operations = bytes.div_ceil(OPERATION_BYTES_MAX);
        let for_iops = enqueue(
            &mut self.operations_done_nanos,
            now_nanos,
            operations,
            self.limits.iops,
        );
        let for_bandwidth = enqueue(
            &mut self.bytes_done_nanos,
            now_nanos,
            bytes,
            self.limits.bytes_per_s,
        );
        for_iops.max(for_bandwidth) + self.limits.latency
    }
}

/// An SSD's channels, each of which serves one read or write at a time. Operations take the next
/// free channel in arrival order.
#[derive(Debug)]
pub(crate) struct ChannelModel {
    /// The time until which each channel is busy.
    busy_until_nanos: Vec<u64>,
    /// The transfer rate of one channel.
    bytes_per_s: u64,
}

impl ChannelModel {
    pub(crate) fn new(channels: usize, bytes_per_s: u64) -> Self {
        Self {
            busy_until_nanos: vec![0; channels],
            bytes_per_s,
        }
    }

    /// Queues a read or write, and returns its latency.
    pub(crate) fn transfer(&mut self, now_nanos: u64, bytes: usize) -> Duration {
        let channels = self.busy_until_nanos.iter_mut();
        let busy_until = channels.min().expect("a device has a channel");
        *busy_until = now_nanos.max(*busy_until) + bytes as u64 * 1_000_000_000 / self.bytes_per_s;
        Duration::from_nanos(*busy_until - now_nanos)
    }
}

/// Appends `units` to a queue that serves `units_per_s` and is busy until `done_nanos`. Returns the
/// time from now until they are served.
fn enqueue(done_nanos: &mut u64, now_nanos: u64, units: usize, units_per_s: u64) -> Duration {
    // An idle queue may start up to `BURST_NANOS` in the past, which allows a short burst without
    // waiting.
    let start_nanos = now_nanos.saturating_sub(BURST_NANOS).max(*done_nanos);
    *done_nanos = start_nanos + units as u64 * 1_000_000_000 / units_per_s;
    Duration::from_nanos(done_nanos.saturating_sub(now_nanos))
}
