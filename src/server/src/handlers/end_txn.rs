//! EndTxn: commits or aborts a transaction. From version 5, the request also bumps the producer
//! epoch.

use std::sync::Arc;

use tailwater_broker::transaction::EndRequest;
use tailwater_metadata::error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::{EndTxnRequest, EndTxnResponse, ProducerId};

use super::transactions::{code, transaction_version};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 2;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: EndTxnRequest,
) -> Response {
    let version = context.header.version;
    let response = EndTxnResponse::default();
    if !context
        .authorizer(shard)
        .authorize_transactional_id(Operation::Write, &request.transactional_id)
    {
        return Response::EndTxn(rejected(response, TRANSACTIONAL_ID_AUTHORIZATION_FAILED));
    }

    let end_request = EndRequest {
        id: Arc::from(&**request.transactional_id),
        producer_id: request.producer_id.0,
        epoch: request.producer_epoch,
        version: transaction_version(version),
        commits: request.committed,
        // The broker fills this in if the producer has used up its epochs and needs a new ID.
        new_producer_id: -1,
    };
    Response::EndTxn(match shard.broker.end_transaction(end_request).await {
        Ok(producer) => response
            .with_producer_id(ProducerId::from(producer.id))
            .with_producer_epoch(producer.epoch),
        Err(error) => rejected(response, code(error, version, FENCED_FROM)),
    })
}

fn rejected(response: EndTxnResponse, error_code: i16) -> EndTxnResponse {
    response
        .with_error_code(error_code)
        .with_producer_id(ProducerId::from(-1))
        .with_producer_epoch(-1)
}
