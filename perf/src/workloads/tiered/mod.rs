//! Benchmarks of tiered storage and of encryption at rest. The broker needs the feature `cloud`.
//!
//! Most benchmarks restart the broker with a bucket on a local S3 server, and write a topic whose
//! closed segments are uploaded and then deleted locally. They then measure reads of that history,
//! or a producer beside the uploads.

pub(crate) mod diskless;
mod manifest;

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use tailwater_shards::RunConfig;

use super::traffic::{Traffic, latencies};
use crate::client::{SyncConsumer, SyncProducer};
use crate::clock::{WAIT_MAX, nanos, timed, wait_until};
use crate::deployment::s3_server::{self, BUCKET};
use crate::deployment::{Deployment, METRICS_REUSE, Topic, process};
use crate::machine::{alongside, in_parallel};
use crate::sample::{BACKGROUND_SHARE, ELAPSED, GIGABYTE_CPU, READ_RATE, RESIDENT, Sample};
use crate::{http, load};

pub(crate) const ROUND_TRIPS: &str = "round trips";
/// The topic that is read.
const TOPIC: &str = "history";
/// The size of a record. Each is a batch of its own.
const RECORD_BYTES: usize = 250_000;
/// The time that a broker gets for deferred writes, and for the bucket requests of its startup.
const SETTLE: Duration = Duration::from_millis(800);

/// The place where a topic's closed segments are kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tier {
    Local,
    Remote,
}

fn gigabytes(records: usize) -> f64 {
    (records * RECORD_BYTES) as f64 / 1e9
}

/// Returns the deployment's own directory in the bucket.
fn prefix(deployment: &Deployment) -> String {
    let name = deployment.dir().file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Replaces the broker with one that uses the bucket at `url`.
fn use_bucket(deployment: &mut Deployment, url: &str) -> Result<()> {
    let flags = ["--remote-storage", url, "--remote-task-interval=100ms"];

    // Add the flags to the broker's command. `enable_admin` then restarts the broker without its
    // data, and with the admin API that serves `/metrics`.
    deployment.process(1).command.args(flags);
    deployment.enable_admin()
}

fn use_s3(deployment: &mut Deployment) -> Result<()> {
    let environment = s3_server::environment(deployment.testbed.s3()?.addr);
    deployment.process(1).command.envs(environment);
    use_bucket(deployment, &format!("s3://{BUCKET}/{}", prefix(deployment)))
}

/// Creates a topic with `segment_records` records in each segment. In the remote tier, local
/// segments are deleted once they are uploaded.
fn create(
    deployment: &Deployment,
    name: &str,
    tier: Tier,
    segment_records: usize,
) -> Result<Topic> {
    let segment_bytes = (segment_records * RECORD_BYTES + RECORD_BYTES / 2).to_string();
    let is_remote = (tier == Tier::Remote).to_string();
    let configs = [
        ("segment.bytes", segment_bytes.as_str()),
        ("remote.storage.enable", &is_remote),
        ("local.retention.bytes", "1"),
    ];
    deployment.create_named(name, 1, &configs)
}

/// Creates [`TOPIC`], with its first `records` records in four segments that are only in `tier`.
fn create_history(deployment: &Deployment, tier: Tier, records: usize) -> Result<()> {
    let topic = create(deployment, TOPIC, tier, records / 4)?;
    // One more record closes the last segment.
    write(&topic, records + 1, Duration::ZERO)?;
    sleep(SETTLE);

    let mut control = deployment.control()?;
    wait_until("the local segments are deleted", || {
        // Frequent polls would add to the broker's CPU time.
        sleep(Duration::from_millis(50));
        Ok(tier == Tier::Local
            || control
                .remote_status(TOPIC)
                .is_ok_and(|status| status.local_log_start >= records as i64))
    })
}

/// Produces at most one record per `interval` on average.
fn write(topic: &Topic, records: usize, interval: Duration) -> Result<()> {
    let mut producer = SyncProducer::new(topic, RECORD_BYTES)?;
    let began = Instant::now();
    for sent in 0..u32::try_from(records)? {
        sleep((interval * sent).saturating_sub(began.elapsed()));
        producer.produce()?;
    }
    Ok(())
}

/// Fetches these offsets of [`TOPIC`], at most one per `interval` on average. Returns the
/// milliseconds that it took.
fn read(deployment: &Deployment, offsets: Range<usize>, interval: Duration) -> Result<f64> {
    let mut consumer = SyncConsumer::new(deployment.addrs[0], TOPIC, 0, 500);
    consumer.offset = offsets.start as i64;
    let began = Instant::now();
    while consumer.offset < offsets.end as i64 {
        ensure!(began.elapsed() < WAIT_MAX, "timed out reading {TOPIC}");
        let received = u32::try_from(consumer.offset - offsets.start as i64)?;
        sleep((interval * received).saturating_sub(began.elapsed()));
        consumer.send()?;
        consumer.receive()?;
    }
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Uploads 500 MB unless that was done, and returns the number of records.
fn uploaded(deployment: &mut Deployment) -> Result<usize> {
    let records = deployment.scaled(2000);
    deployment.prepare_once(TOPIC, |deployment| {
        use_s3(deployment)?;
        create_history(deployment, Tier::Remote, records)
    })?;
    Ok(records)
}

/// Measures one consumer of remote data, after a restart that empties the broker's caches.
pub(crate) fn consume(deployment: &mut Deployment) -> Result<Sample> {
    let records = uploaded(deployment)?;
    deployment.restart(Signal::TERM)?;
    let ms = deployment.as_client(|| read(deployment, 0..records, Duration::ZERO))?;
    Ok(Sample::of(READ_RATE, gigabytes(records) * 1e6 / ms))
}

/// Measures eight parallel downloads of the objects that [`consume`] reads.
pub(crate) fn download(deployment: &mut Deployment) -> Result<Sample> {
    const THREADS: usize = 8;
    uploaded(deployment)?;
    let server = deployment.testbed.s3()?;
    let objects = server.objects(&prefix(deployment), ".log")?;
    let download = |thread| -> Result<u64> {
        let paths = objects.iter().skip(thread).step_by(THREADS);
        paths
            .map(|path| http::download(&format!("http://{}{path}", server.addr)))
            .sum()
    };

    let downloads = timed(|| in_parallel(0..THREADS, download))?;
    let bytes: u64 = downloads.value.iter().sum();
    Ok(Sample::of(
        READ_RATE,
        bytes as f64 / 1e3 / downloads.elapsed_ms,
    ))
}

/// Counts the bucket requests of writing and of reading, each including those of a startup.
pub(crate) fn requests(deployment: &mut Deployment) -> Result<Sample> {
    let size = gigabytes(uploaded(deployment)?);
    let count = |deployment: &Deployment, mut sample: Sample, verb| {
        sleep(METRICS_REUSE);
        let page = deployment.metrics()?;
        for name in ["put", "get", "list", "delete"] {
            let series = format!("tailwater_remote_requests_total{{operation=\"{name}\"");
            let count = http::metric_sum(&page, &series)?;
            sample = sample.with(&format!("{name}s per GB {verb}"), count / size);
        }
        anyhow::Ok(sample)
    };

    let sample = count(deployment, Sample::default(), "written")?;
    consume(deployment)?;
    count(deployment, sample, "read")
}

/// Measures the first fetch after a restart, from the middle of a segment, with 50 ms added to each
/// bucket request.
pub(crate) fn first_record(deployment: &mut Deployment) -> Result<Sample> {
    use_s3(deployment)?;
    create_history(deployment, Tier::Remote, 160)?;
    let server = deployment.testbed.s3()?;
    let addr = server.addr;
    let small_objects = server.objects(&prefix(deployment), "/index")?;

    // Returns the times of the first fetch and of one small request, with `ms` of delay.
    let mut with_delay = |ms| {
        let proxy = s3_server::start_proxy(addr, Duration::from_millis(ms))?;
        deployment
            .process(1)
            .command
            .envs(s3_server::environment(proxy));
        deployment.restart(Signal::TERM)?;
        sleep(SETTLE);
        let url = format!("http://{proxy}{}", small_objects[0]);
        let request_ms = timed(|| http::download(&url))?.elapsed_ms;
        anyhow::Ok((read(deployment, 60..61, Duration::ZERO)?, request_ms))
    };
    // The first read fills the S3 server's caches, so that the transfer takes the same time on both
    // sides.
    with_delay(0)?;
    let (slow_fetch_ms, slow_request_ms) = with_delay(50)?;
    let (fast_fetch_ms, fast_request_ms) = with_delay(0)?;

    // Each sequential bucket request adds the delay once. Round the count, or noise would decide
    // whether 3 is at most 3.
    let round_trips =
        ((slow_fetch_ms - fast_fetch_ms) / (slow_request_ms - fast_request_ms)).round();
    Ok(Sample::of(ROUND_TRIPS, round_trips)
        .with(ELAPSED, slow_fetch_ms)
        .with("one small request, ms", slow_request_ms))
}

/// Measures 1,000 small requests per second, while another producer writes 25 MB/s to `tier` in
/// segments of 16 MB, and a consumer reads `read_records` remote records at the same rate.
pub(crate) fn produce(
    deployment: &mut Deployment,
    tier: Tier,
    read_records: usize,
) -> Result<Sample> {
    const INTERVAL: Duration = Duration::from_millis(10);
    const RECORDS: usize = 160;
    use_s3(deployment)?;
    super::traffic::warm_up(deployment)?;
    create_history(deployment, Tier::Remote, RECORDS)?;
    deployment.restart(Signal::TERM)?;

    let bulk = create(deployment, "bulk", tier, 64)?;
    let duration = INTERVAL * RECORDS as u32;
    // A segment is then about to close, as in a steady state.
    write(&bulk, 48, Duration::ZERO)?;
    let small = create(deployment, "small", Tier::Local, 4000)?;
    let mut load = Traffic::open(4, 1000)
        .parked()
        .load(&small, duration * 7 / 8);
    load.warm_up_ns = nanos(duration / 8);

    let background = || {
        alongside(
            || write(&bulk, RECORDS, INTERVAL),
            || read(deployment, 0..read_records, INTERVAL),
        )
    };
    let (result, background) = alongside(
        || load::run(&load),
        || deployment.as_client(|| timed(background)),
    )?;

    let mut control = deployment.control()?;
    wait_until("a segment is uploaded", || {
        Ok(tier == Tier::Local || control.remote_status(&bulk.name)?.size_bytes > 0)
    })?;
    let share = duration.as_secs_f64() * 1e3 / background.elapsed_ms;
    Ok(latencies(&result).with(BACKGROUND_SHARE, share))
}

/// Measures the broker's CPU time to write 100 MB and to read them once from `tier`.
pub(crate) fn cpu(deployment: &mut Deployment, tier: Tier) -> Result<Sample> {
    use_s3(deployment)?;
    super::traffic::warm_up(deployment)?;
    let records = deployment.scaled(400).max(20);
    let ((), writing) = deployment.usage_during(|| create_history(deployment, tier, records))?;
    deployment.restart(Signal::TERM)?;
    let (_, reading) = deployment.usage_during(|| read(deployment, 0..records, Duration::ZERO))?;
    let seconds = writing.cpu_seconds + reading.cpu_seconds;
    Ok(Sample::of(GIGABYTE_CPU, seconds / gigabytes(records)))
}

/// Does the same as [`cpu`] with encryption at rest.
pub(crate) fn encrypted_cpu(deployment: &mut Deployment, tier: Tier) -> Result<Sample> {
    let key = "0123456789abcdef".repeat(4);
    let flag = format!("--encryption-key=command:echo {key}");
    deployment.process(1).command.arg(flag);
    cpu(deployment, tier)
}

/// Measures the time from exec to ListOffsets, and memory, with four uploaded segments and `added`
/// more.
pub(crate) fn startup(deployment: &mut Deployment, added: usize) -> Result<Sample> {
    let bucket = deployment.dir().join("bucket");
    let added = deployment.scaled(added);
    std::fs::create_dir(&bucket)?;
    let url = format!("file://{}", bucket.display());
    use_bucket(deployment, &url)?;
    create_history(deployment, Tier::Remote, 20)?;

    // Add the segments to the partition's manifest, which is the bucket's list of its segments,
    // while the broker is stopped. The bucket's API needs the broker's async runtime.
    deployment.process(1).stop(Signal::TERM)?;
    let extend = move |_| {
        let adding = manifest::add_segments(bucket.clone(), added as i64);
        async move { adding.await.expect("the manifest is extended") }
    };
    tailwater_shards::run(RunConfig::new(vec![deployment.broker_cpu]), extend)?.join()?;

    // Restore the broker from the bucket, so that it learns of the added segments.
    let data_dir = &deployment.nodes[0].data_dir;
    std::fs::remove_dir_all(data_dir)?;
    process::output(
        deployment
            .tailwater("restore --data-dir")
            .arg(data_dir)
            .arg(url),
    )?;
    deployment.start_nodes()?;
    wait_until("the broker has all remote segments", || {
        let segments = http::metric_sum(&deployment.metrics()?, "tailwater_topic_remote_segments");
        Ok(segments.is_ok_and(|count| count > added as f64))
    })?;

    let responded_ms = deployment.restart(Signal::TERM)?;
    let listed_ms = timed(|| deployment.control()?.log_start(TOPIC))?.elapsed_ms;
    sleep(SETTLE);
    Ok(Sample::of(ELAPSED, responded_ms + listed_ms).with(RESIDENT, deployment.memory_mb("VmRSS")))
}
