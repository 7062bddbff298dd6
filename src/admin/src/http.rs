//! The admin HTTP server: routes and per-connection limits.

use std::io;
use std::net::TcpListener as StdListener;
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

#[cfg(feature = "console")]
use crate::cluster::Question;
use crate::connections::{Connection, Connections};
use crate::guard::Guard;
use crate::latency;
use crate::limits::{
    ACCEPT_BACKOFF, CONNECTION_MAX, HEAD_MAX, HEADERS_MAX, REQUEST_BYTES_MAX, WORK_INTERVAL,
};
use crate::rates::Of;
use crate::watched::{Readiness, Watched, WorkSampler};
use crate::{page, rates, slow};

/// Content type of the Prometheus text format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Serves requests until `stop` is notified.
pub(crate) async fn serve(
    listener: StdListener,
    guard: Guard,
    watched: Arc<Watched>,
    stop: Arc<Notify>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let router = router(Arc::clone(&watched));
    tokio::select! {
        () = accept(&listener, router, Arc::new(guard)) => {}
        () = sample(&watched) => {}
        () = stop.notified() => {}
    }
    Ok(())
}

async fn sample(watched: &Watched) {
    let mut sampler = WorkSampler::default();
    let mut ticks = interval(WORK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        sampler.look(watched);
    }
}

async fn accept(listener: &TcpListener, router: Router, guard: Arc<Guard>) {
    let connections = Connections::default();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let connection = Arc::new(connections.one_more(Instant::now()));
                tokio::spawn(open(stream, router.clone(), connection, Arc::clone(&guard)));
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

/// Response to a loopback request with a non-local `Host` header, which may be a DNS rebinding attack.
const FOREIGN: &str = "invalid Host header: on a loopback connection, use localhost or a loopback address\n";

/// Returns whether the `Host` header is absent, `localhost` or a loopback address.
fn names_this_machine(headers: &axum::http::HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else {
        // Browsers always send `Host`.
        return true;
    };
    let host = host.to_str().unwrap_or_default();
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((name, _)) => name,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    };
    name == "localhost"
        || name
            .parse()
            .is_ok_and(|ip: std::net::IpAddr| ip.to_canonical().is_loopback())
}

/// Performs the TLS handshake, if configured, and serves the connection.
async fn open(stream: TcpStream, router: Router, connection: Arc<Connection>, guard: Arc<Guard>) {
    let is_local = stream
        .local_addr()
        .is_ok_and(|addr| addr.ip().to_canonical().is_loopback());
    let Some(tls) = &guard.tls else {
        return converse(stream, router, connection, (is_local, guard)).await;
    };
    let opening = TlsAcceptor::from(Arc::clone(tls)).accept(stream);
    match timeout(HEAD_MAX, opening).await {
        Ok(Ok(stream)) => converse(stream, router, connection, (is_local, guard)).await,
        Ok(Err(error)) => tracing::debug!("admin API TLS handshake failed: {error}"),
        Err(_) => tracing::debug!("admin API TLS handshake timed out"),
    }
}

async fn converse(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    router: Router,
    connection: Arc<Connection>,
    (is_local, guard): (bool, Arc<Guard>),
) {
    let service = TowerToHyperService::new(router);
    let asks = Arc::clone(&connection);
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        asks.moved(Instant::now());
        let is_foreign = is_local && !names_this_machine(request.headers());
        let refusal = match is_local {
            true => None,
            false => guard.refusal(request.uri().path(), request.headers()),
        };
        let (answered, asks) = (service.call(request), Arc::clone(&asks));
        async move {
            if let Some(refusal) = refusal {
                return Ok(refusal);
            }
            if is_foreign {
                return Ok((StatusCode::FORBIDDEN, FOREIGN).into_response());
            }
            let answer = answered.await;
            asks.moved(Instant::now());
            answer
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_MAX)
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let ended = tokio::select! {
        ended = timeout(CONNECTION_MAX, served) => ended,
        () = connection.closed() => {
            return tracing::debug!("admin connection evicted at the connection limit");
        }
    };
    match ended {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!("admin connection failed: {error}"),
        Err(_) => tracing::debug!("admin connection reached its maximum lifetime"),
    }
}

fn router(watched: Arc<Watched>) -> Router {
    let router = Router::new()
        .route("/metrics", get(metrics_text))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/v1/latency", get(latency_json))
        .route("/v1/slow", get(slow_json))
        .route("/v1/shards", get(shards_json))
        .route("/v1/connections", get(connections_json))
        .route("/v1/partitions", get(partitions_json))
        .route("/v1/history", get(page::history))
        .route("/", get(page::index))
        .route("/page.css", get(page::style))
        .route("/page.js", get(page::script));
    #[cfg(feature = "console")]
    let router = router
        .route("/v1/topics", get(topics_json))
        .route("/v1/groups", get(groups_json))
        .route("/v1/messages", get(messages_json));
    router.with_state(watched)
}

#[cfg(feature = "console")]
async fn topics_json(State(watched): State<Arc<Watched>>) -> Response {
    of_cluster(watched, Question::Topics).await
}

#[cfg(feature = "console")]
async fn groups_json(State(watched): State<Arc<Watched>>) -> Response {
    of_cluster(watched, Question::Groups).await
}

#[cfg(feature = "console")]
async fn messages_json(State(watched): State<Arc<Watched>>, uri: axum::http::Uri) -> Response {
    let asked =
        axum::extract::Query::<std::collections::BTreeMap<String, String>>::try_from_uri(&uri);
    let topic = asked.ok().and_then(|mut asked| asked.0.remove("topic"));
    of_cluster(watched, Question::Messages(topic.unwrap_or_default())).await
}

/// Limits the number of threads that block on the broker.
static QUESTIONS: Semaphore = Semaphore::const_new(2);

/// Runs a blocking query on another thread once a permit is free. The query is skipped if the client disconnects first.
async fn aside<T: Send + 'static>(ask: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let turn = QUESTIONS.acquire().await.ok()?;
    let asked = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        ask()
    });
    asked.await.ok()
}

#[cfg(feature = "console")]
async fn of_cluster(watched: Arc<Watched>, question: Question) -> Response {
    let asked = aside(move || match watched.cluster() {
        Some(cluster) => cluster.ask(&question),
        None => Err("starting".to_owned()),
    });
    match asked.await {
        Some(Ok(answer)) => page::axum_json(&answer),
        Some(Err(sentence)) => (StatusCode::SERVICE_UNAVAILABLE, sentence + "\n").into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn connections_json(State(watched): State<Arc<Watched>>) -> Response {
    rates_json(watched, Of::Connections).await
}

async fn partitions_json(State(watched): State<Arc<Watched>>) -> Response {
    rates_json(watched, Of::Partitions).await
}

async fn rates_json(watched: Arc<Watched>, of: Of) -> Response {
    match aside(move || rates::answer(&watched, of)).await {
        Some(Some(answer)) => page::axum_json(&answer),
        Some(None) => (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn shards_json(State(watched): State<Arc<Watched>>) -> Response {
    match page::shards(&watched) {
        Some(answer) => page::axum_json(&answer),
        None => (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response(),
    }
}

async fn metrics_text(State(watched): State<Arc<Watched>>) -> Response {
    let text = watched.metrics(Instant::now());
    ([(header::CONTENT_TYPE, METRICS_TYPE)], text).into_response()
}

async fn healthz(State(watched): State<Arc<Watched>>) -> Response {
    match watched.still() {
        None => "ok\n".into_response(),
        Some(shard) => {
            let sentence = format!("shard {} is stalled\n", shard.0);
            (StatusCode::SERVICE_UNAVAILABLE, sentence).into_response()
        }
    }
}

async fn readyz(State(watched): State<Arc<Watched>>) -> Response {
    match watched.readiness() {
        Readiness::Ready => "ready\n".into_response(),
        Readiness::Stalled(shard) => {
            let message = format!("shard {} is stalled\n", shard.0);
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
        Readiness::Starting => (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response(),
        Readiness::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping\n").into_response(),
    }
}

async fn slow_json(State(watched): State<Arc<Watched>>) -> Response {
    let Some(serving) = watched.serving() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response();
    };
    page::axum_json(&slow::answer(serving))
}

async fn latency_json(State(watched): State<Arc<Watched>>, RawQuery(query): RawQuery) -> Response {
    let Some(serving) = watched.serving() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response();
    };
    let asked = latency::Asked::parse(query.as_deref().unwrap_or_default());
    match asked.and_then(|asked| latency::answer(serving, &asked)) {
        Ok(json) => page::axum_json(&json),
        Err(sentence) => (StatusCode::BAD_REQUEST, format!("{sentence}\n")).into_response(),
    }
}
