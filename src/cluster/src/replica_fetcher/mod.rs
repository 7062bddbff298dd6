//! Followers' fetchers. Each shard has one per leader for its in-sync replicas, and one per leader for the replicas that
//! are catching up, so that those never delay an acknowledgement. If the leader has a different shard count, there is
//! such a pair for each of its shards that leads some of the partitions. A fetch then never needs the leader's mesh,
//! whose credits are held by the produce requests that wait for it.
//!
//! - `assignment` holds a fetcher's partitions, and which of them have changed or are paused.
//! - `fetcher` runs the rounds: wait for the disk, send a fetch, apply the response.
//! - `pipeline` lets further fetches overlap with the wait for the disk.
//! - `session` builds incremental requests, and matches responses to them.
//! - `connection` sends a fetch, and interrupts it when the partitions change.
//! - `memory` limits the responses that the fetchers hold.
//! - `response` validates what the leader returned for a partition, and `replica` applies it to the log.
//!
//! # Invariants
//!
//! - A fetch offset is both the log end offset and stored, because it acknowledges all records below it.
//! - A response changes a replica only in the leader epoch, and at the offset, for which it was requested.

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
mod tests;

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_broker::Broker;
use tailwater_metadata::BrokerRegistration;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{ShardId, Task, spawn};
use tailwater_storage::{TopicPartition, owner};

use self::assignment::{Assignment, FetcherId};
use self::fetcher::Fetcher;
use self::memory::FetcherMemory;
use crate::{PeerConnection, PeerConnector, PeerError};

/// The most replicas of a shard that load their state from the bucket at a time. Further ones wait.
const ATTACHES_MAX: u64 = 16;

/// Replicates the partitions that the current shard follows, until the future is dropped. Fetched records that are not
/// yet stored use at most `memory_bytes`, plus two larger responses.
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

/// What all fetchers of a shard use.
struct Shared {
    broker: Broker,
    connect: Box<Connect>,
    memory: FetcherMemory,
    attaches: Semaphore,
}

/// The fetchers of one shard.
struct Fetchers {
    shared: Rc<Shared>,
    running: BTreeMap<FetcherId, (Rc<Assignment>, Task<()>)>,
    /// The fetcher of each followed partition.
    assigned: BTreeMap<TopicPartition, FetcherId>,
}

impl Fetchers {
    /// Gives a partition to the fetcher that its current state calls for, if any.
    fn reassign(&mut self, tp: TopicPartition) {
        let followed = self.shared.broker.replica(tp).and_then(|partition| {
            let leader = partition.followed_leader()?;
            let image = self.shared.broker.image();
            let registration = image.cluster().and_then(|of| of.broker(leader.broker_id));
            let shards = registration.map_or(1, |of| of.identity.shards.max(1));
            let id = FetcherId {
                leader_id: leader.broker_id,
                leader_shard: owner(tp, shards),
                is_in_sync: leader.is_in_sync,
            };
            Some((id, partition, leader.leader_epoch))
        });
        let id = followed.as_ref().map(|(id, ..)| *id);
        if let Some(before) = self.assigned.remove(&tp).filter(|of| Some(*of) != id) {
            self.running[&before].0.remove(tp);
        }
        let Some((id, partition, leader_epoch)) = followed else {
            return;
        };
        self.assigned.insert(tp, id);
        let (assignment, _) = self.running.entry(id).or_insert_with(|| {
            let assignment = Rc::new(Assignment::new(id));
            let fetcher = Fetcher::new(Rc::clone(&self.shared), Rc::clone(&assignment));
            (
                assignment,
                spawn("replica fetcher", Box::pin(fetcher.run())),
            )
        });
        assignment.insert(partition, leader_epoch);
    }

    /// Ends the fetchers that have no partitions. They stop by themselves, because a truncation must not be cancelled.
    fn close_unused(&mut self) {
        let unused = self.running.extract_if(.., |_, (of, _)| of.is_empty());
        for (_, (_, task)) in unused {
            task.detach();
        }
        self.shared.memory.set_fetcher_count(self.running.len());
    }
}
