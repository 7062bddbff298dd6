//! Two endpoints of the admin HTTP API that describe this broker. Both work while the broker is
//! still starting.
//!
//! `/v1/node` says which broker this is. A command such as `tailwater top` learns the admin API's
//! address from the broker's Kafka configuration `admin.listener`. That address may be a loopback
//! or translated one that leads to another broker, so the command checks it with this endpoint.
//!
//! `/v1/diagnostics` returns the recent log, the configuration and the host checks. `tailwater
//! bundle` collects these from each broker for troubleshooting.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker_state::BrokerState;
use crate::http::run_blocking;
use crate::page::axum_json;

/// The description of a broker, which the broker provides before it recovers its data.
pub struct NodeDescription {
    /// The node ID.
    pub node_id: i32,
    /// A random ID of this run of the broker. The broker also reports it over the Kafka protocol,
    /// so a client can compare the two to confirm that it has reached the right admin API.
    pub instance: String,
    /// The callback that collects the diagnostics, or `None` for a broker that is embedded in
    /// another program.
    pub diagnostics: Option<Diagnostics>,
}

/// The callback behind `/v1/diagnostics`. It returns an object with the fields `log`,
/// `configuration` and `doctor` (the results of the host checks), and may block.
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

    // Count the registered brokers from the cluster's metrics. A standalone broker has no such
    // metrics, and a starting broker has none yet.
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
    // Run the callback on another thread, because it may block. The outer `Option` says whether
    // that thread finished, and the inner one whether there is a callback.
    match run_blocking(move || Some(state.node.get()?.diagnostics.as_ref()?())).await {
        Some(Some(response)) => axum_json(&response),
        // The broker is embedded, or has not provided its description yet.
        Some(None) => (StatusCode::NOT_FOUND, "this broker keeps no diagnostics\n").into_response(),
        // The callback panicked or was cancelled.
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
