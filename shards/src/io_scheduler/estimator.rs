//! Estimates a device's limits from the operations that it completes. This module has no clock and does no I/O.
//!
//! A device at its limit has a standing queue, so nearly every operation is slow, and it completes them at a constant
//! rate. That rate is the estimate. Like a TCP sender, the estimator then keeps testing it:
//!
//! - It first drains the queue at a lower rate. If that fails, the device is merely slow, and the estimate is dropped.
//! - While operations wait for the limit, it is raised until the queue returns. The first probe follows at once, because
//!   a slow episode that ends looks like a queue that has drained. Each confirmation makes probes rarer, because they
//!   cost tail latency.
//! - A device that completes all that the limits allow is not at a limit of its own, however slow it is.

use std::time::Duration;

use super::cost::{IoLimits, IoResource, PerResource};

/// The fraction of a limit that is used. The rest lets the device regain its burst credit.
const UTILIZATION: f64 = 0.96;

/// The relative difference up to which a window confirms a known limit.
const TOLERANCE: f64 = 0.04;

/// The fraction of the allowed rate from which the scheduler, and not the device, determines the rate.
const PACED_FROM: f64 = 0.98;

/// A new limit needs consecutive saturated windows whose rates differ by at most this much for each after the first. A
/// shard that is short of CPU time also sees slow operations, but not at so constant a rate.
const SPREAD_PER_WINDOW: f64 = 0.015;

/// The most windows that are compared, and the fewest that lower a known limit.
const RUN_WINDOWS_MAX: usize = 10;
const LOWERING_WINDOWS_MIN: usize = 5;

/// The fewest windows that give a limit although their rates are uneven.
const UNEVEN_WINDOWS_MIN: usize = 8;

/// The fraction of its highest rate from which the other resource may be the one that keeps a queue from draining.
const SUSPECT_FROM: f64 = 0.8;

/// A small cloud volume's limits. Until more is known, their ratio decides which resource has run out.
const TYPICAL: PerResource<f64> = PerResource {
    operations: 3_000.0,
    bytes: (125 << 20) as f64,
};

/// The range of the number of windows between two probes, and between two attempts to limit a slow device.
const BACKOFF_WINDOWS_MIN: u32 = 10;
const BACKOFF_WINDOWS_MAX: u32 = 300;

/// The first relative increase of a probe, and the factor by which each further one is larger.
const PROBE_STEP: f64 = 0.02;
const PROBE_ACCELERATION: f64 = 1.4;

/// The fraction of a new limit that is used until the device's queue is gone.
const DRAIN_UTILIZATION: f64 = 0.7;

/// Draining has failed after this many windows in which the latency fell by less than [`DRAIN_PROGRESS_MIN`].
const DRAIN_ATTEMPTS: u32 = 4;
const DRAIN_PROGRESS_MIN: Duration = Duration::from_millis(10);

/// What happened during about 100 ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// Completions per second.
    pub(super) rates: PerResource<f64>,
    /// Whether operations waited for the resource's limit.
    pub(super) is_throttled: PerResource<bool>,
    /// Whether the device had a standing queue.
    pub(super) is_saturated: bool,
    pub(super) mean_latency: Duration,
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

/// The phase after a limit was measured.
#[derive(Clone, Copy, Debug)]
struct Drain {
    resource: IoResource,
    mean_latency: Duration,
    attempts_left: u32,
}

/// The state of the estimation for one device.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    /// Upper bounds from the operator.
    pub(super) configured: IoLimits,
    estimates: PerResource<Option<Estimate>>,
    /// The highest rates of two windows in a row. A single one can include the device's burst credit.
    peaks: PerResource<f64>,
    last_rates: PerResource<f64>,
    /// The rates of the latest consecutive saturated windows, newest first.
    run: Vec<PerResource<f64>>,
    drain: Option<Drain>,
    /// The resource whose limit did not drain the queue last time.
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
        let is_draining = self.drain.is_some_and(|drain| drain.resource == resource);
        let utilization = if is_draining {
            DRAIN_UTILIZATION
        } else {
            UTILIZATION
        };
        Some((limit as f64 * utilization) as u64)
    }

    fn bounded(&self, resource: IoResource, value: impl Fn(Estimate) -> f64) -> Option<u64> {
        let estimated = self.estimates[resource].map(|estimate| value(estimate) as u64);
        estimated.into_iter().chain(self.configured[resource]).min()
    }

    /// Updates the estimates.
    pub(super) fn observe(&mut self, window: &Window) {
        let last = std::mem::replace(&mut self.last_rates, window.rates);
        self.peaks = PerResource::from_fn(|of| self.peaks[of].max(window.rates[of].min(last[of])));
        let previous = std::mem::take(&mut self.run);
        self.ignored_windows_left = self.ignored_windows_left.saturating_sub(1);
        let is_evidence = window.is_saturated && self.ignored_windows_left == 0;
        let suspect = self.suspect(window).filter(|_| is_evidence);
        match (self.drain.take(), suspect) {
            (Some(drain), _) if window.is_saturated => self.continue_drain(drain, window),
            (Some(_), _) => (self.refuted, self.backoff_windows) = (None, 0),
            (None, Some(resource)) => self.measure(resource, window, previous),
            (None, None) => IoResource::ALL
                .into_iter()
                .for_each(|resource| self.probe(resource, window)),
        }
    }

    /// Returns the resource that explains a saturated window. That is none whose rate the scheduler has kept constant.
    fn suspect(&self, window: &Window) -> Option<IoResource> {
        let is_paced = |of: IoResource| {
            let is_reached = |allowed: u64| window.rates[of] >= PACED_FROM * allowed as f64;
            window.is_throttled[of] && self.rate(of).is_some_and(is_reached)
        };
        let scarcest = self.scarcest(window.rates);
        let used = self.utilization(window.rates);
        let other = Some(scarcest.other()).filter(|other| used[*other] >= SUSPECT_FROM);
        [scarcest]
            .into_iter()
            .chain(other)
            .find(|of| !is_paced(*of))
    }

    /// Sets a limit if a saturated window agrees with the known limit, or with the `run` of windows before it.
    fn measure(&mut self, resource: IoResource, window: &Window, mut run: Vec<PerResource<f64>>) {
        let rate = window.rates[resource];
        let known = self.estimates[resource];
        run.truncate(RUN_WINDOWS_MAX - 1);
        run.insert(0, window.rates);
        let measured = match known.map(|known| (known.saturated_at[resource], known.hold_windows)) {
            Some((limit, held)) if (rate - limit).abs() <= TOLERANCE * limit => {
                Some(((3.0 * limit + rate) / 4.0, back_off(held)))
            }
            Some((limit, _)) if rate < limit => {
                steady_rate(&run, resource, LOWERING_WINDOWS_MIN).zip(Some(0))
            }
            _ => steady_rate(&run, resource, 2).zip(Some(0)),
        };
        let Some((limit, hold_windows)) =
            measured.filter(|(limit, _)| *limit >= resource.limit_min() as f64)
        else {
            self.run = run;
            return;
        };
        let mut saturated_at = window.rates;
        saturated_at[resource] = limit;
        self.estimates[resource] = Some(Estimate {
            saturated_at,
            limit,
            probe_step: PROBE_STEP,
            hold_windows,
            windows_left: hold_windows,
        });
        self.drain = Some(Drain {
            resource,
            mean_latency: window.mean_latency,
            attempts_left: DRAIN_ATTEMPTS,
        });
    }

    /// Returns the rates as fractions of the most that the device is known to allow.
    fn utilization(&self, rates: PerResource<f64>) -> PerResource<f64> {
        PerResource::from_fn(|of| match self.estimates[of] {
            Some(estimate) => rates[of] / estimate.saturated_at[of],
            None => rates[of] / self.peaks[of].max(TYPICAL[of]),
        })
    }

    /// Returns the resource that is most likely to have run out at these rates.
    fn scarcest(&self, rates: PerResource<f64>) -> IoResource {
        let used = self.utilization(rates);
        match self.refuted {
            Some(refuted) if used[refuted.other()] > used[refuted] / 2.0 => refuted.other(),
            _ if used.operations >= used.bytes => IoResource::Operations,
            _ => IoResource::Bytes,
        }
    }

    fn continue_drain(&mut self, mut drain: Drain, window: &Window) {
        let used = self.utilization(window.rates);
        if self.refuted.is_none()
            && used[drain.resource.other()] >= SUSPECT_FROM
            && used[drain.resource] < SUSPECT_FROM
        {
            // Both resources are short, so keep this limit and measure the other.
            self.refuted = Some(drain.resource);
            return;
        }
        if window.mean_latency + DRAIN_PROGRESS_MIN > drain.mean_latency {
            drain.attempts_left -= 1;
        }
        if drain.attempts_left > 0 {
            drain.mean_latency = window.mean_latency;
            self.drain = Some(drain);
            return;
        }
        self.estimates[drain.resource] = None;
        self.refuted = Some(drain.resource);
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

/// Returns the mean rate of the first windows of `run`, at least `windows_min`, if they agree. Large operations make
/// single windows uneven, so the two halves of a long run may agree instead.
fn steady_rate(run: &[PerResource<f64>], resource: IoResource, windows_min: usize) -> Option<f64> {
    let mean = |windows: &[PerResource<f64>]| {
        windows.iter().map(|rates| rates[resource]).sum::<f64>() / windows.len() as f64
    };
    let count = (windows_min..=run.len()).rev().find(|&count| {
        let windows = &run[..count];
        let rates = || windows.iter().map(|rates| rates[resource]);
        let spread = rates().fold(0.0, f64::max) - rates().fold(f64::MAX, f64::min);
        let (newer, older) = windows.split_at(count / 2);
        spread <= mean(windows) * SPREAD_PER_WINDOW * (count - 1) as f64
            || count >= UNEVEN_WINDOWS_MIN
                && (mean(newer) - mean(older)).abs() <= mean(windows) * TOLERANCE
    })?;
    Some(mean(&run[..count]))
}

fn back_off(windows: u32) -> u32 {
    (8 * windows).clamp(BACKOFF_WINDOWS_MIN, BACKOFF_WINDOWS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shows the estimator saturated windows with these operations and MiB per second, as measured on a gp3 volume.
    fn observe(estimator: &mut Estimator, rates: &[(u32, u32)], is_bandwidth_throttled: bool) {
        for (operations, mib) in rates {
            estimator.observe(&Window {
                rates: PerResource {
                    operations: f64::from(*operations),
                    bytes: f64::from(mib << 20),
                },
                is_throttled: PerResource {
                    operations: false,
                    bytes: is_bandwidth_throttled,
                },
                is_saturated: true,
                mean_latency: Duration::from_millis(20),
            });
        }
    }

    #[test]
    fn uneven_windows_give_a_limit_unless_they_drift() {
        let uneven = [100, 156, 137, 117, 121, 147, 114, 122];
        let drifting = [156, 147, 137, 128, 120, 112, 105, 98];
        for (mibs, limit_mib) in [(uneven, Some(126)), (drifting, None)] {
            let mut estimator = Estimator::default();
            observe(&mut estimator, &mibs.map(|mib| (1_000, mib)), false);
            let limit = estimator.limit(IoResource::Bytes);
            assert_eq!(limit.map(|bytes| bytes >> 20), limit_mib);
        }
    }

    #[test]
    fn queue_despite_paced_bandwidth_gives_the_iops_limit() {
        let mut estimator = Estimator::default();
        estimator.configured.bytes = Some(125 << 20);
        // The first window includes the volume's burst credit.
        observe(
            &mut estimator,
            &[
                (4_048, 85),
                (2_950, 120),
                (2_900, 121),
                (2_910, 125),
                (2_905, 125),
            ],
            true,
        );
        let limits = IoResource::ALL.map(|resource| estimator.limit(resource));
        assert_eq!(limits.map(|it| it.unwrap() / 100), [29, (125 << 20) / 100]);
    }
}
