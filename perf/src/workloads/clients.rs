//! Benchmarks of the maximum throughput of third-party producers: librdkafka and the Java client.
//! Each producer runs as a subprocess on the client's core. It reports when its warm-up ends, and
//! how many records were acknowledged after that.
//!
//! Both use their default settings, which include acks=all. They send incompressible 1 KiB records
//! without keys to a topic with [`PARTITIONS`] partitions.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use rdkafka::ClientConfig;
use rdkafka::client::ClientContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer, ProducerContext};

use crate::deployment::Deployment;
use crate::deployment::process::{command, script};
use crate::machine::cpu_ns;
use crate::sample::{RECORD_CPU, RECORD_RATE, Sample};

/// Partition count of the target topic.
pub(crate) const PARTITIONS: usize = 16;

const VALUE_BYTES: usize = 1024;
/// Java needs a longer warm-up for JIT compilation.
const JAVA_WARM_UP: Duration = Duration::from_secs(6);
const WARM_UP: Duration = Duration::from_secs(1);
/// Time allowed for a failed client to print its error and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Records sent between two clock reads.
const STRIDE: usize = 256;

/// The number of records acknowledged to a client, and the time that took.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ProducerThroughput {
    pub(crate) records: u64,
    pub(crate) nanos: u64,
}

impl ProducerThroughput {
    pub(crate) fn per_second(&self) -> f64 {
        self.records as f64 * 1e9 / self.nanos.max(1) as f64
    }
}

/// A third-party producer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Client {
    Librdkafka,
    Java,
}

impl Client {
    /// Measures the producer's maximum throughput, and the broker's CPU time.
    pub(crate) fn measure(self, deployment: &mut Deployment) -> anyhow::Result<Sample> {
        let topic = &deployment.create_topics(PARTITIONS, &[])?[0];
        let cpu = &topic.client_cpus[..1];
        let (mut command, warm_up) = match self {
            Self::Librdkafka => {
                let mut own = command(std::env::current_exe()?, cpu);
                own.arg("librdkafka");
                (own, WARM_UP)
            }
            Self::Java => (java("Produce", &[], cpu), JAVA_WARM_UP),
        };
        command.arg(topic.leader.to_string()).arg(&topic.name);
        command.args([warm_up, deployment.duration].map(|time| time.as_millis().to_string()));

        // Read the broker's CPU time at the beginning and at the end of the client's measurement.
        let mut process = ClientProcess::spawn(&mut command)?;
        let mut spent_ns = Vec::new();
        let reached = process
            .listen(|| spent_ns.push(deployment.total(cpu_ns)))
            .with_context(|| format!("{self:?} failed{}", process.error_output()))?;
        let cpu_us = (spent_ns[1] - spent_ns[0]) / 1e3 / reached.records as f64;
        Ok(Sample::of(RECORD_RATE, reached.per_second()).with(RECORD_CPU, cpu_us))
    }
}

/// Returns the command for a Java class in `perf/drivers`.
pub(super) fn java(class: &str, jvm_options: &[&str], cpus: &[usize]) -> Command {
    let mut java = command(script("peers/kafka"), cpus);
    java.arg("client")
        .args(jvm_options)
        .arg(script(&format!("drivers/{class}.java")));
    java
}

/// A client subprocess whose output is read, killed on drop.
pub(super) struct ClientProcess(pub(super) Child);

impl ClientProcess {
    pub(super) fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(Self(command.spawn()?))
    }

    /// Reads the client's two output lines: `begin`, then `end RECORDS NANOSECONDS`. Calls
    /// `on_line` after each.
    fn listen(&mut self, mut on_line: impl FnMut()) -> anyhow::Result<ProducerThroughput> {
        let output = self.0.stdout.take().context("stdout is piped")?;
        let mut lines = BufReader::new(output).lines();
        let mut next = || lines.next().transpose();

        let first = next()?.context("the client exited during warm-up")?;
        anyhow::ensure!(first == "begin", "unexpected client output {first:?}");
        on_line();
        let last = next()?.context("the client exited before reporting a result")?;
        on_line();

        let mut words = last.strip_prefix("end ").unwrap_or_default().split(' ');
        let mut number = || {
            let value = words.next().and_then(|word| word.parse::<u64>().ok());
            value.with_context(|| format!("unexpected client output {last:?}"))
        };
        let records = number()?;
        let nanos = number()?;
        Ok(ProducerThroughput { records, nanos })
    }

    /// Returns the last line that a failed client wrote to stderr, after giving it time to exit.
    pub(super) fn error_output(&mut self) -> String {
        let began = Instant::now();
        while began.elapsed() < EXIT_TIMEOUT && matches!(self.0.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(10));
        }
        // Kill the client first: stderr does not reach EOF while it runs.
        let _ = self.0.kill();
        let lines = self
            .0
            .stderr
            .take()
            .map(|stderr| BufReader::new(stderr).lines());
        let last = lines.and_then(|lines| lines.map_while(Result::ok).last());
        last.map_or(String::new(), |line| format!(" ({line})"))
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Delivery report counters of the librdkafka producer.
#[derive(Default)]
struct Delivered {
    acknowledged: AtomicU64,
    refused: AtomicU64,
}

#[derive(Clone, Default)]
struct Deliveries(Arc<Delivered>);

impl ClientContext for Deliveries {}

impl ProducerContext for Deliveries {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        let counter = match result {
            Ok(_) => &self.0.acknowledged,
            Err(_) => &self.0.refused,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Runs the librdkafka producer. This is the main function of its subprocess.
pub(crate) fn librdkafka(
    addr: SocketAddr,
    topic: &str,
    warm_up: Duration,
    duration: Duration,
) -> anyhow::Result<()> {
    let deliveries = Deliveries::default();
    let producer: BaseProducer<Deliveries> = ClientConfig::new()
        .set("bootstrap.servers", addr.to_string())
        .create_with_context(deliveries.clone())?;
    let mut noise = crate::load::frames::SplitMix64::new(1);
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| noise.next_u64() as u8).collect();

    let began = Instant::now();

    // The time and the acknowledged count at the end of the warm-up.
    let mut counted: Option<(Instant, u64)> = None;
    loop {
        for _ in 0..STRIDE {
            send_blocking(&producer, topic, &value)?;
        }
        producer.poll(Duration::ZERO);

        let refused = deliveries.0.refused.load(Ordering::Relaxed);
        anyhow::ensure!(refused == 0, "delivery of {refused} records failed");
        let acknowledged = deliveries.0.acknowledged.load(Ordering::Relaxed);
        match counted {
            None if began.elapsed() >= warm_up => {
                print_line("begin")?;
                counted = Some((Instant::now(), acknowledged));
            }
            Some((since, before)) if since.elapsed() >= duration => {
                let nanos = since.elapsed().as_nanos();
                print_line(&format!("end {} {nanos}", acknowledged - before))?;
                producer.purge(rdkafka::producer::PurgeConfig::default().queue().inflight());
                return Ok(());
            }
            _ => {}
        }
    }
}

/// Enqueues one record, polling for delivery reports while the producer's queue is full.
fn send_blocking(
    producer: &BaseProducer<Deliveries>,
    topic: &str,
    value: &[u8],
) -> anyhow::Result<()> {
    loop {
        let record = BaseRecord::<(), [u8]>::to(topic).payload(value);
        match producer.send(record) {
            Ok(()) => return Ok(()),
            Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), _)) => {
                producer.poll(Duration::from_millis(1));
            }
            Err((error, _)) => return Err(error.into()),
        }
    }
}

fn print_line(line: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(script: &str) -> anyhow::Result<(ProducerThroughput, usize)> {
        let child = Command::new("sh")
            .args(["-c", script])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut process = ClientProcess(child);
        let mut times = 0;
        let reached = process.listen(|| times += 1);
        let reached =
            reached.map_err(|error| anyhow::anyhow!("{error}{}", process.error_output()))?;
        Ok((reached, times))
    }

    #[test]
    fn parses_client_throughput_or_reports_its_error() {
        let reached = ProducerThroughput {
            records: 300,
            nanos: 2_000_000_000,
        };
        assert_eq!(
            output("echo begin; echo end 300 2000000000").unwrap(),
            (reached, 2)
        );
        assert_eq!(reached.per_second(), 150.0);
        for script in [
            "echo no java >&2; exit 1",
            "echo begin; echo no java >&2",
            "echo begin; echo end 3; echo no java >&2",
        ] {
            let why = output(script).unwrap_err().to_string();
            assert!(why.ends_with("(no java)"), "{why}");
        }
    }

    #[test]
    fn librdkafka_produces_to_the_sink() {
        let sink = crate::sink::Sink::start(crate::sink::SinkPlan {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            cpu: None,
            wait: crate::load::WaitMode::Park,
            stall: None,
        })
        .unwrap();
        let tenth = Duration::from_millis(100);
        librdkafka(sink.addr, "t", tenth, tenth).unwrap();
    }
}
