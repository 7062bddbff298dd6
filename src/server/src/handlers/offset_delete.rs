//! OffsetDelete: deletes a group's committed offsets for topics that no member subscribes to.

use std::sync::Arc;

use tailwater_group::{DeleteOffsets, GroupError, Reply, Request};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use tailwater_wire::messages::{OffsetDeleteRequest, OffsetDeleteResponse};

use super::groups::{code_of, owned, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: OffsetDeleteRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    if !authorizer.authorize_group(Operation::Delete, &request.group_id) {
        let denied = OffsetDeleteResponse::default().with_error_code(GroupError::Denied.code());
        return Response::OffsetDelete(denied);
    }

    // Send only the partitions that exist and that the client may read to the coordinator.
    let image = shard.broker.image();
    let is_authorized = |name: &str| authorizer.authorize_topic(Operation::Read, name);
    let is_deletable = |name: &str, partition: i32| {
        let partition_count = image.topic(name).map_or(0, |topic| topic.partitions);
        is_authorized(name) && (0..partition_count).contains(&partition)
    };
    let topics: Vec<_> = request
        .topics
        .iter()
        .map(|topic| {
            let indexes = topic
                .partitions
                .iter()
                .map(|partition| partition.partition_index);
            let indexes = indexes.filter(|index| is_deletable(&topic.name, *index));
            (owned(&topic.name), indexes.collect::<Vec<i32>>())
        })
        .filter_yielding(|(_, indexes)| !indexes.is_empty())
        .await;
    let mut results = match delete(shard, context, &request, topics).await {
        Ok(results) => results.into_iter(),
        Err(error) => {
            let response = OffsetDeleteResponse::default().with_error_code(error.code());
            return Response::OffsetDelete(response);
        }
    };

    // Walk the request again. The coordinator's results are in the same order as the partitions
    // that were sent.
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let result = if is_deletable(&topic.name, index) {
                results
                    .next()
                    .expect("the coordinator returns a result for each partition")
            } else if is_authorized(&topic.name) {
                Err(GroupError::UnknownTopicOrPartition)
            } else {
                Err(GroupError::TopicDenied)
            };
            OffsetDeleteResponsePartition::default()
                .with_partition_index(index)
                .with_error_code(code_of(&result))
        });
        let partitions = partitions.collect();
        OffsetDeleteResponseTopic::default()
            .with_name(topic.name)
            .with_partitions(partitions)
    });
    Response::OffsetDelete(
        OffsetDeleteResponse::default().with_topics(topics.collect_yielding().await),
    )
}

/// Sends the deletion to the coordinator and returns a result per partition.
async fn delete(
    shard: &Shard,
    context: &RequestContext,
    request: &OffsetDeleteRequest,
    topics: Vec<(Arc<str>, Vec<i32>)>,
) -> Result<Vec<Result<(), GroupError>>, GroupError> {
    if topics.is_empty() {
        return Ok(Vec::new());
    }
    if request.group_id.is_empty() {
        // The empty group ID is valid for commits, but not for deletions.
        return Err(GroupError::InvalidGroupId);
    }
    let group = owned(&request.group_id);
    let delete = Request::DeleteOffsets(DeleteOffsets {
        group: group.clone(),
        topics,
    });
    let broker = context.charging_broker(shard);
    match broker.call_group_coordinator(group, delete).await? {
        Reply::OffsetsDeleted(results) => results,
        other => unexpected_response(&other),
    }
}
