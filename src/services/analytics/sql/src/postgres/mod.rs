//! The PostgreSQL protocol, version 3.0: accepting connections, TLS, authentication and cancel
//! requests.
//!
//! [`serve`] spawns a task for each connection. The task negotiates TLS, authenticates the client,
//! and then hands the connection to a `Session`. A client cancels a query by opening another
//! connection and sending its session's key.
//!
//! The message types are pgwire's. Its server loop is not used, because it accepts messages of 1
//! GiB, keeps any number of statements, and does not notice a client that leaves during a query.

mod command;
mod portal;
mod session;
mod settings;
mod socket;
#[cfg(test)]
mod tests;
mod values;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pgwire::messages::cancel::CancelRequest;
use pgwire::messages::startup::{
    Authentication, BackendKeyData, GssEncRequest, NegotiateProtocolVersion, Password, SecretKey,
    SslRequest, Startup,
};
use prometheus_client::metrics::gauge::Gauge;
use tailwater_security::random_bytes;
use tailwater_service::{Caller, ConnectionPermit, ConnectionTable, lock};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

pub(crate) use self::portal::StatementTask;
use self::session::Session;
pub(crate) use self::settings::Settings;
use self::socket::{MessageSocket, decode};
pub(crate) use self::values::column_type;
use crate::SqlService;
use crate::error::{ErrorKind, QueryResult};

/// The version that clients see. They choose their catalog queries by it.
pub(crate) const SERVER_VERSION: &str = "16.6";
/// The maximum number of open connections, which a [`ConnectionTable`] shares among the users.
const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_ADDRESS_MAX: usize = 128;
/// Time allowed for TLS and authentication.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const PROTOCOL_3_0: i32 = 3 << 16;

struct PostgresServer {
    service: Arc<SqlService>,
    tls: Option<TlsAcceptor>,
    /// The cancel signal of each session.
    sessions: Mutex<HashMap<CancelKey, Weak<Notify>>>,
}

/// What identifies a session in a cancel request. Both parts are random.
#[derive(PartialEq, Eq, Hash)]
struct CancelKey {
    pid: i32,
    secret: i32,
}

/// Accepts and serves connections. Dropping the future closes them all.
pub(crate) async fn serve(
    service: Arc<SqlService>,
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
) {
    let open: Gauge = Gauge::default();
    service.context.register_metric(
        "postgres_connections",
        "Open PostgreSQL connections",
        open.clone(),
    );

    let tls = tls.map(Arc::unwrap_or_clone).map(|mut config| {
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    });
    let server = Arc::new(PostgresServer {
        service,
        tls,
        sessions: Mutex::default(),
    });

    let mut table = ConnectionTable::new(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX, open);
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, client) = match accepted {
            Ok(connection) => connection,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a PostgreSQL connection");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Some(permit) = table.admit(client.ip()) else {
            tracing::debug!(%client, "PostgreSQL connection rejected at the connection limit");
            continue;
        };

        let server = Arc::clone(&server);
        connections.spawn(async move {
            let address = client.ip().to_canonical();
            let served = async {
                let served = tokio::select! {
                    served = Box::pin(server.serve_connection(stream, address, &permit)) => served,
                    () = permit.evicted() => Err(io::Error::other("evicted for another client")),
                };
                if let Err(error) = served {
                    tracing::debug!(%client, %error, "PostgreSQL connection failed");
                }
            };
            permit.serve(served).await;
        });
    }
}

impl PostgresServer {
    async fn serve_connection(
        &self,
        mut stream: TcpStream,
        peer: IpAddr,
        permit: &ConnectionPermit,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;

        // Behind a trusted proxy, the client's address is not the peer's.
        let proxies = self.service.context.trusted_proxies();
        let address = timeout(
            STARTUP_TIMEOUT,
            proxies.client_of_connection(&mut stream, peer),
        )
        .await??;
        permit.set_client(address)?;

        let negotiated =
            timeout(STARTUP_TIMEOUT, self.negotiate(MessageSocket::new(stream))).await??;
        let Some((mut socket, startup)) = negotiated else {
            return Ok(()); // The connection was for a cancel request.
        };

        // From here on, an error is reported to the client before the connection closes.
        let served = async {
            let authenticated = timeout(
                STARTUP_TIMEOUT,
                self.authenticate(&mut socket, &startup, address),
            )
            .await;
            let caller = authenticated
                .map_err(|_| ErrorKind::Protocol.error("authentication timed out"))??;

            // Count the connection against the user's share of the connections.
            permit.assign(&caller)?;

            let settings = Settings::new(&startup.parameters)?;
            socket.queue(Authentication::Ok)?;
            settings.report(&mut socket)?;
            self.register(&mut socket)?;

            let mut session = Session::new(&self.service.engine, &caller, &mut socket, settings);
            tokio::select! {
                ended = session.run() => ended,
                () = caller.revoked() => Err(ErrorKind::Unauthenticated.error("the credentials are no longer valid")),
            }
        };

        if let Err(error) = served.await {
            socket
                .queue_error("FATAL", &error, None)
                .map_err(io::Error::other)?;
        }
        socket.close().await.map_err(io::Error::other)
    }

    /// Handles the packets up to the startup message. Returns `None` after a cancel request.
    async fn negotiate(
        &self,
        mut socket: MessageSocket,
    ) -> io::Result<Option<(MessageSocket, Startup)>> {
        loop {
            let packet = socket
                .read_startup_packet()
                .await
                .map_err(io::Error::other)?;
            if CancelRequest::is_cancel_request_packet(&packet) {
                self.cancel(&packet);
                return socket
                    .close()
                    .await
                    .map(|()| None)
                    .map_err(io::Error::other);
            }

            let wants_tls = SslRequest::is_ssl_request_packet(&packet);
            if !wants_tls && !GssEncRequest::is_gss_enc_request_packet(&packet) {
                return Ok(Some((socket, decode(packet).map_err(io::Error::other)?)));
            }

            // Accept a request for TLS once. Decline any other request for encryption, after which
            // the client may continue.
            let tls = if wants_tls && !socket.is_encrypted {
                self.tls.as_ref()
            } else {
                None
            };
            socket = socket.negotiate_encryption(tls).await?;
        }
    }

    /// Handles a cancel request, which consists of its length, its code and the session's key. The
    /// client gets no response.
    fn cancel(&self, packet: &[u8]) {
        let ([_, _, pid, secret], []) = packet.as_chunks() else {
            return;
        };
        let key = CancelKey {
            pid: i32::from_be_bytes(*pid),
            secret: i32::from_be_bytes(*secret),
        };
        let signal = lock(&self.sessions).get(&key).and_then(Weak::upgrade);
        if let Some(signal) = signal {
            signal.notify_one();
        }
    }

    async fn authenticate(
        &self,
        socket: &mut MessageSocket,
        startup: &Startup,
        address: IpAddr,
    ) -> QueryResult<Caller> {
        if self.tls.is_some() && !socket.is_encrypted {
            return Err(ErrorKind::Unauthenticated
                .error("this server requires TLS; connect with sslmode=verify-full"));
        }

        // If the client asks for a newer protocol or for extensions, tell it that only plain 3.0 is
        // supported.
        // The names of protocol extensions start with `_pq_.`.
        let extensions: Vec<_> = startup
            .parameters
            .keys()
            .filter(|name| name.starts_with("_pq_."))
            .cloned()
            .collect();
        if startup.protocol_number_minor > 0 || !extensions.is_empty() {
            socket.queue(NegotiateProtocolVersion::new(PROTOCOL_3_0, extensions))?;
        }

        // The service logs in to the broker with the password, so it cannot use a
        // challenge-response method.
        let mut password = String::new();
        if self.service.context.requires_credentials() {
            socket.queue(Authentication::CleartextPassword)?;
            socket.flush().await?;
            password = decode::<Password>(socket.read_password_frame().await?)?.password;
        }

        let user = startup.parameters.get("user").map_or("", String::as_str);
        Ok(self
            .service
            .context
            .authenticate(user, &password, address)
            .await?)
    }

    /// Gives the session its key for cancel requests.
    fn register(&self, socket: &mut MessageSocket) -> QueryResult<()> {
        // There is no process for each session, so the "process ID" is a random number that is not
        // negative.
        let pid = i32::from_be_bytes(random_bytes()) & i32::MAX;
        let secret = i32::from_be_bytes(random_bytes());

        // Drop the keys of sessions that have ended.
        let mut sessions = lock(&self.sessions);
        sessions.retain(|_, cancel| cancel.strong_count() > 0);
        sessions.insert(CancelKey { pid, secret }, Arc::downgrade(&socket.cancel));
        socket.queue(BackendKeyData::new(pid, SecretKey::I32(secret)))
    }
}
