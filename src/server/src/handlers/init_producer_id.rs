//! InitProducerId: allocates a new producer ID, or returns the producer ID of a transactional ID
//! with a bumped epoch.

use std::sync::Arc;

use tailwater_broker::transaction::ProducerIdAndEpoch;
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
    // The producer ID and epoch must be both present or both absent.
    let has_id = request.producer_id.0 != NO_ID;
    let has_epoch = request.producer_epoch != NO_EPOCH;
    if has_id != has_epoch {
        return rejected(INVALID_REQUEST);
    }

    let authorizer = context.authorizer(shard);
    let result = match request.transactional_id {
        // An idempotent producer always gets a new ID with epoch 0.
        None => {
            // The last check repeats the first, in order to record the denial.
            let is_authorized = authorizer.is_allowed_on_cluster(Operation::IdempotentWrite)
                || authorizer.is_allowed_on_any_topic(Operation::Write)
                || authorizer.authorize_cluster(Operation::IdempotentWrite);
            if !is_authorized {
                return rejected(CLUSTER_AUTHORIZATION_FAILED);
            }

            let allocated = shard.broker.allocate_producer_id().await;
            allocated
                .map(|id| ProducerIdAndEpoch::new(id, 0))
                .map_err(|error| error.code())
        }
        // A transactional producer gets its ID and epoch from the transaction coordinator.
        Some(id) => {
            if !authorizer.authorize_transactional_id(Operation::Write, &id) {
                return rejected(TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
            }

            let current = ProducerIdAndEpoch::new(request.producer_id.0, request.producer_epoch);
            let expected = has_id.then_some(current);
            let timeout_ms = request.transaction_timeout_ms;
            let id = Arc::from(&**id);
            let initialized = context
                .charging_broker(shard)
                .init_transactional_id(id, timeout_ms, expected)
                .await;
            initialized.map_err(|error| code(error, context.header.version, FENCED_FROM))
        }
    };

    match result {
        Ok(producer) => Response::InitProducerId(
            InitProducerIdResponse::default()
                .with_producer_id(ProducerId::from(producer.id))
                .with_producer_epoch(producer.epoch),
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
