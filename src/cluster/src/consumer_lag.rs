//! The encoding of consumer lag queries between nodes, and the handler that serves them.
//!
//! The node that coordinates a group knows its committed offsets, but only a partition's leader can
//! turn an offset into a lag. Queries and results are encoded as tuples, because CBOR would repeat
//! a struct's field names for every partition.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_broker::Broker;
use tailwater_broker::metrics::{LAG_QUERIES_MAX, LagQuery, PartitionLag};
use tailwater_partition::BatchTime;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

/// The longest that a node spends on one request reading batches from its logs.
const READ_TIME_MAX: Duration = Duration::from_secs(1);

/// A [`BatchTime`]: last offset and timestamp.
type EncodedBatchTime = Option<(i64, i64)>;

/// A [`PartitionLag`] as `(records, skipped, is_caught_up, oldest)`, or `None` if the query has no
/// result.
pub(crate) type EncodedLag = Option<(u64, u64, bool, EncodedBatchTime)>;

/// The arguments of [`Broker::partition_lags`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LagRequest {
    /// The topic ID, partition index, committed offset and known oldest batch of each query.
    queries: Vec<(Uuid, i32, i64, EncodedBatchTime)>,
    read_time_max_ms: u64,
}

impl LagRequest {
    pub(crate) fn new(queries: &[LagQuery], read_time_max: Duration) -> Self {
        let encode = |query: &LagQuery| {
            let oldest = encode_time(query.oldest);
            (query.tp.topic, query.tp.partition, query.offset, oldest)
        };
        Self {
            queries: queries.iter().map(encode).collect(),
            read_time_max_ms: u64::try_from(read_time_max.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

pub(crate) fn decode_lag(lag: EncodedLag) -> Option<PartitionLag> {
    let (records, skipped, is_caught_up, oldest) = lag?;
    Some(PartitionLag {
        records,
        skipped,
        is_caught_up,
        oldest: decode_time(oldest),
    })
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

/// A request with more queries than the limit.
#[derive(Debug, thiserror::Error)]
#[error("request has {count} lag queries; the limit is {LAG_QUERIES_MAX}")]
pub(crate) struct TooManyQueries {
    count: usize,
}

/// Handles another node's request.
pub(crate) async fn handle(
    broker: &Broker,
    request: LagRequest,
) -> Result<Vec<EncodedLag>, TooManyQueries> {
    let count = request.queries.len();
    if count > LAG_QUERIES_MAX {
        return Err(TooManyQueries { count });
    }

    let decode = |(topic, partition, offset, oldest)| LagQuery {
        tp: TopicPartition::new(topic, partition),
        offset,
        oldest: decode_time(oldest),
    };
    let queries = request.queries.into_iter().map(decode).collect();
    let read_time_max = Duration::from_millis(request.read_time_max_ms).min(READ_TIME_MAX);
    let lags = broker.partition_lags(queries, read_time_max).await;

    let encode = |lag: PartitionLag| {
        (
            lag.records,
            lag.skipped,
            lag.is_caught_up,
            encode_time(lag.oldest),
        )
    };
    Ok(lags.into_iter().map(|lag| lag.map(encode)).collect())
}
