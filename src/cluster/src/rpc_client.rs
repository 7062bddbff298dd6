//! Requests to another node's control plane over a connection that is kept between them.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::WeakBroker;
use tailwater_client::Runtime;
use tailwater_client_shards::OnShard;
use tailwater_shards::ShardId;

use crate::rpc::{self, PeerRequest, PeerResponse, RequestBody};
use crate::{PeerConnection, PeerConnector, PeerError};

pub(crate) struct RpcClient {
    broker: WeakBroker,
    peers: PeerConnector,
    request_timeout: Duration,
    /// The idle connection, with the node ID and broker epoch that it was opened for.
    connection: Cell<Option<(PeerConnection, (i32, i64))>>,
}

impl RpcClient {
    pub(crate) fn new(broker: WeakBroker, peers: PeerConnector, request_timeout: Duration) -> Self {
        Self {
            broker,
            peers,
            request_timeout,
            connection: Cell::new(None),
        }
    }

    pub(crate) async fn call(
        &self,
        node_id: i32,
        body: RequestBody,
        attachment: &[u8],
    ) -> Result<(PeerResponse, Bytes), PeerError> {
        let known = self.broker.upgrade().map(|it| (it.image(), it.quorum_id()));
        let (image, cluster_id) =
            known.ok_or_else(|| PeerError::Rejected("this node is stopping".into()))?;
        let node = image.cluster().and_then(|cluster| cluster.broker(node_id));
        let node = node.ok_or_else(|| PeerError::Rejected("the node is not registered".into()))?;
        let mut connection = match self.connection.take() {
            Some((connection, peer)) if peer == (node_id, node.epoch) => connection,
            _ => Box::pin(self.peers.connect_to_broker(cluster_id, node, ShardId(0))).await?,
        };
        Box::pin(connection.reauthenticate_if_due(OnShard.now())).await?;
        let request = rpc::encode(
            &PeerRequest {
                cluster_id: Some(cluster_id),
                body,
            },
            attachment,
        );
        let response = rpc::call(&mut connection, request, self.request_timeout).await?;
        self.connection
            .set(Some((connection, (node_id, node.epoch))));
        Ok(response)
    }
}
