//! Benchmarks that move much data: retention, backlogs, cold reads and large batches, and the
//! latency of small requests beside them.
//!
//! A *cold* read is served from the disk. To force one, a benchmark must empty the page cache and
//! Tailwater's *tail cache*, which keeps the newest records in memory.

use std::fs::File;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::fs::{Advice, fadvise};

use super::consumer::Consumer;
use super::traffic::{Traffic, ensure_cold, fill, latencies, latency_in};
use crate::clock::{nanos, now_ns, wait_until};
use crate::deployment::{Deployment, Topic, TopicConfigs};
use crate::load::{LoadMode, WaitMode};
use crate::machine::{alongside, files_below};
use crate::sample::{
    BACKGROUND_SHARE, GIGABYTE_CPU, P50, P99, READ_FROM_DISK, READ_RATE, RESIDENT, Sample,
};

pub(crate) const PARTITIONS: usize = 6;
/// Keeps 32 MiB of each partition, in segments of 16 MiB.
const RETENTION: TopicConfigs<'_> = &[
    ("retention.bytes", "33554432"),
    ("segment.bytes", "16777216"),
];
/// A partition size at which [`RETENTION`] has a segment to delete.
const OVER_RETENTION_MIB: usize = 56;
/// More than the tail cache of a Tailwater node with `--memory 1GiB`.
const TAIL_CACHE_MIB: usize = 400;
const LARGE_BATCH_BYTES: usize = 256 << 10;
pub(crate) const LARGE_BATCHES: Traffic = Traffic::closed(8, 1)
    .parked()
    .partitions(8)
    .bytes(LARGE_BATCH_BYTES);
/// The maximum number of bytes that the rate-limited bulk producer writes.
const BULK_BYTES_MAX: f64 = 4e9;
pub(super) const SMALL_REQUESTS: Traffic = Traffic::open(4, 2000).parked();

/// Saturates partitions that are already at their retention limit.
pub(crate) fn at_retention(deployment: &mut Deployment, traffic: Traffic) -> Result<Sample> {
    let topics = deployment.create_topics(PARTITIONS, RETENTION)?;
    fill(&topics, PARTITIONS * OVER_RETENTION_MIB)?;
    let mut control = deployment.control()?;
    for topic in &topics {
        wait_until("retention deletes a segment", || {
            Ok(control.log_start(&topic.name)? > 0)
        })?;
    }
    traffic.saturate_topics(deployment, &topics, deployment.duration)
}

/// Makes later reads of all existing records go to the disk. Newer records displace them from
/// Tailwater's tail cache, and all segments are evicted from the page cache.
pub(super) fn evict_caches(deployment: &mut Deployment) -> Result<()> {
    fill(&deployment.create_topics(3, &[])?, TAIL_CACHE_MIB)?;
    deployment.testbed.sync()?;
    for (path, _) in files_below(deployment.dir()) {
        if path.extension().is_some_and(|extension| extension == "log")
            && let Ok(file) = File::open(path)
        {
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}

/// Returns the size of a backlog: 128 MiB for each second of the measurement, up to 1.5 GiB.
pub(super) fn backlog_mib(deployment: &Deployment) -> usize {
    (128.0 * deployment.duration.as_secs_f64()).min(1536.0) as usize
}

/// Measures the rate at which a backlog is drained, and the latency of a steady 5 MB/s of new
/// records meanwhile.
pub(crate) fn backlog(deployment: &mut Deployment) -> Result<Sample> {
    let topics = deployment.create_topics(PARTITIONS, &[])?;
    let duration = deployment.duration;

    fill(&topics, backlog_mib(deployment))?;
    evict_caches(deployment)?;

    let producers = Traffic::open(4, 1000).parked().records(5);
    let ((produced, consumed), usage) = deployment.usage_during(|| {
        alongside(
            || producers.run(&topics, duration),
            || Consumer::DRAINING.run(&topics, duration),
        )
    })?;
    Ok(Sample::of_latency(&latency_in(&produced, &consumed.period))
        .with(READ_RATE, consumed.mb_per_second())
        .with(READ_FROM_DISK, usage.read_bytes / consumed.bytes))
}

/// Runs one uninterrupted open loop in batches of 10, and records latency and memory for each of 60
/// intervals.
pub(crate) fn long_run(deployment: &mut Deployment) -> Result<Sample> {
    const INTERVALS: u64 = 60;
    let topics = deployment.create_topics(PARTITIONS, RETENTION)?;
    let settings = &deployment.testbed.settings;
    let duration = Duration::from_secs(settings.long_seconds);
    let producers = Traffic::open(4, settings.long_rate / 10)
        .parked()
        .records(10);

    // Run the load, and read the memory at the end of each interval meanwhile.
    let began_ns = now_ns();
    let interval_ns = nanos(duration) / INTERVALS;
    let memory_after = |count: u64| {
        let end_ns = began_ns + count * interval_ns;
        std::thread::sleep(Duration::from_nanos(end_ns.saturating_sub(now_ns())));
        (end_ns, deployment.memory_mb("VmRSS"))
    };
    let (produced, memory) = alongside(
        || producers.run(&topics, duration),
        || Ok(Vec::from_iter((1..=INTERVALS).map(memory_after))),
    )?;

    ensure!(
        produced.spans.len() as u64 == produced.latency.len(),
        "too many requests to record each one; lower --long-rate or --long-seconds"
    );

    // Divide the recorded requests among the intervals.
    let peak = memory.iter().map(|(_, mb)| *mb).reduce(f64::max);
    let mut sample = latencies(&produced).with("peak resident memory, MB", peak);
    for (end_ns, mb) in memory {
        let latency = latency_in(&produced, &(end_ns - interval_ns..end_ns));
        let values = [
            (P50, latency.us(0.5)),
            (P99, latency.us(0.99)),
            (RESIDENT, mb),
        ];
        // An interval in which no request was due has a latency of zero.
        for (metric, value) in values.into_iter().filter(|(_, value)| *value > 0.0) {
            let points = sample.series.entry(metric.to_owned()).or_default();
            points.push(((end_ns - began_ns) as f64 / 1e9, value));
        }
    }
    Ok(sample)
}

/// Returns a topic with 512 MiB in one partition, whose start is in no cache.
pub(super) fn history(deployment: &mut Deployment) -> Result<[Topic; 1]> {
    const TOPIC: &str = "history";
    deployment.prepare_once(TOPIC, |deployment| {
        fill(&[deployment.create_named(TOPIC, 1, &[])?], 512)?;
        evict_caches(deployment)
    })?;
    let history = [deployment.topic(TOPIC, 1, 0)];
    // Reading to the end displaces the start from the broker's cache of recent disk reads.
    Consumer::DRAINING.run(&history, Duration::from_secs(60))?;
    Ok(history)
}

/// Returns the MB/s at which `consumer` reads `history`. Fails unless the data came from the disk.
fn read_cold(deployment: &Deployment, history: &[Topic], consumer: Consumer) -> Result<f64> {
    let (consumed, usage) =
        deployment.usage_during(|| consumer.run(history, deployment.duration))?;
    ensure_cold(usage.read_bytes, consumed.bytes)?;
    Ok(consumed.mb_per_second())
}

/// Measures one consumer that reads from the disk.
pub(crate) fn cold_read(deployment: &mut Deployment) -> Result<Sample> {
    let history = history(deployment)?;
    let consumer = Consumer {
        wait: WaitMode::Spin,
        ..Consumer::REREADING
    };
    Ok(Sample::of(
        READ_RATE,
        read_cold(deployment, &history, consumer)?,
    ))
}

/// Measures consumers of a topic that is small enough to stay in the tail cache.
pub(crate) fn cached_read(deployment: &mut Deployment, consumers: usize) -> Result<Sample> {
    let topics = deployment.create_topics(1, &[])?;
    fill(&topics, 32)?;
    let topics = vec![topics[0].clone(); consumers];
    let (consumed, usage) =
        deployment.usage_during(|| Consumer::REREADING.run(&topics, deployment.duration))?;
    Ok(Sample::of(READ_RATE, consumed.mb_per_second())
        .with(GIGABYTE_CPU, usage.cpu_seconds * 1e9 / consumed.bytes))
}

/// Measures 2,000 unbatched records per second.
pub(crate) fn small_requests(deployment: &mut Deployment) -> Result<Sample> {
    let topics = deployment.create_topics(1, &[])?;
    Ok(latencies(
        &SMALL_REQUESTS.run(&topics, deployment.duration)?,
    ))
}

/// Measures small requests beside large batches at half of the disk's write rate, which is given in
/// MB/s.
pub(crate) fn beside_bulk_producer(deployment: &mut Deployment, disk_rate: f64) -> Result<Sample> {
    let bytes_per_second = disk_rate * 1e6 / 2.0;
    let rate = (bytes_per_second / LARGE_BATCH_BYTES as f64).ceil() as u64;
    let mut producers = LARGE_BATCHES;
    producers.mode = LoadMode::Open { rate };
    let small = deployment.create_topics(1, &[])?;
    let bulk = producers.create_topics(deployment)?;
    let duration =
        Duration::from_secs_f64(BULK_BYTES_MAX / bytes_per_second).min(deployment.duration);

    let (result, produced) = alongside(
        || SMALL_REQUESTS.run(&small, duration),
        || producers.run(&bulk, duration),
    )?;
    Ok(latencies(&result).with(BACKGROUND_SHARE, produced.per_second() / rate as f64))
}

/// Measures small requests beside a cold reader at half of the disk's read rate, which is given in
/// MB/s.
pub(crate) fn beside_cold_reader(deployment: &mut Deployment, disk_rate: f64) -> Result<Sample> {
    let history = history(deployment)?;
    let small = deployment.create_topics(1, &[])?;
    let consumer = Consumer {
        bytes_per_second_max: disk_rate * 1e6 / 2.0,
        ..Consumer::REREADING
    };
    let (rate, result) = alongside(
        || read_cold(deployment, &history, consumer),
        || SMALL_REQUESTS.run(&small, deployment.duration),
    )?;
    Ok(latencies(&result).with(BACKGROUND_SHARE, rate / (disk_rate / 2.0)))
}
