//! Carries the calls of share partitions to other nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_broker::share::{ShareChannel, ShareLane};
use tailwater_broker::{Broker, WeakBroker};

use crate::PeerConnector;
use crate::rpc::{self, PeerResponse, RequestBody};
use crate::rpc_client::RpcClient;

/// Longer than the other node waits for a commit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// Lets the current shard's share partitions call other nodes. Opens no connection until they do.
pub fn connect_share_channel(broker: &Broker, peers: PeerConnector) {
    broker.set_share_channel(Box::new(PeerShareChannel {
        broker: broker.downgrade(),
        peers,
        clients: RefCell::default(),
    }));
}

struct PeerShareChannel {
    broker: WeakBroker,
    peers: PeerConnector,
    clients: RefCell<BTreeMap<(i32, ShareLane), Rc<RpcClient>>>,
}

impl ShareChannel for PeerShareChannel {
    fn call(
        &self,
        node_id: i32,
        lane: ShareLane,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, String>> {
        let new = || {
            Rc::new(RpcClient::new(
                self.broker.clone(),
                self.peers.clone(),
                REQUEST_TIMEOUT,
            ))
        };
        let client = self
            .clients
            .borrow_mut()
            .entry((node_id, lane))
            .or_insert_with(new)
            .clone();
        Box::pin(async move {
            match client
                .call(node_id, RequestBody::Share, &request)
                .await
                .map_err(|error| error.to_string())?
            {
                (PeerResponse::Share, response) => Ok(response),
                _ => Err(rpc::unexpected_response().to_string()),
            }
        })
    }
}
