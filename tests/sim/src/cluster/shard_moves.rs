//! Steps that move a topic's partitions between the shards of its nodes
//! (docs/scaling.md). The topic's `shard.width` must be 0.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_metadata::{Placement, PlacementReason};
use tailwater_shards::{Counter, ShardId, shard, sleep, spawn};

use super::fixture::{SimCluster, WAIT_MAX};

/// The guard of [`SimCluster::keep_moving`]. Dropping it ends the moves.
#[derive(Debug)]
#[must_use]
pub struct RepeatedMoves(Rc<Cell<bool>>);

impl Drop for RepeatedMoves {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

/// Places a topic one slot further. Ignores a failure, such as a concurrent change.
async fn shift(broker: &Broker, topic: &str) {
    let image = broker.image();
    let Some(topic) = image.topic(topic) else {
        return;
    };
    let placement = Placement {
        first: (topic.placement.first + 1) % image.slots(broker.log_shards()),
        ..topic.placement
    };
    let reason = PlacementReason::Requested;
    _ = Box::pin(broker.place_topic(topic.id, topic.placement, placement, reason)).await;
}

impl SimCluster {
    /// Runs `call` on the first shard of `node`, in the background.
    pub fn spawn_on_broker(&self, node: i32, call: impl AsyncFnOnce(Broker) + 'static) {
        let mut call = Some(call);
        self.for_each_broker(node, |broker| {
            if let Some(call) = call.take_if(|_| shard() == ShardId(0)) {
                spawn("test", Box::pin(call(broker.clone()))).detach();
            }
        });
    }

    /// Makes the client connections of `node` migrate between its shards, from its next startup.
    pub fn migrate_connections_every(&mut self, node: i32, interval: Duration) {
        self.node_mut(node).migration_interval = Some(interval);
    }

    /// Returns the number of partitions that have moved between the shards of `node`.
    pub fn shard_moves(&self, node: i32) -> u64 {
        self.counter(node, Counter::PartitionMoves)
    }

    /// Has `node` ask for a placement that moves all partitions of `topic`. Does not wait.
    pub fn request_shard_move(&mut self, node: i32, topic: &'static str) {
        self.note(format!("move {topic} to other shards"));
        self.spawn_on_broker(node, async move |broker| shift(&broker, topic).await);
    }

    /// Like [`Self::request_shard_move`], but waits until `node` has moved a partition.
    pub fn move_to_other_shard(&mut self, node: i32, topic: &'static str) {
        let before = self.shard_moves(node);
        self.request_shard_move(node, topic);
        self.wait_until("a partition has moved", WAIT_MAX, |cluster| {
            cluster.shard_moves(node) > before
        });
    }

    /// Has `node` ask for a new placement of `topic` after each `pause`.
    pub fn keep_moving(&self, node: i32, topic: &'static str, pause: Duration) -> RepeatedMoves {
        let is_wanted = Rc::new(Cell::new(true));
        let guard = RepeatedMoves(Rc::clone(&is_wanted));
        self.spawn_on_broker(node, async move |broker| {
            while is_wanted.get() {
                shift(&broker, topic).await;
                sleep(pause).await;
            }
        });
        guard
    }
}
