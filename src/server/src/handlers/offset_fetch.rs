//! OffsetFetch: the committed offsets of one group or, from version 8, of several. Topics are
//! identified by ID from version 10.
//!
//! An older request is converted to the batched format on the way in (`one_group`), and its
//! response is converted back on the way out (`respond`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_group::{
    FetchOffsets, FetchedOffset, FetchedOffsets, GroupError, OffsetSelection, Reply, Request,
    TopicRef,
};
use tailwater_metadata::error_code::NONE;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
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

    // Resolve the requested topic IDs, because coordinators and ACLs work with topic names.
    let image = shard.broker.image();
    let ids = groups
        .iter()
        .flat_map(|group| group.topics.iter().flatten());
    let names = names(&image, ids.map(|topic| topic.topic_id));

    // Ask the coordinators about the groups that the client may describe.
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

    // Build each group's entry. Only the allowed groups have a response, in request order.
    let id_of = |name: &str| image.topic(name).map(|topic| topic.id);
    let groups = groups.into_iter().zip(denied).map(|(group, is_denied)| {
        let fetched = if is_denied {
            Err(GroupError::Denied)
        } else {
            match responses.next().expect("each request has a response") {
                Ok(Reply::Fetched(fetched)) => fetched,
                Ok(other) => unexpected_response(&other),
                Err(error) => Err(error),
            }
        };

        let denied_topics = denied_topics(version, &group, &names, &is_authorized);
        let mut entry = group_entry(version, group, fetched, &id_of);
        if entry.error_code == NONE && !is_denied {
            let is_listed = |name: &str| authorizer.authorize_listing(ResourceType::Topic, name);
            hide_denied_topics(&mut entry, denied_topics, &is_listed);
        }
        entry
    });

    let entries = |group: &OffsetFetchResponseGroup| {
        let topics = group.topics.iter();
        topics.map(|topic| 1 + topic.partitions.len()).sum()
    };
    respond(version, groups.collect_weighted(entries).await)
}

/// Returns an error entry for each topic that `group` names and that the client may not describe.
fn denied_topics(
    version: i16,
    group: &OffsetFetchRequestGroup,
    names: &BTreeMap<Uuid, Arc<str>>,
    is_authorized: &dyn Fn(&str) -> bool,
) -> Vec<OffsetFetchResponseTopics> {
    let is_denied = |topic: &&OffsetFetchRequestTopics| match names.get(&topic.topic_id) {
        Some(name) => !is_authorized(name),
        None => version < IDS_FROM && !is_authorized(&topic.name),
    };
    let denied = group.topics.iter().flatten().filter(is_denied);
    denied
        .map(|topic| failed(topic.clone(), &GroupError::TopicDenied))
        .collect()
}

/// Removes the topics that the client may not describe from a group's entry, and appends the error
/// entries in `denied`.
///
/// `denied` has only topics that the request named. A request for all topics therefore does not
/// learn that a denied topic exists.
fn hide_denied_topics(
    entry: &mut OffsetFetchResponseGroup,
    denied: Vec<OffsetFetchResponseTopics>,
    is_authorized: &dyn Fn(&str) -> bool,
) {
    entry.topics.retain(|topic| is_authorized(&topic.name));

    // A denied topic ID was not sent to the coordinator, so the entry lists it as unknown. Replace
    // that error.
    let denied_keys: BTreeSet<_> = denied
        .iter()
        .map(|topic| (topic.topic_id, &topic.name))
        .collect();
    entry
        .topics
        .retain(|topic| !denied_keys.contains(&(topic.topic_id, &topic.name)));
    entry.topics.extend(denied);
}

/// Builds the response in the format of `version`.
fn respond(version: i16, mut groups: Vec<OffsetFetchResponseGroup>) -> Response {
    let response = OffsetFetchResponse::default();
    if version >= BATCHED_FROM {
        return Response::OffsetFetch(response.with_groups(groups));
    }

    let group = groups.pop().expect("older versions have exactly one group");
    let error_code = if version >= GROUP_ERROR_FROM {
        group.error_code
    } else {
        NONE
    };
    let topics = group.topics.into_iter().map(old_topic).collect();
    Response::OffsetFetch(response.with_error_code(error_code).with_topics(topics))
}

/// Converts a request from before version 8 to a group of the batched format.
fn one_group(request: OffsetFetchRequest) -> OffsetFetchRequestGroup {
    let topics = request.topics.map(|topics| {
        let topic = |topic: OffsetFetchRequestTopic| {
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

/// Builds a group's entry from the coordinator's result. `id_of` looks up a topic's ID by name.
fn group_entry(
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
            return response.with_topics(topics.map(|topic| failed(topic, &error)).collect());
        }
        Err(error) => return response.with_error_code(error.code()),
    };

    let mut topics = Vec::with_capacity(fetched.topics.len());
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

    // A requested ID for which the coordinator returned nothing is unknown.
    if version >= IDS_FROM {
        let known: BTreeSet<Uuid> = topics.iter().map(|topic| topic.topic_id).collect();
        let is_unknown = |topic: &OffsetFetchRequestTopics| !known.contains(&topic.topic_id);
        let requested = group.topics.into_iter().flatten().filter(is_unknown);
        topics.extend(requested.map(|topic| failed(topic, &GroupError::UnknownTopicId)));
    }
    response.with_topics(topics)
}

fn partition(fetched: &FetchedOffset) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions::default()
        .with_partition_index(fetched.partition)
        .with_committed_offset(fetched.offset)
        .with_committed_leader_epoch(fetched.leader_epoch)
        .with_metadata(shown_option(fetched.metadata.as_ref()))
        .with_error_code(fetched.error.as_ref().map_or(NONE, GroupError::code))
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
