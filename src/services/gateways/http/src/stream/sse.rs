//! Streams a topic's records as Server-Sent Events.
//!
//! Each event's ID is a *position*: the topic's ID and the next offset in each partition. A browser
//! that reconnects sends the last ID back, and so resumes where it left off.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use serde_json::json;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::{BATCH_BYTES, Event};
use tailwater_service::Caller;
use tokio::time::timeout;

use super::{KEEP_ALIVE_INTERVAL, StreamParams, open};
use crate::request::{Params, TopicPath};
use crate::state::HttpState;

/// Stream a topic as Server-Sent Events
///
/// Each event's ID is the position after it. A `position` event comes first, each record is an
/// unnamed event, and an `error` event ends the stream.
#[utoipa::path(get, path = "/v1/topics/{topic}/events", tag = "streams",
    params(TopicPath, StreamParams, ("Last-Event-ID" = Option<String>, Header, nullable = false,
        pattern = "^([0-9a-fA-F]{32}(\\.[0-9]{1,19}){1,1024})?$",
        description = "The position to resume at. It takes precedence over the query.")),
    responses((status = 200, description = "An endless stream of events", content(("text/event-stream")))),
)]
pub(crate) async fn stream_events(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
    Params(params): Params<StreamParams>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let events = open(&state, caller, topic, &params, &headers).await?;

    let frames = stream::unfold(events, |mut events| async move {
        let frames = match timeout(KEEP_ALIVE_INTERVAL, events.next()).await {
            Ok(Some(Ok(events))) => encode(events),
            // After an error, ask the browser to wait longer before it reconnects.
            Ok(Some(Err(error))) => {
                let data = json!(error);
                vec![format!("retry: 30000\nevent: error\ndata: {data}\n\n").into()]
            }
            Ok(None) => return None,
            // A comment line keeps an idle connection open.
            Err(_) => vec![Bytes::from_static(b":\n")],
        };
        Some((stream::iter(frames), events))
    });

    // Start with the delay for reconnecting. No blank line follows it, because that would dispatch
    // an event without an ID, and some clients would forget their last ID.
    let start = stream::iter([Bytes::from_static(b"retry: 1000\n")]);
    let body = Body::from_stream(start.chain(frames.flatten()).map(Ok::<_, Infallible>));

    let headers = [
        ("content-type", "text/event-stream"),
        ("cache-control", "no-store"),
        // Asks reverse proxies not to buffer the response.
        ("x-accel-buffering", "no"),
    ];
    Ok((headers, body).into_response())
}

/// Encodes events. Small records are copied into one buffer, and large ones stay shared between
/// subscribers.
fn encode(events: Vec<Event>) -> Vec<Bytes> {
    let mut frames = Vec::new();
    let mut buffer = Vec::new();
    for Event { position, record } in events {
        buffer.extend_from_slice(b"id: ");
        buffer.extend_from_slice(position.as_bytes());
        match record {
            Some(record) if record.len() > BATCH_BYTES => {
                buffer.extend_from_slice(b"\ndata: ");
                frames.extend([std::mem::take(&mut buffer).into(), record]);
            }
            Some(record) => {
                buffer.extend_from_slice(b"\ndata: ");
                buffer.extend_from_slice(&record);
            }
            None => {
                let rest = format!("\nevent: position\ndata: {}", json!({"position": position}));
                buffer.extend_from_slice(rest.as_bytes());
            }
        }
        buffer.extend_from_slice(b"\n\n");
    }
    frames.push(buffer.into());
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_positions_and_records_of_any_size() {
        let large = "1".repeat(BATCH_BYTES + 1);
        let events = [None, Some(large.clone()), Some("{}".to_owned())].map(|record| Event {
            position: "p".to_owned(),
            record: record.map(Bytes::from),
        });
        let expected = format!(
            "id: p\nevent: position\ndata: {{\"position\":\"p\"}}\n\nid: p\ndata: {large}\n\nid: p\ndata: {{}}\n\n"
        );
        assert_eq!(encode(events.into()).concat(), expected.as_bytes());
    }
}
