//! Handles JoinGroup, the first phase of a rebalance in the classic group protocol.
//!
//! The handler passes the request to the group's coordinator, whose reply comes only when all
//! members have joined or the rebalance has timed out.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::consumer_protocol::subscribed_topics;
use tailwater_group::{GroupError, JoinGroup, Joined, JoinedMember, Reply, Request};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::yield_now;
use tailwater_wire::Response;
use tailwater_wire::messages::join_group_response::JoinGroupResponseMember;
use tailwater_wire::messages::{JoinGroupRequest, JoinGroupResponse};

use super::groups::{identity, owned, owned_option, shown, shown_option, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version with a rebalance timeout. Earlier versions use the session timeout instead.
const REBALANCE_TIMEOUT_FROM: i16 = 1;
/// The first version in which a new member is assigned an ID and must rejoin with it (KIP-394).
const KNOWN_MEMBER_FROM: i16 = 4;
/// The first version in which the leader can be told to skip assignment (KIP-814).
const SKIP_ASSIGNMENT_FROM: i16 = 9;
/// The number of ACL checks between two yields.
const CHECKS_PER_SLICE: usize = 256;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: JoinGroupRequest,
) -> Response {
    let group = owned(&request.group_id);
    if !context
        .authorizer(shard)
        .authorize_group(Operation::Read, &group)
    {
        return Response::JoinGroup(rejected(&GroupError::Denied, &Arc::from("")));
    }

    let mut join = translate(context, request, group.clone());
    join.has_denied_topics = has_denied_topics(shard, context, &join).await;

    // The reply comes only when the rebalance completes, so release the request's memory as soon as
    // the coordinator has taken the request.
    let response = context
        .charging_broker(shard)
        .call_group_coordinator_parked(&group, Request::Join(join), || {
            context.admission.borrow_mut().release_request()
        })
        .await;

    Response::JoinGroup(match response {
        Ok(Reply::Joined(Ok(joined))) => success(joined),
        Ok(Reply::Joined(Err(rejection))) => rejected(&rejection.error, &rejection.member),
        Ok(other) => unexpected_response(&other),
        Err(error) => rejected(&error, &Arc::from("")),
    })
}

/// Returns whether a consumer subscribes to a topic that the requester may not describe.
///
/// That does not matter in a classic group. But the member may be joining a KIP-848 group, where
/// the broker computes the assignment, and the assignment would reveal whether the topic exists.
async fn has_denied_topics(shard: &Shard, context: &RequestContext, join: &JoinGroup) -> bool {
    let authorizer = context.authorizer(shard);
    if !authorizer.has_rules() || &*join.protocol_type != "consumer" {
        return false;
    }

    let names = join
        .protocols
        .iter()
        .flat_map(|(_, metadata)| subscribed_topics(metadata));
    for (checks, name) in (1..).zip(names) {
        // The second check records the denial. The allowed topics are not audited.
        if !authorizer.is_allowed(Operation::Describe, ResourceType::Topic, name)
            && !authorizer.authorize_topic(Operation::Describe, name)
        {
            return true;
        }
        if checks % CHECKS_PER_SLICE == 0 {
            yield_now().await;
        }
    }
    false
}

fn translate(context: &RequestContext, request: JoinGroupRequest, group: Arc<str>) -> JoinGroup {
    let version = context.header.version;
    let protocols = request.protocols.iter().map(|protocol| {
        // Copy the metadata: the group keeps it for the member's lifetime, and must not keep the
        // whole frame.
        let metadata = Bytes::copy_from_slice(&protocol.metadata);
        (owned(&protocol.name), metadata)
    });
    JoinGroup {
        group,
        identity: identity(context),
        member: owned(&request.member_id),
        instance: owned_option(request.group_instance_id.as_ref()),
        protocol_type: owned(&request.protocol_type),
        protocols: protocols.collect(),
        session_timeout_ms: request.session_timeout_ms,
        rebalance_timeout_ms: if version >= REBALANCE_TIMEOUT_FROM {
            request.rebalance_timeout_ms
        } else {
            request.session_timeout_ms
        },
        requires_known_member_id: version >= KNOWN_MEMBER_FROM,
        can_skip_assignment: version >= SKIP_ASSIGNMENT_FROM,
        reason: owned_option(request.reason.as_ref()),
        has_denied_topics: false,
    }
}

fn success(joined: Joined) -> JoinGroupResponse {
    let member = |member: JoinedMember| {
        JoinGroupResponseMember::default()
            .with_member_id(shown(&member.member))
            .with_group_instance_id(shown_option(member.instance.as_ref()))
            .with_metadata(member.metadata)
    };
    JoinGroupResponse::default()
        .with_generation_id(joined.generation)
        .with_protocol_type(shown_option(joined.protocol_type.as_ref()))
        .with_protocol_name(shown_option(joined.protocol_name.as_ref()))
        .with_leader(shown(&joined.leader))
        .with_skip_assignment(joined.skip_assignment)
        .with_member_id(shown(&joined.member))
        .with_members(joined.members.into_iter().map(member).collect())
}

fn rejected(error: &GroupError, member: &Arc<str>) -> JoinGroupResponse {
    JoinGroupResponse::default()
        .with_error_code(error.code())
        .with_generation_id(-1)
        .with_protocol_type(None)
        .with_protocol_name(None)
        .with_member_id(shown(member))
}
