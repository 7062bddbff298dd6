//! Benchmarks of a three-node cluster: its memory when idle, and its stability under saturating
//! load. A stable cluster neither changes leaders nor fences brokers merely because it is busy.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::traffic::Traffic;
use crate::clock::retry;
use crate::deployment::{Deployment, METRICS_REUSE, Topic};
use crate::http::metric_sum;
use crate::machine::{in_parallel, status_bytes};
use crate::sample::{RESIDENT, Sample, WRITE_RATE};

pub(crate) const FENCINGS: &str = "fencings";
pub(crate) const BATCHED: Traffic = Traffic::closed(2, 4).parked().partitions(3).records(64);
const UNBATCHED: Traffic = Traffic::closed(16, 1).parked().partitions(3);

/// Measures the largest node, 3 s after the cluster has formed.
pub(crate) fn memory(deployment: &mut Deployment) -> Result<Sample> {
    std::thread::sleep(Duration::from_secs(3));
    let mut sample = Sample::default();
    for (metric, field) in [(RESIDENT, "VmRSS"), ("anonymous memory, MB", "RssAnon")] {
        let mut largest = 0;
        for node in &deployment.nodes {
            let bytes = status_bytes(node.process.pid()?, field);
            ensure!(bytes > 0, "a node has exited");
            largest = bytes.max(largest);
        }
        sample = sample.with(metric, largest as f64 / 1e6);
    }
    Ok(sample)
}

/// Saturates every node with batched and unbatched loads for five times the usual duration of a
/// measurement. Counts the leader changes, fencings, controller elections and ISR shrinks
/// meanwhile.
pub(crate) fn saturation(deployment: &mut Deployment) -> Result<Sample> {
    let mut loads = Vec::new();
    for traffic in [BATCHED, UNBATCHED] {
        let topics = traffic.create_topics(deployment)?;
        loads.extend(topics.into_iter().map(|topic| (traffic, topic)));
    }

    let before = role_changes(deployment, &loads)?;
    let duration = deployment.duration * 5;
    let outcomes = in_parallel(&loads, |(traffic, topic)| {
        Ok(follow_leader(deployment, traffic, topic, duration))
    })?;
    let bytes: f64 = outcomes.iter().map(|outcome| outcome.bytes).sum();
    let restarts: f64 = outcomes.iter().map(|outcome| outcome.restarts).sum();
    ensure!(bytes > 0.0, "no load ran to its end");
    // Wait for fresh metrics. Meanwhile the metadata also reaches a fenced node, which only then
    // logs that it was fenced.
    std::thread::sleep(METRICS_REUSE);

    let mut sample = role_changes(deployment, &loads)?;
    for (metric, total) in &mut sample.values {
        *total -= before.values[metric];
    }
    Ok(sample
        .with(WRITE_RATE, bytes / 1e6 / duration.as_secs_f64())
        .with("restarted loads", restarts))
}

/// The result of [`follow_leader`].
struct LoadOutcome {
    /// The bytes that the last attempt produced.
    bytes: f64,
    restarts: f64,
}

/// Runs a load, and restarts it on the current leader when it fails, as after a leader change.
fn follow_leader(
    deployment: &Deployment,
    traffic: &Traffic,
    topic: &Topic,
    duration: Duration,
) -> LoadOutcome {
    let attempt = |left| {
        let id = deployment.client().partitions(&topic.name)?[0].leader_id.0;
        let index = usize::try_from(id - 1).context("there is no leader")?;
        traffic.run(&[deployment.topic(&topic.name, 1, index)], left)
    };

    let began = Instant::now();
    let mut restarts = 0.0;
    while let Some(left) = duration.checked_sub(began.elapsed()) {
        match attempt(left) {
            Ok(result) => {
                return LoadOutcome {
                    bytes: traffic.produced_bytes(&result),
                    restarts,
                };
            }
            Err(_) => restarts += 1.0,
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    LoadOutcome {
        bytes: 0.0,
        restarts,
    }
}

/// Returns running totals of leader changes and, for Tailwater, of fencings, controller activations
/// and ISR shrinks.
fn role_changes(deployment: &Deployment, loads: &[(Traffic, Topic)]) -> Result<Sample> {
    let mut epochs = 0;
    for (_, topic) in loads {
        epochs += retry(|| deployment.client().partitions(&topic.name))?[0].leader_epoch;
    }
    let totals = Sample::of("leader changes", f64::from(epochs));
    if deployment.system.is_kafka() {
        return Ok(totals);
    }

    let logs = deployment.nodes.iter().map(|node| node.process.log());
    let logs = logs.collect::<Result<String>>()?;
    let metrics = deployment.metrics()?;
    let count = |message: &str| logs.matches(message).count() as f64;
    let activations = count("this node is now the active controller");
    // A changed message or log level must not look like a count of zero.
    ensure!(
        activations > 0.0 && logs.contains("this broker is unfenced"),
        "the logs do not record elections and fencings; check TAILWATER_LOG"
    );

    let shrinks = metric_sum(&metrics, "tailwater_isr_shrinks_total")?
        + metric_sum(&metrics, "tailwater_isr_fast_shrinks_total")?;
    Ok(totals
        .with(FENCINGS, count("this broker is fenced"))
        .with("controller activations", activations)
        .with("ISR shrinks", shrinks))
}
