//! DescribeProducers: the active producers of partitions, and the start offsets of their open
//! transactions.

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::check_topic_name;
use tailwater_partition::ActiveProducer;
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::Response;
use tailwater_wire::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use tailwater_wire::messages::{DescribeProducersRequest, DescribeProducersResponse, ProducerId};

use super::common::message;
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeProducersRequest,
) -> Response {
    // Flatten the request into one list of partitions. The lookup of a topic also authorizes it.
    let authorizer = context.authorizer(shard);
    let requested = request.topics.iter().flat_map(|topic| {
        let found = authorizer.topic_named(Operation::Read, &topic.name);
        topic
            .partition_indexes
            .iter()
            .map(move |index| (found, *index))
    });
    let requested = requested.collect_yielding().await;

    // The budget limits the size of the response, because a request can repeat a partition that has
    // many producers.
    let budget = shard.large_responses.budget(context);
    let mut results = shard.broker.producers(requested, &budget).await.into_iter();

    // The results are in request order. An invalid topic name takes precedence over a partition's
    // own result.
    let mut topics = Vec::new();
    let mut work = YieldBudget::default();
    for topic in request.topics {
        let name_check = check_topic_name(&topic.name).map_err(BrokerError::from);
        let partitions = topic.partition_indexes.iter().map(|partition| {
            let producers = results.next().expect("each partition has a result");
            reply(name_check.clone().and(producers)).with_partition_index(*partition)
        });
        let partitions = partitions.collect_weighted(|partition| partition.active_producers.len());
        let response = TopicResponse::default().with_partitions(partitions.await);
        topics.push(response.with_name(topic.name));
        work.spend(1 + topic.partition_indexes.len()).await;
    }
    let response = DescribeProducersResponse::default().with_topics(topics);
    Response::DescribeProducers(response)
}

fn reply(producers: Result<Vec<ActiveProducer>, BrokerError>) -> PartitionResponse {
    let response = PartitionResponse::default()
        .with_error_code(code_of(&producers))
        .with_error_message(message(&producers));
    let producers = producers.unwrap_or_default().into_iter();
    response.with_active_producers(producers.map(state).collect())
}

fn state(producer: ActiveProducer) -> ProducerState {
    ProducerState::default()
        .with_producer_id(ProducerId::from(producer.producer_id))
        .with_producer_epoch(i32::from(producer.epoch))
        .with_last_sequence(producer.last_sequence)
        .with_last_timestamp(producer.last_used_ms)
        .with_coordinator_epoch(producer.coordinator_epoch)
        .with_current_txn_start_offset(producer.open_from)
}
