//! Serves Kafka Connect's REST API (docs/connectors.md).
//!
//! `routes` authorizes a request and finds its connector. A connector of one of the built-in
//! `classes` runs as a background job of the analytics service (`built_in`). Any other connector is
//! checked for passwords in its properties (`inline_secrets`), and `forwarded` to an Apache Kafka
//! Connect `cluster`. `masking` hides the secrets in that cluster's responses. This crate stores
//! nothing itself.
//!
//! ```
//! let router: axum::Router = tailwater_connect::router(tailwater_jobs::JobDirectory::default(), None);
//! ```

mod built_in;
mod classes;
mod cluster;
mod forwarded;
mod inline_secrets;
mod masking;
mod messages;
mod routes;

pub use cluster::ConnectCluster;
pub use routes::router;

/// The version of the built-in classes.
const VERSION: &str = env!("CARGO_PKG_VERSION");
