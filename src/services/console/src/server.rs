//! The HTTP server: accepting connections, TLS, and the limits of each connection.

use std::net::{IpAddr, Ipv6Addr};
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

use crate::quota::Quota;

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

/// Returns the address by which a client is limited. For IPv6 that is its /64 prefix, all of which one host can use.
pub(crate) fn limit_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Serves connections until the future is dropped, which closes them all. A panic ends only its own connection.
pub(crate) async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>, router: Router) {
    let quota = Quota::new(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX);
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
        let Some(permit) = quota.try_acquire(limit_key(peer.0)) else {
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
        // Otherwise a body may be copied to a buffer, where `unsent` does not count it.
        .writev(true)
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
    fn limits_ipv6_clients_by_prefix() {
        let key = |address: &str| limit_key(address.parse().unwrap()).to_string();
        assert_eq!(key("2001:db8:0:1:ffff::7"), "2001:db8:0:1::");
        assert_eq!(key("::ffff:10.0.0.1"), "10.0.0.1");
    }
}
