//! Makes a broker a node of a cluster. `docs/internals/replication.md` has the design and the
//! safety rules.
//!
//! The *control plane* ([`Node`]) runs on shard 0:
//!
//! - `quorum/` is this node's part in the Raft group that replicates the metadata. On the Raft
//!   leader it runs the active controller.
//! - `peer_monitor` measures the round trips to the other nodes, and notices when they fail.
//! - `controller_client` sends requests to the active controller, whichever node it runs on.
//! - `lifecycle` registers the broker and sends its heartbeats, and `publisher` hands committed
//!   metadata to the shards.
//!
//! The *data plane* runs on every shard: [`run_replica_fetchers`] copies the partitions that the
//! shard follows, and [`connect_transaction_channel`] carries transaction markers and verifications
//! to other brokers. [`PeerClients`] makes the remaining calls to other nodes: for share groups,
//! links, schema IDs and consumer lag.
//!
//! Both planes reach other nodes through their cluster listeners ([`PeerConnector`]). The control
//! plane's messages are in `rpc`.

mod cached_topics;
mod clock_comparison;
mod cluster_id;
mod config;
mod consumer_lag;
mod controller_client;
mod delays;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod lifecycle;
mod node;
mod peer;
mod peer_clients;
mod peer_monitor;
mod publisher;
mod quorum;
mod replica_fetcher;
mod resolver;
mod rpc;
mod storage_settings;
mod transaction_channel;

pub use config::{ClusterConfig, Voter};
pub use error::ClusterError;
pub use node::{Node, NodeParams};
pub use peer::{PeerConnection, PeerConnector, PeerError};
pub use peer_clients::PeerClients;
pub use quorum::{ProbeError, Survivor, has_joined_cluster, recover_quorum};
pub use replica_fetcher::run_replica_fetchers;
pub use rpc::MessageError;
pub use storage_settings::StorageSettings;
pub use transaction_channel::connect_transaction_channel;
