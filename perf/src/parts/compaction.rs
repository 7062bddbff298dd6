//! Measures produce latency before, during and after log compaction on the same shard, and the compaction's throughput
//! and cost.

use std::path::Path;
use std::time::{Duration, Instant};

use super::blocking_connection::BlockingConnection;
use super::target::Target;
use super::{PartsPlan, frames, ns, responses};
use crate::histogram::LatencyHistogram;
use crate::machine;
use crate::report::{number, percentiles};
use crate::table::Table;

/// Bytes written before compaction starts. Nearly all records are superseded by later ones.
const LOADED_BYTES: usize = 1 << 30;
const SEGMENT_BYTES: usize = 64 << 20;
const KEYS: u64 = 100_000;
const RECORDS: usize = 280;
const VALUE_BYTES: usize = 200;
/// Number of distinct batches, sent round-robin.
const BATCHES: u64 = 500;
const COMPACTED: &str = "compacted";
const BESIDE: &str = "beside";
const BESIDE_BYTES: usize = 1024;
/// Timeout for compaction to start. The cleaner checks each log every 15 s.
const BEGIN_MAX: Duration = Duration::from_secs(60);
/// The bytes that the broker must read from disk before compaction counts as started. Smaller amounts may be file
/// system metadata or pages of the WAL's staging buffer.
const BEGUN_READ_BYTES: u64 = 8 << 20;
const END_MAX: Duration = Duration::from_secs(300);
/// Interval between scans of the segment files, checked after each request.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Compaction counts as finished when nothing has changed for this long.
const QUIET: Duration = Duration::from_secs(2);

pub fn measure(plan: &PartsPlan) {
    let mut target = Target::one_shard(plan);
    let segment_bytes = (plan.count(SEGMENT_BYTES)).to_string();
    let configs = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", segment_bytes.as_str()),
        // No log exceeds this ratio, so compaction starts only when the benchmark lowers it.
        ("min.cleanable.dirty.ratio", "1.0"),
    ];
    target.topic(COMPACTED, 1, &configs);
    target.topic(BESIDE, 1, &[]);
    let (phases, facts) = plan.as_client(|| {
        load(&target, plan.count(LOADED_BYTES));
        // Wait for unflushed data to reach the segments.
        std::thread::sleep(Duration::from_secs(2));
        watch(plan, &mut target)
    });
    println!("\n1 KiB, acks=all, closed loop, one connection, client busy-polls");
    let mut table = Table::new(&["compaction", "requests", "us p50 / p99 / p99.9", "max, us"]);
    for (name, times) in ["before", "during", "after"].iter().zip(&phases) {
        table.row(&[
            (*name).to_owned(),
            times.len().to_string(),
            percentiles(times),
            number(times.max_us()),
        ]);
    }
    drop(table);
    println!("\n{facts}");
}

fn load(target: &Target, bytes: usize) {
    let mut line = BlockingConnection::open(target.broker.addr)
        .expect("the broker accepts the connection or request");
    let mut batches: Vec<Vec<u8>> = (0..BATCHES)
        .map(|seed| frames::keyed_batch(RECORDS, VALUE_BYTES, KEYS, seed))
        .map(|batch| frames::produce(COMPACTED, &[0], &batch))
        .collect();
    let mut sent = 0;
    while sent < bytes {
        for frame in &mut batches {
            line.send(frame)
                .expect("the broker accepts the connection or request");
            sent += frame.len();
            responses::produced(&line.receive().expect("the broker responds"));
        }
    }
}

/// Returns the total size of the segments written by compaction, and of all segments.
fn segments(data: &Path) -> (u64, u64) {
    let (mut made, mut all) = (0, 0);
    let mut pending = vec![data.to_owned()];
    while let Some(path) = pending.pop() {
        let Ok(entries) = std::fs::read_dir(path) else {
            continue;
        };
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => pending.push(entry.path()),
                Ok(meta) if name.ends_with(".log") => {
                    let cleaned = name.split('.').count() == 3;
                    made += if cleaned { meta.len() } else { 0 };
                    all += meta.len();
                }
                _ => {}
            }
        }
    }
    (made, all)
}

/// Triggers compaction and produces in a closed loop. Returns the produce latencies before, during and after
/// compaction, and a summary.
fn watch(plan: &PartsPlan, target: &mut Target) -> ([LatencyHistogram; 3], String) {
    let (data, id) = (target.data(), target.id());
    let line = BlockingConnection::open(target.broker.addr)
        .expect("the broker accepts the connection or request");
    let mut line = line.spinning();
    let mut frame = frames::produce(BESIDE, &[0], &frames::batch(BESIDE_BYTES));
    let before = segments(&data).1;
    let now = [("min.cleanable.dirty.ratio", "0.0")];
    target
        .control
        .alter(COMPACTED, &now)
        .expect("the topic configuration is updated");
    let read = || machine::disk_read_bytes(id);
    let mut phases = [
        LatencyHistogram::default(),
        LatencyHistogram::default(),
        LatencyHistogram::default(),
    ];
    let (start, mut phase, mut looked) = (Instant::now(), 0, Instant::now());
    // The producer causes only writes, so nearly all of the broker's disk reads come from compaction.
    let (mut changed, mut began, mut last) = (start, start, (0, read()));
    let (mut cpu, mut took, mut rss_kib) = (0, Duration::ZERO, 0);
    loop {
        let at = Instant::now();
        line.send(&mut frame).expect("the request is sent");
        responses::produced(&line.receive().expect("the broker responds"));
        phases[phase].record(ns(at.elapsed()));
        if looked.elapsed() < POLL_INTERVAL {
            continue;
        }
        looked = Instant::now();
        let now = (segments(&data).0, read());
        let rss = machine::resident_kib(id);
        match phase {
            0 if now.0 != last.0 || now.1 > last.1 + BEGUN_READ_BYTES => {
                (phase, began, changed, cpu) = (1, looked, looked, target.cpu_ns());
                last = now;
            }
            0 => assert!(
                start.elapsed() < BEGIN_MAX,
                "timed out waiting for compaction to start"
            ),
            1 => {
                rss_kib = rss_kib.max(rss);
                if now != last {
                    (changed, took, last) = (looked, looked - began, now);
                } else if changed.elapsed() > QUIET {
                    (phase, changed, cpu) = (2, looked, target.cpu_ns().saturating_sub(cpu));
                }
                assert!(
                    began.elapsed() < END_MAX,
                    "timed out waiting for compaction to finish"
                );
            }
            _ if changed.elapsed() > plan.duration(5) => break,
            _ => {}
        }
    }
    let mib = |bytes: u64| bytes >> 20;
    let after = segments(&data);
    let facts = format!(
        "compacted {} MiB to {} MiB in {:.1} s ({:.0} MiB/s); broker CPU time until {} s after compaction, including produce requests: {:.1} s; peak RSS {} MiB",
        mib(before),
        mib(after.0),
        took.max(POLL_INTERVAL).as_secs_f64(),
        mib(before) as f64 / took.max(POLL_INTERVAL).as_secs_f64(),
        QUIET.as_secs(),
        cpu as f64 / 1e9,
        rss_kib >> 10,
    );
    (phases, facts)
}
