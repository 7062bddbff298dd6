//! Streams a topic's records over WebSocket.
//!
//! The client only receives. [`Session::run`] sends each *event* as a JSON message, pings the
//! client to notice when it is gone, and ends with an error message if the stream fails. An event
//! has a *position*, the text from which a client can resume after it, and usually a record.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use serde_json::json;
use tailwater_feed::Event;
use tailwater_feed::api::error::ApiError;
use tailwater_service::{Caller, ConnectionPermit, MemoryReservation, resize_memory};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::{Events, KEEP_ALIVE_INTERVAL, StreamParams, open};
use crate::request::{Params, TopicPath};
use crate::state::HttpState;

const SUBPROTOCOL: &str = "tailwater.v1";
const INCOMING_BYTES_MAX: usize = 1024;
/// The most messages that a client may send in one keep-alive interval. It needs to send only
/// pongs.
const INCOMING_MESSAGES_MAX: u32 = 100;
/// The message size that every connection may use without a reservation.
const UNRESERVED_BYTES: usize = 16 << 10;
/// Time allowed for a client to accept a message, or to respond to a ping.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Stream a topic over WebSocket
///
/// The subprotocol is `tailwater.v1`. Each text message is a JSON object whose `type` is
/// `position`, `record` or `error`.
#[utoipa::path(get, path = "/v1/topics/{topic}/websocket", tag = "streams", params(TopicPath, StreamParams),
    responses((status = 101, description = "The connection has become a WebSocket")))]
pub(crate) async fn stream_websocket(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    Extension(permit): Extension<ConnectionPermit>,
    TopicPath { topic }: TopicPath,
    Params(params): Params<StreamParams>,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let upgrade = upgrade.map_err(|rejection| ApiError::bad_request(rejection.body_text()))?;
    let user = caller.principal();
    let events = open(&state, caller, topic, &params, &headers).await?;

    let upgrade = upgrade
        .protocols([SUBPROTOCOL])
        .read_buffer_size(INCOMING_BYTES_MAX)
        .write_buffer_size(0)
        .max_frame_size(INCOMING_BYTES_MAX)
        .max_message_size(INCOMING_BYTES_MAX);
    Ok(upgrade.on_upgrade(|socket| async move {
        let mut session = Session {
            socket,
            user,
            reserved: None,
        };
        let work = async move {
            if let Some(code) = session.run(events).await {
                _ = timeout(CLOSE_TIMEOUT, session.close(code)).await;
            }
        };

        // The socket counts against the server's connection limit until this ends.
        permit.serve(Box::pin(work)).await;
    }))
}

/// One WebSocket connection.
struct Session {
    socket: WebSocket,
    user: String,
    /// The reservation for the largest message so far. The socket's write buffer copies each
    /// message, and never shrinks.
    reserved: Option<MemoryReservation>,
}

impl Session {
    /// Sends events. Returns the close code, or `None` if the connection has failed.
    async fn run(&mut self, mut events: Events) -> Option<u16> {
        let mut pings = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_heard = Instant::now();
        let mut incoming = 0;

        let error = 'events: loop {
            tokio::select! {
                biased;
                message = self.socket.recv() => {
                    // After a close frame, the next read sends the reply and ends.
                    message?.ok()?;
                    last_heard = Instant::now();
                    incoming += 1;
                    if incoming > INCOMING_MESSAGES_MAX {
                        return Some(close_code::POLICY);
                    }
                }
                _ = pings.tick() => {
                    if last_heard.elapsed() > KEEP_ALIVE_INTERVAL + PEER_TIMEOUT {
                        return None;
                    }
                    incoming = 0;
                    self.send(Message::Ping(Bytes::new())).await?;
                }
                batch = events.next() => match batch {
                    Some(Ok(batch)) => for event in batch {
                        if let Err(error) = self.reserve(&event) {
                            break 'events error;
                        }
                        self.send(Message::text(encode(&event))).await?;
                    },
                    Some(Err(error)) => break error,
                    // The events end only at shutdown.
                    None => return Some(close_code::AWAY),
                },
            }
        };

        // Report the error, and say in the close code whether a retry can help.
        let text =
            json!({"type": "error", "error_code": error.error_code, "message": error.message});
        self.send(Message::text(text.to_string())).await?;
        Some(if error.is_transient() {
            close_code::AGAIN
        } else {
            close_code::POLICY
        })
    }

    /// Grows the reservation if the event is the largest so far.
    fn reserve(&mut self, event: &Event) -> Result<(), ApiError> {
        let bytes = event.record.as_ref().map_or(0, Bytes::len);
        let reserved = self.reserved.as_ref().map_or(0, MemoryReservation::units);
        if bytes > reserved.max(UNRESERVED_BYTES) {
            resize_memory(&self.user, &mut self.reserved, bytes)?;
        }
        Ok(())
    }

    /// Sends a message. Returns `None` if the connection has failed or the client is too slow.
    async fn send(&mut self, message: Message) -> Option<()> {
        let sent = timeout(PEER_TIMEOUT, self.socket.send(message)).await;
        sent.ok()?.ok()
    }

    /// Completes the closing handshake. Closing with unread input would reset the connection and
    /// lose the last message.
    async fn close(&mut self, code: u16) {
        let reason = "".into();
        let frame = Message::Close(Some(CloseFrame { code, reason }));
        if self.send(frame).await.is_some() {
            while let Some(Ok(_)) = self.socket.recv().await {}
        }
    }
}

fn encode(Event { position, record }: &Event) -> String {
    match record.as_deref().map(String::from_utf8_lossy) {
        Some(record) => format!(r#"{{"type":"record","position":"{position}","record":{record}}}"#),
        None => format!(r#"{{"type":"position","position":"{position}"}}"#),
    }
}
