//! Handles DescribeGroups, which returns the state and the members of groups that use the classic
//! protocol. The handler asks the coordinator of each group that the client may describe.

use tailwater_group::{ClassicMember, Description, GroupError, Reply, Request};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use tailwater_wire::messages::{DescribeGroupsRequest, DescribeGroupsResponse, GroupId};

use super::common::text;
use super::groups::{request_each, shown, shown_option, unexpected_response};
use crate::request::RequestContext;
use crate::security::AUTHORIZED_OPERATIONS_OMITTED;
use crate::shard::Shard;

/// The first version that reports an unknown group as an error. Earlier versions report the group
/// as `Dead`.
const NOT_FOUND_FROM: i16 = 6;

/// Kafka's state name for a group that does not exist.
const DEAD: &str = "Dead";

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeGroupsRequest,
) -> Response {
    let version = context.header.version;
    let authorizer = context.authorizer(shard);
    let (groups, denied) = request
        .groups
        .into_iter()
        .partition_yielding(|group| authorizer.authorize_group(Operation::Describe, group))
        .await;

    let responses = request_each(shard, context, groups, Request::Describe).await;
    let is_requested = request.include_authorized_operations;
    let groups = responses.map(|(id, response)| {
        let operations = if is_requested {
            authorizer.operations(ResourceType::Group, &id)
        } else {
            AUTHORIZED_OPERATIONS_OMITTED
        };
        let described = match response {
            Ok(Reply::Described(described)) => described,
            Ok(other) => unexpected_response(&other),
            Err(error) => Err(error),
        };
        match described {
            Ok(description) => {
                described_group(id, description).with_authorized_operations(operations)
            }
            Err(error) => failed(version, id, &error, operations),
        }
    });

    let denied = denied.into_iter();
    let denied = denied.map(|id| {
        failed(
            version,
            id,
            &GroupError::Denied,
            AUTHORIZED_OPERATIONS_OMITTED,
        )
    });
    let groups = denied
        .chain(groups)
        .collect_weighted(|group| group.members.len())
        .await;
    Response::DescribeGroups(DescribeGroupsResponse::default().with_groups(groups))
}

fn described_group(id: GroupId, description: Description) -> DescribedGroup {
    DescribedGroup::default()
        .with_group_id(id)
        .with_group_state(text(description.state))
        .with_protocol_type(shown(&description.protocol_type))
        .with_protocol_data(shown(&description.protocol))
        .with_members(description.members.into_iter().map(member).collect())
}

/// Builds the entry for a group that cannot be described. Error messages are sent only from version
/// [`NOT_FOUND_FROM`] on.
fn failed(version: i16, id: GroupId, error: &GroupError, operations: i32) -> DescribedGroup {
    let group = DescribedGroup::default()
        .with_group_id(id)
        .with_authorized_operations(AUTHORIZED_OPERATIONS_OMITTED);
    match error {
        GroupError::GroupIdNotFound(error_message) if version >= NOT_FOUND_FROM => group
            .with_group_state(text(DEAD))
            .with_error_code(error.code())
            .with_error_message(Some(text(error_message.as_str()))),
        GroupError::GroupIdNotFound(_) => group
            .with_group_state(text(DEAD))
            .with_authorized_operations(operations),
        GroupError::ResponseTooLarge if version >= NOT_FOUND_FROM => group
            .with_error_code(error.code())
            .with_error_message(Some(text(error.to_string()))),
        _ => group.with_error_code(error.code()),
    }
}

fn member(member: ClassicMember) -> DescribedGroupMember {
    DescribedGroupMember::default()
        .with_member_id(shown(&member.member))
        .with_group_instance_id(shown_option(member.instance.as_ref()))
        .with_client_id(shown(&member.client_id))
        .with_client_host(shown(&member.client_host))
        .with_member_metadata(member.metadata)
        .with_member_assignment(member.assignment)
}
