//! The calls that one shard (a per-core thread) makes to other nodes: for share groups, schema IDs,
//! consumer lag, load reports, and the status of *links*, which mirror topics from another cluster.
//!
//! The broker defines a trait for most of these, and [`PeerClients`] implements them all with one
//! `send` function. Each kind of call is a *lane*, with its own connection to each node. A call
//! takes the idle connection for its node and lane, or opens a new one, and puts it back after the
//! response. A call that fails or is dropped closes its connection, so a late response can never be
//! taken for that of the next call.
//!
//! Transactions, Raft, the controller client and the replica fetchers manage their own connections,
//! because they batch calls, follow a leader or pipeline requests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_broker::link::{LinkPeers, LinkQuery, LinkReport};
use tailwater_broker::metrics::{LagQuery, PartitionLag};
use tailwater_broker::share::{ShareChannel, ShareLane};
use tailwater_broker::{
    Broker, PeerCallError, SchemaLogChunk, SchemaLogClient, SchemaLogRead, UploadClient,
    UploadRequest, UploadResponse, WeakBroker,
};
use tailwater_client::Runtime;
use tailwater_client_shards::OnShard;
use tailwater_metadata::balancer::LoadReport;
use tailwater_shards::ShardId;

use crate::consumer_lag::{LagRequest, decode_lag};
use crate::rpc::{self, Message, PeerRequest, PeerResponse, RequestBody};
use crate::{PeerConnection, PeerConnector, PeerError};

/// A kind of call. Each kind has its own connection to a node, so that it never waits for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Share(ShareLane),
    Link,
    SchemaLog,
    ConsumerLag,
    Load,
    Upload,
}

impl Lane {
    /// Returns the timeout of one request.
    fn timeout(self) -> Duration {
        match self {
            // This is longer than the other node waits for a commit.
            Self::Share(_) => Duration::from_secs(6),
            // The broker that collects the reports gives up earlier.
            Self::Link => Duration::from_secs(30),
            Self::SchemaLog | Self::ConsumerLag | Self::Upload => Duration::from_secs(2),
            Self::Load => LOAD_REPORT_TIMEOUT,
        }
    }
}

/// The time that a node has to report its load to the balancer.
pub(crate) const LOAD_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection that no call is using.
pub(crate) struct IdleConnection {
    pub(crate) connection: PeerConnection,
    /// The broker epoch that the node had when the connection was opened.
    pub(crate) broker_epoch: i64,
}

/// A shard's clients of the other nodes. Clones share their connections, which are opened on
/// demand.
#[derive(Clone)]
pub struct PeerClients {
    /// This shard's broker. The reference is weak, because the broker owns the clients.
    broker: WeakBroker,
    connector: PeerConnector,
    /// At most one connection for each node ID and lane.
    idle: Rc<RefCell<BTreeMap<(i32, Lane), IdleConnection>>>,
}

impl PeerClients {
    /// Creates the clients of the shard that `broker` runs on.
    pub fn new(broker: &Broker, connector: PeerConnector) -> Self {
        Self {
            broker: broker.downgrade(),
            connector,
            idle: Rc::default(),
        }
    }

    /// Lets `broker` call other nodes for share groups, links, uploads and schema IDs. Call this
    /// once.
    pub fn attach(broker: &Broker, connector: PeerConnector) {
        let clients = Self::new(broker, connector);
        broker.set_share_channel(Box::new(clients.clone()));
        broker.set_link_peers(Box::new(clients.clone()));
        broker.set_upload_client(Box::new(clients.clone()));
        broker.set_schema_log_client(Rc::new(clients));
    }

    /// Calls [`Broker::partition_lags`] on node `node_id`, and returns one result for each query.
    ///
    /// # Errors
    /// The node is not registered, cannot be reached, or sends an invalid response.
    pub async fn partition_lags(
        &self,
        node_id: i32,
        queries: &[LagQuery],
        read_time_max: Duration,
    ) -> Result<Vec<Option<PartitionLag>>, PeerError> {
        let request = RequestBody::ConsumerLag(LagRequest::new(queries, read_time_max));
        let response = self.send(node_id, Lane::ConsumerLag, request, &[]).await?;
        match response.header {
            PeerResponse::ConsumerLag(lags) if lags.len() == queries.len() => {
                Ok(lags.into_iter().map(decode_lag).collect())
            }
            _ => Err(PeerError::UnexpectedResponse),
        }
    }

    /// Calls [`Broker::load_report`] on node `node_id`.
    pub(crate) async fn load_report(&self, node_id: i32) -> Result<LoadReport, PeerError> {
        let response = self
            .send(node_id, Lane::Load, RequestBody::Load, &[])
            .await?;
        match response.header {
            PeerResponse::Load(report) => Ok(report),
            _ => Err(PeerError::UnexpectedResponse),
        }
    }

    /// Closes the idle connections to the nodes for which `is_wanted` returns false.
    pub(crate) fn retain_nodes(&self, is_wanted: impl Fn(i32) -> bool) {
        let mut idle = self.idle.borrow_mut();
        idle.retain(|(node_id, _), _| is_wanted(*node_id));
    }

    /// Sends one request, and returns the response and its attachment.
    async fn send(
        &self,
        node_id: i32,
        lane: Lane,
        body: RequestBody,
        attachment: &[u8],
    ) -> Result<Message<PeerResponse>, PeerError> {
        let idle = self.idle.borrow_mut().remove(&(node_id, lane));

        // Find the node's registration. Release the broker before the first await.
        let Some(broker) = self.broker.upgrade() else {
            return Err(PeerError::Stopping);
        };
        let image = broker.image();
        let cluster_id = broker.quorum_id();
        drop(broker);
        let Some(node) = image.cluster().and_then(|cluster| cluster.broker(node_id)) else {
            return Err(PeerError::NotRegistered);
        };

        // A connection from another broker epoch leads to a process that has since been replaced.
        let mut connection = match idle.filter(|idle| idle.broker_epoch == node.epoch) {
            Some(idle) => idle.connection,
            None => {
                let connecting = self
                    .connector
                    .connect_to_broker(cluster_id, node, ShardId(0));
                Box::pin(connecting).await?
            }
        };
        Box::pin(connection.reauthenticate_if_due(OnShard.now())).await?;

        let request = PeerRequest {
            cluster_id: Some(cluster_id),
            body,
        };
        let payload = rpc::encode(&request, attachment);
        let response = rpc::call(&mut connection, payload, lane.timeout()).await?;

        let idle = IdleConnection {
            connection,
            broker_epoch: node.epoch,
        };
        self.idle.borrow_mut().insert((node_id, lane), idle);
        Ok(response)
    }
}

impl From<PeerError> for PeerCallError {
    fn from(error: PeerError) -> Self {
        Self::new(error)
    }
}

impl ShareChannel for PeerClients {
    fn call(
        &self,
        node_id: i32,
        lane: ShareLane,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, PeerCallError>> {
        Box::pin(async move {
            let sent = self.send(node_id, Lane::Share(lane), RequestBody::Share, &request);
            let response = sent.await?;
            match response.header {
                PeerResponse::Share => Ok(response.attachment),
                _ => Err(PeerError::UnexpectedResponse.into()),
            }
        })
    }
}

impl LinkPeers for PeerClients {
    fn query(
        &self,
        node_id: i32,
        query: LinkQuery,
    ) -> LocalBoxFuture<'_, Result<LinkReport, PeerCallError>> {
        Box::pin(async move {
            let sent = self.send(node_id, Lane::Link, RequestBody::Link(query), &[]);
            match sent.await?.header {
                PeerResponse::Link(report) => Ok(*report),
                _ => Err(PeerError::UnexpectedResponse.into()),
            }
        })
    }
}

impl UploadClient for PeerClients {
    fn request_uploads(
        &self,
        node_id: i32,
        request: UploadRequest,
    ) -> LocalBoxFuture<'_, Result<UploadResponse, PeerCallError>> {
        Box::pin(async move {
            let sent = self.send(node_id, Lane::Upload, RequestBody::Upload(request), &[]);
            match sent.await?.header {
                PeerResponse::Upload(response) => Ok(response),
                _ => Err(PeerError::UnexpectedResponse.into()),
            }
        })
    }
}

impl SchemaLogClient for PeerClients {
    fn read(
        &self,
        broker_id: i32,
        request: SchemaLogRead,
    ) -> LocalBoxFuture<'_, Result<Option<SchemaLogChunk>, PeerCallError>> {
        Box::pin(async move {
            // Only the current leader of `_schemas` is read, so close a connection to a former one.
            self.idle
                .borrow_mut()
                .retain(|(node_id, lane), _| *lane != Lane::SchemaLog || *node_id == broker_id);

            let body = RequestBody::SchemaLog(request);
            let sent = self.send(broker_id, Lane::SchemaLog, body, &[]);
            match sent.await?.header {
                PeerResponse::SchemaLog(None) => Ok(None),
                PeerResponse::SchemaLog(Some(chunk)) if chunk.is_within_limits() => Ok(Some(chunk)),
                _ => Err(PeerError::UnexpectedResponse.into()),
            }
        })
    }
}

#[cfg(test)]
mod tests;
