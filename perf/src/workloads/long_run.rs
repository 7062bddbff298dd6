//! The `long` workload: one uninterrupted open loop, whose latency and memory are reported for each interval.

use std::ops::Range;
use std::time::Duration;

use anyhow::ensure;

use super::WorkloadsArgs;
use super::catalog::{PARTITIONS, RETENTION, Workload};
use super::deployment::{System, Topic};
use super::metric::{self, Sample};
use super::results::result_id;
use super::session::Session;
use super::traffic::{self, Producers};
use crate::clock::now_ns;
use crate::histogram::LatencyHistogram;
use crate::load::LoadMode;
use crate::machine::{self, alongside, in_parallel};
use crate::report::number;

const INTERVALS: u32 = 60;

const RECORDS_PER_BATCH: usize = 10;

/// The topics and processes of one system.
struct Target {
    topics: Vec<Topic>,
    pids: Vec<u32>,
}

/// Runs the workload on every system, and saves its intervals.
pub(super) fn run(session: &mut Session<'_>, args: &WorkloadsArgs) -> anyhow::Result<()> {
    let systems = session.systems();
    let at_once = if args.long_concurrent {
        systems.len()
    } else {
        1
    };
    let title = format!(
        "{} records/s for {} s, {}",
        number(args.long_rate as f64),
        args.long_seconds,
        if at_once > 1 {
            "both systems at the same time"
        } else {
            "one system at a time"
        }
    );
    for group in systems.chunks(at_once) {
        let targets: Vec<_> = group
            .iter()
            .map(|system| prepare(session, *system))
            .collect();
        let _paused = session.isolate(group)?;
        eprintln!("running {group:?}: {title}");
        let outcomes = in_parallel(targets, |target| {
            Ok(target.and_then(|target| measure(&target, args)))
        })?;
        for (system, outcome) in group.iter().zip(outcomes) {
            let id = result_id(&Workload::Long.name(), session.plan.nodes, *system);
            match outcome {
                Ok(intervals) => {
                    for (index, (sample, latency)) in (0..).zip(&intervals) {
                        session.save_interval((&id, &title), index, sample, latency)?;
                    }
                }
                Err(error) => session.report(&id, 0, Err(error))?,
            }
            session.clean_up(*system);
        }
    }
    Ok(())
}

fn prepare(session: &mut Session<'_>, system: System) -> anyhow::Result<Target> {
    let deployment = session.deployment(system)?;
    Ok(Target {
        topics: deployment.create_topics(PARTITIONS, RETENTION)?,
        pids: deployment.pids()?,
    })
}

fn measure(
    target: &Target,
    args: &WorkloadsArgs,
) -> anyhow::Result<Vec<(Sample, LatencyHistogram)>> {
    let duration = Duration::from_secs(args.long_seconds);
    let rate = args.long_rate / RECORDS_PER_BATCH as u64;
    let producers = Producers::new(4, RECORDS_PER_BATCH, LoadMode::Open { rate });
    let (produced, memory) = alongside(
        || producers.run(&target.topics, duration),
        || sample_memory(&target.pids, duration / INTERVALS),
    )?;
    ensure!(
        produced.spans.len() as u64 == produced.latency.len(),
        "too many requests to record each one; lower --long-rate or --long-seconds"
    );
    let intervals = (1..).zip(memory).map(|(count, (period, resident_mb))| {
        let latency = traffic::latency_in(&produced, &period);
        let sample = vec![
            (
                metric::ELAPSED,
                (duration * count / INTERVALS).as_secs_f64(),
            ),
            (metric::P50, latency.us(0.5) / 1e3),
            (metric::P99, latency.us(0.99) / 1e3),
            (metric::RESIDENT, resident_mb),
        ];
        (sample, latency)
    });
    Ok(intervals.collect())
}

/// Returns each interval, with the resident memory of all `pids` at its end in MB.
fn sample_memory(pids: &[u32], interval: Duration) -> anyhow::Result<Vec<(Range<u64>, f64)>> {
    let (began_ns, interval_ns) = (now_ns(), u64::try_from(interval.as_nanos())?);
    let samples = (1..=u64::from(INTERVALS)).map(|count| {
        let end_ns = began_ns + count * interval_ns;
        std::thread::sleep(Duration::from_nanos(end_ns.saturating_sub(now_ns())));
        let kib: u64 = pids.iter().copied().map(machine::resident_kib).sum();
        (end_ns - interval_ns..end_ns, kib as f64 * 1024.0 / 1e6)
    });
    Ok(samples.collect())
}
