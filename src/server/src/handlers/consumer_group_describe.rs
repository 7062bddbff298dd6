//! Handles ConsumerGroupDescribe, which returns the members and assignments of KIP-848 consumer
//! groups.
//!
//! The handler asks the coordinator of each group that the client may describe. A group is reported
//! only if the client may also describe every topic that is assigned in the group.

use tailwater_group::{
    ConsumerDescription, ConsumerMember, GroupError, Reply, Request, TopicAssignment,
};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::consumer_group_describe_response::{
    Assignment, DescribedGroup, Member, TopicPartitions,
};
use tailwater_wire::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId,
};

use super::common::text;
use super::groups::{request_each, shown, shown_option, unexpected_response};
use crate::request::RequestContext;
use crate::security::{AUTHORIZED_OPERATIONS_OMITTED, Authorizer};
use crate::shard::Shard;

/// Member types: the classic protocol, or the KIP-848 consumer protocol.
const CLASSIC: i8 = 0;
const CONSUMER: i8 = 1;

const TOPICS_DENIED: &str =
    "The group uses a topic that the ACLs do not allow this user to describe.";

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ConsumerGroupDescribeRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let (groups, denied) = request
        .group_ids
        .into_iter()
        .partition_yielding(|group| authorizer.authorize_group(Operation::Describe, group))
        .await;

    let responses = request_each(shard, context, groups, Request::ConsumerDescribe).await;
    let groups = responses.map(|(id, response)| {
        let operations = if request.include_authorized_operations {
            authorizer.operations(ResourceType::Group, &id)
        } else {
            AUTHORIZED_OPERATIONS_OMITTED
        };
        match response {
            Ok(Reply::ConsumerDescribed(Ok(group))) if can_describe(&authorizer, &group) => {
                described_group(id, group).with_authorized_operations(operations)
            }
            Ok(Reply::ConsumerDescribed(Ok(_))) => {
                failed(id, &GroupError::TopicDenied).with_error_message(Some(text(TOPICS_DENIED)))
            }
            Ok(Reply::ConsumerDescribed(Err(error))) | Err(error) => failed(id, &error),
            Ok(other) => unexpected_response(&other),
        }
    });

    let denied = denied.into_iter();
    let denied = denied.map(|id| failed(id, &GroupError::Denied).with_error_message(None));
    let groups = denied.chain(groups).collect_weighted(entries).await;
    Response::ConsumerGroupDescribe(ConsumerGroupDescribeResponse::default().with_groups(groups))
}

/// Counts the members and topics in the description of a group, as a measure of the work to build
/// it.
fn entries(group: &DescribedGroup) -> usize {
    let topics = |member: &Member| {
        member.subscribed_topic_names.len()
            + member.assignment.topic_partitions.len()
            + member.target_assignment.topic_partitions.len()
    };
    group.members.iter().map(|member| 1 + topics(member)).sum()
}

/// Returns whether the client may describe every topic assigned to the group's members.
fn can_describe(authorizer: &Authorizer<'_>, group: &ConsumerDescription) -> bool {
    let members = group.members.iter();
    let mut topics = members.flat_map(|member| member.assignment.iter().chain(&member.target));
    topics.all(|topic| authorizer.authorize_topic(Operation::Describe, &topic.name))
}

fn described_group(id: GroupId, description: ConsumerDescription) -> DescribedGroup {
    DescribedGroup::default()
        .with_group_id(id)
        .with_group_state(text(description.state))
        .with_group_epoch(description.group_epoch)
        .with_assignment_epoch(description.assignment_epoch)
        .with_assignor_name(shown(&description.assignor))
        .with_members(description.members.into_iter().map(member).collect())
}

/// Builds the entry for a group that cannot be described.
fn failed(id: GroupId, error: &GroupError) -> DescribedGroup {
    DescribedGroup::default()
        .with_group_id(id)
        .with_error_code(error.code())
        .with_error_message(Some(text(error.to_string())))
        .with_authorized_operations(AUTHORIZED_OPERATIONS_OMITTED)
}

fn member(member: ConsumerMember) -> Member {
    let names = member.topic_names.iter();
    let regex = member.topic_regex.as_ref();
    Member::default()
        .with_member_id(shown(&member.member))
        .with_instance_id(shown_option(member.instance.as_ref()))
        .with_rack_id(shown_option(member.rack.as_ref()))
        .with_member_epoch(member.member_epoch)
        .with_client_id(shown(&member.client_id))
        .with_client_host(shown(&member.client_host))
        .with_subscribed_topic_names(names.map(|name| shown(name).into()).collect())
        // Kafka reports an absent regular expression as an empty string.
        .with_subscribed_topic_regex(Some(regex.map_or_else(|| text(""), shown)))
        .with_assignment(assignment(member.assignment))
        .with_target_assignment(assignment(member.target))
        .with_member_type(if member.classic { CLASSIC } else { CONSUMER })
}

fn assignment(topics: Vec<TopicAssignment>) -> Assignment {
    let topics = topics.into_iter().map(|topic| {
        TopicPartitions::default()
            .with_topic_id(topic.topic)
            .with_topic_name(shown(&topic.name).into())
            .with_partitions(topic.partitions)
    });
    Assignment::default().with_topic_partitions(topics.collect())
}
