//! The owning shard's side of offset requests.

use super::{EpochQuery, OffsetQuery};
use crate::{BrokerError, ResponseBudget};
use std::cell::RefCell;
use std::time::Duration;
use tailwater_partition::{
    ActiveProducer, EpochEnd, Isolation, OffsetFound, OffsetSpec, PartitionTable,
};
use tailwater_shards::{YieldBudget, YieldingIterator, now, timeout, yield_now};
use tailwater_storage::TopicPartition;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// Looks up the offsets sequentially. Without `isolation`, they are the local replica's, even if it follows.
pub(super) async fn handle_list_offsets(
    partitions: &RefCell<PartitionTable>,
    isolation: Option<Isolation>,
    queries: Vec<(TopicPartition, OffsetQuery)>,
) -> Vec<Result<OffsetFound, BrokerError>> {
    let mut results = Vec::with_capacity(queries.len());
    let mut work = YieldBudget::default();
    for (tp, query) in queries {
        match query.timestamp {
            // Yield, because a timestamp lookup reads and decompresses batches, often without ever waiting for the
            // disk.
            MAX_TIMESTAMP | 0.. => yield_now().await,
            _ => work.spend(1).await,
        }
        let lookup = async {
            let partition = partitions.borrow().find(tp)?;
            let spec = offset_spec(query.timestamp)?;
            let epoch = query.current_leader_epoch;
            Ok(match isolation {
                Some(isolation) => partition.list_offset(spec, isolation, epoch).await?,
                None => Box::pin(partition.list_replica_offset(spec, epoch)).await?,
            })
        };
        results.push(lookup.await);
    }
    results
}

/// Decodes the `timestamp` field of a ListOffsets request.
fn offset_spec(timestamp: i64) -> Result<OffsetSpec, BrokerError> {
    match timestamp {
        0.. => Ok(OffsetSpec::Timestamp(timestamp)),
        LATEST => Ok(OffsetSpec::Latest),
        EARLIEST | EARLIEST_LOCAL => Ok(OffsetSpec::Earliest),
        MAX_TIMESTAMP => Ok(OffsetSpec::MaxTimestamp),
        LATEST_TIERED | EARLIEST_PENDING_UPLOAD => Ok(OffsetSpec::Tiered),
        _ => Err(BrokerError::UnsupportedVersion(format!(
            "Unsupported ListOffsets timestamp {timestamp}."
        ))),
    }
}

/// Looks up the end offsets of leader epochs.
pub(super) fn handle_epoch_ends(
    partitions: &PartitionTable,
    queries: &[(TopicPartition, EpochQuery)],
) -> Vec<Result<EpochEnd, BrokerError>> {
    let lookup = |(tp, query): &(TopicPartition, EpochQuery)| {
        Ok(partitions
            .find(*tp)?
            .epoch_end(query.leader_epoch, query.current_leader_epoch)?)
    };
    queries.iter().map(lookup).collect()
}

/// Advances log start offsets and waits until they are durable and the followers have them, for at most `wait_max`.
pub(super) async fn handle_delete_records(
    partitions: &RefCell<PartitionTable>,
    parts: Vec<(TopicPartition, i64)>,
    wait_max: Duration,
) -> Vec<Result<i64, BrokerError>> {
    let delete = |(tp, offset)| partitions.borrow().find(tp)?.delete_records(offset);
    let deletions: Vec<_> = parts.into_iter().map(delete).collect();
    let mut results = Vec::with_capacity(deletions.len());
    let deadline = now() + wait_max;
    for deletion in deletions {
        let result = timeout(deadline - now(), async { Ok(deletion?.await?) }).await;
        results.push(result.unwrap_or(Err(BrokerError::RequestTimedOut)));
    }
    results
}

/// Returns the size of each partition in bytes, or -1 if it is not on this shard.
pub(super) fn handle_log_sizes(partitions: &PartitionTable, tps: &[TopicPartition]) -> Vec<i64> {
    let size = |tp: &TopicPartition| {
        let partition = partitions.find(*tp).ok()?;
        i64::try_from(partition.size_bytes()).ok()
    };
    tps.iter().map(|tp| size(tp).unwrap_or(-1)).collect()
}

/// Returns the active producers of each partition, as far as they fit in `budget`.
pub(super) async fn handle_describe_producers(
    partitions: &RefCell<PartitionTable>,
    tps: Vec<TopicPartition>,
    budget: &ResponseBudget,
) -> Vec<Result<Vec<ActiveProducer>, BrokerError>> {
    /// The estimated memory in bytes for one producer, in the result and in the response built from it.
    const PRODUCER_BYTES: usize = 128;
    let too_large = || BrokerError::ResponseTooLarge;
    let active = |tp: TopicPartition| {
        let partition = partitions.borrow().find(tp)?;
        partition.check_available()?;
        if budget.is_exceeded() {
            return Err(too_large());
        }
        let active = partition.active_producers();
        let fits = budget.try_charge(active.len() * PRODUCER_BYTES);
        fits.then_some(active).ok_or_else(too_large)
    };
    let results = tps.into_iter().map(active);
    let producers = |result: &Result<Vec<_>, _>| result.as_ref().map_or(0, Vec::len);
    results.collect_weighted(producers).await
}
