//! The HTTP client of the Apache Kafka Connect cluster that runs the connectors whose class is not
//! built in. It limits the time, the size and the concurrency of requests.
//!
//! One request to this service can need several requests to the cluster. [`ConnectCluster::run`]
//! gives them a [`Session`] on a blocking thread, with one deadline for all.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{Method, StatusCode};
use serde_json::Value;
use tailwater_jobs::Secrets;
use tailwater_schema::rest::{RestClient, RestError};
use tailwater_security::tls::{Keystore, Secret};
use tailwater_service::{Budget, Caller, ServiceError};

use crate::messages::{ConnectError, Reply, Result};

/// The number of threads that may wait for the cluster. Users share them fairly, and further
/// requests wait for up to [`QUEUE_TIMEOUT`].
const SESSIONS_MAX: usize = 8;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for one `GET` with its retries. It is below the web console's own timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for all requests of a session. A change is slow if its validation contacts a database.
const SESSION_TIMEOUT: Duration = Duration::from_secs(50);
const RETRIES_MAX: u32 = 8;
const RETRY_DELAY_STEP: Duration = Duration::from_millis(200);
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The Kafka Connect cluster that runs all classes that are not built in.
pub struct ConnectCluster {
    rest: RestClient,
    login: Option<(Secrets, String)>,
    allows_inline_secrets: bool,
    sessions: Budget,
}

impl ConnectCluster {
    /// Creates a client without connecting. HTTPS trusts `trust`, or else the system's CAs. `login`
    /// names the secret with `USER:PASSWORD` for basic authentication. Unless it
    /// `allows_inline_secrets`, connectors must use config providers.
    ///
    /// # Errors
    /// The URL or the truststore is invalid.
    pub fn new(
        url: &str,
        trust: Option<&Keystore>,
        login: Option<(Secrets, String)>,
        allows_inline_secrets: bool,
    ) -> std::result::Result<Self, RestError> {
        let rest = RestClient::new(url, trust, "application/json")?;
        Ok(Self {
            rest,
            login,
            allows_inline_secrets,
            sessions: Budget::new(SESSIONS_MAX),
        })
    }

    /// Runs `work` on a thread that may block. The work continues if the caller disconnects.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        caller: &Caller,
        work: impl FnOnce(&Session) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit =
            tokio::time::timeout(QUEUE_TIMEOUT, self.sessions.acquire(&caller.principal(), 1))
                .await;
        let permit = permit
            .map_err(|_| ServiceError::Busy("requests that wait for the Kafka Connect cluster"))?;

        let cluster = Arc::clone(self);
        let caller = caller.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;

            // Read the login for each session, so that it can be rotated.
            let mut rest = cluster.rest.clone();
            if let Some((secrets, name)) = &cluster.login {
                let encoded = tailwater_security::base64(secrets.read(name)?.0.as_bytes());
                rest.authorization = Some(Secret(format!("Basic {encoded}")));
            }
            work(&Session {
                rest,
                caller,
                allows_inline_secrets: cluster.allows_inline_secrets,
                deadline: Instant::now() + SESSION_TIMEOUT,
            })
        });
        task.await.map_err(|_| ServiceError::Internal)?
    }
}

/// The requests to the cluster that serve one request to this service. Their results are not masked
/// yet.
pub(crate) struct Session {
    rest: RestClient,
    pub(crate) caller: Caller,
    pub(crate) allows_inline_secrets: bool,
    deadline: Instant,
}

impl Session {
    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        Ok(self.send(&Method::GET, path, &Value::Null)?.body)
    }

    /// Sends a request, and repeats it while the cluster rejects it because of a rebalance.
    pub(crate) fn send(&self, method: &Method, path: &str, body: &Value) -> Result<Reply> {
        let deadline = match *method {
            Method::GET => self.deadline.min(Instant::now() + READ_TIMEOUT),
            _ => self.deadline,
        };
        let mut delays = (1..=RETRIES_MAX).map(|retry| retry * RETRY_DELAY_STEP);
        loop {
            match (self.send_once(method, path, body, deadline), delays.next()) {
                (Err(error), Some(delay))
                    if is_rebalance(&error) && Instant::now() + delay < deadline =>
                {
                    std::thread::sleep(delay)
                }
                (result, _) => return result,
            }
        }
    }

    fn send_once(
        &self,
        method: &Method,
        path: &str,
        body: &Value,
        deadline: Instant,
    ) -> Result<Reply> {
        // After a failure without a response, a request other than `GET` may still have taken
        // effect.
        let failed = |reason: String| match *method {
            Method::GET => unusable(&reason),
            _ => unusable(&format!("{reason}; a change may have been applied")),
        };
        let mut rest = self.rest.clone();
        rest.timeout = Some(
            deadline
                .checked_duration_since(Instant::now())
                .ok_or_else(|| unusable("timeout"))?,
        );
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };

        let mut response = rest
            .send(method.clone(), path, body)
            .map_err(|error| rejection(&error).unwrap_or_else(|| failed(reason(error))))?;

        let bytes = response
            .body_mut()
            .with_config()
            .limit(RESPONSE_BYTES_MAX as u64)
            .read_to_vec();
        let body = match bytes.map_err(|error| failed(error.to_string()))?.as_slice() {
            [] if method != Method::GET => Value::Null,
            bytes => serde_json::from_slice(bytes)
                .map_err(|_| failed("its response is not JSON".to_owned()))?,
        };
        Ok(Reply::new(response.status(), body))
    }
}

pub(crate) fn unusable(reason: &str) -> ConnectError {
    ConnectError::new(
        StatusCode::BAD_GATEWAY,
        format!("cannot use the Kafka Connect cluster of --connect-url: {reason}"),
    )
}

/// Returns the error for the caller if Kafka Connect itself rejected the caller's request. Other
/// errors are not passed on: a proxy's 404, for example, says nothing about a connector.
fn rejection(error: &RestError) -> Option<ConnectError> {
    let RestError::Rejected(status, body) = error else {
        return None;
    };
    if !matches!(status.as_u16(), 400 | 403..) || body.len() > RESPONSE_BYTES_MAX {
        return None;
    }

    // Kafka Connect's errors are JSON with `error_code` and `message`.
    let body: Value = serde_json::from_slice(body).ok()?;
    body.get("error_code")?;
    Some(ConnectError::new(
        *status,
        body["message"].as_str()?.to_owned(),
    ))
}

fn reason(error: RestError) -> String {
    match error {
        RestError::Rejected(StatusCode::UNAUTHORIZED, _) => {
            "authentication failed; check --connect-secret".to_owned()
        }
        error => error.to_string(),
    }
}

fn is_rebalance(ConnectError { status, message }: &ConnectError) -> bool {
    match *status {
        StatusCode::CONFLICT => !message.contains("already exists"),
        StatusCode::INTERNAL_SERVER_ERROR => message.contains("rebalance is expected"),
        _ => false,
    }
}
