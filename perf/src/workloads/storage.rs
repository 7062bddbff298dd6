//! Benchmarks of the storage engine: the device flushes per produce request, and the speed of log
//! compaction and its effect on a producer.
//!
//! Both observe the broker from outside, through /sys, /proc and the data directory.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use tailwater_record::{BatchBuilder, NewRecord};

use crate::client::{SyncProducer, check};
use crate::clock::unix_ms;
use crate::deployment::Deployment;
use crate::histogram::LatencyHistogram;
use crate::load::frames::SplitMix64;
use crate::machine;
use crate::sample::Sample;

const COMPACTED: &str = "compacted";
/// The time for compaction to start and to finish. The cleaner checks each log every 15 s.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(360);
/// The bytes that the broker must read from disk before compaction counts as started. Smaller
/// amounts may be file system metadata or pages of the WAL's staging buffer.
const BEGUN_READ_BYTES: f64 = 8e6;
/// The interval between scans of the segment files.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Compaction counts as finished when nothing has changed for this long.
const QUIET: Duration = Duration::from_secs(2);

/// Measures requests with 1 KiB for each partition. One WAL batch serves all partitions of a shard,
/// so a request should cost one flush. The device's counter includes other processes' flushes.
pub(crate) fn flushes(deployment: &mut Deployment, partitions: usize) -> Result<Sample> {
    let topic = &deployment.create_topics(partitions, &[])?[0];
    let device = machine::block_device(deployment.dir());
    let flushes = || {
        device
            .as_deref()
            .and_then(device_flushes)
            .unwrap_or(f64::NAN)
    };

    // Count the device's flushes while the broker is idle, for comparison.
    let idle = flushes();
    std::thread::sleep(QUIET);
    let before = flushes();

    let requests = deployment.scaled(1200);
    let mut producer = SyncProducer::new(topic, 1024)?.spinning();
    let mut times = LatencyHistogram::default();
    deployment.as_client(|| (0..requests).try_for_each(|_| times.time(|| producer.produce())))?;
    Ok(Sample::of_latency(&times)
        .with(
            "flushes per request",
            (flushes() - before) / requests as f64,
        )
        .with(
            "flushes per idle second",
            (before - idle) / QUIET.as_secs_f64(),
        ))
}

/// Returns the number of flushes that a block device has completed.
fn device_flushes(device: &str) -> Option<f64> {
    let stat = std::fs::read_to_string(format!("/sys/block/{device}/stat")).ok()?;
    stat.split_whitespace().nth(15)?.parse().ok()
}

/// Compacts 1 GiB of which nearly all is superseded, and measures a closed loop on the same shard
/// meanwhile.
pub(crate) fn compaction(deployment: &mut Deployment) -> Result<Sample> {
    let segment_bytes = deployment.scaled(64 << 20).max(1 << 20).to_string();
    let configs = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", &segment_bytes),
        // No log exceeds this ratio, so compaction starts only when it is lowered.
        ("min.cleanable.dirty.ratio", "1.0"),
    ];
    deployment.create_named(COMPACTED, 1, &configs)?;

    let producer = SyncProducer::new(&deployment.create_topics(1, &[])?[0], 1024)?.spinning();
    let batches: Vec<Bytes> = (0..500).map(keyed_batch).collect();
    let mut client = deployment.client();
    let count = deployment.scaled(1 << 30) / batches[0].len();
    for batch in batches.iter().cycle().take(count) {
        for result in client.produce(COMPACTED, &[0], batch)? {
            check(result.error_code, "Produce")?;
        }
    }
    // Wait until the broker has moved the records from its write-ahead log to the segments.
    std::thread::sleep(QUIET);
    let megabytes = (count * batches[0].len()) as f64 / 1e6;
    deployment.as_client(|| watch_compaction(deployment, producer, megabytes))
}

/// Builds a batch of 280 records of 200 bytes, with random keys out of 100,000.
pub(super) fn keyed_batch(seed: u64) -> Bytes {
    let mut noise = SplitMix64::new(seed);
    let mut builder = BatchBuilder::new();
    for _ in 0..280 {
        let key = format!("key-{:07}", noise.next_u64() % 100_000);
        builder.push(NewRecord {
            timestamp: unix_ms(),
            key: Some(key.as_bytes()),
            value: Some(&noise.bytes(200)),
            headers: &[],
        });
    }
    builder.build().to_vec().into()
}

/// The signs by which the progress of compaction shows from outside the broker.
#[derive(PartialEq)]
struct Progress {
    /// The size of the segments that compaction has written.
    cleaned_bytes: u64,
    /// The bytes that the broker has read from disk. The producer causes only writes, so nearly all
    /// reads are compaction's.
    read_bytes: f64,
}

fn progress(deployment: &Deployment) -> Progress {
    let mut files = machine::files_below(deployment.dir());

    // A segment that compaction has written has one more dot in its name than other segments.
    files.retain(|(path, _)| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".log") && name.split('.').count() == 3
    });
    Progress {
        cleaned_bytes: files.iter().map(|(_, file)| file.len()).sum(),
        read_bytes: deployment.total(machine::disk_read_bytes),
    }
}

/// Enables compaction of a log of `megabytes`, and measures `producer` before, during and after it.
fn watch_compaction(
    deployment: &Deployment,
    mut producer: SyncProducer,
    megabytes: f64,
) -> Result<Sample> {
    let start = Instant::now();
    let mut last = progress(deployment);
    deployment
        .control()?
        .alter(COMPACTED, &[("min.cleanable.dirty.ratio", "0.0")])?;
    let mut produce = |times: &mut LatencyHistogram, duration| {
        ensure!(start.elapsed() < COMPACTION_TIMEOUT, "compaction timed out");
        times.repeat_for(duration, || producer.produce())
    };

    // Produce until compaction begins.
    let mut before = LatencyHistogram::default();
    let has_not_begun = |now: Progress| {
        now.cleaned_bytes == 0 && now.read_bytes < last.read_bytes + BEGUN_READ_BYTES
    };
    while has_not_begun(progress(deployment)) {
        produce(&mut before, POLL_INTERVAL)?;
    }

    // Produce until compaction has made no progress for `QUIET`.
    let mut during = LatencyHistogram::default();
    let began = Instant::now();
    let mut took = POLL_INTERVAL;
    let mut peak_mb = 0.0;
    let ((), usage) = deployment.usage_during(|| {
        while began.elapsed() < took + QUIET {
            produce(&mut during, POLL_INTERVAL)?;
            peak_mb = deployment.memory_mb("VmRSS").max(peak_mb);
            let now = progress(deployment);
            if now != last {
                took = began.elapsed();
                last = now;
            }
        }
        Ok(())
    })?;

    let mut after = LatencyHistogram::default();
    produce(&mut after, deployment.duration)?;
    Ok(Sample::of_latency(&during)
        .with_histogram("latency before compaction", &before)
        .with_histogram("latency after compaction", &after)
        .with("compacted MB/s", megabytes / took.as_secs_f64())
        .with("size before, MB", megabytes)
        .with("size after, MB", last.cleaned_bytes as f64 / 1e6)
        .with("broker CPU including the producer's, s", usage.cpu_seconds)
        .with("peak resident memory, MB", peak_mb))
}
