//! `POST /v1/apply`, which makes the cluster match a declarative YAML file, as `tailwater apply`
//! does. It is meant for GitOps controllers.
//!
//! Each request runs in a worker process, which bounds the cost of a hostile file. [`apply_file`]
//! sends the request and the caller's credentials to a worker, and [`run_worker`] is the other
//! side, which applies the file and responds with a report.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tailwater_apply_api::{
    ApplyFile, ApplyOptions, ApplyReport, ApplyRequest, ApplyStatus, ApplyTarget,
};
use tailwater_client::Config;
use tailwater_feed::api::error::{ApiError, BAD_REQUEST, DENIED, REJECTED, TOO_LARGE, UNAVAILABLE};
use tailwater_schema::rest::authorization;
use tailwater_service::{
    Caller, ProcessPool, Quota, ServiceError, WorkerChannel, WorkerCredentials, WorkerExit,
    client_config, with_permit,
};
use tailwater_service_host::{KafkaEndpoint, Peers, ServiceUrl};

use crate::request::{Params, RawBody};
use crate::state::HttpState;

/// The limits on running requests, in total and for one user. Further requests get status 429.
const REQUESTS_MAX: usize = 16;
const REQUESTS_PER_USER_MAX: usize = 2;
/// The memory of one worker.
const MEMORY_BYTES_MAX: usize = 256 << 20;

/// The workers that apply files.
pub(crate) struct ApplyWorkers {
    /// The addresses of the brokers and of the other services.
    peers: Peers,
    pool: Arc<ProcessPool>,
    requests: Quota,
}

impl ApplyWorkers {
    pub(crate) fn new(peers: Peers) -> Self {
        Self {
            peers,
            pool: ProcessPool::new("http"),
            requests: Quota::new(REQUESTS_MAX).with_owner_max(REQUESTS_PER_USER_MAX),
        }
    }
}

/// The serializable form of an [`ApplyTarget`].
#[derive(Serialize, Deserialize)]
struct WorkerTarget {
    kafka: KafkaEndpoint,
    registry: Option<ServiceUrl>,
    analytics: Option<ServiceUrl>,
    brokers: Vec<String>,
    credentials: Option<WorkerCredentials>,
    forwarded_for: Option<IpAddr>,
}

impl WorkerTarget {
    fn new(peers: &Peers, caller: Config) -> Self {
        Self {
            kafka: peers.kafka.clone(),
            registry: peers.registry.clone(),
            analytics: peers.analytics.clone(),
            brokers: caller.bootstrap.iter().map(ToString::to_string).collect(),
            credentials: caller.sasl.map(Into::into),
            forwarded_for: caller.forwarded_for,
        }
    }

    /// Creates the clients with which the worker acts as the caller.
    fn load(self) -> Result<ApplyTarget, Box<dyn std::error::Error + Send + Sync>> {
        let kafka = Config {
            bootstrap: self
                .brokers
                .iter()
                .map(|broker| broker.parse())
                .collect::<Result<_, _>>()?,
            sasl: self.credentials.map(Into::into),
            forwarded_for: self.forwarded_for,
            ..client_config("http", self.kafka.load()?)
        };

        // The registry and the analytics service get the same credentials as the brokers.
        let header = kafka.sasl.as_ref().and_then(authorization);
        let registry = self.registry.map(|url| url.registry_client()).transpose()?;
        let analytics = self
            .analytics
            .map(|url| url.analytics_client())
            .transpose()?;
        Ok(ApplyTarget {
            kafka,
            registry: registry.map(|client| client.with_authorization(header.clone())),
            analytics: analytics.map(|client| client.with_authorization(header)),
        })
    }
}

/// Runs as a worker, until the service ends it.
pub(crate) fn run_worker(apply: ApplyFile) -> io::Result<()> {
    let channel = WorkerChannel::open(c"tailwater-apply")?;
    channel.limit_memory(MEMORY_BYTES_MAX)?;
    loop {
        let (request, options, target): (ApplyRequest, ApplyOptions, WorkerTarget) =
            channel.receive()?;
        let target = target.load().map_err(io::Error::other)?;
        channel.send(&apply(&request, options, &target))?;
    }
}

/// Make the cluster match a file, or show the differences
///
/// An error about the file or one of its changes also has the fields of the report.
#[utoipa::path(post, path = "/v1/apply", tag = "apply", params(ApplyOptions), request_body = ApplyRequest,
    responses((status = 200, description = "The changes and their outcomes", body = ApplyReport)))]
pub(crate) async fn apply_file(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    Params(options): Params<ApplyOptions>,
    body: RawBody,
) -> Result<Response, ApiError> {
    let workers = &state.apply;
    let principal = caller.principal();
    let _permit = workers
        .requests
        .try_acquire(principal.clone())
        .ok_or_else(|| ApiError::limit("running apply requests"))?;

    // Replace the parser's error, which could quote a secret.
    let request: ApplyRequest = body.json_object().map_err(|_| {
        ApiError::bad_request(
            r#"the body must be {"file":"YAML"}, with optional "secrets":{"REFERENCE":"VALUE"}"#,
        )
    })?;
    let task = (
        request,
        options,
        WorkerTarget::new(&workers.peers, caller.kafka()?),
    );

    // Run the task in a worker, unless memory runs out first.
    // `false` means that the worker is not for background work.
    let mut worker = workers
        .pool
        .take(&principal, false)
        .map_err(|_| ServiceError::Busy("processes"))?;
    let out_of_memory = worker.watch();
    let exchange = async {
        worker.send(&task).await?;
        worker.receive::<ApplyReport>().await
    };
    let received = tokio::select! {
        received = exchange => received,
        () = out_of_memory => Err(io::ErrorKind::OutOfMemory.into()),
    };

    match received {
        Ok((report, memory)) => {
            workers.pool.release(worker);
            Ok(response(&report, memory))
        }
        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
            Err(ServiceError::Busy("memory").into())
        }
        // The worker has failed, and the way it exited tells why.
        Err(_) => Err(match worker.stop().await {
            WorkerExit::OutOfMemory | WorkerExit::StackOverflow => ApiError::new(
                TOO_LARGE,
                "the file needs too much memory: split it, or use `tailwater apply`",
            ),
            WorkerExit::Other(reason) => {
                tracing::error!(reason, "apply worker failed");
                ServiceError::Internal.into()
            }
        }),
    }
}

/// Returns the response, which holds `memory` until it is sent.
fn response(report: &ApplyReport, memory: impl Send + 'static) -> Response {
    #[derive(Serialize)]
    struct ReportBody<'a> {
        #[serde(skip_serializing_if = "Option::is_none")]
        error_code: Option<i32>,
        #[serde(flatten)]
        report: &'a ApplyReport,
    }

    let error_code = match report.status {
        ApplyStatus::InSync | ApplyStatus::Differs | ApplyStatus::Applied => None,
        ApplyStatus::Invalid => Some(BAD_REQUEST),
        ApplyStatus::Denied => Some(DENIED),
        ApplyStatus::Rejected => Some(REJECTED),
        ApplyStatus::Unavailable => Some(UNAVAILABLE),
    };

    let status = error_code.map_or(StatusCode::OK, |code| ApiError::new(code, "").status());
    let body =
        serde_json::to_vec(&ReportBody { error_code, report }).expect("a report is serializable");
    (
        status,
        [(CONTENT_TYPE, "application/json")],
        Body::from(with_permit(body, memory)),
    )
        .into_response()
}
