//! Runs the admin HTTP server on the admin thread: its routes, access control and per-connection
//! limits.
//!
//! [`serve`] samples the broker's state periodically and accepts connections. Each connection
//! passes through [`open`] for TLS and [`serve_http`] for access control, before its requests reach
//! the [`router`]. Some handlers have to wait for the *shards*, the broker's per-CPU threads. They
//! run on another thread, so that health checks are never delayed.

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::Arc;

use std::time::Instant;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::auth::{AdminAuth, Admission, Peer, check_user};
use crate::broker_state::{BrokerState, Readiness, ShardSampler};
use crate::connections::{Connection, Connections};
use crate::latency;
use crate::limits::{
    ACCEPT_BACKOFF, CONNECTION_LIFETIME_MAX, HEADER_TIMEOUT, HEADERS_MAX, REQUEST_BYTES_MAX,
    SAMPLE_INTERVAL,
};
use crate::rates::RateSubject;
use crate::{diagnosis, metrics, node, page, pressure, rates, slow};

/// Samples the broker's state, and serves requests if there is a listener, until `stop` is
/// notified.
pub(crate) async fn serve(
    listener: Option<(StdListener, AdminAuth)>,
    state: Arc<BrokerState>,
    stop: Arc<Notify>,
) -> io::Result<()> {
    let accepting = async {
        let Some((listener, auth)) = listener else {
            return std::future::pending().await;
        };
        let listener = TcpListener::from_std(listener)?;
        let site = Site {
            router: router(Arc::clone(&state)),
            auth,
            state: Arc::clone(&state),
        };
        accept(&listener, Arc::new(site)).await;
        io::Result::Ok(())
    };

    tokio::select! {
        accepted = accepting => accepted?,
        () = sample(&state) => {}
        () = pressure::watch_pauses(&state) => {}
        () = stop.notified() => {}
    }
    Ok(())
}

async fn sample(state: &BrokerState) {
    let mut sampler = ShardSampler::default();
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        sampler.sample(state);
    }
}

/// The state that all connections share.
struct Site {
    router: Router,
    auth: AdminAuth,
    state: Arc<BrokerState>,
}

async fn accept(listener: &TcpListener, site: Arc<Site>) {
    let connections = Connections::default();
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                let connection = Arc::new(connections.register(address.ip(), Instant::now()));
                tokio::spawn(serve_until_evicted(
                    stream,
                    address,
                    connection,
                    Arc::clone(&site),
                ));
                // Let an evicted connection close before accepting the next one.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                tracing::debug!("admin API failed to accept a connection: {error}");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Serves a connection from `address` until it ends or is evicted, also in mid-handshake.
async fn serve_until_evicted(
    stream: TcpStream,
    address: SocketAddr,
    connection: Arc<Connection>,
    site: Arc<Site>,
) {
    let is_local = stream
        .local_addr()
        .is_ok_and(|addr| addr.ip().to_canonical().is_loopback());
    let peer = Peer { address, is_local };

    tokio::select! {
        () = open(stream, peer, Arc::clone(&connection), site) => {}
        () = connection.closed() => {
            tracing::debug!("admin connection evicted at the connection limit");
        }
    }
}

/// Performs the TLS handshake, if configured, and serves the connection.
async fn open(stream: TcpStream, peer: Peer, connection: Arc<Connection>, site: Arc<Site>) {
    let Some(tls) = &site.auth.tls else {
        return serve_http(stream, peer, connection, site).await;
    };

    let opening = TlsAcceptor::from(Arc::clone(tls)).accept(stream);
    match timeout(HEADER_TIMEOUT, opening).await {
        Ok(Ok(stream)) => serve_http(stream, peer, connection, site).await,
        Ok(Err(error)) => tracing::debug!("admin API TLS handshake failed: {error}"),
        Err(_) => tracing::debug!("admin API TLS handshake timed out"),
    }
}

/// Serves a connection's requests until it is closed or too old.
async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    peer: Peer,
    connection: Arc<Connection>,
    site: Arc<Site>,
) {
    let service = TowerToHyperService::new(site.router.clone());
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        connection.touch(Instant::now());
        let admission = site
            .auth
            .admit(peer, request.uri().path(), request.headers());

        // The handler runs only when this future is awaited, so a rejected request never reaches
        // it.
        let pending = service.call(request);
        let connection = Arc::clone(&connection);
        let state = Arc::clone(&site.state);
        async move {
            let checked = match admission {
                Ok(Admission::Granted) => Ok(()),
                Ok(Admission::AsUser(login)) => check_user(&state, login).await,
                Err(rejection) => Err(rejection),
            };
            if let Err(rejection) = checked {
                return Ok(rejection.into_response());
            }

            let response = pending.await;
            connection.touch(Instant::now());
            response
        }
    });

    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), service);

    match timeout(CONNECTION_LIFETIME_MAX, served).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!("admin connection failed: {error}"),
        Err(_) => tracing::debug!("admin connection reached its maximum lifetime"),
    }
}

fn router(state: Arc<BrokerState>) -> Router {
    Router::new()
        .route("/metrics", get(metrics_text))
        .route("/health", get(healthz))
        .route("/healthz", get(healthz))
        .route("/ready", get(readyz))
        .route("/readyz", get(readyz))
        .route("/readyz/in-sync", get(readyz_in_sync))
        .route("/v1/latency", get(latency_json))
        .route("/v1/diagnosis", get(diagnosis_json))
        .route("/v1/slow", get(slow_json))
        .route("/v1/shards", get(shards_json))
        .route("/v1/connections", get(connections_json))
        .route("/v1/partitions", get(partitions_json))
        .route("/v1/node", get(node::identity))
        .route("/v1/diagnostics", get(node::diagnostics))
        .route("/v1/history", get(page::history))
        .route("/", get(page::index))
        .with_state(state)
}

/// Limits the number of threads that are blocked in a query to the broker.
static QUERY_PERMITS: Semaphore = Semaphore::const_new(2);

/// Runs a blocking query on another thread once a permit is free. Returns `None` if the query
/// panicked or was cancelled. The query is skipped if the client disconnects first.
pub(crate) async fn run_blocking<T: Send + 'static>(
    execute: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let permit = QUERY_PERMITS.acquire().await.ok()?;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        execute()
    });
    task.await.ok()
}

async fn connections_json(State(state): State<Arc<BrokerState>>) -> Response {
    rates_json(state, RateSubject::Connections).await
}

async fn partitions_json(State(state): State<Arc<BrokerState>>) -> Response {
    rates_json(state, RateSubject::Partitions).await
}

async fn rates_json(state: Arc<BrokerState>, subject: RateSubject) -> Response {
    blocking_json(move || rates::response(&state, subject)).await
}

/// Responds with the result of a blocking query.
async fn blocking_json(
    query: impl FnOnce() -> Option<serde_json::Value> + Send + 'static,
) -> Response {
    // The outer `None` means that the query failed, and the inner one that the broker is still
    // starting.
    match run_blocking(query).await {
        Some(Some(response)) => page::axum_json(&response),
        Some(None) => (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn shards_json(State(state): State<Arc<BrokerState>>) -> Response {
    blocking_json(move || page::shards(&state)).await
}

/// Renders the metrics on another thread, one request at a time, so that health checks never wait
/// for the shards.
async fn metrics_text(State(state): State<Arc<BrokerState>>) -> Response {
    let arrived = Instant::now();
    let permit = Arc::clone(&state.scrape_permit).acquire_owned().await;
    let rendering = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        state.metrics(arrived)
    });
    match rendering.await {
        Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Handles the liveness check, which fails only if a shard has run no task for several seconds.
async fn healthz(State(state): State<Arc<BrokerState>>) -> Response {
    match state.stalled_shard() {
        None => "ok\n".into_response(),
        Some(shard) => {
            let message = format!("shard {} is stalled\n", shard.0);
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
    }
}

async fn readyz(State(state): State<Arc<BrokerState>>) -> Response {
    match state.readiness() {
        Readiness::Ready => "ready\n".into_response(),
        Readiness::Stalled(shard) => {
            let message = format!("shard {} is stalled\n", shard.0);
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
        Readiness::Fenced => {
            let message = "not joined to the cluster, fenced, or without a controller\n";
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
        Readiness::Starting => {
            let reason = state.startup_wait.get().and_then(|wait| (wait.0)());
            let message = format!("{}\n", reason.as_deref().unwrap_or("starting"));
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
        Readiness::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping\n").into_response(),
    }
}

/// Responds like [`readyz`], but also fails until the node could take over from another node. A
/// rolling restart waits for this endpoint before it stops the next node.
///
/// Partitions that reject writes are listed below `ready`, for `tailwater check ready`. They leave
/// the status at 200, because a readiness probe would otherwise take every node out of service.
async fn readyz_in_sync(State(state): State<Arc<BrokerState>>) -> Response {
    let response = readyz(State(Arc::clone(&state))).await;
    if response.status() != StatusCode::OK {
        return response;
    }

    let message = match state.views().map(|views| (views.in_sync_wait)()) {
        Some(None) => return format!("ready\n{}", unwritable_partitions(&state)).into_response(),
        Some(Some(reason)) => format!("{reason}\n"),
        None => "starting\n".to_owned(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
}

/// Returns a line for each kind of partition that this node knows to reject writes.
fn unwritable_partitions(state: &BrokerState) -> String {
    let gauges = state.views().map(|views| (views.cluster_gauges)());
    let gauges = gauges.unwrap_or_default();

    let mut lines = Vec::new();
    for (gauge, label) in [
        ("offline_partitions", "offline partitions"),
        (
            "under_min_isr_partitions",
            "partitions below min.insync.replicas",
        ),
    ] {
        if let Some(count @ 1..) = gauges[gauge].as_u64() {
            lines.push(format!("{label}: {count}\n"));
        }
    }
    lines.concat()
}

async fn slow_json(State(state): State<Arc<BrokerState>>) -> Response {
    let Some(serving) = state.serving() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response();
    };
    page::axum_json(&slow::response(serving))
}

async fn latency_json(
    State(state): State<Arc<BrokerState>>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(serving) = state.serving() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response();
    };
    let query = match latency::LatencyQuery::parse(query.as_deref().unwrap_or_default()) {
        Ok(query) => query,
        Err(error) => return bad_request(&error),
    };

    let response = if let Some(selection) = &query.selection {
        let Ok(_permit) = state.selection_permits.try_acquire() else {
            let message = "other measurements of a topic or client are running; retry shortly\n";
            return (StatusCode::TOO_MANY_REQUESTS, message).into_response();
        };
        selection.measure(serving, &query).await
    } else {
        latency::response(serving, &query)
    };

    match response {
        Ok(json) => page::axum_json(&json),
        Err(error) => bad_request(&error),
    }
}

fn bad_request(error: &latency::QueryError) -> Response {
    (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response()
}

async fn diagnosis_json(
    State(state): State<Arc<BrokerState>>,
    RawQuery(query): RawQuery,
) -> Response {
    let query = latency::LatencyQuery::parse(query.as_deref().unwrap_or_default());
    let diagnose = move || {
        let serving = state.serving()?;
        Some(query.and_then(|query| diagnosis::response(&state, serving, &query)))
    };

    // From the outside in, the three layers say whether the query ran, whether the broker has
    // started, and whether the parameters are valid.
    match run_blocking(diagnose).await {
        Some(Some(Ok(json))) => page::axum_json(&json),
        Some(Some(Err(error))) => bad_request(&error),
        Some(None) => (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
