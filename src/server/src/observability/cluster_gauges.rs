//! The gauges that describe a cluster node's replicas and its view of the cluster, for `/metrics`.
//!
//! Every *shard* (server thread) runs [`publish_replicas`], and shard 0 also runs
//! [`publish_controller`]. Once a second, these tasks store their values in [`ClusterGauges`]. A
//! scrape only reads the stored values, so it never waits for a shard.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_cluster::Node;
use tailwater_metadata::balancer::BalancerState;
use tailwater_metadata::{MetadataImage, NO_LEADER};
use tailwater_partition::ReplicationStats;
use tailwater_shards::{ShardId, clock_state, host_clock_ms, is_clock_trusted, now, sleep};

use crate::NodeStatus;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a node's replicas. A partition's health is counted only by its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaGauges {
    /// The number of replicas.
    pub replicas: u64,
    /// The number of replicas that lead.
    pub leaders: u64,
    /// The number of partitions whose ISR is smaller than their replication factor.
    pub under_replicated: u64,
    /// The number of partitions whose ISR is smaller than `min.insync.replicas`.
    pub under_min_isr: u64,
    /// The most offsets by which a follower is behind this node.
    pub follower_lag_max: i64,
}

impl ReplicaGauges {
    /// Returns the contribution of one replica.
    fn of(stats: ReplicationStats) -> Self {
        let count = |is_counted| u64::from(stats.is_leader && is_counted);
        Self {
            replicas: 1,
            leaders: count(true),
            under_replicated: count(stats.isr_size < stats.replication_factor),
            under_min_isr: count(stats.isr_size < stats.min_isr),
            follower_lag_max: stats.follower_lag_max,
        }
    }

    fn merge(self, other: Self) -> Self {
        Self {
            replicas: self.replicas + other.replicas,
            leaders: self.leaders + other.leaders,
            under_replicated: self.under_replicated + other.under_replicated,
            under_min_isr: self.under_min_isr + other.under_min_isr,
            follower_lag_max: self.follower_lag_max.max(other.follower_lag_max),
        }
    }
}

/// The state of the whole cluster, as one node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ControllerGauges {
    /// Whether this node is the active controller.
    pub is_active_controller: bool,
    /// The latest Raft term that this node knows of.
    pub raft_term: u64,
    /// The version of the metadata that the shards have applied.
    pub metadata_version: u64,
    /// The number of registered brokers that are not fenced.
    pub active_brokers: usize,
    /// The number of registered brokers that are fenced.
    pub fenced_brokers: usize,
    /// The number of partitions without a leader.
    pub offline_partitions: usize,
    /// On the active controller, the number of replica moves that the automatic balancer has in
    /// progress.
    pub balancer_moves: usize,
    /// On the active controller, whether the balancer needs an operator.
    pub is_balancer_blocked: bool,
    /// Whether most nodes confirm the host's clock. Otherwise nothing expires on this node.
    pub is_clock_trusted: bool,
    /// How far the host's clock is ahead of the majority's time, if that time is known.
    pub clock_skew_ms: Option<i64>,
}

impl ControllerGauges {
    /// Computes the gauges that depend only on the metadata.
    fn of(image: &MetadataImage) -> Self {
        let brokers = || {
            image
                .cluster()
                .into_iter()
                .flat_map(|cluster| cluster.brokers())
        };
        let states = image.topics().flat_map(|topic| &topic.states);
        Self {
            metadata_version: image.version(),
            active_brokers: brokers().filter(|broker| !broker.is_fenced).count(),
            fenced_brokers: brokers().filter(|broker| broker.is_fenced).count(),
            offline_partitions: states.filter(|state| state.leader == NO_LEADER).count(),
            ..Self::default()
        }
    }
}

/// The latest published gauges, readable from any thread.
#[derive(Debug, Default)]
pub struct ClusterGauges {
    replicas: Mutex<BTreeMap<ShardId, ReplicaGauges>>,
    controller: Mutex<ControllerGauges>,
}

impl ClusterGauges {
    /// Returns the state of the replicas of all shards.
    pub fn replicas(&self) -> ReplicaGauges {
        let shards = self.replicas.lock().unwrap_or_else(PoisonError::into_inner);
        let shards = shards.values().copied();
        shards.fold(ReplicaGauges::default(), ReplicaGauges::merge)
    }

    /// Returns the state of the cluster.
    pub fn controller(&self) -> ControllerGauges {
        *self
            .controller
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Publishes the state of one shard's replicas. Never returns, and skips a round instead of waiting
/// for the lock.
pub(crate) async fn publish_replicas(status: Arc<NodeStatus>, broker: Broker, shard: ShardId) {
    loop {
        let replicas = broker.replication_stats().map(ReplicaGauges::of);
        let total = replicas.fold(ReplicaGauges::default(), ReplicaGauges::merge);
        if let Ok(mut shards) = status.gauges.replicas.try_lock() {
            shards.insert(shard, total);
        }
        sleep(PUBLISH_INTERVAL).await;
    }
}

/// Like [`publish_replicas`], for the state of the cluster. Runs on shard 0.
pub(crate) async fn publish_controller(status: &NodeStatus, broker: &Broker, node: &Node) -> ! {
    let mut gauges = ControllerGauges::default();
    loop {
        // Counting visits every partition, so count only when the metadata has changed.
        if broker.image().version() != gauges.metadata_version {
            gauges = ControllerGauges::of(&broker.image());
        }

        gauges.is_active_controller = node.is_active_controller();
        gauges.raft_term = node.raft_term();
        let balancer = node.balancer_status();
        gauges.balancer_moves = balancer.as_ref().map_or(0, |status| status.moves.len());
        gauges.is_balancer_blocked =
            balancer.is_some_and(|status| status.state == BalancerState::Blocked);

        gauges.is_clock_trusted = is_clock_trusted();
        let majority_time = clock_state().majority_time();
        gauges.clock_skew_ms =
            majority_time.map(|time| host_clock_ms().saturating_sub(time.unix_ms_at(now())));

        if let Ok(mut published) = status.gauges.controller.try_lock() {
            *published = gauges;
        }
        sleep(PUBLISH_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaders_count_unhealthy_partitions() {
        let replica = |(is_leader, isr_size, follower_lag_max)| ReplicationStats {
            is_leader,
            leader: 1,
            replication_factor: 3,
            isr_size,
            min_isr: 2,
            follower_lag_max,
        };
        let all = [(true, 3, 0), (true, 2, 7), (true, 1, 5), (false, 1, 0)].map(replica);
        let total = all.into_iter().map(ReplicaGauges::of);
        let expected = ReplicaGauges {
            replicas: 4,
            leaders: 3,
            under_replicated: 2,
            under_min_isr: 1,
            follower_lag_max: 7,
        };
        assert_eq!(total.reduce(ReplicaGauges::merge), Some(expected));
    }
}
