//! The measurements of `tailwater-perf targets`, on standalone brokers with one CPU each.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, ValueEnum};

use super::deployment::{Deployment, System, Topic};
use super::metric::{self, Sample};
use super::session::Session;
use super::traffic::{self, Consumer, MIB, Producers};
use super::{CommonArgs, TARGETS_SUITE};
use crate::cluster::interleaved;
use crate::load::LoadMode;
use crate::machine::alongside;
use crate::poller::WaitMode;
use crate::references::{self, RawDisk};

/// The names under which the measurements are saved.
pub(super) const DISK: &str = "disk";
pub(super) const BULK: &str = "bulk-producer";
pub(super) const COLD: &str = "cold-reader";
pub(super) const TLS: &str = "tls-consumers";
pub(super) const SMALL: &str = "small-requests";
pub(super) const BESIDE_BULK: &str = "beside-bulk-producer";
pub(super) const BESIDE_COLD: &str = "beside-cold-reader";

const BULK_BATCH_BYTES: usize = 256 << 10;
/// The number of connections and of partitions of the bulk producer.
const BULK_WIDTH: usize = 8;
/// The most that the rate-limited bulk producer writes.
const BULK_BYTES_MAX: f64 = 4e9;
const HISTORY_BYTES: f64 = 512.0 * MIB;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(60);
/// The share of a cold reader's bytes that must come from the disk. Below it, the result would describe a cache.
const FROM_DISK_MIN: f64 = 0.75;
/// Enough consumers that the broker encrypts one response while the client decrypts another.
const TLS_CONSUMERS: usize = 4;
const SMALL_PRODUCERS: Producers = Producers::new(4, 1, LoadMode::Open { rate: 2000 });

/// The options of `tailwater-perf targets`.
#[derive(Args)]
pub(crate) struct TargetsArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// An earlier Tailwater binary to measure in the same rounds. The TLS target is relative to it.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Output directory, on the file system to measure.
    #[arg(long, value_name = "DIR", default_value = "target/perf-targets")]
    out: PathBuf,
    /// Groups of targets to measure, separated by commas. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<TargetGroup>,
}

/// Targets that share their measurements.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TargetGroup {
    /// Write amplification, throughput and CPU time of large batches.
    Produce,
    /// Throughput of a consumer that reads from the disk.
    ColdRead,
    /// Throughput of consumers that read from memory over TLS.
    Tls,
    /// Latency of small requests beside a bulk producer and beside a cold reader.
    Latency,
}

/// Measures the targets and prints their table. A missed target is a result; only a failed measurement is an error.
pub(crate) fn run_targets(args: &TargetsArgs) -> anyhow::Result<()> {
    let (duration, rounds) = (args.common.duration, args.common.rounds);
    let mut session = Session::open(
        TARGETS_SUITE,
        &args.common,
        args.baseline.as_deref(),
        &args.out,
    )?;
    let has = |group| args.only.is_empty() || args.only.contains(&group);
    let systems = session.systems();
    for order in interleaved(&systems, rounds).chunks(systems.len()) {
        let round = order[0].0;
        let (write_rate, read_rate) = disk_rates(&mut session, round, duration)?;
        for &(_, system) in order {
            if has(TargetGroup::Produce) {
                session.measure(BULK, system, round, |it| bulk_produce(it, duration))?;
            }
            if system == System::Kafka {
                continue;
            }
            if has(TargetGroup::ColdRead) {
                session.measure(COLD, system, round, |it| cold_read(it, duration))?;
            }
            if has(TargetGroup::Tls) {
                session.measure(TLS, system, round, |it| tls_fetch(it, duration))?;
            }
            if has(TargetGroup::Latency) {
                session.measure(SMALL, system, round, |it| {
                    small_requests(&it.create_topics(1, &[])?, duration)
                })?;
                session.measure(BESIDE_COLD, system, round, |it| {
                    beside_cold_reader(it, read_rate / 2.0, duration)
                })?;
                session.measure(BESIDE_BULK, system, round, |it| {
                    beside_bulk_producer(it, write_rate / 2.0, duration)
                })?;
            }
        }
    }
    session.finish()
}

/// Measures, saves and returns the bytes per second that the disk writes and reads without a broker.
fn disk_rates(
    session: &mut Session<'_>,
    round: u32,
    duration: Duration,
) -> anyhow::Result<(f64, f64)> {
    let _paused = session.isolate(&[])?;
    let (dir, cpu) = (&session.plan.scratch, session.plan.broker_cpu);
    let duration_ns = u64::try_from(duration.as_nanos())?;
    let read_rate = RawDisk::new(dir)?.reads(cpu, duration_ns / 2)?;
    let write_rate = references::bulk_writes(dir, cpu, duration_ns)?;
    let sample = vec![
        (metric::DISK_WRITE_RATE, write_rate / 1e6),
        (metric::DISK_READ_RATE, read_rate / 1e6),
    ];
    session.report(DISK, round, Ok(sample))?;
    Ok((write_rate, read_rate))
}

/// Returns producers whose requests have a single record of 256 KiB.
fn bulk_producers(mode: LoadMode) -> Producers {
    let mut producers = Producers::new(BULK_WIDTH, 1, mode);
    producers.shape.value_bytes = BULK_BATCH_BYTES;
    producers
}

fn bulk_produce(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(BULK_WIDTH, &[])?;
    bulk_producers(LoadMode::Closed { depth: 1 }).saturate(deployment, &topics, duration)
}

/// Returns a topic of one partition whose start is in no cache, after writing it if necessary.
fn history(deployment: &mut Deployment) -> anyhow::Result<Vec<Topic>> {
    if deployment.history.is_none() {
        let mut topics = deployment.create_topics(1, &[])?;
        traffic::fill(&topics, HISTORY_BYTES)?;
        traffic::evict_caches(deployment)?;
        deployment.history = topics.pop();
    }
    let history: Vec<Topic> = deployment.history.iter().cloned().collect();
    // Reading to the end displaces the start from the broker's cache of recent disk reads.
    Consumer::DRAINING.run(&history, HISTORY_TIMEOUT)?;
    Ok(history)
}

/// Returns the MB/s at which `consumer` reads `history`. Fails unless they came from the disk.
fn read_cold(
    deployment: &Deployment,
    history: &[Topic],
    consumer: Consumer,
    duration: Duration,
) -> anyhow::Result<f64> {
    let (consumed, usage) = deployment.usage_during(|| consumer.run(history, duration))?;
    ensure!(
        usage.read_bytes >= FROM_DISK_MIN * consumed.bytes,
        "the reads were served from a cache: {} bytes consumed, but only {} read from disk",
        consumed.bytes,
        usage.read_bytes
    );
    Ok(consumed.mb_per_second())
}

fn cold_read(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let history = history(deployment)?;
    let consumer = Consumer {
        wait: WaitMode::Spin,
        ..Consumer::REREADING
    };
    Ok(vec![(
        metric::CONSUME_RATE,
        read_cold(deployment, &history, consumer, duration)?,
    )])
}

fn tls_fetch(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(1, &[])?;
    // Small enough to stay in the tail cache.
    traffic::fill(&topics, 32.0 * MIB)?;
    let topics = vec![deployment.over_tls(&topics[0])?; TLS_CONSUMERS];
    let (consumed, usage) =
        deployment.usage_during(|| Consumer::REREADING.run(&topics, duration))?;
    Ok(vec![
        (metric::CONSUME_RATE, consumed.mb_per_second()),
        (
            metric::CONSUME_CPU,
            usage.cpu_seconds * 1e9 / consumed.bytes,
        ),
    ])
}

fn small_requests(topics: &[Topic], duration: Duration) -> anyhow::Result<Sample> {
    let result = SMALL_PRODUCERS.run(topics, duration)?;
    Ok(vec![
        (metric::P50, result.latency.us(0.5) / 1e3),
        (metric::P99, result.latency.us(0.99) / 1e3),
        (metric::SEND_DELAY, result.send_delay.us(0.99) / 1e3),
    ])
}

fn beside_bulk_producer(
    deployment: &mut Deployment,
    bytes_per_second: f64,
    duration: Duration,
) -> anyhow::Result<Sample> {
    let small = deployment.create_topics(1, &[])?;
    let bulk = deployment.create_topics(BULK_WIDTH, &[])?;
    let rate = (bytes_per_second / BULK_BATCH_BYTES as f64).ceil() as u64;
    let producers = bulk_producers(LoadMode::Open { rate });
    let duration = Duration::from_secs_f64(
        duration
            .as_secs_f64()
            .min(BULK_BYTES_MAX / bytes_per_second),
    );
    let (mut sample, produced) = alongside(
        || small_requests(&small, duration),
        || producers.run(&bulk, duration),
    )?;
    sample.push((
        metric::BACKGROUND_SHARE,
        produced.per_second() / rate as f64,
    ));
    Ok(sample)
}

fn beside_cold_reader(
    deployment: &mut Deployment,
    bytes_per_second: f64,
    duration: Duration,
) -> anyhow::Result<Sample> {
    let history = history(deployment)?;
    let small = deployment.create_topics(1, &[])?;
    let consumer = Consumer {
        bytes_per_second_max: bytes_per_second,
        ..Consumer::REREADING
    };
    let (mb_per_second, mut sample) = alongside(
        || read_cold(deployment, &history, consumer, duration),
        || small_requests(&small, duration),
    )?;
    sample.push((
        metric::BACKGROUND_SHARE,
        mb_per_second * 1e6 / bytes_per_second,
    ));
    Ok(sample)
}
