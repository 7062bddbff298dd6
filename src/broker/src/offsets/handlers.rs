//! The owning shard's side of offset requests.

use super::{EpochEnd, EpochQuery, Isolation, OffsetFound, OffsetQuery};
use crate::ack_waiter::{AckWaiter, RequiredOffset};
use crate::broker::BrokerShard;
use crate::fetch::visible_end;
use crate::partition::Partition;
use crate::producer_state::ActiveProducer;
use crate::{BrokerError, ResponseBudget};
use std::rc::Rc;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{YieldBudget, YieldingIterator, yield_now};
use tailwater_storage::{TimestampHit, TopicPartition};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// The result when no offset matches, which is not an error.
const NOTHING: OffsetFound = OffsetFound {
    timestamp: -1,
    offset: -1,
    leader_epoch: -1,
};

/// Looks up the offsets sequentially.
pub(super) async fn handle_list_offsets(
    broker: &BrokerShard,
    isolation: Isolation,
    queries: Vec<(TopicPartition, OffsetQuery)>,
) -> Vec<Result<OffsetFound, BrokerError>> {
    let mut outcomes = Vec::with_capacity(queries.len());
    let mut work = YieldBudget::default();
    for (tp, query) in queries {
        match query.timestamp {
            // Yield, because a timestamp lookup reads and decompresses batches, often without ever waiting for the
            // disk.
            MAX_TIMESTAMP | 0.. => yield_now().await,
            _ => work.spend(1).await,
        }
        let partition = broker.partitions.borrow().find(tp);
        outcomes.push(match partition {
            Ok(partition) => list_offset(&partition, isolation, query).await,
            Err(error) => Err(error),
        });
    }
    outcomes
}

async fn list_offset(
    partition: &Partition,
    isolation: Isolation,
    query: OffsetQuery,
) -> Result<OffsetFound, BrokerError> {
    partition.check_available()?;
    partition.check_epoch(query.current_leader_epoch)?;
    let upto = visible_end(partition, isolation);
    let log = partition.log();
    match query.timestamp {
        LATEST => Ok(OffsetFound {
            timestamp: -1,
            offset: upto,
            leader_epoch: log.leader_epoch(),
        }),
        EARLIEST | EARLIEST_LOCAL => {
            let offset = partition.log_start();
            // Kafka returns the epoch of the first record, or the current epoch for an empty log.
            let leader_epoch = log.epoch_at(offset).unwrap_or_else(|| log.leader_epoch());
            Ok(OffsetFound {
                timestamp: -1,
                offset,
                leader_epoch,
            })
        }
        // There is no tiered storage, so nothing is tiered or pending upload.
        LATEST_TIERED | EARLIEST_PENDING_UPLOAD => Ok(NOTHING),
        MAX_TIMESTAMP => {
            // Like Kafka, return nothing if the record with the largest timestamp is not visible yet.
            let hit = log.max_timestamp(partition.high_watermark().0).await?;
            Ok(found(hit.filter(|hit| hit.offset < upto)))
        }
        timestamp if timestamp >= 0 => Ok(found(log.offset_for_timestamp(timestamp, upto).await?)),
        other => Err(BrokerError::UnsupportedVersion(format!(
            "Unsupported ListOffsets timestamp {other}."
        ))),
    }
}

fn found(hit: Option<TimestampHit>) -> OffsetFound {
    hit.map_or(NOTHING, |hit| OffsetFound {
        timestamp: hit.timestamp,
        offset: hit.offset,
        leader_epoch: hit.leader_epoch,
    })
}

/// Looks up the end offsets of leader epochs.
pub(super) fn handle_epoch_ends(
    broker: &BrokerShard,
    queries: &[(TopicPartition, EpochQuery)],
) -> Vec<Result<EpochEnd, BrokerError>> {
    let partitions = broker.partitions.borrow();
    let response = |(tp, query): &(TopicPartition, EpochQuery)| {
        let partition = partitions.find(*tp)?;
        partition.check_available()?;
        partition.check_epoch(query.current_leader_epoch)?;
        // Cap the result at the high watermark, as Kafka does for consumers.
        let end = partition
            .log()
            .epoch_end(query.leader_epoch, partition.high_watermark().0);
        let (leader_epoch, end_offset) = end.unwrap_or((-1, -1));
        Ok(EpochEnd {
            leader_epoch,
            end_offset,
        })
    };
    queries.iter().map(response).collect()
}

/// Advances log start offsets and waits until they are durable.
pub(super) async fn handle_delete_records(
    broker: &Rc<BrokerShard>,
    parts: Vec<(TopicPartition, i64)>,
) -> Vec<Result<i64, BrokerError>> {
    let mut moved = Vec::with_capacity(parts.len());
    for (tp, offset) in parts {
        let partition = broker.partitions.borrow().find(tp);
        moved.push(partition.and_then(|partition| advance_log_start(partition, offset)));
    }
    let mut outcomes = Vec::with_capacity(moved.len());
    for outcome in moved {
        outcomes.push(match outcome {
            Ok((low_watermark, _)) if mutant::is(Mutant::LogStartAckedEarly) => Ok(low_watermark),
            Ok((low_watermark, required_offset)) => {
                let durable = AckWaiter::durable(broker, required_offset).await;
                durable.map(|()| low_watermark)
            }
            Err(error) => Err(error),
        });
    }
    outcomes
}

fn advance_log_start(
    partition: Rc<Partition>,
    offset: i64,
) -> Result<(i64, RequiredOffset), BrokerError> {
    partition.check_available()?;
    let (log_start, high_watermark) = (partition.log_start(), partition.high_watermark().0);
    let target = if offset == -1 { high_watermark } else { offset };
    if target < 0 || target > high_watermark {
        return Err(BrokerError::OffsetOutOfRange {
            offset,
            log_start,
            end: high_watermark,
        });
    }
    partition.log().advance_log_start(target)?;
    // Retention or another request may just have advanced the log start further; that must become durable too.
    let reported = target.max(log_start);
    Ok((reported, RequiredOffset::LogStart(partition, reported)))
}

/// Returns the size of each partition in bytes, or -1 if it is not on this shard.
pub(super) fn handle_log_sizes(broker: &BrokerShard, tps: &[TopicPartition]) -> Vec<i64> {
    let partitions = broker.partitions.borrow();
    let size = |tp: &TopicPartition| {
        let partition = partitions.find(*tp).ok()?;
        i64::try_from(partition.log().bytes()).ok()
    };
    tps.iter().map(|tp| size(tp).unwrap_or(-1)).collect()
}

/// Returns the active producers of each partition, as far as they fit in `budget`.
pub(super) async fn handle_describe_producers(
    broker: &BrokerShard,
    tps: Vec<TopicPartition>,
    budget: &ResponseBudget,
) -> Vec<Result<Vec<ActiveProducer>, BrokerError>> {
    /// The estimated memory in bytes for one producer, in the result and in the response built from it.
    const PRODUCER_BYTES: usize = 128;
    let too_large = || BrokerError::ResponseTooLarge;
    let active = |tp: TopicPartition| {
        let partition = broker.partitions.borrow().find(tp)?;
        partition.check_available()?;
        if budget.is_exceeded() {
            return Err(too_large());
        }
        let active = partition.producers().active();
        let fits = budget.try_charge(active.len() * PRODUCER_BYTES);
        fits.then_some(active).ok_or_else(too_large)
    };
    let results = tps.into_iter().map(active);
    let producers = |result: &Result<Vec<_>, _>| result.as_ref().map_or(0, Vec::len);
    results.collect_weighted(producers).await
}
