//! SQL over topics, through HTTP and the PostgreSQL protocol (docs/sql.md).
//!
//! A query passes through these modules:
//!
//! 1. `http` or `postgres` receives the query and hands it to the `engine`.
//! 2. The engine waits for one of its `slots`, and sends the query to a `worker` process.
//! 3. In the worker, `parser` and `planner` turn the SQL into a DataFusion plan. `dialect` gives it
//!    PostgreSQL's semantics.
//! 4. `tables` reads the topics of the caller's `catalog`, with the caller's credentials.
//! 5. `result` returns the rows, and restarts the query if a record does not fit the inferred
//!    column types.
//!
//! `streaming` adds windows and as-of joins, and `views` runs a plan continuously.
//!
//! ```no_run
//! use std::{sync::Arc, time::Duration};
//! use tailwater_sql::{SqlConfig, SqlService};
//!
//! # async fn run(context: Arc<tailwater_service::ServiceContext>, worker: tailwater_jobs::WorkerCommand) -> std::io::Result<()> {
//! let config = SqlConfig {
//!     worker,
//!     search: None,
//!     jobs: Default::default(),
//!     peers: Default::default(),
//!     query_memory_bytes: 1 << 30,
//!     query_timeout: Duration::from_secs(300),
//! };
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:5433").await?;
//! SqlService::new(config, &context)?.serve_postgres(listener, None).await;
//! # Ok(()) }
//! ```

mod catalog;
mod corrections;
mod dialect;
mod engine;
mod error;
mod formats;
mod http;
mod parser;
mod pg_catalog;
mod planner;
mod position;
mod postgres;
mod query;
mod result;
mod sample_dependence;
mod size;
mod slots;
mod streaming;
mod tables;
mod type_cache;
mod views;
mod worker;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tailwater_jobs::{JobDirectory, Peers, ProcessorType, WorkerCommand};
use tailwater_service::ServiceContext;
use tailwater_source::TopicSearch;
use tokio::net::TcpListener;
use tokio_rustls::rustls::ServerConfig;

use crate::engine::QueryEngine;
pub use crate::views::processor::open_view;
use crate::views::service::Views;
pub use crate::worker::run_worker;

/// Configuration of the SQL service.
pub struct SqlConfig {
    /// How to start the process of a query.
    pub worker: WorkerCommand,
    /// The indexes behind the table function `search`.
    pub search: Option<Arc<dyn TopicSearch>>,
    /// The jobs of all service instances. Each materialized view is a job.
    pub jobs: JobDirectory,
    /// The other instances.
    pub peers: Arc<Peers>,
    /// The memory limit of one query.
    pub query_memory_bytes: usize,
    /// The time limit of one query, which includes sending its result.
    pub query_timeout: Duration,
}

/// The SQL service. It starts no threads of its own. Each query runs in a worker process, which is
/// kept for reuse for 30 seconds afterwards.
pub struct SqlService {
    engine: Arc<QueryEngine>,
    views: Arc<Views>,
    context: Arc<ServiceContext>,
}

impl SqlService {
    /// Creates the service and registers its metrics.
    ///
    /// # Errors
    /// Fails if a limit is zero.
    pub fn new(config: SqlConfig, context: &Arc<ServiceContext>) -> io::Result<Arc<Self>> {
        if config.query_memory_bytes == 0 || config.query_timeout.is_zero() {
            return Err(io::Error::other(
                "--analytics-query-memory and --analytics-query-timeout must be greater than 0",
            ));
        }

        let engine = Arc::new(QueryEngine::new(config, context));
        Ok(Arc::new(Self {
            views: Arc::new(Views::new(Arc::clone(&engine))),
            engine,
            context: Arc::clone(context),
        }))
    }

    /// Returns the routes `/v1/query` and `/v1/tables`, and those for lookups and exports of views.
    pub fn router(&self) -> Router {
        http::router(Arc::clone(&self.engine)).merge(Arc::clone(&self.views).router())
    }

    /// Returns the job type that runs materialized views. The worker processes of these jobs must
    /// use [`open_view`].
    pub fn views(&self) -> Arc<dyn ProcessorType> {
        self.views.clone()
    }

    /// Serves the PostgreSQL protocol until the future is dropped. With `tls`, unencrypted sessions
    /// are rejected.
    pub async fn serve_postgres(
        self: Arc<Self>,
        listener: TcpListener,
        tls: Option<Arc<ServerConfig>>,
    ) {
        postgres::serve(self, listener, tls).await;
    }
}
