//! Measurements of a healthy cluster: latency, CPU time, memory, and stability under saturating load.
//!
//! The load generator writes to one broker, so each load has a topic of one partition and looks up its leader.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::System;
use super::local_cluster::{LocalCluster, balanced_replicas};
use super::requests::{BrokerClient, LONG_TIMEOUT};
use super::results::{Metric, Samples};
use crate::frames::RequestShape;
use crate::load::{self, Load, LoadMode};
use crate::machine;
use crate::poller::WaitMode;
use crate::security::ClientSecurity;

const RECORD_BYTES: usize = 1024;
const RECORDS_PER_BATCH: usize = 64;
pub(super) const LATENCY_TOPIC: &str = "latency";
/// The wait after a load, so that its CPU time includes work that a broker defers.
const DEFERRED_WORK: Duration = Duration::from_millis(300);

/// A load on one topic.
#[derive(Clone, Copy)]
struct Workload {
    records: usize,
    connections: usize,
    mode: LoadMode,
}

const BATCHED: Workload = Workload {
    records: RECORDS_PER_BATCH,
    connections: 2,
    mode: LoadMode::Closed { depth: 4 },
};
const UNBATCHED: Workload = Workload {
    records: 1,
    connections: 16,
    mode: LoadMode::Closed { depth: 1 },
};

impl Workload {
    /// Returns the load, which runs on the `nth` CPU from the last.
    fn load(
        self,
        addr: SocketAddr,
        topic: &str,
        nth: usize,
        duration: Duration,
    ) -> anyhow::Result<Load> {
        let cpus = machine::usable_cpus()?;
        Ok(Load {
            addr,
            security: ClientSecurity::default(),
            topic: topic.to_owned(),
            partitions: 1,
            acks: -1,
            shape: RequestShape {
                value_bytes: RECORD_BYTES,
                key_bytes: 0,
                records: self.records,
                batches: 1,
            },
            connections: self.connections,
            mode: self.mode,
            // The brokers need every core.
            wait: WaitMode::Park,
            readers: Vec::new(),
            cpus: vec![cpus[cpus.len() - 1 - nth % cpus.len()]],
            warm_up_ns: 0,
            duration_ns: u64::try_from(duration.as_nanos())?,
        })
    }
}

/// Returns the resident and anonymous memory of each node.
pub(super) fn memory(cluster: &LocalCluster) -> anyhow::Result<Samples> {
    let mut samples = Vec::new();
    for (metric, field) in [
        (Metric::IdleRss, "VmRSS"),
        (Metric::IdleAnonymous, "RssAnon"),
    ] {
        for node in &cluster.nodes {
            let kib = machine::status_kib(node.pid()?, field);
            ensure!(kib > 0, "node {} has exited", node.id);
            samples.push((metric, kib as f64 * 1024.0 / 1e6));
        }
    }
    Ok(samples)
}

/// Prepares [`LATENCY_TOPIC`], on which Kafka fsyncs every record as Tailwater does, and returns its leader.
pub(super) fn prepare_latency(cluster: &mut LocalCluster) -> anyhow::Result<SocketAddr> {
    let configs: &[_] = match cluster.system {
        System::Kafka => &[("flush.messages", "1")],
        _ => &[],
    };
    cluster.prepare_topic(LATENCY_TOPIC, &[[1, 2, 3]], configs)?;
    Ok(cluster.node(1).listeners.clients)
}

/// Sends unbatched records as fast as possible, so that the JVM compiles the request path.
pub(super) fn warm_up(leader: SocketAddr, duration: Duration) -> anyhow::Result<()> {
    load::run(&UNBATCHED.load(leader, LATENCY_TOPIC, 0, duration)?).map(drop)
}

/// Returns the p50 and p99 of an open loop with `rate` records per second.
pub(super) fn latency(
    leader: SocketAddr,
    rate: u64,
    duration: Duration,
) -> anyhow::Result<Samples> {
    let workload = Workload {
        records: 1,
        connections: 4,
        mode: LoadMode::Open { rate },
    };
    let load = Load {
        warm_up_ns: 200_000_000,
        ..workload.load(leader, LATENCY_TOPIC, 0, duration)?
    };
    let latency = load::run(&load)?.latency;
    let ms = |quantile| latency.us(quantile) / 1e3;
    Ok(vec![
        (Metric::LatencyP50, ms(0.5)),
        (Metric::LatencyP99, ms(0.99)),
    ])
}

/// Returns the CPU time of all nodes per MB of record values, with a batched load on each node.
pub(super) fn cpu(cluster: &mut LocalCluster, duration: Duration) -> anyhow::Result<Samples> {
    let topics = prepare_topics(cluster, &[BATCHED; 3])?;
    let cpu_ns = |cluster: &LocalCluster| -> anyhow::Result<u64> {
        cluster
            .nodes
            .iter()
            .map(|node| node.pid().map(machine::cpu_ns))
            .sum()
    };
    let before_ns = cpu_ns(cluster)?;
    let (mb, errors) = run_all(cluster, &topics, duration)?;
    if let Some(error) = errors.into_iter().next() {
        return Err(error);
    }
    std::thread::sleep(DEFERRED_WORK);
    let cpu_ms = cpu_ns(cluster)?.saturating_sub(before_ns) as f64 / 1e6;
    Ok(vec![
        (Metric::CpuPerMb, cpu_ms / mb),
        (Metric::BatchedThroughput, mb / duration.as_secs_f64()),
    ])
}

/// Saturates every node with batched and unbatched loads, and returns the changes of roles that this caused.
pub(super) fn saturation(
    cluster: &mut LocalCluster,
    duration: Duration,
) -> anyhow::Result<Samples> {
    let topics = prepare_topics(cluster, &[[BATCHED; 3], [UNBATCHED; 3]].concat())?;
    let before = role_changes(cluster, &topics)?;
    let (mb, errors) = run_all(cluster, &topics, duration)?;
    if let Some(error) = errors.first() {
        println!(
            "{} loads were restarted, the first after: {error:#}",
            errors.len()
        );
    }
    // A node logs that it was fenced only once the metadata has reached it.
    std::thread::sleep(Duration::from_secs(1));
    let after = role_changes(cluster, &topics)?;
    let changes = after.into_iter().zip(before);
    let changes = changes.map(|((metric, after), (_, before))| (metric, after - before));
    Ok(changes
        .chain([(Metric::SaturatedThroughput, mb / duration.as_secs_f64())])
        .collect())
}

/// Deletes the topics of [`cpu`] and [`saturation`], whose logs a killed node would otherwise have to recover.
pub(super) fn delete_topics(cluster: &mut LocalCluster) {
    let mut client = BrokerClient::new(cluster.node(1).listeners.clients, LONG_TIMEOUT);
    // They are numbered without gaps, so the first that does not exist is the end.
    let mut index = 0;
    while client.delete_topic(&load_topic(index)).is_ok() {
        index += 1;
    }
}

fn load_topic(index: usize) -> String {
    format!("load-{index}")
}

/// Prepares a topic for each workload, with the leaders on consecutive nodes.
fn prepare_topics(
    cluster: &mut LocalCluster,
    workloads: &[Workload],
) -> anyhow::Result<Vec<(String, Workload)>> {
    let mut topics = Vec::new();
    for (workload, replicas) in workloads.iter().zip(balanced_replicas(workloads.len())) {
        let topic = load_topic(topics.len());
        cluster.prepare_topic(&topic, &[replicas], &[])?;
        topics.push((topic, *workload));
    }
    Ok(topics)
}

/// Runs the workloads concurrently. A load that fails, as after a leader change, is restarted. Returns the MB that
/// the loads that did not fail had acknowledged, and the errors.
fn run_all(
    cluster: &LocalCluster,
    topics: &[(String, Workload)],
    duration: Duration,
) -> anyhow::Result<(f64, Vec<anyhow::Error>)> {
    let brokers = cluster.brokers();
    let deadline = Instant::now() + duration;
    let run_once = |nth: usize, left: Duration| {
        let (topic, workload) = &topics[nth];
        let leader = BrokerClient::new(brokers[0].1, LONG_TIMEOUT).partitions(topic)?[0].leader_id;
        let leader = brokers.iter().find(|(id, _)| *id == leader.0);
        let (_, addr) = leader.with_context(|| format!("{topic} has no leader"))?;
        load::run(&workload.load(*addr, topic, nth, left)?)
    };
    let run = |nth: usize| {
        let mut errors = Vec::new();
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match run_once(nth, left) {
                Ok(result) => return (result.handled, errors),
                Err(error) => errors.push(error),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        (0, errors)
    };
    let (mut records, mut errors) = (0, Vec::new());
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..topics.len())
            .map(|nth| scope.spawn(move || run(nth)))
            .collect();
        for thread in threads {
            let (handled, failures) = thread.join().expect("a load does not panic");
            records += handled;
            errors.extend(failures);
        }
    });
    ensure!(
        records > 0 || !errors.is_empty(),
        "no record was acknowledged"
    );
    Ok((records as f64 * RECORD_BYTES as f64 / 1e6, errors))
}

/// Returns running totals of leader changes and, for Tailwater, of fencings, controller activations and ISR shrinks.
fn role_changes(
    cluster: &mut LocalCluster,
    topics: &[(String, Workload)],
) -> anyhow::Result<Samples> {
    let mut epochs = 0;
    for (topic, _) in topics {
        epochs +=
            cluster.retry(1, LONG_TIMEOUT, |client| client.partitions(topic))?[0].leader_epoch;
    }
    let mut totals = vec![(Metric::LeaderChanges, f64::from(epochs))];
    if cluster.system == System::Tailwater {
        let (mut logs, mut metrics) = (String::new(), String::new());
        for node in &cluster.nodes {
            logs += &node.log()?;
            metrics += &node.metrics()?;
        }
        let count = |message: &str| logs.matches(message).count() as f64;
        let activations = count("this node is now the active controller");
        // A changed message or log level must not look like a count of zero.
        ensure!(
            activations > 0.0 && logs.contains("this broker is unfenced"),
            "the logs do not record elections and fencings; check TAILWATER_LOG"
        );
        let shrinks = counter_sum(&metrics, "tailwater_isr_shrinks_total")?
            + counter_sum(&metrics, "tailwater_isr_fast_shrinks_total")?;
        totals.extend([
            (Metric::Fencings, count("this broker is fenced")),
            (Metric::ControllerActivations, activations),
            (Metric::IsrShrinks, shrinks),
        ]);
    }
    Ok(totals)
}

/// Returns the sum of a metric over all its labels. Fails if it is absent, which must not look like zero.
fn counter_sum(metrics: &str, name: &str) -> anyhow::Result<f64> {
    let series = metrics
        .lines()
        .filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values
        .reduce(|sum, value| sum + value)
        .with_context(|| format!("/metrics has no {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_summed_over_labels_and_must_exist() {
        let metrics = "# TYPE a counter\na{shard=\"0\"} 2\na{shard=\"1\"} 3\nab 7\n";
        assert_eq!(counter_sum(metrics, "a").ok(), Some(5.0));
        assert_eq!(counter_sum(metrics, "ab").ok(), Some(7.0));
        assert!(counter_sum(metrics, "b").is_err());
    }
}
