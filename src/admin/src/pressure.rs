//! Measures for how long each resource was exhausted, as evidence for a
//! [diagnosis](crate::diagnosis) of high latency. Such a condition is a [`Shortage`].
//!
//! The measuring happens on the admin thread, and costs the *shards* (the broker's per-CPU threads)
//! nothing. [`ShortageSampler`] classifies each sampling interval from the shards' counters and the
//! [host's](crate::host), and [`watch_pauses`] detects when the whole process did not run. Both add
//! to [`Pressure`], from which the [history](crate::history) takes each interval's shortages.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use procfs::{FromRead, process::Schedstat};
use tailwater_shards::{Counter, IoResource, ShardId};

use crate::broker_state::{BrokerState, ServingState};
use crate::host::{HostCounters, HostInterval, Volume};
use crate::limits::SAMPLE_INTERVAL;
use crate::shortage::{Shortage, Shortages};

/// A shard counts as overloaded if it runs or is ready to run for at least this fraction of the
/// time.
const OVERLOADED_FROM: f64 = 0.85;

/// A shard counts as preempted if it waits for its CPU for at least this fraction of the time.
const PREEMPTED_FROM: f64 = 0.1;

/// The shortest pause that is reported singly.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The intervals between the checks for pauses while a shard is in use. They vary, because checks at
/// a fixed interval would fall into step with pauses of the same period, and miss them all.
const CHECK_INTERVALS_MS: [u64; 5] = [61, 89, 73, 97, 53];

/// The shortest pause that can be told from the inaccuracy of a timer.
const SHORT_PAUSE_MIN: Duration = Duration::from_millis(4);

/// A shard counts as in use if its utilization is at least this high.
const IN_USE_FROM: f64 = 0.01;

/// For how long the host's counters are read after the last sign of work. A broker whose disk has
/// stalled looks idle.
const HOST_READ_FOR: Duration = Duration::from_secs(30);

/// The counters whose growth shows a shortage.
const SHORTAGE_COUNTERS: [(Shortage, &[Counter]); 4] = [
    (Shortage::DiskFull, &[Counter::RejectedDiskFull]),
    (Shortage::Quota, &[Counter::ThrottledResponses]),
    (
        Shortage::WalFull,
        &[Counter::BackpressureWalSpace, Counter::BackpressureWalFile],
    ),
    (
        Shortage::MemoryBudget,
        &[
            Counter::BackpressureRequestMemory,
            Counter::BackpressureResponseMemory,
        ],
    ),
];

/// The shortages of the history's open interval.
#[derive(Debug, Default)]
pub(crate) struct Pressure(Mutex<Shortages>);

impl Pressure {
    fn shortages(&self) -> MutexGuard<'_, Shortages> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the shortages since the last call of [`Self::take`].
    pub(crate) fn so_far(&self) -> Shortages {
        self.shortages().clone()
    }

    /// Returns the shortages, and starts a new interval.
    pub(crate) fn take(&self) -> Shortages {
        std::mem::take(&mut self.shortages())
    }
}

/// Returns the total time that a thread of this process was ready to run but had no CPU.
fn run_queue_time(thread: i32) -> Option<Duration> {
    let stat = Schedstat::from_file(format!("/proc/self/task/{thread}/schedstat")).ok()?;
    Some(Duration::from_nanos(stat.run_delay))
}

fn is_in_use(serving: &ServingState) -> bool {
    serving
        .shards()
        .any(|shard| serving.utilization(shard) >= IN_USE_FROM)
}

/// The totals at the previous sample.
#[derive(Debug, Default)]
pub(crate) struct ShortageSampler {
    run_queue_times: BTreeMap<ShardId, Duration>,
    counters: BTreeMap<Counter, u64>,
    /// For how long the I/O scheduler has held I/O back, by volume and resource.
    exhausted: BTreeMap<(&'static str, IoResource), Duration>,
    /// The host's counters, unless the broker was idle.
    host: Option<HostCounters>,
    /// The remaining part of [`HOST_READ_FOR`].
    host_read_for: Duration,
}

impl ShortageSampler {
    /// Records the shortages in the `interval` that the shards' utilization describes.
    pub(crate) fn sample(
        &mut self,
        serving: &ServingState,
        volumes: &[Volume],
        interval: Duration,
    ) {
        let mut found = self.sample_host(serving, volumes, interval);

        for (shortage, counters) in SHORTAGE_COUNTERS {
            let growths = counters
                .iter()
                .map(|counter| self.growth(serving, *counter));
            if growths.sum::<u64>() > 0 {
                found.add(shortage, interval);
            }
        }
        self.sample_io_scheduler(serving, &mut found);
        self.sample_shards(serving, interval, &mut found);

        serving.pressure.shortages().merge(&found);
    }

    /// Returns by how much a counter has grown on all shards since the previous call.
    fn growth(&mut self, serving: &ServingState, counter: Counter) -> u64 {
        let total = serving.metrics.counters.total(counter);
        total - self.counters.insert(counter, total).unwrap_or(0)
    }

    /// Returns the host's shortages. Reads nothing while the broker is idle.
    fn sample_host(
        &mut self,
        serving: &ServingState,
        volumes: &[Volume],
        interval: Duration,
    ) -> Shortages {
        let own_fsyncs = self.growth(serving, Counter::WalFsyncs);
        self.host_read_for = if own_fsyncs > 0 || is_in_use(serving) {
            HOST_READ_FOR
        } else {
            self.host_read_for.saturating_sub(interval)
        };

        let before = self.host.take();
        if !self.host_read_for.is_zero() {
            self.host = Some(HostCounters::read(volumes));
        }

        let (Some(before), Some(after)) = (&before, &self.host) else {
            return Shortages::default();
        };
        let host_interval = HostInterval {
            before,
            after,
            lasted: interval,
            own_fsyncs,
        };
        host_interval.shortages()
    }

    fn sample_io_scheduler(&mut self, serving: &ServingState, found: &mut Shortages) {
        for (volume, device) in serving.metrics.io_devices.iter() {
            for resource in IoResource::ALL {
                let usage = device.usage(resource);
                let before = self.exhausted.insert((volume, resource), usage.exhausted);
                let exhausted = usage.exhausted.saturating_sub(before.unwrap_or_default());

                if let Some(limit) = usage.limit {
                    let shortage = Shortage::DiskLimit {
                        volume,
                        resource,
                        is_configured: usage.is_configured,
                    };
                    found.add_at_level(shortage, exhausted, limit as f64);
                }
            }
        }
    }

    fn sample_shards(&mut self, serving: &ServingState, interval: Duration, found: &mut Shortages) {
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
                found.add(Shortage::Overloaded(shard), interval);
            }
            if waited >= PREEMPTED_FROM {
                found.add_at_level(Shortage::Preempted(shard), interval, waited.min(1.0));
            }
        }
    }
}

/// Detects pauses of the whole process, such as by SIGSTOP or a suspended virtual machine. Never
/// returns.
///
/// The function sleeps and measures how late it wakes up. For example, if it wakes 500 ms late and
/// the kernel reports that this thread ran or waited for a CPU for 50 ms, the process was paused
/// for 450 ms. Pauses that are shorter than the sleep are only sampled: if the process is stopped
/// for a third of the time, about a third of the checks are late.
pub(crate) async fn watch_pauses(state: &BrokerState) {
    // This is the total time for which this thread has run or waited for a CPU.
    let accounted = || {
        let stat = Schedstat::from_file("/proc/thread-self/schedstat").ok()?;
        Some(Duration::from_nanos(stat.run_delay + stat.sum_exec_runtime))
    };
    for often_ms in CHECK_INTERVALS_MS.into_iter().cycle() {
        // Check often only while there are requests, so that an idle broker rarely wakes up.
        let checks_often = state.serving().is_some_and(is_in_use);
        let interval = if checks_often {
            Duration::from_millis(often_ms)
        } else {
            SAMPLE_INTERVAL
        };

        let before = accounted();
        let began = Instant::now();
        tokio::time::sleep(interval).await;
        let late = began.elapsed().saturating_sub(interval);
        if late >= SHORT_PAUSE_MIN
            && let Some(serving) = state.serving()
        {
            // Subtract the delay that the scheduler accounts for. The rest is a pause.
            let explained = match (before, accounted()) {
                (Some(before), Some(after)) => after.saturating_sub(before),
                _ => Duration::ZERO,
            };
            let paused = late.saturating_sub(explained);

            let mut shortages = serving.pressure.shortages();
            if paused >= PAUSE_MIN {
                shortages.add(Shortage::Paused, paused);
            } else if paused >= SHORT_PAUSE_MIN && checks_often && before.is_some() {
                shortages.add_at_level(Shortage::ShortPauses, interval, paused.as_secs_f64());
            }
        }
    }
}
