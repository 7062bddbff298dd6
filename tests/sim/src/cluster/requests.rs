//! Single requests for records, offsets and transactions. Each method sends one request to one
//! node, and converts its error code to a [`RequestError`].
#![allow(clippy::missing_errors_doc, reason = "see the module documentation")]

use bytes::Bytes;
use tailwater_client::kafka_protocol::messages::{
    self as m, add_partitions_to_txn_request as add, fetch_request, list_offsets_request,
    offset_commit_request as commit, offset_fetch_request, produce_request,
    txn_offset_commit_request as txn_commit,
};
use tailwater_partition::Isolation;
use tailwater_record::BatchBuilder;

use super::batch::{Batch, Record};
use super::client::{KafkaClient, Leader, RequestError, text};

/// A topic name and a partition index.
pub type PartitionName<'a> = (&'a str, i32);

/// The identity of an idempotent or transactional producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerSession {
    /// The transactional ID, if the producer is transactional.
    pub transactional_id: Option<String>,
    /// Whether requests have the versions of `transaction.version` 2 (KIP-890).
    pub uses_v2: bool,
    /// The producer ID.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
}

impl ProducerSession {
    /// Starts a batch of this producer, for [`build_batch`](super::build_batch).
    pub fn batch(&self, sequence: i32) -> BatchBuilder {
        let builder = BatchBuilder::new().producer(self.id, self.epoch, sequence);
        builder.transactional(self.transactional_id.is_some())
    }

    fn transactional_id(&self) -> m::TransactionalId {
        text(
            self.transactional_id
                .as_ref()
                .expect("the producer is transactional"),
        )
    }
}

/// Where and how to fetch.
#[derive(Clone, Copy, Debug)]
pub struct FetchFrom {
    /// The fetch offset.
    pub offset: i64,
    /// The leader epoch of the last batch read, which enables the divergence check, or -1.
    pub last_epoch: i32,
    /// The isolation level.
    pub isolation: Isolation,
    /// The size limit. At least one batch is returned regardless.
    pub bytes_max: i32,
    /// How long the broker may wait for records.
    pub wait_ms: i32,
    /// The consumer's rack. Unless it is empty, a follower may serve the fetch.
    pub rack: &'static str,
}

impl FetchFrom {
    /// Describes a fetch that does not wait, with a limit of 1 MiB.
    pub fn new(offset: i64, isolation: Isolation) -> Self {
        Self {
            offset,
            last_epoch: -1,
            isolation,
            bytes_max: 1 << 20,
            wait_ms: 0,
            rack: "",
        }
    }
}

/// One partition of a Fetch response.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// All batches, including markers and aborted ones.
    pub batches: Vec<Batch>,
    /// The records that a consumer would return: those from the fetch offset that are not listed as
    /// aborted.
    pub records: Vec<Record>,
    /// The offset for the next fetch.
    pub next_offset: i64,
    /// The high watermark.
    pub high_watermark: i64,
    /// The last stable offset.
    pub last_stable_offset: i64,
    /// If the log diverges from what the consumer has read, the end offset of their last common
    /// epoch.
    pub diverges_at: Option<i64>,
    /// The node from which the consumer should fetch instead (KIP-392).
    pub redirect: Option<i32>,
}

/// Filters out aborted records as Kafka's consumer does. `aborted` has producer IDs and first
/// offsets.
fn visible_records(batches: &[Batch], from: i64, mut aborted: Vec<(i64, i64)>) -> Vec<Record> {
    let mut records = Vec::new();
    let mut aborting = std::collections::BTreeSet::new();
    for batch in batches {
        let begun = aborted.extract_if(.., |(_, first)| *first <= batch.header.last_offset());
        aborting.extend(begun.map(|(producer, _)| producer));
        if batch.marker.is_some_and(|marker| !marker.commits) {
            aborting.remove(&batch.header.producer_id);
        }
        if !(batch.header.attributes.is_transactional()
            && aborting.contains(&batch.header.producer_id))
        {
            records.extend(batch.records.iter().filter(|of| of.offset >= from).cloned());
        }
    }
    records
}

fn isolation_level(isolation: Isolation) -> i8 {
    i8::from(isolation == Isolation::ReadCommitted)
}

impl KafkaClient {
    /// Produces one batch, and returns its base offset. The broker's timeout is half of the
    /// client's.
    pub async fn produce(
        &mut self,
        node: i32,
        (topic, partition): PartitionName<'_>,
        acks: i16,
        producer: Option<&ProducerSession>,
        batch: Bytes,
    ) -> Result<i64, RequestError> {
        let data = produce_request::PartitionProduceData::default()
            .with_index(partition)
            .with_records(Some(batch));
        let topic = produce_request::TopicProduceData::default()
            .with_name(text(topic))
            .with_partition_data(vec![data]);
        let request = m::ProduceRequest::default()
            .with_transactional_id(
                producer
                    .and_then(|of| of.transactional_id.as_deref())
                    .map(text),
            )
            .with_acks(acks)
            .with_timeout_ms(self.broker_timeout_ms())
            .with_topic_data(vec![topic]);
        let version = if producer.is_some_and(|of| of.uses_v2) {
            12
        } else {
            11
        };
        let response = self.call(node, version, &request).await?;
        let response = &response.responses[0].partition_responses[0];
        RequestError::check(response.error_code).map(|()| response.base_offset)
    }

    pub(super) fn broker_timeout_ms(&self) -> i32 {
        i32::try_from(self.timeout.as_millis() / 2).unwrap_or(i32::MAX)
    }

    /// Fetches one partition, without a fetch session.
    pub async fn fetch(
        &mut self,
        leader: Leader,
        (topic, partition): PartitionName<'_>,
        from: FetchFrom,
    ) -> Result<Fetched, RequestError> {
        let wanted = fetch_request::FetchPartition::default()
            .with_partition(partition)
            .with_current_leader_epoch(leader.epoch)
            .with_fetch_offset(from.offset)
            .with_last_fetched_epoch(from.last_epoch)
            .with_partition_max_bytes(from.bytes_max);
        let topic = fetch_request::FetchTopic::default()
            .with_topic(text(topic))
            .with_partitions(vec![wanted]);
        let request = m::FetchRequest::default()
            .with_max_wait_ms(from.wait_ms)
            .with_rack_id(text(from.rack))
            .with_min_bytes(1)
            .with_isolation_level(isolation_level(from.isolation))
            .with_topics(vec![topic]);
        let response = self.call(leader.node, 12, &request).await?;
        RequestError::check(response.error_code)?;
        let data = &response.responses[0].partitions[0];
        RequestError::check(data.error_code)?;
        let batches = Batch::parse_all(&data.records.clone().unwrap_or_default())
            .expect("fetched batches are valid");
        let aborted = data
            .aborted_transactions
            .iter()
            .flatten()
            .map(|of| (of.producer_id.0, of.first_offset));
        Ok(Fetched {
            records: visible_records(&batches, from.offset, aborted.collect()),
            next_offset: batches
                .last()
                .map_or(from.offset, |last| last.header.next_offset()),
            high_watermark: data.high_watermark,
            last_stable_offset: data.last_stable_offset,
            diverges_at: Some(data.diverging_epoch.end_offset).filter(|end| *end >= 0),
            redirect: Some(data.preferred_read_replica.0).filter(|node| *node >= 0),
            batches,
        })
    }

    /// Returns the offset for `timestamp`: -1 for the latest offset, -2 for the earliest, -4 for
    /// the earliest local one and -5 for the latest tiered one.
    pub async fn list_offset(
        &mut self,
        leader: Leader,
        (topic, partition): PartitionName<'_>,
        timestamp: i64,
        isolation: Isolation,
    ) -> Result<i64, RequestError> {
        let wanted = list_offsets_request::ListOffsetsPartition::default()
            .with_partition_index(partition)
            .with_current_leader_epoch(leader.epoch)
            .with_timestamp(timestamp);
        let topic = list_offsets_request::ListOffsetsTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![wanted]);
        let request = m::ListOffsetsRequest::default()
            .with_replica_id((-1).into())
            .with_isolation_level(isolation_level(isolation))
            .with_topics(vec![topic]);
        let version = if timestamp < -3 { 9 } else { 7 };
        let response = self.call(leader.node, version, &request).await?;
        let response = &response.topics[0].partitions[0];
        RequestError::check(response.error_code).map(|()| response.offset)
    }

    /// Commits an offset. `member` is a member ID and its generation or epoch; `("", -1)` is no
    /// member.
    pub async fn commit_offset(
        &mut self,
        node: i32,
        group: &str,
        member: (&str, i32),
        (topic, partition): PartitionName<'_>,
        offset: i64,
    ) -> Result<(), RequestError> {
        let data = commit::OffsetCommitRequestPartition::default()
            .with_partition_index(partition)
            .with_committed_offset(offset);
        let topic = commit::OffsetCommitRequestTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![data]);
        let request = m::OffsetCommitRequest::default()
            .with_group_id(text(group))
            .with_member_id(text(member.0))
            .with_generation_id_or_member_epoch(member.1)
            .with_topics(vec![topic]);
        RequestError::check(self.call(node, 9, &request).await?.topics[0].partitions[0].error_code)
    }

    /// Returns a committed offset, or -1 if there is none. Fails while a transaction has an offset
    /// pending.
    pub async fn fetch_offset(
        &mut self,
        node: i32,
        group: &str,
        (topic, partition): PartitionName<'_>,
    ) -> Result<i64, RequestError> {
        let topic = offset_fetch_request::OffsetFetchRequestTopic::default()
            .with_name(text(topic))
            .with_partition_indexes(vec![partition]);
        let request = m::OffsetFetchRequest::default()
            .with_group_id(text(group))
            .with_topics(Some(vec![topic]))
            .with_require_stable(true);
        let response = self.call(node, 7, &request).await?;
        RequestError::check(response.error_code)?;
        let response = &response.topics[0].partitions[0];
        RequestError::check(response.error_code).map(|()| response.committed_offset)
    }

    /// Starts a producer session, with a transaction timeout of 10 s. This aborts the ID's open
    /// transaction.
    pub async fn init_producer(
        &mut self,
        node: i32,
        transactional_id: Option<&str>,
        uses_v2: bool,
    ) -> Result<ProducerSession, RequestError> {
        let request = m::InitProducerIdRequest::default()
            .with_transactional_id(transactional_id.map(text))
            .with_transaction_timeout_ms(10_000);
        let response = self.call(node, 4, &request).await?;
        RequestError::check(response.error_code).map(|()| ProducerSession {
            transactional_id: transactional_id.map(str::to_owned),
            uses_v2,
            id: response.producer_id.0,
            epoch: response.producer_epoch,
        })
    }

    /// Adds a partition to the transaction, as `transaction.version` 1 requires.
    pub async fn add_partition_to_txn(
        &mut self,
        node: i32,
        producer: &ProducerSession,
        (topic, partition): PartitionName<'_>,
    ) -> Result<(), RequestError> {
        let topic = add::AddPartitionsToTxnTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![partition]);
        let request = m::AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(producer.transactional_id())
            .with_v3_and_below_producer_id(producer.id.into())
            .with_v3_and_below_producer_epoch(producer.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let response = self.call(node, 3, &request).await?;
        RequestError::check(
            response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code,
        )
    }

    /// Adds a group's offsets to the transaction, as `transaction.version` 1 requires.
    pub async fn add_offsets_to_txn(
        &mut self,
        node: i32,
        producer: &ProducerSession,
        group: &str,
    ) -> Result<(), RequestError> {
        let request = m::AddOffsetsToTxnRequest::default()
            .with_transactional_id(producer.transactional_id())
            .with_producer_id(producer.id.into())
            .with_producer_epoch(producer.epoch)
            .with_group_id(text(group));
        RequestError::check(self.call(node, 3, &request).await?.error_code)
    }

    /// Commits an offset in the transaction. `node` is the group's coordinator.
    pub async fn commit_offset_in_txn(
        &mut self,
        node: i32,
        producer: &ProducerSession,
        group: &str,
        (topic, partition): PartitionName<'_>,
        offset: i64,
    ) -> Result<(), RequestError> {
        let data = txn_commit::TxnOffsetCommitRequestPartition::default()
            .with_partition_index(partition)
            .with_committed_offset(offset);
        let topic = txn_commit::TxnOffsetCommitRequestTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![data]);
        let request = m::TxnOffsetCommitRequest::default()
            .with_transactional_id(producer.transactional_id())
            .with_group_id(text(group))
            .with_producer_id(producer.id.into())
            .with_producer_epoch(producer.epoch)
            .with_topics(vec![topic]);
        let response = self
            .call(node, if producer.uses_v2 { 5 } else { 3 }, &request)
            .await?;
        RequestError::check(response.topics[0].partitions[0].error_code)
    }

    /// Commits or aborts the transaction. Returns the session for the next one: with
    /// `transaction.version` 2 it has a new epoch, and its sequence numbers start at 0.
    pub async fn end_txn(
        &mut self,
        node: i32,
        producer: &ProducerSession,
        commits: bool,
    ) -> Result<ProducerSession, RequestError> {
        let request = m::EndTxnRequest::default()
            .with_transactional_id(producer.transactional_id())
            .with_producer_id(producer.id.into())
            .with_producer_epoch(producer.epoch)
            .with_committed(commits);
        let response = self
            .call(node, if producer.uses_v2 { 5 } else { 3 }, &request)
            .await?;
        RequestError::check(response.error_code)?;
        let mut next = producer.clone();
        if producer.uses_v2 {
            next.id = response.producer_id.0;
            next.epoch = response.producer_epoch;
        }
        Ok(next)
    }
}
