//! ListTransactions: the transactional IDs of all coordinators, optionally filtered by state, producer ID, duration and
//! pattern.

use std::sync::Arc;

use tailwater_broker::transaction::{Filters, Listed, State};
use tailwater_metadata::error_code::NONE;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::messages::list_transactions_response::TransactionState;
use tailwater_wire::messages::{
    ListTransactionsRequest, ListTransactionsResponse, ProducerId, TransactionalId,
};
use tailwater_wire::{Response, StrBytes};

use super::common::text;
use crate::request::RequestContext;
use crate::request::api_table::ResponseClass;
use crate::shard::Shard;

/// Kafka's transient transaction states that this broker never enters, because it merges each with the following
/// transition.
const NEVER: [&str; 2] = ["Dead", "PrepareEpochFence"];

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ListTransactionsRequest,
) -> Response {
    Response::ListTransactions(listed(shard, context, request).await)
}

/// Returns the request's regular expression, unless it is absent or empty.
pub(crate) fn pattern(request: &ListTransactionsRequest) -> Option<&str> {
    let pattern = request.transactional_id_pattern.as_deref();
    pattern.filter(|pattern| !pattern.is_empty())
}

async fn listed(
    shard: &Shard,
    context: &RequestContext,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let response = ListTransactionsResponse::default();
    let requested = &request.state_filters;
    let state = |name: &StrBytes| State::from_name(name);
    let mut states: Vec<State> = Vec::new();
    // Deduplicate the states: coordinators compare every transactional ID with the list.
    for state in requested.iter().filter_map(state) {
        if !states.contains(&state) {
            states.push(state);
        }
    }
    let unknown: Vec<StrBytes> = requested
        .iter()
        .filter(|name| state(name).is_none() && !NEVER.contains(&&***name))
        .cloned()
        .collect();
    // The filter names only states that never occur.
    let nothing = states.is_empty() && !requested.is_empty();
    let response = response.with_unknown_state_filters(unknown);
    let principal = context.session.access.principal();
    let pattern = match pattern(&request) {
        Some(pattern) => shard
            .regex_queue
            .compile(&principal, pattern)
            .await
            .map(Some),
        None => Ok(None),
    };
    let pattern = match pattern {
        Ok(pattern) => pattern,
        Err(error) => return response.with_error_code(error.code()),
    };
    let filters = Filters {
        states,
        producer_ids: Arc::new(request.producer_id_filters.iter().map(|id| id.0).collect()),
        longer_than_ms: (request.duration_filter >= 0).then_some(request.duration_filter),
    };
    let found = match shard.broker.list_transactions(filters).await {
        Ok(found) => found,
        Err(error) => return response.with_error_code(error.code()),
    };
    let authorizer = context.authorizer(shard);
    let is_visible =
        |id: &str| authorizer.is_allowed(Operation::Describe, ResourceType::TransactionalId, id);
    let found = match pattern {
        _ if nothing => Vec::new(),
        Some(mut pattern) => match pattern.filter(found, |listed| &listed.id, is_visible).await {
            Ok(matched) => {
                // Acquire the large-response permit while still holding the regex permit, which until then limits how
                // many lists of matches are in memory.
                let replies = &shard.large_responses;
                let lags = context.lags.get();
                replies
                    .acquire_permit(context, ResponseClass::FromOthers, lags)
                    .await;
                matched
            }
            Err(error) => return response.with_error_code(error.code()),
        },
        None => {
            found
                .into_iter()
                .filter_yielding(|listed| is_visible(&listed.id))
                .await
        }
    };
    let states = found.iter().map(reply).collect_yielding().await;
    response
        .with_error_code(NONE)
        .with_transaction_states(states)
}

fn reply(listed: &Listed) -> TransactionState {
    TransactionState::default()
        .with_transactional_id(TransactionalId::from(text(&*listed.id)))
        .with_producer_id(ProducerId::from(listed.producer_id))
        .with_transaction_state(text(listed.state.name()))
}
