//! Completes a decided transaction by writing a marker to each of its partitions.
//!
//! The coordinator's shard retries until every partition has a durable marker, and then notifies the coordinator.
//! Markers for partitions on that shard are appended immediately, because they follow the commit or abort decision in
//! the same WAL. Markers for other shards are sent once the decision is durable.

use std::collections::BTreeMap;
use std::rc::Rc;

use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::MetadataError;
use tailwater_record::EndTxnMarker;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{ShardId, sleep, spawn, wall_clock_ms};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{TransactionCoordinatorShard, TxnMarkerRequest};

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::coordinator::{CoordinatorKind, CoordinatorRuntime, Coordinators};
use crate::cross_shard::{CallKind, scatter_gather};
use crate::producer_state::TxnMarker;

use crate::ack_waiter::{AckWaiter, RequiredOffset};

/// The initial backoff after a failed marker write. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(5);
/// The maximum backoff after a failed marker write.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// A transaction marker with the partitions to write it to.
#[derive(Clone, Debug)]
pub(crate) struct TxnMarkerBatch {
    pub(crate) end: TxnMarker,
    /// The client's `transaction.version`.
    pub(crate) version: i8,
    pub(crate) tps: Vec<TopicPartition>,
}

/// The result for each partition.
type Ended = Vec<Result<(), BrokerError>>;

/// Writes the markers of a decided transaction. The decision is in the coordinator's log below offset `durable`.
pub(super) fn write_markers(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<CoordinatorRuntime<TransactionCoordinatorShard>>,
    work: TxnMarkerRequest,
    durable: i64,
) {
    let ending = TxnMarkerBatch {
        end: TxnMarker {
            producer_id: work.producer_id,
            epoch: work.epoch,
            marker: EndTxnMarker {
                commits: work.commits,
                coordinator_epoch: runtime.partition().log().leader_epoch(),
            },
            txn_guard: work.txn_guard,
        },
        version: i8::try_from(work.version).unwrap_or(i8::MAX),
        tps: tps_of(broker, &work),
    };
    let mut by_shard = by_shard(broker, ending.tps.iter().copied());
    let mut own = by_shard.remove(&broker.shard).map(|tps| {
        let own = TxnMarkerBatch { tps, ..ending };
        (own.tps.clone(), append_markers_local(broker, own))
    });
    let (broker, runtime) = (broker.clone(), runtime.clone());
    let machine = runtime.machine();
    // A reloaded coordinator has already restarted all pending marker writes.
    let is_over =
        move |broker: &BrokerShard, runtime: &CoordinatorRuntime<TransactionCoordinatorShard>| {
            runtime.machine() != machine || runtime.is_closed() || broker.is_stopping()
        };
    spawn("transaction end", async move {
        let decided = AckWaiter::durable(&broker, runtime.partition().required_offset(durable));
        if !mutant::is(Mutant::MarkersBeforeDecision) && decided.await.is_err() {
            return;
        }
        let mut left: Vec<TopicPartition> = by_shard.into_values().flatten().collect();
        let mut wait = RETRY_MIN;
        loop {
            let tps = std::mem::take(&mut left);
            let others = TxnMarkerBatch {
                tps: tps.clone(),
                ..ending
            };
            left = failed(&tps, &append_markers(&broker, others).await);
            if let Some((tps, ended)) = own.take() {
                left.extend(failed(&tps, &ended.await));
            }
            if left.is_empty() {
                break;
            }
            sleep(wait).await;
            wait = (wait * 2).min(RETRY_MAX);
            if is_over(&broker, &runtime) {
                return;
            }
        }
        while runtime.is_disk_full() {
            sleep(RETRY_MAX).await;
        }
        if is_over(&broker, &runtime) {
            return;
        }
        let step_ok =
            runtime.step(|machine, moment| machine.ended(moment, &work.id, work.txn_guard));
        Coordinators::after_step(&broker, &runtime, step_ok);
    })
    .detach();
}

/// Returns the partitions that need a marker. Deleted partitions need none, nor do shadow topics, which accept no
/// produces.
fn tps_of(broker: &BrokerShard, work: &TxnMarkerRequest) -> Vec<TopicPartition> {
    let image = broker.image();
    let topics = work.partitions.iter();
    let tps = topics.filter_map(|(name, partitions)| {
        let topic = image.topic(name).filter(|topic| topic.shadow().is_none())?;
        let own = partitions.iter().filter(|own| **own < topic.partitions);
        Some(own.map(|own| TopicPartition::new(topic.id, *own)))
    });
    tps.flatten().collect()
}

fn by_shard(
    broker: &BrokerShard,
    tps: impl Iterator<Item = TopicPartition>,
) -> BTreeMap<ShardId, Vec<TopicPartition>> {
    let mut by_shard: BTreeMap<ShardId, Vec<TopicPartition>> = BTreeMap::new();
    for tp in tps {
        by_shard.entry(broker.owner(tp)).or_default().push(tp);
    }
    by_shard
}

/// Returns the partitions to retry: all that failed, except those that were deleted or have seen a newer producer or
/// coordinator epoch.
fn failed(tps: &[TopicPartition], ended: &Ended) -> Vec<TopicPartition> {
    let is_over = |result: &Result<(), BrokerError>| match result {
        Ok(()) => true,
        Err(error) => matches!(
            error,
            BrokerError::Metadata(MetadataError::UnknownTopicOrPartition)
                | BrokerError::InvalidProducerEpoch { .. }
                | BrokerError::TransactionCoordinatorFenced { .. }
        ),
    };
    let all = tps.iter().zip(ended);
    let failed = all.filter(|(_, result)| !is_over(result));
    failed.map(|(tp, _)| *tp).collect()
}

/// Writes a marker to partitions on any shards. Returns one result per partition, in order.
pub(crate) async fn append_markers(broker: &Rc<BrokerShard>, ending: TxnMarkerBatch) -> Ended {
    let routed = ending.tps.iter().map(|tp| Ok((broker.owner(*tp), *tp)));
    scatter_gather(routed, async |owner, tps| {
        let batch = TxnMarkerBatch { tps, ..ending };
        let append =
            async move |broker: &Rc<BrokerShard>| append_markers_local(broker, batch).await;
        Ok(broker.invoke_on(owner, CallKind::Internal, append).await?)
    })
    .await
}

/// Appends a marker to partitions of this shard, in call order. The future completes when the markers are durable.
fn append_markers_local(
    broker: &Rc<BrokerShard>,
    ending: TxnMarkerBatch,
) -> LocalBoxFuture<'static, Ended> {
    let mut ack_waiter = AckWaiter::new(broker);
    let mut ended = Vec::with_capacity(ending.tps.len());
    for tp in &ending.tps {
        ended.push(
            append_marker(broker, *tp, &ending)
                .map(|required_offset| ack_waiter.positions.push(required_offset)),
        );
    }
    async move {
        if !ack_waiter.positions.is_empty()
            && let Err(error) = ack_waiter.await
        {
            let reject = |outcome: Result<(), _>| outcome.and(Err(error.clone()));
            ended = ended.into_iter().map(reject).collect();
        }
        ended
    }
    .boxed_local()
}

fn append_marker(
    broker: &Rc<BrokerShard>,
    tp: TopicPartition,
    ending: &TxnMarkerBatch,
) -> Result<RequiredOffset, BrokerError> {
    let partition = broker.partitions.borrow().find(tp)?;
    partition.topic().check_writable()?;
    let image = broker.image();
    let is_of_groups = image
        .topic(GroupCoordinatorShard::TOPIC.name)
        .is_some_and(|topic| topic.id == tp.topic);
    let groups = match is_of_groups {
        true => broker.groups.find(tp.partition),
        false => None,
    };
    // A group coordinator that is still loading would miss the marker.
    if groups.as_ref().is_some_and(|groups| groups.is_loading()) {
        return Err(BrokerError::NotLeaderOrFollower);
    }
    let offset = partition.end_transaction(&ending.end, ending.version, wall_clock_ms())?;
    if let Some(groups) = groups {
        groups.transaction_ended(ending.end.producer_id, ending.end.marker.commits);
    }
    Ok(RequiredOffset::Records(partition, offset))
}
