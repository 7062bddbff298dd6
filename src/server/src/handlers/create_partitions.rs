//! Handles CreatePartitions, which adds partitions to existing topics.
//!
//! Each topic is authorized and then charged to the client's mutation quota (KIP-599). The topics
//! that pass both checks go to the broker in one call. The response lists the broker's results
//! first, then the denied and the throttled topics.

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::error_code::THROTTLING_QUOTA_EXCEEDED;
use tailwater_metadata::{CreatePartitions, MetadataError};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::create_partitions_request::CreatePartitionsTopic;
use tailwater_wire::messages::create_partitions_response::CreatePartitionsTopicResult;
use tailwater_wire::messages::{CreatePartitionsRequest, CreatePartitionsResponse};

use super::common::{QUOTA_EXCEEDED, message, milliseconds, text, topic_name};
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: CreatePartitionsRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let (allowed, denied) = request
        .topics
        .into_iter()
        .partition_yielding(|topic| authorizer.authorize_topic(Operation::Alter, &topic.name))
        .await;

    // Charge the new partitions to the client's mutation quota (KIP-599).
    let image = shard.broker.image();
    let (allowed, throttled) = allowed
        .into_iter()
        .partition_yielding(|topic| {
            let current = image.topic(&topic.name).map_or(0, |topic| topic.partitions);
            let added = usize::try_from(topic.count.saturating_sub(current)).unwrap_or(0);
            request.validate_only || context.try_charge_mutations(shard, added)
        })
        .await;
    let throttled = throttled.into_iter().map(|topic| {
        CreatePartitionsTopicResult::default()
            .with_name(topic.name)
            .with_error_code(THROTTLING_QUOTA_EXCEEDED)
            .with_error_message(Some(text(QUOTA_EXCEEDED)))
    });

    let topics = allowed.into_iter().map(translate).collect_yielding().await;
    let timeout = milliseconds(request.timeout_ms);
    let outcomes = shard
        .broker
        .create_partitions(
            authorizer.requester(),
            topics,
            request.validate_only,
            timeout,
        )
        .await;

    let denied = denied
        .into_iter()
        .map(|topic| (topic.name.to_string(), Err(BrokerError::TopicDenied)));
    let results = outcomes.into_iter().chain(denied).map(|(name, result)| {
        CreatePartitionsTopicResult::default()
            .with_name(topic_name(&name))
            .with_error_code(code_of(&result))
            .with_error_message(match result {
                // Kafka sends no error message for an unknown topic.
                Err(
                    BrokerError::Metadata(MetadataError::UnknownTopicOrPartition)
                    | BrokerError::TopicDenied,
                ) => None,
                _ => message(&result),
            })
    });
    Response::CreatePartitions(
        CreatePartitionsResponse::default()
            .with_results(results.chain(throttled).collect_yielding().await),
    )
}

fn translate(topic: CreatePartitionsTopic) -> CreatePartitions {
    CreatePartitions {
        name: topic.name.to_string(),
        count: topic.count,
        assignments: topic.assignments.map(|assignments| {
            let brokers = assignments
                .into_iter()
                .map(|assignment| assignment.broker_ids);
            brokers
                .map(|ids| ids.into_iter().map(|id| id.0).collect())
                .collect()
        }),
    }
}
