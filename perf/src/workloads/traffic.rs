//! Benchmarks that run the load generator against a *deployment*, the running brokers under test.
//!
//! A [`Traffic`] describes producers and consumers. In a *closed loop*, a producer sends a request
//! whenever it gets a response; in an *open loop*, it sends at a fixed rate. [`Traffic::measure`]
//! reports latency and cost per record, and [`Traffic::saturate`] reports throughput and cost per
//! byte. [`warm_up`] prepares a new deployment for both.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
pub(crate) use tailwater_load::workload::SUSTAINED;

use super::consumer::Consumer;
use crate::clock::nanos;
use crate::deployment::{Deployment, JitCompilers, System, Topic, TopicConfigs};
use crate::histogram::LatencyHistogram;
use crate::load::{
    self, Load, LoadMode, LoadResult, ReadMode, ReaderPlan, RequestShape, Threads, WaitMode,
};
use crate::machine::{files_below, in_parallel};
use crate::sample::{self, Sample};
use crate::settings::BrokerKind;

pub(super) const RECORD_BYTES: usize = 1024;
/// The topic configuration with which Tailwater, like Kafka by default, does not wait for an fsync.
pub(super) const WRITE_CACHING: TopicConfigs<'_> = &[("write.caching", "true")];
/// The unmeasured load that opens the files of a new topic.
pub(super) const RAMP_UP: Duration = Duration::from_millis(500);
/// A saturating load runs in steps of at most this length, between which its disk space is checked.
const STEP: Duration = Duration::from_secs(2);
/// The disk space at which a saturating load ends early. One more step at 3 GB/s stays below 10 GB.
pub(super) const STORED_BYTES_MAX: u64 = 3_500_000_000;
/// The wait after a load, so that its cost includes work that a broker defers.
pub(super) const DEFERRED_WORK: Duration = Duration::from_secs(1);
/// The share of a cold reader's bytes that must come from the disk. Below it, the result would
/// describe a cache.
const FROM_DISK_MIN: f64 = 0.75;

/// A consumer of old data, with the size of that data in MiB.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Background {
    /// Reads a separate topic from its start, again and again.
    Backfill(usize),
    /// The same, but fails unless the broker reads the data from the disk.
    ColdBackfill(usize),
    /// Drains the records with which the main topic begins.
    Backlog(usize),
}

/// Identical producers, each with one connection to every node, and their consumers. Unless
/// changed, a request has one record of 1 KiB for one partition with acks=all, and the clients
/// busy-poll.
#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    connections: usize,
    /// The rate of an open loop is the total for all nodes.
    pub(super) mode: LoadMode,
    pub(crate) wait: WaitMode,
    shape: RequestShape,
    acks: i16,
    partitions: usize,
    configs: TopicConfigs<'static>,
    consumers: usize,
    background: Option<Background>,
    duration_factor: u32,
}

impl Traffic {
    /// Returns a closed loop with `depth` requests in flight on each connection.
    pub(crate) const fn closed(connections: usize, depth: usize) -> Self {
        Self {
            connections,
            mode: LoadMode::Closed { depth },
            wait: WaitMode::Spin,
            shape: RequestShape {
                value_bytes: RECORD_BYTES,
                key_bytes: 0,
                records: 1,
                batches: 1,
            },
            acks: -1,
            partitions: 1,
            configs: &[],
            consumers: 0,
            background: None,
            duration_factor: 1,
        }
    }

    /// Returns an open loop of `rate` requests per second.
    pub(crate) const fn open(connections: usize, rate: u64) -> Self {
        Self {
            mode: LoadMode::Open { rate },
            ..Self::closed(connections, 1)
        }
    }

    /// Makes the clients sleep, as they must when they share their CPU.
    pub(crate) const fn parked(mut self) -> Self {
        self.wait = WaitMode::Park;
        self
    }

    /// Sets the number of records in a batch.
    pub(crate) const fn records(mut self, records: usize) -> Self {
        self.shape.records = records;
        self
    }

    /// Sets the size of a record's value.
    pub(crate) const fn bytes(mut self, bytes: usize) -> Self {
        self.shape.value_bytes = bytes;
        self
    }

    /// Adds keys, which scatter each request over this many partitions.
    pub(crate) const fn keyed(mut self, batches: usize) -> Self {
        self.shape.key_bytes = 16;
        self.shape.batches = batches;
        self
    }

    pub(crate) const fn acks(self, acks: i16) -> Self {
        Self { acks, ..self }
    }

    pub(crate) const fn partitions(self, partitions: usize) -> Self {
        Self { partitions, ..self }
    }

    pub(crate) const fn configs(self, configs: TopicConfigs<'static>) -> Self {
        Self { configs, ..self }
    }

    /// Sets the topic's `write.caching`, so that the broker acknowledges a write before it is
    /// durable.
    pub(crate) const fn cached(self) -> Self {
        self.configs(WRITE_CACHING)
    }

    /// Adds consumers that long-poll for the new records.
    pub(crate) const fn consumers(self, consumers: usize) -> Self {
        Self { consumers, ..self }
    }

    pub(crate) const fn during(mut self, background: Background) -> Self {
        self.background = Some(background);
        self
    }

    /// Multiplies the standard duration.
    pub(crate) const fn longer(mut self, factor: u32) -> Self {
        self.duration_factor = factor;
        self
    }

    pub(crate) fn has_config(&self, key: &str) -> bool {
        self.configs.iter().any(|(name, _)| *name == key)
    }

    /// Returns the failures that an acknowledged write survives, as text for the report.
    pub(crate) fn survives(&self, system: System, kind: BrokerKind) -> &'static str {
        const KILL: &str = "kill -9, not power loss";
        match (system, kind) {
            _ if self.acks == 0 => "nothing is acknowledged",
            (System::Discard, _) => "nothing is stored",
            (System::KafkaFsync, _) => "power loss",
            (System::Kafka, _) | (_, BrokerKind::Kafka) => KILL,
            (_, BrokerKind::Other) => "depends on the broker's configuration",
            _ if self.acks == 1 || self.has_config("write.caching") => KILL,
            _ => "power loss",
        }
    }

    pub(super) fn create_topics(&self, deployment: &mut Deployment) -> Result<Vec<Topic>> {
        deployment.create_topics(self.partitions, self.configs)
    }

    /// Returns the size of the keys and values that were acknowledged.
    pub(super) fn produced_bytes(&self, result: &LoadResult) -> f64 {
        result.handled as f64 * (self.shape.key_bytes + self.shape.value_bytes) as f64
    }

    pub(super) fn load(&self, topic: &Topic, duration: Duration) -> Load {
        Load {
            client: topic.security.config(topic.leader),
            leaders: Vec::new(),
            topic: topic.name.clone(),
            partitions: topic.partitions,
            acks: self.acks,
            shape: self.shape,
            connections: self.connections,
            mode: self.mode,
            wait: self.wait,
            readers: vec![reader(topic, ReadMode::Tail); self.consumers],
            threads: Threads::Pinned(topic.client_cpus.clone()),
            warm_up_ns: 0,
            duration_ns: nanos(duration),
            drain_ns: load::DRAIN_NS,
            intervals: 0,
        }
    }

    /// Produces to all `topics` at the same time, and returns the merged results.
    pub(super) fn run(mut self, topics: &[Topic], duration: Duration) -> Result<LoadResult> {
        if let LoadMode::Open { rate } = &mut self.mode {
            *rate = rate.div_ceil(topics.len() as u64);
        }

        let mut results = in_parallel(topics, |topic| load::run(&self.load(topic, duration)))?;
        let mut merged = results.swap_remove(0);
        for result in &results {
            merged.merge(result);
        }
        ensure!(merged.handled > 0, "no record was acknowledged");
        Ok(merged)
    }

    /// Writes at least `mib` MiB, spread evenly over `topics`.
    fn write(self, topics: &[Topic], mib: usize) -> Result<()> {
        let write_share = |topic: &[Topic]| {
            let share = ((mib << 20) / topics.len()) as f64;
            let mut written = 0.0;
            let mut step = Duration::from_millis(100);
            while written < share {
                let bytes = self.produced_bytes(&self.run(topic, step)?);
                written += bytes;
                // Each step begins at the same partitions, so many small steps would fill them
                // unevenly.
                if bytes < share / 8.0 {
                    step *= 2;
                }
            }
            Ok(())
        };
        in_parallel(topics.chunks(1), write_share).map(drop)
    }

    /// Runs the load on a new topic with one leader, and returns its latency, rate and cost per
    /// record.
    pub(crate) fn measure(&self, deployment: &mut Deployment) -> Result<Sample> {
        let reads = self.consumers > 0 || self.background.is_some();
        deployment.control()?.check_versions(reads)?;
        let topics = self.create_topics(deployment)?;
        ensure!(topics.len() == 1, "this load needs a single leader");

        let duration = deployment.duration * self.duration_factor;
        let mut load = self.load(&topics[0], duration);
        load.warm_up_ns = nanos(RAMP_UP);

        // Write the old data that a background consumer reads.
        match self.background {
            None => {}
            Some(Background::Backfill(mib) | Background::ColdBackfill(mib)) => {
                let old = deployment.create_topics(1, &[])?;
                fill(&old, mib)?;
                load.readers.push(reader(&old[0], ReadMode::Repeat));
            }
            Some(Background::Backlog(mib)) => {
                fill(&topics, mib)?;
                load.readers.push(reader(&topics[0], ReadMode::Backlog));
                // Draining starts immediately, and must be measured in full.
                load.warm_up_ns = 0;
            }
        }

        // Run the load, and check that it measured what the scenario intends.
        let (result, usage) = deployment.usage_during(|| load::run(&load))?;
        ensure!(
            !self.has_config("retention.bytes")
                || deployment.control()?.log_start(&load.topic)? > 0,
            "retention deleted no segment; run for longer, with log.retention.check.interval.ms \
             at about 1000"
        );
        let read_bytes = result.read_bytes as f64;
        if let Some(Background::ColdBackfill(_)) = self.background {
            ensure_cold(usage.read_bytes, read_bytes)?;
        }

        let is_backfill = matches!(
            self.background,
            Some(Background::Backfill(_) | Background::ColdBackfill(_))
        );
        let read_rate = is_backfill.then(|| read_bytes / 1e6 / duration.as_secs_f64());
        let is_acknowledged = self.acks != 0 && self.connections > 0;
        Ok(latencies(&result)
            .with(
                sample::RECORD_RATE,
                is_acknowledged.then(|| result.per_second()),
            )
            .with(
                sample::RECORD_CPU,
                usage.cpu_seconds * 1e6 / result.handled as f64,
            )
            .with(sample::READ_RATE, read_rate)
            .with(
                "drained after, s",
                result.caught_up_ns.map(|ns| ns as f64 / 1e9),
            ))
    }

    /// Runs a closed loop on new topics of all nodes, and returns its throughput, latency and cost
    /// per byte.
    pub(crate) fn saturate(self, deployment: &mut Deployment) -> Result<Sample> {
        let topics = self.create_topics(deployment)?;
        self.saturate_topics(deployment, &topics, deployment.duration)
    }

    /// Runs [`Traffic::saturate`] on existing topics, for `duration` or until [`STORED_BYTES_MAX`].
    pub(super) fn saturate_topics(
        self,
        deployment: &Deployment,
        topics: &[Topic],
        duration: Duration,
    ) -> Result<Sample> {
        self.run(topics, RAMP_UP)?;

        // Run in steps, to stop before a fast broker fills the disk.
        let mut total = LoadResult::default();
        let mut elapsed = Duration::ZERO;
        let mut stored_bytes = 0;
        let ((), usage) = deployment.usage_during(|| {
            let steps = duration.div_duration_f64(STEP).ceil() as u32;
            let step = duration / steps;
            for _ in 0..steps {
                let result = self.run(topics, step)?;
                total.merge(&result);
                // The requests in flight at the end of a step count, and so does the time that they
                // take.
                elapsed += step.max(Duration::from_nanos(result.last_response_ns));
                stored_bytes = disk_space_bytes(deployment).max(stored_bytes);
                if stored_bytes >= STORED_BYTES_MAX {
                    break;
                }
            }
            std::thread::sleep(DEFERRED_WORK);
            Ok(())
        })?;

        let bytes = self.produced_bytes(&total);
        let replicated = bytes * deployment.addrs.len() as f64;
        Ok(Sample::of_latency(&total.latency)
            .with(sample::WRITE_RATE, bytes / 1e6 / elapsed.as_secs_f64())
            .with(sample::GIGABYTE_CPU, usage.cpu_seconds * 1e9 / bytes)
            .with(
                sample::WRITE_AMPLIFICATION,
                usage.written_bytes / replicated,
            )
            .with("disk space, MB", stored_bytes as f64 / 1e6))
    }
}

pub(super) fn disk_space_bytes(deployment: &Deployment) -> u64 {
    let files = files_below(deployment.dir());
    files.iter().map(|(_, file)| file.blocks() * 512).sum()
}

pub(super) fn reader(topic: &Topic, reads: ReadMode) -> ReaderPlan {
    ReaderPlan {
        topic: topic.name.clone(),
        partitions: topic.partitions,
        reads,
    }
}

/// Returns the histograms of a load, and what is needed to judge them.
pub(super) fn latencies(result: &LoadResult) -> Sample {
    let pauses = result.pauses.as_ref();
    let errors: u64 = result.errors.values().sum();
    let unread = (!result.consume.is_empty()).then_some(result.unread as f64);
    Sample::of_latency(&result.latency)
        .with_percentiles(sample::END_TO_END, &result.consume)
        .with_histogram("send delay", &result.send_delay)
        .with_histogram(
            "latency excl. host pauses",
            &result.latency_excluding_pauses(),
        )
        .with(sample::HOST_PAUSED, pauses.map(|pauses| pauses.total_ms()))
        .with(
            sample::HOST_PAUSE_PERIOD,
            pauses.and_then(|pauses| pauses.period_ms()),
        )
        .with("requests without response", result.outstanding as f64)
        .with("unread records", unread)
        .with(
            "errors that were retried",
            (errors > 0).then_some(errors as f64),
        )
}

/// Fails unless most of the consumed bytes came from the disk.
pub(super) fn ensure_cold(disk_bytes: f64, consumed_bytes: f64) -> Result<()> {
    ensure!(
        consumed_bytes > 0.0 && disk_bytes >= FROM_DISK_MIN * consumed_bytes,
        "the reads were served from a cache: {consumed_bytes} bytes consumed, but only \
         {disk_bytes} read from disk"
    );
    Ok(())
}

/// Returns the latency of the requests of an open loop that were due in `period`.
pub(super) fn latency_in(result: &LoadResult, period: &Range<u64>) -> LatencyHistogram {
    let mut latency = LatencyHistogram::default();
    for span in result
        .spans
        .iter()
        .filter(|span| period.contains(&span.start))
    {
        latency.record(span.end.saturating_sub(span.start));
    }
    latency
}

/// Writes at least `mib` MiB in large batches, spread evenly over `topics`.
pub(super) fn fill(topics: &[Topic], mib: usize) -> Result<()> {
    Traffic::closed(4, 2)
        .parked()
        .records(200)
        .write(topics, mib)
}

/// Measures an open loop of `rate` records per second.
pub(crate) fn at_rate(deployment: &mut Deployment, rate: f64) -> Result<Sample> {
    Traffic::open(16, rate as u64).measure(deployment)
}

/// Doubles the rate from 250 to 8,000 records per second, and returns the highest that is
/// sustained, or else the lowest.
pub(crate) fn sustained_rate(deployment: &mut Deployment) -> Result<Sample> {
    let mut best = 250.0;
    for rate in [500.0, 1000.0, 2000.0, 4000.0, 8000.0] {
        if at_rate(deployment, rate)?.values[sample::RECORD_RATE] < SUSTAINED * rate {
            break;
        }
        best = rate;
    }
    Ok(Sample::of(sample::RECORD_RATE, best))
}

/// Pays the one-time costs of new brokers, so that they are in no measurement.
pub(crate) fn warm_up(deployment: &mut Deployment) -> Result<()> {
    let duration = deployment.testbed.settings.warm_up;
    if duration.is_zero() || deployment.nodes.is_empty() {
        return Ok(());
    }
    if deployment.system.is_kafka() {
        warm_up_jvm(deployment, duration)?;
    } else if deployment.system.is_tailwater() {
        // Write more than the default write-ahead log (WAL) holds, in batches that are small enough
        // to go through it. The first pass through the WAL's files has one-time costs.
        let traffic = Traffic::closed(4, 8).parked().records(32);
        traffic.write(&deployment.create_topics(3, &[])?, 300)?;
    }
    deployment.clean_up()
}

/// Repeats a load of about `duration` until the JIT compilers are mostly idle.
fn warm_up_jvm(deployment: &mut Deployment, duration: Duration) -> Result<()> {
    until_compiled(deployment, None, |deployment| {
        // Long polls, small requests, large requests and fetches.
        let topics = deployment.create_topics(6, &[])?;
        let followed = Traffic::closed(4, 4).parked().consumers(1);
        followed.run(&topics, duration.mul_f64(0.3))?;
        for (connections, records, share) in [(8, 1, 0.5), (4, 64, 0.1)] {
            let traffic = Traffic::closed(connections, 2).parked().records(records);
            traffic.saturate_topics(deployment, &topics, duration.mul_f64(share))?;
        }
        Consumer::REREADING.run(&topics, duration.mul_f64(0.1).max(STEP))?;
        Ok(())
    })
}

/// Repeats `pass` until the JIT compilers of Kafka, and of the JVM with the process ID
/// `client_pid`, are mostly idle. Returns the last result.
pub(crate) fn until_compiled<T>(
    deployment: &mut Deployment,
    client_pid: Option<u32>,
    mut pass: impl FnMut(&mut Deployment) -> Result<T>,
) -> Result<T> {
    const PASSES_MAX: usize = 8;
    const COMPILING_SHARE_MAX: f64 = 0.25;
    let has_jvm = deployment.system.is_kafka() || client_pid.is_some();
    if !has_jvm || deployment.testbed.settings.warm_up.is_zero() {
        return pass(deployment);
    }

    let compilers = JitCompilers::unpin(deployment.pids().chain(client_pid))?;
    for _ in 1..PASSES_MAX {
        let began = Instant::now();
        let busy_before = compilers.busy_time();
        let result = pass(deployment)?;
        let share = compilers
            .busy_time()
            .saturating_sub(busy_before)
            .div_duration_f64(began.elapsed())
            / deployment.nodes.len() as f64;

        eprintln!(
            "    warm-up: the JIT compilers were busy for {:.0}% of the time",
            100.0 * share
        );
        if share <= COMPILING_SHARE_MAX {
            return Ok(result);
        }
        deployment.clean_up()?;
    }
    eprintln!("    warning: a JVM is not fully warmed up; raise --warm-up-seconds");
    pass(deployment)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_served_from_memory_are_not_cold() {
        let is_cold = [0.0, 700.0, 990.0, 5000.0].map(|disk| ensure_cold(disk, 1000.0).is_ok());
        assert_eq!(is_cold, [false, false, true, true]);
        assert!(ensure_cold(1.0, 0.0).is_err(), "nothing was consumed");
    }

    #[test]
    fn durability_depends_on_broker_acks_and_topic_config() {
        let plain = Traffic::closed(1, 1);
        for (traffic, kind, expected) in [
            (plain, BrokerKind::Tailwater, "power loss"),
            (
                plain.cached(),
                BrokerKind::Tailwater,
                "kill -9, not power loss",
            ),
            (plain, BrokerKind::Kafka, "kill -9, not power loss"),
            (
                plain.acks(0),
                BrokerKind::Tailwater,
                "nothing is acknowledged",
            ),
        ] {
            assert_eq!(traffic.survives(System::Tailwater, kind), expected);
        }
    }

    #[test]
    fn request_counts_in_period_in_which_it_was_due() {
        let result = LoadResult {
            spans: vec![5..15, 10..110, 19..20, 20..21],
            ..LoadResult::default()
        };
        let latency = latency_in(&result, &(10..20));
        assert_eq!((latency.len(), latency.ns(1.0)), (2, 100));
    }
}
