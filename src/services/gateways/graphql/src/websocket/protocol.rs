//! The messages of the two WebSocket subprotocols for GraphQL. They differ mainly in the names of
//! their messages, so [`Protocol::decode`] maps both to [`Incoming`].

use axum::extract::ws::Message;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use crate::context::to_json;
use crate::error::RequestError;
use crate::operation::Output;

const ID_BYTES_MAX: usize = 128;

/// A close code and its reason.
#[derive(Clone, Copy)]
pub(super) struct Close {
    pub(super) code: u16,
    pub(super) reason: &'static str,
}

impl Close {
    pub(super) const NORMAL: Self = Self::new(1000, "");
    pub(super) const SHUTDOWN: Self = Self::new(1001, "the gateway is shutting down");
    pub(super) const SILENT: Self = Self::new(1008, "no response to pings");
    pub(super) const BUSY: Self = Self::new(
        1013,
        "a limit is reached or the brokers are unavailable; retry later",
    );
    pub(super) const INVALID: Self =
        Self::new(4400, "the message is invalid or larger than 64 KiB");
    pub(super) const UNINITIALIZED: Self = Self::new(4401, "send connection_init first");
    pub(super) const FORBIDDEN: Self =
        Self::new(4403, "the credentials are missing, invalid or revoked");
    pub(super) const INIT_TIMEOUT: Self = Self::new(4408, "connection_init did not arrive in time");
    pub(super) const DUPLICATE_ID: Self = Self::new(4409, "an operation with this ID is running");
    pub(super) const REINITIALIZED: Self = Self::new(4429, "connection_init was repeated");

    const fn new(code: u16, reason: &'static str) -> Self {
        Self { code, reason }
    }
}

/// A client's message.
pub(super) enum Incoming {
    /// `connection_init`, with its payload.
    Init(Option<Box<RawValue>>),
    /// Starts an operation, given its ID and its request.
    Start(String, Box<RawValue>),
    /// Stops the operation with this ID.
    Stop(String),
    Ping,
    /// A message that only shows that the client is alive.
    Alive,
}

#[derive(Serialize, Deserialize)]
struct Envelope<T, P> {
    #[serde(rename = "type")]
    kind: T,
    id: Option<T>,
    payload: Option<P>,
}

/// A WebSocket subprotocol.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// <https://github.com/enisdenjo/graphql-ws/blob/master/PROTOCOL.md>
    Current,
    /// <https://github.com/apollographql/subscriptions-transport-ws/blob/master/PROTOCOL.md>
    Legacy,
}

impl Protocol {
    /// The protocols in order of preference. The legacy one is first because the gql client offers
    /// both, overlooks the lower-case response header, and then assumes the legacy protocol.
    pub(super) const ALL: [Self; 2] = [Self::Legacy, Self::Current];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Current => "graphql-transport-ws",
            Self::Legacy => "graphql-ws",
        }
    }

    /// Decodes a client's message, or returns how to close the connection.
    pub(super) fn decode(self, message: Message) -> Result<Incoming, Close> {
        let json = match message {
            Message::Text(_) | Message::Binary(_) => message.into_data(),
            // After a close frame, the next read sends the reply and ends.
            _ => return Ok(Incoming::Alive),
        };
        let Envelope::<String, _> { kind, id, payload } =
            serde_json::from_slice(&json).map_err(|_| Close::INVALID)?;

        // Only some kinds of message need an ID, so this error is not returned yet.
        let id = id
            .filter(|id| id.len() <= ID_BYTES_MAX)
            .ok_or(Close::INVALID);
        match (self, kind.as_str()) {
            (_, "connection_init") => Ok(Incoming::Init(payload)),
            (Self::Current, "subscribe") | (Self::Legacy, "start") => {
                Ok(Incoming::Start(id?, payload.ok_or(Close::INVALID)?))
            }
            (Self::Current, "complete") | (Self::Legacy, "stop") => id.map(Incoming::Stop),
            (Self::Current, "ping") => Ok(Incoming::Ping),
            (Self::Current, "pong") => Ok(Incoming::Alive),
            (Self::Legacy, "connection_terminate") => Err(Close::NORMAL),
            _ => Err(Close::INVALID),
        }
    }

    /// Returns the message with a result or an event.
    pub(super) fn next(self, id: &str, output: Output) -> impl Serialize {
        let kind = match self {
            Self::Current => "next",
            Self::Legacy => "data",
        };
        Envelope {
            kind,
            id: Some(id),
            payload: Some(output),
        }
    }

    /// Returns an operation's last message.
    pub(super) fn last(self, id: &str, result: Result<(), RequestError>) -> Bytes {
        let message = match (result, self) {
            (Ok(()), _) => json!({"type": "complete", "id": id}),
            (Err(error), Self::Current) => {
                json!({"type": "error", "id": id, "payload": error.errors})
            }
            (Err(error), Self::Legacy) => {
                json!({"type": "error", "id": id, "payload": error.errors[0]})
            }
        };
        to_json(&message).into()
    }
}

#[cfg(test)]
mod tests;
