//! The fetchers with which the follower replicas of a shard (a per-core thread) copy their leaders'
//! logs.
//!
//! [`run_replica_fetchers`] waits for replicas whose role or leader has changed, and gives each to
//! the right *fetcher*: a task with one connection to one leader. For each leader, a shard has one
//! fetcher for its in-sync replicas and another for the replicas that are catching up, so that
//! catching up never delays an acknowledgement.
//!
//! If the leader has more shards, there is such a pair for each of the leader's shards on which the
//! metadata places some of the partitions. The leader thus forwards a fetch to another shard only
//! while a partition is not where the metadata places it.
//!
//! - `assignment` holds a fetcher's partitions, and which of them have changed or are paused.
//! - `fetcher` runs the rounds: wait for the disk, send a fetch, apply the response.
//! - `pipeline` lets further responses overlap with the wait for the disk, within a window.
//! - `session` builds incremental requests, and matches responses to them.
//! - `connection` sends a fetch, and interrupts it when the partitions change.
//! - `memory` limits the responses that the fetchers hold.
//! - `response` validates what the leader returned for a partition, and `replica` applies it to the
//!   log.
//!
//! # Invariants
//!
//! - A fetch offset acknowledges all records below it, so those records must be stored before it is
//!   sent.
//! - A response changes a replica only in the leader epoch, and at the offset, for which it was
//!   requested.

mod assignment;
mod connection;
mod error;
mod fetcher;
mod memory;
mod pipeline;
mod replica;
mod response;
mod session;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::rc::Rc;
use tailwater_partition::Partition;

use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_broker::Broker;
use tailwater_metadata::BrokerRegistration;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{ShardId, Task, spawn};
use tailwater_storage::TopicPartition;

use self::assignment::{Assignment, FetcherId};
use self::fetcher::Fetcher;
use self::memory::FetcherMemory;
use crate::{PeerConnection, PeerConnector, PeerError};

/// The most replicas of a shard that *attach* at a time: they load their state from tiered storage,
/// because the leader has moved their next records there. Further ones wait.
const ATTACHES_MAX: u64 = 16;

/// Replicates the partitions that the current shard follows, until the future is dropped. Fetched
/// records that are not yet stored use at most `memory_bytes`, plus two larger responses.
pub fn run_replica_fetchers(
    broker: Broker,
    peers: PeerConnector,
    memory_bytes: u64,
) -> LocalBoxFuture<'static, ()> {
    let local = broker.clone();
    let connect = move |leader: BrokerRegistration, shard| {
        let peers = peers.clone();
        let cluster_id = local.quorum_id();
        async move { peers.connect_to_broker(cluster_id, &leader, shard).await }.boxed_local()
    };
    Box::pin(run(broker, Box::new(connect), memory_bytes))
}

/// A function that opens a connection to a shard of a leader.
type Connect = dyn Fn(
    BrokerRegistration,
    ShardId,
) -> LocalBoxFuture<'static, Result<PeerConnection, PeerError>>;

async fn run(broker: Broker, connect: Box<Connect>, memory_bytes: u64) {
    let mut fetchers = Fetchers {
        shared: Rc::new(Shared {
            broker,
            connect,
            memory: FetcherMemory::new(memory_bytes),
            attaches: Semaphore::new(ATTACHES_MAX),
        }),
        running: BTreeMap::new(),
        assigned: BTreeMap::new(),
    };

    loop {
        for tp in fetchers.shared.broker.changed_replicas().await {
            fetchers.reassign(tp);
        }
        fetchers.close_unused();
    }
}

/// The state that all fetchers of a shard share.
struct Shared {
    broker: Broker,
    connect: Box<Connect>,
    memory: FetcherMemory,
    attaches: Semaphore,
}

/// A fetcher's task, and the partitions that it follows.
struct RunningFetcher {
    assignment: Rc<Assignment>,
    task: Task<()>,
}

/// A partition that this shard follows, and the fetcher that it belongs to.
struct Followed {
    fetcher: FetcherId,
    partition: Rc<Partition>,
    leader_epoch: i32,
}

/// The fetchers of one shard.
struct Fetchers {
    shared: Rc<Shared>,
    running: BTreeMap<FetcherId, RunningFetcher>,
    /// The fetcher of each followed partition.
    assigned: BTreeMap<TopicPartition, FetcherId>,
}

impl Fetchers {
    /// Gives a partition to the fetcher that its current state calls for, if any.
    fn reassign(&mut self, tp: TopicPartition) {
        let followed = self.followed(tp);

        // Take the partition from its previous fetcher, unless it stays there.
        let next_fetcher = followed.as_ref().map(|followed| followed.fetcher);
        if let Some(previous) = self.assigned.remove(&tp)
            && Some(previous) != next_fetcher
        {
            self.running[&previous].assignment.remove(tp);
        }

        // Give it to its new fetcher, and start that one if necessary.
        let Some(followed) = followed else {
            return;
        };
        self.assigned.insert(tp, followed.fetcher);
        let running = self.running.entry(followed.fetcher).or_insert_with(|| {
            let assignment = Rc::new(Assignment::new(followed.fetcher));
            let fetcher = Fetcher::new(Rc::clone(&self.shared), Rc::clone(&assignment));
            let task = spawn("replica fetcher", Box::pin(fetcher.run()));
            RunningFetcher { assignment, task }
        });
        running
            .assignment
            .insert(followed.partition, followed.leader_epoch);
    }

    /// Returns how this shard follows `tp`, or `None` if it does not.
    fn followed(&self, tp: TopicPartition) -> Option<Followed> {
        let partition = self.shared.broker.replica(tp)?;
        let leader = partition.followed_leader()?;
        if partition.is_moving() {
            return None;
        }

        // Find the leader's shard on which the metadata places the partition.
        let image = self.shared.broker.image();
        let topic = image.topic_by_id(tp.topic)?;
        let registration = image
            .cluster()
            .and_then(|cluster| cluster.broker(leader.broker_id));
        let leader_shards = registration.map_or(1, |broker| broker.identity.log_shards.max(1));
        let slots = image.slots(leader_shards);
        let fetcher = FetcherId {
            leader_id: leader.broker_id,
            leader_shard: topic.placed_shard(tp.partition, slots, leader_shards),
            is_in_sync: leader.is_in_sync,
        };
        Some(Followed {
            fetcher,
            partition,
            leader_epoch: leader.leader_epoch,
        })
    }

    /// Forgets the fetchers that have no partitions. Their tasks are left to end by themselves,
    /// because a truncation must not be cancelled.
    fn close_unused(&mut self) {
        let unused = self
            .running
            .extract_if(.., |_, fetcher| fetcher.assignment.is_empty());
        for (_, fetcher) in unused {
            fetcher.task.detach();
        }
        self.shared.memory.set_fetcher_count(self.running.len());
    }
}
