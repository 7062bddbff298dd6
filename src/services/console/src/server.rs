//! The HTTP server: accepting connections, TLS, and the limits of each connection.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::lock;

/// Maximum open connections, in total and from one address. Further connections are closed at once.
const CONNECTIONS_MAX: usize = 512;
const CONNECTIONS_PER_ADDRESS_MAX: usize = 128;
/// Time allowed for the TLS handshake, and for the headers of each request. Also ends idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after the start of its last request at which a connection is closed, even in mid-response. This limits how
/// long a slow reader holds a response in memory.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Size of the request buffer. Longer headers get status 431.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Delay after a failed accept, for example when out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The address from which a request came.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer(pub(crate) IpAddr);

type OpenCounts = Arc<Mutex<BTreeMap<IpAddr, usize>>>;

/// One open connection's share of the connection limits.
struct ConnectionPermit {
    counts: OpenCounts,
    client: IpAddr,
}

impl ConnectionPermit {
    fn acquire(counts: &OpenCounts, client: IpAddr) -> Option<Self> {
        let mut open = lock(counts);
        let from_client = open.get(&client).copied().unwrap_or(0);
        if from_client >= CONNECTIONS_PER_ADDRESS_MAX
            || open.values().sum::<usize>() >= CONNECTIONS_MAX
        {
            return None;
        }
        open.insert(client, from_client + 1);
        let counts = Arc::clone(counts);
        Some(Self { counts, client })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = lock(&self.counts);
        if let Some(count @ 2..) = open.remove(&self.client) {
            open.insert(self.client, count - 1);
        }
    }
}

/// Serves connections until the future is dropped, which closes them all. A panic ends only its own connection.
pub(crate) async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>, router: Router) {
    let counts = OpenCounts::default();
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let (stream, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "console failed to accept a connection");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let peer = Peer(client.ip().to_canonical());
        let Some(permit) = ConnectionPermit::acquire(&counts, peer.0) else {
            tracing::debug!(%client, "console connection rejected at the connection limit");
            continue;
        };
        let (tls, router) = (tls.clone(), router.clone());
        connections.spawn(async move {
            open(stream, tls, router, peer).await;
            drop(permit);
        });
    }
}

async fn open(stream: TcpStream, tls: Option<TlsAcceptor>, router: Router, peer: Peer) {
    // Without it, live tail events are only delayed.
    let _ = stream.set_nodelay(true);
    let Some(tls) = tls else {
        return serve_http(stream, router, peer).await;
    };
    match timeout(HEADER_TIMEOUT, Box::pin(tls.accept(stream))).await {
        Ok(Ok(stream)) => serve_http(Box::new(stream), router, peer).await,
        Ok(Err(error)) => tracing::debug!(%error, "console TLS handshake failed"),
        Err(_) => tracing::debug!("console TLS handshake timed out"),
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    router: Router,
    peer: Peer,
) {
    let service = TowerToHyperService::new(router);
    let request_started = Notify::new();
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        request_started.notify_one();
        request.extensions_mut().insert(peer);
        service.call(request)
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let stalled = async {
        while timeout(EXCHANGE_TIMEOUT, request_started.notified())
            .await
            .is_ok()
        {}
    };
    tokio::select! {
        ended = served => if let Err(error) = ended {
            tracing::debug!(%error, "console connection failed");
        },
        () = stalled => tracing::debug!("console connection closed: the client is too slow"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_connections_per_address_and_in_total() {
        let counts = OpenCounts::default();
        let fill = |host: u8| -> Vec<_> {
            std::iter::from_fn(|| ConnectionPermit::acquire(&counts, [10, 0, 0, host].into()))
                .collect()
        };
        let held: Vec<_> = (0..10).map(fill).collect();
        assert_eq!(held[0].len(), CONNECTIONS_PER_ADDRESS_MAX);
        assert_eq!(held.iter().map(Vec::len).sum::<usize>(), CONNECTIONS_MAX);
        drop(held);
        assert!(lock(&counts).is_empty());
    }
}
