//! The network server: listeners, connections, request routing and one handler per Kafka API.
//!
//! Owns the startup sequence, sockets, request ordering on a connection, and the translation
//! between Kafka's messages (`wire`) and the broker's types. How records are stored and when they
//! are durable is up to `broker` and `storage`.
//!
//! The server is thread-per-core. A *shard* is one of its threads, with its own executor,
//! connections and partitions.
//!
//! Invariants: responses are sent in request order; every buffer is charged to a memory budget
//! before it is filled, except for a few small ones per connection; input from a socket is
//! validated, never asserted.
//!
//! | module | contents |
//! |---|---|
//! | `lifecycle` | startup, shutdown and the main task of each shard |
//! | `handlers` | one file per Kafka API |
//! | `request` | decoding, the API table and dispatch to handlers |
//! | `security` | SASL, authorization, client quotas and the audit log |
//! | `shard` | the per-shard state that handlers use |
//! | `broker_directory` | the brokers that clients see on a listener |
//! | `net` | listeners, TLS, connections and their limits |
//! | `config` | the startup configuration and the advertised addresses |
//! | `memory` | memory budgets |
//! | `fair_queue` | queues that serve users and client addresses in turn |
//! | `observability` | request timings and the admin API's queries |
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

mod broker_directory;
mod config;
mod constants;
mod error;
mod fair_queue;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod handlers;
mod lifecycle;
mod memory;
mod net;
mod observability;
mod request;
mod security;
mod shard;

pub use config::{
    Advertised, BrokerAddressObserver, ConnectionLimits, ESTIMATED_IOPS_FILE_NAME, FirstUser,
    ListenerConfig, LogShards, Loggers, Mechanism, OAuth, ProcessHandles, Protocol, Sasl,
    SecurityConfig, ServerConfig, ShardDirect,
};
pub use constants::cluster_file_descriptors;
pub use error::{ServeError, StartError};
pub use lifecycle::cluster_node::NodeStatus;
pub use lifecycle::server::{
    ClusterInfo, ListenerInfo, RunningServer, Server, ShardInfo, StartInfo,
};
pub use lifecycle::server_context::ServerContext;
pub use memory::plan::MemoryPlan;
pub use observability::client_metrics::{ClientReport, ClientSeries, SeriesKey};
pub use observability::cluster_gauges::{ClusterGauges, ControllerGauges, ReplicaGauges};
pub use observability::consumer_lag::GroupLag;
pub use observability::metrics_collector::{
    BrokerTotals, ConsumerLag, MetricsCollector, MetricsReport,
};
pub use observability::quota_series::QuotaSeries;
pub use observability::request_errors::{ApiError, ErrorCounts, error_name};
pub use observability::request_stages::Stages;
pub use observability::runtime_status::RuntimeStatus;
pub use observability::series_limits::{RemoteTotals, SeriesLimits, TopicSeries};
pub use observability::shard_query::{ConnectionInfo, ShardQueries, ShardQuery};
pub use observability::shard_report::DiskSpace;
pub use observability::share_progress::ShareProgress;
pub use observability::wait_reason::WaitReason;
pub use security::AdminLogins;
pub use tailwater_broker::metrics::{LogMetrics, Traffic};
pub use tailwater_client::Address;
pub use tailwater_cluster::{ClusterConfig, Survivor, Voter, recover_quorum};
pub use tailwater_partition::PartitionStats;
pub use tailwater_shards::{Counter, Counters, Shutdown};
pub use tailwater_shards::{Engine, PollMode};
