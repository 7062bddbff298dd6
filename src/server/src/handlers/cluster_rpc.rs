//! Handles ClusterRpc, Tailwater's private API for messages between the nodes of a cluster, such as
//! Raft messages and requests to the controller.
//!
//! The API is served only on the port for traffic between nodes. The payload is opaque here: the
//! handler passes it to the *control plane* (the Raft quorum and the controller) and returns the
//! control plane's response. The control plane runs on shard 0, which is the first of the server's
//! threads.

use bytes::Bytes;
use tailwater_metadata::error_code::{MESSAGE_TOO_LARGE, NONE};
use tailwater_shards::ShardId;
use tailwater_wire::cluster_rpc::{PAYLOAD_BYTES_MAX, encode_response};

use crate::constants::SMALL_FRAME_BYTES_MAX;
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::request::RequestContext;
use crate::shard::Shard;

/// Handles a request, which may take seconds. On shard 0, a small request with a small response
/// waits here for neither a permit nor memory, so other requests cannot hold it up.
pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    payload: Bytes,
    stages: &mut Stages,
) -> Reply {
    if context.frame_bytes > SMALL_FRAME_BYTES_MAX {
        // Move this request's memory reservation from the pool for large requests to the pool for
        // waiting requests. This request may wait for Raft entries, and receiving those entries may
        // need memory from the pool for large requests. If the pool for waiting requests is full,
        // the request proceeds with the reservation that it has.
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

    // Reserve memory for a large response until it is sent. A peer is never treated as a slow
    // reader.
    let reservation = if response.len() > SMALL_FRAME_BYTES_MAX {
        let uses_lagging_half = false;
        Some(
            shard
                .replies
                .reserve(response.len() as u64, uses_lagging_half)
                .await,
        )
    } else {
        None
    };
    context.reply(
        Some(encode_response(&context.header, error_code, response)),
        reservation,
    )
}
