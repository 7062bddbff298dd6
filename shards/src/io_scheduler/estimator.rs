//! Estimates a device's limits from the operations that it completes. This module has no clock and
//! does no I/O: [`Estimator::observe`] takes the measurements of one [`Window`], and
//! [`Estimator::rate`] returns the rate that the scheduler should allow.
//!
//! A device at its limit has a standing queue, so nearly every operation is slow, and the device
//! completes operations at a constant rate. That rate is the estimate.
//!
//! - A *window* is one period of measurement.
//! - A window is *saturated* if the device had a standing queue.
//! - A window is *throttled* if operations waited for the scheduler's limit.
//! - A *run* is a sequence of consecutive saturated windows.
//! - A *resource* is one of the two things that a device limits: operations and bytes per second.
//! - A saturated window does not say which resource is the bottleneck, so the estimator assumes
//!   the one that is closest to its known or typical limit.
//! - That assumption is *refuted* if limiting the resource does not empty the queue.
//!
//! Like a TCP sender, the estimator keeps testing its estimate:
//!
//! ```text
//!              saturated at a steady rate            the queue is gone
//!   no limit ------------------------------> drain ---------------------> hold, then probe
//!      ^                                     |   ^                            |    |
//!      +--------- the queue stays -----------+   +------ saturated again -----+    |
//!      +----------------------- the limit has doubled -----------------------------+
//! ```
//!
//! - *Drain*: the device is used at a lower rate until its queue is gone. If the queue stays, the
//!   device is merely slow, and the estimate is dropped.
//! - *Hold, then probe*: while operations wait for the limit, the limit is raised until the queue
//!   returns. The first probe follows the drain at once, because a slow episode that ends looks
//!   like a queue that has drained. Each confirmation of the limit makes probes rarer, because they
//!   cost tail latency.
//! - A device that completes all that the limits allow is not at a limit of its own, however slow
//!   it is.
//!
//! # Example
//!
//! A volume allows 3,000 IOPS, and the broker wants more. Two saturated windows complete about
//! 3,000 operations per second each, so that becomes the limit. The scheduler allows 2,100 (70%)
//! until the queue is gone, and then 2,880 (96%). A probe raises the limit by 2%, then by 2.8%, and
//! so on. The volume saturates at 3,000 again, which confirms the limit. After another drain, the
//! next probe comes after 10 throttled windows, then after 80, and from then on after 300.

use std::time::Duration;

use super::cost::{IoLimits, IoResource, PerResource};

/// The fraction of a limit that is used. The rest lets the device regain its burst credit.
const UTILIZATION: f64 = 0.96;

/// The relative difference up to which a window confirms a known limit.
const TOLERANCE: f64 = 0.04;

/// The weight of a known limit, relative to a window that confirms it, when the two are averaged.
const KNOWN_LIMIT_WEIGHT: f64 = 3.0;

/// A resource that was used at this fraction of its allowed rate was throttled by the scheduler,
/// and not by the device.
const PACED_FROM: f64 = 0.98;

/// How much the rates in a run may differ and still give a new limit, relative to their mean. The
/// allowance grows by this much with each window after the first. A shard that is short of CPU time
/// also sees slow operations, but not at so constant a rate.
const SPREAD_PER_WINDOW: f64 = 0.015;

/// The maximum number of consecutive saturated windows that are compared.
const RUN_WINDOWS_MAX: usize = 10;

/// The minimum number of windows that give a first limit, or raise a known limit.
const STEADY_WINDOWS_MIN: usize = 2;

/// The minimum number of windows that lower a known limit.
const LOWERING_WINDOWS_MIN: usize = 5;

/// The minimum number of windows that give a limit although their rates are uneven.
const UNEVEN_WINDOWS_MIN: usize = 8;

/// The [utilization](Estimator::utilization) from which a resource may be the bottleneck.
const SUSPECT_FROM: f64 = 0.8;

/// After a resource has been refuted, the other is the bottleneck if its utilization exceeds this
/// fraction of the refuted resource's utilization.
const AFTER_REFUTATION_FRACTION: f64 = 0.5;

/// A limit is *doubtful*, and is probed at once, if the other resource may have been the
/// bottleneck. That requires two things. At saturation, the other resource's rate was above this
/// fraction of its [`TYPICAL`] limit. Since then, it has fallen below
/// [`DOUBT_REMAINING_FRACTION_MAX`] of its rate at saturation.
const DOUBT_TYPICAL_FRACTION_MIN: f64 = 0.5;
const DOUBT_REMAINING_FRACTION_MAX: f64 = 0.25;

/// A small cloud volume's limits. Until more is known, their ratio decides which resource is the
/// bottleneck.
const TYPICAL: PerResource<f64> = PerResource {
    operations: 3_000.0,
    bytes: (125 << 20) as f64,
};

/// The range of the number of windows between two probes, and between two attempts to limit a slow
/// device.
const BACKOFF_WINDOWS_MIN: u32 = 10;
const BACKOFF_WINDOWS_MAX: u32 = 300;

/// The factor by which each backoff is longer than the previous backoff.
const BACKOFF_FACTOR: u32 = 8;

/// The first relative increase of a probe, and the factor by which each further increase is larger.
const PROBE_STEP: f64 = 0.02;
const PROBE_ACCELERATION: f64 = 1.4;

/// An estimate is dropped once a probe has raised the limit to this multiple of the measured rate.
const PROBE_FACTOR_MAX: f64 = 2.0;

/// The fraction of a new limit that is used until the device's queue is gone.
const DRAIN_UTILIZATION: f64 = 0.7;

/// Draining has failed after this many windows in which the latency fell by less than
/// [`DRAIN_PROGRESS_MIN`].
const DRAIN_ATTEMPTS: u32 = 4;
const DRAIN_PROGRESS_MIN: Duration = Duration::from_millis(10);

/// The measurements of a device over about 100 ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// The operations and bytes completed per second.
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
    /// The limit in force, which exceeds the measured rate during a probe.
    limit: f64,
    /// The relative increase of `limit` in the next window of a probe.
    probe_step: f64,
    /// The number of throttled windows that precede a probe.
    hold_windows: u32,
    /// How many of the `hold_windows` are left.
    hold_windows_left: u32,
}

/// The phase after a limit has been measured, in which the resource is used less until the device's
/// queue is gone.
#[derive(Clone, Copy, Debug)]
struct Drain {
    resource: IoResource,
    /// The mean latency of the previous window.
    mean_latency: Duration,
    /// The number of further windows without progress after which draining has failed.
    attempts_left: u32,
}

/// The state of the estimation for one device.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    /// The limits that the operator has set.
    pub(super) configured: IoLimits,
    estimates: PerResource<Option<Estimate>>,
    /// The highest rates that two windows in a row have reached. A single window can include the
    /// device's burst credit.
    peaks: PerResource<f64>,
    /// The rates of the previous window.
    last_rates: PerResource<f64>,
    /// The rates of the latest consecutive saturated windows, newest first.
    run: Vec<PerResource<f64>>,
    drain: Option<Drain>,
    /// The resource whose limit did not drain the queue last time.
    refuted: Option<IoResource>,
    /// The number of windows that were last ignored because a limit did not drain the queue.
    backoff_windows: u32,
    /// How many of the `backoff_windows` are left.
    ignored_windows_left: u32,
}

impl Estimator {
    /// Returns the device's limit per second, as measured or configured.
    pub(super) fn limit(&self, resource: IoResource) -> Option<u64> {
        self.capped_by_configured(resource, |estimate| estimate.saturated_at[resource])
    }

    /// Returns the highest rate per second that two windows in a row have reached.
    pub(super) fn peak(&self, resource: IoResource) -> u64 {
        self.peaks[resource] as u64
    }

    /// Returns the rate per second at which to use the resource.
    pub(super) fn rate(&self, resource: IoResource) -> Option<u64> {
        let limit = self.capped_by_configured(resource, |estimate| estimate.limit)?;
        let is_draining = self.drain.is_some_and(|drain| drain.resource == resource);
        let utilization = if is_draining {
            DRAIN_UTILIZATION
        } else {
            UTILIZATION
        };
        Some((limit as f64 * utilization) as u64)
    }

    /// Returns the lower of the configured limit and the `value` of the estimate, as far as they
    /// exist.
    fn capped_by_configured(
        &self,
        resource: IoResource,
        value: impl Fn(Estimate) -> f64,
    ) -> Option<u64> {
        let estimated = self.estimates[resource].map(|estimate| value(estimate) as u64);
        match (estimated, self.configured[resource]) {
            (Some(estimated), Some(configured)) => Some(estimated.min(configured)),
            (estimated, configured) => estimated.or(configured),
        }
    }

    /// Updates the estimates with the measurements of one window.
    pub(super) fn observe(&mut self, window: &Window) {
        // Track the highest rates that the device has sustained for two windows.
        let last_rates = std::mem::replace(&mut self.last_rates, window.rates);
        for resource in IoResource::ALL {
            let sustained = window.rates[resource].min(last_rates[resource]);
            self.peaks[resource] = self.peaks[resource].max(sustained);
        }
        self.ignored_windows_left = self.ignored_windows_left.saturating_sub(1);

        // The run of saturated windows ends here, unless `measure` continues it.
        let run = std::mem::take(&mut self.run);

        // During a drain, only check whether the queue is gone.
        if let Some(drain) = self.drain.take() {
            if window.is_saturated {
                self.continue_drain(drain, window);
            } else {
                // The queue is gone, so the limit was right.
                self.refuted = None;
                self.backoff_windows = 0;
            }
            return;
        }

        // Measure the bottleneck. If there is none, try to raise the limits.
        let is_evidence = window.is_saturated && self.ignored_windows_left == 0;
        if is_evidence && let Some(resource) = self.suspect(window) {
            self.measure(resource, window, run);
        } else {
            for resource in IoResource::ALL {
                self.probe(resource, window);
            }
        }
    }

    /// Returns the resource whose exhaustion explains a saturated window, if there is one.
    fn suspect(&self, window: &Window) -> Option<IoResource> {
        let scarcest = self.scarcest(window.rates);
        if !self.is_paced(scarcest, window) {
            return Some(scarcest);
        }

        // The scheduler itself throttled the most utilized resource, so that resource cannot
        // explain the queue. Try the other resource.
        let other = scarcest.other();
        let is_nearly_used_up = self.utilization(window.rates)[other] >= SUSPECT_FROM;
        if is_nearly_used_up && !self.is_paced(other, window) {
            return Some(other);
        }
        None
    }

    /// Returns whether the scheduler, and not the device, determined the resource's rate in this
    /// window. Such a rate is constant, but says nothing about the device's limit.
    fn is_paced(&self, resource: IoResource, window: &Window) -> bool {
        let Some(allowed) = self.rate(resource) else {
            return false;
        };
        window.is_throttled[resource] && window.rates[resource] >= PACED_FROM * allowed as f64
    }

    /// Sets a limit and starts a drain if a saturated window agrees with the known limit, or with
    /// the `run` of saturated windows before it. Otherwise the window only extends the run.
    fn measure(&mut self, resource: IoResource, window: &Window, mut run: Vec<PerResource<f64>>) {
        run.truncate(RUN_WINDOWS_MAX - 1);
        run.insert(0, window.rates);

        // One window confirms a known limit, and the next probe then comes later. A different limit
        // needs a steady run, and is probed at once.
        let rate = window.rates[resource];
        let mut hold_windows = 0;
        let measured = match self.estimates[resource] {
            Some(known) => {
                let known_limit = known.saturated_at[resource];
                if (rate - known_limit).abs() <= TOLERANCE * known_limit {
                    hold_windows = back_off(known.hold_windows);
                    Some((KNOWN_LIMIT_WEIGHT * known_limit + rate) / (KNOWN_LIMIT_WEIGHT + 1.0))
                } else if rate < known_limit {
                    steady_rate(&run, resource, LOWERING_WINDOWS_MIN)
                } else {
                    steady_rate(&run, resource, STEADY_WINDOWS_MIN)
                }
            }
            None => steady_rate(&run, resource, STEADY_WINDOWS_MIN),
        };

        // Without a plausible limit, keep the run and wait for the next window.
        let Some(limit) = measured.filter(|limit| *limit >= resource.limit_min() as f64) else {
            self.run = run;
            return;
        };

        // Adopt the limit, and start to drain the queue.
        let mut saturated_at = window.rates;
        saturated_at[resource] = limit;
        self.estimates[resource] = Some(Estimate {
            saturated_at,
            limit,
            probe_step: PROBE_STEP,
            hold_windows,
            hold_windows_left: hold_windows,
        });
        self.drain = Some(Drain {
            resource,
            mean_latency: window.mean_latency,
            attempts_left: DRAIN_ATTEMPTS,
        });
    }

    /// Returns the rates as fractions of the most that the device is known to allow.
    fn utilization(&self, rates: PerResource<f64>) -> PerResource<f64> {
        PerResource::from_fn(|resource| match self.estimates[resource] {
            Some(estimate) => rates[resource] / estimate.saturated_at[resource],
            None => rates[resource] / self.peaks[resource].max(TYPICAL[resource]),
        })
    }

    /// Returns the resource that is most likely the bottleneck at these rates.
    fn scarcest(&self, rates: PerResource<f64>) -> IoResource {
        let used = self.utilization(rates);

        // If limiting one resource did not help, prefer the other unless it is used much less.
        if let Some(refuted) = self.refuted
            && used[refuted.other()] > used[refuted] * AFTER_REFUTATION_FRACTION
        {
            return refuted.other();
        }

        if used.operations >= used.bytes {
            IoResource::Operations
        } else {
            IoResource::Bytes
        }
    }

    /// Handles a window that is still saturated during a drain. The caller has taken `drain` out of
    /// `self`, so the drain ends unless this function puts it back.
    fn continue_drain(&mut self, mut drain: Drain, window: &Window) {
        let used = self.utilization(window.rates);
        if self.refuted.is_none()
            && used[drain.resource.other()] >= SUSPECT_FROM
            && used[drain.resource] < SUSPECT_FROM
        {
            // Both resources are exhausted, so keep this limit and measure the other.
            self.refuted = Some(drain.resource);
            return;
        }

        // Keep draining. A window in which the latency has hardly fallen uses up an attempt.
        if window.mean_latency + DRAIN_PROGRESS_MIN > drain.mean_latency {
            drain.attempts_left -= 1;
        }
        if drain.attempts_left > 0 {
            drain.mean_latency = window.mean_latency;
            self.drain = Some(drain);
            return;
        }

        // The queue stays, so the device is merely slow. Drop the estimate, and ignore saturation
        // for a while.
        self.estimates[drain.resource] = None;
        self.refuted = Some(drain.resource);
        self.backoff_windows = back_off(self.backoff_windows);
        self.ignored_windows_left = self.backoff_windows;
    }

    /// Raises a limit that has throttled operations for long enough, and drops it once it is far
    /// exceeded.
    fn probe(&mut self, resource: IoResource, window: &Window) {
        if !window.is_throttled[resource] {
            return;
        }
        let Some(estimate) = &mut self.estimates[resource] else {
            return;
        };

        // Hold the limit for a while, unless it is doubtful: the other resource may have been the
        // bottleneck, and is now used much less.
        let other = resource.other();
        let other_at_saturation = estimate.saturated_at[other];
        let is_doubtful = other_at_saturation > TYPICAL[other] * DOUBT_TYPICAL_FRACTION_MIN
            && window.rates[other] < other_at_saturation * DOUBT_REMAINING_FRACTION_MAX;
        if estimate.hold_windows_left > 0 && !is_doubtful {
            estimate.hold_windows_left -= 1;
            return;
        }

        // Raise the limit, by more in each window.
        estimate.hold_windows_left = 0;
        estimate.limit *= 1.0 + estimate.probe_step;
        estimate.probe_step *= PROBE_ACCELERATION;
        if estimate.limit > PROBE_FACTOR_MAX * estimate.saturated_at[resource] {
            self.estimates[resource] = None;
        }
    }
}

/// Returns the mean rate of the longest steady sequence of the newest windows in `run`, or `None`
/// if there is no such sequence of at least `windows_min` windows.
fn steady_rate(run: &[PerResource<f64>], resource: IoResource, windows_min: usize) -> Option<f64> {
    for count in (windows_min..=run.len()).rev() {
        let windows = &run[..count];
        if is_steady(windows, resource) {
            return Some(mean_rate(windows, resource));
        }
    }
    None
}

/// Returns whether the windows agree on the resource's rate.
fn is_steady(windows: &[PerResource<f64>], resource: IoResource) -> bool {
    let mean = mean_rate(windows, resource);
    let rates = windows.iter().map(|rates| rates[resource]);
    let highest = rates.clone().fold(0.0, f64::max);
    let lowest = rates.fold(f64::MAX, f64::min);
    if highest - lowest <= mean * SPREAD_PER_WINDOW * (windows.len() - 1) as f64 {
        return true;
    }

    // Large operations make single windows uneven, so the two halves of a long run may agree
    // instead.
    if windows.len() < UNEVEN_WINDOWS_MIN {
        return false;
    }
    let (newer, older) = windows.split_at(windows.len() / 2);
    (mean_rate(newer, resource) - mean_rate(older, resource)).abs() <= mean * TOLERANCE
}

fn mean_rate(windows: &[PerResource<f64>], resource: IoResource) -> f64 {
    windows.iter().map(|rates| rates[resource]).sum::<f64>() / windows.len() as f64
}

/// Returns the length of the backoff that follows a backoff of `windows` windows.
fn back_off(windows: u32) -> u32 {
    (BACKOFF_FACTOR * windows).clamp(BACKOFF_WINDOWS_MIN, BACKOFF_WINDOWS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds the estimator saturated windows with these operations and MiB per second, as measured
    /// on a gp3 volume.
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
