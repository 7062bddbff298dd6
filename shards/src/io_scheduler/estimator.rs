//! Estimates a device's limits from the operations that it completes. This module has no clock and
//! does no I/O: [`Estimator::observe`] takes the measurements of one [`Window`], and
//! [`Estimator::rate`] returns the rate that the scheduler should allow.
//!
//! A device at its limit has a standing queue, so nearly every operation is slow, and the device
//! completes operations at a constant rate. That rate is the estimate.
//!
//! - A *window* is one period of measurement.
//! - A window is *saturated* if the device had a standing queue.
//! - A window is *stalled* if the device held operations for much of it and completed none. That is
//!   the sign of a limit that is enforced in bursts, and counts as saturation.
//! - A window is *throttled* if operations waited for the scheduler's limit.
//! - The *samples* are the rates of the latest consecutive saturated windows.
//! - A *resource* is one of the two things that a device limits: operations and bytes per second.
//! - A saturated window does not say which resource is the bottleneck, so the estimator assumes
//!   the one that is closest to its known or typical limit.
//! - That resource is *ruled out* if limiting it does not empty the queue.
//!
//! Like a TCP sender, the estimator keeps testing its estimate:
//!
//! ```text
//!              saturated at a steady rate            the queue is gone
//!   no limit ------------------------------> drain ---------------------> hold, then probe
//!      ^                                     |   ^                            |    |
//!      +--------- the queue remains ---------+   +------ saturated again -----+    |
//!      +----------------------- the limit has doubled -----------------------------+
//! ```
//!
//! - *Drain*: the device is used at a lower rate until its queue is gone. If the queue remains, the
//!   device is slow rather than limited, and the estimate is dropped.
//! - *Hold, then probe*: while operations wait for the limit, the limit is raised until the queue
//!   returns. The first probe follows the drain at once, because a slow episode that ends looks
//!   like a queue that has drained. Each confirmation of the limit makes probes rarer, because they
//!   cost tail latency.
//! - A device that completes all that the limits allow is not at a limit of its own, however slow
//!   it is.
//!
//! WAL writes are slow for as long as the device has a queue. On a network volume,
//! [`Estimator::observe_standing_queue`] therefore finds the bandwidth limit, and ends a probe,
//! after 20 ms of queueing instead of several windows.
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

/// The minimum length of a measurement window.
pub(super) const WINDOW: Duration = Duration::from_millis(100);

/// The fraction of a limit that is used. The rest lets the device regain its burst credit.
const UTILIZATION: f64 = 0.96;

/// The relative difference up to which a window confirms a known limit.
const TOLERANCE: f64 = 0.04;

/// The weight of a known limit, relative to a window that confirms it, when the two are averaged.
const KNOWN_LIMIT_WEIGHT: f64 = 3.0;

/// A resource that was used at this fraction of its allowed rate was throttled by the scheduler,
/// and not by the device.
const RATE_LIMITED_FRACTION_MIN: f64 = 0.98;

/// How much the samples may differ and still give a new limit, relative to their mean. The
/// allowance grows by this much with each window after the first. A shard that is short of CPU time
/// also sees slow operations, but not at so constant a rate.
const SPREAD_PER_WINDOW: f64 = 0.015;

/// The maximum number of consecutive saturated windows that are compared.
const SAMPLES_MAX: usize = 10;

/// The minimum number of windows that give a network volume its first limit, or raise a known
/// limit.
const STEADY_WINDOWS_MIN: usize = 2;

/// The minimum number of windows that give an unlikely limit: one that is lower than the known
/// limit, or the first of a local device. There, two slow windows at the same rate more likely mean
/// that the shard was short of CPU time.
const UNLIKELY_LIMIT_WINDOWS_MIN: usize = 5;

/// The minimum number of windows that give a limit although their rates are uneven.
const UNEVEN_WINDOWS_MIN: usize = 8;

/// The [utilization](Estimator::utilization) from which a resource may be the bottleneck.
const BOTTLENECK_UTILIZATION_MIN: f64 = 0.8;

/// After a resource has been ruled out, the other is the bottleneck if its utilization exceeds this
/// fraction of the first resource's utilization.
const ALTERNATIVE_UTILIZATION_MIN: f64 = 0.5;

/// A limit is *ambiguous*, and is probed at once, if the other resource may have been the
/// bottleneck. That requires two things. At saturation, the other resource's rate was above this
/// fraction of its [`TYPICAL`] limit. Since then, it has fallen below
/// [`AMBIGUOUS_REMAINING_FRACTION_MAX`] of its rate at saturation.
const AMBIGUOUS_TYPICAL_FRACTION_MIN: f64 = 0.5;
const AMBIGUOUS_REMAINING_FRACTION_MAX: f64 = 0.25;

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

/// A confirmed limit is probed only while at least this fraction of the allowed rate is used. A
/// lower load cannot test the raised limit, whose only effect would be to let bursts queue in the
/// device.
const PROBE_UTILIZATION_MIN: f64 = 0.97;

/// The latest window contributes 1/`RATE_SMOOTHING` to the moving average of the rates.
const RATE_SMOOTHING: f64 = 3.0;

/// The relative error of the rate that is measured during a short standing queue.
const STANDING_QUEUE_TOLERANCE: f64 = 0.1;

/// A standing queue shows the device's limit only if its rate is at least this fraction of the peak
/// rate, which can include burst credit. A lower rate more likely means a slow episode.
const STANDING_QUEUE_PEAK_FRACTION_MIN: f64 = 0.85;

/// A standing queue gives a first limit only above this fraction of the [`TYPICAL`] bandwidth.
const STANDING_QUEUE_TYPICAL_FRACTION_MIN: f64 = 0.5;

/// The fraction of a new limit that is used until the device's queue is gone.
const DRAIN_UTILIZATION: f64 = 0.7;

/// Draining has failed after this many windows in which the latency fell by less than
/// [`DRAIN_PROGRESS_MIN`].
const DRAIN_ATTEMPTS: u32 = 4;
const DRAIN_PROGRESS_MIN: Duration = Duration::from_millis(10);

/// The most windows that a drain or a probe waits for a long queue.
const QUEUED_WINDOWS_MAX: u32 = 20;

/// A window counts as stalled from this [fraction](Window::stalled_fraction).
const STALLED_FRACTION_MIN: f64 = 0.4;

/// The same while the scheduler throttles, and so exceeds the real limit only a little. A limit that
/// is exceeded by a sixth stalls the device for about a sixth of the time.
const STALLED_FRACTION_NEAR_LIMIT_MIN: f64 = 0.15;

/// A probe that ends with a stall shows that this fraction of the raised limit is safe.
const STALLED_PROBE_SAFE_FRACTION: f64 = 0.6;

/// One resource is steadier than the other if it varies by less than this fraction of the other's
/// variation.
const STEADIER_FRACTION_MAX: f64 = 0.8;

/// The measurements of a device over about 100 ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// The operations and bytes completed per second.
    pub(super) rates: PerResource<f64>,
    /// Whether operations waited for the resource's limit.
    pub(super) is_throttled: PerResource<bool>,
    /// How far into the future the resource's budget was reserved at the end of the window.
    pub(super) backlog: PerResource<Duration>,
    /// Whether the device had a standing queue.
    pub(super) is_saturated: bool,
    /// The longest time in which the device held operations and completed none, as a fraction of
    /// the window.
    pub(super) stalled_fraction: f64,
    pub(super) mean_latency: Duration,
    /// Whether the device is too fast to be a network volume.
    pub(super) is_local_device: bool,
}

impl Window {
    fn is_stalled(&self) -> bool {
        if self.is_throttled.operations || self.is_throttled.bytes {
            self.stalled_fraction >= STALLED_FRACTION_NEAR_LIMIT_MIN
        } else {
            self.stalled_fraction >= STALLED_FRACTION_MIN
        }
    }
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
    /// Whether the previous window has raised `limit`.
    is_probing: bool,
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
    /// The [backlog](Window::backlog) of the latest window.
    backlog: PerResource<Duration>,
    /// The moving average of the windows' rates.
    mean_rates: PerResource<f64>,
    /// The rates of the latest consecutive saturated windows, newest first.
    samples: Vec<PerResource<f64>>,
    drain: Option<Drain>,
    /// The resource whose limit did not drain the queue last time.
    ruled_out: Option<IoResource>,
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
        // Track the mean rates, and the highest that the device has sustained for two windows.
        let last_rates = std::mem::replace(&mut self.last_rates, window.rates);
        for resource in IoResource::ALL {
            let sustained = window.rates[resource].min(last_rates[resource]);
            self.peaks[resource] = self.peaks[resource].max(sustained);
            self.mean_rates[resource] +=
                (window.rates[resource] - self.mean_rates[resource]) / RATE_SMOOTHING;
        }
        self.backlog = window.backlog;
        self.ignored_windows_left = self.ignored_windows_left.saturating_sub(1);

        // Discard the samples, unless `measure` puts them back with this window.
        let samples = std::mem::take(&mut self.samples);

        // During a drain, only check whether the queue is gone.
        let is_stalled = window.is_stalled();
        if let Some(drain) = self.drain.take() {
            if window.is_saturated || is_stalled {
                self.continue_drain(drain, window);
            } else {
                // The queue is gone, so the limit was right.
                self.ruled_out = None;
                self.backoff_windows = 0;
            }
            return;
        }

        if !window.is_saturated && self.end_stalled_probes(window) {
            return;
        }

        // Measure the bottleneck. If there is none, try to raise the limits.
        let may_measure = self.ignored_windows_left == 0;
        if may_measure && is_stalled {
            self.measure_bursts(window, samples);
        } else if may_measure
            && window.is_saturated
            && let Some(resource) = self.bottleneck(window)
        {
            self.measure(resource, window, samples);
        } else {
            for resource in IoResource::ALL {
                self.probe(resource, window);
            }
        }
    }

    /// Ends the probes that have made the device stall, and returns whether there were any.
    fn end_stalled_probes(&mut self, window: &Window) -> bool {
        if window.stalled_fraction < STALLED_FRACTION_NEAR_LIMIT_MIN {
            return false;
        }

        for resource in IoResource::ALL {
            if let Some(mut known) = self.estimates[resource]
                && known.limit > known.saturated_at[resource]
            {
                // Keep a part of a large increase, so that stalls with another cause cannot hold a
                // wrong limit down for good.
                let safe = STALLED_PROBE_SAFE_FRACTION * known.limit;
                known.saturated_at[resource] = known.saturated_at[resource].max(safe);

                let hold_windows = back_off(known.hold_windows);
                let latency = window.mean_latency;
                self.start_drain(resource, known.saturated_at, hold_windows, latency);
                return true;
            }
        }
        false
    }

    /// Adds a stalled window to the `samples`, and sets a limit once they are complete.
    ///
    /// Bursts make single windows too uneven to agree, so the limit is their mean. It belongs to
    /// the resource whose rate is steadier, because the sizes of the operations vary.
    fn measure_bursts(&mut self, window: &Window, mut samples: Vec<PerResource<f64>>) {
        samples.truncate(SAMPLES_MAX - 1);
        samples.insert(0, window.rates);
        if samples.len() < SAMPLES_MAX {
            self.samples = samples;
            return;
        }

        let means = PerResource::from_fn(|resource| mean_rate(&samples, resource));
        let is_plausible = |resource: IoResource| means[resource] >= resource.limit_min() as f64;
        let mut resource = self.most_utilized(means);
        let other = resource.other();
        let is_other_steadier =
            variation(&samples, other) < STEADIER_FRACTION_MAX * variation(&samples, resource);
        if is_plausible(other) && (is_other_steadier || !is_plausible(resource)) {
            resource = other;
        }

        if is_plausible(resource) {
            let hold_windows = self.estimates[resource].map_or(0, |known| known.hold_windows);
            self.start_drain(resource, means, hold_windows, window.mean_latency);
        }
    }

    /// Handles a standing queue that the device has served at `rates` for a fraction of a window.
    /// `latency` is that of the latest operation. Returns whether a drain has started.
    ///
    /// So short a measurement could also come from a slow episode. It is therefore ignored unless
    /// the device was about as fast as it has ever been, and it lowers a known limit only slightly.
    /// An estimate that the device has never sustained does not count as known, because the short
    /// measurement that it came from may have included burst credit.
    pub(super) fn observe_standing_queue(
        &mut self,
        mut rates: PerResource<f64>,
        latency: Duration,
    ) -> bool {
        let resource = self.most_utilized(rates);
        let rate = rates[resource];
        let is_near_peak = rate >= STANDING_QUEUE_PEAK_FRACTION_MIN * self.peaks[resource];
        if self.drain.is_some() || self.ignored_windows_left > 0 || !is_near_peak {
            return false;
        }

        // The device must have been slower than the scheduler allowed.
        if let Some(allowed) = self.rate(resource)
            && rate * (1.0 + TOLERANCE) >= allowed as f64
        {
            return false;
        }

        // A queue forms when the load rises. If the rate is the usual one, the device has slowed
        // down instead, unless a limit is being probed, has been confirmed or was set too high.
        let sustained_max = (1.0 + STANDING_QUEUE_TOLERANCE) * self.peaks[resource].max(rate);
        let is_too_high = |estimate: Estimate| estimate.saturated_at[resource] > sustained_max;
        let is_expected = |estimate: Estimate| {
            estimate.is_probing || estimate.hold_windows > 0 || is_too_high(estimate)
        };
        let has_load_risen = rate > (1.0 + TOLERANCE) * self.mean_rates[resource];
        if !has_load_risen && !self.estimates[resource].is_some_and(is_expected) {
            return false;
        }

        // A first limit on IOPS needs whole windows, because it is stored for the next startup.
        let known = self.estimates[resource].filter(|estimate| !is_too_high(*estimate));
        let Some(known) = known else {
            let is_plausible = resource == IoResource::Bytes
                && rate >= STANDING_QUEUE_TYPICAL_FRACTION_MIN * TYPICAL.bytes;
            if is_plausible {
                self.start_drain(resource, rates, 0, latency);
            }
            return is_plausible;
        };

        let known_limit = known.saturated_at[resource];
        if rate < (1.0 - STANDING_QUEUE_TOLERANCE) * known_limit {
            return false;
        }

        // Only a probe confirms the limit. Any other result is probed at once.
        let mut hold_windows = 0;
        if rate <= (1.0 + STANDING_QUEUE_TOLERANCE) * known_limit {
            rates[resource] = known_limit.midpoint(rate);
            if known.is_probing {
                hold_windows = back_off(known.hold_windows);
            }
        }
        self.start_drain(resource, rates, hold_windows, latency);
        true
    }

    /// Returns the resource whose exhaustion explains a saturated window, if there is one.
    fn bottleneck(&self, window: &Window) -> Option<IoResource> {
        let most_utilized = self.most_utilized(window.rates);
        if !self.is_rate_limited(most_utilized, window) {
            return Some(most_utilized);
        }

        // The scheduler itself throttled the most utilized resource, so that resource cannot
        // explain the queue. Try the other resource.
        let other = most_utilized.other();
        let is_near_limit = self.utilization(window.rates)[other] >= BOTTLENECK_UTILIZATION_MIN;
        if is_near_limit && !self.is_rate_limited(other, window) {
            return Some(other);
        }
        None
    }

    /// Returns whether the scheduler, and not the device, determined the resource's rate in this
    /// window. Such a rate is constant, but says nothing about the device's limit.
    fn is_rate_limited(&self, resource: IoResource, window: &Window) -> bool {
        let Some(allowed) = self.rate(resource) else {
            return false;
        };
        window.is_throttled[resource]
            && window.rates[resource] >= RATE_LIMITED_FRACTION_MIN * allowed as f64
    }

    /// Sets a limit and starts a drain if a saturated window agrees with the known limit, or with
    /// the `samples` before it. Otherwise the window only becomes another sample.
    fn measure(
        &mut self,
        resource: IoResource,
        window: &Window,
        mut samples: Vec<PerResource<f64>>,
    ) {
        samples.truncate(SAMPLES_MAX - 1);
        samples.insert(0, window.rates);

        // One window confirms a known limit, and the next probe then comes later. A different limit
        // needs steady samples, and is probed at once.
        let rate = window.rates[resource];
        let mut hold_windows = 0;
        let measured = match self.estimates[resource] {
            Some(known) => {
                let known_limit = known.saturated_at[resource];
                if (rate - known_limit).abs() <= TOLERANCE * known_limit {
                    hold_windows = back_off(known.hold_windows);
                    Some((KNOWN_LIMIT_WEIGHT * known_limit + rate) / (KNOWN_LIMIT_WEIGHT + 1.0))
                } else if rate < known_limit {
                    steady_rate(&samples, resource, UNLIKELY_LIMIT_WINDOWS_MIN)
                } else {
                    steady_rate(&samples, resource, STEADY_WINDOWS_MIN)
                }
            }
            None if window.is_local_device => {
                steady_rate(&samples, resource, UNLIKELY_LIMIT_WINDOWS_MIN)
            }
            None => steady_rate(&samples, resource, STEADY_WINDOWS_MIN),
        };

        // Without a plausible limit, keep the samples and wait for the next window.
        let Some(limit) = measured.filter(|limit| *limit >= resource.limit_min() as f64) else {
            self.samples = samples;
            return;
        };

        let mut saturated_at = window.rates;
        saturated_at[resource] = limit;
        self.start_drain(resource, saturated_at, hold_windows, window.mean_latency);
    }

    /// Adopts the resource's rate in `saturated_at` as its limit, and starts to drain the queue.
    fn start_drain(
        &mut self,
        resource: IoResource,
        saturated_at: PerResource<f64>,
        hold_windows: u32,
        mean_latency: Duration,
    ) {
        self.estimates[resource] = Some(Estimate {
            saturated_at,
            limit: saturated_at[resource],
            probe_step: PROBE_STEP,
            hold_windows,
            hold_windows_left: hold_windows,
            is_probing: false,
        });

        // The latency cannot fall before the operations that are already queued or scheduled have
        // completed.
        let queue = mean_latency + self.backlog[resource];
        self.drain = Some(Drain {
            resource,
            mean_latency,
            attempts_left: DRAIN_ATTEMPTS + whole_windows(queue),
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
    fn most_utilized(&self, rates: PerResource<f64>) -> IoResource {
        let used = self.utilization(rates);

        // If limiting one resource did not help, prefer the other unless it is used much less.
        if let Some(ruled_out) = self.ruled_out
            && used[ruled_out.other()] > used[ruled_out] * ALTERNATIVE_UTILIZATION_MIN
        {
            return ruled_out.other();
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
        if self.ruled_out.is_none()
            && used[drain.resource.other()] >= BOTTLENECK_UTILIZATION_MIN
            && used[drain.resource] < BOTTLENECK_UTILIZATION_MIN
        {
            // Both resources are exhausted, so keep this limit and measure the other.
            self.ruled_out = Some(drain.resource);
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

        // The queue remains, so the device is slow rather than limited. Drop the estimate, and
        // ignore saturation for a while.
        self.estimates[drain.resource] = None;
        self.ruled_out = Some(drain.resource);
        self.backoff_windows = back_off(self.backoff_windows);
        self.ignored_windows_left = self.backoff_windows;
    }

    /// Raises a limit that has throttled operations for long enough, and drops it once it is far
    /// exceeded.
    fn probe(&mut self, resource: IoResource, window: &Window) {
        let Some(estimate) = &mut self.estimates[resource] else {
            return;
        };
        estimate.is_probing = false;
        if !window.is_throttled[resource] {
            return;
        }

        // Hold the limit for a while, unless it is ambiguous: the other resource may have been the
        // bottleneck, and is now used much less.
        let other = resource.other();
        let other_at_saturation = estimate.saturated_at[other];
        let is_ambiguous = other_at_saturation > TYPICAL[other] * AMBIGUOUS_TYPICAL_FRACTION_MIN
            && window.rates[other] < other_at_saturation * AMBIGUOUS_REMAINING_FRACTION_MAX;
        if estimate.hold_windows_left > 0 && !is_ambiguous {
            estimate.hold_windows_left -= 1;
            return;
        }

        // Leave a confirmed limit alone unless the load needs more.
        let is_confirmed = estimate.hold_windows > 0 && !is_ambiguous;
        let allowed = UTILIZATION * estimate.limit;
        if is_confirmed && window.rates[resource] < PROBE_UTILIZATION_MIN * allowed {
            return;
        }

        // Raise the limit, by more each time. Then wait for the operations that were scheduled at
        // the old rate, because only later ones can test the new rate.
        estimate.is_probing = true;
        estimate.hold_windows_left = whole_windows(window.backlog[resource]);
        estimate.limit *= 1.0 + estimate.probe_step;
        estimate.probe_step *= PROBE_ACCELERATION;
        if estimate.limit > PROBE_FACTOR_MAX * estimate.saturated_at[resource] {
            self.estimates[resource] = None;
        }
    }
}

/// Returns the mean rate of the longest steady sequence of the newest windows in `samples`, or
/// `None` if there is no such sequence of at least `windows_min` windows.
fn steady_rate(
    samples: &[PerResource<f64>],
    resource: IoResource,
    windows_min: usize,
) -> Option<f64> {
    for count in (windows_min..=samples.len()).rev() {
        let windows = &samples[..count];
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

    // Large operations make single windows uneven, so the two halves of many samples may agree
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

/// Returns the mean deviation of the resource's rates, as a fraction of their mean.
fn variation(windows: &[PerResource<f64>], resource: IoResource) -> f64 {
    let mean = mean_rate(windows, resource);
    let deviations = windows.iter().map(|rates| (rates[resource] - mean).abs());
    deviations.sum::<f64>() / windows.len() as f64 / mean
}

/// Returns the number of windows that a queue of this length outlasts, up to
/// [`QUEUED_WINDOWS_MAX`].
fn whole_windows(queue: Duration) -> u32 {
    (queue.div_duration_f64(WINDOW) as u32).min(QUEUED_WINDOWS_MAX)
}

/// Returns the length of the backoff that follows a backoff of `windows` windows.
fn back_off(windows: u32) -> u32 {
    (BACKOFF_FACTOR * windows).clamp(BACKOFF_WINDOWS_MIN, BACKOFF_WINDOWS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a saturated window of a network volume, with these operations and MiB per second.
    fn saturated(operations: u32, mib: u32) -> Window {
        Window {
            rates: PerResource {
                operations: f64::from(operations),
                bytes: f64::from(mib << 20),
            },
            is_throttled: PerResource::default(),
            backlog: PerResource::default(),
            is_saturated: true,
            stalled_fraction: 0.0,
            mean_latency: Duration::from_millis(20),
            is_local_device: false,
        }
    }

    /// Feeds the estimator saturated windows with these operations and MiB per second, as measured
    /// on a gp3 volume.
    fn observe(estimator: &mut Estimator, rates: &[(u32, u32)], is_bandwidth_throttled: bool) {
        for (operations, mib) in rates {
            let mut window = saturated(*operations, *mib);
            window.is_throttled.bytes = is_bandwidth_throttled;
            estimator.observe(&window);
        }
    }

    #[test]
    fn local_device_is_limited_only_after_half_a_second_at_a_steady_rate() {
        // The first rates were measured while three brokers shared one CPU.
        let short_of_cpu_time = [1_307, 1_190, 1_078, 1_063, 860];
        let limited = [1_078, 1_063, 1_070, 1_072, 1_067];
        for (rates, limit) in [(short_of_cpu_time, None), (limited, Some(1_070))] {
            let mut estimator = Estimator::default();
            for operations in rates {
                estimator.observe(&Window {
                    is_local_device: true,
                    ..saturated(operations, 40)
                });
            }
            assert_eq!(estimator.limit(IoResource::Operations), limit);
        }
    }

    #[test]
    fn next_standing_queue_corrects_an_estimate_that_included_burst_credit() {
        let latency = Duration::from_millis(7);
        let mut estimator = Estimator::default();
        assert!(estimator.observe_standing_queue(saturated(1_400, 158).rates, latency));
        for _ in 0..10 {
            estimator.observe(&Window {
                is_saturated: false,
                ..saturated(2_000, 122)
            });
        }

        // A slow episode changes nothing.
        assert!(!estimator.observe_standing_queue(saturated(1_400, 80).rates, latency));
        assert!(estimator.observe_standing_queue(saturated(1_900, 125).rates, latency));
        assert_eq!(estimator.limit(IoResource::Bytes), Some(125 << 20));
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
    fn queue_despite_throttled_bandwidth_gives_the_iops_limit() {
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
        assert_eq!(
            limits.map(|limit| limit.unwrap() / 100),
            [29, (125 << 20) / 100]
        );
    }
}
