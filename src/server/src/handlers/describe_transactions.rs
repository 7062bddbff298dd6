//! DescribeTransactions: the transaction state of transactional IDs.

use std::sync::Arc;

use tailwater_broker::transaction::{Described, TransactionError};
use tailwater_metadata::error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::describe_transactions_response::{TopicData, TransactionState};
use tailwater_wire::messages::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, ProducerId,
};

use super::common::text;
use super::transactions::listed;
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeTransactionsRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let (allowed, denied) = request
        .transactional_ids
        .into_iter()
        .partition_yielding(|id| authorizer.authorize_transactional_id(Operation::Describe, id))
        .await;

    // Ask the coordinators. The budget limits the size of the response, because a request can
    // repeat the ID of a large transaction.
    let ids = allowed.iter().map(|id| Arc::from(&***id));
    let budget = shard.large_responses.budget(context);
    let described = shard.broker.describe_transactions(ids, &budget).await;

    // Leave out the topics that the client may not describe.
    let states = allowed.into_iter().zip(described).map(|(id, described)| {
        let mut state = reply(described).with_transactional_id(id);
        let can_describe =
            |topic: &TopicData| authorizer.authorize_listing(ResourceType::Topic, &topic.topic);
        state.topics.retain(can_describe);
        state
    });

    let denied = denied.into_iter().map(|id| {
        TransactionState::default()
            .with_transactional_id(id)
            .with_error_code(TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    });
    let states = states
        .chain(denied)
        .collect_weighted(|state| state.topics.len())
        .await;
    let response = DescribeTransactionsResponse::default();
    Response::DescribeTransactions(response.with_transaction_states(states))
}

fn reply(described: Result<Described, TransactionError>) -> TransactionState {
    let described = match described {
        Ok(described) => described,
        Err(error) => return TransactionState::default().with_error_code(error.code()),
    };
    let topics = listed(described.partitions).map(|(topic, partitions)| {
        TopicData::default()
            .with_topic(topic)
            .with_partitions(partitions)
    });
    TransactionState::default()
        .with_transaction_state(text(described.state.name()))
        .with_transaction_timeout_ms(described.timeout_ms)
        .with_transaction_start_time_ms(described.started_ms)
        .with_producer_id(ProducerId::from(described.producer_id))
        .with_producer_epoch(described.epoch)
        .with_topics(topics.collect())
}
