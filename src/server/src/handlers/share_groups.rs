//! Handles the membership and offset APIs of share groups (KIP-932): ShareGroupHeartbeat,
//! ShareGroupDescribe, and describing, altering and deleting a group's offsets.
//!
//! Each handler checks the feature and the permissions (`admit`), and then calls the group's
//! coordinator. A share group's offset for a partition is its start offset, which the coordinator
//! stores. The lag is known only to the partition's leader, so describing offsets also asks the
//! leaders. Partitions are keyed by the pair of topic ID and index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::ResponseBudget;
use tailwater_codec::messages as m;
use tailwater_group::{GroupError, OffsetsChange, Reply, Request, ShareOffset, TopicIdPartition};
use tailwater_metadata::{MetadataImage, SHARE_FEATURE, Topic};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::{YieldingIterator as _, now};
use tailwater_wire::{Flexible, Response};
use uuid::Uuid;

use super::groups::{
    ErrorFields, SHARE_GROUP_ID_BYTES_MAX, admit, authorize_topics, describe_each, error_fields,
    identity, unexpected_response,
};
use crate::request::RequestContext;
use crate::security::{AUTHORIZED_OPERATIONS_OMITTED, Authorizer};
use crate::shard::Shard;

/// The longest wait of one request for the partitions' leaders.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(2);

/// Handles ShareGroupHeartbeat.
pub(crate) async fn heartbeat(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ShareGroupHeartbeatRequest>,
) -> Response {
    let result = try_heartbeat(shard, context, request).await;
    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&result);
    Response::ShareGroupHeartbeat(Flexible(m::ShareGroupHeartbeatResponse {
        error_code,
        error_message,
        ..result.unwrap_or_default()
    }))
}

async fn try_heartbeat(
    shard: &Shard,
    context: &RequestContext,
    request: m::ShareGroupHeartbeatRequest,
) -> Result<m::ShareGroupHeartbeatResponse, GroupError> {
    let authorizer = context.authorizer(shard);
    admit(
        &authorizer,
        SHARE_FEATURE,
        Operation::Read,
        &request.group_id,
    )?;
    authorize_topics(&authorizer, request.subscribed_topic_names.iter().flatten())?;

    let group = request.group_id.clone();
    let request = Request::ShareHeartbeat(identity(context), request);
    let broker = context.charging_broker(shard);
    match broker.call_group_coordinator(group, request).await? {
        Reply::ShareHeartbeat(result) => result,
        other => unexpected_response(&other),
    }
}

/// Handles ShareGroupDescribe. A group is described only if the client may describe all topics that
/// are assigned in it.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ShareGroupDescribeRequest>,
) -> Response {
    let authorizer = context.authorizer(shard);
    let outcomes = describe_each(
        shard,
        context,
        SHARE_FEATURE,
        request.group_ids,
        request.include_authorized_operations,
        Request::ShareDescribe,
    )
    .await;

    let groups = outcomes.into_iter().map(|outcome| {
        let result = outcome.reply.and_then(|reply| {
            let group = match reply {
                Reply::ShareDescribed(group) => group?,
                other => unexpected_response(&other),
            };
            let assigned = group
                .members
                .iter()
                .flat_map(|member| &member.assignment.topic_partitions);
            authorize_topics(&authorizer, assigned.map(|topic| &topic.topic_name))?;
            Ok(group)
        });

        let ErrorFields {
            error_code,
            error_message,
        } = error_fields(&result);
        m::DescribedShareGroup {
            group_id: outcome.group,
            authorized_operations: result
                .as_ref()
                .map_or(AUTHORIZED_OPERATIONS_OMITTED, |_| outcome.operations),
            error_code,
            error_message,
            ..result.unwrap_or_default()
        }
    });
    Response::ShareGroupDescribe(Flexible(m::ShareGroupDescribeResponse {
        throttle_time_ms: 0,
        groups: groups.collect_yielding().await,
    }))
}

fn offsets_of(reply: Reply) -> Result<Vec<ShareOffset>, GroupError> {
    match reply {
        Reply::ShareOffsets(result) => result,
        other => unexpected_response(&other),
    }
}

/// Handles DescribeShareGroupOffsets. All groups of the request share one deadline for the
/// partitions' leaders.
pub(crate) async fn describe_offsets(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::DescribeShareGroupOffsetsRequest>,
) -> Response {
    let authorizer = context.authorizer(shard);
    let budget = shard.large_responses.budget(context);
    let deadline = now() + LEADER_WAIT_MAX;

    let mut groups = Vec::new();
    for query in request.groups {
        let group_id = query.group_id.clone();
        let result = Box::pin(group_offsets(
            shard,
            &authorizer,
            &budget,
            query,
            deadline - now(),
        ))
        .await;
        let ErrorFields {
            error_code,
            error_message,
        } = error_fields(&result);
        groups.push(m::ShareGroupOffsets {
            group_id,
            error_code,
            error_message,
            topics: result.unwrap_or_default(),
        });
        tailwater_shards::yield_now().await;
    }
    Response::DescribeShareGroupOffsets(Flexible(m::DescribeShareGroupOffsetsResponse {
        throttle_time_ms: 0,
        groups,
    }))
}

/// Returns one group's start offsets and lags, for the requested topics or else for all of the
/// group's topics.
async fn group_offsets(
    shard: &Shard,
    authorizer: &Authorizer<'_>,
    budget: &ResponseBudget,
    query: m::ShareOffsetsQuery,
    wait_max: Duration,
) -> Result<Vec<m::ShareTopicOffsets>, GroupError> {
    let group = &query.group_id;
    let image = authorizer.image();
    admit(authorizer, SHARE_FEATURE, Operation::Describe, group)?;

    // Get the stored offsets from the coordinator. As in Kafka, a group that does not exist has no
    // offsets.
    let request = (group.clone(), Request::ShareOffsets(group.clone()));
    let reply = shard
        .broker
        .call_group_coordinators([request], budget)
        .await
        .remove(0)?;
    let stored = offsets_of(reply).unwrap_or_default();

    // Ask the partitions' leaders for the group's progress.
    let progress = shard.broker.share_progress(group, &stored, wait_max).await;
    let keys = stored.iter().map(|offset| offset.partition);
    let progress = BTreeMap::from_iter(keys.zip(progress));

    let requested = query
        .topics
        .unwrap_or_else(|| visible_topics(authorizer, &stored));
    let topics = requested
        .into_iter()
        .map(|topic| topic_offsets(authorizer, image, &progress, topic));
    Ok(topics.collect_yielding().await)
}

/// Groups the partitions of `stored` by topic, leaving out deleted topics and those that the client
/// may not describe.
fn visible_topics(
    authorizer: &Authorizer<'_>,
    stored: &[ShareOffset],
) -> Vec<m::TopicNamePartitions> {
    let topic_id = |offset: &ShareOffset| offset.partition.topic_id;
    let index = |offset: &ShareOffset| offset.partition.index;

    let mut topics = Vec::new();
    for offsets in stored.chunk_by(|a, b| topic_id(a) == topic_id(b)) {
        if let Some(topic) = authorizer.image().topic_by_id(topic_id(&offsets[0]))
            && authorizer.is_allowed(Operation::Describe, ResourceType::Topic, &topic.name)
        {
            topics.push(m::TopicNamePartitions {
                topic_name: topic.name.clone(),
                partitions: offsets.iter().map(index).collect(),
            });
        }
    }
    topics
}

/// Builds the entry of one requested topic. A partition that is not in `progress` gets -1 as its
/// offset and lag.
fn topic_offsets(
    authorizer: &Authorizer<'_>,
    image: &MetadataImage,
    progress: &BTreeMap<TopicIdPartition, m::SharePartitionOffsets>,
    requested: m::TopicNamePartitions,
) -> m::ShareTopicOffsets {
    // A denied or unknown topic gets the nil ID, which matches nothing in `progress`.
    let allowed = authorize_topics(authorizer, [&requested.topic_name]);
    let topic_id = match image.topic(&requested.topic_name) {
        Some(topic) if allowed.is_ok() => topic.id,
        _ => Uuid::nil(),
    };

    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&allowed);
    let absent = m::SharePartitionOffsets {
        start_offset: -1,
        lag: -1,
        error_code,
        error_message,
        ..Default::default()
    };
    let partitions = requested.partitions.into_iter().map(|partition_index| {
        let offsets = progress
            .get(&TopicIdPartition::new(topic_id, partition_index))
            .unwrap_or(&absent);
        m::SharePartitionOffsets {
            partition_index,
            ..offsets.clone()
        }
    });
    m::ShareTopicOffsets {
        topic_name: requested.topic_name,
        topic_id,
        partitions: partitions.collect(),
    }
}

/// Looks up a topic that the client must be allowed to read.
fn readable<'a>(authorizer: &'a Authorizer<'_>, name: &str) -> Result<&'a Topic, GroupError> {
    if !authorizer.authorize_topic(Operation::Read, name) {
        return Err(GroupError::TopicDenied);
    }
    match authorizer.image().topic(name) {
        Some(topic) => Ok(topic),
        None => Err(GroupError::UnknownTopicOrPartition),
    }
}

/// Has the coordinator apply `change`, and then tells the leaders of the affected partitions that
/// the group's offsets were replaced. Returns the offsets that the coordinator reports from before
/// the change.
async fn change_offsets(
    shard: &Shard,
    context: &RequestContext,
    group: &Arc<str>,
    change: OffsetsChange,
) -> Result<Vec<ShareOffset>, GroupError> {
    if !(1..=SHARE_GROUP_ID_BYTES_MAX).contains(&group.len()) {
        return Err(GroupError::InvalidGroupId);
    }

    let broker = context.charging_broker(shard);
    let request = Request::ChangeShareOffsets(group.clone(), change.clone());
    let reply = broker
        .call_group_coordinator(group.clone(), request)
        .await?;
    let before = offsets_of(reply)?;

    let changed = match change {
        OffsetsChange::Reset(offsets) => offsets.into_keys().collect(),
        OffsetsChange::Delete(_) => before.iter().map(|offset| offset.partition).collect(),
    };
    broker.refresh_share_partitions(group, changed).await;
    Ok(before)
}

/// Handles AlterShareGroupOffsets.
pub(crate) async fn alter_offsets(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::AlterShareGroupOffsetsRequest>,
) -> Response {
    let result = try_alter_offsets(shard, context, request).await;
    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&result);
    Response::AlterShareGroupOffsets(Flexible(m::AlterShareGroupOffsetsResponse {
        throttle_time_ms: 0,
        error_code,
        error_message,
        responses: result.unwrap_or_default(),
    }))
}

/// Resets the start offsets of the valid partitions, and returns the result for every requested
/// partition.
async fn try_alter_offsets(
    shard: &Shard,
    context: &RequestContext,
    request: m::AlterShareGroupOffsetsRequest,
) -> Result<Vec<m::AlteredShareTopic>, GroupError> {
    let authorizer = context.authorizer(shard);
    admit(
        &authorizer,
        SHARE_FEATURE,
        Operation::Read,
        &request.group_id,
    )?;

    // Validate each partition, and collect the new offsets of the valid partitions.
    let mut offsets = BTreeMap::new();
    let topics = request.topics.into_iter().map(|requested| {
        let topic = readable(&authorizer, &requested.topic_name);
        let mut partitions = Vec::with_capacity(requested.partitions.len());
        for partition in requested.partitions {
            let partition_index = partition.partition_index;
            let result = match &topic {
                Ok(topic) if (0..topic.partitions).contains(&partition_index) => {
                    let id = TopicIdPartition::new(topic.id, partition_index);
                    offsets.insert(id, partition.start_offset);
                    Ok(())
                }
                Ok(_) => Err(GroupError::UnknownTopicOrPartition),
                Err(error) => Err(error.clone()),
            };
            let ErrorFields {
                error_code,
                error_message,
            } = error_fields(&result);
            partitions.push(m::PartitionResult {
                partition_index,
                error_code,
                error_message,
            });
        }

        m::AlteredShareTopic {
            topic_name: requested.topic_name,
            partitions,
            topic_id: topic.map_or(Uuid::nil(), |topic| topic.id),
        }
    });
    let topics = topics.collect_yielding().await;

    change_offsets(
        shard,
        context,
        &request.group_id,
        OffsetsChange::Reset(offsets),
    )
    .await?;
    Ok(topics)
}

/// Handles DeleteShareGroupOffsets.
pub(crate) async fn delete_offsets(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::DeleteShareGroupOffsetsRequest>,
) -> Response {
    let result = try_delete_offsets(shard, context, request).await;
    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&result);
    Response::DeleteShareGroupOffsets(Flexible(m::DeleteShareGroupOffsetsResponse {
        throttle_time_ms: 0,
        error_code,
        error_message,
        responses: result.unwrap_or_default(),
    }))
}

/// Deletes the group's offsets for the topics that the client may read, and returns the result for
/// every requested topic.
async fn try_delete_offsets(
    shard: &Shard,
    context: &RequestContext,
    request: m::DeleteShareGroupOffsetsRequest,
) -> Result<Vec<m::DeletedShareTopic>, GroupError> {
    let authorizer = context.authorizer(shard);
    admit(
        &authorizer,
        SHARE_FEATURE,
        Operation::Delete,
        &request.group_id,
    )?;

    let topic_id = |requested: &m::NamedTopic| {
        readable(&authorizer, &requested.topic_name).map(|topic| topic.id)
    };
    let topic_ids: Vec<Result<Uuid, GroupError>> =
        request.topics.iter().map(topic_id).collect_yielding().await;
    let change = OffsetsChange::Delete(topic_ids.iter().flatten().copied().collect());
    let before = change_offsets(shard, context, &request.group_id, change).await?;

    // A topic for which the group had no offsets is reported as unknown.
    let had_offsets: BTreeSet<Uuid> = before
        .iter()
        .map(|offset| offset.partition.topic_id)
        .collect();
    let topics = request
        .topics
        .into_iter()
        .zip(topic_ids)
        .map(|(requested, topic_id)| {
            let result = match topic_id {
                Ok(id) if !had_offsets.contains(&id) => Err(GroupError::UnknownTopicOrPartition),
                result => result,
            };
            let ErrorFields {
                error_code,
                error_message,
            } = error_fields(&result);
            m::DeletedShareTopic {
                topic_name: requested.topic_name,
                topic_id: result.unwrap_or_default(),
                error_code,
                error_message,
            }
        });
    Ok(topics.collect_yielding().await)
}
