//! Estimates a device's limits from the operations that it completes. This module has no clock and does no I/O.
//!
//! A device at its limit has a standing queue, so nearly every operation is slow, and it completes them at a constant
//! rate. That rate is the estimate. Like a TCP sender, the estimator then keeps testing it:
//!
//! - If the queue remains at a lower rate, the device is merely slow, and the estimate is dropped.
//! - While operations wait for the limit, it is occasionally raised until the queue returns. Each confirmation makes
//!   these probes rarer, because they cost tail latency.

use super::cost::{IoLimits, IoResource, PerResource};

/// The fraction of a limit that is used. The rest lets the device regain its burst credit.
const UTILIZATION: f64 = 0.96;

/// The relative difference up to which two measured rates agree.
const TOLERANCE: f64 = 0.1;

/// A small cloud volume's limits. Until more is known, their ratio decides which resource has run out.
const TYPICAL: PerResource<f64> = PerResource {
    operations: 3_000.0,
    bytes: (125 << 20) as f64,
};

/// The range of the number of windows between two probes, and between two attempts to limit a slow device.
const BACKOFF_WINDOWS_MIN: u32 = 10;
const BACKOFF_WINDOWS_MAX: u32 = 600;

/// The first relative increase of a probe, and the factor by which each further one is larger.
const PROBE_STEP: f64 = 0.02;
const PROBE_ACCELERATION: f64 = 1.4;

/// The number of consecutive saturated windows after which limits have evidently not helped.
const REFUTING_WINDOWS: u32 = 10;

/// What happened during about 100 ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// Completions per second.
    pub(super) rates: PerResource<f64>,
    /// Whether operations waited for the resource's limit.
    pub(super) is_throttled: PerResource<bool>,
    /// Whether the device had a standing queue.
    pub(super) is_saturated: bool,
}

/// The estimated limit of one resource.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    /// The rates at which the device was saturated.
    saturated_at: PerResource<f64>,
    /// The limit in force, which exceeds the measured one during a probe.
    limit: f64,
    probe_step: f64,
    /// The throttled windows that precede a probe, and how many of them are left.
    hold_windows: u32,
    windows_left: u32,
}

/// The state of the estimation for one device.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    /// Upper bounds from the operator.
    pub(super) configured: IoLimits,
    estimates: PerResource<Option<Estimate>>,
    /// The highest rates seen.
    peaks: PerResource<f64>,
    /// The rates of the previous window, if it was saturated and led to no estimate.
    previous: Option<PerResource<f64>>,
    saturated_windows: u32,
    /// The resource that was limited in vain last time.
    refuted: Option<IoResource>,
    /// The windows to ignore after limits did not help, and how many of them are left.
    backoff_windows: u32,
    ignored_windows_left: u32,
}

impl Estimator {
    /// Returns the device's limit per second, as measured or configured.
    pub(super) fn limit(&self, resource: IoResource) -> Option<u64> {
        self.bounded(resource, |estimate| estimate.saturated_at[resource])
    }

    /// Returns the rate per second at which to use the resource.
    pub(super) fn rate(&self, resource: IoResource) -> Option<u64> {
        let limit = self.bounded(resource, |estimate| estimate.limit)?;
        Some((limit as f64 * UTILIZATION) as u64)
    }

    fn bounded(&self, resource: IoResource, value: impl Fn(Estimate) -> f64) -> Option<u64> {
        let estimated = self.estimates[resource].map(|estimate| value(estimate) as u64);
        estimated.into_iter().chain(self.configured[resource]).min()
    }

    /// Updates the estimates. Returns the resource whose limit this window has measured, if any.
    pub(super) fn observe(&mut self, window: &Window) -> Option<IoResource> {
        self.peaks = PerResource::from_fn(|of| self.peaks[of].max(window.rates[of]));
        let previous = self.previous.take();
        if self.ignored_windows_left > 0 {
            self.ignored_windows_left -= 1;
            return None;
        }
        if !window.is_saturated {
            self.saturated_windows = 0;
            IoResource::ALL
                .into_iter()
                .for_each(|resource| self.probe(resource, window));
            return None;
        }
        self.saturated_windows += 1;
        let resource = self.scarcest(window.rates);
        if self.saturated_windows >= REFUTING_WINDOWS {
            self.refute(resource);
            return None;
        }
        let rate = window.rates[resource];
        let agrees = |other: PerResource<f64>| (other[resource] - rate).abs() <= TOLERANCE * rate;
        let confirmed = self.estimates[resource]
            .filter(|estimate| estimate.windows_left == 0 && agrees(estimate.saturated_at));
        if rate < resource.limit_min() as f64
            || (confirmed.is_none() && !previous.is_some_and(agrees))
        {
            self.previous = Some(window.rates);
            return None;
        }
        if confirmed.is_some() {
            self.refuted = None;
        }
        let hold_windows = back_off(confirmed.map_or(0, |estimate| estimate.hold_windows));
        self.estimates[resource] = Some(Estimate {
            saturated_at: window.rates,
            limit: rate,
            probe_step: PROBE_STEP,
            hold_windows,
            windows_left: hold_windows,
        });
        Some(resource)
    }

    /// Returns the resource that is most likely to have run out at these rates.
    fn scarcest(&self, rates: PerResource<f64>) -> IoResource {
        let used = PerResource::from_fn(|of| match self.estimates[of] {
            Some(estimate) => rates[of] / estimate.saturated_at[of],
            None => rates[of] / self.peaks[of].max(TYPICAL[of]),
        });
        match self.refuted {
            Some(refuted) => refuted.other(),
            None if used.operations >= used.bytes => IoResource::Operations,
            None => IoResource::Bytes,
        }
    }

    fn refute(&mut self, resource: IoResource) {
        self.estimates = PerResource::default();
        // After both resources have been tried, start again with the likelier one.
        self.refuted = self.refuted.is_none().then_some(resource);
        self.saturated_windows = 0;
        self.backoff_windows = back_off(self.backoff_windows);
        self.ignored_windows_left = self.backoff_windows;
    }

    /// Raises a limit that has held operations back for long enough, and drops it once it is far exceeded.
    fn probe(&mut self, resource: IoResource, window: &Window) {
        let throttled = self.estimates[resource]
            .as_mut()
            .filter(|_| window.is_throttled[resource]);
        let Some(estimate) = throttled else { return };
        // The other resource may have been the one that ran out, and it is now used much less.
        let other = resource.other();
        let is_doubtful = estimate.saturated_at[other] > TYPICAL[other] / 2.0
            && window.rates[other] < estimate.saturated_at[other] / 4.0;
        if estimate.windows_left > 0 && !is_doubtful {
            estimate.windows_left -= 1;
            return;
        }
        estimate.windows_left = 0;
        estimate.limit *= 1.0 + estimate.probe_step;
        estimate.probe_step *= PROBE_ACCELERATION;
        if estimate.limit > 2.0 * estimate.saturated_at[resource] {
            self.estimates[resource] = None;
        }
    }
}

fn back_off(windows: u32) -> u32 {
    (8 * windows).clamp(BACKOFF_WINDOWS_MIN, BACKOFF_WINDOWS_MAX)
}
