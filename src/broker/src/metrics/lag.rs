//! The two inputs of consumer lag.
//!
//! [`Broker::committed_offsets`] lists the offsets that groups have committed. For each offset,
//! [`Broker::partition_lags`] tells how many records the partition's leader has beyond it, and
//! finds the oldest unread batch for its timestamp.
//!
//! The metrics endpoint calls both and joins the results, because a group's coordinator and its
//! partitions' leaders can be on different brokers. The timestamp gives the lag in time. All loops
//! pause regularly through a [`ScrapePacer`], so that they do not delay client requests.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tailwater_group::{OffsetsCursor, TopicOffsets};
use tailwater_partition::{BatchTime, Isolation, OffsetSpec};
use tailwater_record::Lag;
use tailwater_shards::{Instant, ShardId, now, timeout};
use tailwater_storage::TopicPartition;

use super::ScrapePacer;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

/// The most queries in one call of [`Broker::partition_lags`].
pub const LAG_QUERIES_MAX: usize = 256;

/// The work of reading one batch, in the units of [`ScrapePacer`].
const READ_WORK: usize = 16;

/// The most batches that a shard downloads concurrently for their timestamps.
const REMOTE_READS_MAX: usize = 8;

/// The current leader epoch with which a lookup skips the leader epoch check.
const UNCHECKED_EPOCH: i32 = -1;

/// The committed offsets of the groups that this broker coordinates.
#[derive(Debug, Default)]
pub struct CommittedOffsets {
    /// One entry per group and topic, each with at least one offset.
    pub topics: Vec<TopicOffsets>,
    /// The number of entries that were left out, because they would have taken the total number of
    /// offsets above the limit.
    pub skipped: usize,
}

/// A request for the lag of a consumer in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LagQuery {
    /// The partition.
    pub tp: TopicPartition,
    /// The committed offset.
    pub offset: i64,
    /// The result of an earlier query for the same offset, which saves a read while that batch
    /// exists.
    pub oldest: Option<BatchTime>,
}

/// The lag of a consumer in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionLag {
    /// The number of offsets that remain to be read, up to the high watermark.
    pub records: u64,
    /// The number of offsets that were deleted before the consumer read them.
    pub skipped: u64,
    /// Whether the consumer has read all records. Transaction markers and deleted records may
    /// remain.
    pub is_caught_up: bool,
    /// The oldest unread batch. `None` if the consumer is caught up, or if the batch could not be
    /// read in time.
    pub oldest: Option<BatchTime>,
}

impl Broker {
    /// Returns up to `offsets_max` committed offsets from the active group coordinators of all
    /// shards.
    pub async fn committed_offsets(&self, mut offsets_max: usize) -> CommittedOffsets {
        let broker = &self.inner;
        let mut all = CommittedOffsets::default();
        for shard in (0..broker.shards).map(ShardId) {
            let scan = async move |broker: &Rc<BrokerShard>| scan(broker, offsets_max).await;
            if let Ok(found) = broker.invoke_on(shard, CallKind::Internal, scan).await {
                let found_count: usize = found.topics.iter().map(|topic| topic.offsets.len()).sum();
                offsets_max -= found_count;
                all.topics.extend(found.topics);
                all.skipped += found.skipped;
            }
        }
        all
    }

    /// Returns the lag for each query, in order, or `None` if this broker does not serve the
    /// partition as its leader. Each shard spends at most `read_time_max` on reading batches for
    /// their timestamps.
    pub async fn partition_lags(
        &self,
        queries: Vec<LagQuery>,
        read_time_max: Duration,
    ) -> Vec<Option<PartitionLag>> {
        let broker = &self.inner;
        let queries = queries.into_iter().map(|query| Ok((query.tp, query)));
        let lags = broker.call_owners(queries, async |owner, queries| {
            let queries: Vec<LagQuery> = queries.into_iter().map(|(_, query)| query).collect();
            let look_up = async move |broker: &Rc<BrokerShard>| {
                let lags = shard_lags(broker, &queries, read_time_max).await;

                // The partition may have moved, and this error makes `call_owners` retry then.
                let or_error = |lag: Option<_>| lag.ok_or(BrokerError::NotLeaderOrFollower);
                lags.into_iter().map(or_error).collect()
            };
            Ok(broker.invoke_on(owner, CallKind::Internal, look_up).await?)
        });
        lags.await.into_iter().map(Result::ok).collect()
    }
}

/// Returns the lag for each query about this shard's partitions, in order.
async fn shard_lags(
    broker: &BrokerShard,
    queries: &[LagQuery],
    read_time_max: Duration,
) -> Vec<Option<PartitionLag>> {
    let deadline = now() + read_time_max;
    let mut work = ScrapePacer::default();
    let mut lags = Vec::new();
    for query in queries {
        lags.push(partition_lag(broker, *query, deadline, &mut work).await);
    }

    // Read from tiered storage last, so that a slow bucket takes no time from local reads. After a
    // timeout, the remaining lags have no oldest batch.
    if broker.bucket().is_some() && now() < deadline {
        let _ = timeout(
            deadline - now(),
            Box::pin(add_remote_times(broker, queries, &mut lags)),
        )
        .await;
    }
    lags
}

/// Returns this shard's committed offsets, at most `offsets_max` of them.
async fn scan(broker: &BrokerShard, mut offsets_max: usize) -> CommittedOffsets {
    let mut found = CommittedOffsets::default();
    let mut work = ScrapePacer::default();
    for runtime in broker.groups.all() {
        // Visit one group and topic at a time. `last` is the cursor, because the coordinator may
        // change during each pause.
        let mut last = None;
        loop {
            let after = last.as_ref();
            let next = runtime.inspect(|groups| groups.offsets_after(after, &*broker.image()));
            let Some(next) = next.flatten() else { break };
            last = Some(OffsetsCursor {
                group: Arc::clone(&next.group),
                topic: Arc::clone(&next.topic),
            });

            let count = next.offsets.len();
            if count > offsets_max {
                found.skipped += 1;
            } else if count > 0 {
                offsets_max -= count;
                found.topics.push(next);
            }
            work.spend(1 + count).await;
        }
    }
    found
}

/// Fills in the oldest unread batch of each lag whose unread records start in tiered storage.
async fn add_remote_times(
    broker: &BrokerShard,
    queries: &[LagQuery],
    lags: &mut [Option<PartitionLag>],
) {
    // The `Option` result only serves the early returns: a lag whose batch cannot be read stays
    // unchanged.
    let add = async |(query, lag): (&LagQuery, &mut Option<PartitionLag>)| {
        let lag = lag.as_mut()?;
        if lag.is_caught_up || lag.oldest.is_some() {
            return None;
        }
        let partition = broker.partitions.borrow().find(query.tp).ok()?;
        let from = query.offset.max(partition.log_start());
        if !partition.is_remote(from) {
            return None;
        }

        let reader = broker.remote_reader().ok()?;
        let end = partition.high_watermark().0;
        let oldest = partition
            .first_remote_batch_time(reader, from, end)
            .await
            .ok()?;
        lag.is_caught_up = oldest.is_none();
        lag.oldest = oldest;
        Some(())
    };

    let reads = stream::iter(queries.iter().zip(lags)).map(add);
    reads.buffer_unordered(REMOTE_READS_MAX).count().await;
}

/// Returns the lag in one partition, or `None` if this shard does not serve the partition as its
/// leader. Reads the oldest unread batch if the batch is local and `deadline` has not passed.
async fn partition_lag(
    broker: &BrokerShard,
    query: LagQuery,
    deadline: Instant,
    work: &mut ScrapePacer,
) -> Option<PartitionLag> {
    work.spend(1).await;
    let partition = broker.partitions.borrow().find(query.tp).ok()?;

    // Like ListOffsets, this fails on a new leader whose high watermark may be stale.
    let latest = partition.list_offset(
        OffsetSpec::Latest,
        Isolation::ReadUncommitted,
        UNCHECKED_EPOCH,
    );
    let end = latest.await.ok()?.offset;
    let unread = query.offset.max(partition.log_start())..end;
    let counts = Lag::new(query.offset, partition.log_start()..end);
    let mut lag = PartitionLag {
        records: counts.offsets().unsigned_abs(),
        skipped: counts.skipped().unsigned_abs(),
        is_caught_up: unread.is_empty(),
        oldest: (query.oldest).filter(|batch| unread.contains(&batch.last_offset)),
    };

    // Read the oldest unread batch, unless the earlier query's result is still valid.
    let started = now();
    if !lag.is_caught_up
        && lag.oldest.is_none()
        && started < deadline
        && !partition.is_remote(unread.start)
    {
        let read = partition.first_batch_time(unread.start, unread.end);
        if let Ok(Ok(oldest)) = timeout(deadline - started, read).await {
            lag.is_caught_up = oldest.is_none();
            lag.oldest = oldest;
        }
        work.spend(READ_WORK).await;
    }
    Some(lag)
}
