//! Benchmarks a broker with Kafka's own `ProducerPerformance` and `ConsumerPerformance`, and parses
//! what they print. The clients have their default settings.

use anyhow::{Context, Result, ensure};

use super::bulk::PARTITIONS;
use super::traffic::RECORD_BYTES;
use crate::deployment::process::{command, output, script};
use crate::deployment::{Deployment, balanced_replicas};
use crate::sample::{GIGABYTE_CPU, P99, READ_RATE, Sample, WRITE_RATE};

/// The tools take a record count instead of a duration. This many are sent for each second of
/// `--seconds`.
const RECORDS_PER_SECOND: f64 = 50_000.0;
/// Limits three replicas, including the warm-up, to about 8 GB.
const RECORDS_MAX: u64 = 2_000_000;
/// The time after which a tool is killed.
const TIMEOUT_SECONDS: &str = "600";

/// Measures the producer on a new topic.
pub(crate) fn producer(deployment: &mut Deployment) -> Result<Sample> {
    let topic = deployment.create_assigned(&balanced_replicas(PARTITIONS), &[])?;
    produce(deployment, &topic)
}

/// Measures the consumer on a topic that the producer has just written.
pub(crate) fn consumer(deployment: &mut Deployment) -> Result<Sample> {
    let topic = deployment.create_assigned(&balanced_replicas(PARTITIONS), &[])?;
    produce(deployment, &topic)?;
    let ToolRun { printed, sample } =
        run_tool(deployment, &topic, "ConsumerPerformance --timeout 60000")?;
    let rate = parse_consumer(&printed, records(deployment))?;
    Ok(sample.with(READ_RATE, megabytes(rate)))
}

fn produce(deployment: &Deployment, topic: &str) -> Result<Sample> {
    let warm_up = records(deployment) / 4;
    let tool = format!(
        "ProducerPerformance --warmup-records {warm_up} --record-size {RECORD_BYTES} --throughput \
         -1"
    );
    let ToolRun { printed, sample } = run_tool(deployment, topic, &tool)?;
    let ProducerSummary { rate, p99_ms } = parse_producer(&printed, records(deployment) - warm_up)?;
    Ok(sample
        .with(WRITE_RATE, megabytes(rate))
        .with(P99, p99_ms * 1e3))
}

/// Returns the number of records, of which the first quarter is the producer's warm-up.
fn records(deployment: &Deployment) -> u64 {
    ((RECORDS_PER_SECOND * deployment.duration.as_secs_f64()) as u64).min(RECORDS_MAX) * 4 / 3
}

fn megabytes(records: f64) -> f64 {
    records * RECORD_BYTES as f64 / 1e6
}

/// The result of running one of Kafka's tools.
struct ToolRun {
    /// The tool's standard output.
    printed: String,
    /// The brokers' CPU time.
    sample: Sample,
}

/// Runs a class with its arguments on the clients' CPUs.
fn run_tool(deployment: &Deployment, topic: &str, tool: &str) -> Result<ToolRun> {
    let addr = deployment.addrs[0];
    let records = records(deployment);
    let words = format!(
        "client org.apache.kafka.tools.{tool} --bootstrap-server {addr} --topic {topic} \
         --num-records {records}"
    );
    let mut tool = command("timeout", &deployment.client_cpus);
    tool.args(["--foreground", TIMEOUT_SECONDS]);
    tool.arg(script("peers/kafka")).args(words.split(' '));

    let (printed, usage) = deployment.usage_during(|| output(&mut tool))?;
    let cost = usage.cpu_seconds * 1e3 / megabytes(records as f64);
    let sample = Sample::of(GIGABYTE_CPU, cost);
    Ok(ToolRun { printed, sample })
}

/// The results of `ProducerPerformance` after its warm-up.
struct ProducerSummary {
    /// Records per second.
    rate: f64,
    p99_ms: f64,
}

/// Parses the producer's output. Fails unless `records` were acknowledged.
fn parse_producer(output: &str, records: u64) -> Result<ProducerSummary> {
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
    Ok(ProducerSummary {
        rate: field("records/sec")?,
        p99_ms: field("ms 99th")?,
    })
}

/// Returns the records per second, without the time to join the group. Fails unless `records` were
/// consumed.
fn parse_consumer(output: &str, records: u64) -> Result<f64> {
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
        let summary = parse_producer(output, 300).unwrap();
        assert_eq!(summary.rate, 20.5);
        assert_eq!(summary.p99_ms, 7.0);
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
