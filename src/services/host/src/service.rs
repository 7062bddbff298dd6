//! The services that are HTTP APIs on `tailwater-service`.
//!
//! To add one, add a line to [`APIS`], and the keys `NAME` (its address) and `NAME-origins` to `settings/keys.rs`.

use std::io;
use std::pin::Pin;

use tailwater_client::Config;
use tailwater_http::HttpConfig;
use tailwater_registry::RegistryConfig;
use tailwater_schema::RegistryClient;
use tailwater_service::ServiceConfig;
use tokio::net::TcpListener;

use super::analytics::{self, ANALYTICS, AnalyticsSettings};

/// The name of the schema registry.
pub(super) const REGISTRY: &str = "registry";

/// Each API's name, and the function that runs it.
pub(super) const APIS: [(&str, Serve); 3] = [
    (REGISTRY, registry),
    ("http", http),
    (ANALYTICS, analytics::serve),
];

type Serve = fn(ApiContext) -> BoxFuture<io::Result<()>>;
pub(super) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What an API is started with.
#[cfg_attr(
    not(feature = "analytics"),
    expect(dead_code, reason = "the last fields are for the analytics service")
)]
pub(super) struct ApiContext {
    pub(super) service: ServiceConfig,
    /// The client configuration with the service's own credentials, if it has any.
    pub(super) identity: Config,
    pub(super) registry: Option<RegistryClient>,
    pub(super) listener: TcpListener,
    pub(super) shutdown: BoxFuture<()>,
    pub(super) analytics: Option<AnalyticsSettings>,
    pub(super) worker_settings: String,
    pub(super) postgres_listener: Option<TcpListener>,
}

fn registry(api: ApiContext) -> BoxFuture<io::Result<()>> {
    let config = RegistryConfig {
        service: api.service,
        storage: api.identity,
        topic: "_schemas".to_owned(),
    };
    Box::pin(tailwater_registry::serve(
        config,
        api.listener,
        api.shutdown,
    ))
}

fn http(api: ApiContext) -> BoxFuture<io::Result<()>> {
    let config = HttpConfig {
        service: api.service,
        registry: api.registry,
    };
    Box::pin(tailwater_http::serve(config, api.listener, api.shutdown))
}
