//! Appends transaction markers to the partitions that this broker leads.
//!
//! A marker comes from a coordinator of this broker ([`append_markers`]), from another broker's
//! coordinator ([`Broker::write_peer_txn_marker`]) or from an administrator
//! ([`Broker::write_txn_marker`]). In each case [`append_marker`] appends it on the owning shard,
//! and the result is returned once the marker is committed.

use std::rc::Rc;
use std::time::Duration;

use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::MetadataError;
use tailwater_partition::{Acks, CommitWait};
use tailwater_record::TxnMarker;
use tailwater_shards::{Instant, YieldBudget, now, wall_clock_ms};
use tailwater_storage::TopicPartition;

use super::MarkerTarget;
use crate::broker::BrokerShard;
use crate::coordinator::CoordinatorKind;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

/// The number of markers of a WriteTxnMarkers request that are appended between yields.
const MARKERS_PER_STEP: usize = 512;

/// The longest wait for an administrator's marker to be committed in a cluster.
const ADMIN_WAIT_MAX: Duration = Duration::from_secs(5);

/// A partition of this broker that is to get a marker.
#[derive(Clone, Copy)]
pub(super) struct LocalTarget {
    pub(super) tp: TopicPartition,
    /// The [leader epoch](MarkerTarget::leader_epoch) that the marker's sender knows.
    pub(super) leader_epoch: i32,
}

/// The result for each partition.
pub(super) type MarkerResults = Vec<Result<(), BrokerError>>;

impl Broker {
    /// Writes an administrator's transaction marker to partitions, given by topic name. Returns one
    /// result per partition, in order, once the markers are committed.
    pub async fn write_txn_marker(
        &self,
        marker: TxnMarker,
        partitions: &[tailwater_codec::TopicPartition],
    ) -> Vec<Result<(), BrokerError>> {
        // An administrator's marker has no decision in a coordinator's log.
        let marker = TxnMarker {
            decision_end: 0,
            ..marker
        };
        let targets = partitions.iter().map(|name| MarkerTarget {
            topic: name.topic.clone(),
            partition: name.partition,
            leader_epoch: -1,
        });
        let deadline = self.inner.is_cluster_node.then(|| now() + ADMIN_WAIT_MAX);
        append_by_name(&self.inner, marker, targets, deadline).await
    }

    /// Like [`Self::write_txn_marker`], for the marker of another broker's coordinator. A marker
    /// that is not committed at `deadline` fails with `RequestTimedOut`.
    pub async fn write_peer_txn_marker(
        &self,
        marker: TxnMarker,
        targets: impl Iterator<Item = MarkerTarget>,
        deadline: Instant,
    ) -> Vec<Result<(), BrokerError>> {
        append_by_name(&self.inner, marker, targets, Some(deadline)).await
    }
}

/// Writes a marker to partitions that are given by topic name. Returns one result per target, in
/// order.
async fn append_by_name(
    broker: &Rc<BrokerShard>,
    marker: TxnMarker,
    targets: impl Iterator<Item = MarkerTarget>,
    deadline: Option<Instant>,
) -> MarkerResults {
    // Resolve the names, and reject the partitions that this broker does not lead.
    let image = broker.image();
    let resolve = |target: MarkerTarget| {
        let topic = image.topic(&target.topic);
        let topic = topic.filter(|topic| (0..topic.partitions).contains(&target.partition));
        let topic = topic.ok_or(MetadataError::UnknownTopicOrPartition)?;
        let state = topic.state(target.partition);
        if state.is_some_and(|state| state.leader != broker.broker_id()) {
            return Err(BrokerError::NotLeaderOrFollower);
        }
        Ok(LocalTarget {
            tp: TopicPartition::new(topic.id, target.partition),
            leader_epoch: target.leader_epoch,
        })
    };
    let resolved: Vec<_> = targets.map(resolve).collect();

    // Append to the remaining partitions, one chunk at a time.
    let known: Vec<_> = resolved.iter().flatten().copied().collect();
    let mut results = Vec::new();
    let mut work = YieldBudget::default();
    for chunk in known.chunks(MARKERS_PER_STEP) {
        results.extend(append_markers(broker, marker, chunk.iter().copied(), deadline).await);
        work.spend(chunk.len()).await;
    }

    // Merge the results with the rejections, in request order.
    let mut results = results.into_iter();
    let result_of = |target: Result<LocalTarget, BrokerError>| {
        target.and_then(|_| results.next().expect("each partition has a result"))
    };
    resolved.into_iter().map(result_of).collect()
}

/// Writes a marker to partitions on any shards. Returns one result per partition, in order.
pub(super) async fn append_markers(
    broker: &Rc<BrokerShard>,
    marker: TxnMarker,
    targets: impl Iterator<Item = LocalTarget>,
    deadline: Option<Instant>,
) -> MarkerResults {
    let targets = targets.map(|target| Ok((target.tp, target)));
    broker
        .call_owners(targets, async |owner, targets| {
            let append = async move |broker: &Rc<BrokerShard>| {
                let targets = targets.into_iter().map(|(_, target)| target);
                let waits = append_markers_local(broker, marker, targets);
                wait_for_markers(waits, deadline).await
            };
            Ok(broker.invoke_on(owner, CallKind::Internal, append).await?)
        })
        .await
}

/// Appends a marker to partitions of this shard. Returns the wait for each marker's commit.
pub(super) fn append_markers_local(
    broker: &BrokerShard,
    marker: TxnMarker,
    targets: impl Iterator<Item = LocalTarget>,
) -> Vec<Result<CommitWait, BrokerError>> {
    targets
        .map(|target| append_marker(broker, &marker, target))
        .collect()
}

/// Waits until each partition has committed its marker or failed.
pub(super) async fn wait_for_markers(
    waits: Vec<Result<CommitWait, BrokerError>>,
    deadline: Option<Instant>,
) -> MarkerResults {
    let mut results = Vec::with_capacity(waits.len());
    for wait in waits {
        let result = match wait {
            Ok(mut wait) => {
                if let Some(deadline) = deadline {
                    wait = wait.with_deadline(deadline);
                }
                wait.await.map_err(BrokerError::from)
            }
            Err(error) => Err(error),
        };
        results.push(result);
    }
    results
}

/// Appends a marker to one partition of this shard, and returns the wait for its commit.
fn append_marker(
    broker: &BrokerShard,
    marker: &TxnMarker,
    LocalTarget { tp, leader_epoch }: LocalTarget,
) -> Result<CommitWait, BrokerError> {
    let partition = broker.partitions.borrow().find(tp)?;

    // A mirror is a read-only copy of another cluster's topic. Reject an administrator's marker for
    // it here; that marker has a `decision_end` of 0. A coordinator's marker goes on to the
    // partition, which skips it.
    if partition.topic().mirror().is_some() && marker.decision_end == 0 {
        partition.topic().check_writable()?;
    }

    // Reject a marker that was sent for an earlier leader epoch. An epoch of -1 is not checked.
    let current = partition.leader_epoch();
    if (0..current).contains(&leader_epoch) {
        let got = leader_epoch;
        return Err(BrokerError::FencedLeaderEpoch { got, current });
    }

    // A marker in `__consumer_offsets` must also be applied to the partition's group coordinator.
    let has_groups = &*partition.topic().name == GroupCoordinatorShard::TOPIC.name;
    let groups = if has_groups {
        broker.groups.find(tp.partition)
    } else {
        None
    };
    // A group coordinator that is still loading would miss the marker.
    if groups.as_ref().is_some_and(|groups| groups.is_loading()) {
        return Err(BrokerError::NotLeaderOrFollower);
    }

    let appended = partition.append_marker(marker, wall_clock_ms())?;
    if let Some(groups) = groups
        && !appended.is_duplicate
    {
        groups.transaction_ended(marker.producer_id, marker.commits);
    }
    Ok(partition.wait_committed(appended.end_offset, Acks::Durable))
}
