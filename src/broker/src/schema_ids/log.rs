//! Reads `_schemas` on its leader, and reduces its committed records to changes of the registered
//! IDs.
//!
//! A reader on any node sends its position, and gets back a [`SchemaLogChunk`] with the changes and
//! its next position. Only the leader parses the records, so the schemas themselves are never sent.
//!
//! `_schemas` is the schema registry's topic. The readers are the shards that validate the schema
//! IDs in produced records. Each keeps an index of the registered IDs up to date with these
//! changes.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use tailwater_metadata::MetadataError;
use tailwater_partition::{FetchPosition, FetchStart, Isolation, PartitionError, Records};
use tailwater_record::{BatchHeader, Limits, RecordError, RecordStream, Workspace, batches};
use tailwater_shards::offload;
use tailwater_storage::{AbortedTransaction, TopicPartition};
use uuid::Uuid;

use super::SCHEMAS_TOPIC;
use super::index::SchemaChange;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError, PeerCallError};

/// The bytes of one read, unless its first batch is larger.
const READ_BYTES: usize = 256 << 10;
/// The most changes in one chunk.
const CHANGES_MAX: usize = 4096;

/// A reader's position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaLogPosition {
    /// The next offset to read, or 0 for the log start offset.
    pub(super) offset: i64,
    /// The leader epoch of the record before `offset`, with which the leader detects a truncation,
    /// or -1.
    last_epoch: i32,
}

impl SchemaLogPosition {
    pub(super) const START: Self = Self {
        offset: 0,
        last_epoch: -1,
    };
}

/// The arguments of [`Broker::read_schema_log`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SchemaLogRead {
    pub(super) topic_id: Uuid,
    /// The leader epoch that the reader knows, or -1.
    pub(super) leader_epoch: i32,
    pub(super) from: SchemaLogPosition,
}

/// The committed changes in a part of the log.
#[derive(Debug, Serialize, Deserialize)]
pub struct SchemaLogChunk {
    pub(super) changes: Vec<SchemaChange>,
    pub(super) next: SchemaLogPosition,
    pub(super) last_stable_offset: i64,
    pub(super) log_end: i64,
}

impl SchemaLogChunk {
    /// Returns whether the chunk is within the limits that a leader observes.
    pub fn is_within_limits(&self) -> bool {
        self.changes.len() <= CHANGES_MAX && self.changes.iter().all(SchemaChange::is_relevant)
    }
}

/// One shard's connection to the leader of `_schemas`. The `cluster` crate implements it.
pub trait SchemaLogClient {
    /// Calls [`Broker::read_schema_log`] on broker `broker_id`. Ends within a few seconds.
    ///
    /// # Errors
    /// The broker cannot be reached, fails or sends an invalid response.
    fn read(
        &self,
        broker_id: i32,
        request: SchemaLogRead,
    ) -> LocalBoxFuture<'_, Result<Option<SchemaLogChunk>, PeerCallError>>;
}

impl Broker {
    /// Lets this shard read `_schemas` from other brokers. Must be called once on each shard of a
    /// cluster node.
    pub fn set_schema_log_client(&self, client: Rc<dyn SchemaLogClient>) {
        let is_first = self.inner.schema_ids.client.set(client).is_ok();
        assert!(is_first, "a shard has one schema log client");
    }

    /// Reads the next changes from `_schemas`, with `read_committed` isolation. Returns `None` if
    /// the log no longer has the reader's position, so that the reader must start again.
    ///
    /// # Errors
    /// Fails if the request names another topic, this broker is not the leader in that epoch, or
    /// the read fails.
    pub async fn read_schema_log(
        &self,
        request: SchemaLogRead,
    ) -> Result<Option<SchemaLogChunk>, BrokerError> {
        read_on_owner(&self.inner, request).await
    }
}

/// Runs [`read`] on the shard that owns the partition, within the limit on concurrent reads.
pub(super) async fn read_on_owner(
    broker: &BrokerShard,
    request: SchemaLogRead,
) -> Result<Option<SchemaLogChunk>, BrokerError> {
    if broker.image().topic(SCHEMAS_TOPIC).map(|topic| topic.id) != Some(request.topic_id) {
        return Err(MetadataError::UnknownTopicId.into());
    }

    let tp = TopicPartition::new(request.topic_id, 0);
    let limit = &broker.schema_ids.reads;
    let read_on = async |owner| {
        let call = async move |broker: &Rc<BrokerShard>| Box::pin(read(broker, tp, request)).await;
        let reply = broker.invoke_limited(limit, owner, CallKind::Internal, call);
        reply.await?
    };
    Box::pin(broker.call_owner(tp, read_on)).await
}

/// Reads one chunk on the owning shard. See [`Broker::read_schema_log`].
async fn read(
    broker: &BrokerShard,
    tp: TopicPartition,
    request: SchemaLogRead,
) -> Result<Option<SchemaLogChunk>, BrokerError> {
    let partition = broker.partitions.borrow().find(tp)?;
    partition.check_serves_as_leader()?;

    let mut from = request.from;
    if from.offset == 0 {
        from.offset = partition.log_start();
    }
    let mut chunk = SchemaLogChunk {
        changes: Vec::new(),
        next: from,
        last_stable_offset: partition.last_stable_offset().0,
        log_end: partition.log_end(),
    };

    // Validate the position as for a consumer's fetch, which also detects a truncation.
    let position = FetchPosition {
        offset: from.offset,
        current_leader_epoch: request.leader_epoch,
        last_fetched_epoch: from.last_epoch,
    };
    let range = match partition.validate_fetch(position, Isolation::ReadCommitted) {
        Ok(FetchStart::Records(range)) => range,
        Ok(FetchStart::CaughtUp) => return Ok(Some(chunk)),
        Ok(FetchStart::Diverging(_)) | Err(PartitionError::OffsetOutOfRange { .. }) => {
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    };

    let Records { read, aborted, .. } = partition.read(&range, READ_BYTES, usize::MAX).await?;

    // Parse off the shard's thread, because a record may have megabytes of JSON.
    let parse = move || {
        chunk.add_batches(&read.slices.concat(), &aborted, read.next)?;
        Ok(Some(chunk))
    };
    let parsed: Result<_, RecordError> = offload(parse).await;
    parsed.map_err(|error| BrokerError::CorruptMessage(error.to_string()))
}

impl SchemaLogChunk {
    /// Adds the changes in `bytes`, which are the log's batches up to offset `end`, until the chunk
    /// is full.
    fn add_batches(
        &mut self,
        bytes: &[u8],
        aborted: &[AbortedTransaction],
        end: i64,
    ) -> Result<(), RecordError> {
        let mut workspace = Workspace::new();
        for found in batches(bytes) {
            let found = found?;
            let header = found.header;
            let batch = &bytes[found.range];
            let is_aborted = header.attributes.is_transactional()
                && aborted.iter().any(|transaction| {
                    transaction.producer_id == header.producer_id
                        && (transaction.first_offset..=transaction.last_offset)
                            .contains(&header.base_offset)
                });

            if !is_aborted && !header.attributes.is_control() {
                // Skip the rest of a batch that has a malformed record. The log can have such a
                // batch if the topic validates only batch headers (`record.validation=header`).
                let _ = self.add_records(batch, &header, &mut workspace);
                if self.changes.len() == CHANGES_MAX {
                    return Ok(());
                }
            }
            self.advance(header.next_offset(), header.partition_leader_epoch);
        }

        // Move past any gap that compaction has left at the end. The epoch of the gap is unknown.
        self.advance(end, -1);
        Ok(())
    }

    /// Adds the changes of a batch's unread records, until the chunk is full.
    fn add_records(
        &mut self,
        batch: &[u8],
        header: &BatchHeader,
        workspace: &mut Workspace,
    ) -> Result<(), RecordError> {
        let mut records = RecordStream::new(batch, header, &Limits::default(), workspace)?;
        while self.changes.len() < CHANGES_MAX
            && let Some(record) = records.next()?
        {
            let offset = header.base_offset + i64::from(record.offset_delta);
            if (self.next.offset..header.next_offset()).contains(&offset) {
                let key = record.key.unwrap_or_default();
                self.changes.extend(SchemaChange::parse(key, record.value));
                self.advance(offset + 1, header.partition_leader_epoch);
            }
        }
        Ok(())
    }

    /// Moves the next position forward to `offset`. Never moves it back.
    fn advance(&mut self, offset: i64, last_epoch: i32) {
        if offset > self.next.offset {
            self.next = SchemaLogPosition { offset, last_epoch };
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_record::{BatchBuilder, NewRecord};

    use super::*;

    #[test]
    fn batch_with_too_many_changes_continues_in_the_next_chunk() {
        let mut builder = BatchBuilder::new();
        for _ in 0..CHANGES_MAX + 3 {
            builder.push(NewRecord {
                key: Some(br#"{"keytype":"SCHEMA","subject":"t-key","version":1}"#),
                ..NewRecord::default()
            });
        }
        let batch = builder.build();
        let end = i64::try_from(CHANGES_MAX + 3).unwrap();
        let read = |next| {
            let mut chunk = SchemaLogChunk {
                changes: Vec::new(),
                next,
                last_stable_offset: end,
                log_end: end,
            };
            chunk.add_batches(&batch, &[], end).unwrap();
            chunk
        };
        let mut first = read(SchemaLogPosition::START);
        assert!(first.is_within_limits());
        let second = read(first.next);
        assert_eq!((second.changes.len(), second.next.offset), (3, end));
        first.changes.extend(second.changes);
        assert!(!first.is_within_limits());
    }
}
