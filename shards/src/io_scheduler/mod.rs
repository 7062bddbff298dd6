//! The I/O scheduler, which decides when a file operation may start.
//!
//! Acknowledgements wait for WAL writes, and a WAL write is slow if it queues inside the device
//! behind other I/O. So the scheduler keeps the other I/O waiting in the broker, where the WAL can
//! overtake it. The scheduler is the same for all engines. Every operation names its [`IoClass`],
//! and [`IoScheduler::admit`] takes the operation through four stages:
//!
//! ```text
//!   file operation
//!         |
//!   1. device_limit.rs   few enough operations of its class are in flight
//!         |
//!   2. duty_cycle.rs     its class is not pausing (only after set_background_share)
//!         |
//!   3. device_queue.rs   the IOPS and bandwidth budgets allow it  <-----------+
//!         |              (only if the device has a known limit)               |
//!   4. cold_reads.rs     a cold read has found a gap between WAL writes       | limits
//!         |                                                                   |
//!      the device ---> completion ---> device.rs ---> estimator.rs -----------+
//!                                      (100 ms windows)
//! ```
//!
//! A *cold read* is a read of old data. *Background I/O* is all I/O that no acknowledgement waits
//! for, and its *share* is the fraction of time in which it may run.
//!
//! A WAL write can wait only in stage 3, where it has priority. Long background work is divided
//! into small operations before it gets here (background_writes.rs, discard.rs).
//!
//! # Example
//!
//! Two shards read old data while no WAL is active, on a volume whose budget is 1,000 operations
//! per second. The class allows 32 reads in flight, so each shard admits 16 (stage 1). Each read
//! then reserves 1 ms of the budget that both shards share, so one read starts every millisecond
//! (stage 3).
//!
//! Now a producer begins to write. Each WAL write goes ahead of the waiting reads, and postpones
//! them by 1 ms. New reads are limited to one per shard until measurements show that more of them
//! do not delay the WAL. Until then, each read also tries to start between two WAL writes of its
//! shard (stage 4).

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
mod standing_queue;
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

/// The largest write that is never split into pieces.
const UNSPLIT_WRITE_BYTES_MAX: usize = 2 * OPERATION_BYTES_MAX;

/// Limits the current shard's background I/O to `thousandths` of the time, subject to each class's
/// minimum. While `is_freeing_wal` is set, the classes that are needed to free WAL space are not
/// throttled. Panics outside a shard.
pub fn set_background_share(thousandths: u32, is_freeing_wal: bool) {
    context::with(|context| {
        context.io.share.set(thousandths.clamp(1, FULL_SHARE));
        context.io.is_freeing_wal.set(is_freeing_wal);
    });
}

/// Sets whether acknowledgements wait for the current shard's WAL writes, as they do by default.
/// Cold reads yield only to such writes. Panics outside a shard.
pub fn set_wal_awaited(is_awaited: bool) {
    context::with(|context| context.io.is_wal_awaited.set(is_awaited));
}

/// Returns the current shard's I/O counters.
pub fn io_stats() -> IoStats {
    context::with(|context| context.io.stats())
}

/// Returns when the current shard last completed an operation of `class`, if it ever has.
pub fn last_io_completion(class: IoClass) -> Option<Instant> {
    context::with(|context| context.io.last_completions[class.index()].get())
}

/// Tells the current shard's scheduler the `limits` of the data directory's device. If `wal_dir` is
/// on another file system, files that are opened there from now on get budgets of their own.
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
        context.io.wal.get_or_init(|| WalVolume {
            dir: wal_dir.to_owned(),
            queue: DeviceQueue::new(Arc::clone(device), context.id),
        });
    }
    Ok(())
}

/// Reserves device time for the current shard's next WAL write, which has `bytes` so far, unless
/// that write has a reservation already. Returns the time at which the write may start, or `None`
/// if it may start now.
///
/// If the caller builds the batch only at that time, the batch includes all appends that arrive
/// meanwhile.
pub fn reserve_wal_write(bytes: usize) -> Option<Instant> {
    context::with(|context| {
        let queue = context.io.queue(Volume::Wal);
        if !queue.device.is_limited() {
            return None;
        }

        // `true` selects the cost of a WAL operation.
        let cost = Operation::Write(bytes).cost(true);
        let start = queue.reserve_wal_write(cost).start;
        (start > now()).then_some(start)
    })
}

/// Returns whether the WAL's device lacks the bandwidth to write the current load twice. Records
/// are normally written once to the WAL and once to their segment. While bandwidth is scarce, the
/// storage layer writes more of them to their segment only.
pub fn is_wal_bandwidth_scarce() -> bool {
    context::with(|context| {
        let device = &context.io.queue(Volume::Wal).device;
        device.is_bandwidth_scarce(poll_began)
    })
}

/// The scheduler's state that all shards of a process share.
#[derive(Debug)]
pub struct IoDevices {
    data: Arc<IoDevice>,
    /// The WAL's device, if it has its own.
    wal: OnceLock<Arc<IoDevice>>,
    /// For each class, the number of shards that are using it.
    busy_shards: [BusyShards; IoClass::ALL.len()],
    /// The number of shards that are freeing disk blocks.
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

    /// Returns the device that holds the WAL, which may be the data directory's.
    pub fn of_wal(&self) -> &IoDevice {
        self.wal.get().unwrap_or(&self.data)
    }

    /// Returns the devices with their names: `data`, and `wal` if the WAL has its own.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &IoDevice)> {
        let data = ("data", &*self.data);
        let wal = self.wal.get().map(|device| ("wal", &**device));
        std::iter::once(data).chain(wal)
    }
}

/// The directory whose device a file is on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Volume {
    Data,
    Wal,
}

/// A guard for an admitted operation. Dropping it lets the next operation start.
pub(crate) struct Admitted<'a> {
    queue: &'a DeviceQueue,
    operation: Operation,
    cost: Cost,
    began: Instant,
    last_completion: &'a Cell<Option<Instant>>,
    /// The guards of stages 2, 4 and 1, in this order. They are held only to be dropped.
    _paced: Option<DutyCycleGuard<'a>>,
    _in_flight: Option<InFlight<'a>>,
    _slot: Option<DeviceSlot<'a>>,
}

impl Admitted<'_> {
    /// Ends the operation, and records it as a sample of the device's speed if `is_complete`. An
    /// operation that failed or was short says nothing about that speed.
    pub(crate) fn finish(self, is_complete: bool) {
        let DeviceQueue { device, shard, .. } = self.queue;
        if is_complete {
            let ended = poll_began();
            self.last_completion.set(Some(ended));
            device.record_completion(*shard, self.operation, self.cost, self.began, ended);
        }
    }
}

/// The WAL's directory, when it is on a device of its own.
struct WalVolume {
    dir: PathBuf,
    queue: DeviceQueue,
}

/// One shard's part of the scheduler, and its I/O counters.
pub(crate) struct IoScheduler {
    data: DeviceQueue,
    /// The WAL's directory and device, if that is not the data directory's.
    wal: OnceCell<WalVolume>,
    /// Each class's limit on operations in flight, if it has one.
    limits: [Option<DeviceLimit>; IoClass::ALL.len()],
    /// Each class's pauses.
    duty_cycles: [DutyCycle; IoClass::ALL.len()],
    pub(crate) discards: DiscardPacer,
    /// The fraction of time in which background I/O may run, in thousandths.
    share: Cell<u32>,
    /// Whether the I/O classes that are needed to free WAL space are exempt from throttling. See
    /// [`set_background_share`].
    is_freeing_wal: Cell<bool>,
    /// See [`set_wal_awaited`].
    is_wal_awaited: Cell<bool>,
    /// When each class last completed an operation.
    last_completions: [Cell<Option<Instant>>; IoClass::ALL.len()],
    stats: RefCell<IoStats>,
}

impl IoScheduler {
    pub(crate) fn new(devices: &IoDevices, shard: ShardId) -> IoScheduler {
        IoScheduler {
            data: DeviceQueue::new(Arc::clone(&devices.data), shard),
            wal: OnceCell::new(),
            limits: IoClass::ALL.map(|class| {
                let in_flight_max = class.device_in_flight_max()?;
                Some(DeviceLimit::new(
                    in_flight_max,
                    devices.busy_shards[class.index()].clone(),
                ))
            }),
            duty_cycles: Default::default(),
            discards: DiscardPacer::new(devices.discarding_shards.clone()),
            share: Cell::new(FULL_SHARE),
            is_freeing_wal: Cell::new(false),
            is_wal_awaited: Cell::new(true),
            last_completions: Default::default(),
            stats: RefCell::default(),
        }
    }

    /// Returns the volume that holds `file`.
    pub(crate) fn volume_of(&self, file: &Path) -> Volume {
        match self.wal.get() {
            Some(wal) if file.parent() == Some(&wal.dir) => Volume::Wal,
            _ => Volume::Data,
        }
    }

    fn queue(&self, volume: Volume) -> &DeviceQueue {
        match (volume, self.wal.get()) {
            (Volume::Wal, Some(wal)) => &wal.queue,
            _ => &self.data,
        }
    }

    /// Returns whether a write must be split into pieces. That is the case for a large write on a
    /// device with limited bandwidth, because the WAL could not overtake the write once the device
    /// has it.
    pub(crate) fn must_split(&self, volume: Volume, class: IoClass, len: usize) -> bool {
        if len <= UNSPLIT_WRITE_BYTES_MAX || class == IoClass::Wal {
            return false;
        }
        let bandwidth = &self.queue(volume).device.budgets.bytes;
        bandwidth.exceeds_burst(len as u64)
    }

    pub(crate) fn write_step(
        &self,
        volume: Volume,
        demand: WriteDemand,
        range_bytes: u64,
    ) -> WriteStep {
        WriteStep::new(Arc::clone(&self.queue(volume).device), demand, range_bytes)
    }

    /// Waits until an operation may start. The stages are described in the module comment.
    pub(crate) async fn admit(
        &self,
        volume: Volume,
        class: IoClass,
        operation: Operation,
    ) -> Admitted<'_> {
        let queue = self.queue(volume);
        let cost = operation.cost(class == IoClass::Wal);

        // Stage 1: wait for a slot within the class's limit. An active WAL lowers the limit for
        // cold reads.
        let depth_max = || match class {
            IoClass::ColdRead => queue.cold_reads.depth_max(),
            _ => None,
        };
        let slot = match &self.limits[class.index()] {
            Some(limit) => Some(limit.acquire(depth_max).await),
            None => None,
        };

        // Stage 2: wait until the class's pause has ended.
        let duty_cycle = &self.duty_cycles[class.index()];
        let paced = duty_cycle.begin(|| self.share_of(class)).await;

        // Stage 3: wait for the device's budgets.
        if queue.device.is_limited() {
            queue.acquire(class, cost).await;
        }

        // Stage 4: a cold read waits for a gap between the writes that acknowledgements depend on.
        let in_flight = match class {
            IoClass::Wal if !self.is_wal_awaited.get() => None,
            IoClass::Wal | IoClass::Bypass => Some(queue.cold_reads.begin_wal_write()),
            IoClass::ColdRead => Some(queue.cold_reads.read().await),
            _ => None,
        };

        Admitted {
            queue,
            operation,
            cost,
            began: poll_began(),
            last_completion: &self.last_completions[class.index()],
            _paced: paced,
            _in_flight: in_flight,
            _slot: slot,
        }
    }

    /// Returns the fraction of time in which the class may run, in thousandths.
    fn share_of(&self, class: IoClass) -> u32 {
        if self.is_freeing_wal.get() && class.frees_wal() {
            return FULL_SHARE;
        }
        self.share.get().max(class.share_min())
    }

    /// Applies `change` to the class's counters.
    pub(crate) fn count(&self, class: IoClass, change: impl FnOnce(&mut ClassStats)) {
        change(&mut self.stats.borrow_mut().classes[class.index()]);
    }

    fn stats(&self) -> IoStats {
        *self.stats.borrow()
    }
}
