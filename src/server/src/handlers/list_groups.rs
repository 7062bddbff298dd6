//! ListGroups: the groups of all coordinators, optionally filtered by state and type.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_fair_share::Priority;
use tailwater_group::{ListGroups, Listed};
use tailwater_metadata::error_code::CLUSTER_AUTHORIZATION_FAILED;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::messages::list_groups_response::ListedGroup;
use tailwater_wire::messages::{GroupId, ListGroupsRequest, ListGroupsResponse};
use tailwater_wire::{Response, StrBytes, holdings};

use super::common::text;
use super::groups::shown;
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ListGroupsRequest,
) -> Response {
    let filters = ListGroups {
        states: filter(&request.states_filter).await,
        types: filter(&request.types_filter).await,
    };
    let response = ListGroupsResponse::default();
    let groups = match shard.broker.list_groups(filters).await {
        Ok(groups) => groups,
        Err(error) => return Response::ListGroups(response.with_error_code(error.code())),
    };

    // A client that may describe the cluster sees all groups. Any other client sees the groups that
    // it may describe.
    let authorizer = context.authorizer(shard);
    let lists_all = authorizer.is_allowed_on_cluster(Operation::Describe);
    let is_visible = |group: &&Listed| {
        lists_all || authorizer.is_allowed(Operation::Describe, ResourceType::Group, &group.group)
    };
    let visible = groups.iter().filter_yielding(is_visible).await;

    // Only an administrator may learn the names of the groups' users.
    let shows_holdings = holdings::is_requested(&request.unknown_tagged_fields);
    if shows_holdings && authorizer.priority() != Priority::Reserved {
        return Response::ListGroups(response.with_error_code(CLUSTER_AUTHORIZATION_FAILED));
    }
    let entry = if shows_holdings {
        listed_with_holdings
    } else {
        listed
    };
    let entries = visible.into_iter().map(entry).collect_yielding().await;
    Response::ListGroups(response.with_groups(entries))
}

/// Reduces a state or type filter to the few names that can match, because coordinators compare
/// every group with every name in the filter.
async fn filter(names: &[StrBytes]) -> Vec<Arc<str>> {
    let known = |name: &StrBytes| {
        let mut all = Listed::STATES_AND_TYPES.iter().copied();
        // An unknown name matches no group, but must still leave the filter non-empty: an empty
        // filter would match all groups.
        all.find(|known| known.eq_ignore_ascii_case(name.trim()))
            .unwrap_or("")
    };
    let distinct: BTreeSet<&str> = names.iter().map(known).collect_yielding().await;
    distinct.into_iter().map(Arc::from).collect()
}

fn listed_with_holdings(group: &Listed) -> ListedGroup {
    let all = group.holdings.iter();
    let fields = holdings::encode(all.map(|holding| (&*holding.principal, holding.bytes)));
    listed(group).with_unknown_tagged_fields(fields)
}

fn listed(group: &Listed) -> ListedGroup {
    ListedGroup::default()
        .with_group_id(GroupId::from(shown(&group.group)))
        .with_protocol_type(shown(&group.protocol_type))
        .with_group_state(text(group.state))
        .with_group_type(text(group.kind))
}
