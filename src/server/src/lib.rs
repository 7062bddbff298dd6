//! The network server: listeners, connections, request routing and one handler per Kafka API.
//!
//! Owns the startup sequence, sockets, request ordering on a connection, and the translation between Kafka's messages
//! (`wire`) and the broker's types. How records are stored and when they are durable is up to `broker` and `storage`.
//!
//! Invariants: responses are sent in request order; every buffer is charged to a memory budget before it is filled,
//! except for a few small ones per connection; input from a socket is validated, never asserted.
//!
//! Start a server with a [`ServerConfig`]:
//! ```no_run
//! # use tailwater_server::{Server, ServerConfig};
//! fn serve(config: ServerConfig) -> Result<(), Box<dyn std::error::Error>> {
//!     let running = Server::start(config)?;
//!     let shutdown = running.shutdown_handle(); // Clone and Send: for a signal handler.
//!     println!("{}", running.addr());
//!     running.join()?; // Returns when the last shard has stopped.
//!     # let _ = shutdown;
//!     Ok(())
//! }
//! ```

mod accept;
mod acceptor;
mod admission;
mod apis;
mod barrier;
mod boot;
mod config;
mod connection;
mod connection_quotas;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod handlers;
mod identity;
mod large_replies;
mod latency_target;
mod limits;
mod memory;
mod patterns;
mod per_shard;
mod program;
mod registry;
mod request_memory;
mod router;
mod security;
mod server;
mod shard;
mod shard_ports;
mod shard_query;
mod slow_clients;
mod slow_request;
mod stages;
mod staging;

pub use config::{
    Advertised, CONSOLE_USER, ConnectionLimits, ListenerConfig, SecurityConfig, ServerConfig,
    ShardDirect,
};
pub use error::{ServeError, StartError};
pub use memory::MemoryPlan;
pub use program::ServerContext;
pub use security::{FirstUser, Mechanism, OAuth, Protocol, Sasl};
pub use server::{ListenerInfo, RunningServer, Server, ShardInfo, StartInfo};
pub use shard_query::{ConnectionInfo, ShardQueries, ShardQuery};
pub use stages::Stages;
pub use tailwater_broker::PartitionStats;
pub use tailwater_shards::{Counter, Counters, Shutdown};
pub use tailwater_shards::{Engine, PollMode};
