//! DeleteRecords: advances log start offsets.

use tailwater_broker::code_of;
use tailwater_broker::offsets::DeleteRecords;
use tailwater_metadata::TopicTarget;
use tailwater_metadata::config::{forbids_trim, protected_error};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::expected_topic::is_expected;
use tailwater_wire::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use tailwater_wire::messages::{DeleteRecordsRequest, DeleteRecordsResponse};

use super::common::milliseconds;
use crate::request::RequestContext;
use crate::shard::Shard;

/// Kafka's `INVALID_LOW_WATERMARK`.
const NO_LOW_WATERMARK: i64 = -1;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DeleteRecordsRequest,
) -> Response {
    // Look up the topics, which also authorizes them. A protected topic has no target. The
    // coordinators' topics are left to the broker, which rejects them with Kafka's error.
    let authorizer = context.authorizer(shard);
    let is_protected = |id| {
        authorizer.image().topic_by_id(id).is_some_and(|topic| {
            !topic.is_internal() && forbids_trim(topic, context.client_id.as_deref())
        })
    };
    let targets = request.topics.iter().map(|topic| {
        match authorizer.topic_named(Operation::Delete, &topic.name) {
            TopicTarget::Known(id) if !is_expected(topic, id) => Some(TopicTarget::UnknownId),
            TopicTarget::Known(id) if is_protected(id) => None,
            found => Some(found),
        }
    });
    let targets: Vec<Option<TopicTarget>> = targets.collect_yielding().await;

    // Flatten the request into one list of partitions.
    let with_targets = request.topics.iter().zip(&targets);
    let allowed = with_targets.filter_map(|(topic, target)| Some((topic, (*target)?)));
    let parts = allowed.flat_map(|(topic, found)| {
        topic.partitions.iter().map(move |partition| DeleteRecords {
            topic: found,
            partition: partition.partition_index,
            offset: partition.offset,
        })
    });
    let parts = parts.collect_yielding().await;

    let outcomes = shard
        .broker
        .delete_records(parts, milliseconds(request.timeout_ms))
        .await;

    // The outcomes are in request order, so they can be grouped by topic again.
    let mut outcomes = outcomes.into_iter();
    let topics = request
        .topics
        .into_iter()
        .zip(targets)
        .map(|(topic, target)| {
            let partitions = topic.partitions.into_iter().map(|partition| {
                let outcome = match target {
                    Some(_) => outcomes
                        .next()
                        .expect("the broker returns a result for each partition"),
                    None => Err(protected_error(&topic.name).into()),
                };
                DeleteRecordsPartitionResult::default()
                    .with_partition_index(partition.partition_index)
                    .with_error_code(code_of(&outcome))
                    .with_low_watermark(outcome.unwrap_or(NO_LOW_WATERMARK))
            });
            DeleteRecordsTopicResult::default()
                .with_partitions(partitions.collect())
                .with_name(topic.name)
        });
    Response::DeleteRecords(DeleteRecordsResponse::default().with_topics(topics.collect()))
}
