//! Live streams of a topic's records to HTTP clients.
//!
//! [`open`] subscribes to the topic through `tailwater_feed`, which provides the *events*. Each
//! event has a *position*, the text from which a client can resume after it, and usually a record
//! as JSON. `sse` and `websocket` frame the events for their protocols.

pub(crate) mod sse;
pub(crate) mod websocket;

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::TryStreamExt;
use serde::Deserialize;
use tailwater_feed::Start;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::render::{Renderer, RequestedEncoding};
use tailwater_feed::api::streams::{Events, start_at};
use tailwater_service::Caller;
use utoipa::{IntoParams, ToSchema};

use crate::state::HttpState;

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The starting point of a stream without a position or a timestamp.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Edge {
    Earliest,
    Latest,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StreamParams {
    /// Resumes at a position that a stream of this topic has sent.
    #[param(pattern = "^[0-9a-fA-F]{32}(\\.[0-9]{1,19}){1,1024}$")]
    position: Option<String>,
    /// Starts at this time, in Unix milliseconds, unless there is a position.
    #[param(minimum = 0)]
    timestamp: Option<i64>,
    /// The default is `latest`.
    #[param(inline)]
    from: Option<Edge>,
    #[param(inline)]
    key_encoding: Option<RequestedEncoding>,
    #[param(inline)]
    value_encoding: Option<RequestedEncoding>,
}

impl StreamParams {
    /// Returns the starting point, from the query or the `Last-Event-ID` header.
    fn start(&self, headers: &HeaderMap) -> Result<Start, ApiError> {
        let mut position = self.position.as_deref().map(str::parse).transpose()?;
        // `EventSource` reconnects with its original URL, so the header takes precedence.
        if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
            position = Some(String::from_utf8_lossy(id.as_bytes()).parse()?);
        }
        start_at(
            position,
            self.timestamp,
            matches!(self.from, Some(Edge::Earliest)),
        )
    }
}

/// Opens a stream.
///
/// # Errors
/// Fails only if the request is at fault or the instance is full, because `EventSource` never
/// retries an error status.
async fn open(
    state: &HttpState,
    caller: Caller,
    topic: Arc<str>,
    params: &StreamParams,
    headers: &HeaderMap,
) -> Result<Events, ApiError> {
    let renderer = Arc::new(Renderer {
        principal: caller.principal(),
        registry: state.registry(&caller),
        keys: params.key_encoding.unwrap_or_default(),
        values: params.value_encoding.unwrap_or_default(),
    });
    let admitted = state
        .streams
        .admit(caller, topic, renderer, params.start(headers)?)?;

    let streamed = state.metrics.streamed_records.clone();
    let events = admitted.open_or_wait().await?.inspect_ok(move |events| {
        streamed.inc_by(events.iter().filter(|event| event.record.is_some()).count() as u64);
    });
    Ok(Box::pin(events))
}
