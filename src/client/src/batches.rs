//! Fetching of raw, undecoded record batches.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_record::batches;
use tailwater_security::Operation;

use crate::client::topic_name;
use crate::pipeline::Recipient;
use crate::retry::retry;
use crate::{Client, Error, Runtime, TopicPartition};

/// The size limit of a fetch from one broker. A single larger batch is still returned.
const BYTES_MAX: i32 = 4 << 20;
/// The least that one partition may contribute to a fetch of many.
const PARTITION_BYTES_MIN: i32 = 64 << 10;

/// The last Fetch version that identifies topics by name.
const FETCH_VERSION: i16 = 12;

impl<R: Runtime> Client<R> {
    /// Fetches raw batches, starting with the one that contains `offset` and including aborted and
    /// control batches. The last batch may be truncated. Does not wait, so the result is empty at
    /// the high watermark.
    ///
    /// # Errors
    /// Fails if the partition does not exist, the offset is out of range, or the user is not
    /// authorized.
    pub async fn batches(
        &mut self,
        topic: &str,
        partition: i32,
        offset: i64,
    ) -> Result<Bytes, Error> {
        let partition = TopicPartition::new(topic, partition);
        let offsets = BTreeMap::from([(partition.clone(), offset)]);
        let mut found = self.batches_of(&offsets).await?;
        let result = found.remove(&partition);
        result.unwrap_or_else(|| Err(self.missing_from_response(topic)))
    }

    /// Like [`Self::batches`] for many partitions, each from its offset, with one request to each
    /// leader. Omits the partitions for which a response had no room, but never all of them.
    ///
    /// # Errors
    /// Fails if a partition has no leader, or a leader does not respond.
    pub async fn batches_of(
        &mut self,
        offsets: &BTreeMap<TopicPartition, i64>,
    ) -> Result<BTreeMap<TopicPartition, Result<Bytes, Error>>, Error> {
        retry!(self, |client| client.batches_once(offsets).await).await
    }

    async fn batches_once(
        &mut self,
        offsets: &BTreeMap<TopicPartition, i64>,
    ) -> Result<BTreeMap<TopicPartition, Result<Bytes, Error>>, Error> {
        let mut names = BTreeSet::new();
        for partition in offsets.keys() {
            names.insert(&*partition.topic);
        }
        self.load_topics(names).await?;

        let mut by_leader = BTreeMap::<i32, Vec<_>>::new();
        for (partition, offset) in offsets {
            let leader = self.leader(&partition.topic, partition.partition).await?;
            let positions = by_leader.entry(leader).or_default();
            positions.push((partition, *offset));
        }
        let mut requests = Vec::new();
        for (leader, positions) in &by_leader {
            requests.push((Recipient::Node(*leader), fetch_request(positions)));
        }
        let responses = self.pipeline(FETCH_VERSION, &requests).await?;

        let mut found = BTreeMap::new();
        for (positions, response) in by_leader.values().zip(responses) {
            Error::check(response.error_code, None, || "reading batches".to_owned())?;
            let mut by_partition = BTreeMap::new();
            for topic in &response.responses {
                for data in &topic.partitions {
                    by_partition.insert((topic.topic.as_str(), data.partition_index), data);
                }
            }

            // A broker returns at least one whole batch if it has any. So only a response with a
            // batch can have been cut off by the size limit.
            let may_be_cut = by_partition.values().any(|data| has_batch(data));
            for (partition, offset) in positions {
                let topic = &*partition.topic;
                let data = by_partition.get(&(topic, partition.partition));
                let data = data.ok_or_else(|| self.missing_from_response(topic))?;
                let what = || format!("reading {partition} at {offset}");
                let result = match Error::check(data.error_code, None, what) {
                    Err(error) if error.is_retriable() => return Err(error),
                    Err(error) => Err(error.on_topic(Operation::Read, topic)),
                    Ok(()) if may_be_cut && !has_batch(data) => continue,
                    Ok(()) => Ok(data.records.clone().unwrap_or_default()),
                };
                found.insert((*partition).clone(), result);
            }
        }
        if found.is_empty() && !offsets.is_empty() {
            return Err(self.missing_from_response("the requested batches"));
        }
        Ok(found)
    }
}

/// Builds a request for partitions, which are sorted by topic, and their offsets.
fn fetch_request(positions: &[(&TopicPartition, i64)]) -> FetchRequest {
    let count = i32::try_from(positions.len()).unwrap_or(i32::MAX);
    let partition_bytes_max = (BYTES_MAX / count).max(PARTITION_BYTES_MIN);
    let partition = |(partition, offset): &(&TopicPartition, i64)| {
        FetchPartition::default()
            .with_partition(partition.partition)
            .with_fetch_offset(*offset)
            .with_partition_max_bytes(partition_bytes_max)
    };
    let topics = positions.chunk_by(|(first, _), (second, _)| first.topic == second.topic);
    let topics = topics.map(|positions| {
        FetchTopic::default()
            .with_topic(topic_name(&positions[0].0.topic))
            .with_partitions(positions.iter().map(partition).collect())
    });
    FetchRequest::default()
        .with_max_bytes(BYTES_MAX)
        .with_topics(topics.collect())
}

/// Returns whether a partition's records begin with a whole batch.
fn has_batch(data: &PartitionData) -> bool {
    let records = data.records.as_ref();
    records.is_some_and(|bytes| batches(bytes).next().is_some_and(|batch| batch.is_ok()))
}
