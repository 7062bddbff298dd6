//! Confluent's REST Proxy API v2. `docs/rest-proxy.md` lists the differences and the limits.

mod consumer;
mod error;
mod format;
mod metadata;
mod produce;
mod request;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use self::error::ProxyError;
use crate::BODY_BYTES_MAX;
use crate::state::HttpState;

/// The media type of requests and responses that contain no records.
const MEDIA_TYPE: &str = "application/vnd.kafka.v2+json";

/// Returns the routes. `is_tls` selects the scheme of the URLs in responses.
pub(crate) fn router(state: Arc<HttpState>, is_tls: bool) -> Router {
    let topic = get(metadata::topic).post(produce::to_topic);
    let partition = get(metadata::partition).post(produce::to_partition);
    Router::new()
        .route("/brokers", get(metadata::brokers))
        .route("/topics", get(metadata::topics))
        .route("/topics/{topic}", topic)
        .route("/topics/{topic}/partitions", get(metadata::partitions))
        .route("/topics/{topic}/partitions/{partition}", partition)
        .route(
            "/topics/{topic}/partitions/{partition}/offsets",
            get(metadata::offsets),
        )
        .with_state(Arc::clone(&state))
        .merge(consumer::router(state, is_tls))
        .method_not_allowed_fallback(|| async { ProxyError::MethodNotAllowed })
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

fn json_response(body: &serde_json::Value) -> Response {
    ([(header::CONTENT_TYPE, MEDIA_TYPE)], body.to_string()).into_response()
}
