//! The HTTP API: Confluent's REST Proxy v2, a stateless API, and live streams.
//!
//! `routes` lists the handlers of `/v1`, and `openapi` describes them. `idempotency` explains its
//! design. The service has no Kafka identity: every request to a broker or the registry uses the
//! caller's credentials.
//!
//! ```no_run
//! # async fn run(service: tailwater_service::ServiceConfig) -> std::io::Result<()> {
//! let config = tailwater_http::HttpConfig { service, registry: None, peers: Default::default() };
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:8082").await?;
//! tailwater_http::serve(config, listener, std::future::pending()).await
//! # }
//! ```

mod apply;
mod fleet;
mod groups;
mod idempotency;
mod keys;
mod metrics;
mod openapi;
mod produce;
mod read;
mod request;
mod routes;
mod service;
mod state;
mod stream;
mod topics;
mod v2;

use std::io;
use std::sync::Arc;

use axum::Router;
use tailwater_schema::RegistryClient;
use tailwater_service::{ServerOptions, ServiceConfig, ServiceContext};
use tailwater_service_host::Peers;
use tokio::net::TcpListener;

pub use crate::service::HttpService;
use crate::state::HttpState;

/// The maximum size of a request body.
pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;

/// Configuration of the HTTP API.
pub struct HttpConfig {
    /// The settings that all services have.
    pub service: ServiceConfig,
    /// The schema registry, without authorization: each request uses its caller's credentials.
    pub registry: Option<RegistryClient>,
    /// The brokers and services, for the worker processes of `/v1/apply`.
    pub peers: Peers,
}

/// Serves the HTTP API on `listener` until `shutdown` completes.
///
/// # Errors
/// Fails if the listener has no address or the configuration is invalid.
pub async fn serve(
    config: HttpConfig,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let is_tls = config.service.tls.is_some();
    let context = ServiceContext::new("http", config.service, listener.local_addr()?)
        .map_err(io::Error::other)?;
    let state = Arc::new(HttpState::new(&context, config.registry, config.peers));

    let options = ServerOptions {
        connections_max: 20_000,
        connections_per_address_max: 10_000,
        body_bytes_max: BODY_BYTES_MAX,
        public_paths: &[openapi::PATH],
    };

    let streams = Arc::clone(&state.streams);
    let shutdown = async move {
        shutdown.await;
        streams.stop();
    };
    Box::pin(context.serve(listener, router(state, is_tls), options, shutdown)).await;
    Ok(())
}

fn router(state: Arc<HttpState>, is_tls: bool) -> Router {
    routes::router(Arc::clone(&state))
        .merge(v2::router(state, is_tls))
        .fallback(routes::unknown_path)
}
