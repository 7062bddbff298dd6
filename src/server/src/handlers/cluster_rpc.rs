//! ClusterRpc: passes a request from another node to the control plane. Served only on the cluster
//! listener.

use bytes::Bytes;
use tailwater_metadata::error_code::{MESSAGE_TOO_LARGE, NONE};
use tailwater_shards::ShardId;
use tailwater_wire::cluster_rpc::{PAYLOAD_BYTES_MAX, encode_response};

use crate::constants::SMALL_FRAME_BYTES_MAX;
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::request::RequestContext;
use crate::shard::Shard;

/// Handles a request, which may take seconds. Small requests and responses on shard 0 never wait
/// for other requests.
pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    payload: Bytes,
    stages: &mut Stages,
) -> Reply {
    if context.frame_bytes > SMALL_FRAME_BYTES_MAX {
        // Free the pool for large frames, which the Raft entries that this request waits for may
        // need.
        context
            .admission
            .borrow_mut()
            .try_park(&shard.request_memory);
    }

    // The control plane runs on shard 0. Every other shard limits how many requests it forwards
    // there at a time.
    let permit = if tailwater_shards::shard() == ShardId(0) {
        None
    } else {
        Some(shard.forwarded_cluster_rpcs.acquire(1).await)
    };
    let (error_code, response) = match shard.broker.handle_peer_request(payload).await {
        Ok(response) if response.len() > PAYLOAD_BYTES_MAX => (MESSAGE_TOO_LARGE, Bytes::new()),
        Ok(response) => (NONE, response),
        Err(error) => (error.code(), Bytes::new()),
    };
    drop(permit);
    stages.stamp_done();

    // Charge a large response to the response memory until it is sent.
    let reservation = if response.len() > SMALL_FRAME_BYTES_MAX {
        Some(shard.replies.reserve(response.len() as u64, false).await)
    } else {
        None
    };
    context.reply(
        Some(encode_response(&context.header, error_code, response)),
        reservation,
    )
}
