//! GraphQL operations over WebSocket, with the subprotocol `graphql-transport-ws` or the legacy
//! `graphql-ws`.
//!
//! Browsers cannot set headers on a WebSocket, so [`upgrade`] needs no credentials, and the client
//! authenticates with its first message, `connection_init`. [`Connection::run`] then starts and
//! stops [`Operations`] as the client asks, forwards their results, and sends pings. Every way to
//! end the connection is a [`Close`] error.
//!
//! The loop is our own instead of juniper_graphql_ws, so that each operation is measured before it
//! runs and has its own budget.

mod operations;
mod protocol;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts as _;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use tailwater_feed::api::error::ApiError;
use tailwater_service::{
    ConnectionAuth, ConnectionPermit, MemoryReservation, Peer, ServiceError, resize_memory,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use self::operations::Operations;
use self::protocol::{Close, Incoming, Protocol};
use crate::gateway::{Gateway, Session};

/// The limit on a client's message. It is small because it also applies before authentication.
const INCOMING_BYTES_MAX: usize = 64 << 10;
const READ_BUFFER_BYTES: usize = 4 << 10;
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The client counts as gone after this many consecutive pings without any message from it.
const UNANSWERED_PINGS_MAX: u32 = 6;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Negotiates the subprotocol and upgrades the connection.
pub(crate) async fn upgrade(gateway: Arc<Gateway>, mut parts: Parts) -> Result<Response, ApiError> {
    let upgrade = WebSocketUpgrade::from_request_parts(&mut parts, &()).await;
    let upgrade = upgrade
        .map_err(|rejection| ApiError::bad_request(rejection.body_text()))?
        .protocols(Protocol::ALL.map(Protocol::name))
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_frame_size(INCOMING_BYTES_MAX)
        .max_message_size(INCOMING_BYTES_MAX);

    let is_selected = |protocol: &Protocol| {
        upgrade
            .selected_protocol()
            .is_some_and(|name| name == protocol.name())
    };
    let protocol = Protocol::ALL.into_iter().find(is_selected);
    let protocol = protocol.ok_or_else(|| {
        ApiError::bad_request("the subprotocol must be graphql-transport-ws or graphql-ws")
    })?;

    // The server has attached the client's address, and the connection's place in the connection
    // limit.
    let peer = parts.extensions.remove().ok_or(ServiceError::Internal)?;
    let permit: ConnectionPermit = parts.extensions.remove().ok_or(ServiceError::Internal)?;
    Ok(upgrade.on_upgrade(move |socket| async move {
        let connection = Connection {
            socket,
            protocol,
            peer,
            permit: permit.clone(),
            write_buffer: None,
        };
        permit
            .serve(Box::pin(connection.serve(gateway, parts.headers)))
            .await;
    }))
}

/// The places in the payload of `connection_init` where clients put credentials.
#[derive(Deserialize)]
struct InitPayload {
    #[serde(alias = "Authorization")]
    authorization: Option<String>,
    headers: Option<Box<InitPayload>>,
}

/// Returns the credentials in the payload of `connection_init`, if it has any.
fn authorization(payload: &RawValue) -> Result<Option<String>, Close> {
    let payload: InitPayload = serde_json::from_str(payload.get()).map_err(|_| Close::INVALID)?;
    Ok(payload
        .authorization
        .or(payload.headers.and_then(|headers| headers.authorization)))
}

struct Connection {
    socket: WebSocket,
    protocol: Protocol,
    peer: Peer,
    permit: ConnectionPermit,
    /// The reservation for the largest result so far. The socket's write buffer copies each
    /// message, and never shrinks.
    write_buffer: Option<MemoryReservation>,
}

impl Connection {
    async fn serve(mut self, gateway: Arc<Gateway>, headers: HeaderMap) {
        let served = async {
            let session = self.initialize(&gateway, headers).await?;
            self.run(session).await
        };

        let close = tokio::select! {
            Err(close) = Box::pin(served) => close,
            () = gateway.streams.stopped() => Close::SHUTDOWN,
        };
        _ = timeout(CLOSE_TIMEOUT, self.close(close)).await;
    }

    /// Waits for `connection_init`, authenticates the client and acknowledges. Credentials in the
    /// message replace those in the `headers` of the upgrade request.
    async fn initialize(
        &mut self,
        gateway: &Arc<Gateway>,
        mut headers: HeaderMap,
    ) -> Result<Arc<Session>, Close> {
        let credentials = timeout(INIT_TIMEOUT, self.receive_credentials()).await;
        if let Some(value) = credentials.map_err(|_| Close::INIT_TIMEOUT)?? {
            headers.insert(
                header::AUTHORIZATION,
                value.try_into().map_err(|_| Close::FORBIDDEN)?,
            );
        }

        let auth = ConnectionAuth::default();
        let Peer(address) = self.peer;
        let authenticated = gateway
            .service
            .authenticate_headers(&headers, address, &auth);
        let caller = match Box::pin(authenticated).await {
            Ok(caller) => caller,
            Err(error) if error.is_transient() => return Err(Close::BUSY),
            Err(_) => return Err(Close::FORBIDDEN),
        };

        self.permit.assign(&caller).map_err(|_| Close::BUSY)?;
        let session = Session::new(Arc::clone(gateway), caller, &headers, self.protocol.name());
        self.send_json(r#"{"type":"connection_ack"}"#).await?;
        Ok(session)
    }

    async fn receive_credentials(&mut self) -> Result<Option<String>, Close> {
        loop {
            match self.receive().await? {
                Incoming::Init(payload) => {
                    return payload.as_deref().map_or(Ok(None), authorization);
                }
                Incoming::Ping => self.send_json(r#"{"type":"pong"}"#).await?,
                Incoming::Alive => self.flush().await?,
                Incoming::Start(..) | Incoming::Stop(_) => return Err(Close::UNINITIALIZED),
            }
        }
    }

    /// Serves an authenticated client, and returns the reason for closing the connection.
    async fn run(&mut self, session: Arc<Session>) -> Result<Infallible, Close> {
        let mut operations = Operations::new(Arc::clone(&session), self.protocol);
        let caller = session.caller.clone();

        // Wait in a separate task for the credentials to be revoked. Verifying them holds a lock
        // that other connections with the same credentials need, so it must continue when a send
        // stalls.
        let mut revoked = JoinSet::from_iter([async move { caller.revoked().await }]);

        let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unanswered_pings = 0;
        while unanswered_pings <= UNANSWERED_PINGS_MAX {
            tokio::select! {
                _ = revoked.join_next() => return Err(Close::FORBIDDEN),
                incoming = self.receive() => {
                    unanswered_pings = 0;
                    self.handle(incoming?, &mut operations).await?;
                }
                json = operations.next() => self.send_result(&session, json).await?,
                _ = pings.tick() => {
                    unanswered_pings += 1;
                    self.send(Message::Ping(Bytes::new())).await?;
                    // The legacy protocol also has its own keep-alive message.
                    if self.protocol == Protocol::Legacy {
                        self.send_json(r#"{"type":"ka"}"#).await?;
                    }
                }
            }
        }
        Err(Close::SILENT)
    }

    async fn handle(
        &mut self,
        incoming: Incoming,
        operations: &mut Operations,
    ) -> Result<(), Close> {
        match incoming {
            Incoming::Init(_) => return Err(Close::REINITIALIZED),
            Incoming::Ping => self.send_json(r#"{"type":"pong"}"#).await?,
            Incoming::Alive => self.flush().await?,
            Incoming::Start(id, request) => {
                // In the legacy protocol, an operation replaces another with its ID.
                if operations.stop(&id) && self.protocol == Protocol::Current {
                    return Err(Close::DUPLICATE_ID);
                }
                if let Err(error) = operations.start(&id, request) {
                    self.send_json(self.protocol.last(&id, Err(error))).await?;
                }
            }
            Incoming::Stop(id) => {
                if operations.stop(&id) && self.protocol == Protocol::Legacy {
                    self.send_json(self.protocol.last(&id, Ok(()))).await?;
                }
            }
        }
        Ok(())
    }

    /// Waits for a message. Cancel-safe.
    async fn receive(&mut self) -> Result<Incoming, Close> {
        let message = self.socket.recv().await.ok_or(Close::NORMAL)?;
        self.protocol.decode(message.map_err(|_| Close::INVALID)?)
    }

    async fn send_result(&mut self, session: &Session, json: Bytes) -> Result<(), Close> {
        let reserved_bytes = self
            .write_buffer
            .as_ref()
            .map_or(0, MemoryReservation::units);
        if json.len() > reserved_bytes {
            resize_memory(&session.principal, &mut self.write_buffer, json.len())
                .map_err(|_| Close::BUSY)?;
        }
        self.send_json(json).await
    }

    async fn send_json(&mut self, json: impl Into<Bytes>) -> Result<(), Close> {
        let json: Bytes = json.into();
        self.send(Message::Text(json.try_into().expect("JSON is UTF-8")))
            .await
    }

    /// Sends a message. The server fails a write that is blocked for 30 seconds.
    async fn send(&mut self, message: Message) -> Result<(), Close> {
        self.socket.send(message).await.map_err(|_| Close::NORMAL)
    }

    /// Sends the pong that the socket may have queued. Otherwise the pongs for a client that does
    /// not read would pile up.
    async fn flush(&mut self) -> Result<(), Close> {
        futures_util::SinkExt::flush(&mut self.socket)
            .await
            .map_err(|_| Close::NORMAL)
    }

    /// Completes the closing handshake. Closing with unread input would reset the connection and
    /// lose the reason.
    async fn close(&mut self, Close { code, reason }: Close) -> Result<(), Close> {
        // The legacy protocol reports errors in a message, instead of the close codes from 4400.
        if self.protocol == Protocol::Legacy && code >= Close::INVALID.code {
            let error = json!({"type": "connection_error", "payload": {"message": reason}});
            self.send_json(error.to_string()).await?;
        }

        self.send(Message::Close(Some(CloseFrame {
            code,
            reason: reason.into(),
        })))
        .await?;
        while let Some(Ok(_)) = self.socket.recv().await {}
        Ok(())
    }
}
