//! The edge service, which runs beside a small, remote broker. It forwards the broker's topics to a
//! central cluster, and gets the broker's configuration from there. See `docs/edge.md`.
//!
//! - A *site* is such a remote broker.
//! - The *upstream* is the central cluster.
//! - The *site file* is the site's configuration.
//!
//! Three tasks share a `Site`. Each has its own connections, so that a site whose forwarding is
//! stuck can still be observed and reconfigured:
//!
//! - `configurator` fetches the site file, applies it through `apply`, and rolls it back if it
//!   fails.
//! - `forwarder` reads the local topics (`source`), converts the records (`outgoing`), and commits
//!   them with their `checkpoint` in an upstream `session`, at the rate that the `pacer` allows.
//!   It fits the records to the upstream topic's `limits`, and skips those that cause `rejections`.
//! - `reporter` writes the status, updates the `metrics` and detects *clones*, which are other
//!   processes with the same site's credentials.
//!
//! Forwarding is not a job of the analytics service, because a job needs a delegation token and a
//! state topic, whereas a site has one identity and one file.
//!
//! ```
//! use tailwater_service_host::Service;
//!
//! assert_eq!(tailwater_edge::EdgeService.name(), "edge");
//! ```

mod apply;
mod checkpoint;
mod configurator;
mod downloads;
mod error;
mod forwarder;
mod keys;
mod limits;
mod metrics;
mod outgoing;
mod pacer;
mod rejections;
mod reporter;
mod service;
mod session;
mod site;
mod source;

pub use service::EdgeService;
