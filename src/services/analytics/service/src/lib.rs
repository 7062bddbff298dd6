//! The analytics service: SQL, lakehouse sinks and search behind one address (docs/analytics.md).
//!
//! This crate only connects the parts. `tailwater-sql` executes queries, and `tailwater-jobs` runs
//! the job types of `tailwater-cdc`, `tailwater-lake`, `tailwater-pipelines`, `tailwater-search`,
//! `tailwater-transforms` and SQL's views. All of them read topics through `tailwater-source`.
//!
//! The parts are behind one Cargo feature, because they share a directory, an identity and a port,
//! and separate features would multiply the builds to test.
//!
//! ```no_run
//! # async fn run(config: tailwater_analytics::AnalyticsConfig) -> std::io::Result<()> {
//! let http = tokio::net::TcpListener::bind("127.0.0.1:8084").await?;
//! let postgres = tokio::net::TcpListener::bind("127.0.0.1:5433").await?;
//! tailwater_analytics::serve(config, http, Some(postgres), std::future::pending()).await
//! # }
//! ```

mod keys;
mod service;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::response::Response;
use tailwater_analytics_api::MODULE_BYTES_MAX;
use tailwater_cdc::Captures;
use tailwater_client::SaslCredentials;
use tailwater_connect::ConnectCluster;
use tailwater_jobs::{
    CredentialsLoader, JobDirectory, JobRuntime, JobsConfig, Peers, ProcessorLimits, Secrets,
    WorkerCommand,
};
use tailwater_lake::Sinks;
use tailwater_pipelines::Pipelines;
use tailwater_schema::RegistryClient;
use tailwater_search::{SearchConfig, SearchService};
use tailwater_security::tls::Keystore;
use tailwater_service::{
    ServerOptions, ServiceConfig, ServiceContext, ServiceError, error_response,
};
use tailwater_sql::{SqlConfig, SqlService};
use tailwater_transforms::Transforms;
pub use tailwater_transforms::load_locally as load_transform;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use service::AnalyticsService;

/// The limit on a request without a WebAssembly module. Only transforms and pipelines have modules.
const BODY_BYTES_MAX: usize = 1 << 20;
const SERVER_OPTIONS: ServerOptions = ServerOptions {
    connections_max: 1_024,
    connections_per_address_max: 512,
    // A module is sent in Base64, which takes four bytes for every three.
    body_bytes_max: MODULE_BYTES_MAX / 3 * 4 + BODY_BYTES_MAX,
    public_paths: &[],
};

/// Configuration of the analytics service.
pub struct AnalyticsConfig {
    /// The settings that all services have.
    pub service: ServiceConfig,
    /// The service's own credentials, which sinks and indexes need if the broker requires SASL.
    pub credentials: Option<SaslCredentials>,
    /// The schema registry, without authorization.
    pub registry: Option<RegistryClient>,
    /// The cluster that runs the connectors whose class is not built in.
    pub connect: Option<ConnectCluster>,
    /// The directory for indexes and downloaded models. Each instance, or process of this service,
    /// needs its own.
    pub directory: PathBuf,
    /// The directory with the secrets that jobs can name.
    pub secrets_directory: Option<PathBuf>,
    /// The directories whose files pipelines may read.
    pub source_directories: Vec<PathBuf>,
    /// The reader of the secrets that hold Kafka credentials.
    pub load_credentials: CredentialsLoader,
    /// The URL at which the other instances reach this one.
    pub url: String,
    /// The CAs of the other instances' certificates, or `None` for the system's.
    pub trust: Option<Keystore>,
    /// Whether callers' credentials may be forwarded to another host without TLS.
    pub allows_insecure: bool,
    /// Whether topics that are encrypted at rest may be indexed. Indexes are not encrypted.
    pub indexes_encrypted_topics: bool,
    /// The limit on the local state of one view.
    pub view_state_bytes: u64,
    /// The time after which the process of an idle job ends, or `None` to keep it.
    pub suspend_after: Option<Duration>,
    /// How to start the process of a query or a job.
    pub worker: WorkerCommand,
    /// The memory limit of one query.
    pub query_memory_bytes: usize,
    /// The time limit of one query.
    pub query_timeout: Duration,
}

/// Serves HTTP and the PostgreSQL protocol, and runs jobs, until `shutdown` completes.
///
/// # Errors
/// Fails if the configuration is invalid, or a part of the service panics outside a request.
pub async fn serve(
    config: AnalyticsConfig,
    http: TcpListener,
    postgres: Option<TcpListener>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let context = ServiceContext::new("analytics", config.service.clone(), http.local_addr()?)?;
    let secrets =
        Secrets::new(config.secrets_directory).with_source_directories(config.source_directories);
    let jobs = JobDirectory::default();
    let peers = Arc::new(Peers::new(config.trust, config.allows_insecure));

    // Create the parts: search, SQL, the job types, and the Connect API.
    let search = SearchService::new(SearchConfig {
        directory: config.directory.join("indexes"),
        models_directory: config.directory.join("models"),
        registry: config.registry.clone(),
        secrets: secrets.clone(),
        jobs: jobs.clone(),
        peers: Arc::clone(&peers),
        allows_insecure: config.allows_insecure,
        indexes_encrypted_topics: config.indexes_encrypted_topics,
    });
    let sql_config = SqlConfig {
        worker: config.worker.clone(),
        jobs: jobs.clone(),
        peers,
        search: Some(search.clone()),
        query_memory_bytes: config.query_memory_bytes,
        query_timeout: config.query_timeout,
    };
    let sql = SqlService::new(sql_config, &context)?;
    let pipelines = Arc::new(Pipelines {
        secrets: secrets.clone(),
        captures: Arc::new(Captures::new(secrets.clone(), config.registry.is_some())),
        transforms: Arc::new(Transforms::new(config.worker.service)),
        sinks: Arc::new(Sinks::new(secrets.clone()).with_directory(config.directory.clone())),
    });
    let connectors = tailwater_connect::router(jobs.clone(), config.connect);

    // The job runtime runs the jobs of all these parts.
    let jobs_config = JobsConfig {
        credentials: config.credentials,
        sasl_mechanisms: config.service.sasl_mechanisms,
        registry: config.registry,
        directory: config.directory,
        url: config.url,
        load_credentials: config.load_credentials,
        processors: vec![
            Arc::clone(&pipelines.transforms),
            sql.views(),
            Arc::clone(&pipelines.captures),
            pipelines.clone(),
        ],
        worker: config.worker,
        limits: ProcessorLimits {
            state_bytes: config.view_state_bytes,
            stores_encrypted_topics: config.indexes_encrypted_topics,
            suspend_after: config.suspend_after,
        },
        types: vec![Arc::clone(&pipelines.sinks), search.clone(), pipelines],
        secrets,
        jobs,
    };
    let runtime = JobRuntime::new(jobs_config, &context);

    // The layer limits only the routes above it.
    let router = Arc::clone(&sql)
        .router()
        .merge(search.router())
        .layer(map_request(limit_body))
        .merge(connectors)
        .merge(runtime.router());

    // Run everything until one task ends. Dropping the set stops the others.
    let mut parts = JoinSet::new();
    parts.spawn(context.serve(
        http,
        router.fallback(unknown_path),
        SERVER_OPTIONS,
        shutdown,
    ));
    parts.spawn(runtime.run());
    if let Some(listener) = postgres {
        parts.spawn(sql.serve_postgres(listener, config.service.tls));
    }
    // Only the HTTP server ends by itself.
    parts.join_next().await.transpose()?;
    Ok(())
}

/// Applies the lower limit of the routes that take no module.
async fn limit_body(request: Request) -> Result<Request, ServiceError> {
    if request.body().size_hint().lower() <= BODY_BYTES_MAX as u64 {
        Ok(request)
    } else {
        Err(ServiceError::BodyTooLarge(BODY_BYTES_MAX))
    }
}

async fn unknown_path() -> Response {
    let message = "unknown path; the analytics service has /connectors, /connector-plugins, \
                   /v1/query, /v1/tables, /v1/search, /v1/lineage, /v1/cdc, /v1/pipelines, \
                   /v1/sinks, /v1/indexes, /v1/transforms and /v1/views";

    // The `error_code` in the JSON body is the HTTP status, followed by two digits.
    error_response(StatusCode::NOT_FOUND, 40400, message)
}
