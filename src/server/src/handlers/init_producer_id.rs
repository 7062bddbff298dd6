//! InitProducerId: allocates a new producer ID, or returns that of a transactional ID with a bumped epoch.

use std::sync::Arc;

use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, INVALID_REQUEST, TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
};
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};

use super::transactions::code;
use crate::request::RequestContext;
use crate::shard::Shard;

/// Kafka's `NO_PRODUCER_ID` and `NO_PRODUCER_EPOCH`.
const NO_ID: i64 = -1;
const NO_EPOCH: i16 = -1;

/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 4;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: InitProducerIdRequest,
) -> Response {
    let known = (request.producer_id.0, request.producer_epoch);
    // The producer ID and epoch must be both present or both absent.
    if (known.0 == NO_ID) != (known.1 == NO_EPOCH) {
        return rejected(INVALID_REQUEST);
    }
    let authorizer = context.authorizer(shard);
    let denied = match &request.transactional_id {
        Some(id) if !authorizer.authorize_transactional_id(Operation::Write, id) => {
            Some(TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        }
        Some(_) => None,
        None => {
            let is_authorized = authorizer.is_allowed_on_cluster(Operation::IdempotentWrite)
                || authorizer.is_allowed_on_any_topic(Operation::Write);
            (!is_authorized).then_some(CLUSTER_AUTHORIZATION_FAILED)
        }
    };
    if let Some(error_code) = denied {
        return rejected(error_code);
    }
    let given = match request.transactional_id {
        None => {
            let fresh = shard.broker.allocate_producer_id().await;
            fresh.map(|id| (id, 0)).map_err(|error| error.code())
        }
        Some(id) => {
            let expected = (known.0 != NO_ID).then_some(known);
            let timeout_ms = request.transaction_timeout_ms;
            let id = Arc::from(&**id);
            let given = shard.broker.init_transactional_id(id, timeout_ms, expected);
            let rejection = |error| code(error, context.header.version, FENCED_FROM);
            given.await.map_err(rejection)
        }
    };
    match given {
        Ok((id, epoch)) => Response::InitProducerId(
            InitProducerIdResponse::default()
                .with_producer_id(ProducerId::from(id))
                .with_producer_epoch(epoch),
        ),
        Err(error_code) => rejected(error_code),
    }
}

fn rejected(error_code: i16) -> Response {
    Response::InitProducerId(
        InitProducerIdResponse::default()
            .with_error_code(error_code)
            .with_producer_id(ProducerId::from(NO_ID))
            .with_producer_epoch(NO_EPOCH),
    )
}
