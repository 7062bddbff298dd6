//! Handles AddPartitionsToTxn, which registers partitions with a transaction's coordinator.
//!
//! Up to version 3, a producer sends the request for its own transaction. From version 4, a
//! partition's leader sends it for several transactions at once, either to add partitions or only
//! to verify that they were added (KIP-890). Both forms go through `add_or_verify`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use tailwater_broker::transaction::{AddPartitions, PEER_WAIT_MAX, Partitions, TransactionError};
use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, NONE, OPERATION_NOT_ATTEMPTED, TOPIC_AUTHORIZATION_FAILED,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION,
};
use tailwater_security::Operation;
use tailwater_shards::timeout;
use tailwater_wire::Response;
use tailwater_wire::messages::add_partitions_to_txn_request::{
    AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
};
use tailwater_wire::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnResult, AddPartitionsToTxnTopicResult,
};
use tailwater_wire::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, TopicName};

use super::common::join_in_chunks;
use super::transactions::{code, partitions_of, transaction_version};
use crate::request::RequestContext;
use crate::security::Authorizer;
use crate::shard::Shard;

/// The first version with multiple transactions per request.
const BATCHED_FROM: i16 = 4;
/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 2;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: AddPartitionsToTxnRequest,
) -> Response {
    let version = context.header.version;
    let response = AddPartitionsToTxnResponse::default();
    let authorizer = &context.authorizer(shard);

    if version >= BATCHED_FROM {
        if !authorizer.authorize_cluster(Operation::ClusterAction) {
            let denied = response.with_error_code(CLUSTER_AUTHORIZATION_FAILED);
            return Response::AddPartitionsToTxn(denied);
        }

        let transactions = request.transactions.into_iter();
        let results = transactions.map(|transaction| async move {
            AddPartitionsToTxnResult::default()
                .with_transactional_id(transaction.transactional_id.clone())
                .with_topic_results(add_or_verify(shard, context, authorizer, transaction).await)
        });
        let results = join_in_chunks(results).await;
        return Response::AddPartitionsToTxn(response.with_results_by_transaction(results));
    }

    // Older versions carry a single transaction in top-level fields.
    let transaction = AddPartitionsToTxnTransaction::default()
        .with_transactional_id(request.v3_and_below_transactional_id)
        .with_producer_id(request.v3_and_below_producer_id)
        .with_producer_epoch(request.v3_and_below_producer_epoch)
        .with_topics(request.v3_and_below_topics);
    let results =
        if authorizer.authorize_transactional_id(Operation::Write, &transaction.transactional_id) {
            add_or_verify(shard, context, authorizer, transaction).await
        } else {
            reply(transaction.topics, |_, _| {
                TRANSACTIONAL_ID_AUTHORIZATION_FAILED
            })
        };
    Response::AddPartitionsToTxn(response.with_results_by_topic_v3_and_below(results))
}

/// Adds all or none of the partitions to one transaction. With `verify_only`, adds nothing and
/// reports the partitions that are not part of the transaction.
async fn add_or_verify(
    shard: &Shard,
    context: &RequestContext,
    authorizer: &Authorizer<'_>,
    transaction: AddPartitionsToTxnTransaction,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let version = context.header.version;
    let topics = transaction.topics;
    let partitions = partitions_of(topics.iter().map(|topic| (&topic.name, &topic.partitions)));

    // Attempt nothing if any partition is unknown or any topic is denied.
    let image = shard.broker.image();
    let exists = |name: &str, partition: i32| {
        let partition_count = image.topic(name).map_or(0, |topic| topic.partitions);
        (0..partition_count).contains(&partition)
    };
    let all_exist = partitions
        .iter()
        .all(|(name, indexes)| indexes.iter().all(|index| exists(name, *index)));
    // Batched requests come from other brokers, which have already authorized their clients.
    let is_denied =
        |name: &str| version < BATCHED_FROM && !authorizer.authorize_topic(Operation::Write, name);
    let denied: BTreeSet<Arc<str>> = partitions
        .keys()
        .filter(|name| is_denied(name))
        .cloned()
        .collect();
    if !all_exist || !denied.is_empty() {
        return reply(topics, |name, partition| {
            if denied.contains(name) {
                return TOPIC_AUTHORIZATION_FAILED;
            }
            if exists(name, partition) {
                OPERATION_NOT_ATTEMPTED
            } else {
                UNKNOWN_TOPIC_OR_PARTITION
            }
        });
    }

    // The request may wait for a long time, and must not keep an old metadata image alive.
    drop(image);

    let add = AddPartitions {
        id: Arc::from(&**transaction.transactional_id),
        producer_id: transaction.producer_id.0,
        epoch: transaction.producer_epoch,
        version: transaction_version(version),
        partitions,
    };

    // Ask the coordinator. The result lists the partitions that are missing from the transaction.
    let coordinator_call = pin!(async {
        if transaction.verify_only {
            shard.broker.verify_in_transaction(add).await
        } else {
            // Only a client's own request shows whether an administrator is asking.
            let broker = if version < BATCHED_FROM {
                &context.charging_broker(shard)
            } else {
                &shard.broker
            };
            let added = broker.add_to_transaction(add).await;
            added.map(|()| Partitions::new())
        }
    });
    let missing = if shard.serves_peers {
        // The request came from another node of the cluster. That node gets a retriable error
        // instead of a long wait.
        let result = timeout(PEER_WAIT_MAX, coordinator_call).await;
        result.unwrap_or(Err(TransactionError::ConcurrentTransactions))
    } else {
        coordinator_call.await
    };

    match missing {
        Err(error) => reply(topics, |_, _| code(error, version, FENCED_FROM)),
        Ok(missing) => reply(topics, |name, partition| {
            let is_missing = missing
                .get(name)
                .is_some_and(|indexes| indexes.contains(&partition));
            if is_missing {
                TransactionError::TransactionAbortable.code()
            } else {
                NONE
            }
        }),
    }
}

/// Builds the results for `topics`, with the error code that `code` returns for each topic name and
/// partition.
fn reply(
    topics: Vec<AddPartitionsToTxnTopic>,
    code: impl Fn(&str, i32) -> i16,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let result = |name: &TopicName, partition: i32| {
        AddPartitionsToTxnPartitionResult::default()
            .with_partition_index(partition)
            .with_partition_error_code(code(name, partition))
    };

    let topics = topics.into_iter().map(|topic| {
        let results = topic
            .partitions
            .iter()
            .map(|index| result(&topic.name, *index));
        let results = results.collect();
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name)
            .with_results_by_partition(results)
    });
    topics.collect()
}
