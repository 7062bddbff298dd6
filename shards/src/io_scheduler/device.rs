//! The state of one device that all shards share: its *budgets* (rate limits on operations and on
//! bytes), and the measurements from which they are set.
//!
//! Each shard counts its completions on its own cache lines ([`IoDevice::record_completion`]). Time
//! is divided into *windows* of about 100 ms. The first completion after a window's end sums up the
//! counts of all shards, passes them to the [`Estimator`], and sets the budgets to the estimator's
//! rates. So an idle broker does no work, and no shard ever waits for another.
//!
//! An operation counts as *queued* if it took much longer than the fastest operation of its kind. A
//! window counts as *saturated* if the device was busy for most of it and nearly all operations
//! were queued. On a network volume, a short [streak](super::standing_queue) of queued operations
//! can end a window early.
//!
//! Not every limit forms a queue. A cgroup lets a tenth of a second's operations through at full
//! speed, and then holds back the next ones until that time is over. So a window also reports its
//! *stall*: the longest time in which an operation was queued and the device completed nothing.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::background_writes::{NextTurn, STEP_BYTES_MIN};
use super::cold_reads::ColdReadLimit;
use super::cost::{Cost, IoLimits, IoResource, OPERATION_BYTES_MAX, Operation, PerResource};
use super::estimator::{Estimator, WINDOW, Window};
use super::rate_budget::RateBudget;
use super::standing_queue::QueueDetector;
use crate::ShardId;
use crate::time::Instant;

const WINDOW_NANOS: u64 = WINDOW.as_nanos() as u64;

/// The fewest reads and writes from which a window can tell that the device is saturated.
const SAMPLES_MIN: u64 = 8;

/// The mean number of operations in flight, in tenths, from which the device counts as busy.
const BUSY_DEPTH_TENTHS_MIN: u64 = 8;

/// The percentage of queued operations from which a busy device counts as saturated.
const SATURATED_QUEUED_PERCENT_MIN: u64 = 97;

/// The latency that an operation may have without a queue, as a percentage of the [`Baseline`].
const UNQUEUED_LATENCY_PERCENT_MAX: u64 = 150;

/// The transfer time that an operation may take in addition, which corresponds to 1 GB/s.
const TRANSFER_NANOS_PER_BYTE: u64 = 1;

/// An operation counts as queued if it takes this much longer than the two allowances above.
const QUEUED_NANOS_MIN: u64 = 400_000;

/// The shortest stall that is measured, which takes a look at the cache lines of all shards.
const STALL_NANOS_MIN: u64 = 5_000_000;

/// A device counts as a network volume if no operation has been faster than this. On a local SSD, a
/// streak of slow operations more likely means that a shard was busy.
const NETWORK_LATENCY_NANOS_MIN: u64 = 250_000;

/// The fraction of its limit from which a resource counts as used up.
const EXHAUSTED_FROM: f64 = 0.85;

/// Bandwidth is *scarce* if the device could not write the load twice, once to the WAL and once to
/// the segments. Scarce bandwidth stays scarce while more than this fraction of it is used.
const SCARCE_ABOVE: f64 = 0.45;

/// How long bandwidth counts as scarce after the last window that showed it to be scarce.
const SCARCE_NANOS: u64 = 1_000_000_000;

/// The transfer time of a modest device, which corresponds to 250 MB/s.
const MODEST_NANOS_PER_BYTE: u64 = 4;

/// The bandwidth that background writes must be able to reach within the device's IOPS limit.
const STEP_TARGET_BYTES_PER_S: u64 = 500 << 20;

/// One shard's completions in the current window.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Completions {
    /// The total cost of the completed operations.
    cost: PerResource<AtomicU64>,
    /// Whether an operation had to wait for the resource's budget.
    is_throttled: PerResource<AtomicBool>,
    /// The number of reads and writes.
    samples: AtomicU64,
    /// The number of samples that were queued in the device.
    queued: AtomicU64,
    /// The total latency of the samples.
    latency_nanos: AtomicU64,
    /// The longest stall that a sample has ended.
    stall_nanos: AtomicU64,
    /// When the shard's latest operation completed. A window's end does not reset it.
    last_ended_nanos: AtomicU64,
}

/// The lowest latency of one kind of operation, which is taken as its latency without a queue.
#[derive(Debug)]
struct Baseline(AtomicU64);

impl Default for Baseline {
    fn default() -> Self {
        Self(AtomicU64::new(WINDOW_NANOS))
    }
}

impl Baseline {
    /// Records a latency and returns the baseline, in nanoseconds.
    fn record(&self, nanos: u64) -> u64 {
        let lowest = self.0.load(Relaxed);
        if nanos < lowest {
            self.0.store(nanos, Relaxed);
        }
        lowest.min(nanos)
    }
}

/// The use of one resource of a device.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ResourceUsage {
    /// The configured or estimated limit per second, or `None` if there is none.
    pub limit: Option<u64>,
    /// Whether `limit` is the configured one.
    pub is_configured: bool,
    /// The total time during which operations waited because nearly all of the limit was in use.
    pub exhausted: Duration,
    /// The highest rate per second that the device has sustained for 200 ms.
    pub peak: u64,
}

/// The state that is updated at the end of each window.
#[derive(Debug, Default)]
struct Estimation {
    estimator: Estimator,
    /// For each resource, the total time during which operations waited because nearly all of its
    /// limit was in use. See [`ResourceUsage::exhausted`].
    exhausted: PerResource<Duration>,
}

/// A storage device, as the I/O scheduler sees it.
#[derive(Debug)]
pub struct IoDevice {
    pub(super) budgets: PerResource<RateBudget>,
    /// The time from which the device is free for another background write.
    pub(super) next_turn: NextTurn,
    /// The limit on concurrent reads of old data.
    pub(super) cold_reads: Arc<ColdReadLimit>,
    /// The counts of the current window, indexed by shard.
    completions: Box<[Completions]>,
    reads: Baseline,
    writes: Baseline,
    durable_writes: Baseline,
    queue_detector: QueueDetector,
    /// Whether a shard has reported a pause in the current window.
    was_paused: AtomicBool,
    window_began_nanos: AtomicU64,
    bandwidth_scarce_until_nanos: AtomicU64,
    estimation: Mutex<Estimation>,
}

impl IoDevice {
    pub(super) fn new(shards: u16) -> Self {
        Self {
            budgets: PerResource::default(),
            next_turn: NextTurn::default(),
            cold_reads: Arc::default(),
            completions: (0..shards).map(|_| Completions::default()).collect(),
            reads: Baseline::default(),
            writes: Baseline::default(),
            durable_writes: Baseline::default(),
            queue_detector: QueueDetector::default(),
            was_paused: AtomicBool::new(false),
            window_began_nanos: AtomicU64::new(0),
            bandwidth_scarce_until_nanos: AtomicU64::new(0),
            estimation: Mutex::default(),
        }
    }

    /// Returns the limit and the use of a resource.
    pub fn usage(&self, resource: IoResource) -> ResourceUsage {
        let estimation = self
            .estimation
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let limit = estimation.estimator.limit(resource);
        ResourceUsage {
            limit,
            is_configured: limit.is_some() && limit == estimation.estimator.configured[resource],
            exhausted: estimation.exhausted[resource],
            peak: estimation.estimator.peak(resource),
        }
    }

    /// Records that a shard did not run for a while. Its operations then seem to have been slow, so
    /// the current window says nothing about the device.
    pub fn record_pause(&self) {
        self.was_paused.store(true, Relaxed);
    }

    /// Sets the operator's limits, each of which is raised to the lowest supported limit if
    /// necessary.
    pub(super) fn configure(&self, limits: IoLimits) {
        let mut estimation = self
            .estimation
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        estimation.estimator.configured =
            IoLimits::from_fn(|resource| Some(limits[resource]?.max(resource.limit_min())));
        self.set_budgets(&estimation.estimator);
    }

    /// Sets each budget to the estimator's rate.
    fn set_budgets(&self, estimator: &Estimator) {
        for resource in IoResource::ALL {
            self.budgets[resource].set_rate(estimator.rate(resource));
        }
    }

    /// Returns whether either resource has a configured or estimated limit.
    pub(super) fn is_limited(&self) -> bool {
        self.budgets.operations.rate().is_some() || self.budgets.bytes.rate().is_some()
    }

    /// Returns whether the device lacks the bandwidth to write the current load twice, to the WAL
    /// and to segments. See [`super::is_wal_bandwidth_scarce`]. Calls `now` only if the bandwidth
    /// has a limit.
    pub(super) fn is_bandwidth_scarce(&self, now: impl FnOnce() -> Instant) -> bool {
        self.budgets.bytes.rate().is_some()
            && now().as_nanos() < self.bandwidth_scarce_until_nanos.load(Relaxed)
    }

    /// Returns the best size for a background write that is in no hurry, from 32 to 256 KiB. Small
    /// writes delay the WAL least on a fast device. On a distant device, or one with few IOPS, they
    /// only waste operations.
    pub(super) fn step_bytes(&self) -> u64 {
        // A write should transfer what a modest device could transfer during the fastest write so
        // far.
        let for_latency = self.writes.0.load(Relaxed) / MODEST_NANOS_PER_BYTE;

        // A write should also be large enough that the IOPS limit does not restrict the bandwidth.
        let iops = self.budgets.operations.rate();
        let for_iops = iops.map_or(0, |iops| STEP_TARGET_BYTES_PER_S / iops);

        for_latency
            .max(for_iops)
            .next_power_of_two()
            .clamp(STEP_BYTES_MIN, OPERATION_BYTES_MAX as u64)
    }

    /// Records that an operation of `shard` has to wait for a resource.
    pub(super) fn record_wait(&self, shard: ShardId, resource: IoResource) {
        self.completions[usize::from(shard.0)].is_throttled[resource].store(true, Relaxed);
    }

    /// Records an operation that was in the device from `began` to `ended`, and ends the window if
    /// it is due.
    pub(super) fn record_completion(
        &self,
        shard: ShardId,
        operation: Operation,
        cost: Cost,
        began: Instant,
        ended: Instant,
    ) {
        let completions = &self.completions[usize::from(shard.0)];
        for resource in IoResource::ALL {
            completions.cost[resource].fetch_add(cost[resource], Relaxed);
        }
        self.queue_detector.record_cost(cost);
        let now = ended.as_nanos();

        let (baseline, len) = match operation {
            Operation::Read(len) => (&self.reads, len),
            Operation::Write(len) => (&self.writes, len),
            Operation::DurableWrite(len) => (&self.durable_writes, len),
            // A sync is no latency sample, because its latency depends on the writes before it.
            Operation::Sync => return completions.last_ended_nanos.store(now, Relaxed),
        };

        // Compare the latency with what the operation would have taken without a queue.
        let nanos = now.saturating_sub(began.as_nanos());
        let unqueued_nanos = baseline.record(nanos) * UNQUEUED_LATENCY_PERCENT_MAX / 100
            + len as u64 * TRANSFER_NANOS_PER_BYTE;
        completions.samples.fetch_add(1, Relaxed);
        completions.latency_nanos.fetch_add(nanos, Relaxed);
        if nanos > unqueued_nanos + QUEUED_NANOS_MIN {
            completions.queued.fetch_add(1, Relaxed);
            let stall_nanos = self.stall_nanos(nanos - unqueued_nanos, now);
            completions.stall_nanos.fetch_max(stall_nanos, Relaxed);
            self.record_queued(now, nanos);
        } else {
            self.queue_detector.record_unqueued();
        }
        completions.last_ended_nanos.store(now, Relaxed);

        if now >= self.window_began_nanos.load(Relaxed) + WINDOW_NANOS {
            self.end_window(now);
        }
    }

    /// Returns the stall that an operation ends at `now`, after it was queued for `queued_nanos`.
    fn stall_nanos(&self, queued_nanos: u64, now: u64) -> u64 {
        if queued_nanos < STALL_NANOS_MIN {
            return 0;
        }
        let shards = self.completions.iter();
        let last_ended = shards.map(|shard| shard.last_ended_nanos.load(Relaxed));
        queued_nanos.min(now.saturating_sub(last_ended.max().unwrap_or(0)))
    }

    /// Returns whether any operation has been too fast for a network volume.
    fn is_local(&self) -> bool {
        let baselines = [&self.reads, &self.writes, &self.durable_writes];
        let is_fast = |baseline: &Baseline| baseline.0.load(Relaxed) < NETWORK_LATENCY_NANOS_MIN;
        baselines.into_iter().any(is_fast)
    }

    /// Records a queued operation that ended at `now` (in nanoseconds). If it shows a standing
    /// queue in a network volume, lets the estimator react without waiting for the window's end.
    #[cold]
    fn record_queued(&self, now: u64, latency_nanos: u64) {
        if self.is_local() {
            return;
        }
        let Some(rates) = self.queue_detector.record_queued(now) else {
            return;
        };
        let Ok(mut estimation) = self.estimation.try_lock() else {
            return;
        };

        let latency = Duration::from_nanos(latency_nanos);
        if !estimation.estimator.observe_standing_queue(rates, latency) {
            return;
        }
        tracing::trace!(?rates, ?latency, "found a standing queue in the disk");
        self.set_budgets(&estimation.estimator);

        // Start a new window, so that the drain gets a whole one.
        let began = self.window_began_nanos.swap(now, Relaxed);
        let length_nanos = now.saturating_sub(began).max(1);
        let window = self.take_window(length_nanos, now);
        self.record_exhaustion(&mut estimation, &window, length_nanos, now);
    }

    /// Returns the sum of a count over all shards, and resets it.
    fn take(&self, count: impl Fn(&Completions) -> &AtomicU64) -> u64 {
        self.completions
            .iter()
            .map(|shard| count(shard).swap(0, Relaxed))
            .sum()
    }

    /// Ends the current window at `now` (in nanoseconds), and updates the estimates and the
    /// budgets.
    #[cold]
    fn end_window(&self, now: u64) {
        // Another shard may be ending the window, or may just have ended it.
        let Ok(mut estimation) = self.estimation.try_lock() else {
            return;
        };
        let length_nanos = now.saturating_sub(self.window_began_nanos.load(Relaxed));
        if length_nanos < WINDOW_NANOS {
            return;
        }
        self.window_began_nanos.store(now, Relaxed);

        let window = self.take_window(length_nanos, now);
        estimation.estimator.observe(&window);
        tracing::trace!(
            ?window,
            limits = ?IoLimits::from_fn(|resource| estimation.estimator.rate(resource)),
            "measured the disk"
        );
        self.set_budgets(&estimation.estimator);
        self.record_exhaustion(&mut estimation, &window, length_nanos, now);
    }

    /// Sums up and resets the counts of all shards, for a window that ends at `now`.
    fn take_window(&self, length_nanos: u64, now: u64) -> Window {
        let samples = self.take(|shard| &shard.samples);
        let queued = self.take(|shard| &shard.queued);
        let latency_nanos = self.take(|shard| &shard.latency_nanos);
        let rates = PerResource::from_fn(|resource| {
            self.take(|shard| &shard.cost[resource]) as f64 * 1e9 / length_nanos as f64
        });
        let is_throttled = PerResource::from_fn(|resource| self.take_is_throttled(resource));
        let backlog = PerResource::from_fn(|resource| {
            let nanos = self.budgets[resource].backlog(now.cast_signed());
            Duration::from_nanos(nanos.cast_unsigned())
        });

        let stalls = self.completions.iter();
        let stall_nanos = stalls.map(|shard| shard.stall_nanos.swap(0, Relaxed)).max();
        let was_paused = self.was_paused.swap(false, Relaxed);
        let stall_nanos = stall_nanos.filter(|_| !was_paused);

        // By Little's law, the total latency over the window's length is the mean number of
        // operations in flight.
        let is_busy =
            samples >= SAMPLES_MIN && 10 * latency_nanos >= BUSY_DEPTH_TENTHS_MIN * length_nanos;
        Window {
            rates,
            is_throttled,
            backlog,
            mean_latency: Duration::from_nanos(latency_nanos / samples.max(1)),
            is_saturated: is_busy
                && !was_paused
                && 100 * queued >= SATURATED_QUEUED_PERCENT_MIN * samples,
            stalled_fraction: stall_nanos.unwrap_or(0) as f64 / length_nanos as f64,
            is_local_device: self.is_local(),
        }
    }

    /// Returns whether any shard has waited for the resource's budget, and resets their flags.
    fn take_is_throttled(&self, resource: IoResource) -> bool {
        let mut is_throttled = false;
        for shard in &self.completions {
            is_throttled |= shard.is_throttled[resource].swap(false, Relaxed);
        }
        is_throttled
    }

    /// Records which resources were used up in a window that ended at `now`, and whether bandwidth
    /// is scarce.
    fn record_exhaustion(
        &self,
        estimation: &mut Estimation,
        window: &Window,
        length_nanos: u64,
        now: u64,
    ) {
        for resource in IoResource::ALL {
            let limit = estimation.estimator.limit(resource);
            let used = limit.map_or(0.0, |limit| window.rates[resource] / limit as f64);
            let is_exhausted = window.is_throttled[resource] && used >= EXHAUSTED_FROM;
            if is_exhausted {
                estimation.exhausted[resource] += Duration::from_nanos(length_nanos);
            }

            // Bandwidth becomes scarce when it is used up, and stays scarce until twice the load
            // would fit.
            let stays_scarce =
                used > SCARCE_ABOVE && self.is_bandwidth_scarce(|| Instant::from_nanos(now));
            if resource == IoResource::Bytes && (is_exhausted || stays_scarce) {
                self.bandwidth_scarce_until_nanos
                    .store(now + SCARCE_NANOS, Relaxed);
            }
        }
    }
}
