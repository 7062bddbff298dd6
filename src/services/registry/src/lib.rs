//! The schema registry: Confluent's REST API over the `_schemas` topic.
//!
//! Every instance reads the whole topic into memory and serves reads from there. Any instance can
//! write: it fences the previous writer by taking over the transactional ID that all instances
//! share, and responds once it has read its own records back.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service`, `keys` | The registry as a service of the `tailwater` binary, and its configuration keys |
//! | `model` | Schemas, versions, configurations and modes, as they are kept in memory |
//! | `record`, `state` | The record format, and the state machine that records are applied to |
//! | `catalog`, `worker` | Lookups and compatibility checks on blocking threads, and the processes that parse schemas for them |
//! | `references`, `cache` | The schemas that a schema references, and the cache that saves parsing a schema again |
//! | `planner` | The records that a write appends, and the batching of writes |
//! | `owners` | Who owns what is stored, and the budgets that owners share |
//! | `storage` | The tasks that read and write the topic |
//! | `api` | Routing, authorization and response bodies |
//! | `subject` | The validation of subject names, and the topic whose ACLs apply to a subject |
//! | `error`, `metrics` | Confluent's status and error codes, and the registry's metrics |
//!
//! # Examples
//! ```no_run
//! # async fn example(service: tailwater_service::ServiceConfig) -> std::io::Result<()> {
//! let config = tailwater_registry::RegistryConfig {
//!     storage: service.kafka.clone(),
//!     service,
//!     topic: "_schemas".to_owned(),
//! };
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:8081").await?;
//! tailwater_registry::serve(config, listener, std::future::pending()).await
//! # }
//! ```

mod api;
mod cache;
mod catalog;
mod error;
mod keys;
mod metrics;
mod model;
mod owners;
mod planner;
mod record;
mod references;
mod service;
mod state;
mod storage;
mod subject;
#[cfg(test)]
mod tests;
mod worker;

use std::io;
use std::sync::Arc;

use tailwater_service::{ServerOptions, ServiceConfig, ServiceContext};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use crate::service::RegistryService;
use crate::storage::{Store, TopicReader, Writer};

/// The settings of a registry instance.
pub struct RegistryConfig {
    /// The settings of the HTTP server, and of the callers' connections to Kafka.
    pub service: ServiceConfig,
    /// The connection with the registry's own identity. It is used only for the topic.
    pub storage: tailwater_client::Config,
    /// The topic that holds the state, usually `_schemas`. The first write creates it.
    pub topic: String,
}

/// Serves the registry on `listener` until `shutdown` completes.
///
/// The brokers need not be reachable yet: requests get status 503 until the topic has been loaded.
///
/// # Errors
/// Fails if the settings are invalid, or if the task that reads or writes the topic panics.
pub async fn serve(
    config: RegistryConfig,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let context = ServiceContext::new("registry", config.service, listener.local_addr()?);
    let context = context.map_err(io::Error::other)?;

    // One task reads the topic into memory, and another appends the writes that handlers queue.
    let store = Store::new(Arc::clone(&context), config.storage, &config.topic);
    let (writer, queue) = Writer::new(Arc::clone(&store));
    let mut tasks = JoinSet::new();
    tasks.spawn(TopicReader::new(Arc::clone(&store)).run());
    tasks.spawn(writer.run());

    let options = ServerOptions {
        connections_max: 2048,
        connections_per_address_max: 1024,
        body_bytes_max: 2 << 20,
        public_paths: &[api::MASTER_AVAILABLE_PATH],
    };
    let served = context.serve(listener, api::router(store, queue), options, shutdown);
    tokio::select! {
        () = Box::pin(served) => Ok(()),
        Some(Err(panic)) = tasks.join_next() => Err(io::Error::other(panic)),
    }
}
