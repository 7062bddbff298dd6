//! Runs services: Kafka clients, such as the schema registry, that are part of the `tailwater`
//! binary but have a process of their own. This crate depends neither on the broker nor on any one
//! [`Service`].
//!
//! Services parse complex input from users. Inside the broker, a panic on such input would abort
//! it, a large allocation could get it killed, and every unmapping of memory would interrupt the
//! shards' CPUs.
//!
//! `serve --services` validates the settings and binds the services' ports. It then keeps a child
//! process running, to which it hands the settings and the ports. That child is
//! `tailwater services`, which can also run alone. The modules follow these steps:
//!
//! - `settings` validates the settings.
//! - `plan` binds the ports.
//! - `supervisor` keeps the child running.
//! - `handoff` passes the settings and the ports to the child.
//! - `command` is `tailwater services`.
//! - `process` runs the services, whether as a child or alone.
//!
//! To add a service, implement [`Service`] in a crate in `src/services/`, and add a line to
//! `src/main.rs`.
//!
//! ```
//! use tailwater_service_host::{BoxFuture, RunContext, Service};
//! use tailwater_settings::Key;
//!
//! struct Idle;
//!
//! impl Service for Idle {
//!     fn name(&self) -> &'static str {
//!         "idle"
//!     }
//!
//!     fn keys(&self) -> &'static [Key] {
//!         &[Key { name: "idle", shape: "HOST:PORT", default: Some("127.0.0.1:8090"), doc: "Address of the service." }]
//!     }
//!
//!     fn run(&self, context: RunContext) -> BoxFuture<std::io::Result<()>> {
//!         Box::pin(async move { Ok(context.shutdown.await) })
//!     }
//! }
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "services run outside the shards"
)]

mod catalog;
pub mod command;
mod config;
mod environment;
mod error;
mod handoff;
mod parent;
mod plan;
mod process;
mod service;
mod service_client;
mod settings;
mod supervisor;

pub use catalog::{Catalog, NO_SERVICES};
pub use config::{AdminApi, KafkaEndpoint, Peers, ServiceUrl, Trust};
pub use error::HostError;
pub use parent::{BrokerListener, ParentBroker};
pub use plan::{PlaygroundNode, ServicesPlan};
pub use service::{
    BoxFuture, ExtraListener, RunContext, Service, UrlSchemes, ValidationContext, ValidationError,
};
pub use service_client::service_credentials;
pub use settings::services_ca;
pub use supervisor::Supervisor;
pub use tailwater_service::is_memory_short;
