//! The web console: an ordinary Kafka client that renders a cluster as HTML.
//!
//! A request passes the server of `tailwater-service` (connection limits), `guard` (Host and Origin
//! checks) and `routes` (session, timeouts). It then reaches one of `pages`, which queries the
//! cluster through `kafka` and builds HTML from `view`, or `changes`, which plans a change, asks
//! for confirmation and applies it. `records` reads, decodes, masks and filters records. `sampler`
//! polls the brokers' admin APIs, which `discovery` finds, into `history`.
//!
//! The console has no Kafka credentials of its own. Every Kafka request is sent as the signed-in
//! user, and data from another source is shown only after the broker has confirmed that this user
//! may describe its subject. Users enter their credentials in `sign_in`, or get a bearer token from
//! an identity provider through `oidc`.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let config = tailwater_console::ConsoleConfig {
//!     kafka: tailwater_client::Config::new(vec!["localhost:9092".parse()?]),
//!     sasl_mechanisms: Vec::new(),
//!     admin: Vec::new(),
//!     discovery: None,
//!     registry: None,
//!     analytics: None,
//!     gateways: Vec::new(),
//!     tls: None,
//!     host_names: Vec::new(),
//!     public_url: None,
//!     oidc: None,
//!     trusted_proxies: Default::default(),
//!     shows_messages: true,
//!     is_read_only: false,
//!     masks: Default::default(),
//!     version: "1.0.0",
//! };
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
//! tailwater_console::serve(config, listener, std::future::pending()).await?;
//! # Ok(()) }
//! ```

mod admin_api;
mod availability;
mod changes;
mod config;
mod context;
mod cookie;
mod discovery;
mod error;
mod guard;
mod history;
mod kafka;
mod keys;
mod location;
mod oidc;
mod pages;
mod public_url;
mod records;
mod routes;
mod sampler;
mod service;
mod session;
mod sign_in;
mod unsent;
mod view;

use std::sync::Arc;
use std::time::Duration;

use tailwater_service::{ConnectionLimits, lock, serve_router};

pub use config::{AdminDiscovery, AdminEndpoint, ConsoleConfig};
pub use oidc::{BrokerToken, OidcConfig};
pub use public_url::{PublicUrl, PublicUrlError};
pub use records::mask::{MaskError, Masks};
pub use service::ConsoleService;

const LIMITS: ConnectionLimits = ConnectionLimits {
    connections_max: 512,
    connections_per_address_max: 128,
    header_timeout: Duration::from_secs(10),
    // This limits how long a slow reader holds a response in memory.
    exchange_timeout: Some(Duration::from_secs(60)),
    write_timeout: Duration::from_secs(60),
    idle_timeout: Duration::from_secs(60),
};

/// Serves the console on `listener` until `shutdown` completes. Needs a multi-thread tokio runtime.
///
/// # Errors
/// Fails if the broker requires SASL and the console supports none of its mechanisms, or if the
/// OpenID Connect configuration is unusable.
pub async fn serve(
    config: ConsoleConfig,
    listener: tokio::net::TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let tls = config.tls.clone();
    let proxies = config.trusted_proxies.clone();
    let console = Arc::new(context::Console::new(config, listener.local_addr()?)?);

    if let Some(provider) = &console.oidc {
        tokio::spawn(oidc::log_availability(Arc::clone(provider)));
    }

    // The console runs until `shutdown` completes. The other three futures never end.
    tokio::select! {
        () = serve_router(listener, tls, proxies, routes::router(Arc::clone(&console)), LIMITS) => {}
        () = Box::pin(sampler::run(&console)) => {}
        () = session::expire_periodically(&console.sessions) => {}
        () = shutdown => {}
    }
    Ok(())
}
