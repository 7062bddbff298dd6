//! The I/O scheduler, which decides when a file operation may start. See docs/decisions/io-scheduler.md.
//!
//! It is the same for all engines. An operation passes these steps:
//!
//! 1. Its class's limit on operations in flight (device_limit.rs).
//! 2. Its class's fraction of the time, if [`set_background_share`] has lowered that (duty_cycle.rs).
//! 3. If the device has a known IOPS or bandwidth limit, the budgets that all shards share (device_queue.rs).
//! 4. For a cold read, a gap between WAL writes (cold_reads.rs).
//!
//! Its completion is a sample for estimating those limits (device.rs). Long background work is divided into steps first
//! (background_writes.rs, discard.rs).

mod background_writes;
mod class;
mod cold_reads;
mod cost;
mod device;
mod device_limit;
mod device_queue;
mod discard;
mod duty_cycle;
mod estimator;
mod rate_budget;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

pub use background_writes::{WriteDemand, WriteStep};
pub use class::{ClassStats, IoClass, IoStats};
use cold_reads::InFlight;
use cost::Cost;
pub use cost::{IoLimits, IoResource, PerResource, shards_for_iops};
pub(crate) use cost::{OPERATION_BYTES_MAX, Operation};
pub use device::{IoDevice, ResourceUsage};
use device_limit::{BusyShards, DeviceLimit, DeviceSlot};
use device_queue::DeviceQueue;
use discard::DiscardPacer;
use duty_cycle::{DutyCycle, DutyCycleGuard};

use crate::time::{Instant, now, poll_began};
use crate::{ShardId, context, dir};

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

/// Tells the current shard's scheduler the `limits` of the data directory's device. If `wal_dir` is on another file
/// system, files that are opened there from now on get budgets of their own.
///
/// # Errors
/// Fails if there is a `wal_dir` and either directory cannot be examined.
pub async fn configure_devices(
    limits: IoLimits,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> io::Result<()> {
    let context = context::current();
    let devices = &context.metrics.io_devices;
    devices.data.configure(limits);
    if let Some(wal_dir) = wal_dir
        && !dir::is_same_file_system(data_dir, wal_dir).await?
    {
        let device = devices
            .wal
            .get_or_init(|| Arc::new(IoDevice::new(context.shard_count)));
        context.io.wal.get_or_init(|| {
            (
                wal_dir.to_owned(),
                DeviceQueue::new(Arc::clone(device), context.id),
            )
        });
    }
    Ok(())
}

/// Reserves the current shard's next WAL write, which has `bytes` so far, unless it is reserved already. Returns when
/// it may start, or `None` if it may start now. A batch that is built only then takes all appends that arrive meanwhile.
pub fn reserve_wal_write(bytes: usize) -> Option<Instant> {
    context::with(|context| {
        let queue =
            Some(context.io.queue(Volume::Wal)).filter(|queue| queue.device.is_limited())?;
        let (start, _) = queue.reserve_wal_write(Operation::Write(bytes).cost(true));
        (start > now()).then_some(start)
    })
}

/// Returns whether the WAL's device lacks the bandwidth to write the current load twice.
pub fn is_wal_bandwidth_scarce() -> bool {
    context::with(|context| {
        context
            .io
            .queue(Volume::Wal)
            .device
            .is_bandwidth_scarce(poll_began)
    })
}

/// The scheduler's state that all shards of a process share.
#[derive(Debug)]
pub struct IoDevices {
    data: Arc<IoDevice>,
    /// The WAL's device, if it has its own.
    wal: OnceLock<Arc<IoDevice>>,
    busy_shards: [BusyShards; IoClass::ALL.len()],
    discarding_shards: BusyShards,
}

impl IoDevices {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            data: Arc::new(IoDevice::new(shards)),
            wal: OnceLock::new(),
            busy_shards: Default::default(),
            discarding_shards: BusyShards::default(),
        }
    }

    /// Returns the devices with their names: `data`, and `wal` if the WAL has its own.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &IoDevice)> {
        let wal = self.wal.get().map(|device| ("wal", &**device));
        [("data", &*self.data)].into_iter().chain(wal)
    }
}

/// The directory whose device a file is on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Volume {
    Data,
    Wal,
}

/// A guard for an admitted operation. Dropping it lets the next one start.
pub(crate) struct Admitted<'a> {
    queue: &'a DeviceQueue,
    operation: Operation,
    cost: Cost,
    began: Instant,
    _paced: Option<DutyCycleGuard<'a>>,
    _in_flight: Option<InFlight<'a>>,
    _slot: Option<DeviceSlot<'a>>,
}

impl Admitted<'_> {
    /// Ends the operation. One that failed or was short says nothing about the device's speed.
    pub(crate) fn finish(self, is_complete: bool) {
        let DeviceQueue { device, shard, .. } = self.queue;
        if is_complete {
            device.record_completion(*shard, self.operation, self.cost, self.began, poll_began());
        }
    }
}

/// One shard's part of the scheduler, and its I/O counters.
pub(crate) struct IoScheduler {
    data: DeviceQueue,
    /// The WAL's directory and device, if that is not the data directory's.
    wal: OnceCell<(PathBuf, DeviceQueue)>,
    limits: [Option<DeviceLimit>; IoClass::ALL.len()],
    duty_cycles: [DutyCycle; IoClass::ALL.len()],
    pub(crate) discards: DiscardPacer,
    /// The fraction of time in which background I/O may run, in thousandths.
    share: Cell<u32>,
    is_freeing: Cell<bool>,
    stats: RefCell<IoStats>,
}

impl IoScheduler {
    pub(crate) fn new(devices: &IoDevices, shard: ShardId) -> IoScheduler {
        IoScheduler {
            data: DeviceQueue::new(Arc::clone(&devices.data), shard),
            wal: OnceCell::new(),
            limits: IoClass::ALL.map(|class| {
                let device = class.device_in_flight_max()?;
                Some(DeviceLimit::new(
                    device,
                    devices.busy_shards[class.index()].clone(),
                ))
            }),
            duty_cycles: Default::default(),
            discards: DiscardPacer::new(devices.discarding_shards.clone()),
            share: Cell::new(FULL_SHARE),
            is_freeing: Cell::new(false),
            stats: RefCell::default(),
        }
    }

    pub(crate) fn volume_of(&self, file: &Path) -> Volume {
        match self.wal.get() {
            Some((dir, _)) if file.parent() == Some(dir) => Volume::Wal,
            _ => Volume::Data,
        }
    }

    fn queue(&self, volume: Volume) -> &DeviceQueue {
        match (volume, self.wal.get()) {
            (Volume::Wal, Some((_, queue))) => queue,
            _ => &self.data,
        }
    }

    /// Returns whether a write must be split, because the WAL could not overtake it once it is in the device.
    pub(crate) fn must_split(&self, volume: Volume, class: IoClass, len: usize) -> bool {
        len > 2 * OPERATION_BYTES_MAX
            && class != IoClass::Wal
            && self
                .queue(volume)
                .device
                .budgets
                .bytes
                .exceeds_burst(len as u64)
    }

    pub(crate) fn write_step(
        &self,
        volume: Volume,
        demand: WriteDemand,
        range_bytes: u64,
    ) -> WriteStep {
        WriteStep::new(Arc::clone(&self.queue(volume).device), demand, range_bytes)
    }

    /// Waits until an operation may start.
    pub(crate) async fn admit(
        &self,
        volume: Volume,
        class: IoClass,
        operation: Operation,
    ) -> Admitted<'_> {
        let queue = self.queue(volume);
        let cost = operation.cost(class == IoClass::Wal);
        let depth_max = match class {
            IoClass::ColdRead => queue.cold_reads.depth_max(),
            _ => None,
        };
        let slot = match &self.limits[class.index()] {
            Some(limit) => Some(limit.acquire(depth_max).await),
            None => None,
        };
        let duty_cycle = &self.duty_cycles[class.index()];
        let paced = duty_cycle.begin(|| self.share_of(class)).await;
        if queue.device.is_limited() {
            queue.acquire(class, cost).await;
        }
        let in_flight = match class {
            IoClass::Wal | IoClass::Bypass => Some(queue.cold_reads.begin_wal_write()),
            IoClass::ColdRead => Some(queue.cold_reads.read().await),
            _ => None,
        };
        Admitted {
            queue,
            operation,
            cost,
            began: poll_began(),
            _paced: paced,
            _in_flight: in_flight,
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
