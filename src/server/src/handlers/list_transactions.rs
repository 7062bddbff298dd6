//! ListTransactions: the transactional IDs of all coordinators, optionally filtered by state,
//! producer ID, duration and pattern.

use std::sync::Arc;

use tailwater_broker::transaction::{Filters, Listed, State};
use tailwater_fair_share::Priority;
use tailwater_metadata::error_code::{CLUSTER_AUTHORIZATION_FAILED, NONE};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::messages::list_transactions_response::TransactionState;
use tailwater_wire::messages::{
    ListTransactionsRequest, ListTransactionsResponse, ProducerId, TransactionalId,
};
use tailwater_wire::{Response, StrBytes, holdings};

use super::common::text;
use crate::request::RequestContext;
use crate::request::api_table::ResponseClass;
use crate::shard::Shard;

/// Kafka's transient transaction states that this broker never enters, because it merges each with
/// the following transition.
const UNUSED_STATES: [&str; 2] = ["Dead", "PrepareEpochFence"];

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ListTransactionsRequest,
) -> Response {
    let (states, unknown_states) = parse_states(&request.state_filters);
    let response = ListTransactionsResponse::default().with_unknown_state_filters(unknown_states);

    let response = match list(shard, context, &request, states).await {
        Ok(transactions) => response
            .with_error_code(NONE)
            .with_transaction_states(transactions),
        Err(error_code) => response.with_error_code(error_code),
    };
    Response::ListTransactions(response)
}

/// Returns the request's regular expression, unless it is absent or empty.
pub(crate) fn pattern(request: &ListTransactionsRequest) -> Option<&str> {
    let pattern = request.transactional_id_pattern.as_deref();
    pattern.filter(|pattern| !pattern.is_empty())
}

/// Splits a state filter into the distinct states that it names, and the names that Kafka does not
/// define.
fn parse_states(names: &[StrBytes]) -> (Vec<State>, Vec<StrBytes>) {
    let mut states = Vec::new();
    let mut unknown = Vec::new();
    for name in names {
        match State::from_name(name) {
            // Drop duplicates, because coordinators compare every transactional ID with the whole
            // list.
            Some(state) if !states.contains(&state) => states.push(state),
            None if !UNUSED_STATES.contains(&&**name) => unknown.push(name.clone()),
            _ => {}
        }
    }
    (states, unknown)
}

/// Returns the transactions that pass the request's filters and that the client may describe, or an
/// error code.
async fn list(
    shard: &Shard,
    context: &RequestContext,
    request: &ListTransactionsRequest,
    states: Vec<State>,
) -> Result<Vec<TransactionState>, i16> {
    // Only an administrator may learn the names of the transactional IDs' users.
    let shows_holdings = holdings::is_requested(&request.unknown_tagged_fields);
    if shows_holdings && context.authorizer(shard).priority() != Priority::Reserved {
        return Err(CLUSTER_AUTHORIZATION_FAILED);
    }

    let principal = context.session.access.principal();
    let pattern = match pattern(request) {
        Some(pattern) => {
            let compiled = shard.regex_queue.compile(&principal, pattern).await;
            Some(compiled.map_err(|error| error.code())?)
        }
        None => None,
    };

    // An empty `states` means "any state" to the coordinators. But `states` is also empty if the
    // request names only states that never occur, such as `Dead`. That request must match nothing.
    // The coordinators are asked all the same, so that their errors still reach the client.
    let matches_nothing = states.is_empty() && !request.state_filters.is_empty();
    let filters = Filters {
        states,
        producer_ids: Arc::new(request.producer_id_filters.iter().map(|id| id.0).collect()),
        longer_than_ms: (request.duration_filter >= 0).then_some(request.duration_filter),
    };
    let found = shard
        .broker
        .list_transactions(filters)
        .await
        .map_err(|error| error.code())?;
    if matches_nothing {
        return Ok(Vec::new());
    }

    let authorizer = context.authorizer(shard);
    let is_visible =
        |id: &str| authorizer.is_allowed(Operation::Describe, ResourceType::TransactionalId, id);
    let visible = if let Some(mut pattern) = pattern {
        let matched = pattern
            .filter(found, |listed| &listed.id, is_visible)
            .await
            .map_err(|error| error.code())?;

        // Building a large response needs a permit. Most requests get it before their handler runs.
        // A request with a pattern gets it only now, because matching can take seconds and would
        // block other responses. The permit is stored in `context`, so nothing is returned.
        //
        // During this wait, `pattern` still holds its slot in `regex_queue`. That limits how many
        // lists of matches are in memory.
        let lags = context.lags.get();
        shard
            .large_responses
            .acquire_permit(context, ResponseClass::FromOthers, lags)
            .await;
        matched
    } else {
        found
            .into_iter()
            .filter_yielding(|listed| is_visible(&listed.id))
            .await
    };
    let entry = if shows_holdings {
        reply_with_holdings
    } else {
        reply
    };
    Ok(visible.iter().map(entry).collect_yielding().await)
}

fn reply_with_holdings(listed: &Listed) -> TransactionState {
    let holding = listed.owner.as_deref().map(|owner| (owner, listed.bytes));
    reply(listed).with_unknown_tagged_fields(holdings::encode(holding))
}

fn reply(listed: &Listed) -> TransactionState {
    TransactionState::default()
        .with_transactional_id(TransactionalId::from(text(&*listed.id)))
        .with_producer_id(ProducerId::from(listed.producer_id))
        .with_transaction_state(text(listed.state.name()))
}
