//! Changes the placements of the topics all through a history, so that their partitions move
//! between the shards of every node.

use std::time::Duration;

use tailwater_server::LogShards;
use tailwater_shards::{ShardId, shard};

use crate::choices::Rng;
use crate::cluster::SimCluster;
use crate::moves::{self, PlacementChange};

/// The schedule of a history's changes of placement.
pub(super) struct PlacementSchedule {
    rng: Rng,
    /// The longest time between two changes.
    pause_max_ms: u64,
    /// The cluster's age at the next change.
    next_change: Duration,
}

impl PlacementSchedule {
    /// Returns the schedule of the history of `seed`, or `None` if it has no moves.
    pub(super) fn of_seed(seed: u64) -> Option<Self> {
        let mut rng = moves::generator(seed)?;
        Some(Self {
            pause_max_ms: rng.pick(&[60, 200, 600]),
            rng,
            next_change: Duration::ZERO,
        })
    }

    /// Gives some nodes fewer log shards than shards, and lets the connections of some migrate.
    pub(super) fn configure(&mut self, cluster: &mut SimCluster) {
        for node in cluster.node_ids() {
            if self.rng.one_in(3) {
                cluster.config_mut(node).log_shards = LogShards::Fixed(self.rng.pick(&[1, 2]));
            }
            if self.rng.one_in(2) {
                let interval = Duration::from_millis(self.rng.pick(&[20, 200]));
                cluster.migrate_connections_every(node, interval);
            }
        }
    }

    /// Has a random node request a change, if one is due.
    pub(super) fn poll(&mut self, cluster: &SimCluster) {
        if cluster.elapsed() < self.next_change {
            return;
        }
        let pause = Duration::from_millis(self.rng.below(self.pause_max_ms));
        self.next_change = cluster.elapsed() + pause;

        let node = self.rng.pick(&cluster.node_ids().collect::<Vec<_>>());
        let change = PlacementChange::choose(&mut self.rng);
        if cluster.is_ready(node) {
            cluster.for_each_broker(node, |broker| {
                if shard() == ShardId(0) {
                    change.request(broker);
                }
            });
        }
    }
}
