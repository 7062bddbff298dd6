//! A producer that accumulates one batch per partition and sends the batches to their leaders together.
//!
//! [`Producer::send`] buffers a record until a batch is full or [`Producer::flush`] is called. Both return once
//! everything they sent is acknowledged according to [`Acks`]. Each partition has at most one batch in flight, which is
//! retried unchanged, so order is preserved and an idempotent producer writes no duplicates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest};
use tailwater_record::{BatchBuilder, Codec, Compression, NewRecord, Workspace};

use crate::client::topic_name;
use crate::records::Record;
use crate::retry::retry;
use crate::{Client, Error, Runtime, partition_of_key};

/// The error code for a batch that has already been written.
const DUPLICATE_SEQUENCE_NUMBER: i16 = 46;

/// The number of bytes buffered across all partitions that triggers a flush.
const BUFFERED_BYTES_MAX: usize = 16 << 20;

/// The producer's `acks` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acks {
    /// `acks=0`: the broker sends no acknowledgement.
    None,
    /// `acks=1`: the leader has written the record.
    Leader,
    /// `acks=all`: all in-sync replicas have the record.
    All,
}

/// The producer's configuration.
#[derive(Debug, Clone)]
pub struct ProducerConfig {
    /// The required acknowledgement.
    pub acks: Acks,
    /// The batch compression.
    pub compression: Compression,
    /// The maximum uncompressed batch size in bytes. A larger record gets its own batch.
    pub batch_bytes_max: usize,
    /// Whether to enable idempotence, so that retries write no duplicates. Requires [`Acks::All`].
    pub is_idempotent: bool,
}

impl Default for ProducerConfig {
    fn default() -> Self {
        Self {
            acks: Acks::All,
            compression: Compression::of(Codec::None),
            // With the batch header, this stays below Kafka's default `max.message.bytes`.
            batch_bytes_max: 1_000_000,
            is_idempotent: true,
        }
    }
}

/// A batch that was acknowledged, or sent with `acks=0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivered {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The offset of the batch's first record, or -1 with [`Acks::None`].
    pub base_offset: i64,
    /// The number of records in the batch.
    pub records: u32,
}

type TopicPartition = (Arc<str>, i32);

/// A producer that owns its client.
pub struct Producer<R: Runtime> {
    client: Client<R>,
    config: ProducerConfig,
    /// The producer ID and epoch, once assigned.
    identity: Option<(i64, i16)>,
    /// The base sequence number of each partition's next batch.
    sequences: BTreeMap<TopicPartition, i32>,
    buffered: BTreeMap<TopicPartition, BatchBuilder>,
    buffered_bytes: usize,
    /// Each topic's sticky partition for records without a key. Advances with every flush.
    keyless: BTreeMap<Arc<str>, i32>,
    workspace: Workspace,
}

/// An encoded batch that has not been acknowledged yet.
struct Batch {
    topic_partition: TopicPartition,
    bytes: Bytes,
    records: u32,
}

impl<R: Runtime> Producer<R> {
    /// Creates a producer.
    pub fn new(client: Client<R>, config: ProducerConfig) -> Self {
        Self {
            client,
            config,
            identity: None,
            sequences: BTreeMap::new(),
            buffered: BTreeMap::new(),
            buffered_bytes: 0,
            keyless: BTreeMap::new(),
            workspace: Workspace::new(),
        }
    }

    /// Returns the underlying client.
    pub fn client(&mut self) -> &mut Client<R> {
        &mut self.client
    }

    /// Buffers a record for the given partition, or else its key's partition, or else the sticky partition. Returns the
    /// batches that were flushed because a buffer was full.
    ///
    /// # Errors
    /// Fails if the partition is invalid or a flush fails. A failed flush discards all buffered records.
    pub async fn send(
        &mut self,
        topic: &Arc<str>,
        partition: Option<i32>,
        record: &Record,
    ) -> Result<Vec<Delivered>, Error> {
        let partition = self.partition(topic, partition, record).await?;
        let topic_partition = (Arc::clone(topic), partition);
        let bytes = record.bytes();
        let buffered = self.buffered.get(&topic_partition);
        let is_full = buffered
            .is_some_and(|batch| batch.uncompressed_bytes() + bytes > self.config.batch_bytes_max);
        let delivered = match is_full || self.buffered_bytes + bytes > BUFFERED_BYTES_MAX {
            true => self.flush().await?,
            false => Vec::new(),
        };
        let headers: Vec<_> = record
            .headers
            .iter()
            .map(|header| tailwater_record::Header {
                key: &header.key,
                value: header.value.as_deref(),
            })
            .collect();
        let batch = self.buffered.entry(topic_partition).or_default();
        batch.push(NewRecord {
            timestamp: record.timestamp,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &headers,
        });
        self.buffered_bytes += bytes;
        Ok(delivered)
    }

    async fn partition(
        &mut self,
        topic: &Arc<str>,
        partition: Option<i32>,
        record: &Record,
    ) -> Result<i32, Error> {
        let known = self.client.topic_to_write(topic).await?;
        let partitions = i32::try_from(known.partitions.len()).unwrap_or(i32::MAX);
        if partitions == 0 {
            return Err(self
                .client
                .missing_from_response(&format!("the partitions of {topic}")));
        }
        if let Some(partition) = partition {
            return match (0..partitions).contains(&partition) {
                true => Ok(partition),
                false => Err(Error::Usage(format!(
                    "partition {partition} does not exist: the partition count of {topic} is {partitions}"
                ))),
            };
        }
        Ok(match &record.key {
            Some(key) => partition_of_key(key, partitions),
            None => *self.keyless.entry(Arc::clone(topic)).or_default() % partitions,
        })
    }

    /// Sends all buffered records and waits for their acknowledgement.
    ///
    /// # Errors
    /// Returns the first error. Other batches may have been written, and all buffered records are discarded.
    pub async fn flush(&mut self) -> Result<Vec<Delivered>, Error> {
        if self.buffered.is_empty() {
            return Ok(Vec::new());
        }
        if self.config.is_idempotent && self.identity.is_none() {
            self.identity = Some(self.new_identity().await?);
        }
        self.buffered_bytes = 0;
        self.keyless
            .values_mut()
            .for_each(|next| *next = next.wrapping_add(1) & i32::MAX);
        let buffered = std::mem::take(&mut self.buffered);
        let mut batches: Vec<Batch> = Vec::with_capacity(buffered.len());
        for (topic_partition, batch) in buffered {
            batches.push(self.encode_batch(topic_partition, batch));
        }
        let mut delivered = Vec::with_capacity(batches.len());
        let config = &self.config;
        let written = retry!(&mut self.client, |client| write(
            client,
            config,
            &mut batches,
            &mut delivered
        )
        .await);
        if let Err(error) = written.await {
            // Get a new producer ID next time, because later sequence numbers would have a gap.
            self.identity = None;
            self.sequences.clear();
            return Err(error);
        }
        Ok(delivered)
    }

    fn encode_batch(&mut self, topic_partition: TopicPartition, mut batch: BatchBuilder) -> Batch {
        let records = batch.record_count();
        batch = batch.compression(self.config.compression);
        if let Some((id, epoch)) = self.identity {
            let sequence = self.sequences.entry(topic_partition.clone()).or_default();
            batch = batch.producer(id, epoch, *sequence);
            let next = i64::from(*sequence) + i64::from(records);
            // Sequence numbers wrap from `i32::MAX` to 0.
            *sequence = (next & i64::from(i32::MAX)) as i32;
        }
        Batch {
            topic_partition,
            bytes: batch.build_with(&mut self.workspace),
            records,
        }
    }

    async fn new_identity(&mut self) -> Result<(i64, i16), Error> {
        let request = |_| {
            InitProducerIdRequest::default()
                .with_transactional_id(None)
                .with_transaction_timeout_ms(i32::MAX)
        };
        retry!(&mut self.client, |client| {
            let granted = client.request_any(4, request).await?;
            Error::check(granted.error_code, None, || {
                "initializing the producer ID".to_owned()
            })?;
            Ok((granted.producer_id.0, granted.producer_epoch))
        })
        .await
    }
}

/// Sends all batches to their leaders and then reads the responses. Acknowledged batches move from `batches` to
/// `delivered`. Returns the first error after all leaders have responded.
async fn write<R: Runtime>(
    client: &mut Client<R>,
    config: &ProducerConfig,
    batches: &mut Vec<Batch>,
    delivered: &mut Vec<Delivered>,
) -> Result<(), Error> {
    // A partition without a leader must not block the others.
    let mut first_error = Ok(());
    let mut of_leader: BTreeMap<i32, BTreeMap<Arc<str>, Vec<PartitionProduceData>>> =
        BTreeMap::new();
    for batch in batches.iter() {
        let (topic, partition) = &batch.topic_partition;
        let leader = match client.leader(topic, *partition).await {
            Ok(leader) => leader,
            Err(error) if matches!(error, Error::Broker(_)) => {
                first_error = first_error.and(Err(error));
                continue;
            }
            Err(error) => return Err(error),
        };
        let data = PartitionProduceData::default()
            .with_index(*partition)
            .with_records(Some(batch.bytes.clone()));
        let topics = of_leader.entry(leader).or_default();
        topics.entry(Arc::clone(topic)).or_default().push(data);
    }
    let leaders: Vec<i32> = of_leader.keys().copied().collect();
    for (leader, topics) in of_leader {
        send(client, config.acks, leader, topics).await?;
    }
    if config.acks == Acks::None {
        first_error?;
        delivered.extend(batches.drain(..).map(|batch| batch.delivered(-1)));
        return Ok(());
    }
    for leader in leaders {
        let connection = client.node(leader).await?;
        let response = connection.receive::<ProduceRequest>().await?;
        for topic in response.responses {
            for partition in topic.partition_responses {
                let taken = take(batches, &topic.name.0, &partition);
                match taken {
                    Ok(batch) => delivered.extend(batch),
                    Err(error) => first_error = first_error.and(Err(error)),
                }
            }
        }
    }
    first_error?;
    match batches.first() {
        None => Ok(()),
        Some(Batch {
            topic_partition, ..
        }) => {
            Err(client
                .missing_from_response(&format!("{}-{}", topic_partition.0, topic_partition.1)))
        }
    }
}

async fn send<R: Runtime>(
    client: &mut Client<R>,
    acks: Acks,
    leader: i32,
    topics: BTreeMap<Arc<str>, Vec<PartitionProduceData>>,
) -> Result<(), Error> {
    let data = topics.into_iter().map(|(topic, partitions)| {
        TopicProduceData::default()
            .with_name(topic_name(&topic))
            .with_partition_data(partitions)
    });
    let timeout_ms = i32::try_from(client.config.request_timeout.as_millis()).unwrap_or(i32::MAX);
    let request = ProduceRequest::default()
        .with_transactional_id(None)
        .with_acks(match acks {
            Acks::None => 0,
            Acks::Leader => 1,
            Acks::All => -1,
        })
        .with_timeout_ms(timeout_ms)
        .with_topic_data(data.collect());
    let connection = client.node(leader).await?;
    let version = connection.version::<ProduceRequest>(12)?;
    connection.send(version, &request, Duration::ZERO).await?;
    if acks == Acks::None {
        connection.expect_no_response();
    }
    Ok(())
}

/// Removes and returns the batch that a partition response acknowledges. A duplicate counts as acknowledged.
fn take(
    batches: &mut Vec<Batch>,
    topic: &str,
    response: &PartitionProduceResponse,
) -> Result<Option<Delivered>, Error> {
    let is_it = |batch: &Batch| {
        *batch.topic_partition.0 == *topic && batch.topic_partition.1 == response.index
    };
    let Some(at) = batches.iter().position(is_it) else {
        return Ok(None);
    };
    if response.error_code != DUPLICATE_SEQUENCE_NUMBER {
        Error::check(
            response.error_code,
            response.error_message.as_deref(),
            || format!("writing to {topic}-{}", response.index),
        )?;
    }
    Ok(Some(
        batches.swap_remove(at).delivered(response.base_offset),
    ))
}

impl Batch {
    fn delivered(self, base_offset: i64) -> Delivered {
        let (topic, partition) = self.topic_partition;
        Delivered {
            topic,
            partition,
            base_offset,
            records: self.records,
        }
    }
}
