//! The producers, and the simplest of them, [`Producer`].
//!
//! All producers keep their protocol state in an *accumulator* (`accumulator.rs` and `queue.rs`),
//! which does batching, sequence numbers and retries without any I/O. [`Producer`] appends records
//! to the accumulator, and on a flush sends its requests and feeds the responses back, all in the
//! caller's task. On tokio, `tasks.rs` does the same in the background for the handles in
//! `background.rs` and `transactional.rs`.
//!
//! Records without a key go to the topic's *sticky partition* until its batch is full or sent.

mod accumulator;
pub(crate) mod background;
mod coordinator;
mod queue;
mod request;
mod shared;
mod tasks;
pub(crate) mod transactional;

use std::sync::Arc;

use tailwater_record::{Codec, Compression};

use crate::retry::retry;
use crate::{Client, Error, Record, Runtime, TopicPartition};
use accumulator::Accumulator;
use request::ProduceParams;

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
    /// The broker's time in Unix milliseconds, if the topic has `LogAppendTime`.
    pub append_time_ms: Option<i64>,
}

/// A producer ID with its epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProducerId {
    id: i64,
    epoch: i16,
}

/// A producer for any [`Runtime`], which does I/O only during its calls.
///
/// [`Producer::send`] buffers a record until a batch is full or [`Producer::flush`] is called. Both
/// return once everything they sent is acknowledged according to [`Acks`]. Order within a partition
/// is preserved, and an idempotent producer writes no duplicates. On tokio, `BackgroundProducer`
/// keeps several requests in flight instead.
pub struct Producer<R: Runtime> {
    client: Client<R>,
    params: ProduceParams,
    /// The buffered batches. No caller waits for a single record, so the value kept per record is
    /// `()`.
    accumulator: Accumulator<()>,
    buffered_bytes: usize,
}

impl<R: Runtime> Producer<R> {
    /// Creates a producer.
    pub fn new(client: Client<R>, config: ProducerConfig) -> Self {
        Self {
            params: ProduceParams {
                acks: config.acks,
                timeout: client.config.request_timeout,
                transactional_id: None,
            },
            client,
            accumulator: Accumulator::new(&config, false),
            buffered_bytes: 0,
        }
    }

    /// Returns the underlying client.
    pub fn client(&mut self) -> &mut Client<R> {
        &mut self.client
    }

    /// Buffers a record for the given partition, or else its key's partition, or else the sticky
    /// partition. Returns the batches that were flushed because a buffer was full.
    ///
    /// # Errors
    /// Fails if the partition is invalid or a flush fails. A failed flush discards all buffered
    /// records.
    pub async fn send(
        &mut self,
        topic: &Arc<str>,
        partition: Option<i32>,
        record: &Record,
    ) -> Result<Vec<Delivered>, Error> {
        let partitions = self.client.topic_to_write(topic).await?.partitions.len();
        self.accumulator.set_partition_count(topic, partitions);
        let partition = self
            .accumulator
            .choose_partition(topic, partition, record)?;

        // Flush first if the record does not fit in its batch or in the buffer.
        let is_full = self.accumulator.is_full(&partition, record)
            || self.buffered_bytes + record.bytes() > BUFFERED_BYTES_MAX;
        let delivered = if is_full {
            self.flush().await?
        } else {
            Vec::new()
        };

        let now = self.client.runtime.now();
        self.accumulator.append(partition, record, (), now);
        self.buffered_bytes += record.bytes();
        Ok(delivered)
    }

    /// Sends all buffered records and waits for their acknowledgement.
    ///
    /// # Errors
    /// Returns the first error. Other batches may have been written, and all buffered records are
    /// discarded.
    pub async fn flush(&mut self) -> Result<Vec<Delivered>, Error> {
        let params = &self.params;
        let accumulator = &mut self.accumulator;
        let written = retry!(&mut self.client, |client| {
            while !accumulator.is_empty() {
                write(client, params, accumulator).await?;
            }
            Ok(())
        })
        .await;

        // Leave the producer empty, whatever the outcome.
        if let Err(error) = &written {
            self.accumulator.fail_all(error);
        }
        self.buffered_bytes = 0;
        let completions = std::mem::take(&mut self.accumulator.completions);
        written?;

        let delivered = completions.into_iter().map(|completion| {
            let TopicPartition { topic, partition } = completion.partition;
            let accepted = completion.result?;
            Ok(Delivered {
                topic,
                partition,
                base_offset: accepted.base_offset,
                append_time_ms: accepted.append_time_ms,
                records: u32::try_from(completion.waiters.len()).unwrap_or(u32::MAX),
            })
        });
        delivered.collect()
    }
}

/// Sends one request to each leader and then reads the responses. A partition's error is returned
/// only after all leaders have responded.
async fn write<R: Runtime>(
    client: &mut Client<R>,
    params: &ProduceParams,
    accumulator: &mut Accumulator<()>,
) -> Result<(), Error> {
    // Forget the requests of an earlier attempt, so that their batches are sent again.
    accumulator.reset();
    if accumulator.lacks_producer_id() {
        accumulator.set_producer_id(coordinator::new_producer_id(client).await?);
    }

    // Find the missing leaders.
    let mut errors = Vec::new();
    for partition in accumulator.without_leader() {
        match client.leader(&partition.topic, partition.partition).await {
            Ok(leader) => accumulator.set_leader(&partition, leader),
            // A partition without a leader must not block the others.
            Err(error @ Error::Broker(_)) => errors.push(error),
            Err(error) => return Err(error),
        }
    }

    // Send all requests before reading any response, so that the brokers work in parallel.
    let mut requests = Vec::new();
    for leader in accumulator.leaders() {
        let connection = client.connection_to(leader).await?;
        let batches = accumulator.take_request(leader, usize::MAX);
        params.send(connection, &batches).await?;
        requests.push((leader, batches));
    }

    for (leader, batches) in requests {
        let results = params
            .receive(client.awaited_connection(leader)?, &batches)
            .await?;
        for (partition, result) in batches.keys().zip(results) {
            errors.extend(result.as_ref().err().cloned());
            accumulator.handle_response(partition, result);
        }
    }

    // Prefer a permanent error, which ends the caller's retries. Its key is `false`, which sorts
    // first.
    let error = errors.into_iter().min_by_key(|error| !error.is_permanent());
    error.map_or(Ok(()), Err)
}
