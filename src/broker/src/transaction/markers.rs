//! Completes a decided transaction by writing a marker to each of its partitions.
//!
//! The *decision* is the coordinator's record that prepares the commit or abort. [`write_markers`]
//! runs on the coordinator's shard once that record is appended. It retries until every partition
//! has committed its marker, and then notifies the coordinator. Each attempt looks up the
//! partitions' leaders again. If the coordinator is closed first, its successor starts over.
//!
//! Invariant: no marker is committed unless the decision is. Markers are therefore written once the
//! decision is committed. The exception is a partition that shares the coordinator's write-ahead
//! log, which becomes durable in order ([`commits_after`]).
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_backoff::Backoff;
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

/// The delay after a failed marker write.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));

/// A partition that needs a marker.
struct Unwritten {
    /// The topic's metadata at the last attempt.
    topic: Arc<Topic>,
    partition: i32,
}

impl Unwritten {
    /// Looks up a partition that needs a marker. Returns `None` for a deleted partition. Also
    /// returns `None` for a read-only broker's view of another cluster's topic, which accepts no
    /// produces.
    fn find(image: &MetadataImage, topic: &str, partition: i32) -> Option<Self> {
        let topic = image.topic(topic)?;
        if topic.is_bucket_view() || partition >= topic.partitions {
            return None;
        }
        Some(Self {
            topic: topic.clone(),
            partition,
        })
    }

    fn local_target(&self) -> LocalTarget {
        let state = self.topic.state(self.partition);
        LocalTarget {
            tp: TopicPartition::new(self.topic.id, self.partition),
            leader_epoch: state.map_or(-1, |state| state.leader_epoch),
        }
    }
}

/// Writes the markers of a decided transaction. The decision is in the coordinator's log below
/// `decision_end`.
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

    // Append the marker at once to the partitions that cannot commit before the decision.
    let (early, mut remaining): (Vec<_>, Vec<_>) = resolve(&broker.image(), &request.partitions)
        .partition(|unwritten| {
            let tp = unwritten.local_target().tp;
            commits_after(&broker.partitions.borrow(), runtime.partition(), tp)
        });
    // These markers are appended while the decision may be uncommitted, so that one fsync covers
    // both.
    let early_waits =
        append_markers_local(broker, marker, early.iter().map(Unwritten::local_target));

    let broker = broker.clone();
    let runtime = runtime.clone();
    let load_count = runtime.load_count();
    spawn("transaction markers", async move {
        // A reloaded coordinator has already restarted all pending marker writes.
        let is_obsolete =
            || runtime.load_count() != load_count || runtime.is_closed() || broker.is_stopping();

        // The other markers must wait until the decision is committed.
        if !mutant::is_injected(Mutant::MarkersBeforeDecision)
            && runtime
                .wait_committed_indefinitely(decision_end)
                .await
                .is_err()
        {
            return;
        }

        // Make the first attempt, and collect the partitions that failed.
        remaining = write_once(&broker, marker, Attempt::First, remaining).await;
        let early_results = wait_for_markers(early_waits, None).await;
        remaining.extend(to_retry(&broker, early, early_results.iter().map(code_of)));

        // Retry until every partition has its marker.
        let mut backoff = RETRY_BACKOFF;
        while !remaining.is_empty() {
            sleep(backoff.next_delay()).await;
            if is_obsolete() {
                return;
            }
            remaining = refresh(&broker.image(), remaining);
            remaining = write_once(&broker, marker, Attempt::Retry, remaining).await;
        }

        // Tell the coordinator that the transaction is complete, once it can write that record.
        while !is_obsolete() && runtime.is_write_blocked() {
            sleep(backoff.next_delay()).await;
        }
        if !is_obsolete() {
            let owner = runtime.inspect(|machine| machine.owner(&request.id));
            let step_ok = runtime.step_paid_by(owner.flatten(), |machine, context| {
                machine.ended(context, &request.id)
            });
            Coordinators::after_step(&broker, &runtime, step_ok);
        }
    })
    .detach();
}

/// Looks up the partitions of a transaction, leaving out the partitions that need no marker.
fn resolve(image: &MetadataImage, partitions: &Partitions) -> impl Iterator<Item = Unwritten> {
    partitions.iter().flat_map(move |(name, indexes)| {
        indexes
            .iter()
            .filter_map(move |index| Unwritten::find(image, name, *index))
    })
}

/// Looks up `partitions` again in newer metadata, leaving out the partitions that no longer need a
/// marker.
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
    // Move the partitions that other brokers lead from `local` to `remote`, by leader.
    let mut remote: BTreeMap<i32, Vec<Unwritten>> = BTreeMap::new();
    let leader_of = |unwritten: &Unwritten| {
        unwritten
            .topic
            .state(unwritten.partition)
            .map(|state| state.leader)
    };
    let is_remote =
        |unwritten: &mut Unwritten| leader_of(unwritten).is_some_and(|id| id != broker.broker_id());
    for unwritten in local.extract_if(.., is_remote) {
        if let Some(leader) = leader_of(&unwritten) {
            remote.entry(leader).or_default().push(unwritten);
        }
    }

    // Write to this broker's partitions and to all other leaders concurrently.
    let write_local = async {
        // The wait occupies a slot in the queue to another shard. It must therefore end even if the
        // partition's followers, or a diskless partition's object store, never respond.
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
    partitions
        .iter()
        .any(|unwritten| unwritten.topic.config.is_diskless)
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

    // Send markers for diskless partitions as a retry, which keeps them apart from first attempts.
    // Such a marker waits for the object store, and must not delay other transactions.
    let attempt = if has_diskless(&partitions) {
        Attempt::Retry
    } else {
        attempt
    };

    let targets = partitions.iter().map(|unwritten| MarkerTarget {
        topic: unwritten.topic.name.clone(),
        partition: unwritten.partition,
        leader_epoch: unwritten.local_target().leader_epoch,
    });
    let codes = channel
        .write_marker(leader, attempt, marker, targets.collect())
        .await;
    to_retry(broker, partitions, codes.into_iter())
}

/// Returns the partitions to retry, given each partition's error code. Every failure is retried,
/// unless the partition has seen a newer producer epoch.
///
/// An unknown partition is retried only in a cluster, where the metadata of its leader may lag. A
/// marker that a newer coordinator has fenced is retried until this broker learns that it was
/// replaced.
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
