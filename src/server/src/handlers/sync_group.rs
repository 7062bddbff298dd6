//! Handles SyncGroup, the second phase of a rebalance in the classic group protocol.
//!
//! The group's leader sends the assignments of all members. The coordinator holds back each
//! member's reply until it has those assignments.

use bytes::Bytes;
use tailwater_group::{GroupError, Reply, Request, SyncGroup};
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::{SyncGroupRequest, SyncGroupResponse};

use super::groups::{owned, owned_option, shown_option, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version in which the protocol type and name are required.
const PROTOCOL_FROM: i16 = 5;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: SyncGroupRequest,
) -> Response {
    let names_protocol = request.protocol_type.is_some() && request.protocol_name.is_some();
    if context.header.version >= PROTOCOL_FROM && !names_protocol {
        return rejected(&GroupError::InconsistentGroupProtocol);
    }

    let group = owned(&request.group_id);
    if !context
        .authorizer(shard)
        .authorize_group(Operation::Read, &group)
    {
        return rejected(&GroupError::Denied);
    }

    // Copy the assignments, because they point into the request's buffer, which the group must not
    // keep alive.
    let assignments = request.assignments.iter().map(|member| {
        let assignment = Bytes::copy_from_slice(&member.assignment);
        (owned(&member.member_id), assignment)
    });
    let sync = SyncGroup {
        group: group.clone(),
        generation: request.generation_id,
        member: owned(&request.member_id),
        instance: owned_option(request.group_instance_id.as_ref()),
        protocol_type: owned_option(request.protocol_type.as_ref()),
        protocol_name: owned_option(request.protocol_name.as_ref()),
        assignments: assignments.collect(),
    };

    // The reply may take until the leader has sent its assignment, so free the request now. The
    // callback releases the request's memory reservation once the coordinator has taken over.
    drop(request);
    let response = context
        .charging_broker(shard)
        .call_group_coordinator_parked(&group, Request::Sync(sync), || {
            context.admission.borrow_mut().release_request()
        })
        .await;

    match response {
        Ok(Reply::Synced(Ok(synced))) => Response::SyncGroup(
            SyncGroupResponse::default()
                .with_protocol_type(shown_option(synced.protocol_type.as_ref()))
                .with_protocol_name(shown_option(synced.protocol_name.as_ref()))
                .with_assignment(synced.assignment),
        ),
        Ok(Reply::Synced(Err(error))) | Err(error) => rejected(&error),
        Ok(other) => unexpected_response(&other),
    }
}

fn rejected(error: &GroupError) -> Response {
    Response::SyncGroup(
        SyncGroupResponse::default()
            .with_error_code(error.code())
            .with_protocol_type(None)
            .with_protocol_name(None),
    )
}
