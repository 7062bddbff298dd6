//! The owning shard's side of OffsetForLeaderEpoch, DeleteRecords, DescribeLogDirs and
//! DescribeProducers.
//!
//! The shard that received a request groups its partitions by the shard that owns them, and calls
//! one of these functions there. Each returns one result per partition, in order.

use super::EpochQuery;
use crate::{BrokerError, ResponseBudget};
use std::cell::RefCell;
use std::time::Duration;
use tailwater_partition::{ActiveProducer, EpochEnd, PartitionTable, RemoteStats};
use tailwater_shards::{YieldingIterator, now, timeout};
use tailwater_storage::TopicPartition;

/// Waits until the records that these partitions have acknowledged so far are visible. With one
/// replica, acks=1 is acknowledged before the fsync that advances the high watermark.
pub(super) async fn wait_acknowledged(
    partitions: &RefCell<PartitionTable>,
    tps: impl Iterator<Item = TopicPartition>,
) {
    // Fix all offsets before waiting for any. Under load, each partition would otherwise wait for
    // an fsync of its own.
    let waits: Vec<_> = tps
        .filter_map(|tp| partitions.borrow().find(tp).ok()?.wait_acknowledged())
        .collect();

    for wait in waits {
        // The wait fails if the partition closes or changes its leader, which the caller's own
        // check of the partition reports.
        _ = wait.await;
    }
}

/// Looks up the end offsets of leader epochs.
pub(super) async fn handle_epoch_ends(
    partitions: &RefCell<PartitionTable>,
    queries: &[(TopicPartition, EpochQuery)],
) -> Vec<Result<EpochEnd, BrokerError>> {
    wait_acknowledged(partitions, queries.iter().map(|(tp, _)| *tp)).await;

    let lookup = |(tp, query): &(TopicPartition, EpochQuery)| {
        let partition = partitions.borrow().find(*tp)?;
        Ok(partition.epoch_end(query.leader_epoch, query.current_leader_epoch)?)
    };
    queries.iter().map(lookup).collect()
}

/// Advances log start offsets, and waits for at most `wait_max` until they are durable and the
/// followers have them.
pub(super) async fn handle_delete_records(
    partitions: &RefCell<PartitionTable>,
    parts: Vec<(TopicPartition, i64)>,
    wait_max: Duration,
) -> Vec<Result<i64, BrokerError>> {
    let deadline = now() + wait_max;
    wait_acknowledged(partitions, parts.iter().map(|(tp, _)| *tp)).await;

    // Start all deletions before waiting for any, so that they proceed concurrently.
    let delete = |(tp, offset)| partitions.borrow().find(tp)?.delete_records(offset);
    let deletions: Vec<_> = parts.into_iter().map(delete).collect();

    let mut results = Vec::with_capacity(deletions.len());
    for deletion in deletions {
        let result = timeout(deadline - now(), async { Ok(deletion?.await?) }).await;
        results.push(result.unwrap_or(Err(BrokerError::RequestTimedOut)));
    }
    results
}

/// The size of a partition's log.
pub(super) struct LogSize {
    /// The size of the local part in bytes.
    pub(super) local_bytes: i64,
    /// The remote part, if the partition is tiered and this broker leads it.
    pub(super) remote: Option<RemoteStats>,
}

/// Returns each partition's size, or an error if it is not on this shard.
pub(super) fn handle_log_sizes(
    partitions: &PartitionTable,
    tps: impl Iterator<Item = TopicPartition>,
) -> Vec<Result<LogSize, BrokerError>> {
    let size = |tp| {
        let partition = partitions.find(tp)?;
        let remote = partition.remote_stats().filter(|_| partition.is_leader());
        let local_bytes = i64::try_from(partition.size_bytes()).unwrap_or(i64::MAX);
        Ok(LogSize {
            local_bytes,
            remote,
        })
    };
    tps.map(size).collect()
}

/// Returns the active producers of each partition, as far as they fit in `budget`.
pub(super) async fn handle_describe_producers(
    partitions: &RefCell<PartitionTable>,
    tps: Vec<TopicPartition>,
    budget: &ResponseBudget,
) -> Vec<Result<Vec<ActiveProducer>, BrokerError>> {
    /// The estimated memory in bytes for one producer, in the result and in the response built from
    /// it.
    const PRODUCER_BYTES: usize = 128;

    let active = |tp: TopicPartition| {
        let partition = partitions.borrow().find(tp)?;
        partition.check_available()?;
        if budget.is_exceeded() {
            return Err(BrokerError::ResponseTooLarge);
        }
        if !budget.try_charge(partition.producer_count() * PRODUCER_BYTES) {
            return Err(BrokerError::ResponseTooLarge);
        }
        Ok(partition.active_producers())
    };

    // Yield now and then while collecting, according to the number of producers
    // copied.
    let results = tps.into_iter().map(active);
    let producers = |result: &Result<Vec<_>, _>| result.as_ref().map_or(0, Vec::len);
    results.collect_weighted(producers).await
}
