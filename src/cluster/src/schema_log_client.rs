//! Reads the registered schema IDs from the node that leads `_schemas`.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_broker::{Broker, SchemaLogChunk, SchemaLogClient, SchemaLogRead, WeakBroker};
use tailwater_client::Runtime;
use tailwater_client_shards::OnShard;
use tailwater_shards::ShardId;

use crate::rpc::{self, PeerRequest, PeerResponse, RequestBody};
use crate::{PeerConnection, PeerConnector, PeerError};

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Lets the current shard's broker read `_schemas` from other brokers. Opens no connection until it does.
pub fn connect_schema_log_client(broker: &Broker, peers: PeerConnector) {
    broker.set_schema_log_client(Rc::new(PeerSchemaLogClient {
        broker: broker.downgrade(),
        peers,
        connection: Cell::new(None),
    }));
}

struct PeerSchemaLogClient {
    broker: WeakBroker,
    peers: PeerConnector,
    /// The idle connection, with the node ID and broker epoch that it was opened for.
    connection: Cell<Option<(PeerConnection, (i32, i64))>>,
}

impl PeerSchemaLogClient {
    async fn call(
        &self,
        node_id: i32,
        request: SchemaLogRead,
    ) -> Result<Option<SchemaLogChunk>, PeerError> {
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
        let request = PeerRequest {
            cluster_id: Some(cluster_id),
            body: RequestBody::SchemaLog(request),
        };
        let request = rpc::encode(&request, &[]);
        let chunk = match rpc::call(&mut connection, request, REQUEST_TIMEOUT).await? {
            (PeerResponse::SchemaLog(chunk), _)
                if chunk.as_ref().is_none_or(SchemaLogChunk::is_within_limits) =>
            {
                chunk
            }
            _ => return Err(rpc::unexpected_response()),
        };
        let kept = (connection, (node_id, node.epoch));
        self.connection.set(Some(kept));
        Ok(chunk)
    }
}

impl SchemaLogClient for PeerSchemaLogClient {
    fn read(
        &self,
        broker_id: i32,
        request: SchemaLogRead,
    ) -> LocalBoxFuture<'_, Result<Option<SchemaLogChunk>, String>> {
        let call = self.call(broker_id, request);
        call.map(|result| result.map_err(|error| error.to_string()))
            .boxed_local()
    }
}
