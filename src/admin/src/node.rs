//! `/v1/node` and `/v1/diagnostics`: which broker this is, and its part of `tailwater bundle`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker_state::BrokerState;
use crate::http::run_blocking;
use crate::page::axum_json;

/// The description of a broker that is available even while it starts.
pub struct NodeDescription {
    /// The node ID.
    pub node_id: i32,
    /// The ID by which clients recognize an admin API that they have discovered.
    pub instance: String,
    /// Returns an object with `log`, `configuration` and `doctor`. May block. An embedded broker
    /// has none.
    pub diagnostics: Option<Diagnostics>,
}

/// The callback behind `/v1/diagnostics`.
pub type Diagnostics = Box<dyn Fn() -> Value + Send + Sync>;

impl std::fmt::Debug for NodeDescription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeDescription").finish_non_exhaustive()
    }
}

/// Handles `/v1/node`. `brokers` is the number of registered brokers, or null outside a cluster.
pub(crate) async fn identity(State(state): State<Arc<BrokerState>>) -> Response {
    let Some(node) = state.node.get() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response();
    };
    let gauges = state.views().map(|views| (views.cluster_gauges)());
    let brokers = gauges.and_then(|gauges| {
        Some(gauges["active_brokers"].as_u64()? + gauges["fenced_brokers"].as_u64()?)
    });
    axum_json(&json!({
        "node_id": node.node_id,
        "instance": node.instance,
        "version": state.version,
        "brokers": brokers,
    }))
}

/// Handles `/v1/diagnostics`.
pub(crate) async fn diagnostics(State(state): State<Arc<BrokerState>>) -> Response {
    match run_blocking(move || Some(state.node.get()?.diagnostics.as_ref()?())).await {
        Some(Some(response)) => axum_json(&response),
        Some(None) => (StatusCode::NOT_FOUND, "this broker keeps no diagnostics\n").into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
