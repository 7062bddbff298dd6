//! Holds what the admin HTTP server knows about the broker, and keeps it up to date.
//!
//! The broker reports its phases (starting, serving, stopping) to [`BrokerState`] through a
//! [`StatusHandle`](crate::StatusHandle). Once it is serving, [`ShardSampler`] reads the counters
//! of the *shards*, the broker's per-CPU threads, every second. From the differences it derives
//! each shard's utilization, whether a shard is *stalled* (has run no task), and the *latency error
//! budget*, which allows one acknowledgement in 1,000 to miss `--latency-target`.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use serde_json::Value;
use tokio::sync::Semaphore;

use tailwater_security::{HttpLogin, LoginOutcome};
use tailwater_shards::{ShardId, ShardMetrics};

use crate::budget::ErrorBudget;
use crate::history::History;
use crate::limits::{
    METRICS_AGE_MAX, SELECTIONS_MAX, STALLED_SAMPLES_NOT_READY, STALLED_SAMPLES_UNHEALTHY,
};
use crate::otlp::OtlpCounters;
use crate::pressure::{Pressure, ShortageSampler};
use crate::{MetricFamily, NodeDescription, Volume, metrics};

/// State shared between the admin thread and the broker's startup and shutdown code.
#[derive(Debug)]
pub(crate) struct BrokerState {
    pub(crate) version: &'static str,
    pub(crate) node: OnceLock<NodeDescription>,
    serving: OnceLock<ServingState>,
    /// The URL of the web console, if the broker runs one.
    pub(crate) console_url: OnceLock<String>,
    /// The counters of the OTLP exporter, if it is enabled.
    pub(crate) otlp: OnceLock<Arc<OtlpCounters>>,
    views: OnceLock<BrokerViews>,
    pub(crate) startup_wait: OnceLock<StartupWait>,
    /// The block devices that hold the broker's files.
    pub(crate) volumes: OnceLock<Vec<Volume>>,
    /// One permit for each measurement of a topic or client that may run.
    pub(crate) selection_permits: Semaphore,
    is_stopping: AtomicBool,
    /// Held by the thread that renders `/metrics`.
    pub(crate) scrape_permit: Arc<Semaphore>,
    cached_metrics: Mutex<Option<CachedMetrics>>,
}

/// The last rendering of `/metrics`.
#[derive(Debug)]
struct CachedMetrics {
    text: Bytes,
    expiry: Instant,
    /// The readiness that `text` shows. A change of the readiness invalidates the text.
    readiness: Readiness,
}

/// Callbacks through which the admin server queries the running broker, mostly for JSON objects.
/// They are called on a thread that may block.
pub struct BrokerViews {
    /// Lists connections, with at least `peer`, `client`, `requests`, `bytes_received` and
    /// `bytes_sent`.
    pub connections: Box<dyn Fn() -> Vec<Value> + Send + Sync>,
    /// Lists partitions, with at least `partition`, `records`, `bytes_in` and `bytes_out`.
    pub partitions: Box<dyn Fn() -> Vec<Value> + Send + Sync>,
    /// Returns the number of partitions of each shard that responds within a second.
    pub partition_counts: Box<dyn Fn() -> BTreeMap<u16, usize> + Send + Sync>,
    /// Lists the *links*, which mirror topics from another cluster, and their topics. Each has
    /// `link`, `topic`, `lag_records`, `lag_seconds`, `stalled` and `warnings`. Must not block.
    pub links: Box<dyn Fn() -> Vec<Value> + Send + Sync>,
    /// Returns a cluster node's gauges as an object by metric name, or null on a standalone broker.
    /// Must not block.
    pub cluster_gauges: Box<dyn Fn() -> Value + Send + Sync>,
    /// Returns the metrics of topics, partitions, groups, errors, memory and disk. Blocks for a few
    /// seconds at most.
    pub metrics: Box<dyn Fn() -> Vec<MetricFamily> + Send + Sync>,
    /// Returns whether the broker is a cluster node that has not joined its cluster or is fenced.
    /// Must not block.
    pub is_fenced: Box<dyn Fn() -> bool + Send + Sync>,
    /// Returns why the broker could not yet take over from another node, since it started or was
    /// fenced. Must not block.
    pub in_sync_wait: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Starts to check a Kafka user's credentials and permissions. Must not block.
    pub check_login: Box<dyn Fn(HttpLogin) -> LoginCheck + Send + Sync>,
}

/// The check of a Kafka user, which is in progress in the broker.
pub type LoginCheck = Pin<Box<dyn Future<Output = LoginOutcome> + Send>>;

/// A callback that returns what the broker's startup waits for, if anything.
pub(crate) struct StartupWait(pub(crate) Box<dyn Fn() -> Option<String> + Send + Sync>);

impl std::fmt::Debug for StartupWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StartupWait").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for BrokerViews {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BrokerViews").finish_non_exhaustive()
    }
}

/// State that exists once the broker is serving clients.
#[derive(Debug)]
pub(crate) struct ServingState {
    pub(crate) metrics: ShardMetrics,
    /// The number of shards that own partitions and write a WAL.
    pub(crate) log_shards: u16,
    /// Request latency history.
    pub(crate) history: History,
    /// The shortages of the history's open interval, for `/v1/diagnosis`.
    pub(crate) pressure: Pressure,
    /// Per shard, the busy fraction of the last second, in millionths.
    utilization: Box<[AtomicU64]>,
    /// Per shard, the number of consecutive samples in which the shard has polled no task.
    stalled_samples: Box<[AtomicU32]>,
    /// The unspent fraction of the latency error budget, stored as the bits of an `f64`.
    budget: AtomicU64,
}

/// The state that `/readyz` reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    Starting,
    Ready,
    /// The broker is a cluster node that has not joined its cluster or is fenced.
    Fenced,
    /// This shard has not run a task for a few seconds.
    Stalled(ShardId),
    Stopping,
}

impl BrokerState {
    pub(crate) fn new(version: &'static str) -> Self {
        Self {
            version,
            node: OnceLock::new(),
            serving: OnceLock::new(),
            console_url: OnceLock::new(),
            otlp: OnceLock::new(),
            views: OnceLock::new(),
            startup_wait: OnceLock::new(),
            volumes: OnceLock::new(),
            selection_permits: Semaphore::new(SELECTIONS_MAX),
            is_stopping: AtomicBool::new(false),
            scrape_permit: Arc::new(Semaphore::new(1)),
            cached_metrics: Mutex::default(),
        }
    }

    /// Returns the metrics text, from the cache if it is fresh. All callers share one buffer, so
    /// slow readers do not multiply its memory. Blocks for a few seconds at most.
    pub(crate) fn metrics(self: &Arc<Self>, now: Instant) -> Bytes {
        // A poisoned lock still holds a valid cached text.
        let mut cached_metrics = self
            .cached_metrics
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let readiness = self.readiness();
        if let Some(cached) = &*cached_metrics
            && now < cached.expiry
            && cached.readiness == readiness
        {
            return cached.text.clone();
        }

        let text = Bytes::from(metrics::text(self));
        *cached_metrics = Some(CachedMetrics {
            text: text.clone(),
            // If rendering took longer than the cache lifetime, extend the expiry to the present.
            // The requests that arrived meanwhile then share this result instead of rendering
            // again.
            expiry: (now + METRICS_AGE_MAX).max(Instant::now()),
            readiness,
        });
        text
    }

    /// Returns the listing callbacks, or `None` during startup.
    pub(crate) fn views(&self) -> Option<&BrokerViews> {
        self.views.get()
    }

    /// Returns the block devices that hold the broker's files, as far as they are known.
    pub(crate) fn volumes(&self) -> &[Volume] {
        self.volumes.get().map_or(&[], Vec::as_slice)
    }

    /// Sets the listing callbacks.
    pub(crate) fn set_views(&self, views: BrokerViews) {
        let _first = self.views.set(views);
    }

    /// Returns a shard that has been stalled long enough for the broker to be unhealthy.
    pub(crate) fn stalled_shard(&self) -> Option<ShardId> {
        self.stalled_for(STALLED_SAMPLES_UNHEALTHY)
    }

    /// Returns a shard that has run no task in the last `samples` sampling intervals.
    fn stalled_for(&self, samples: u32) -> Option<ShardId> {
        let serving = self.serving.get()?;
        let mut shards = serving.shards().zip(&serving.stalled_samples);
        let stalled = shards.find(|(_, idle)| idle.load(Ordering::Relaxed) >= samples);
        stalled.map(|(shard, _)| shard)
    }

    pub(crate) fn set_serving(&self, metrics: ShardMetrics, log_shards: u16) {
        let shards = metrics.latencies.shards();
        let utilization = (0..shards).map(|_| AtomicU64::new(0)).collect();
        // The serving state is set once; later calls have no effect.
        let _first = self.serving.set(ServingState {
            metrics,
            log_shards,
            history: History::default(),
            pressure: Pressure::default(),
            utilization,
            stalled_samples: (0..shards).map(|_| AtomicU32::new(0)).collect(),
            budget: AtomicU64::new(1.0_f64.to_bits()),
        });
    }

    pub(crate) fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    pub(crate) fn readiness(&self) -> Readiness {
        if self.is_stopping.load(Ordering::Acquire) {
            return Readiness::Stopping;
        }
        if self.serving.get().is_none() {
            return Readiness::Starting;
        }
        if self.views().is_some_and(|views| (views.is_fenced)()) {
            return Readiness::Fenced;
        }

        match self.stalled_for(STALLED_SAMPLES_NOT_READY) {
            Some(shard) => Readiness::Stalled(shard),
            None => Readiness::Ready,
        }
    }

    /// Returns the shards' metrics and derived state, or `None` during startup.
    pub(crate) fn serving(&self) -> Option<&ServingState> {
        self.serving.get()
    }
}

impl ServingState {
    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.metrics.latencies.shards()).map(ShardId)
    }

    /// Returns the fraction of the last second that the shard was busy, from 0 to 1.
    pub(crate) fn utilization(&self, shard: ShardId) -> f64 {
        let cell = self.utilization.get(usize::from(shard.0));
        cell.map_or(0.0, |cell| cell.load(Ordering::Relaxed) as f64 / 1e6)
    }

    /// Returns the unspent fraction of the latency error budget: at most 1, and negative if
    /// overspent.
    pub(crate) fn budget_remaining(&self) -> f64 {
        f64::from_bits(self.budget.load(Ordering::Relaxed))
    }
}

/// Periodic sampler of shard utilization, stalls and the latency error budget.
#[derive(Debug, Default)]
pub(crate) struct ShardSampler {
    /// The time of the previous sample.
    sampled_at: Option<Instant>,
    /// The time of the first sample.
    began: Option<Instant>,
    /// Each shard's total busy time at the previous sample.
    busy_times: Vec<Duration>,
    /// Each shard's heartbeat at the previous sample. It advances whenever the shard polls a task.
    beats: Vec<u64>,
    budget: ErrorBudget,
    shortages: ShortageSampler,
}

impl ShardSampler {
    /// Takes one sample, and publishes the results in the [`ServingState`].
    pub(crate) fn sample(&mut self, state: &BrokerState) {
        let Some(serving) = state.serving() else {
            return;
        };
        let now = Instant::now();

        // Utilization and shortages describe the interval since the previous sample.
        let busy_times: Vec<_> = serving
            .shards()
            .map(|shard| serving.metrics.busy_time.of_shard(shard))
            .collect();
        if let Some(sampled_at) = self.sampled_at {
            let interval = now.duration_since(sampled_at);
            self.publish_utilization(serving, &busy_times, interval);
            self.shortages.sample(serving, state.volumes(), interval);
        }
        self.sampled_at = Some(now);
        self.busy_times = busy_times;

        serving.history.sample(serving, now);
        self.sample_budget(serving, now);
        self.sample_stalls(serving);
    }

    /// Stores the fraction of `interval` for which each shard was busy.
    fn publish_utilization(
        &self,
        serving: &ServingState,
        busy_times: &[Duration],
        interval: Duration,
    ) {
        let interval_s = interval.as_secs_f64().max(1e-6);
        for (index, cell) in serving.utilization.iter().enumerate() {
            let busy = busy_times[index].saturating_sub(self.busy_times[index]);
            let utilization = (busy.as_secs_f64() / interval_s).clamp(0.0, 1.0);
            cell.store((utilization * 1e6) as u64, Ordering::Relaxed);
        }
    }

    fn sample_budget(&mut self, serving: &ServingState, now: Instant) {
        let began = *self.began.get_or_insert(now);
        let acknowledged = serving.metrics.acknowledgements.total();
        let remaining = self
            .budget
            .remaining(now.duration_since(began), acknowledged);
        serving.budget.store(remaining.to_bits(), Ordering::Relaxed);
    }

    /// Counts this sample as a stall for each shard whose heartbeat has not advanced.
    fn sample_stalls(&mut self, serving: &ServingState) {
        let beats: Vec<_> = serving
            .shards()
            .map(|shard| serving.metrics.busy_time.beats(shard))
            .collect();
        for ((now, then), stalled) in beats.iter().zip(&self.beats).zip(&serving.stalled_samples) {
            let count = stalled.load(Ordering::Relaxed);
            stalled.store(stalled_samples(*now, *then, count), Ordering::Relaxed);
        }
        self.beats = beats;
    }
}

/// Returns a shard's new count of consecutive samples without progress, given its current heartbeat
/// (`now`), its previous heartbeat (`then`) and the previous count (`before`).
fn stalled_samples(now: u64, then: u64, before: u32) -> u32 {
    if now == then {
        before.saturating_add(1)
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;

    use super::*;

    fn state() -> Arc<BrokerState> {
        let state = Arc::new(BrokerState::new("1"));
        let mut simulation = Simulation::new(1);
        let (cached_metrics, given) = std::sync::mpsc::channel();
        simulation.boot(1, move |_| {
            let cached_metrics = cached_metrics.clone();
            async move {
                // The send cannot fail, because the receiver outlives the simulation.
                let _sent = cached_metrics.send(tailwater_shards::metrics());
            }
        });
        simulation.run(tailwater_shards::sleep(Duration::from_secs(1)));
        state.set_serving(given.recv().expect("the shard has started"), 1);
        state
    }

    #[test]
    fn metrics_are_cached_until_stale_or_state_changes() {
        let state = state();
        // A time in the future, so that the duration of the rendering does not matter.
        let now = Instant::now() + Duration::from_hours(1);
        let first = state.metrics(now);
        let again = state.metrics(now + METRICS_AGE_MAX / 2);
        assert_eq!(first.as_ptr(), again.as_ptr());
        let later = state.metrics(now + METRICS_AGE_MAX);
        assert_ne!(first.as_ptr(), later.as_ptr());
        state.set_stopping();
        let stopping = state.metrics(now + METRICS_AGE_MAX);
        assert!(stopping.windows(17).any(|it| it == b"tailwater_ready 0"));
    }

    #[test]
    fn fenced_node_is_not_ready() {
        let state = state();
        let is_fenced = Arc::new(AtomicBool::new(true));
        let flag = Arc::clone(&is_fenced);
        state.set_views(BrokerViews {
            check_login: Box::new(|_| unreachable!("no client is a Kafka user")),
            connections: Box::new(Vec::new),
            partitions: Box::new(Vec::new),
            partition_counts: Box::new(BTreeMap::new),
            links: Box::new(Vec::new),
            metrics: Box::new(Vec::new),
            cluster_gauges: Box::new(Value::default),
            is_fenced: Box::new(move || flag.load(Ordering::Relaxed)),
            in_sync_wait: Box::new(|| None),
        });
        assert_eq!(state.readiness(), Readiness::Fenced);
        is_fenced.store(false, Ordering::Relaxed);
        assert_eq!(state.readiness(), Readiness::Ready);
    }

    #[test]
    fn stalled_shard_is_not_ready() {
        let state = state();
        let mut sampler = ShardSampler::default();
        (0..STALLED_SAMPLES_NOT_READY).for_each(|_| sampler.sample(&state));
        assert_eq!(state.readiness(), Readiness::Ready);
        sampler.sample(&state);
        assert_eq!(state.readiness(), Readiness::Stalled(ShardId(0)));
    }

    #[test]
    fn shard_without_heartbeat_is_reported_unhealthy() {
        let state = state();
        let mut sampler = ShardSampler::default();
        // The first sample has no predecessor to compare with.
        (0..STALLED_SAMPLES_UNHEALTHY).for_each(|_| sampler.sample(&state));
        assert_eq!(state.stalled_shard(), None);
        sampler.sample(&state);
        assert_eq!(state.stalled_shard(), Some(ShardId(0)));
        assert_eq!(stalled_samples(8, 7, 12), 0, "progress resets the count");
    }
}
