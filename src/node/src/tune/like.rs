//! Derives a workload from the traffic of a running cluster, for `tailwater tune --like`.
//!
//! The growth of the partitions' end offsets gives the rates. The headers of some new batches give
//! their sizes and their codec. The records in those batches are never decoded or kept. The result
//! is one broker's share of the traffic, because a scratch broker stands for one broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use tailwater_client::{Codec, OffsetLookup, OffsetQuery, block_on};
use tailwater_load::workload::{PARTITIONS_MAX, PRODUCERS_MAX, RATE_MAX, SIZE_MAX, Workload};
use tailwater_record::HEADER_BYTES;
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::{counted, notice};

const OBSERVATION_TIME: Duration = Duration::from_secs(5);
/// The most partitions whose batch headers are read.
const SAMPLES_MAX: usize = 32;
/// What a record without key and headers usually adds to a batch besides its value.
const RECORD_FRAMING_BYTES: f64 = 9.0;
/// The most producers that are assumed if their number is unknown.
const ASSUMED_PRODUCERS_MAX: usize = 64;

/// A function that returns the mean number of producer connections of a cluster's brokers, if their
/// admin APIs tell.
pub type ProducerCounter = fn(&Target) -> Option<usize>;

/// A partition that received records during the observation.
struct ActivePartition {
    topic: Arc<str>,
    index: i32,
    leader: i32,
    first_offset: i64,
    records: u64,
}

/// The sums over some batch headers of one partition.
#[derive(Default)]
struct BatchSample {
    /// The records that the partition received during the observation.
    weight: u64,
    batches: u64,
    records: u64,
    /// The stored size of the records, which may be compressed.
    record_bytes: u64,
    codec: Codec,
    producer_ids: BTreeSet<i64>,
}

/// The traffic of a whole cluster.
struct Traffic {
    records_per_s: f64,
    partitions: usize,
    leaders: usize,
    samples: Vec<BatchSample>,
    /// The producer connections of one broker, if known.
    connections: Option<usize>,
}

/// Observes a cluster, and returns `base` with the shape of the cluster's traffic.
pub(super) fn observe(
    target: &Target,
    count_producers: Option<ProducerCounter>,
    base: Workload,
) -> anyhow::Result<Workload> {
    let mut client = target.connect()?;
    notice!("observing the cluster's traffic for {OBSERVATION_TIME:?}");
    let connections = count_producers.and_then(|count| count(target));
    let (mut active, elapsed) = active_partitions(&mut client)?;

    // Sample partitions of all rates, starting with the busiest.
    active.sort_by_key(|partition| std::cmp::Reverse(partition.records));
    let mut samples = Vec::new();
    for partition in active
        .iter()
        .step_by(active.len().div_ceil(SAMPLES_MAX).max(1))
    {
        samples.push(sample(&mut client, partition)?);
    }
    samples.retain(|sample| sample.records > 0);
    ensure!(
        !samples.is_empty(),
        "the cluster received no records in {OBSERVATION_TIME:?}: try again while it is busy, or \
         describe the load with --rate, --size and --partitions instead of --like"
    );

    let records: u64 = active.iter().map(|partition| partition.records).sum();
    let traffic = Traffic {
        records_per_s: records as f64 / elapsed.as_secs_f64(),
        partitions: active.len(),
        leaders: BTreeSet::from_iter(active.iter().map(|partition| partition.leader)).len(),
        samples,
        connections: connections.filter(|count| *count > 0),
    };
    notice!(
        "it receives {:.0} records/s in {} on {}",
        traffic.records_per_s,
        counted(traffic.partitions, "partition"),
        counted(traffic.leaders, "broker")
    );
    if traffic.producers().is_none() {
        notice!("warning: the number of its producers is unknown; set it with --producers");
    }
    Ok(traffic.share_of_one_broker(base))
}

/// Returns the partitions whose end offsets grow, and the time for which they were observed.
fn active_partitions(
    client: &mut BlockingClient,
) -> anyhow::Result<(Vec<ActivePartition>, Duration)> {
    let cluster = block_on(client.describe(None))?;
    let mut partitions = Vec::new();
    let mut lookups = Vec::new();
    for topic in cluster.topics.values().filter(|topic| !topic.is_internal) {
        for partition in &topic.partitions {
            let Some(leader) = partition.leader else {
                continue;
            };
            let name = Arc::clone(&topic.name);
            lookups.push(OffsetLookup::new(
                name,
                partition.index,
                OffsetQuery::HighWatermark,
            ));
            partitions.push(ActivePartition {
                topic: Arc::clone(&topic.name),
                index: partition.index,
                leader,
                first_offset: 0,
                records: 0,
            });
        }
    }

    let before = block_on(client.offsets(&lookups))?;
    let began = Instant::now();
    std::thread::sleep(OBSERVATION_TIME);
    let after = block_on(client.offsets(&lookups))?;

    for (partition, ends) in partitions.iter_mut().zip(before.into_iter().zip(after)) {
        if let (Some(first), Some(last)) = ends {
            partition.first_offset = first;
            partition.records = u64::try_from(last.saturating_sub(first)).unwrap_or(0);
        }
    }
    partitions.retain(|partition| partition.records > 0);
    Ok((partitions, began.elapsed()))
}

/// Reads the headers of the batches that a partition received first during the observation.
fn sample(client: &mut BlockingClient, partition: &ActivePartition) -> anyhow::Result<BatchSample> {
    let fetch = client.batches(&partition.topic, partition.index, partition.first_offset);
    let bytes = block_on(fetch).map_err(|error| anyhow!("cannot read batch headers: {error}"))?;

    let mut sample = BatchSample {
        weight: partition.records,
        ..BatchSample::default()
    };
    for batch in tailwater_record::batches(&bytes).map_while(Result::ok) {
        let header = batch.header;
        if header.attributes.is_control() {
            continue;
        }
        sample.batches += 1;
        sample.records += u64::try_from(header.record_count).unwrap_or(0);
        sample.record_bytes += (header.total_bytes() - HEADER_BYTES) as u64;
        sample.codec = header.codec();
        if header.has_producer_id() {
            sample.producer_ids.insert(header.producer_id);
        }
    }
    Ok(sample)
}

impl Traffic {
    /// Returns the number of producers of one broker, if it is known.
    fn producers(&self) -> Option<usize> {
        let ids = self.samples.iter().flat_map(|sample| &sample.producer_ids);
        let idempotent = BTreeSet::from_iter(ids).len();
        self.connections.or((idempotent > 0).then_some(idempotent))
    }

    /// Returns the mean of a per-record value, with each partition weighted by its rate.
    fn per_record(&self, total: fn(&BatchSample) -> u64) -> f64 {
        let mut sum = 0.0;
        let mut weights = 0.0;
        for sample in &self.samples {
            sum += sample.weight as f64 * total(sample) as f64 / sample.records as f64;
            weights += sample.weight as f64;
        }
        sum / weights
    }

    fn share_of_one_broker(&self, base: Workload) -> Workload {
        let mut weight_by_codec = BTreeMap::<Codec, u64>::new();
        for sample in &self.samples {
            *weight_by_codec.entry(sample.codec).or_default() += sample.weight;
        }
        let commonest = weight_by_codec
            .into_iter()
            .max_by_key(|(_, weight)| *weight);
        let codec = commonest.map(|(codec, _)| codec).unwrap_or_default();

        let size = self.per_record(|sample| sample.record_bytes) - RECORD_FRAMING_BYTES;
        let size = (size.round() as usize).clamp(size_of::<u64>(), SIZE_MAX);
        let burst = (1.0 / self.per_record(|sample| sample.batches))
            .round()
            .max(1.0) as u32;

        let rate = (self.records_per_s / self.leaders as f64).round() as u64;
        let partitions = self.partitions.div_ceil(self.leaders);
        let producers = self
            .producers()
            .unwrap_or(partitions.min(ASSUMED_PRODUCERS_MAX));
        let mut workload = Workload {
            producers: producers.min(PRODUCERS_MAX as usize) as u32,
            rate: Some(rate.clamp(1, RATE_MAX)),
            size,
            partitions: partitions.min(PARTITIONS_MAX as usize) as u32,
            burst,
            compression: codec.name().to_owned(),
            ..base
        };
        workload.batch_size = workload.batch_size.max(workload.burst_bytes());
        workload
    }
}

#[cfg(test)]
mod tests {
    use tailwater_load::workload::Profile;

    use super::*;

    #[test]
    fn workload_is_one_broker_s_share_weighted_by_rate() {
        let busy = BatchSample {
            weight: 9_000,
            batches: 10,
            records: 1_000,
            record_bytes: 109_000,
            codec: Codec::Lz4,
            producer_ids: BTreeSet::from([1, 2]),
        };
        let quiet = BatchSample {
            weight: 1_000,
            batches: 1_000,
            records: 1_000,
            record_bytes: 1_109_000,
            codec: Codec::None,
            producer_ids: BTreeSet::from([2, 3]),
        };
        let mut traffic = Traffic {
            records_per_s: 30_000.0,
            partitions: 10,
            leaders: 3,
            samples: vec![busy, quiet],
            connections: None,
        };

        let workload = traffic.share_of_one_broker(Profile::named("latency").workload());
        assert_eq!(
            workload.to_string(),
            "3 producers, 10000 records/s of 200 B, acks=all, 4 partitions, bursts of 9, lz4"
        );
        traffic.connections = Some(40);
        assert_eq!(traffic.producers(), Some(40));
    }
}
