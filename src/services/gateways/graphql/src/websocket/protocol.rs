//! The messages of the two subprotocols.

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
pub(super) struct Close(pub(super) u16, pub(super) &'static str);

impl Close {
    pub(super) const NORMAL: Self = Self(1000, "");
    pub(super) const SHUTDOWN: Self = Self(1001, "the gateway is shutting down");
    pub(super) const SILENT: Self = Self(1008, "no response to pings");
    pub(super) const BUSY: Self = Self(
        1013,
        "a limit is reached or the brokers are unavailable; retry later",
    );
    pub(super) const INVALID: Self = Self(4400, "the message is invalid or larger than 64 KiB");
    pub(super) const UNINITIALIZED: Self = Self(4401, "send connection_init first");
    pub(super) const FORBIDDEN: Self =
        Self(4403, "the credentials are missing, invalid or revoked");
    pub(super) const INIT_TIMEOUT: Self = Self(4408, "connection_init did not arrive in time");
    pub(super) const DUPLICATE_ID: Self = Self(4409, "an operation with this ID is running");
    pub(super) const REINITIALIZED: Self = Self(4429, "connection_init was repeated");
}

/// A client's message.
pub(super) enum Incoming {
    Init(Option<Box<RawValue>>),
    Start(String, Box<RawValue>),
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
    /// In order of preference. gql offers both, misses the lower-case response header, and then assumes the older one.
    pub(super) const ALL: [Self; 2] = [Self::Legacy, Self::Current];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Current => "graphql-transport-ws",
            Self::Legacy => "graphql-ws",
        }
    }

    pub(super) fn decode(self, message: Message) -> Result<Incoming, Close> {
        let json = match message {
            Message::Text(_) | Message::Binary(_) => message.into_data(),
            // After a close frame, the next read sends the reply and ends.
            _ => return Ok(Incoming::Alive),
        };
        let Envelope::<String, _> { kind, id, payload } =
            serde_json::from_slice(&json).map_err(|_| Close::INVALID)?;
        let id = id
            .filter(|it| it.len() <= ID_BYTES_MAX)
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
            (Err(it), Self::Current) => json!({"type": "error", "id": id, "payload": it.errors}),
            (Err(it), Self::Legacy) => json!({"type": "error", "id": id, "payload": it.errors[0]}),
        };
        to_json(&message).into()
    }
}
