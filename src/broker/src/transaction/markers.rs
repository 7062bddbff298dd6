//! Completes a decided transaction by writing a marker to each of its partitions.
//!
//! The coordinator's shard retries until every partition has committed its marker, and then notifies the coordinator.
//! Each attempt looks up the partitions' leaders again. If the coordinator is closed first, the next one starts over.
//!
//! Invariant: no marker is committed unless the decision is. Markers are therefore written once the decision is
//! committed, except in partitions that [cannot commit first](commits_after).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_metadata::{MetadataImage, Topic, error_code as code};
use tailwater_record::TxnMarker;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep, spawn};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{Partitions, TransactionCoordinatorShard, TxnMarkerRequest};

use super::marker_append::{LocalTarget, append_markers, append_markers_local, wait_for_markers};
use super::{Attempt, MarkerTarget, PEER_WAIT_MAX, commits_after};
use crate::broker::BrokerShard;
use crate::code_of;
use crate::coordinator::{CoordinatorRuntime, Coordinators};

/// The initial backoff after a failed marker write. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(5);
/// The maximum backoff after a failed marker write.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// A partition that needs a marker.
struct Unwritten {
    /// The topic's metadata at the last attempt.
    topic: Arc<Topic>,
    partition: i32,
}

impl Unwritten {
    /// Returns `None` for a deleted partition, and for a view of a bucket, which accepts no produces. Neither needs a
    /// marker.
    fn find(image: &MetadataImage, topic: &str, partition: i32) -> Option<Self> {
        let topic = image.topic(topic)?;
        (!topic.is_bucket_view() && partition < topic.partitions).then(|| Self {
            topic: topic.clone(),
            partition,
        })
    }

    fn local_target(&self) -> LocalTarget {
        let state = self.topic.state(self.partition);
        let tp = TopicPartition::new(self.topic.id, self.partition);
        (tp, state.map_or(-1, |state| state.leader_epoch))
    }
}

/// Writes the markers of a decided transaction. The decision is in the coordinator's log below `decision_end`.
pub(super) fn write_markers(
    broker: &Rc<BrokerShard>,
    runtime: &Rc<CoordinatorRuntime<TransactionCoordinatorShard>>,
    request: TxnMarkerRequest,
    decision_end: i64,
) {
    let marker = TxnMarker {
        decision_end,
        ..request.marker
    };
    let (early, mut remaining): (Vec<_>, Vec<_>) = resolve(&broker.image(), &request.partitions)
        .partition(|unwritten| {
            let (tp, _) = unwritten.local_target();
            commits_after(&broker.partitions.borrow(), runtime.partition(), tp)
        });
    // These markers are appended while the decision may be uncommitted, so that one fsync covers both.
    let early_waits =
        append_markers_local(broker, marker, early.iter().map(Unwritten::local_target));
    let broker = broker.clone();
    let runtime = runtime.clone();
    let load_count = runtime.load_count();
    spawn("transaction markers", async move {
        // A reloaded coordinator has already restarted all pending marker writes.
        let is_obsolete =
            || runtime.load_count() != load_count || runtime.is_closed() || broker.is_stopping();
        if !mutant::is(Mutant::MarkersBeforeDecision)
            && runtime
                .wait_committed_indefinitely(decision_end)
                .await
                .is_err()
        {
            return;
        }
        remaining = write_once(&broker, marker, Attempt::First, remaining).await;
        let early_results = wait_for_markers(early_waits, None).await;
        remaining.extend(to_retry(&broker, early, early_results.iter().map(code_of)));
        let mut backoff = RETRY_MIN;
        while !remaining.is_empty() {
            sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_MAX);
            if is_obsolete() {
                return;
            }
            remaining = refresh(&broker.image(), remaining);
            remaining = write_once(&broker, marker, Attempt::Retry, remaining).await;
        }
        while !is_obsolete() && runtime.is_write_blocked() {
            sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_MAX);
        }
        if !is_obsolete() {
            let step_ok = runtime.step(|machine, context| machine.ended(context, &request.id));
            Coordinators::after_step(&broker, &runtime, step_ok);
        }
    })
    .detach();
}

fn resolve(image: &MetadataImage, partitions: &Partitions) -> impl Iterator<Item = Unwritten> {
    partitions.iter().flat_map(move |(name, indexes)| {
        indexes
            .iter()
            .filter_map(move |index| Unwritten::find(image, name, *index))
    })
}

fn refresh(image: &MetadataImage, partitions: Vec<Unwritten>) -> Vec<Unwritten> {
    let find = |old: Unwritten| Unwritten::find(image, &old.topic.name, old.partition);
    partitions.into_iter().filter_map(find).collect()
}

/// Makes one attempt to write the marker to each partition. Returns the partitions to retry.
async fn write_once(
    broker: &Rc<BrokerShard>,
    marker: TxnMarker,
    attempt: Attempt,
    mut local: Vec<Unwritten>,
) -> Vec<Unwritten> {
    let mut remote: BTreeMap<i32, Vec<Unwritten>> = BTreeMap::new();
    let leader_of = |of: &Unwritten| of.topic.state(of.partition).map(|state| state.leader);
    let is_remote = |of: &mut Unwritten| leader_of(of).is_some_and(|id| id != broker.broker_id());
    for unwritten in local.extract_if(.., is_remote) {
        if let Some(leader) = leader_of(&unwritten) {
            remote.entry(leader).or_default().push(unwritten);
        }
    }
    let write_local = async {
        // The wait holds a mesh credit, so it must end even if the partition's followers or the bucket never respond.
        let deadline =
            (broker.is_cluster_node || has_diskless(&local)).then(|| now() + PEER_WAIT_MAX);
        let targets = local.iter().map(Unwritten::local_target);
        let results = append_markers(broker, marker, targets, deadline).await;
        to_retry(broker, local, results.iter().map(code_of))
    };
    let write_remote = remote
        .into_iter()
        .map(|(leader, partitions)| write_remote(broker, leader, marker, attempt, partitions));
    let (mut failed, others) = join(write_local, join_all(write_remote)).await;
    failed.extend(others.into_iter().flatten());
    failed
}

fn has_diskless(partitions: &[Unwritten]) -> bool {
    partitions.iter().any(|it| it.topic.config.is_diskless)
}

/// Sends the marker to the partitions of broker `leader`. Returns the partitions to retry.
async fn write_remote(
    broker: &BrokerShard,
    leader: i32,
    marker: TxnMarker,
    attempt: Attempt,
    partitions: Vec<Unwritten>,
) -> Vec<Unwritten> {
    let Some(channel) = broker.transaction_channel.get() else {
        return partitions;
    };
    // A journal is slow, so its markers must not delay the first attempts of other transactions.
    let attempt = if has_diskless(&partitions) {
        Attempt::Retry
    } else {
        attempt
    };
    let targets = partitions.iter().map(|unwritten| MarkerTarget {
        topic: unwritten.topic.name.clone(),
        partition: unwritten.partition,
        leader_epoch: unwritten.local_target().1,
    });
    let codes = channel
        .write_marker(leader, attempt, marker, targets.collect())
        .await;
    to_retry(broker, partitions, codes.into_iter())
}

/// Returns the partitions to retry: all that failed, except those that have seen a newer producer epoch.
///
/// In a cluster, an unknown partition is retried, because the metadata of its leader may lag. So is a marker that a
/// newer coordinator has fenced, until this broker learns that it was replaced.
fn to_retry(
    broker: &BrokerShard,
    mut partitions: Vec<Unwritten>,
    mut codes: impl Iterator<Item = i16>,
) -> Vec<Unwritten> {
    partitions.retain(|_| match codes.next() {
        Some(code::NONE | code::INVALID_PRODUCER_EPOCH) => false,
        Some(code::UNKNOWN_TOPIC_OR_PARTITION) => broker.is_cluster_node,
        _ => true,
    });
    partitions
}
