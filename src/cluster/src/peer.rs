//! Connections to the cluster listeners of other nodes.

#![allow(unused_variables)]

use std::time::Duration;

use bytes::Bytes;
use tailwater_client::{Address, Connection};
use tailwater_metadata::BrokerRegistration;
use tailwater_shards::{ShardId, Stream};
use uuid::Uuid;

/// An authenticated connection to another node, which speaks the Kafka protocol.
pub type PeerConnection = Connection<Stream>;

/// The reason why a call to another node failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The connection failed, timed out or was not authenticated.
    #[error(transparent)]
    Connection(#[from] tailwater_client::Error),
    /// The peer rejected the request, or its response is malformed; the message says which.
    #[error("{0}")]
    Rejected(String),
}

/// Opens connections to other nodes, with this node's TLS and SASL settings. Cheap to clone, and `Send`.
#[derive(Clone, Debug)]
pub struct PeerConnector {}

impl PeerConnector {
    /// Connects to a cluster listener, and asks to be served by its shard `shard` (modulo its shard count).
    ///
    /// # Errors
    /// Fails if the peer is unreachable or either side does not authenticate the other.
    pub async fn connect(&self, to: &Address, shard: ShardId) -> Result<PeerConnection, PeerError> {
        todo!("server")
    }

    /// Connects to a registered broker, and checks that the peer is that node of this cluster.
    ///
    /// # Errors
    /// Fails like [`Self::connect`], or if another node has the address.
    pub async fn connect_to_broker(
        &self,
        cluster_id: Uuid,
        broker: &BrokerRegistration,
        shard: ShardId,
    ) -> Result<PeerConnection, PeerError> {
        todo!("control plane")
    }
}

/// Sends a ClusterRpc request, whose payload the peer passes to its control plane, and returns the response's payload.
/// Either payload may have up to 32 MiB.
#[allow(dead_code)]
pub(crate) async fn call_control_plane(
    connection: &mut PeerConnection,
    payload: Bytes,
    timeout: Duration,
) -> Result<Bytes, PeerError> {
    todo!("server")
}
