//! Runs Kafka's own `ProducerPerformance` and `ConsumerPerformance`, with the clients' default settings.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

use super::catalog::PARTITIONS;
use super::deployment::Deployment;
use super::metric::{self, Sample};
use super::traffic::RECORD_BYTES;
use crate::cluster::balanced_replicas;

/// The tools take a record count instead of a duration. This many are sent for each second of `--seconds`.
const RECORDS_PER_SECOND: f64 = 50_000.0;
/// Limits three replicas, including the warm-up, to about 8 GB.
const RECORDS_MAX: u64 = 2_000_000;
/// The time after which a tool is killed.
const TIMEOUT_SECONDS: &str = "600";

/// Produces to a new topic, then consumes it.
pub(super) fn measure(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topic = deployment.create_topic(&balanced_replicas(PARTITIONS), &[])?;
    let measured = ((RECORDS_PER_SECOND * duration.as_secs_f64()) as u64).min(RECORDS_MAX);
    let warm_up = measured / 3;
    let records = measured + warm_up;
    let common = format!(
        "--bootstrap-server {} --topic {topic} --num-records {records}",
        deployment.addrs()[0]
    );
    let run = |command: String| deployment.usage_during(|| run_tool(deployment, &command));

    let (output, producing) = run(format!(
        "ProducerPerformance {common} --warmup-records {warm_up} --record-size {RECORD_BYTES} --throughput -1"
    ))?;
    let (produce_rate, p99_ms) = parse_producer(&output, measured)?;
    let (output, consuming) = run(format!("ConsumerPerformance {common} --timeout 60000"))?;
    let consume_rate = parse_consumer(&output, records)?;

    let mb = |records: f64| records * RECORD_BYTES as f64 / 1e6;
    let gb = mb(records as f64) / 1e3;
    Ok(vec![
        (metric::PRODUCE_RATE, mb(produce_rate)),
        (metric::P99, p99_ms),
        (metric::PRODUCE_CPU, producing.cpu_seconds / gb),
        (metric::CONSUME_RATE, mb(consume_rate)),
        (metric::CONSUME_CPU, consuming.cpu_seconds / gb),
    ])
}

/// Runs a tool on the clients' CPUs and returns its output. `command` is a class name and its arguments.
fn run_tool(deployment: &Deployment, command: &str) -> anyhow::Result<String> {
    let cpus: Vec<String> = deployment
        .client_cpus
        .iter()
        .map(usize::to_string)
        .collect();
    let output = Command::new("timeout")
        .args([
            "--foreground",
            TIMEOUT_SECONDS,
            "taskset",
            "-c",
            &cpus.join(","),
        ])
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/peers/kafka-tool"))
        .args(command.split(' '))
        .stdin(Stdio::null())
        .output()
        .context("cannot run timeout")?;
    ensure!(
        output.status.success(),
        "{command} failed with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the records per second and the p99 in ms after the warm-up. Fails unless `records` were acknowledged.
fn parse_producer(output: &str, records: u64) -> anyhow::Result<(f64, f64)> {
    let field = |label: &str| {
        let summary = output
            .lines()
            .rfind(|line| line.contains("steady state") && line.contains("99th"));
        let field = summary.and_then(|line| line.split(", ").find(|field| field.contains(label)));
        let value = field.and_then(|field| field.split(' ').next()?.parse::<f64>().ok());
        value.with_context(|| format!("ProducerPerformance did not print {label:?}: {output}"))
    };
    let sent = field("records sent")?;
    ensure!(
        sent >= records as f64,
        "ProducerPerformance sent only {sent} of {records} records"
    );
    Ok((field("records/sec")?, field("ms 99th")?))
}

/// Returns the records per second, without the time to join the group. Fails unless `records` were consumed.
fn parse_consumer(output: &str, records: u64) -> anyhow::Result<f64> {
    let column = |name: &str| {
        let header = output.lines().find(|line| line.starts_with("start.time"));
        let index = header.and_then(|line| line.split(", ").position(|column| column == name));
        let value = index.and_then(|index| {
            output
                .lines()
                .last()?
                .split(", ")
                .nth(index)?
                .parse::<f64>()
                .ok()
        });
        value.with_context(|| format!("ConsumerPerformance did not print {name}: {output}"))
    };
    let consumed = column("data.consumed.in.nMsg")?;
    ensure!(
        consumed >= records as f64,
        "ConsumerPerformance read only {consumed} of {records} records"
    );
    column("fetch.nMsg.sec")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_steady_state_of_producer_and_rejects_lost_records() {
        let output = "400 records sent, 10.0 records/sec (0.01 MB/sec), 9.00 ms avg latency, 99.00 ms max latency, \
                      5 ms 50th, 70 ms 95th, 80 ms 99th, 90 ms 99.9th.\n\
                      300 steady state records sent, 20.5 records/sec (0.02 MB/sec), 4.00 ms avg latency, \
                      9.00 ms max latency, 3 ms 50th, 6 ms 95th, 7 ms 99th, 8 ms 99.9th.\n";
        assert_eq!(parse_producer(output, 300).unwrap(), (20.5, 7.0));
        assert!(parse_producer(output, 301).is_err());
        assert!(parse_producer("", 0).is_err());
    }

    #[test]
    fn parses_fetch_rate_of_consumer_and_rejects_missing_records() {
        let output = "start.time, end.time, data.consumed.in.MB, MB.sec, data.consumed.in.nMsg, nMsg.sec, \
                      rebalance.time.ms, fetch.time.ms, fetch.MB.sec, fetch.nMsg.sec\n\
                      2026-01-01 10:00:00:000, 2026-01-01 10:00:02:000, 0.39, 0.19, 400, 200.0, 1000, 1000, 0.39, 400.5\n";
        assert_eq!(parse_consumer(output, 400).unwrap(), 400.5);
        assert!(parse_consumer(output, 401).is_err());
    }
}
