//! One round of the balancer.
//!
//! [`Round::run`] works in order of urgency:
//!
//! 1. It reviews the balancer's ongoing moves, and abandons the copies that should not continue.
//! 2. It repairs: replicas on dead brokers are moved elsewhere. A broker is dead once it has been
//!    down for longer than the configured timeout.
//! 3. If the cluster has been steady for a cooldown and nothing is moving, it starts optional
//!    moves, which improve rack placement or even out the load.
//!
//! The [`planner`] chooses where replicas go, and the round decides how many of those moves start
//! now. Whatever prevents a move is recorded as an obstacle, which operators see in the status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::history::History;
use super::status::Obstacles;
use super::{
    Action, BalancerState, BalancerStatus, BrokerLoad, Change, LoadReport, MoveStatus, Observation,
};
use crate::config::{BalancerConfig, BalancerMode};
use crate::planner::{
    self, Assignment, Goal, LoadGoal, PartitionLoad, Plan, PlannedBroker, PlannedDisk,
    PlannedPartition, Unplaced,
};
use crate::{BrokerIds, ClusterImage, NO_LEADER, PartitionState, Topic};
use tailwater_codec::TopicPartition;
use tailwater_group::TopicIdPartition;

/// The time without progress after which a move is reported as stalled.
const STALL_TIME: Duration = Duration::from_secs(300);

/// A partition of the observed image.
#[derive(Clone, Copy)]
struct Partition<'a> {
    topic: &'a Topic,
    index: i32,
    state: &'a PartitionState,
}

impl Partition<'_> {
    fn id(self) -> TopicIdPartition {
        TopicIdPartition::new(self.topic.id, self.index)
    }

    fn name(self) -> TopicPartition {
        TopicPartition::new(Arc::clone(&self.topic.name), self.index)
    }

    /// Returns the replicas after the ongoing reassignment.
    fn target(self) -> Vec<i32> {
        let replicas = self.state.replicas.iter().copied();
        replicas
            .filter(|id| !self.state.removing_replicas.contains(id))
            .collect()
    }

    fn is_moved_by_operator(self) -> bool {
        self.state.is_reassigning() && !self.state.is_balancing
    }
}

impl std::fmt::Display for Partition<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.topic.name, self.index)
    }
}

/// Returns every partition of the observed image.
fn partitions(observation: &Observation) -> impl Iterator<Item = Partition<'_>> {
    observation.image.topics().flat_map(|topic| {
        let states = (0..).zip(&topic.states);
        states.map(move |(index, state)| Partition {
            topic,
            index,
            state,
        })
    })
}

/// The state of a round.
pub(super) struct Round<'a> {
    observation: &'a Observation,
    cluster: &'a ClusterImage,
    config: &'a BalancerConfig,
    history: &'a mut History,
    /// The brokers whose replicas are to be replaced.
    dead: Vec<i32>,
    changes: BTreeMap<TopicIdPartition, Change>,
    moves: Vec<MoveStatus>,
    obstacles: Obstacles,
}

impl<'a> Round<'a> {
    pub(super) fn new(observation: &'a Observation, history: &'a mut History) -> Self {
        Self {
            observation,
            cluster: observation
                .image
                .cluster()
                .expect("only a cluster is observed"),
            config: &observation.image.settings().balancer,
            history,
            dead: Vec::new(),
            changes: BTreeMap::new(),
            moves: Vec::new(),
            obstacles: Obstacles::default(),
        }
    }

    /// Runs the round. Returns the changes to apply, and the status to show to operators.
    pub(super) fn run(mut self) -> (Vec<Change>, BalancerStatus) {
        let mut brokers = Vec::new();
        if self.config.mode == BalancerMode::Off {
            self.review_moves();
        } else {
            self.find_dead_brokers();
            self.review_moves();
            self.repair();
            if self.check_steady() && self.moves.is_empty() {
                self.optimize();
            }
            self.report_full_disks();
            brokers = self.broker_loads();
        }

        let moves = self.moves;
        let obstacles = self.obstacles.into_vec();
        let state = if obstacles.iter().any(|obstacle| obstacle.is_blocking) {
            BalancerState::Blocked
        } else if !moves.is_empty() || !self.changes.is_empty() {
            BalancerState::Moving
        } else if self.config.mode == BalancerMode::Off {
            BalancerState::Off
        } else if obstacles.is_empty() {
            BalancerState::Balanced
        } else {
            BalancerState::Waiting
        };
        let status = BalancerStatus {
            state,
            brokers,
            moves,
            obstacles,
        };
        (self.changes.into_values().collect(), status)
    }

    fn load(&self, partition: Partition<'_>) -> PartitionLoad {
        self.history.partitions[&partition.id()].load
    }

    /// Returns what the ongoing reassignment has yet to copy to `broker`.
    fn remaining_bytes(&self, partition: Partition<'_>, broker: i32) -> f64 {
        let copied = self
            .observation
            .replica(broker, partition.id())
            .unwrap_or_default()
            .size_bytes;
        (self.load(partition).size_bytes - copied as f64).max(0.0)
    }

    fn disk(&self, broker: i32) -> Option<PlannedDisk> {
        self.observation
            .reports
            .get(&broker)
            .map(|report| PlannedDisk {
                used_bytes: report.used_bytes(),
                limit_bytes: report.total_bytes as f64 * self.config.disk_ratio_max,
            })
    }

    fn is_over_disk_limit(&self, broker: i32) -> bool {
        self.disk(broker)
            .is_some_and(|disk| disk.used_bytes > disk.limit_bytes)
    }

    /// Returns the highest write rate of a partition whose throttled copy still catches up well:
    /// half the throttle.
    fn in_bytes_per_s_max(&self) -> f64 {
        let limits = &self.observation.image.settings().replica_fetch;
        let sent = limits.leader_bytes_per_s.unwrap_or(self.config.bytes_per_s);
        let received = limits
            .follower_bytes_per_s
            .unwrap_or(self.config.bytes_per_s);
        sent.min(received) as f64 / 2.0
    }

    /// Adds a change to the round's result.
    fn decide(&mut self, partition: Partition<'_>, action: Action, reason: &'static str) {
        if let Some(history) = self.history.partitions.get_mut(&partition.id()) {
            history.has_change = true;
        }
        let change = Change {
            topic_id: partition.topic.id,
            partition_epoch: partition.state.partition_epoch,
            partition: partition.name(),
            action,
            reason,
        };
        self.changes.insert(partition.id(), change);
    }

    /// Fills `dead` with the brokers that have been down for too long. A broker in maintenance is
    /// never considered dead.
    fn find_dead_brokers(&mut self) {
        for (&id, &since) in &self.history.down_since {
            let time_left =
                (since + self.config.dead_broker_timeout).saturating_sub(self.observation.now);
            if self.cluster.is_in_maintenance(id) {
                continue;
            }
            if time_left.is_zero() {
                self.dead.push(id);
            } else {
                let seconds = time_left.as_secs();
                let message =
                    format!("broker {id} is down; its replicas are replaced in {seconds} s");
                self.obstacles.wait("broker_down", message);
            }
        }
    }

    /// Lists the balancer's moves, and abandons the copies that should not continue.
    fn review_moves(&mut self) {
        for partition in
            partitions(self.observation).filter(|partition| partition.state.is_balancing)
        {
            let state = partition.state;
            let added = state.adding_replicas.iter().copied();
            let remaining = added.clone().map(|id| self.remaining_bytes(partition, id));
            let remaining_bytes = remaining.sum::<f64>() as u64;
            self.moves.push(MoveStatus {
                topic: partition.topic.name.to_string(),
                partition: partition.index,
                from: state.removing_replicas.to_vec(),
                to: state.adding_replicas.to_vec(),
                remaining_bytes,
            });

            // A replica in the ISR or the ELR has every committed record, so its copy is never
            // abandoned.
            let mut abandoned = BrokerIds::new();
            let mut first_reason = None;
            for id in added.filter(|id| !state.isr.contains(id) && !state.elr.contains(id)) {
                if let Some(reason) = self.reason_to_abandon(partition, id) {
                    abandoned.push(id);
                    first_reason.get_or_insert(reason);
                }
            }
            if let Some(reason) = first_reason {
                self.decide(partition, Action::Abandon(abandoned), reason);
            }

            if self.is_stalled(partition) {
                let message = format!(
                    "the move of {partition} is not catching up; check its brokers, or raise the \
                     throttle"
                );
                self.obstacles.block("stalled", message);
            }
        }
    }

    fn is_stalled(&self, partition: Partition<'_>) -> bool {
        let progress = self.history.partitions[&partition.id()].progress;
        progress.is_some_and(|progress| self.observation.now - progress.reached_at >= STALL_TIME)
    }

    /// Returns why the copy of a partition to broker `added` should stop, or `None` if it should
    /// continue.
    fn reason_to_abandon(&self, partition: Partition<'_>, added: i32) -> Option<&'static str> {
        let is_repair = partition
            .state
            .replicas
            .iter()
            .any(|id| self.history.down_since.contains_key(id));
        if self.config.mode == BalancerMode::Off {
            Some("the balancer is off")
        } else if self.dead.contains(&added) {
            Some("the target is dead")
        } else if self.cluster.is_cordoned(added) || self.cluster.is_in_maintenance(added) {
            Some("the target is cordoned or in maintenance")
        } else if self.is_over_disk_limit(added) {
            Some("the target's disk is too full")
        } else if !is_repair && !self.dead.is_empty() {
            Some("a repair needs the bandwidth")
        } else if !is_repair && self.is_stalled(partition) {
            Some("the copy is not catching up, and other moves wait for it")
        } else {
            None
        }
    }

    /// Replaces the replicas on dead brokers.
    fn repair(&mut self) {
        if self.dead.is_empty() {
            return;
        }

        // Report the affected partitions that only an operator can repair.
        for partition in partitions(self.observation) {
            let replicas = &partition.state.replicas;
            if !replicas.iter().any(|id| self.dead.contains(id)) {
                continue;
            }
            if partition.state.leader == NO_LEADER {
                let message = format!(
                    "{partition} has no leader to copy from; start one of the brokers {replicas:?}"
                );
                self.obstacles.block("offline", message);
            } else if partition.is_moved_by_operator()
                && partition.target().iter().any(|id| self.dead.contains(id))
            {
                let message = format!(
                    "an operator's reassignment of {partition} includes a dead broker; change or \
                     cancel it"
                );
                self.obstacles.block("reassignment_to_dead_broker", message);
            }
        }

        let plan = self.plan(Goal::Drain(&self.dead), |partition| {
            !partition.is_moved_by_operator()
        });
        for unplaced in plan.unplaced {
            let kind = match unplaced {
                Unplaced::TooFewBrokers { .. } => "too_few_brokers",
                Unplaced::NoSpace { .. } => "no_space",
            };
            self.obstacles.block(kind, unplaced.to_string());
        }
        self.start(&plan.changed, "a broker is dead");
    }

    /// Returns whether optional moves may start, and otherwise records why not. They may start once
    /// the cluster has been *steady* for `balancer.cooldown.ms`: no broker is down, in maintenance
    /// or without a report, and no operator is reassigning.
    fn check_steady(&mut self) -> bool {
        let kinds_before = self.obstacles.kind_count();
        for id in self.cluster.brokers().map(|broker| broker.identity.id) {
            if self.cluster.is_in_maintenance(id) {
                let message = format!("broker {id} is in maintenance");
                self.obstacles.wait("maintenance", message);
            } else if self.observation.is_active(id) && !self.observation.reports.contains_key(&id)
            {
                let message = format!("broker {id} has not reported its load");
                self.obstacles.wait("no_report", message);
            }
        }
        for partition in
            partitions(self.observation).filter(|partition| partition.is_moved_by_operator())
        {
            let message = format!("an operator is reassigning {partition}");
            self.obstacles.wait("reassignment", message);
        }
        for id in &self.dead {
            let message = format!("broker {id} is dead and still has replicas");
            self.obstacles.wait("broker_dead", message);
        }

        // A new kind of obstacle means that one of the loops above has found something.
        if self.obstacles.kind_count() > kinds_before || !self.history.down_since.is_empty() {
            self.history.steady_since = None;
            return false;
        }

        // Nothing is wrong now, but that must have been so for a whole cooldown.
        let since = *self
            .history
            .steady_since
            .get_or_insert(self.observation.now);
        let time_left = (since + self.config.cooldown).saturating_sub(self.observation.now);
        if !time_left.is_zero() {
            let message = format!(
                "observing the cluster for another {} s",
                time_left.as_secs()
            );
            self.obstacles.wait("observing", message);
        }
        time_left.is_zero()
    }

    /// Makes the optional moves: for racks first, and then for load.
    fn optimize(&mut self) {
        let load = Goal::Load(LoadGoal {
            tolerance: self.config.tolerance,
            steps_max: self.config.moves_max,
            in_bytes_per_s_max: self.in_bytes_per_s_max(),
        });
        let mut goals = vec![(Goal::Racks, "rack placement")];
        if self.config.mode == BalancerMode::Full {
            goals.push((load, "uneven load"));
        }

        // Plan each goal twice: first with all partitions, to learn whether anything should move,
        // and then with only the partitions that may move now.
        let mut ideal_plan = Plan::default();
        for (goal, reason) in goals {
            ideal_plan = self.plan(goal, |partition| !self.is_excluded(partition));
            if ideal_plan.changed.is_empty() {
                continue;
            }
            let plan = self.plan(goal, |partition| {
                !self.is_excluded(partition) && self.is_settled(partition)
            });
            if !plan.changed.is_empty() {
                return self.start(&plan.changed, reason);
            }
        }

        // No move has started. Record why.
        for partition in ideal_plan.changed.keys() {
            let message = format!("{partition} has moved recently, or is not fully in sync");
            self.obstacles.wait("cooldown", message);
        }
        if ideal_plan.changed.is_empty() {
            self.report_remaining_imbalance(&ideal_plan.overloaded);
        }
    }

    fn is_excluded(&self, partition: Partition<'_>) -> bool {
        self.config.excluded_topics.contains(&*partition.topic.name)
    }

    /// Returns whether a partition is in sync and has not moved recently. A replica whose disk is
    /// over its limit is exempt, because it may be unable to catch up.
    fn is_settled(&self, partition: Partition<'_>) -> bool {
        let state = partition.state;
        let history = &self.history.partitions[&partition.id()];
        let mut replicas = state.replicas.iter();
        replicas.all(|id| state.isr.contains(id) || self.is_over_disk_limit(*id))
            && !history.is_cooling_down(self.observation.now, self.config.cooldown)
    }

    /// Records an obstacle for each disk that is over its limit and from which no replica is
    /// moving.
    fn report_full_disks(&mut self) {
        for &id in self.observation.reports.keys() {
            let is_leaving = |partition: Partition<'_>| {
                let change = self.changes.get(&partition.id());
                match change.map(|change| &change.action) {
                    Some(Action::Reassign(target)) => {
                        partition.state.replicas.contains(&id) && !target.contains(&id)
                    }
                    _ => partition.state.removing_replicas.contains(&id),
                }
            };
            if self.is_over_disk_limit(id) && !partitions(self.observation).any(is_leaving) {
                let message = format!(
                    "the disk of broker {id} is above balancer.disk.max.percent, and nothing is \
                     moving off it; free space or add a broker"
                );
                self.obstacles.block("disk_limit", message);
            }
        }
    }

    /// Records what is still wrong although no move is left.
    fn report_remaining_imbalance(&mut self, overloaded: &[i32]) {
        for id in overloaded {
            let message = format!(
                "broker {id} has more than its share, but racks, disks, the throttle or a large \
                 or hot partition prevent a move"
            );
            self.obstacles.wait("uneven", message);
        }

        for partition in partitions(self.observation) {
            let leader = partition
                .state
                .replicas
                .first()
                .and_then(|id| self.cluster.broker(*id));
            if let Some(rack) = partition.topic.config.leader_rack.as_deref()
                && leader.is_some_and(|broker| broker.identity.rack.as_deref() != Some(rack))
                && !self.is_excluded(partition)
            {
                let message = format!(
                    "no broker in the leader.rack of {partition} can take it; check the rack's \
                     name"
                );
                self.obstacles.wait("leader_rack", message);
            }
        }
    }

    /// Runs the planner on the cluster as it will be after the ongoing reassignments. A partition
    /// is pinned in place if `may_move` rejects it, if its leader has not reported its size, if it
    /// already has a change in this round, or if it is diskless during a bucket outage.
    fn plan(&self, goal: Goal<'_>, may_move: impl Fn(Partition<'_>) -> bool) -> Plan {
        let mut brokers = BTreeMap::new();
        for broker in self.cluster.brokers() {
            let id = broker.identity.id;
            let rack = broker.identity.rack.clone();
            let disk = self.disk(id);
            let is_usable = broker.is_active()
                && disk.is_some()
                && !self.observation.degraded.contains(&id)
                && !self.cluster.is_in_maintenance(id)
                && !self.cluster.is_cordoned(id);
            brokers.insert(
                id,
                PlannedBroker {
                    rack,
                    is_usable,
                    disk,
                },
            );
        }

        let mut current = BTreeMap::new();
        for partition in partitions(self.observation) {
            let id = partition.id();
            let state = partition.state;

            // Reserve the space that the ongoing copies will still take.
            for added in &state.adding_replicas {
                if let Some(disk) = brokers
                    .get_mut(added)
                    .and_then(|broker| broker.disk.as_mut())
                {
                    disk.used_bytes += self.remaining_bytes(partition, *added);
                }
            }

            // A diskless partition moves by loading its records from object storage, which may fail
            // on the new broker during an outage.
            let has_reported_size = self.observation.replica(state.leader, id).is_some();
            let may_fail_takeover =
                partition.topic.config.is_diskless && self.observation.has_bucket_outage;
            let planned = PlannedPartition {
                replicas: partition.target(),
                load: self.load(partition),
                leader_rack: partition.topic.config.leader_rack.clone(),
                has_fixed_factor: true,
                is_pinned: !has_reported_size
                    || may_fail_takeover
                    || self.changes.contains_key(&id)
                    || !may_move(partition),
            };
            current.insert(partition.name(), planned);
        }

        planner::plan(&brokers, &current, goal)
    }

    /// Starts as many of the `planned` moves as the limits allow.
    ///
    /// There are two limits: the number of concurrent moves, and the write rate on each broker that
    /// takes part in a copy. Copies share their brokers' throttles, so none would finish if their
    /// partitions together grew faster than that.
    fn start(&mut self, planned: &Assignment, reason: &'static str) {
        // Count the ongoing moves against the limits. A stuck move must not hold up the others, so
        // a stalled move claims none of the throttle, and a move without a leader does not count at
        // all.
        let mut slots = self.config.moves_max;
        let mut write_rates = BTreeMap::<i32, f64>::new();
        for partition in partitions(self.observation) {
            let state = partition.state;
            if !state.is_balancing || state.leader == NO_LEADER {
                continue;
            }
            slots = slots.saturating_sub(1);
            if !self.is_stalled(partition) {
                for id in state.adding_replicas.iter().chain([&state.leader]) {
                    *write_rates.entry(*id).or_default() += self.load(partition).in_bytes_per_s;
                }
            }
        }

        // Begin with the partitions that have the fewest in-sync replicas, and among those with the
        // fewest writes.
        let mut moves: Vec<_> = partitions(self.observation)
            .filter_map(|partition| Some((partition, planned.get(&partition.name())?)))
            .collect();
        moves.sort_by_cached_key(|(partition, _)| {
            (
                partition.state.isr.len(),
                self.load(*partition).in_bytes_per_s as u64,
            )
        });

        for (partition, target) in moves {
            let state = partition.state;
            let rate = self.load(partition).in_bytes_per_s;
            let added = target.iter().filter(|id| !state.replicas.contains(id));
            let involved = added.flat_map(|id| [*id, state.leader]);

            // A partition that is already moving only gets a new target, so the limits do not apply
            // to it.
            if !state.is_balancing {
                let mut current_rates = involved.clone().filter_map(|id| write_rates.get(&id));
                if slots == 0 || current_rates.any(|sum| sum + rate > self.in_bytes_per_s_max()) {
                    continue;
                }
                slots -= 1;
            }

            for id in involved {
                *write_rates.entry(id).or_default() += rate;
            }
            self.decide(
                partition,
                Action::Reassign(BrokerIds::from(target.as_slice())),
                reason,
            );
        }
    }

    /// Returns each broker's load as it will be after the ongoing reassignments.
    fn broker_loads(&self) -> Vec<BrokerLoad> {
        let percent =
            |report: &LoadReport| (100.0 * report.used_bytes() / report.total_bytes as f64) as u8;
        let mut loads = BTreeMap::new();
        for broker in self.cluster.brokers().map(|broker| broker.identity.id) {
            let disk_percent = self.observation.reports.get(&broker).map(percent);
            loads.insert(
                broker,
                BrokerLoad {
                    broker,
                    disk_percent,
                    ..BrokerLoad::default()
                },
            );
        }

        for partition in partitions(self.observation) {
            let load = self.load(partition);
            let replicas = partition.target();
            for (position, id) in replicas.iter().enumerate() {
                let traffic = load.replica_traffic(position, replicas.len());
                loads.entry(*id).and_modify(|total| {
                    total.replicas += 1;
                    total.size_bytes = total.size_bytes.saturating_add(load.size_bytes as u64);
                    total.bytes_per_s = total.bytes_per_s.saturating_add(traffic as u64);
                });
            }
        }
        loads.into_values().collect()
    }
}
