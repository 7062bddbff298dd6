//! Admin operations that inspect and abort transactions (KIP-664).
//!
//! A transaction has two views. Its coordinator knows it by transactional ID
//! ([`Client::describe_transaction`]), and each partition leader knows it by producer ID
//! ([`Client::open_transactions`]). [`Client::fence_producer`] aborts a transaction through its
//! coordinator. A *hanging* transaction is open in a partition although the coordinator no longer
//! knows of it, and only [`Client::write_abort_marker`] can end it.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeTransactionsRequest, InitProducerIdRequest,
    ListTransactionsRequest, ProducerId, TransactionalId, WriteTxnMarkersRequest,
};
use kafka_protocol::protocol::Request;
use tailwater_wire::holdings::{self, Holding};

use crate::client::{CoordinatorKind, text, topic_name};
use crate::retry::retry;
use crate::{Client, Error, Runtime, TopicPartition};

const CONCURRENT_TRANSACTIONS: i16 = 51;
/// The most partitions in one request, which is well within a broker's limits.
const REQUEST_PARTITIONS_MAX: usize = 1_000;

/// One entry of a transaction listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionListing {
    /// The transactional ID.
    pub id: String,
    /// The producer ID.
    pub producer_id: i64,
    /// The state of the latest transaction, such as `Ongoing` or `CompleteCommit`.
    pub state: String,
    /// The broker ID of the coordinator.
    pub coordinator: i32,
    /// The principal to which the ID is charged, if any. Only
    /// [`Client::list_transactions_with_holdings`] reports it.
    pub holding: Option<Holding>,
}

/// The coordinator's state of a transactional ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionDescription {
    /// The state of the latest transaction, such as `Ongoing` or `CompleteCommit`.
    pub state: String,
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// The time after which the coordinator aborts a transaction.
    pub timeout_ms: i32,
    /// The start of the latest transaction in Unix milliseconds, if there was one.
    pub started_ms: Option<i64>,
    /// The partitions that the transaction includes and that have no marker yet.
    pub partitions: Vec<TopicPartition>,
}

/// A transaction that is open in one partition, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenTransaction {
    /// The topic and partition.
    pub partition: TopicPartition,
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// The epoch of the coordinator that wrote the producer's last marker, or -1.
    pub coordinator_epoch: i32,
    /// The offset of the transaction's first record.
    pub start_offset: i64,
    /// The time of the producer's last write, in Unix milliseconds.
    pub last_write_ms: i64,
}

impl<R: Runtime> Client<R> {
    /// Lists the transactional IDs that the user may describe, sorted by ID.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn list_transactions(&mut self) -> Result<Vec<TransactionListing>, Error> {
        self.list_transactions_by(&ListTransactionsRequest::default())
            .await
    }

    /// Lists the transactional IDs like [`Client::list_transactions`], with the principals to which
    /// Tailwater charges their memory. Other brokers report no principals.
    ///
    /// # Errors
    /// Fails if a broker does not respond, or if the user is not an administrator.
    pub async fn list_transactions_with_holdings(
        &mut self,
    ) -> Result<Vec<TransactionListing>, Error> {
        let request =
            ListTransactionsRequest::default().with_unknown_tagged_fields(holdings::request());
        self.list_transactions_by(&request).await
    }

    async fn list_transactions_by(
        &mut self,
        request: &ListTransactionsRequest,
    ) -> Result<Vec<TransactionListing>, Error> {
        retry!(self, |client| {
            let mut all = BTreeMap::new();
            for node in client.brokers().await? {
                let response = client.request_node(node, 0, |_| request.clone()).await?;
                Error::check(response.error_code, None, || {
                    format!("listing transactions of broker {node}")
                })?;
                for found in response.transaction_states {
                    let listing = TransactionListing {
                        id: found.transactional_id.0.to_string(),
                        producer_id: found.producer_id.0,
                        state: found.transaction_state.to_string(),
                        coordinator: node,
                        holding: holdings::decode(&found.unknown_tagged_fields).pop(),
                    };
                    all.insert(listing.id.clone(), listing);
                }
            }
            Ok(all.into_values().collect())
        })
        .await
    }

    /// Sends a request to the coordinator of a transactional ID.
    async fn request_coordinator_of_transaction<Q: Request + Clone>(
        &mut self,
        id: &str,
        highest: i16,
        request: &Q,
    ) -> Result<Q::Response, Error> {
        let node = self
            .find_coordinator(CoordinatorKind::Transaction, id)
            .await?;
        self.request_node(node, highest, |_| request.clone()).await
    }

    /// Describes a transactional ID.
    ///
    /// # Errors
    /// Fails if the ID does not exist or the user is not authorized.
    pub async fn describe_transaction(
        &mut self,
        id: &str,
    ) -> Result<TransactionDescription, Error> {
        let ids = vec![TransactionalId(text(id))];
        let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
        let found = retry!(self, |client| {
            let response = client.request_coordinator_of_transaction(id, 0, &request);
            let found = response.await?.transaction_states.into_iter().next();
            let found = found.ok_or_else(|| client.missing_from_response(id))?;
            Error::check(found.error_code, None, || format!("transactional ID {id}"))?;
            Ok(found)
        })
        .await?;

        let mut partitions = Vec::new();
        for topic in &found.topics {
            let name: Arc<str> = Arc::from(&*topic.topic.0);
            let indexes = topic.partitions.iter();
            partitions.extend(indexes.map(|index| TopicPartition::new(Arc::clone(&name), *index)));
        }
        partitions.sort_unstable();
        Ok(TransactionDescription {
            state: found.transaction_state.to_string(),
            producer_id: found.producer_id.0,
            producer_epoch: found.producer_epoch,
            timeout_ms: found.transaction_timeout_ms,
            started_ms: Some(found.transaction_start_time_ms).filter(|ms| *ms >= 0),
            partitions,
        })
    }

    /// Fences the producer of a transactional ID, which makes the coordinator abort its ongoing
    /// transaction.
    ///
    /// # Errors
    /// Fails if the user may not write to the ID.
    pub async fn fence_producer(&mut self, id: &str, timeout_ms: i32) -> Result<(), Error> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(TransactionalId(text(id))))
            .with_transaction_timeout_ms(timeout_ms);
        retry!(self, |client| {
            let response = client.request_coordinator_of_transaction(id, 4, &request);
            match response.await?.error_code {
                // The coordinator is already ending the transaction. Do not retry, because another
                // attempt could fence the producer's successor.
                CONCURRENT_TRANSACTIONS => Ok(()),
                code => Error::check(code, None, || format!("fencing transactional ID {id}")),
            }
        })
        .await
    }

    /// Lists the transactions that are open in `partitions`.
    ///
    /// # Errors
    /// Returns the first error of any partition, for example if the user may not read it.
    pub async fn open_transactions(
        &mut self,
        partitions: &[TopicPartition],
    ) -> Result<Vec<OpenTransaction>, Error> {
        let mut all = Vec::new();
        for partitions in partitions.chunks(REQUEST_PARTITIONS_MAX) {
            let open = retry!(self, |client| client
                .open_transactions_once(partitions)
                .await);
            all.append(&mut open.await?);
        }
        all.sort_unstable_by_key(|open| (open.partition.clone(), open.start_offset));
        Ok(all)
    }

    async fn open_transactions_once(
        &mut self,
        partitions: &[TopicPartition],
    ) -> Result<Vec<OpenTransaction>, Error> {
        let mut by_leader: BTreeMap<i32, BTreeMap<Arc<str>, Vec<i32>>> = BTreeMap::new();
        for partition in partitions {
            let topics = by_leader
                .entry(self.leader(&partition.topic, partition.partition).await?)
                .or_default();
            topics
                .entry(Arc::clone(&partition.topic))
                .or_default()
                .push(partition.partition);
        }

        let mut all = Vec::new();
        for (leader, topics) in by_leader {
            let topics = topics.into_iter().map(|(topic, indexes)| {
                let requested = TopicRequest::default().with_name(topic_name(&topic));
                requested.with_partition_indexes(indexes)
            });
            let request = DescribeProducersRequest::default().with_topics(topics.collect());
            let response = self.request_node(leader, 0, |_| request.clone()).await?;

            for topic in response.topics {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                for partition in topic.partitions {
                    let index = partition.partition_index;
                    Error::check(
                        partition.error_code,
                        partition.error_message.as_deref(),
                        || format!("describing the producers of {name}-{index}"),
                    )?;

                    // A producer without an open transaction has a start offset of -1.
                    let producers = partition.active_producers.iter();
                    let open = producers.filter(|producer| producer.current_txn_start_offset >= 0);
                    all.extend(open.map(|producer| OpenTransaction {
                        partition: TopicPartition::new(Arc::clone(&name), index),
                        producer_id: producer.producer_id.0,
                        producer_epoch: i16::try_from(producer.producer_epoch).unwrap_or(-1),
                        coordinator_epoch: producer.coordinator_epoch,
                        start_offset: producer.current_txn_start_offset,
                        last_write_ms: producer.last_timestamp,
                    }));
                }
            }
        }
        Ok(all)
    }

    /// Writes an abort marker to one partition, bypassing the coordinator. Does not retry.
    ///
    /// This is safe only for a hanging transaction. If the coordinator still knows the transaction,
    /// it may commit it in the other partitions, which would break atomicity.
    ///
    /// # Errors
    /// Fails if the producer's epoch has changed, or the user may not alter the cluster.
    pub async fn write_abort_marker(&mut self, open: &OpenTransaction) -> Result<(), Error> {
        let topic = &open.partition.topic;
        let requested = WritableTxnMarkerTopic::default()
            .with_name(topic_name(topic))
            .with_partition_indexes(vec![open.partition.partition]);

        // A transaction result of `false` means abort.
        let marker = WritableTxnMarker::default()
            .with_producer_id(ProducerId(open.producer_id))
            .with_producer_epoch(open.producer_epoch)
            .with_coordinator_epoch(open.coordinator_epoch.max(0))
            .with_transaction_result(false)
            .with_topics(vec![requested]);
        let request = WriteTxnMarkersRequest::default().with_markers(vec![marker]);

        let leader = self.leader(topic, open.partition.partition).await?;
        let response = self.request_node(leader, 1, |_| request.clone()).await?;
        let topics = response.markers.iter().flat_map(|marker| &marker.topics);
        let result = topics.flat_map(|topic| &topic.partitions).next();
        let result = result.ok_or_else(|| self.missing_from_response(topic))?;
        Error::check(result.error_code, None, || {
            format!("aborting the transaction in {}", open.partition)
        })
    }
}
