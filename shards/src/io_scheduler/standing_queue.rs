//! Detects a *standing queue* in a device within 20 ms, and measures the rate at which the device
//! serves that queue.
//!
//! The estimator's windows take several hundred milliseconds to find a limit, during which every
//! WAL write waits in the device's queue. But a volume at its limit completes operations at exactly
//! that limit, so a short *streak* of consecutive queued operations gives a usable estimate too.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::cost::{Cost, IoResource, PerResource};

/// The minimum length of a streak, and the minimum number of reads and writes in it.
const STREAK_NANOS: u64 = 20_000_000;
const STREAK_SAMPLES_MIN: u64 = 8;

/// The current streak of a device, over all shards. Shards write to it only while operations are
/// queued. A race only distorts or loses one measurement.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct QueueDetector {
    /// When the streak's first operation completed, or 0 if there is no streak.
    began_nanos: AtomicU64,
    /// The number of reads and writes that have completed since, and the cost of all operations.
    samples: AtomicU64,
    cost: PerResource<AtomicU64>,
}

impl QueueDetector {
    /// Ends the streak, because a read or write was not queued.
    pub(super) fn record_unqueued(&self) {
        if self.began_nanos.load(Relaxed) != 0 {
            self.began_nanos.store(0, Relaxed);
        }
    }

    /// Adds the cost of an operation to the streak, if there is one.
    pub(super) fn record_cost(&self, cost: Cost) {
        if self.began_nanos.load(Relaxed) == 0 {
            return;
        }
        for resource in IoResource::ALL {
            self.cost[resource].fetch_add(cost[resource], Relaxed);
        }
    }

    /// Records a queued read or write, whose cost has been recorded already. If the streak is long
    /// enough, ends it and returns its operations and bytes per second.
    pub(super) fn record_queued(&self, now_nanos: u64) -> Option<PerResource<f64>> {
        let began_nanos = self.began_nanos.load(Relaxed);
        if began_nanos == 0 {
            self.samples.store(0, Relaxed);
            for resource in IoResource::ALL {
                self.cost[resource].store(0, Relaxed);
            }
            self.began_nanos.store(now_nanos, Relaxed);
            return None;
        }

        let samples = self.samples.fetch_add(1, Relaxed) + 1;
        let length_nanos = now_nanos.saturating_sub(began_nanos);
        if length_nanos < STREAK_NANOS || samples < STREAK_SAMPLES_MIN {
            return None;
        }

        let rate_of =
            |resource| self.cost[resource].load(Relaxed) as f64 * 1e9 / length_nanos as f64;
        let rates = PerResource::from_fn(rate_of);
        self.began_nanos.store(0, Relaxed);
        Some(rates)
    }
}
