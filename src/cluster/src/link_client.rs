//! Asks other nodes for their reports about a link.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_broker::link::{LinkPeers, LinkQuery, LinkReport};
use tailwater_broker::{Broker, WeakBroker};

use crate::PeerConnector;
use crate::rpc::{self, PeerResponse, RequestBody};
use crate::rpc_client::RpcClient;

/// The timeout of one request. The broker gives up earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

struct LinkClient {
    broker: WeakBroker,
    peers: PeerConnector,
    by_node: RefCell<BTreeMap<i32, Rc<RpcClient>>>,
}

/// Lets the current shard's broker collect the status of links. Opens no connection until it does.
pub fn connect_link_client(broker: &Broker, peers: PeerConnector) {
    broker.set_link_peers(Box::new(LinkClient {
        broker: broker.downgrade(),
        peers,
        by_node: RefCell::default(),
    }));
}

impl LinkPeers for LinkClient {
    fn query(
        &self,
        node_id: i32,
        query: LinkQuery,
    ) -> LocalBoxFuture<'_, Result<LinkReport, String>> {
        let new = || {
            Rc::new(RpcClient::new(
                self.broker.clone(),
                self.peers.clone(),
                REQUEST_TIMEOUT,
            ))
        };
        let client = Rc::clone(self.by_node.borrow_mut().entry(node_id).or_insert_with(new));
        Box::pin(async move {
            match client.call(node_id, RequestBody::Link(query), &[]).await {
                Ok((PeerResponse::Link(report), _)) => Ok(*report),
                Ok(_) => Err(rpc::unexpected_response().to_string()),
                Err(error) => Err(error.to_string()),
            }
        })
    }
}
