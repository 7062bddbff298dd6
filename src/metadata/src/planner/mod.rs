//! Chooses new replicas for partitions, for both the [balancer](crate::balancer) and the `cluster`
//! commands.
//!
//! In order of priority, a plan keeps disks within their limits, spreads each partition's replicas
//! over racks, puts its preferred leader into its leader rack, and balances the brokers. It changes
//! nothing that its goal does not require.
//!
//! [`plan`] is a pure function that edits a copy of the current assignment in greedy steps.
//! `placement` has the steps that place and count replicas, `leaders` evens out the preferred
//! leaders, and `weights` balances by size and traffic.

mod leaders;
mod placement;
#[cfg(test)]
mod tests;
mod weights;

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_codec::TopicPartition;

use self::placement::Placement;

/// The most partitions that are compared to choose one move, which keeps planning fast in large
/// clusters.
const CANDIDATES_MAX: usize = 256;

/// The replicas of each partition. The first is the preferred leader.
pub type Assignment = BTreeMap<TopicPartition, Vec<i32>>;

/// A registered broker.
#[derive(Clone, Debug)]
pub struct PlannedBroker {
    /// `broker.rack`.
    pub rack: Option<String>,
    /// Whether the broker can take new replicas.
    pub is_usable: bool,
    /// Its disk, or `None` to assume that every replica fits.
    pub disk: Option<PlannedDisk>,
}

/// The space on a broker's disk.
#[derive(Clone, Copy, Debug)]
pub struct PlannedDisk {
    /// The space in use once the ongoing reassignments have copied their data.
    pub used_bytes: f64,
    /// The maximum usage after the plan.
    pub limit_bytes: f64,
}

/// A partition before the plan.
#[derive(Clone, Debug, Default)]
pub struct PlannedPartition {
    /// Its replicas once an ongoing reassignment is complete.
    pub replicas: Vec<i32>,
    /// Its size and traffic.
    pub load: PartitionLoad,
    /// The topic's `leader.rack`.
    pub leader_rack: Option<Arc<str>>,
    /// Whether it keeps its number of replicas whatever the goal, as a diskless partition does.
    pub has_fixed_factor: bool,
    /// Whether the plan must leave it as it is. Its load still counts.
    pub is_pinned: bool,
}

/// The size and client traffic of a partition.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartitionLoad {
    /// The local size of one replica.
    pub size_bytes: f64,
    /// The produce rate.
    pub in_bytes_per_s: f64,
    /// The consumers' fetch rate.
    pub out_bytes_per_s: f64,
}

impl PartitionLoad {
    /// Returns the bytes per second that the replica at `position` among `replicas` receives and
    /// sends. The first also sends to the consumers and the followers.
    pub(crate) fn replica_traffic(&self, position: usize, replicas: usize) -> f64 {
        match position {
            0 => self.in_bytes_per_s * replicas as f64 + self.out_bytes_per_s,
            _ => self.in_bytes_per_s,
        }
    }
}

/// The objective of a plan.
#[derive(Clone, Copy, Debug)]
pub enum Goal<'a> {
    /// Enforce the rack constraints, and balance the usable brokers' numbers of replicas and
    /// preferred leaders.
    Rebalance {
        /// The number of replicas that every partition gets, or `None` to keep it.
        replication_factor: Option<usize>,
    },
    /// Move all replicas off these brokers, and no others.
    Drain(&'a [i32]),
    /// Only enforce the rack constraints.
    Racks,
    /// Enforce the rack constraints and disk limits, and balance size, traffic, and replica and
    /// leader counts.
    Load(LoadGoal),
}

/// The parameters of [`Goal::Load`].
#[derive(Clone, Copy, Debug)]
pub struct LoadGoal {
    /// The tolerated load difference between two brokers, as a fraction of the mean. It must be
    /// positive.
    pub tolerance: f64,
    /// The most steps, each of which moves one replica or leadership.
    pub steps_max: usize,
    /// The write rate above which a partition is not copied, because a throttled copy would not
    /// catch up.
    pub in_bytes_per_s_max: f64,
}

/// A partition with a replica that cannot be placed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unplaced {
    /// Every usable broker has a replica already.
    #[error(
        "too few brokers: {partition} needs {needed} replicas, and only {available} can be placed; add a broker first"
    )]
    TooFewBrokers {
        /// The partition.
        partition: TopicPartition,
        /// Its replication factor.
        needed: usize,
        /// The replicas that have a broker.
        available: usize,
    },
    /// The other brokers' disks are too full.
    #[error(
        "no broker has the disk space for a replica of {partition}; free space or add a broker first"
    )]
    NoSpace {
        /// The partition.
        partition: TopicPartition,
    },
}

/// The result of [`plan`].
#[derive(Debug, Default)]
pub struct Plan {
    /// The new replicas of the partitions that must change.
    pub changed: Assignment,
    /// The partitions for which the goal is not reached.
    pub unplaced: Vec<Unplaced>,
    /// With [`Goal::Load`], the brokers whose size or traffic stays more than twice the tolerance
    /// above the mean.
    pub overloaded: Vec<i32>,
}

/// Plans as much of `goal` as is possible. `brokers` are listed by ID. The result depends only on
/// the arguments.
pub fn plan(
    brokers: &BTreeMap<i32, PlannedBroker>,
    current: &BTreeMap<TopicPartition, PlannedPartition>,
    goal: Goal<'_>,
) -> Plan {
    let mut placement = Placement::new(brokers, current, goal);
    let mut plan = Plan::default();
    let all = 0..placement.partitions.len();
    let movable: Vec<_> = all
        .filter(|partition| !placement.partitions[*partition].input.is_pinned)
        .collect();

    // First make the changes that the goal demands: replace the drained replicas, or change the
    // replication factor.
    for &partition in &movable {
        let placed = match goal {
            Goal::Drain(drained) => placement.drain(partition, drained),
            Goal::Rebalance {
                replication_factor: Some(factor),
            } if !placement.partitions[partition].input.has_fixed_factor => {
                placement.resize(partition, factor)
            }
            _ => Ok(()),
        };
        if let Err(unplaced) = placed {
            plan.unplaced.push(unplaced);
        }
    }

    // Then enforce the rack constraints. A drain skips this, because it must not move any other
    // replica.
    if !matches!(goal, Goal::Drain(_)) {
        for &partition in &movable {
            placement.spread_over_racks(partition);
        }
    }

    // Finally balance the brokers.
    match goal {
        Goal::Rebalance { .. } | Goal::Drain(_) => {
            while placement.even_out_replicas() {}
            placement.prefer_leader_racks();
            leaders::even_out(&mut placement);
        }
        Goal::Racks => placement.prefer_leader_racks(),
        Goal::Load(goal) => {
            placement.prefer_leader_racks();
            plan.overloaded = weights::even_out(&mut placement, movable, goal);
        }
    }

    let changed = placement.partitions.into_iter();
    let changed = changed.filter(|partition| partition.replicas != partition.original);
    plan.changed = changed
        .map(|partition| (partition.name.clone(), partition.replicas))
        .collect();
    plan
}
