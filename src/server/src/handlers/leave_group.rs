//! LeaveGroup: removes members from a classic group.

use tailwater_group::{GroupError, LeaveGroup, LeavingMember, MemberResult, Reply, Request};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::leave_group_request::MemberIdentity;
use tailwater_wire::messages::leave_group_response::MemberResponse;
use tailwater_wire::messages::{LeaveGroupRequest, LeaveGroupResponse};

use super::groups::{code_of, owned, owned_option, shown, shown_option, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version with multiple members per request.
const BATCHED_FROM: i16 = 3;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: LeaveGroupRequest,
) -> Response {
    let group = owned(&request.group_id);
    if !context
        .authorizer(shard)
        .authorize_group(Operation::Read, &group)
    {
        let denied = LeaveGroupResponse::default().with_error_code(GroupError::Denied.code());
        return Response::LeaveGroup(denied);
    }

    // Older versions name a single member in a top-level field.
    let members = if context.header.version >= BATCHED_FROM {
        request.members
    } else {
        vec![MemberIdentity::default().with_member_id(request.member_id)]
    };
    let leaving = members.iter().map(|member| LeavingMember {
        member: owned(&member.member_id),
        instance: owned_option(member.group_instance_id.as_ref()),
        reason: owned_option(member.reason.as_ref()),
    });
    let leave = LeaveGroup {
        group: group.clone(),
        members: leaving.collect_yielding().await,
    };

    let reply = context
        .charging_broker(shard)
        .call_group_coordinator(group, Request::Leave(leave))
        .await;

    let response = LeaveGroupResponse::default();
    let response = match reply {
        Ok(Reply::Left(Ok(members))) => {
            response.with_members(members.into_iter().map(member).collect_yielding().await)
        }
        // For an unknown group, the error is reported for each member.
        Ok(Reply::Left(Err(GroupError::UnknownMemberId))) => {
            response.with_members(members.into_iter().map(unknown).collect())
        }
        Ok(Reply::Left(Err(error))) | Err(error) => response.with_error_code(error.code()),
        Ok(other) => unexpected_response(&other),
    };
    Response::LeaveGroup(response)
}

fn unknown(member: MemberIdentity) -> MemberResponse {
    MemberResponse::default()
        .with_member_id(member.member_id)
        .with_group_instance_id(member.group_instance_id)
        .with_error_code(GroupError::UnknownMemberId.code())
}

fn member(member: MemberResult) -> MemberResponse {
    MemberResponse::default()
        .with_member_id(shown(&member.member))
        .with_group_instance_id(shown_option(member.instance.as_ref()))
        .with_error_code(code_of(&member.result))
}
