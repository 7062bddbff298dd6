//! ListOffsets for the partitions of one shard.
//!
//! The shard that received the request calls [`list_offsets_on`] once for each shard that owns some
//! of its partitions. A first call to that shard answers what the local logs can. Lookups that need
//! the *bucket*, the object store behind tiered storage, are deferred to a second call with its own
//! concurrency limit and a timeout. A slow bucket thus does not delay the local lookups of other
//! requests.

use std::rc::Rc;

use futures_util::stream::{self, StreamExt};
use tailwater_partition::{Isolation, OffsetFound, OffsetSpec, Partition, PartitionError};
use tailwater_shards::{Instant, ShardId, YieldBudget, now, timeout, yield_now};
use tailwater_storage::TopicPartition;

use super::OffsetQuery;
use super::handlers::wait_acknowledged;
use super::requests::{OWNER_REPLY_DELAY_MAX, invoke_with_disk_io};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;

// The special values of a query's `timestamp` field.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// The most remote lookups that one request runs concurrently on a shard.
const CONCURRENT_LOOKUPS_MAX: usize = 8;

type ListResult = Result<OffsetFound, BrokerError>;

/// A query that needs the bucket.
struct DeferredQuery {
    /// The position of the query's result.
    index: usize,
    tp: TopicPartition,
    query: OffsetQuery,
}

/// Looks up offsets on the shard `owner`. Without `isolation`, returns the offsets of the local
/// replica, even if the replica is a follower.
pub(super) async fn list_offsets_on(
    broker: &Rc<BrokerShard>,
    owner: ShardId,
    isolation: Option<Isolation>,
    queries: Vec<(TopicPartition, OffsetQuery)>,
    remote_deadline: Instant,
) -> Result<Vec<ListResult>, BrokerError> {
    let list = async move |broker: &Rc<BrokerShard>| list_local(broker, isolation, queries).await;
    let (mut results, deferred) = invoke_with_disk_io(broker, owner, list).await?;
    if deferred.is_empty() {
        return Ok(results);
    }

    // Send the lookups that need the bucket in a second call, and replace their placeholder
    // results.
    let list = async move |broker: &Rc<BrokerShard>| {
        list_remote(broker, isolation, deferred, remote_deadline).await
    };
    let call =
        Box::pin(broker.invoke_limited(&broker.remote_lookups, owner, CallKind::Client, list));
    // The owner applies the deadline to each partition. This timeout covers the wait for a permit.
    if let Ok(found) = timeout(remote_deadline - now() + OWNER_REPLY_DELAY_MAX, call).await {
        for (index, result) in found? {
            results[index] = result;
        }
    }

    Ok(results)
}

/// Looks up the offsets sequentially, and also returns the queries that need the bucket. The result
/// of such a query is a placeholder, `RequestTimedOut`.
async fn list_local(
    broker: &BrokerShard,
    isolation: Option<Isolation>,
    queries: Vec<(TopicPartition, OffsetQuery)>,
) -> (Vec<ListResult>, Vec<DeferredQuery>) {
    let depends_on_end = queries
        .iter()
        .filter(|(_, query)| matches!(query.timestamp, LATEST | MAX_TIMESTAMP | 0..));
    wait_acknowledged(&broker.partitions, depends_on_end.map(|(tp, _)| *tp)).await;

    let mut results = Vec::with_capacity(queries.len());
    let mut deferred = Vec::new();
    let mut work = YieldBudget::default();
    for (index, (tp, query)) in queries.into_iter().enumerate() {
        match query.timestamp {
            // Yield, because a timestamp lookup reads and decompresses batches, often without ever
            // waiting for the disk.
            MAX_TIMESTAMP | 0.. => yield_now().await,
            _ => work.spend(1).await,
        }

        let lookup = async {
            let partition = broker.partitions.borrow().find(tp)?;
            let spec = offset_spec(query.timestamp)?;
            if !partition.needs_remote_lookup(spec) {
                let found = look_up_locally(&partition, spec, isolation, query).await;
                // The record may have moved to the bucket during the search.
                if !partition.needs_remote_lookup(spec) {
                    return Ok(found?);
                }
            }
            deferred.push(DeferredQuery { index, tp, query });
            Err(BrokerError::RequestTimedOut)
        };
        results.push(lookup.await);
    }
    (results, deferred)
}

/// Runs lookups in the bucket concurrently. Returns the results that are known by `deadline`, each
/// with its query's index.
async fn list_remote(
    broker: &BrokerShard,
    isolation: Option<Isolation>,
    queries: Vec<DeferredQuery>,
    deadline: Instant,
) -> Vec<(usize, ListResult)> {
    let look_up = async |tp, query: OffsetQuery| -> ListResult {
        yield_now().await;
        let partition = broker.partitions.borrow().find(tp)?;
        let reader = broker.remote_reader()?;
        let spec = offset_spec(query.timestamp)?;
        let local = async || look_up_locally(&partition, spec, isolation, query).await;
        let isolation = isolation.unwrap_or(Isolation::ReadUncommitted);
        Ok(partition
            .list_remote_offset(reader, spec, isolation, local)
            .await?)
    };

    let lookups = stream::iter(queries)
        .map(async |DeferredQuery { index, tp, query }| (index, look_up(tp, query).await));
    let results = lookups.buffer_unordered(CONCURRENT_LOOKUPS_MAX);
    results
        .take_until(tailwater_shards::sleep_until(deadline))
        .collect()
        .await
}

/// Looks up an offset in the local log: as the leader with `isolation`, and as any replica without
/// it.
async fn look_up_locally(
    partition: &Partition,
    spec: OffsetSpec,
    isolation: Option<Isolation>,
    query: OffsetQuery,
) -> Result<OffsetFound, PartitionError> {
    let epoch = query.current_leader_epoch;
    match isolation {
        Some(isolation) => partition.list_offset(spec, isolation, epoch).await,
        None => Box::pin(partition.list_replica_offset(spec, epoch)).await,
    }
}

/// Decodes the `timestamp` field of a ListOffsets request.
fn offset_spec(timestamp: i64) -> Result<OffsetSpec, BrokerError> {
    match timestamp {
        0.. => Ok(OffsetSpec::Timestamp(timestamp)),
        LATEST => Ok(OffsetSpec::Latest),
        EARLIEST => Ok(OffsetSpec::Earliest),
        MAX_TIMESTAMP => Ok(OffsetSpec::MaxTimestamp),
        EARLIEST_LOCAL => Ok(OffsetSpec::EarliestLocal),
        LATEST_TIERED => Ok(OffsetSpec::LatestTiered),
        EARLIEST_PENDING_UPLOAD => Ok(OffsetSpec::EarliestPendingUpload),
        _ => Err(BrokerError::UnsupportedVersion(format!(
            "Unsupported ListOffsets timestamp {timestamp}."
        ))),
    }
}
