//! Completes a decided transaction by writing a marker to each of its partitions.
//!
//! The coordinator's shard retries until every partition has a durable marker, and then notifies the coordinator.
//! Markers for its own partitions are appended immediately, because they follow the decision in the same WAL. Markers
//! for other shards are sent once the decision is durable.

use std::collections::BTreeMap;
use std::rc::Rc;

use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use tailwater_group::Coordinator as Groups;
use tailwater_record::EndMarker;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{ShardId, sleep, spawn, wall_clock_ms};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{EndTransaction, Transactions};

use crate::BrokerError;
use crate::broker::Inner;
use crate::coordinator::{Coordinators, Hosted, Runtime};
use crate::messages::{ShardReply, ShardRequest};
use crate::producer_state::TransactionEnd;

use crate::until::{Position, Until};

/// The initial backoff after a failed marker write. It doubles with each failure.
const AGAIN_MIN: Duration = Duration::from_millis(5);
/// The maximum backoff after a failed marker write.
const AGAIN_MAX: Duration = Duration::from_secs(1);

/// A transaction marker with the partitions to write it to.
#[derive(Clone, Debug)]
pub(crate) struct Ending {
    pub(crate) end: TransactionEnd,
    /// The client's `transaction.version`.
    pub(crate) version: i8,
    pub(crate) tps: Vec<TopicPartition>,
}

/// The result for each partition.
type Ended = Vec<Result<(), BrokerError>>;

/// Writes the markers of a decided transaction. The decision is in the coordinator's log below offset `durable`.
pub(super) fn carry_out(
    broker: &Rc<Inner>,
    runtime: &Rc<Runtime<Transactions>>,
    work: EndTransaction,
    durable: i64,
) {
    let ending = Ending {
        end: TransactionEnd {
            producer_id: work.producer_id,
            epoch: work.epoch,
            marker: EndMarker {
                commits: work.commits,
                coordinator_epoch: runtime.partition().log().leader_epoch(),
            },
            token: work.token,
        },
        version: i8::try_from(work.version).unwrap_or(i8::MAX),
        tps: tps_of(broker, &work),
    };
    let mut shares = shares(broker, ending.tps.iter().copied());
    let mut own = shares.remove(&broker.shard).map(|tps| {
        let own = Ending { tps, ..ending };
        (own.tps.clone(), end_here(broker, own))
    });
    let (broker, runtime) = (broker.clone(), runtime.clone());
    let machine = runtime.machine();
    // A reloaded coordinator has already restarted all pending marker writes.
    let is_over = move |broker: &Inner, runtime: &Runtime<Transactions>| {
        runtime.machine() != machine || runtime.is_closed() || broker.is_stopping()
    };
    spawn("transaction end", async move {
        let decided = Until::durable(&broker, runtime.partition().position(durable));
        if !planted::is(Planted::MarkersBeforeDecision) && decided.await.is_err() {
            return;
        }
        let mut left: Vec<TopicPartition> = shares.into_values().flatten().collect();
        let mut wait = AGAIN_MIN;
        loop {
            let tps = std::mem::take(&mut left);
            let others = Ending {
                tps: tps.clone(),
                ..ending
            };
            left = failed(&tps, &end_in(&broker, others).await);
            if let Some((tps, ended)) = own.take() {
                left.extend(failed(&tps, &ended.await));
            }
            if left.is_empty() {
                break;
            }
            sleep(wait).await;
            wait = (wait * 2).min(AGAIN_MAX);
            if is_over(&broker, &runtime) {
                return;
            }
        }
        while runtime.is_disk_full() {
            sleep(AGAIN_MAX).await;
        }
        if is_over(&broker, &runtime) {
            return;
        }
        let sound = runtime.step(|machine, moment| machine.ended(moment, &work.id, work.token));
        Coordinators::follow(&broker, &runtime, sound);
    })
    .detach();
}

/// Returns the partitions that need a marker. Deleted partitions need none, nor do shadow topics, which accept no
/// produces.
fn tps_of(broker: &Inner, work: &EndTransaction) -> Vec<TopicPartition> {
    let image = broker.image();
    let topics = work.partitions.iter();
    let tps = topics.filter_map(|(name, partitions)| {
        let topic = image.topic(name).filter(|topic| topic.shadow().is_none())?;
        let own = partitions.iter().filter(|own| **own < topic.partitions);
        Some(own.map(|own| TopicPartition::new(topic.id, *own)))
    });
    tps.flatten().collect()
}

fn shares(
    broker: &Inner,
    tps: impl Iterator<Item = TopicPartition>,
) -> BTreeMap<ShardId, Vec<TopicPartition>> {
    let mut shares: BTreeMap<ShardId, Vec<TopicPartition>> = BTreeMap::new();
    for tp in tps {
        shares.entry(broker.owner(tp)).or_default().push(tp);
    }
    shares
}

/// Returns the partitions to retry: all that failed, except those that were deleted or have seen a newer epoch.
fn failed(tps: &[TopicPartition], ended: &Ended) -> Vec<TopicPartition> {
    let is_over = |result: &Result<(), BrokerError>| match result {
        Ok(()) => true,
        Err(error) => matches!(
            error,
            BrokerError::UnknownTopicOrPartition
                | BrokerError::InvalidProducerEpoch { .. }
                | BrokerError::TransactionCoordinatorFenced { .. }
        ),
    };
    let all = tps.iter().zip(ended);
    let failed = all.filter(|(_, result)| !is_over(result));
    failed.map(|(tp, _)| *tp).collect()
}

/// Writes a marker to partitions on any shards. Returns one result per partition, in order.
pub(crate) async fn end_in(broker: &Rc<Inner>, ending: Ending) -> Ended {
    let shares = shares(broker, ending.tps.iter().copied());
    let asked = shares.into_iter().map(|(owner, tps)| {
        let share = Ending {
            tps: tps.clone(),
            ..ending
        };
        async move {
            let ended = if owner == broker.shard {
                end_here(broker, share).await
            } else {
                let request = ShardRequest::EndTransaction(Box::new(share));
                match broker.call(owner, request).await {
                    Ok(ShardReply::TransactionEnded(ended)) => ended,
                    _ => tps.iter().map(|_| Err(BrokerError::ShuttingDown)).collect(),
                }
            };
            tps.into_iter().zip(ended)
        }
    });
    let mut ended: BTreeMap<TopicPartition, Result<(), BrokerError>> =
        join_all(asked).await.into_iter().flatten().collect();
    let of = |tp: &TopicPartition| ended.remove(tp).unwrap_or(Ok(()));
    ending.tps.iter().map(of).collect()
}

/// Appends a marker to partitions of this shard, in call order. The future completes when the markers are durable.
pub(crate) fn end_here(broker: &Rc<Inner>, ending: Ending) -> LocalBoxFuture<'static, Ended> {
    let mut until = Until::new(broker);
    let mut ended = Vec::with_capacity(ending.tps.len());
    for tp in &ending.tps {
        ended.push(end_one(broker, *tp, &ending).map(|position| until.positions.push(position)));
    }
    async move {
        if !until.positions.is_empty()
            && let Err(error) = until.await
        {
            let refuse = |outcome: Result<(), _>| outcome.and(Err(error.clone()));
            ended = ended.into_iter().map(refuse).collect();
        }
        ended
    }
    .boxed_local()
}

fn end_one(
    broker: &Rc<Inner>,
    tp: TopicPartition,
    ending: &Ending,
) -> Result<Position, BrokerError> {
    let partition = broker.partitions.borrow().find(tp)?;
    partition.topic().check_own()?;
    let image = broker.image();
    let is_of_groups = image
        .topic(Groups::TOPIC.name)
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
    Ok(Position::Records(partition, offset))
}
