//! Asks other nodes for the lag of consumers in the partitions that they lead, and serves such requests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_broker::Broker;
use tailwater_broker::metrics::{LAG_QUERIES_MAX, LagQuery, PartitionLag};
use tailwater_client::Runtime;
use tailwater_client_shards::OnShard;
use tailwater_partition::BatchTime;
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::rpc::{self, PeerRequest, PeerResponse, RequestBody};
use crate::{PeerConnection, PeerConnector, PeerError};

/// The most time that a request may have a node spend on reading batches.
const READ_TIME_MAX: Duration = Duration::from_secs(1);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A [`BatchTime`]: last offset and timestamp.
type EncodedBatchTime = Option<(i64, i64)>;

/// A [`PartitionLag`], with its fields in order.
pub(crate) type EncodedLag = Option<(u64, bool, EncodedBatchTime)>;

/// The arguments of [`Broker::partition_lags`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LagRequest {
    /// The topic ID, partition index, committed offset and known oldest batch of each query.
    queries: Vec<(Uuid, i32, i64, EncodedBatchTime)>,
    read_time_max_ms: u64,
}

fn encode_time(batch: Option<BatchTime>) -> EncodedBatchTime {
    batch.map(|batch| (batch.last_offset, batch.timestamp_ms))
}

fn decode_time(batch: EncodedBatchTime) -> Option<BatchTime> {
    batch.map(|(last_offset, timestamp_ms)| BatchTime {
        last_offset,
        timestamp_ms,
    })
}

/// Handles another node's request. The error is the reason for rejecting it.
pub(crate) async fn handle(
    broker: &Broker,
    request: LagRequest,
) -> Result<Vec<EncodedLag>, String> {
    let count = request.queries.len();
    if count > LAG_QUERIES_MAX {
        return Err(format!(
            "request has {count} lag queries; the limit is {LAG_QUERIES_MAX}"
        ));
    }
    let decode = |(topic, partition, offset, oldest)| LagQuery {
        tp: TopicPartition::new(topic, partition),
        offset,
        oldest: decode_time(oldest),
    };
    let queries = request.queries.into_iter().map(decode).collect();
    let read_time_max = Duration::from_millis(request.read_time_max_ms).min(READ_TIME_MAX);
    let lags = broker.partition_lags(queries, read_time_max).await;
    let encode = |lag: PartitionLag| (lag.records, lag.is_caught_up, encode_time(lag.oldest));
    Ok(lags.into_iter().map(|lag| lag.map(encode)).collect())
}

/// A client that keeps one connection to each node that it has asked.
pub struct LagClient {
    peers: PeerConnector,
    /// The idle connections by node ID, each with the broker epoch that it was opened for.
    connections: RefCell<BTreeMap<i32, (PeerConnection, i64)>>,
}

impl LagClient {
    /// Creates a client without connections.
    pub fn new(peers: PeerConnector) -> Self {
        Self {
            peers,
            connections: RefCell::default(),
        }
    }

    /// Calls [`Broker::partition_lags`] on node `node_id`. `broker` is this shard's. Dropping the future closes the
    /// connection.
    ///
    /// # Errors
    /// The node is not registered, cannot be reached, or sends an invalid response.
    pub async fn partition_lags(
        &self,
        broker: &Broker,
        node_id: i32,
        queries: &[LagQuery],
        read_time_max: Duration,
    ) -> Result<Vec<Option<PartitionLag>>, PeerError> {
        let kept = self.connections.borrow_mut().remove(&node_id);
        let image = broker.image();
        let cluster_id = broker.quorum_id();
        let node = image.cluster().and_then(|cluster| cluster.broker(node_id));
        let node = node.ok_or_else(|| PeerError::Rejected("the node is not registered".into()))?;
        let mut connection = match kept {
            Some((connection, epoch)) if epoch == node.epoch => connection,
            _ => Box::pin(self.peers.connect_to_broker(cluster_id, node, ShardId(0))).await?,
        };
        Box::pin(connection.reauthenticate_if_due(OnShard.now())).await?;
        let encode = |query: &LagQuery| {
            let tp = query.tp;
            let oldest = encode_time(query.oldest);
            (tp.topic, tp.partition, query.offset, oldest)
        };
        let request = PeerRequest {
            cluster_id: Some(cluster_id),
            body: RequestBody::ConsumerLag(LagRequest {
                queries: queries.iter().map(encode).collect(),
                read_time_max_ms: u64::try_from(read_time_max.as_millis()).unwrap_or(u64::MAX),
            }),
        };
        let request = rpc::encode(&request, &[]);
        let lags = match rpc::call(&mut connection, request, REQUEST_TIMEOUT).await? {
            (PeerResponse::ConsumerLag(lags), _) if lags.len() == queries.len() => lags,
            _ => return Err(rpc::unexpected_response()),
        };
        let kept = (connection, node.epoch);
        self.connections.borrow_mut().insert(node_id, kept);
        let decode = |(records, is_caught_up, oldest)| PartitionLag {
            records,
            is_caught_up,
            oldest: decode_time(oldest),
        };
        Ok(lags.into_iter().map(|lag| lag.map(decode)).collect())
    }
}
