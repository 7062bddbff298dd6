//! A client for a broker's admin API, the HTTP port on which a Tailwater broker reports metrics and
//! latency. The console calls it to sample metrics and to render the latency pages.
//!
//! The structs mirror the parts of the JSON responses that the console uses. A *stage* is one part
//! of a request's time in the broker, and a *shard* is one of the broker's per-core threads.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, header};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::AdminEndpoint;
use crate::error::{ConsoleError, Result};

/// Time allowed for one request, including the wait for one of [`CONNECTIONS_MAX`].
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum connections to one broker, which leaves most of its admin connections to others.
const CONNECTIONS_MAX: usize = 4;
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// How much of an error response's body is quoted in the error message.
const ERROR_BODY_BYTES_MAX: usize = 300;

type Fallible<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Nanoseconds by stage name.
pub(crate) type Stages = BTreeMap<String, f64>;

/// The response of `/v1/node`.
#[derive(Deserialize)]
pub(crate) struct NodeIdentity {
    /// The random ID of the broker's process, which tells whether two addresses lead to the same
    /// broker.
    pub(crate) instance: String,
}

/// The response of `/v1/latency`.
#[derive(Deserialize)]
pub(crate) struct Latencies {
    /// Whether the broker is an optimized build.
    pub(crate) optimized: bool,
    pub(crate) apis: Vec<ApiLatency>,
}

#[derive(Deserialize)]
pub(crate) struct ApiLatency {
    pub(crate) api: String,
    pub(crate) requests: f64,
    pub(crate) percentiles: Vec<Percentile>,
}

#[derive(Deserialize)]
pub(crate) struct Percentile {
    pub(crate) upper_bound_ns: f64,
    pub(crate) stages: Stages,
}

/// The response of `/v1/diagnosis`.
#[derive(Deserialize)]
pub(crate) struct Diagnosis {
    /// The time in which the latency was far above its baseline, if there was one.
    pub(crate) change: Option<LatencyChange>,
    pub(crate) findings: Vec<Finding>,
}

#[derive(Deserialize)]
pub(crate) struct LatencyChange {
    pub(crate) summary: String,
}

#[derive(Deserialize)]
pub(crate) struct Finding {
    pub(crate) summary: String,
    pub(crate) remedy: String,
}

/// The response of `/v1/history`.
#[derive(Deserialize)]
pub(crate) struct LatencyHistory {
    pub(crate) intervals: Vec<Interval>,
}

#[derive(Deserialize)]
pub(crate) struct Interval {
    /// The time since the interval began.
    pub(crate) age_s: u32,
    pub(crate) duration_s: u32,
    /// The lower bound, upper bound (in nanoseconds) and request count of each bucket.
    pub(crate) buckets: Vec<(f64, f64, f64)>,
    pub(crate) events: BTreeMap<String, u64>,
}

/// The response of `/v1/slow`.
#[derive(Deserialize)]
pub(crate) struct SlowRequests {
    pub(crate) slowest: Vec<SlowRequest>,
}

#[derive(Deserialize)]
pub(crate) struct SlowRequest {
    pub(crate) api: Option<String>,
    pub(crate) shard: i64,
    pub(crate) client: String,
    pub(crate) partition: Option<String>,
    pub(crate) end_time_ms: i64,
    pub(crate) duration_ns: f64,
    pub(crate) stages: Stages,
    pub(crate) slowest_follower: Option<i32>,
}

/// The response of `/v1/shards`.
#[derive(Deserialize)]
pub(crate) struct Shards {
    pub(crate) shards: Vec<Shard>,
    pub(crate) error_budget_remaining: Option<f64>,
}

#[derive(Deserialize)]
pub(crate) struct Shard {
    pub(crate) shard: i64,
    pub(crate) busy_ratio: Option<f64>,
    pub(crate) partitions: Option<i64>,
    pub(crate) stalls: i64,
}

/// A client for the admin API of one broker.
pub(crate) struct AdminApi {
    endpoint: AdminEndpoint,
    connections: Semaphore,
}

impl AdminApi {
    pub(crate) fn new(endpoint: AdminEndpoint) -> Self {
        Self {
            endpoint,
            connections: Semaphore::new(CONNECTIONS_MAX),
        }
    }

    pub(crate) fn address(&self) -> String {
        self.endpoint.address.to_string()
    }

    /// Sends a GET request for `path`, and parses the response as JSON.
    pub(crate) async fn json<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        serde_json::from_slice(&self.get(path).await?).map_err(|error| self.failed(&error))
    }

    /// Sends a GET request for `path` on a new connection, and returns the response's body.
    pub(crate) async fn get(&self, path: &str) -> Result<Bytes> {
        let response = timeout(TIMEOUT, Box::pin(self.connect_and_get(path))).await;
        response
            .map_err(|_| self.failed(&"timed out"))?
            .map_err(|error| self.failed(&error))
    }

    fn failed(&self, reason: &dyn std::fmt::Display) -> ConsoleError {
        ConsoleError::AdminApi {
            address: self.address(),
            reason: reason.to_string(),
        }
    }

    async fn connect_and_get(&self, path: &str) -> Fallible<Bytes> {
        let _permit = self.connections.acquire().await?;

        let mut request = Request::get(path).header(header::HOST, self.address());
        if let Some(token) = &self.endpoint.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Body::empty())?;

        let address = &self.endpoint.address;
        let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
        let Some(tls) = &self.endpoint.tls else {
            return exchange(stream, request).await;
        };

        let name = address.host.clone().try_into()?;
        let stream = TlsConnector::from(Arc::clone(tls))
            .connect(name, stream)
            .await?;
        exchange(Box::new(stream), request).await
    }
}

/// Sends one HTTP/1 request on `stream`, and returns the body of a successful response.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    request: Request<Body>,
) -> Fallible<Bytes> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;

    // The connection ends when this future completes and drops the sender.
    let response = async move {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body =
            axum::body::to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX).await?;
        if !status.is_success() {
            let start = String::from_utf8_lossy(&body[..body.len().min(ERROR_BODY_BYTES_MAX)]);
            return Err(format!("{status}: {}", start.trim()).into());
        }
        Ok(body)
    };

    // Polling `connection` does the I/O. Its result is not needed, because a connection error also
    // fails the response.
    let (body, _) = tokio::join!(response, connection);
    body
}
