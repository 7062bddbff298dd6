//! The membership and the offsets of share groups (KIP-932).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::ResponseBudget;
use tailwater_codec::messages as m;
use tailwater_group::{GroupError, OffsetsChange, Reply, Request, ShareOffset};
use tailwater_metadata::SHARE_FEATURE;
use tailwater_security::Operation;
use tailwater_shards::{YieldingIterator as _, now};
use tailwater_wire::{Flexible, Response};
use uuid::Uuid;

use super::groups::{
    admit, authorize_topics, describe_each, error_fields, identity, unexpected_response,
};
use crate::request::RequestContext;
use crate::security::Authorizer;
use crate::shard::Shard;

/// The longest wait of one request for the partitions' leaders.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(2);

pub(crate) async fn heartbeat(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ShareGroupHeartbeatRequest>,
) -> Response {
    let result = async {
        let authorizer = context.authorizer(shard);
        admit(
            &authorizer,
            SHARE_FEATURE,
            Operation::Read,
            &request.group_id,
        )?;
        authorize_topics(&authorizer, request.subscribed_topic_names.iter().flatten())?;
        match shard
            .broker
            .call_group_coordinator(
                request.group_id.clone(),
                Request::ShareHeartbeat(identity(context), request),
            )
            .await?
        {
            Reply::ShareHeartbeat(result) => result,
            other => unexpected_response(&other),
        }
    }
    .await;
    let (error_code, error_message) = error_fields(&result);
    Response::ShareGroupHeartbeat(Flexible(m::ShareGroupHeartbeatResponse {
        error_code,
        error_message,
        ..result.unwrap_or_default()
    }))
}

pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ShareGroupDescribeRequest>,
) -> Response {
    let authorizer = context.authorizer(shard);
    let replies = describe_each(
        shard,
        context,
        SHARE_FEATURE,
        request.group_ids,
        request.include_authorized_operations,
        Request::ShareDescribe,
    )
    .await;
    let groups = replies
        .into_iter()
        .map(|(group_id, authorized_operations, reply)| {
            let result = reply.and_then(|reply| {
                let Reply::ShareDescribed(group) = reply else {
                    unexpected_response(&reply)
                };
                let assigned = group
                    .iter()
                    .flat_map(|it| &it.members)
                    .flat_map(|it| &it.assignment.topic_partitions);
                authorize_topics(&authorizer, assigned.map(|it| &it.topic_name)).and(group)
            });
            let (error_code, error_message) = error_fields(&result);
            m::DescribedShareGroup {
                group_id,
                authorized_operations,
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
        let (error_code, error_message) = error_fields(&result);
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
    let reply = shard
        .broker
        .call_group_coordinators(
            [(group.clone(), Request::ShareOffsets(group.clone()))],
            budget,
        )
        .await
        .remove(0)?;
    // As in Kafka, a group that does not exist has no offsets.
    let stored = offsets_of(reply).unwrap_or_default();
    let progress = BTreeMap::from_iter(
        stored
            .iter()
            .map(|it| it.partition)
            .zip(shard.broker.share_progress(group, &stored, wait_max).await),
    );
    let all = stored
        .chunk_by(|a, b| a.partition.0 == b.partition.0)
        .filter_map(|offsets| {
            let topic_name = image.topic_by_id(offsets[0].partition.0)?.name.clone();
            let is_visible = authorizer.is_allowed(
                Operation::Describe,
                tailwater_security::ResourceType::Topic,
                &topic_name,
            );
            is_visible.then(|| m::TopicNamePartitions {
                topic_name,
                partitions: offsets.iter().map(|it| it.partition.1).collect(),
            })
        });
    let topics = query
        .topics
        .unwrap_or_else(|| all.collect())
        .into_iter()
        .map(
            |m::TopicNamePartitions {
                 topic_name,
                 partitions,
             }| {
                let allowed = authorize_topics(authorizer, [&topic_name]);
                let topic_id = image
                    .topic(&topic_name)
                    .filter(|_| allowed.is_ok())
                    .map_or(Uuid::nil(), |it| it.id);
                let (error_code, error_message) = error_fields(&allowed);
                let absent = m::SharePartitionOffsets {
                    start_offset: -1,
                    lag: -1,
                    error_code,
                    error_message,
                    ..Default::default()
                };
                let of = |partition_index| m::SharePartitionOffsets {
                    partition_index,
                    ..progress
                        .get(&(topic_id, partition_index))
                        .unwrap_or(&absent)
                        .clone()
                };
                m::ShareTopicOffsets {
                    topic_name,
                    topic_id,
                    partitions: partitions.into_iter().map(of).collect(),
                }
            },
        );
    Ok(topics.collect_yielding().await)
}

/// Returns the ID and the partition count of a topic that the client may read.
fn readable(authorizer: &Authorizer<'_>, name: &str) -> Result<(Uuid, i32), GroupError> {
    if authorizer.authorize_topic(Operation::Read, name) {
        authorizer
            .image()
            .topic(name)
            .map(|it| (it.id, it.partitions))
            .ok_or(GroupError::UnknownTopicOrPartition)
    } else {
        Err(GroupError::TopicDenied)
    }
}

async fn change_offsets(
    shard: &Shard,
    group: &Arc<str>,
    change: OffsetsChange,
) -> Result<Vec<ShareOffset>, GroupError> {
    if !(1..=1024).contains(&group.len()) {
        return Err(GroupError::InvalidGroupId);
    }
    let broker = &shard.broker;
    let request = Request::ChangeShareOffsets(group.clone(), change.clone());
    let before = offsets_of(
        broker
            .call_group_coordinator(group.clone(), request)
            .await?,
    )?;
    let changed = match change {
        OffsetsChange::Reset(offsets) => offsets.into_keys().collect(),
        OffsetsChange::Delete(_) => before.iter().map(|it| it.partition).collect(),
    };
    broker.refresh_share_partitions(group, changed).await;
    Ok(before)
}

pub(crate) async fn alter_offsets(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::AlterShareGroupOffsetsRequest>,
) -> Response {
    let result = async {
        let authorizer = context.authorizer(shard);
        let mut offsets = BTreeMap::new();
        admit(
            &authorizer,
            SHARE_FEATURE,
            Operation::Read,
            &request.group_id,
        )?;
        let topics = request.topics.into_iter().map(
            |m::TopicStartOffsets {
                 topic_name,
                 partitions,
             }| {
                let topic = readable(&authorizer, &topic_name);
                let partitions = partitions.into_iter().map(
                    |m::PartitionStartOffset {
                         partition_index,
                         start_offset,
                     }| {
                        let (error_code, error_message) =
                            error_fields(&topic.clone().and_then(|(id, count)| {
                                if (0..count).contains(&partition_index) {
                                    Ok(offsets.insert((id, partition_index), start_offset))
                                } else {
                                    Err(GroupError::UnknownTopicOrPartition)
                                }
                            }));
                        m::PartitionResult {
                            partition_index,
                            error_code,
                            error_message,
                        }
                    },
                );
                m::AlteredShareTopic {
                    topic_name,
                    partitions: partitions.collect(),
                    topic_id: topic.unwrap_or_default().0,
                }
            },
        );
        let topics = topics.collect_yielding().await;
        change_offsets(shard, &request.group_id, OffsetsChange::Reset(offsets))
            .await
            .map(|_| topics)
    }
    .await;
    let (error_code, error_message) = error_fields(&result);
    Response::AlterShareGroupOffsets(Flexible(m::AlterShareGroupOffsetsResponse {
        throttle_time_ms: 0,
        error_code,
        error_message,
        responses: result.unwrap_or_default(),
    }))
}

pub(crate) async fn delete_offsets(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::DeleteShareGroupOffsetsRequest>,
) -> Response {
    let result =
        async {
            let authorizer = context.authorizer(shard);
            admit(
                &authorizer,
                SHARE_FEATURE,
                Operation::Delete,
                &request.group_id,
            )?;
            let found: Vec<_> = request
                .topics
                .iter()
                .map(|it| readable(&authorizer, &it.topic_name))
                .collect_yielding()
                .await;
            let before = change_offsets(
                shard,
                &request.group_id,
                OffsetsChange::Delete(found.iter().flatten().map(|it| it.0).collect()),
            )
            .await?;
            let before = BTreeSet::from_iter(before.iter().map(|it| it.partition.0));
            let topics = request.topics.into_iter().zip(found).map(
                |(m::NamedTopic { topic_name }, found)| {
                    let id = found.and_then(|(id, _)| {
                        before
                            .get(&id)
                            .copied()
                            .ok_or(GroupError::UnknownTopicOrPartition)
                    });
                    let (error_code, error_message) = error_fields(&id);
                    m::DeletedShareTopic {
                        topic_name,
                        topic_id: id.unwrap_or_default(),
                        error_code,
                        error_message,
                    }
                },
            );
            Ok(topics.collect_yielding().await)
        }
        .await;
    let (error_code, error_message) = error_fields(&result);
    Response::DeleteShareGroupOffsets(Flexible(m::DeleteShareGroupOffsetsResponse {
        throttle_time_ms: 0,
        error_code,
        error_message,
        responses: result.unwrap_or_default(),
    }))
}
