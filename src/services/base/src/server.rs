//! The network server of a service: it accepts connections, and applies TLS, HTTP and the limits of
//! each connection.
//!
//! [`accept`] admits each connection to a [`ConnectionTable`] and spawns a task for it. The task
//! reads a PROXY header, does the TLS handshake and detects the protocol in [`Connection::open`],
//! and then serves HTTP in [`Connection::serve`]. Only a *gateway*, a service for a protocol such
//! as MQTT, has a second protocol on its port.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::HttpBody as _;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prometheus_client::metrics::gauge::Gauge;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::LogThrottle;
use crate::TrustedProxies;
use crate::socket::{CertifiedName, ClientStream, Socket, SocketHandler};
use crate::timed_stream::TimedStream;
use crate::{ConnectionPermit, ConnectionTable};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_IDLE: Duration = Duration::from_mins(5);
/// Size of the request buffer. Longer headers get status 431.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Delay after a failed accept, for example when out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time that requests in flight and upgraded connections have to finish at shutdown.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The limits of a server's connections.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    /// Maximum open connections. A further one replaces an idle one, or else is closed at once.
    pub connections_max: usize,
    /// Maximum open connections from one address, or one IPv6 /64 prefix.
    pub connections_per_address_max: usize,
    /// Time allowed for the headers of each request. Also ends connections that are idle between
    /// requests.
    pub header_timeout: Duration,
    /// Time allowed for an exchange, which is a request and its response. The connection is closed
    /// this long after the start of its last request, even in mid-response. `None` means no limit.
    pub exchange_timeout: Option<Duration>,
    /// Time for which a write may be blocked because the peer does not read.
    pub write_timeout: Duration,
    /// Time for which no byte may be sent or received, also during a response or after an upgrade.
    pub idle_timeout: Duration,
}

/// The address from which a request came, which a trusted proxy may have named. An extension of
/// every request.
#[derive(Debug, Clone, Copy)]
pub struct Peer(pub IpAddr);

/// Serves `router` until the future is dropped, which closes all connections. A panic ends only its
/// own connection.
///
/// This is for a service with its own authentication. Others use
/// [`ServiceContext::serve`](crate::ServiceContext::serve).
pub async fn serve_router(
    listener: TcpListener,
    tls: Option<Arc<rustls::ServerConfig>>,
    proxies: TrustedProxies,
    router: Router,
    limits: ConnectionLimits,
) {
    let new_handler = || {
        let service = TowerToHyperService::new(router.clone());
        move |request| service.call(request).map(|Ok(response)| response)
    };
    let transport = Transport {
        tls,
        proxies,
        other_protocol: None,
    };
    accept(
        listener,
        transport,
        limits,
        Gauge::default(),
        new_handler,
        std::future::pending(),
    )
    .await;
}

/// What a listener's connections may begin with, besides an HTTP request.
#[derive(Clone)]
pub(crate) struct Transport {
    pub(crate) tls: Option<Arc<rustls::ServerConfig>>,
    pub(crate) proxies: TrustedProxies,
    pub(crate) other_protocol: Option<SocketHandler>,
}

/// Serves each connection with a handler from `new_handler`, until `shutdown` completes. `open`
/// counts the connections.
pub(crate) async fn accept<H, F>(
    listener: TcpListener,
    transport: Transport,
    limits: ConnectionLimits,
    open: Gauge,
    new_handler: impl Fn() -> H,
    shutdown: impl Future<Output = ()>,
) where
    H: Fn(Request<Incoming>) -> F + Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let mut table = ConnectionTable::new(
        limits.connections_max,
        limits.connections_per_address_max,
        open,
    );
    let mut connections = JoinSet::new();
    let mut shutdown = pin!(shutdown);

    // Nothing is ever sent on this channel. Dropping the sender tells the connections to stop.
    let stopping = watch::Sender::new(());

    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut shutdown => break,
        };

        // Free the tasks of the connections that have ended.
        while connections.try_join_next().is_some() {}
        let (stream, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let peer = Peer(client.ip().to_canonical());
        let Some(permit) = table.admit(peer.0) else {
            tracing::debug!(%client, "connection rejected at the connection limit");
            continue;
        };
        let connection = Connection {
            peer,
            transport: transport.clone(),
            permit: permit.clone(),
            limits,
            stopping: stopping.subscribe(),
        };
        let served = Box::pin(connection.open(stream, new_handler()));
        connections.spawn(async move { permit.serve(served).await });
    }

    // Stop listening, tell the connections to finish their requests, and wait briefly for them.
    // Wait for their permits instead of their tasks. A WebSocket has moved to another task, and
    // must send its close frame before the process exits.
    drop((listener, stopping));
    if timeout(SHUTDOWN_TIMEOUT, table.all_closed()).await.is_err() {
        tracing::debug!("HTTP requests were cancelled at shutdown");
    }
}

/// Makes the kernel close a connection whose peer has vanished, which
/// [`ConnectionPermit::keep_open`] relies on.
fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_socket_keepalive(stream, true)
}

async fn handshake(tls: TlsAcceptor, stream: TimedStream) -> std::io::Result<ClientStream> {
    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(|chain| chain.first());
    let certified_name = certificate.and_then(|certificate| CertifiedName::of(certificate));

    let mut stream = ClientStream::new(stream);
    stream.certified_name = certified_name;
    Ok(stream)
}

/// Logs a rejected client certificate as a warning, because its client learns little about why.
fn log_failed_handshake(address: std::net::IpAddr, error: &std::io::Error) {
    static REJECTIONS: LazyLock<LogThrottle> = LazyLock::new(LogThrottle::default);

    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    if matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
        && let Some(suppressed) = REJECTIONS.admit(tokio::time::Instant::now())
    {
        tracing::warn!(%address, %error, suppressed, "rejected a client certificate");
    } else {
        tracing::debug!(%address, %error, "TLS handshake failed");
    }
}

struct Connection {
    peer: Peer,
    transport: Transport,
    permit: ConnectionPermit,
    limits: ConnectionLimits,
    /// The sender is dropped at shutdown.
    stopping: watch::Receiver<()>,
}

impl Connection {
    /// Sets up a new connection, and serves it as HTTP or as the listener's other protocol.
    async fn open<F: Future<Output = Response> + Send + 'static>(
        mut self,
        mut stream: TcpStream,
        handler: impl Fn(Request<Incoming>) -> F + Send + Sync,
    ) {
        // Ignore a failure, which would only delay streamed events.
        let _ = stream.set_nodelay(true);

        // If the peer is a trusted proxy, count the connection under its client's address.
        let client = self
            .transport
            .proxies
            .client_of_connection(&mut stream, self.peer.0);
        match timeout(self.limits.header_timeout, client).await {
            Ok(Ok(client)) if self.permit.set_client(client).is_ok() => self.peer = Peer(client),
            Ok(Err(error)) => return tracing::debug!(%error, "cannot read a PROXY header"),
            // The header timed out, or the client is at its connection limit.
            _ => return,
        }

        if let Err(error) = enable_keepalive(&stream) {
            tracing::debug!(%error, "cannot enable TCP keepalive");
        }
        let stream = TimedStream::new(stream, &self.limits, self.permit.clone());
        let mut stream = match self.transport.tls.clone().map(TlsAcceptor::from) {
            None => ClientStream::new(stream),
            Some(tls) => match Box::pin(handshake(tls, stream)).await {
                Ok(stream) => stream,
                Err(error) => return log_failed_handshake(self.peer.0, &error),
            },
        };

        // On a gateway's port, the first bytes tell HTTP from the gateway's own protocol.
        if let Some(serve) = &self.transport.other_protocol {
            match timeout(self.limits.header_timeout, stream.is_http()).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => {
                    let address = self.peer.0;
                    let permit = self.permit;
                    return serve(Socket {
                        stream,
                        address,
                        permit,
                    })
                    .await;
                }
                _ => return,
            }
        }
        Box::pin(self.serve(stream, handler)).await;
    }

    /// Serves HTTP/1 requests until the connection ends.
    async fn serve<F: Future<Output = Response> + Send + 'static>(
        self,
        stream: ClientStream,
        handler: impl Fn(Request<Incoming>) -> F + Send + Sync,
    ) {
        let Self {
            peer,
            transport,
            permit,
            limits,
            mut stopping,
        } = self;

        let certified_name = stream.certified_name.clone();
        let request_started = Notify::new();
        let service = service_fn(|mut request: Request<Incoming>| {
            request_started.notify_one();

            // A proxy may send the requests of different clients on one connection.
            let client = transport
                .proxies
                .client_of_request(request.headers_mut(), peer.0);
            if let Err(error) = permit.set_client(client) {
                // An error closes the connection.
                return std::future::ready(Err(error)).left_future();
            }
            request.extensions_mut().insert(Peer(client));
            request.extensions_mut().insert(permit.clone());
            if let Some(name) = &certified_name {
                request.extensions_mut().insert(name.clone());
            }

            // A handler assigns the connection to its user. It stays so until the response is
            // ready, and for a streamed response or an upgrade.
            let permit = permit.clone();
            handler(request)
                .map(move |response| {
                    let is_stream = response.body().size_hint().exact().is_none();
                    let goes_on = is_stream || response.status() == StatusCode::SWITCHING_PROTOCOLS;
                    if !goes_on || !permit.is_assigned() {
                        permit.set_idle();
                    }
                    Ok(response)
                })
                .right_future()
        });

        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .max_buf_size(HEADER_BYTES_MAX)
            // Use vectored writes. Otherwise a body may be copied to a buffer, where a service's
            // memory budget does not count it.
            .writev(true)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();

        // This completes when no request has started for the exchange timeout.
        let stalled = async {
            let Some(limit) = limits.exchange_timeout else {
                return std::future::pending().await;
            };
            while timeout(limit, request_started.notified()).await.is_ok() {}
        };

        let mut served = pin!(served);
        let ended = tokio::select! {
            ended = &mut served => ended,
            () = stalled => return tracing::debug!("HTTP connection closed: the client is too slow"),
            _ = stopping.changed() => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "HTTP connection failed");
        }
    }
}
