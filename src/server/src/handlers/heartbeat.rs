//! Heartbeat: keeps the session of a classic group's member alive.

use tailwater_group::{GroupError, Heartbeat, Reply, Request};
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::{HeartbeatRequest, HeartbeatResponse};

use super::groups::{code_of, owned, owned_option, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: HeartbeatRequest,
) -> Response {
    let group = owned(&request.group_id);
    if !context
        .authorizer(shard)
        .authorize_group(Operation::Read, &group)
    {
        let denied = HeartbeatResponse::default().with_error_code(GroupError::Denied.code());
        return Response::Heartbeat(denied);
    }

    let heartbeat = Heartbeat {
        group: group.clone(),
        generation: request.generation_id,
        member: owned(&request.member_id),
        instance: owned_option(request.group_instance_id.as_ref()),
    };
    let reply = shard
        .broker
        .call_group_coordinator(group, Request::Heartbeat(heartbeat))
        .await;
    let result = match reply {
        Ok(Reply::Heartbeat(result)) => result,
        Ok(other) => unexpected_response(&other),
        Err(error) => Err(error),
    };

    let code = code_of(&ignore_loading(result));
    Response::Heartbeat(HeartbeatResponse::default().with_error_code(code))
}

/// Reports success while the coordinator is loading, as Kafka does, because some clients treat any
/// error here as fatal. A later heartbeat gets the real result.
fn ignore_loading(result: Result<(), GroupError>) -> Result<(), GroupError> {
    match result {
        Err(GroupError::CoordinatorLoadInProgress) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_succeeds_while_coordinator_is_loading() {
        let loading = ignore_loading(Err(GroupError::CoordinatorLoadInProgress));
        assert_eq!(code_of(&loading), 0);
        let unknown = ignore_loading(Err(GroupError::UnknownMemberId));
        assert_eq!(code_of(&unknown), GroupError::UnknownMemberId.code());
        assert_eq!(code_of(&ignore_loading(Ok(()))), 0);
    }
}
