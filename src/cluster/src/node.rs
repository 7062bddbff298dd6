//! The control plane of a node.

#![allow(unused_variables)]

use std::path::PathBuf;
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{Endpoint, MetadataState};
use tailwater_storage::{Generation, Storage};
use uuid::Uuid;

use crate::{ClusterConfig, PeerConnector};

/// The reason why a node cannot start or continue. The message says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ClusterError(String);

/// What a node starts from.
pub struct NodeParams {
    /// The node's configuration.
    pub config: ClusterConfig,
    /// Shard 0's broker.
    pub broker: Broker,
    /// Shard 0's storage.
    pub storage: Storage,
    /// The connector for other nodes.
    pub peers: PeerConnector,
    /// The static broker settings.
    pub settings: Arc<BrokerSettings>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The node ID.
    pub node_id: i32,
    /// The ID of the data directory.
    pub directory: Uuid,
    /// The number of startups on the data directory.
    pub generation: Generation,
    /// The advertised addresses of the client listeners.
    pub listeners: Vec<Endpoint>,
    /// The metadata of a standalone data directory that is to be converted.
    pub standalone_metadata: Option<MetadataState>,
}

/// A running control plane. It lives on shard 0.
pub struct Node;

impl Node {
    /// Opens the metadata log and starts to join the cluster. Does not wait for other nodes. Call it after every shard
    /// has started its broker, and before the cluster listener accepts connections.
    pub async fn start(params: NodeParams) -> Result<Self, ClusterError> {
        todo!("control plane")
    }

    /// Returns the cluster ID, or `None` until the node has joined a cluster for the first time.
    pub fn cluster_id(&self) -> Option<Uuid> {
        todo!("control plane")
    }

    /// Waits until every shard has current metadata, and the broker has been unfenced for the first time.
    pub async fn ready(&self) {
        todo!("control plane")
    }

    /// Waits until the node cannot continue, for example because another process has its ID. The server must then stop.
    pub async fn failed(&self) -> ClusterError {
        todo!("control plane")
    }

    /// Hands this node's leaderships to other nodes. Takes a few seconds at most, even without a quorum. All shards must
    /// keep serving clients and peers until it returns.
    pub async fn controlled_shutdown(&self) {
        todo!("control plane")
    }

    /// Stops the control plane. Call it after the brokers have stopped.
    pub async fn stop(self) {
        todo!("control plane")
    }
}
