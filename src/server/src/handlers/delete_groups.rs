//! DeleteGroups: deletes empty groups and their offsets.

use std::collections::BTreeSet;

use tailwater_group::{GroupError, Reply, Request};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::delete_groups::GroupResult;
use tailwater_wire::messages::{DeleteGroupsRequest, DeleteGroupsResponse, GroupId};

use super::groups::{error_fields, request_each, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DeleteGroupsRequest,
) -> Response {
    // A group that is named twice is deleted, and reported, once.
    let mut seen = BTreeSet::new();
    let groups = request.groups_names.into_iter();
    let groups = groups
        .filter_yielding(|group| seen.insert(group.clone()))
        .await;

    let authorizer = context.authorizer(shard);
    let (groups, denied) = groups
        .into_iter()
        .partition_yielding(|group| authorizer.authorize_group(Operation::Delete, group))
        .await;

    let responses = request_each(shard, context, groups, Request::Delete).await;
    let results = responses.map(|(id, response)| {
        let result = match response {
            Ok(Reply::Deleted(result)) => result,
            Ok(other) => unexpected_response(&other),
            Err(error) => Err(error),
        };
        group_result(id, &result)
    });

    let denied = denied
        .into_iter()
        .map(|id| group_result(id, &Err(GroupError::Denied)));
    Response::DeleteGroups(DeleteGroupsResponse {
        throttle_time_ms: 0,
        results: results.chain(denied).collect_yielding().await,
    })
}

fn group_result(id: GroupId, result: &Result<(), GroupError>) -> GroupResult {
    let error = error_fields(result);
    GroupResult {
        group_id: id.0,
        error_code: error.error_code,
        error_message: error.error_message,
    }
}
