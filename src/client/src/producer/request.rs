//! Sending of Produce requests and interpretation of their responses.
//!
//! All producers call [`ProduceParams::send`] with one encoded batch per partition, and later
//! [`ProduceParams::receive`] with the same batches. The two steps are separate so that several
//! requests can be in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, TransactionalId};
use tailwater_security::Operation;

use super::Acks;
use crate::client::{millis, text};
use crate::replicas::by_topic;
use crate::{Connection, Error, ErrorCode, Stream, TopicPartition};

/// The encoded batches of one request.
pub(super) type Batches = BTreeMap<TopicPartition, Bytes>;

/// The broker's response to a batch that it has accepted.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Accepted {
    /// The offset of the batch's first record, or -1 if unknown.
    pub(super) base_offset: i64,
    /// The timestamp that the broker has given the records, if the topic has `LogAppendTime`.
    pub(super) append_time_ms: Option<i64>,
}

/// The fields that are the same in all Produce requests of a producer.
pub(super) struct ProduceParams {
    pub(super) acks: Acks,
    pub(super) timeout: Duration,
    pub(super) transactional_id: Option<String>,
}

impl ProduceParams {
    /// Sends one Produce request without waiting for its response.
    pub(super) async fn send<S: Stream>(
        &self,
        connection: &mut Connection<S>,
        batches: &Batches,
    ) -> Result<(), Error> {
        // Use at most version 11. From version 12 on, a transactional request selects transaction
        // protocol version 2 (KIP-890).
        let version = connection.version::<ProduceRequest>(11)?;
        let request = self.request(batches);
        connection.send(version, &request, Duration::ZERO).await?;
        if self.acks == Acks::None {
            connection.expect_no_response();
        }
        Ok(())
    }

    fn request(&self, batches: &Batches) -> ProduceRequest {
        let partitions = batches.iter().map(|(name, batch)| {
            let data = PartitionProduceData::default().with_index(name.partition);
            (&name.topic, data.with_records(Some(batch.clone())))
        });
        let topics = by_topic(partitions).map(|(name, partitions)| {
            let topic = TopicProduceData::default().with_name(name);
            topic.with_partition_data(partitions)
        });
        let id = self.transactional_id.as_deref();
        ProduceRequest::default()
            .with_transactional_id(id.map(|id| TransactionalId(text(id))))
            .with_acks(match self.acks {
                Acks::None => 0,
                Acks::Leader => 1,
                Acks::All => -1,
            })
            .with_timeout_ms(millis(self.timeout))
            .with_topic_data(topics.collect())
    }

    /// Reads the response to `batches` and returns the base offset of each, in order. With `acks=0`
    /// there is no response, and the offsets are -1.
    pub(super) async fn receive<S: Stream>(
        &self,
        connection: &mut Connection<S>,
        batches: &Batches,
    ) -> Result<Vec<Result<Accepted, Error>>, Error> {
        if self.acks == Acks::None {
            let unknown = Accepted {
                base_offset: -1,
                append_time_ms: None,
            };
            return Ok(vec![Ok(unknown); batches.len()]);
        }
        let response = connection.receive::<ProduceRequest>().await?;

        // Index the response by partition, because its order need not be that of the request.
        let mut found = BTreeMap::new();
        for topic in &response.responses {
            let partitions = topic.partition_responses.iter();
            found
                .extend(partitions.map(|partition| ((&*topic.name.0, partition.index), partition)));
        }

        let outcome = |name: &TopicPartition| {
            let found = found.get(&(&*name.topic, name.partition));
            let found = found.ok_or_else(|| Error::Malformed {
                addr: connection.addr().clone(),
                reason: format!("missing {name}"),
            })?;
            // A duplicate batch was written by an earlier attempt, so it counts as a success.
            if found.error_code != ErrorCode::DuplicateSequenceNumber.code() {
                Error::check(found.error_code, found.error_message.as_deref(), || {
                    format!("writing to {name}")
                })
                .map_err(|error| error.on_topic(Operation::Write, &name.topic))?;
            }
            Ok(Accepted {
                base_offset: found.base_offset,
                append_time_ms: Some(found.log_append_time_ms).filter(|time_ms| *time_ms >= 0),
            })
        };
        Ok(batches.keys().map(outcome).collect())
    }
}
