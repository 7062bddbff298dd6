//! The state of one device that all shards share: its budgets, and the measurements from which they are set.
//!
//! Each shard counts its completions on its own cache lines. The first completion after a window's end sums them up and
//! runs the estimator, so an idle broker does no work. No shard ever waits for another.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::background_writes::{NextTurn, STEP_BYTES_MIN};
use super::cold_reads::ColdReadLimit;
use super::cost::{Cost, IoLimits, IoResource, OPERATION_BYTES_MAX, Operation, PerResource};
use super::estimator::{Estimator, Window};
use super::rate_budget::RateBudget;
use crate::ShardId;
use crate::time::Instant;

const WINDOW_NANOS: u64 = 100_000_000;

/// The fewest reads and writes from which a window can tell that the device is saturated.
const SAMPLES_MIN: u64 = 8;

/// The latency beyond 1.5 times the lowest, and beyond the transfer at 1 GB/s, from which an operation counts as queued.
const QUEUED_NANOS_MIN: u64 = 400_000;

/// The fraction of its limit from which a resource counts as used up.
const EXHAUSTED_FROM: f64 = 0.85;

/// Bandwidth stays scarce until less than this fraction has been used for [`SCARCE_NANOS`]. Twice as much then fits.
const SCARCE_ABOVE: f64 = 0.45;
const SCARCE_NANOS: u64 = 1_000_000_000;

/// One shard's completions in the current window.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Completions {
    cost: PerResource<AtomicU64>,
    is_throttled: PerResource<AtomicBool>,
    /// Reads and writes, those of them that were queued in the device, and their total latency.
    samples: AtomicU64,
    queued: AtomicU64,
    latency_nanos: AtomicU64,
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
}

#[derive(Debug, Default)]
struct Estimation {
    estimator: Estimator,
    exhausted: PerResource<Duration>,
}

/// A storage device, as the I/O scheduler sees it.
#[derive(Debug)]
pub struct IoDevice {
    pub(super) budgets: PerResource<RateBudget>,
    pub(super) next_turn: NextTurn,
    pub(super) cold_reads: Arc<ColdReadLimit>,
    completions: Box<[Completions]>,
    reads: Baseline,
    writes: Baseline,
    durable_writes: Baseline,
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
        }
    }

    pub(super) fn configure(&self, limits: IoLimits) {
        let mut estimation = self
            .estimation
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        estimation.estimator.configured =
            IoLimits::from_fn(|of| Some(limits[of]?.max(of.limit_min())));
        self.apply(&estimation.estimator);
    }

    fn apply(&self, estimator: &Estimator) {
        for resource in IoResource::ALL {
            self.budgets[resource].set_rate(estimator.rate(resource));
        }
    }

    pub(super) fn is_limited(&self) -> bool {
        self.budgets.operations.rate().is_some() || self.budgets.bytes.rate().is_some()
    }

    pub(super) fn is_bandwidth_scarce(&self, now: impl FnOnce() -> Instant) -> bool {
        self.budgets.bytes.rate().is_some()
            && now().as_nanos() < self.bandwidth_scarce_until_nanos.load(Relaxed)
    }

    /// Returns the best size for a background write that is in no hurry, from 32 to 256 KiB. Small writes delay the WAL
    /// least on a fast device. On a distant device, or one with few IOPS, they only waste operations.
    pub(super) fn step_bytes(&self) -> u64 {
        // What a modest device transfers, at 250 MB/s, in the time that its fastest write takes.
        let for_latency = self.writes.0.load(Relaxed) / 4;
        // What lets the operations suffice for a modest bandwidth.
        let for_iops = self
            .budgets
            .operations
            .rate()
            .map_or(0, |rate| (500 << 20) / rate);
        for_latency
            .max(for_iops)
            .next_power_of_two()
            .clamp(STEP_BYTES_MIN, OPERATION_BYTES_MAX as u64)
    }

    /// Records that an operation of `shard` has to wait for a resource.
    pub(super) fn record_wait(&self, shard: ShardId, resource: IoResource) {
        self.completions[usize::from(shard.0)].is_throttled[resource].store(true, Relaxed);
    }

    /// Records an operation that the device had from `began` to `ended`.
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
        let (baseline, len) = match operation {
            Operation::Read(len) => (&self.reads, len),
            Operation::Write(len) => (&self.writes, len),
            Operation::DurableWrite(len) => (&self.durable_writes, len),
            // Its latency depends on what preceded it.
            Operation::Sync => return,
        };
        let now = ended.as_nanos();
        let nanos = ended.as_nanos().saturating_sub(began.as_nanos());
        if nanos > baseline.record(nanos) * 3 / 2 + len as u64 + QUEUED_NANOS_MIN {
            completions.queued.fetch_add(1, Relaxed);
        }
        completions.samples.fetch_add(1, Relaxed);
        completions.latency_nanos.fetch_add(nanos, Relaxed);
        if now >= self.window_began_nanos.load(Relaxed) + WINDOW_NANOS {
            self.end_window(now);
        }
    }

    /// Returns the sum of a count over all shards, and resets it.
    fn take(&self, count: impl Fn(&Completions) -> &AtomicU64) -> u64 {
        self.completions
            .iter()
            .map(|of| count(of).swap(0, Relaxed))
            .sum()
    }

    #[cold]
    fn end_window(&self, now: u64) {
        let Ok(mut estimation) = self.estimation.try_lock() else {
            return;
        };
        let length = now.saturating_sub(self.window_began_nanos.load(Relaxed));
        if length < WINDOW_NANOS {
            return;
        }
        self.window_began_nanos.store(now, Relaxed);
        let samples = self.take(|of| &of.samples);
        let queued = self.take(|of| &of.queued);
        let latency_nanos = self.take(|of| &of.latency_nanos);
        // By Little's law, the total latency over the window's length is the mean number of operations in flight.
        let is_busy = samples >= SAMPLES_MIN && 10 * latency_nanos >= 8 * length;
        let window = Window {
            rates: PerResource::from_fn(|resource| {
                self.take(|of| &of.cost[resource]) as f64 * 1e9 / length as f64
            }),
            is_throttled: PerResource::from_fn(|resource| {
                let flags = self.completions.iter().map(|of| &of.is_throttled[resource]);
                flags.fold(false, |any, flag| flag.swap(false, Relaxed) | any)
            }),
            mean_latency: Duration::from_nanos(latency_nanos / samples.max(1)),
            is_saturated: is_busy && 100 * queued >= 97 * samples,
        };
        estimation.estimator.observe(&window);
        tracing::trace!(?window, samples, queued, limits = ?IoLimits::from_fn(|of| estimation.estimator.rate(of)), "measured the disk");
        self.apply(&estimation.estimator);
        for resource in IoResource::ALL {
            let limit = estimation.estimator.limit(resource);
            let used = limit.map_or(0.0, |limit| window.rates[resource] / limit as f64);
            let is_exhausted = window.is_throttled[resource] && used >= EXHAUSTED_FROM;
            if is_exhausted {
                estimation.exhausted[resource] += Duration::from_nanos(length);
            }
            let stays_scarce =
                used > SCARCE_ABOVE && self.is_bandwidth_scarce(|| Instant::from_nanos(now));
            if resource == IoResource::Bytes && (is_exhausted || stays_scarce) {
                self.bandwidth_scarce_until_nanos
                    .store(now + SCARCE_NANOS, Relaxed);
            }
        }
    }
}
