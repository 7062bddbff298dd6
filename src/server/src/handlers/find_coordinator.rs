//! Handles FindCoordinator, which returns the broker that coordinates a group or a transactional
//! ID.
//!
//! As in Kafka, the coordinator is the leader of the key's partition of an internal topic. The
//! handler creates that topic on first use, authorizes each key, and returns the leader's address
//! on the client's listener.

use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, COORDINATOR_NOT_AVAILABLE, GROUP_AUTHORIZATION_FAILED,
    INVALID_REQUEST, NONE, TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::messages::find_coordinator_response::Coordinator;
use tailwater_wire::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};
use tailwater_wire::{Response, StrBytes};

use super::common::{CLUSTER_DENIED, broker_id, text};
use crate::config::advertised_brokers::Node;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version with multiple keys per request.
const BATCHED_FROM: i16 = 4;
/// The first version with the key type [`SHARE`].
const SHARE_FROM: i16 = 6;

/// Kafka's coordinator key types.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
/// The key type for a share group's state. The key is `GROUP:TOPIC_ID:PARTITION`, and the group's
/// coordinator has the state.
const SHARE: i8 = 2;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: FindCoordinatorRequest,
) -> Response {
    let topic_error_code = ensure_internal_topic(shard, request.key_type).await;

    // An error of the key itself takes precedence over that of the internal topic.
    let authorizer = context.authorizer(shard);
    let error_code_of = |key: &str| match request.key_type {
        GROUP if !authorizer.authorize_group(Operation::Describe, key) => {
            GROUP_AUTHORIZATION_FAILED
        }
        TRANSACTION if !authorizer.authorize_transactional_id(Operation::Describe, key) => {
            TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        }
        SHARE if context.header.version < SHARE_FROM => INVALID_REQUEST,
        SHARE if !authorizer.authorize_cluster(Operation::ClusterAction) => {
            CLUSTER_AUTHORIZATION_FAILED
        }
        SHARE if key.split(':').count() < 3 => INVALID_REQUEST,
        _ => topic_error_code,
    };
    let find = |key: StrBytes| coordinator_entry(shard, error_code_of(&key), request.key_type, key);

    let response = FindCoordinatorResponse::default();
    if context.header.version >= BATCHED_FROM {
        let coordinators = request
            .coordinator_keys
            .into_iter()
            .map(find)
            .collect_yielding()
            .await;
        return Response::FindCoordinator(response.with_coordinators(coordinators));
    }

    // Older versions have a single key, and its result in top-level fields.
    let coordinator = find(request.key);
    Response::FindCoordinator(
        response
            .with_error_code(coordinator.error_code)
            .with_error_message(Some(text(error_message(coordinator.error_code))))
            .with_node_id(coordinator.node_id)
            .with_host(coordinator.host)
            .with_port(coordinator.port),
    )
}

/// Returns the coordinator of a group or transactional ID, or an entry with the error code.
fn coordinator_entry(shard: &Shard, error_code: i16, key_type: i8, key: StrBytes) -> Coordinator {
    let node = coordinator_node(shard, key_type, &key);
    let reply = Coordinator::default()
        .with_key(key)
        .with_node_id(BrokerId::from(-1))
        .with_port(-1)
        .with_error_message(Some(StrBytes::new()));
    if error_code != NONE {
        return reply.with_error_code(error_code);
    }

    let Some(node) = node else {
        // The internal topic is not in this broker's metadata, or the key's partition has no
        // reachable leader.
        return reply.with_error_code(COORDINATOR_NOT_AVAILABLE);
    };
    reply
        .with_node_id(broker_id(&node))
        .with_host(node.host)
        .with_port(i32::from(node.port))
}

/// Returns the broker that coordinates a key, with its address on the request's listener.
fn coordinator_node(shard: &Shard, key_type: i8, key: &str) -> Option<Node> {
    let broker = &shard.broker;
    let id = match key_type {
        TRANSACTION => broker.transaction_coordinator_node(key),
        // The group ID may itself contain colons, so split the key from the right.
        SHARE => broker.group_coordinator_node(key.rsplitn(3, ':').last()?),
        _ => broker.group_coordinator_node(key),
    }?;
    shard.advertised_node(id)
}

/// Ensures that the coordinators' internal topic exists. Returns the error code, or [`NONE`] on
/// success.
async fn ensure_internal_topic(shard: &Shard, key_type: i8) -> i16 {
    let ensured = match key_type {
        GROUP | SHARE => shard.broker.ensure_group_coordinators().await,
        TRANSACTION => shard.broker.ensure_transaction_coordinators().await,
        _ => return INVALID_REQUEST,
    };
    match ensured {
        Ok(()) => NONE,
        Err(error) => {
            tracing::warn!(%error, "failed to create the coordinators' internal topic");
            COORDINATOR_NOT_AVAILABLE
        }
    }
}

/// Returns the message for an error code.
fn error_message(error_code: i16) -> &'static str {
    match error_code {
        NONE => "NONE",
        COORDINATOR_NOT_AVAILABLE => "There is no coordinator at present. Retry the request.",
        GROUP_AUTHORIZATION_FAILED => {
            "Authorization failed: the ACLs do not allow describing the group."
        }
        CLUSTER_AUTHORIZATION_FAILED => CLUSTER_DENIED,
        TRANSACTIONAL_ID_AUTHORIZATION_FAILED => {
            "Authorization failed: the ACLs do not allow describing the transactional ID."
        }
        _ => "The key or its type is invalid.",
    }
}
