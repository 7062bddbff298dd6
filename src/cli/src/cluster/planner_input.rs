//! Reads from a cluster what is needed to place its replicas on brokers, and computes the
//! placement. `cluster rebalance` and `cluster decommission` call [`PlannerInput::read`] and then
//! [`PlannerInput::plan`].
//!
//! - The *planner* is the algorithm in `tailwater_metadata` that places the replicas.
//! - A *usable* broker is one on which the planner may put new replicas.
//! - A *cordoned* broker is configured to get no new replicas (KIP-1066).
//! - A broker in *maintenance* is configured to lead no partitions.
//! - A *diskless* partition has its records in object storage, and has only one replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_client::{BrokerUsage, TopicPartition, block_on};
use tailwater_metadata::config::{LEADER_RACK_CONFIG, STORAGE_MODE_CONFIG};
use tailwater_metadata::planner::{
    self, Assignment, Goal, PlannedBroker, PlannedDisk, PlannedPartition, Unplaced,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;

use super::snapshot::{CORDONED, MAINTENANCE, Snapshot};

const DISK_LIMIT: &str = "balancer.disk.max.percent";
/// The limit for brokers that lack [`DISK_LIMIT`].
const DISK_PERCENT_MAX: f64 = 85.0;

/// The brokers and partitions of a cluster, as they are once the ongoing reassignments are
/// complete.
#[derive(Default)]
pub(super) struct PlannerInput {
    brokers: BTreeMap<i32, PlannedBroker>,
    pub(super) partitions: BTreeMap<TopicPartition, PlannedPartition>,
    pub(super) in_maintenance: BTreeSet<i32>,
}

impl PlannerInput {
    /// Reads the topics' placement settings, and each running broker's settings and usage.
    pub(super) fn read(
        client: &mut BlockingClient,
        snapshot: &Snapshot,
        goal: Goal<'_>,
    ) -> anyhow::Result<Self> {
        let mut input = Self::default();

        let names = Vec::from_iter(snapshot.cluster.topics.keys().map(|name| &**name));
        let racks = block_on(client.topic_config_values(&names, LEADER_RACK_CONFIG))?;
        let modes = block_on(client.topic_config_values(&names, STORAGE_MODE_CONFIG))?;
        for (name, replicas) in snapshot.assignment() {
            let rack = racks.get(&*name.topic).filter(|rack| !rack.is_empty());
            let partition = PlannedPartition {
                replicas,
                leader_rack: rack.map(|rack| Arc::from(&**rack)),
                has_fixed_factor: modes
                    .get(&*name.topic)
                    .is_some_and(|mode| mode == "diskless"),
                ..PlannedPartition::default()
            };
            input.partitions.insert(name, partition);
        }

        // A fenced broker stays unusable. A running broker is usable unless it is cordoned.
        for (&id, broker) in snapshot.brokers() {
            let mut planned = PlannedBroker {
                rack: broker.rack.clone(),
                is_usable: false,
                disk: None,
            };
            if snapshot.cluster.brokers.contains_key(&id) {
                let configs =
                    block_on(client.broker_configs(id, &[CORDONED, MAINTENANCE, DISK_LIMIT]))?;
                planned.is_usable = configs.get(CORDONED).is_none_or(|dirs| dirs != "*");
                if configs
                    .get(MAINTENANCE)
                    .is_some_and(|value| value == "true")
                {
                    input.in_maintenance.insert(id);
                    // A diskless partition's only replica must lead, so the controller would reject
                    // its move to this broker. If any topic is diskless, place nothing on this
                    // broker.
                    planned.is_usable &= !modes.values().any(|mode| mode == "diskless");
                }

                let usage = block_on(client.broker_usage(id, None))?;
                let percent_max = configs.get(DISK_LIMIT).and_then(|value| value.parse().ok());
                planned.disk = disk(&usage, goal, percent_max.unwrap_or(DISK_PERCENT_MAX));
                if matches!(goal, Goal::Load(_))
                    && usage
                        .replicas
                        .values()
                        .any(|(_, traffic)| traffic.is_none())
                {
                    notice!(
                        "warning: broker {id} does not report traffic, so only its sizes count"
                    );
                }
                input.add_loads(&usage);
            }
            input.brokers.insert(id, planned);
        }
        Ok(input)
    }

    /// Adds a broker's replicas to their partitions' loads. Traffic is summed over the replicas,
    /// and the size is that of the largest replica.
    fn add_loads(&mut self, usage: &BrokerUsage) {
        for (name, (size_bytes, traffic)) in &usage.replicas {
            let Some(partition) = self.partitions.get_mut(name) else {
                continue;
            };
            let load = &mut partition.load;
            let traffic = traffic.unwrap_or_default();
            load.in_bytes_per_s += traffic.in_bytes_per_s as f64;
            load.out_bytes_per_s += traffic.out_bytes_per_s as f64;
            // Only a diskless partition has a fixed replication factor. It moves without its data,
            // so its size stays 0.
            if !partition.has_fixed_factor {
                load.size_bytes = load.size_bytes.max(*size_bytes as f64);
            }
        }
    }

    /// Returns the new replicas of the partitions that must change, or the first partition that
    /// cannot be placed.
    pub(super) fn plan(&self, goal: Goal<'_>) -> Result<Assignment, Unplaced> {
        let plan = planner::plan(&self.brokers, &self.partitions, goal);
        for id in plan.overloaded {
            notice!(
                "warning: broker {id} keeps more than its share, because of racks, disks, the \
                 throttle or a large or hot partition"
            );
        }

        match plan.unplaced.into_iter().next() {
            Some(unplaced) => Err(unplaced),
            None => Ok(plan.changed),
        }
    }
}

/// Returns a broker's disk, if it reports one. Balancing by load stays within `percent_max`. The
/// other goals may be urgent, and only need the free space.
fn disk(usage: &BrokerUsage, goal: Goal<'_>, percent_max: f64) -> Option<PlannedDisk> {
    let total = usage.total_bytes as f64;
    let free = usage.free_bytes as f64;
    let (used_bytes, limit_bytes) = match goal {
        Goal::Load(_) => (total - free, total * percent_max / 100.0),
        _ => (0.0, free),
    };
    (usage.total_bytes > 0).then_some(PlannedDisk {
        used_bytes,
        limit_bytes,
    })
}
