//! Completes a decided transaction by writing a marker to each of its partitions.
//!
//! The coordinator's shard retries until every partition has committed its marker, and then notifies the coordinator.
//!
//! Invariant: no marker is committed unless the decision is. Markers are therefore written once the decision is
//! committed, except in partitions that [cannot commit first](commits_after).

use std::rc::Rc;
use std::time::Duration;

use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::{MetadataError, MetadataImage};
use tailwater_partition::{Acks, CommitWait, Partition, ProducerError};
use tailwater_record::TxnMarker;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{sleep, spawn, wall_clock_ms};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{Partitions, TransactionCoordinatorShard, TxnMarkerRequest};

use super::commits_after;
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::coordinator::{CoordinatorKind, CoordinatorRuntime, Coordinators};
use crate::cross_shard::{CallKind, scatter_gather};

/// The initial backoff after a failed marker write. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(5);
/// The maximum backoff after a failed marker write.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The result for each partition.
type MarkerResults = Vec<Result<(), BrokerError>>;

/// Writes the markers of a decided transaction. The decision is in the coordinator's log below `decision_end`.
pub(super) fn write_markers(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<CoordinatorRuntime<TransactionCoordinatorShard>>,
    request: TxnMarkerRequest,
    decision_end: i64,
) {
    let (marker, coordinator) = (request.marker, runtime.partition());
    let (early_tps, mut remaining): (Vec<_>, Vec<_>) =
        resolve(&broker.image(), &request.partitions)
            .partition(|tp| commits_after(&broker.partitions.borrow(), coordinator, *tp));
    let early_results = append_ahead_of_decision(broker, coordinator, marker, &early_tps);
    let decision = coordinator.wait_committed(decision_end, Acks::Durable);
    let (broker, runtime) = (broker.clone(), runtime.clone());
    let load_count = runtime.load_count();
    spawn("transaction markers", async move {
        // A reloaded coordinator has already restarted all pending marker writes.
        let is_obsolete =
            || runtime.load_count() != load_count || runtime.is_closed() || broker.is_stopping();
        if !mutant::is(Mutant::MarkersBeforeDecision) && decision.await.is_err() {
            return;
        }
        remaining = to_retry(
            &remaining,
            append_markers(&broker, marker, &remaining).await,
        );
        remaining.extend(to_retry(&early_tps, early_results.await));
        let mut backoff = RETRY_MIN;
        while !remaining.is_empty() {
            sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_MAX);
            if is_obsolete() {
                return;
            }
            remaining = to_retry(
                &remaining,
                append_markers(&broker, marker, &remaining).await,
            );
        }
        while runtime.is_disk_full() {
            sleep(RETRY_MAX).await;
        }
        if is_obsolete() {
            return;
        }
        let step_ok =
            runtime.step(|machine, context| machine.ended(context, &request.id, marker.txn_guard));
        Coordinators::after_step(&broker, &runtime, step_ok);
    })
    .detach();
}

/// Appends markers while the decision in `coordinator`'s log may be uncommitted, so that one fsync covers both.
fn append_ahead_of_decision(
    broker: &BrokerShard,
    coordinator: &Partition,
    marker: TxnMarker,
    tps: &[TopicPartition],
) -> impl Future<Output = MarkerResults> + use<> {
    assert!(
        tps.iter()
            .all(|tp| commits_after(&broker.partitions.borrow(), coordinator, *tp)),
        "a marker may precede the commit of its decision only in the same WAL, and with one replica of each partition"
    );
    append_markers_local(broker, marker, tps)
}

/// Returns the partitions that need a marker. Deleted partitions need none, nor do shadow topics, which accept no
/// produces.
fn resolve(image: &MetadataImage, partitions: &Partitions) -> impl Iterator<Item = TopicPartition> {
    let by_topic = partitions.iter().filter_map(|(name, indexes)| {
        let topic = image.topic(name).filter(|topic| topic.shadow().is_none())?;
        let existing = indexes.iter().filter(|index| **index < topic.partitions);
        Some(existing.map(|index| TopicPartition::new(topic.id, *index)))
    });
    by_topic.flatten()
}

/// Returns the partitions to retry: all that failed, except those that were deleted or have seen a newer producer or
/// coordinator epoch.
fn to_retry(tps: &[TopicPartition], results: MarkerResults) -> Vec<TopicPartition> {
    let is_final = |result: &Result<(), BrokerError>| {
        matches!(
            result,
            Ok(())
                | Err(
                    BrokerError::Metadata(MetadataError::UnknownTopicOrPartition)
                        | BrokerError::Producer(
                            ProducerError::InvalidEpoch { .. }
                                | ProducerError::CoordinatorFenced { .. }
                        )
                )
        )
    };
    let failed = tps
        .iter()
        .zip(results)
        .filter(|(_, result)| !is_final(result));
    failed.map(|(tp, _)| *tp).collect()
}

/// Writes a marker to partitions on any shards. Returns one result per partition, in order.
pub(super) async fn append_markers(
    broker: &Rc<BrokerShard>,
    marker: TxnMarker,
    tps: &[TopicPartition],
) -> MarkerResults {
    let routed = tps.iter().map(|tp| Ok((broker.owner(*tp), *tp)));
    scatter_gather(routed, async |owner, tps| {
        let append =
            async move |broker: &Rc<BrokerShard>| append_markers_local(broker, marker, &tps).await;
        Ok(broker.invoke_on(owner, CallKind::Internal, append).await?)
    })
    .await
}

/// Appends a marker to partitions of this shard before returning. The future completes when each partition has
/// committed its marker or failed.
fn append_markers_local(
    broker: &BrokerShard,
    marker: TxnMarker,
    tps: &[TopicPartition],
) -> impl Future<Output = MarkerResults> + use<> {
    let waits: Vec<_> = tps
        .iter()
        .map(|tp| append_marker(broker, &marker, *tp))
        .collect();
    async move {
        let mut results = Vec::with_capacity(waits.len());
        for wait in waits {
            results.push(match wait {
                Ok(wait) => wait.await.map_err(BrokerError::from),
                Err(error) => Err(error),
            });
        }
        results
    }
}

fn append_marker(
    broker: &BrokerShard,
    marker: &TxnMarker,
    tp: TopicPartition,
) -> Result<CommitWait, BrokerError> {
    let partition = broker.partitions.borrow().find(tp)?;
    partition.topic().check_writable()?;
    let has_groups = &*partition.topic().name == GroupCoordinatorShard::TOPIC.name;
    let groups = has_groups
        .then(|| broker.groups.find(tp.partition))
        .flatten();
    // A group coordinator that is still loading would miss the marker.
    if groups.as_ref().is_some_and(|groups| groups.is_loading()) {
        return Err(BrokerError::NotLeaderOrFollower);
    }
    let appended = partition.append_marker(marker, wall_clock_ms())?;
    if let Some(groups) = groups {
        groups.transaction_ended(marker.producer_id, marker.commits);
    }
    Ok(partition.wait_committed(appended.end_offset, Acks::Durable))
}
