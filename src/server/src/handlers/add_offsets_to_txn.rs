//! AddOffsetsToTxn: adds a group's `__consumer_offsets` partition to a transaction.

use std::sync::Arc;

use tailwater_broker::transaction::AddPartitions;
use tailwater_metadata::error_code::{
    COORDINATOR_NOT_AVAILABLE, GROUP_AUTHORIZATION_FAILED, NONE,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
};
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};

use super::transactions::code;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 2;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: AddOffsetsToTxnRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let error_code =
        if !authorizer.authorize_transactional_id(Operation::Write, &request.transactional_id) {
            TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        } else if !authorizer.authorize_group(Operation::Read, &request.group_id) {
            GROUP_AUTHORIZATION_FAILED
        } else {
            add_offsets_partition(shard, context, &request).await
        };
    let response = AddOffsetsToTxnResponse::default().with_error_code(error_code);
    Response::AddOffsetsToTxn(response)
}

/// Adds the partition that stores the group's offsets to the transaction, and returns the error
/// code.
async fn add_offsets_partition(
    shard: &Shard,
    context: &RequestContext,
    request: &AddOffsetsToTxnRequest,
) -> i16 {
    if let Err(error) = shard.broker.ensure_group_coordinators().await {
        tracing::warn!(%error, "failed to create the consumer offsets topic");
        return COORDINATOR_NOT_AVAILABLE;
    }
    let Some(partitions) = shard.broker.partition_of_group(&request.group_id) else {
        return COORDINATOR_NOT_AVAILABLE;
    };

    let add = AddPartitions {
        id: Arc::from(&**request.transactional_id),
        producer_id: request.producer_id.0,
        epoch: request.producer_epoch,
        // This field is the client's `transaction.version`. Only clients below version 2 send this
        // request. From version 2 (KIP-890), TxnOffsetCommit adds the partition by itself.
        version: 0,
        partitions,
    };
    match context.charging_broker(shard).add_to_transaction(add).await {
        Ok(()) => NONE,
        Err(error) => code(error, context.header.version, FENCED_FROM),
    }
}
