//! Finds the hot partitions and keys of a topic, and suggests a partition count.
//!
//! [`Client::topic_load`] collects the per-partition traffic that Tailwater brokers add to
//! DescribeLogDirs responses. A partition is *hot* if it has more than twice the mean traffic of
//! the others. [`Client::hot_keys`] then reads the newest records of the busiest partitions, and
//! reports the keys that make up at least a tenth of such a sample.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::{Client, Error, PartitionTraffic, Runtime, Topic, TopicPartition};

/// The traffic below which no partition is hot.
const HOT_BYTES_PER_S_MIN: u64 = 64 << 10;
/// The write and read rates for which one partition is suggested. They leave room for peaks and
/// slow consumers.
const PARTITION_IN_BYTES_PER_S: u64 = 10 << 20;
const PARTITION_OUT_BYTES_PER_S: u64 = 30 << 20;
/// The most hot partitions that a summary names, and the most partitions whose keys are sampled.
const PARTITIONS_MAX: usize = 8;
/// The limits on one partition's sample: its offsets, its fetches, and the memory of its keys and
/// of one fetch.
const SAMPLE_RECORDS_MAX: i64 = 1000;
const SAMPLE_FETCHES_MAX: usize = 64;
const SAMPLE_BYTES_MAX: usize = 4 << 20;
/// The least percentage of a sample that a repeated key must have to be hot.
const HOT_KEY_PERCENT_MIN: usize = 10;

/// The recent traffic of a topic.
#[derive(Clone, Debug)]
pub struct TopicLoad {
    /// The traffic of each partition that has a leader, by index.
    pub partitions: BTreeMap<i32, PartitionTraffic>,
    total: PartitionTraffic,
    partition_count: usize,
}

/// A key that has at least a tenth of a partition's newest records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotKey {
    /// The partition index.
    pub partition: i32,
    /// The key; `None` for the records without one.
    pub key: Option<Bytes>,
    /// The number of sampled records with this key.
    pub records: usize,
    /// The number of the partition's sampled records.
    pub sampled: usize,
}

impl TopicLoad {
    fn new(partitions: BTreeMap<i32, PartitionTraffic>, partition_count: usize) -> Self {
        let total = partitions.values().copied().reduce(PartitionTraffic::plus);
        Self {
            total: total.unwrap_or_default(),
            partitions,
            partition_count,
        }
    }

    fn bytes_per_s(&self, partition: i32) -> u64 {
        self.partitions
            .get(&partition)
            .map_or(0, |traffic| traffic.bytes_per_s())
    }

    /// Returns a partition's share of the topic's traffic, from 0 to 1.
    pub fn share(&self, partition: i32) -> f64 {
        self.bytes_per_s(partition) as f64 / self.total.bytes_per_s().max(1) as f64
    }

    /// Returns whether a partition has at least 64 KiB/s, and more than twice the mean of the
    /// others.
    pub fn is_hot(&self, partition: i32) -> bool {
        let own = self.bytes_per_s(partition);
        let others = self.partitions.len().saturating_sub(1);
        let mean = self
            .total
            .bytes_per_s()
            .saturating_sub(own)
            .checked_div(others as u64);
        own >= HOT_BYTES_PER_S_MIN && mean.is_some_and(|mean| own / 2 > mean)
    }

    /// Returns how many partitions are needed so that each has at most 10 MiB/s of writes and 30
    /// MiB/s of reads, if the traffic is even. The result is at least the current count, which
    /// cannot be lowered.
    pub fn suggested_partitions(&self) -> usize {
        let for_writes = self.total.in_bytes_per_s.div_ceil(PARTITION_IN_BYTES_PER_S);
        let for_reads = self
            .total
            .out_bytes_per_s
            .div_ceil(PARTITION_OUT_BYTES_PER_S);
        let needed = usize::try_from(for_writes.max(for_reads)).unwrap_or(usize::MAX);
        needed.max(self.partition_count)
    }

    /// Returns a sentence about the hot partitions and one about the partition count, or `None` if
    /// both are fine.
    pub fn advice(&self) -> Option<String> {
        // Name the hottest partitions.
        let mut hot: Vec<i32> = self
            .partitions
            .keys()
            .copied()
            .filter(|partition| self.is_hot(*partition))
            .collect();
        hot.sort_by_key(|partition| Reverse(self.bytes_per_s(*partition)));
        let describe = |partition: &i32| {
            format!(
                "{partition} ({:.0}% of the traffic)",
                100.0 * self.share(*partition)
            )
        };
        let mut names = Vec::from_iter(hot.iter().take(PARTITIONS_MAX).map(describe));
        if hot.len() > PARTITIONS_MAX {
            names.push(format!("and {} more", hot.len() - PARTITIONS_MAX));
        }

        let suggested = self.suggested_partitions();
        let count_advice = if suggested > self.partition_count {
            format!(
                "Suggested partition count: {suggested}. Adding partitions moves keys, and does \
                 not split a hot key."
            )
        } else if hot.is_empty() {
            return None;
        } else {
            format!("The {suggested} partitions suffice if the traffic is spread evenly.")
        };

        if hot.is_empty() {
            return Some(count_advice);
        }
        Some(format!(
            "Hot partitions: {}. {count_advice}",
            names.join(", ")
        ))
    }
}

impl<R: Runtime> Client<R> {
    /// Returns a topic's traffic, summed over its in-sync replicas. Returns `None` if a broker,
    /// such as Apache Kafka, does not report traffic. Does not retry.
    ///
    /// # Errors
    /// Fails if a broker does not respond, or the user may not describe the cluster.
    pub async fn topic_load(&mut self, topic: &Topic) -> Result<Option<TopicLoad>, Error> {
        let mut by_broker: BTreeMap<i32, Vec<TopicPartition>> = BTreeMap::new();
        for partition in topic
            .partitions
            .iter()
            .filter(|partition| partition.leader.is_some())
        {
            for broker in &partition.isr {
                let position = TopicPartition::new(Arc::clone(&topic.name), partition.index);
                by_broker.entry(*broker).or_default().push(position);
            }
        }

        let mut partitions = BTreeMap::<i32, PartitionTraffic>::new();
        for (broker, hosted) in by_broker {
            let usage = self.broker_usage_once(broker, Some(&hosted)).await?;
            for (name, (_, traffic)) in usage.replicas {
                let Some(traffic) = traffic else {
                    return Ok(None);
                };
                let total = partitions.entry(name.partition).or_default();
                *total = total.plus(traffic);
            }
        }
        Ok(Some(TopicLoad::new(partitions, topic.partitions.len())))
    }

    /// Samples up to 1,000 of the newest records, committed or not, of each of the eight busiest
    /// partitions. Without `load` or traffic, those with the most records count as the busiest.
    /// Returns their hot keys in that order.
    ///
    /// # Errors
    /// Fails if a partition cannot be read, or the user may not read the topic.
    pub async fn hot_keys(
        &mut self,
        topic: &Topic,
        load: Option<&TopicLoad>,
    ) -> Result<Vec<HotKey>, Error> {
        // Pick the busiest partitions: by traffic, and then by the number of offsets.
        let mut bounds = Vec::from_iter(self.bounds(topic).await?);
        bounds.sort_by_key(|(partition, offsets)| {
            Reverse((
                load.map(|load| load.bytes_per_s(*partition)),
                offsets.end.saturating_sub(offsets.start),
            ))
        });
        bounds.truncate(PARTITIONS_MAX);

        let mut keys = Vec::new();
        for (partition, Range { start, end }) in bounds {
            let newest = start.max(end.saturating_sub(SAMPLE_RECORDS_MAX))..end;
            keys.extend(self.sample_keys(&topic.name, partition, newest).await?);
        }
        Ok(keys)
    }

    /// Counts the keys of the records in `offsets`, and returns the hot keys, most frequent first.
    async fn sample_keys(
        &mut self,
        topic: &str,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<Vec<HotKey>, Error> {
        let offsets = Vec::from_iter(offsets);
        let mut unread = &offsets[..];
        let mut key_bytes = 0;
        let mut counts = BTreeMap::<Option<Bytes>, usize>::new();

        for _ in 0..SAMPLE_FETCHES_MAX {
            if unread.is_empty() || key_bytes >= SAMPLE_BYTES_MAX {
                break;
            }
            let found = self
                .records_at(topic, partition, unread, SAMPLE_BYTES_MAX)
                .await?;
            unread = found.pending;
            for record in found.records {
                // Copy the key, so that it does not keep the whole response in memory.
                let key = record.key.as_deref().map(Bytes::copy_from_slice);
                key_bytes += key.as_ref().map_or(0, Bytes::len);
                *counts.entry(key).or_default() += 1;
            }
        }

        // Keep the keys that repeat and have a large enough share of the sample.
        let sampled: usize = counts.values().sum();
        counts.retain(|_, records| *records > 1 && *records * 100 >= sampled * HOT_KEY_PERCENT_MIN);
        let hot = counts.into_iter().map(|(key, records)| HotKey {
            partition,
            key,
            records,
            sampled,
        });
        let mut hot = Vec::from_iter(hot);
        hot.sort_by_key(|key| Reverse(key.records));
        Ok(hot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(in_kib_per_s: &[u64]) -> Option<String> {
        let traffic = in_kib_per_s.iter().map(|rate| PartitionTraffic {
            in_bytes_per_s: rate << 10,
            out_bytes_per_s: 0,
        });
        TopicLoad::new((0..).zip(traffic).collect(), in_kib_per_s.len()).advice()
    }

    #[test]
    fn even_or_light_traffic_needs_no_advice() {
        for rates in [&[][..], &[5000], &[900, 500, 500], &[60, 0, 0]] {
            assert_eq!(advice(rates), None, "{rates:?}");
        }
    }

    #[test]
    fn skew_names_the_partition_and_volume_raises_the_count() {
        let skewed = advice(&[100, 900]).unwrap();
        assert!(skewed.starts_with("Hot partitions: 1 (90% of the traffic). The 2 partitions"));
        let busy = advice(&[25_000, 25_000]).unwrap();
        assert!(busy.starts_with("Suggested partition count: 5."));
    }
}
