//! Requests for producer IDs and to transaction coordinators.
//!
//! The producers call these functions, each of which makes one attempt and leaves retries to its
//! caller. A [`TransactionSession`] has one method for each step of a transaction: get an epoch,
//! add partitions and groups, commit offsets, and end. The number beside each request is the
//! highest API version to use. [`Client::probe_partition`] combines these steps, with retries, to
//! test a partition.

use std::time::Duration;

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, GroupId,
    InitProducerIdRequest, TransactionalId, TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::Request;

use super::ProducerId;
use crate::client::{CoordinatorKind, millis, text};
use crate::replicas::{by_topic, indexes_by_topic};
use crate::retry::retry;
use crate::{Client, Committed, Error, ErrorCode, GroupMetadata, Runtime, TopicPartition};

/// Gets a producer ID for idempotence without transactions.
pub(super) async fn new_producer_id<R: Runtime>(
    client: &mut Client<R>,
) -> Result<ProducerId, Error> {
    let request = |_| {
        InitProducerIdRequest::default()
            .with_transactional_id(None)
            .with_transaction_timeout_ms(i32::MAX)
    };
    let granted = client.request_any(4, request).await?;
    Error::check(granted.error_code, None, || {
        "initializing the producer ID".to_owned()
    })?;
    Ok(ProducerId {
        id: granted.producer_id.0,
        epoch: granted.producer_epoch,
    })
}

impl<R: Runtime> Client<R> {
    /// Waits until a partition accepts replicated writes, without adding a record to it.
    ///
    /// The probe aborts an empty transaction in the partition, and the coordinator grants the next
    /// epoch only once the abort marker is written. Until then `transactional_id` is unusable, so
    /// it must serve no other purpose.
    ///
    /// # Errors
    /// Fails if the partition stays unavailable, or the user may not write to it or to the ID.
    pub async fn probe_partition(
        &mut self,
        transactional_id: &str,
        partition: &TopicPartition,
    ) -> Result<(), Error> {
        // A producer ID of -1 takes over the transactional ID from whoever owns it.
        let unowned = TransactionSession {
            id: transactional_id.to_owned(),
            timeout: self.config.timeout,
            producer: ProducerId { id: -1, epoch: -1 },
        };
        let mut owned = unowned.clone();
        let partitions = std::slice::from_ref(partition);

        // Take over the ID, and open a transaction that includes the partition.
        owned.producer = retry!(self, |client| unowned.next_epoch(client).await).await?;
        retry!(self, |client| owned
            .add_partitions(client, partitions)
            .await)
        .await?;

        // Take over the ID again, which aborts the transaction and waits for its marker.
        retry!(self, |client| unowned.next_epoch(client).await).await?;
        Ok(())
    }
}

/// A transactional ID with the producer ID and epoch that currently own it.
#[derive(Debug, Clone)]
pub(super) struct TransactionSession {
    pub(super) id: String,
    pub(super) timeout: Duration,
    pub(super) producer: ProducerId,
}

impl TransactionSession {
    fn transactional_id(&self) -> TransactionalId {
        TransactionalId(text(&self.id))
    }

    /// Sends a request to this transactional ID's coordinator.
    async fn call<R: Runtime, Q: Request + Clone>(
        &self,
        client: &mut Client<R>,
        highest: i16,
        request: Q,
    ) -> Result<Q::Response, Error> {
        let kind = CoordinatorKind::Transaction;
        let node = client.find_coordinator(kind, &self.id).await?;
        client
            .request_node(node, highest, |_| request.clone())
            .await
    }

    fn check(&self, code: i16, what: &str) -> Result<(), Error> {
        Error::check(code, None, || {
            format!("{what} (transactional ID {})", self.id)
        })
    }

    /// Gets the next epoch with InitProducerId. If the session has no producer ID (-1), the request
    /// fences the previous owner. Otherwise the request fails if another producer has fenced this
    /// session (KIP-360).
    pub(super) async fn next_epoch<R: Runtime>(
        &self,
        client: &mut Client<R>,
    ) -> Result<ProducerId, Error> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.transactional_id()))
            .with_transaction_timeout_ms(millis(self.timeout))
            .with_producer_id(self.producer.id.into())
            .with_producer_epoch(self.producer.epoch);
        let granted = self.call(client, 4, request).await?;
        self.check(granted.error_code, "initializing the producer")?;
        Ok(ProducerId {
            id: granted.producer_id.0,
            epoch: granted.producer_epoch,
        })
    }

    /// Adds partitions to the transaction.
    pub(super) async fn add_partitions<R: Runtime>(
        &self,
        client: &mut Client<R>,
        partitions: &[TopicPartition],
    ) -> Result<(), Error> {
        let topics = indexes_by_topic(partitions).map(|(name, indexes)| {
            let topic = AddPartitionsToTxnTopic::default().with_name(name);
            topic.with_partitions(indexes)
        });
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.transactional_id())
            .with_v3_and_below_producer_id(self.producer.id.into())
            .with_v3_and_below_producer_epoch(self.producer.epoch)
            .with_v3_and_below_topics(topics.collect());
        let response = self.call(client, 3, request).await?;

        let mut result = Ok(());
        for topic in &response.results_by_topic_v3_and_below {
            for partition in &topic.results_by_partition {
                let index = partition.partition_index;
                let code = partition.partition_error_code;
                let what = format!("adding {}-{index} to the transaction", topic.name.0);
                // OPERATION_NOT_ATTEMPTED only says that another partition has failed. Keep looking
                // for that partition's error.
                if code == ErrorCode::OperationNotAttempted.code() {
                    result = self.check(code, &what);
                } else {
                    self.check(code, &what)?
                }
            }
        }
        result
    }

    /// Adds a group's offsets partition to the transaction, which must precede
    /// [`Self::commit_offsets`].
    pub(super) async fn add_group<R: Runtime>(
        &self,
        client: &mut Client<R>,
        group: &str,
    ) -> Result<(), Error> {
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(self.transactional_id())
            .with_producer_id(self.producer.id.into())
            .with_producer_epoch(self.producer.epoch)
            .with_group_id(GroupId(text(group)));
        let code = self.call(client, 3, request).await?.error_code;
        self.check(code, &format!("adding group {group} to the transaction"))
    }

    /// Sends the offsets to the group's coordinator. They take effect when the transaction commits.
    pub(super) async fn commit_offsets<R: Runtime>(
        &self,
        client: &mut Client<R>,
        member: &GroupMetadata,
        offsets: &Committed,
    ) -> Result<(), Error> {
        let partitions = offsets.iter().map(|(name, offset)| {
            let partition = TxnOffsetCommitRequestPartition::default()
                .with_partition_index(name.partition)
                .with_committed_offset(*offset);
            (&name.topic, partition)
        });
        let topics = by_topic(partitions).map(|(name, partitions)| {
            let topic = TxnOffsetCommitRequestTopic::default().with_name(name);
            topic.with_partitions(partitions)
        });
        let group = &member.group;
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.transactional_id())
            .with_producer_id(self.producer.id.into())
            .with_producer_epoch(self.producer.epoch)
            .with_group_id(GroupId(text(group)))
            .with_generation_id_or_member_epoch(member.generation)
            .with_member_id(text(&member.member_id))
            .with_topics(topics.collect());

        let response = client.request_coordinator(group, 3, |_| request.clone());
        let response = response.await?;
        let what = format!("committing offsets of group {group}");
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            self.check(partition.error_code, &what)?;
        }
        Ok(())
    }

    /// Commits the transaction, or aborts it if `commits` is false.
    pub(super) async fn end<R: Runtime>(
        &self,
        client: &mut Client<R>,
        commits: bool,
    ) -> Result<(), Error> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.transactional_id())
            .with_producer_id(self.producer.id.into())
            .with_producer_epoch(self.producer.epoch)
            .with_committed(commits);
        let code = self.call(client, 3, request).await?.error_code;
        if commits {
            self.check(code, "committing the transaction")
        } else {
            self.check(code, "aborting the transaction")
        }
    }
}
