//! The code that all services share: the HTTP server, authentication of callers, metrics and the
//! audit log. A *service* is a Kafka client that ships in the `tailwater` binary and has a port of
//! its own, such as the schema registry. A *login* is a set of credentials that the broker has
//! accepted.
//!
//! A request passes `server` (connection limits, TLS) and then `pipeline`, which applies `origin`
//! (Host and Origin checks, CORS), finds the caller's `login` in `logins`, reads the `body`, and
//! calls the service's router with a [`Caller`]. A service has no Kafka credentials for its
//! callers' requests: the broker checks the caller's own. `access_watch` finds the logins that the
//! broker must check again.
//!
//! Each principal gets a `share` of the `connections`, the `memory`, the threads of `workers`, and
//! every other [`Quota`] and [`Budget`].
//! Work that cannot be bounded runs in a worker `process`.
//!
//! ```no_run
//! use axum::{Extension, Router, routing::get};
//! use tailwater_service::*;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ServiceConfig {
//!     kafka: tailwater_client::Config::new(vec!["localhost:9092".parse()?]),
//!     sasl_mechanisms: vec!["SCRAM-SHA-512".to_owned()],
//!     tls: None,
//!     host_names: Vec::new(),
//!     trusted_proxies: Default::default(),
//!     allowed_origins: Vec::new(),
//!     audit: AuditLog::default(),
//!     is_gateway: false,
//! };
//! let options = ServerOptions {
//!     connections_max: 1024,
//!     connections_per_address_max: 256,
//!     body_bytes_max: 1 << 20,
//!     public_paths: &[],
//! };
//! let name = |Extension(caller): Extension<Caller>| async move { caller.name().to_owned() };
//! let router = Router::new().route("/name", get(name));
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:8083").await?;
//! let context = ServiceContext::new("example", config, listener.local_addr()?)?;
//! context.serve(listener, router, options, std::future::pending()).await;
//! # Ok(()) }
//! ```

mod access_watch;
mod attempts;
mod audit;
mod body;
mod budget;
mod caller;
mod clients;
mod connections;
mod connector;
mod context;
mod credentials;
mod error;
mod holdings;
mod log_throttle;
mod login;
mod login_cache;
mod logins;
mod memory;
mod metrics;
mod origin;
mod permissions;
mod pipeline;
mod pool;
mod process;
mod proxies;
mod quota;
mod readiness;
mod server;
mod share;
mod sign_in_queue;
mod socket;
mod state_budget;
mod state_topic;
#[cfg(test)]
mod tests;
mod timed_stream;
mod workers;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use access_watch::{AccessWatch, Outdated};
pub use attempts::{SignInAttempts, SignInSource};
pub use audit::AuditLog;
pub use budget::{Budget, BudgetPermit, with_permit};
pub use caller::Caller;
pub use clients::{ClientDescription, ClientList, ConnectedClient};
pub use connections::{ConnectionPermit, ConnectionTable, limit_key};
pub use connector::KnownBrokers;
pub use context::{ServerOptions, ServiceConfig, ServiceContext, client_config};
pub use credentials::{
    BEARER, sasl_credentials, supported_mechanisms, token_claims, token_subject,
};
pub use error::{ServiceError, error_response};
pub use log_throttle::LogThrottle;
pub use login::LoginId;
pub use logins::ConnectionAuth;
pub use memory::{
    MemoryReservation, admit_request, is_memory_short, memory_limit, reserve_memory, resize_memory,
    set_memory_limit,
};
pub use metrics::{GaugeGuard, MetricsFilter};
pub use origin::{HostCheck, header_text, is_same_origin};
pub use permissions::is_legal_topic_name;
pub use pool::{ClientPool, PooledClient};
pub use process::{
    ProcessPool, WorkerChannel, WorkerCredentials, WorkerExit, WorkerProcess, WorkerReceiver,
    WorkerSender,
};
pub use proxies::TrustedProxies;
pub use quota::{Quota, QuotaPermit};
pub use server::{ConnectionLimits, Peer, serve_router};
pub use share::{Administrator, check_share, fits_outside_reserve};
pub use socket::{CertifiedName, ClientStream, Socket};
pub use state_budget::StateKind;
pub use state_topic::{create_state_topic, delete_state_topic, missing_topic_permission};
pub use tailwater_fair_share::{Priority, Usage};
pub use workers::{Cancellation, WorkerPool};

/// Locks `mutex`, also after a panic in another request.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns [`tailwater_client::now_ms`] without a sign, for the times that services store that way.
#[must_use]
pub fn now_ms() -> u64 {
    tailwater_client::now_ms().cast_unsigned()
}
