//! Reads the registered schema IDs from the node that leads `_schemas`.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_broker::{Broker, SchemaLogChunk, SchemaLogClient, SchemaLogRead};

use crate::PeerConnector;
use crate::rpc::{self, PeerResponse, RequestBody};
use crate::rpc_client::RpcClient;

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Lets the current shard's broker read `_schemas` from other brokers. Opens no connection until it does.
pub fn connect_schema_log_client(broker: &Broker, peers: PeerConnector) {
    broker.set_schema_log_client(Rc::new(RpcClient::new(
        broker.downgrade(),
        peers,
        REQUEST_TIMEOUT,
    )));
}

impl SchemaLogClient for RpcClient {
    fn read(
        &self,
        broker_id: i32,
        request: SchemaLogRead,
    ) -> LocalBoxFuture<'_, Result<Option<SchemaLogChunk>, String>> {
        Box::pin(async move {
            match self
                .call(broker_id, RequestBody::SchemaLog(request), &[])
                .await
                .map_err(|error| error.to_string())?
            {
                (PeerResponse::SchemaLog(chunk), _)
                    if chunk.as_ref().is_none_or(SchemaLogChunk::is_within_limits) =>
                {
                    Ok(chunk)
                }
                _ => Err(rpc::unexpected_response().to_string()),
            }
        })
    }
}
