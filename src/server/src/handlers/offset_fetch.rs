//! OffsetFetch: the committed offsets of one group or, from version 8, of several. Topics are identified by ID from
//! version 10.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_group::{
    FetchOffsets, FetchedOffset, FetchedOffsets, GroupError, OffsetSelection, Reply, Request,
    TopicRef,
};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use tailwater_wire::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use tailwater_wire::messages::{OffsetFetchRequest, OffsetFetchResponse, TopicName};
use uuid::Uuid;

use super::groups::{names, owned, owned_option, shown_option, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version with a top-level error code.
const GROUP_ERROR_FROM: i16 = 2;
/// The first version with multiple groups per request.
const BATCHED_FROM: i16 = 8;
/// The first version that identifies topics by ID.
const IDS_FROM: i16 = 10;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: OffsetFetchRequest,
) -> Response {
    let version = context.header.version;
    let require_stable = request.require_stable;
    let groups = if version >= BATCHED_FROM {
        request.groups
    } else {
        vec![one_group(request)]
    };
    let image = shard.broker.image();
    let ids = groups
        .iter()
        .flat_map(|group| group.topics.iter().flatten());
    let names = names(&image, ids.map(|topic| topic.topic_id));
    let authorizer = context.authorizer(shard);
    let is_authorized = |name: &str| authorizer.authorize_topic(Operation::Describe, name);
    let denied: Vec<bool> = groups
        .iter()
        .map(|group| !authorizer.authorize_group(Operation::Describe, &group.group_id))
        .collect_yielding()
        .await;
    let allowed = groups.iter().zip(&denied).filter(|(_, denied)| !**denied);
    let requests = allowed.map(|(group, _)| {
        let fetch = translate(version, group, &names, require_stable, &is_authorized);
        (fetch.group.clone(), Request::Fetch(fetch))
    });
    let budget = shard.large_responses.budget(context);
    let mut responses = shard
        .broker
        .call_group_coordinators(requests, &budget)
        .await
        .into_iter();
    let id_of = |name: &str| image.topic(name).map(|topic| topic.id);
    let groups = groups.into_iter().zip(denied).map(|(group, denied)| {
        let mut reply = || responses.next().expect("each request has a response");
        let fetched = if denied {
            Err(GroupError::Denied)
        } else {
            match reply() {
                Ok(Reply::Fetched(fetched)) => fetched,
                Ok(other) => unexpected_response(&other),
                Err(error) => Err(error),
            }
        };
        let is_denied = |topic: &OffsetFetchRequestTopics| match names.get(&topic.topic_id) {
            Some(name) => !is_authorized(name),
            None => version < IDS_FROM && !is_authorized(&topic.name),
        };
        let hidden = group
            .topics
            .iter()
            .flatten()
            .filter(|topic| is_denied(topic));
        let hidden = hidden.map(|topic| failed(topic.clone(), &GroupError::TopicDenied));
        let hidden: Vec<_> = hidden.collect();
        let mut group = responded(version, group, fetched, &id_of);
        if group.error_code == 0 && !denied {
            // When fetching all topics, omit those that the client may not describe.
            group.topics.retain(|topic| is_authorized(&topic.name));
            let keys: BTreeSet<_> = hidden
                .iter()
                .map(|entry| (entry.topic_id, &entry.name))
                .collect();
            group
                .topics
                .retain(|topic| !keys.contains(&(topic.topic_id, &topic.name)));
            group.topics.extend(hidden);
        }
        group
    });
    let entries = |group: &OffsetFetchResponseGroup| {
        let topics = group.topics.iter();
        topics.map(|topic| 1 + topic.partitions.len()).sum()
    };
    respond(version, groups.collect_weighted(entries).await)
}

fn respond(version: i16, mut groups: Vec<OffsetFetchResponseGroup>) -> Response {
    let response = OffsetFetchResponse::default();
    Response::OffsetFetch(if version >= BATCHED_FROM {
        response.with_groups(groups)
    } else {
        let group = groups.pop().expect("older versions have exactly one group");
        response
            .with_error_code(if version >= GROUP_ERROR_FROM {
                group.error_code
            } else {
                0
            })
            .with_topics(group.topics.into_iter().map(old_topic).collect())
    })
}

fn one_group(request: OffsetFetchRequest) -> OffsetFetchRequestGroup {
    let topics = request.topics.map(|topics| {
        let topic =
            |topic: tailwater_wire::messages::offset_fetch_request::OffsetFetchRequestTopic| {
                OffsetFetchRequestTopics::default()
                    .with_name(topic.name)
                    .with_partition_indexes(topic.partition_indexes)
            };
        topics.into_iter().map(topic).collect()
    });
    OffsetFetchRequestGroup::default()
        .with_group_id(request.group_id)
        .with_member_epoch(-1)
        .with_topics(topics)
}

/// Builds the coordinator request, omitting unknown topic IDs and unauthorized topics.
fn translate(
    version: i16,
    group: &OffsetFetchRequestGroup,
    names: &BTreeMap<Uuid, Arc<str>>,
    require_stable: bool,
    is_authorized: &dyn Fn(&str) -> bool,
) -> FetchOffsets {
    let requested = match &group.topics {
        None => OffsetSelection::All,
        Some(topics) => {
            let topic = |topic: &OffsetFetchRequestTopics| {
                let name = if version >= IDS_FROM {
                    names.get(&topic.topic_id)?.clone()
                } else {
                    owned(&topic.name)
                };
                is_authorized(&name)
                    .then(|| (TopicRef::Name(name), topic.partition_indexes.clone()))
            };
            OffsetSelection::Of(topics.iter().filter_map(topic).collect())
        }
    };
    FetchOffsets {
        group: owned(&group.group_id),
        member: owned_option(group.member_id.as_ref()),
        member_epoch: group.member_epoch,
        wanted: requested,
        require_stable,
    }
}

fn responded(
    version: i16,
    group: OffsetFetchRequestGroup,
    fetched: Result<FetchedOffsets, GroupError>,
    id_of: &dyn Fn(&str) -> Option<Uuid>,
) -> OffsetFetchResponseGroup {
    let response = OffsetFetchResponseGroup::default().with_group_id(group.group_id);
    let fetched = match fetched {
        Ok(fetched) => fetched,
        // Version 1 can report errors only per partition.
        Err(error) if version < GROUP_ERROR_FROM => {
            let topics = group.topics.into_iter().flatten();
            return response.with_topics(topics.map(|t| failed(t, &error)).collect());
        }
        Err(error) => return response.with_error_code(error.code()),
    };
    let mut topics = Vec::with_capacity(fetched.topics.len());
    let mut unknown = Vec::new();
    for (topic, partitions) in fetched.topics {
        let TopicRef::Name(name) = topic else {
            unreachable!("the coordinator request uses topic names")
        };
        let id = id_of(&name);
        if version >= IDS_FROM && id.is_none() {
            // A deleted topic has no ID to report.
            continue;
        }
        let partitions = partitions.iter().map(partition).collect();
        topics.push(
            OffsetFetchResponseTopics::default()
                .with_name(TopicName::from(super::common::text(&*name)))
                .with_topic_id(id.unwrap_or_default())
                .with_partitions(partitions),
        );
    }
    if version >= IDS_FROM {
        let known: BTreeSet<Uuid> = topics.iter().map(|topic| topic.topic_id).collect();
        let is_unknown = |topic: &OffsetFetchRequestTopics| !known.contains(&topic.topic_id);
        let requested = group.topics.into_iter().flatten().filter(is_unknown);
        unknown.extend(requested.map(|topic| failed(topic, &GroupError::UnknownTopicId)));
    }
    topics.extend(unknown);
    response.with_topics(topics)
}

fn partition(fetched: &FetchedOffset) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions::default()
        .with_partition_index(fetched.partition)
        .with_committed_offset(fetched.offset)
        .with_committed_leader_epoch(fetched.leader_epoch)
        .with_metadata(shown_option(fetched.metadata.as_ref()))
        .with_error_code(fetched.error.as_ref().map_or(0, GroupError::code))
}

/// Returns a topic entry with `error` on every partition.
fn failed(topic: OffsetFetchRequestTopics, error: &GroupError) -> OffsetFetchResponseTopics {
    let partition = |index: &i32| {
        OffsetFetchResponsePartitions::default()
            .with_partition_index(*index)
            .with_committed_offset(-1)
            .with_committed_leader_epoch(-1)
            .with_metadata(Some(tailwater_wire::StrBytes::new()))
            .with_error_code(error.code())
    };
    let partitions = topic.partition_indexes.iter().map(partition).collect();
    OffsetFetchResponseTopics::default()
        .with_name(topic.name)
        .with_topic_id(topic.topic_id)
        .with_partitions(partitions)
}

/// Converts a topic entry to the format used before version 8.
fn old_topic(topic: OffsetFetchResponseTopics) -> OffsetFetchResponseTopic {
    let partition = |partition: OffsetFetchResponsePartitions| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(partition.partition_index)
            .with_committed_offset(partition.committed_offset)
            .with_committed_leader_epoch(partition.committed_leader_epoch)
            .with_metadata(partition.metadata)
            .with_error_code(partition.error_code)
    };
    OffsetFetchResponseTopic::default()
        .with_name(topic.name)
        .with_partitions(topic.partitions.into_iter().map(partition).collect())
}
