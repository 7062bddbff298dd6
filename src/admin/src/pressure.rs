//! Measures for how long each resource was exhausted, as evidence for a
//! [diagnosis](crate::diagnosis) of high latency. Such a condition is a [`Shortage`].
//!
//! The measuring happens on the admin thread, and costs the *shards* (the broker's per-CPU threads)
//! nothing. [`ShortageSampler`] classifies each sampling interval from the shards' counters and the
//! kernel's scheduler statistics, and [`watch_pauses`] detects when the whole process did not run.
//! Both add to the totals in [`Pressure`].

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use procfs::{FromRead, process::Schedstat};
use tailwater_shards::{Counter, IoResource, ShardId, ShardMetrics};

use crate::broker_state::{BrokerState, ServingState};
use crate::limits::SAMPLE_INTERVAL;

/// A shard counts as overloaded if it runs or is ready to run for at least this fraction of the
/// time.
const OVERLOADED_FROM: f64 = 0.85;

/// A shard counts as preempted if it waits for its CPU for at least this fraction of the time.
const PREEMPTED_FROM: f64 = 0.1;

/// The shortest pause that is reported, and the interval between checks while a shard is in use.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(100);

/// A shard counts as in use if its utilization is at least this high.
const IN_USE_FROM: f64 = 0.01;

/// A condition that delays requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    /// The whole process did not run.
    Paused,
    /// The named device was at its limit.
    Disk(&'static str, IoResource),
    /// Responses had a throttle time.
    Quota,
    /// The shard had work for nearly all the time.
    Overloaded(ShardId),
    /// The shard was ready to run, but other threads had its CPU.
    Preempted(ShardId),
}

/// How long each shortage lasted.
pub(crate) type Shortages = BTreeMap<Shortage, Duration>;

/// The shortages of CPU time and quota since startup.
#[derive(Debug, Default)]
pub(crate) struct Pressure(Mutex<Shortages>);

impl Pressure {
    fn add(&self, shortage: Shortage, duration: Duration) {
        let mut totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *totals.entry(shortage).or_default() += duration;
    }

    /// Returns all shortages since startup.
    pub(crate) fn totals(&self, metrics: &ShardMetrics) -> Shortages {
        let mut totals = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();

        // The devices keep their own totals.
        for (name, device) in metrics.io_devices.iter() {
            for resource in IoResource::ALL {
                totals.insert(
                    Shortage::Disk(name, resource),
                    device.usage(resource).exhausted,
                );
            }
        }
        totals
    }
}

/// Returns the total time that a thread of this process was ready to run but had no CPU.
fn run_queue_time(thread: i32) -> Option<Duration> {
    let stat = Schedstat::from_file(format!("/proc/self/task/{thread}/schedstat")).ok()?;
    Some(Duration::from_nanos(stat.run_delay))
}

/// The shards' totals at the previous sample.
#[derive(Debug, Default)]
pub(crate) struct ShortageSampler {
    run_queue_times: BTreeMap<ShardId, Duration>,
    throttled_responses: u64,
}

impl ShortageSampler {
    /// Records the shortages in the `interval` that the shards' utilization describes.
    pub(crate) fn sample(&mut self, serving: &ServingState, interval: Duration) {
        let of_shard = |shard| {
            serving
                .metrics
                .counters
                .of_shard(shard, Counter::ThrottledResponses)
        };
        let throttled = serving.shards().map(of_shard).sum();
        if throttled > self.throttled_responses {
            serving.pressure.add(Shortage::Quota, interval);
        }
        self.throttled_responses = throttled;

        for shard in serving.shards() {
            // Find the fraction of the interval in which the shard's thread waited for a CPU.
            let thread = serving.metrics.busy_time.thread_id(shard);
            let total = thread.and_then(run_queue_time).unwrap_or_default();
            let previous = self.run_queue_times.insert(shard, total).unwrap_or(total);
            let waited = total.saturating_sub(previous).div_duration_f64(interval);

            // Require `busy > waited` for an overload. A shard that mostly waited does not have too
            // much work; other threads have taken its CPU.
            let busy = serving.utilization(shard);
            if busy + waited >= OVERLOADED_FROM && busy > waited {
                serving.pressure.add(Shortage::Overloaded(shard), interval);
            }
            if waited >= PREEMPTED_FROM {
                serving.pressure.add(Shortage::Preempted(shard), interval);
            }
        }
    }
}

/// Detects pauses of the whole process, such as by SIGSTOP or a suspended virtual machine. Never
/// returns.
///
/// The function sleeps and measures how late it wakes up. For example, if it wakes 500 ms late and
/// the kernel reports that this thread ran or waited for a CPU for 50 ms, the process was paused
/// for 450 ms.
pub(crate) async fn watch_pauses(state: &BrokerState) {
    // This is the total time for which this thread has run or waited for a CPU.
    let accounted = || {
        let stat = Schedstat::from_file("/proc/thread-self/schedstat").ok()?;
        Some(Duration::from_nanos(stat.run_delay + stat.sum_exec_runtime))
    };
    loop {
        // Check often only while there are requests, so that an idle broker rarely wakes up.
        let is_in_use = state.serving().is_some_and(|serving| {
            serving
                .shards()
                .any(|shard| serving.utilization(shard) >= IN_USE_FROM)
        });
        let interval = if is_in_use {
            PAUSE_MIN
        } else {
            SAMPLE_INTERVAL
        };

        let before = accounted();
        let began = Instant::now();
        tokio::time::sleep(interval).await;
        let late = began.elapsed().saturating_sub(interval);
        if late >= PAUSE_MIN
            && let Some(serving) = state.serving()
        {
            // Subtract the delay that the scheduler accounts for. The rest is a pause.
            let explained = match (before, accounted()) {
                (Some(before), Some(after)) => after.saturating_sub(before),
                _ => Duration::ZERO,
            };
            let paused = late.saturating_sub(explained);
            if paused >= PAUSE_MIN {
                serving.pressure.add(Shortage::Paused, paused);
            }
        }
    }
}
