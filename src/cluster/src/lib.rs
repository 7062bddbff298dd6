//! Makes a broker a node of a cluster.

mod config;
mod node;
mod peer;
mod replica_fetcher;
mod transaction_channel;

pub use config::{ClusterConfig, Voter};
pub use node::{ClusterError, Node, NodeParams};
pub use peer::{PeerConnection, PeerConnector, PeerError};
pub use replica_fetcher::run_replica_fetchers;
pub use transaction_channel::connect_transaction_channel;
