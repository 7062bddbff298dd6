//! The workloads on which Tailwater is compared with Kafka.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::ValueEnum;

use super::deployment::{Deployment, Topic, TopicConfigs};
use super::kafka_tools;
use super::metric::{self, Sample};
use super::traffic::{self, Consumer, MIB, Producers};
use crate::control::ControlClient;
use crate::load::LoadMode;
use crate::machine::alongside;

/// A workload that `--only` can select.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// Kafka's ProducerPerformance, then ConsumerPerformance.
    KafkaTools,
    /// 4 producers with batches of 125 records.
    #[value(name = "producers-4")]
    FewProducers,
    /// 50 producers with batches of 10 records.
    #[value(name = "producers-50")]
    ManyProducers,
    /// Keyed records: many small batches in each request.
    Keyed,
    /// 4 producers on a topic that is at its retention limit.
    Retention,
    /// Consumers that drain a backlog from the disk while producers continue.
    Backlog,
    /// A rate-limited run that records latency and memory over time.
    Long,
}

impl Workload {
    /// Returns the name on the command line and in saved results.
    pub(super) fn name(self) -> String {
        let value = self.to_possible_value().expect("no workload is skipped");
        value.get_name().to_owned()
    }
}

/// Measures one round of a workload, which lasts about as long as the given duration.
type Measurement = fn(&mut Deployment, Duration) -> anyhow::Result<Sample>;

/// The workloads that are measured in interleaved rounds. Kafka's tools are last, when its JVMs are warmest.
pub(super) const IN_ROUNDS: [(Workload, Measurement); 6] = [
    (Workload::FewProducers, few_producers),
    (Workload::ManyProducers, many_producers),
    (Workload::Keyed, keyed),
    (Workload::Retention, retention),
    (Workload::Backlog, backlog),
    (Workload::KafkaTools, kafka_tools::measure),
];

pub(super) const PARTITIONS: usize = 6;
/// Keeps 32 MiB of each partition, in segments of 16 MiB.
pub(super) const RETENTION: TopicConfigs = &[
    ("retention.bytes", "33554432"),
    ("segment.bytes", "16777216"),
];
/// A partition size at which [`RETENTION`] has a segment to delete.
const OVER_RETENTION_BYTES: f64 = 56.0 * MIB;
const RETENTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The Java producer's default of five requests in flight.
const PIPELINED: LoadMode = LoadMode::Closed { depth: 5 };
const FEW_PRODUCERS: Producers = Producers::new(4, 125, PIPELINED);

fn few_producers(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(PARTITIONS, &[])?;
    FEW_PRODUCERS.saturate(deployment, &topics, duration)
}

/// Has as many records in flight as [`few_producers`]. Spreading them over more producers makes the batches smaller.
fn many_producers(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(PARTITIONS, &[])?;
    Producers::new(50, 10, PIPELINED).saturate(deployment, &topics, duration)
}

/// Keys scatter a producer's records over the partitions, so each request has a small batch for many of them.
fn keyed(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(48, &[])?;
    let mut producers = Producers::new(4, 2, PIPELINED);
    producers.shape.key_bytes = 16;
    producers.shape.batches = 16;
    producers.saturate(deployment, &topics, duration)
}

fn retention(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(PARTITIONS, RETENTION)?;
    traffic::fill(&topics, PARTITIONS as f64 * OVER_RETENTION_BYTES)?;
    topics.iter().try_for_each(wait_for_retention)?;
    FEW_PRODUCERS.saturate(deployment, &topics, duration)
}

/// Waits until retention has deleted the first segment of the topic's first partition.
fn wait_for_retention(topic: &Topic) -> anyhow::Result<()> {
    let (mut control, began) = (ControlClient::open(topic.leader)?, Instant::now());
    while control.log_start(&topic.name)? == 0 {
        ensure!(
            began.elapsed() < RETENTION_TIMEOUT,
            "retention deleted no segment within {RETENTION_TIMEOUT:?}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Returns the rate at which a backlog is drained, and the latency of a steady 5 MB/s of new records meanwhile.
fn backlog(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<Sample> {
    let topics = deployment.create_topics(PARTITIONS, &[])?;
    traffic::fill(&topics, (128.0 * duration.as_secs_f64()).min(1536.0) * MIB)?;
    traffic::evict_caches(deployment)?;
    let producers = Producers::new(4, 5, LoadMode::Open { rate: 1000 });
    let consumer = Consumer::DRAINING;
    let ((produced, consumed), usage) = deployment.usage_during(|| {
        alongside(
            || producers.run(&topics, duration),
            || consumer.run(&topics, duration),
        )
    })?;
    let latency = traffic::latency_in(&produced, &consumed.period);
    let mut sample = vec![
        (metric::CONSUME_RATE, consumed.mb_per_second()),
        (metric::READ_FROM_DISK, usage.read_bytes / consumed.bytes),
    ];
    sample.extend((latency.len() > 0).then(|| (metric::P99, latency.us(0.99) / 1e3)));
    Ok(sample)
}
