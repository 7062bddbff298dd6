//! Chooses the brokers for the replicas of new partitions. A topic's
//! [`Placement`](crate::Placement) separately chooses the shards on those brokers.
//!
//! A manual assignment is only validated. Otherwise a [`Placer`] chooses each partition's leader
//! round robin, starting at a position that depends on the topic ID. It then adds one follower at a
//! time, preferring a rack that has the fewest of the partition's replicas, then an active broker,
//! then a broker with the fewest followers so far.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::REPLICAS_MAX;
use super::brokers::Health;
use super::partition_change::without;
use crate::config::{LEADER_RACK_CONFIG, MIN_ISR_CONFIG, Overrides, TopicConfig};
use crate::image::is_internal_topic;
use crate::{
    BrokerIds, Controller, CreateTopic, MetadataError, OFFSETS_TOPIC, PartitionState,
    TRANSACTIONS_TOPIC, Topic,
};

/// The first states of new partitions, by index.
type NewStates = Vec<(i32, PartitionState)>;

/// A broker that can receive replicas.
struct Candidate {
    id: i32,
    /// The rack's number. All brokers without a rack share one number.
    rack: usize,
    is_active: bool,
    /// The follower replicas placed on it so far.
    followers: usize,
}

/// The reason why the replicas of a partition cannot be placed.
#[derive(Debug, thiserror::Error)]
enum PlacementError {
    #[error("All brokers are currently fenced, or have all their log directories cordoned.")]
    NoActiveBroker,
    #[error(
        "The target replication factor of {factor} cannot be reached because only {brokers} \
         broker(s) are registered or some brokers have all their log directories cordoned."
    )]
    TooFewBrokers { factor: usize, brokers: usize },
    #[error("A partition has at most {REPLICAS_MAX} replicas.")]
    TooManyReplicas,
}

/// Places the partitions of one topic. Leaders are spread evenly over brokers and their shards, and
/// the replicas of each partition over racks.
struct Placer {
    candidates: Vec<Candidate>,
    /// The indexes of the candidates that may lead: the healthiest ones, restricted to
    /// `leader.rack` if any of them is in that rack.
    leaders: Vec<usize>,
    /// The position in `leaders` of partition 0's leader.
    first_leader: usize,
    /// The number of partitions after which round robin over `leaders` would repeat its pairs of
    /// broker and slot, when the topic has its [largest width](Controller::width_max).
    period: usize,
}

impl Placer {
    /// Returns the `factor` replicas of a partition, with the leader first.
    fn place(&mut self, partition: usize, factor: usize) -> BrokerIds {
        // A topic of width `w` has partition `p` in the slot at position `p % w`, on every broker.
        // With 2 brokers and a width of 2, plain round robin would give one broker all even
        // partitions, and so only one of its shards any leaders. Shifting the leaders by one in
        // each period avoids that.
        let position = self.first_leader + partition + partition / self.period;
        let leader = self.leaders[position % self.leaders.len()];

        let count = self.candidates.len();
        // Vary the first follower, so that a failed broker's leaderships move to several others.
        let first_follower = leader + 1 + partition / self.leaders.len() % (count - 1).max(1);

        let mut replicas = BrokerIds::from([self.candidates[leader].id]);
        let mut rack_replicas = vec![0_usize; count];
        rack_replicas[self.candidates[leader].rack] += 1;
        while replicas.len() < factor {
            let indexes = (0..count).map(|step| (first_follower + step) % count);
            let unused = indexes.filter(|index| !replicas.contains(&self.candidates[*index].id));
            let best = unused.min_by_key(|index| {
                let candidate = &self.candidates[*index];
                (
                    rack_replicas[candidate.rack],
                    !candidate.is_active,
                    candidate.followers,
                )
            });
            let follower = &mut self.candidates[best.expect("there are enough candidates")];
            follower.followers += 1;
            rack_replicas[follower.rack] += 1;
            replicas.push(follower.id);
        }
        replicas
    }
}

fn least_common_multiple(a: usize, b: usize) -> usize {
    let multiple = (1..=a)
        .map(|times| times * b)
        .find(|multiple| multiple % a == 0);
    multiple.unwrap_or(1)
}

impl Controller {
    /// Returns the states of the partitions of a validated new topic.
    pub(in crate::controller) fn place_topic(
        &self,
        topic: &CreateTopic,
        id: Uuid,
        partitions: i32,
        overrides: &Overrides,
    ) -> Result<NewStates, MetadataError> {
        if !topic.assignments.is_empty() {
            let assignments = topic
                .assignments
                .iter()
                .map(|(index, brokers)| (*index, &brokers[..]));
            return self.assigned_states(assignments.collect());
        }

        // A replication factor of -1 asks for the default.
        let factor = usize::try_from(topic.replication_factor);
        let factor = factor.unwrap_or_else(|_| self.default_replication_factor(&topic.name));
        let leader_rack = overrides.get(LEADER_RACK_CONFIG).map(String::as_str);
        let config = TopicConfig::resolve(self.state.image().settings(), overrides);
        let width_max = self.width_max(&topic.name, &config);
        self.placed_states(id, 0..partitions, factor, leader_rack, width_max)
    }

    /// Returns the states of the partitions that raise a topic's partition count to `count`.
    pub(in crate::controller) fn place_added_partitions(
        &self,
        topic: &Topic,
        count: i32,
        assignments: Option<&[Vec<i32>]>,
    ) -> Result<NewStates, MetadataError> {
        let indexes = topic.partitions..count;
        match assignments {
            Some(lists) => {
                self.assigned_states(indexes.zip(lists.iter().map(Vec::as_slice)).collect())
            }
            None => self.placed_states(
                topic.id,
                indexes,
                Self::replication_factor(topic),
                topic.config.leader_rack.as_deref(),
                self.width_max(&topic.name, &topic.config),
            ),
        }
    }

    /// Returns the largest width that the topic `name` can have with `config`.
    ///
    /// The leaders are chosen once, whereas the shard balancer changes the width. They are spread
    /// for the largest width, because a topic that saturates its shards widens until it gets there.
    fn width_max(&self, name: &str, config: &TopicConfig) -> u16 {
        let slots = self.state.image().slots(self.log_shards);
        let is_pinned = config.is_pinned || is_internal_topic(name);
        match config.shard_width {
            Some(width) if !is_pinned => width.min(slots),
            _ => slots,
        }
    }

    /// Returns the number of replicas that the topic's first partition has, or will have after its
    /// reassignment.
    pub(in crate::controller) fn replication_factor(topic: &Topic) -> usize {
        let state = topic.state(0);
        state.map_or(1, |state| {
            without(&state.replicas, &state.removing_replicas).len()
        })
    }

    fn default_replication_factor(&self, topic: &str) -> usize {
        let key = match topic {
            OFFSETS_TOPIC => "offsets.topic.replication.factor",
            TRANSACTIONS_TOPIC => "transaction.state.log.replication.factor",
            _ => "default.replication.factor",
        };
        self.state.image().settings().number(key)
    }

    /// Applies `transaction.state.log.min.isr` to the transaction state topic when it is created
    /// with the default replication factor. If that key has no value, as in a cluster with few
    /// voters, the topic follows the cluster-wide `min.insync.replicas`, which rises as the cluster
    /// grows.
    pub(in crate::controller) fn set_transaction_min_isr(
        &self,
        topic: &CreateTopic,
        overrides: &mut Overrides,
    ) {
        if topic.name != TRANSACTIONS_TOPIC
            || topic.replication_factor != -1
            || !topic.assignments.is_empty()
        {
            return;
        }

        overrides.remove(MIN_ISR_CONFIG);
        if let Some(value) = self.configured_min_isr("transaction.state.log.min.isr") {
            overrides.insert(MIN_ISR_CONFIG.to_owned(), value);
        }
    }

    /// Returns the first states of manually assigned partitions.
    fn assigned_states(
        &self,
        assignments: BTreeMap<i32, &[i32]>,
    ) -> Result<NewStates, MetadataError> {
        let states = assignments.into_iter().map(|(index, replicas)| {
            self.check_not_cordoned(replicas)?;
            Ok((index, BrokerIds::from(replicas)))
        });
        self.initial_states(states.collect::<Result<_, MetadataError>>()?)
    }

    /// Places the partitions with these indexes, and returns their first states.
    fn placed_states(
        &self,
        topic_id: Uuid,
        indexes: std::ops::Range<i32>,
        factor: usize,
        leader_rack: Option<&str>,
        width_max: u16,
    ) -> Result<NewStates, MetadataError> {
        let mut placer = self
            .placer(topic_id, factor, leader_rack, width_max)
            .map_err(|reason| {
                MetadataError::InvalidReplicationFactor(format!(
                    "Unable to replicate the partition {factor} time(s): {reason}"
                ))
            })?;
        let placed =
            indexes.map(|index| (index, placer.place(index.unsigned_abs() as usize, factor)));
        self.initial_states(placed.collect())
    }

    /// Creates a placer for `factor` replicas, or returns the reason why they cannot be placed.
    fn placer(
        &self,
        topic_id: Uuid,
        factor: usize,
        leader_rack: Option<&str>,
        width_max: u16,
    ) -> Result<Placer, PlacementError> {
        let active = self.active_brokers();

        // Every broker is a candidate, unless an operator has cordoned it to keep new replicas
        // away. A fenced broker can be a follower, but not a leader.
        let mut candidates = Vec::new();
        let mut racks = BTreeMap::new();
        for broker in self
            .brokers()
            .filter(|broker| !self.is_cordoned(broker.identity.id))
        {
            let next_rack = racks.len();
            candidates.push(Candidate {
                id: broker.identity.id,
                rack: *racks.entry(&broker.identity.rack).or_insert(next_rack),
                is_active: broker.is_active(),
                followers: 0,
            });
        }

        let health = |candidate: &Candidate| active.health(candidate.id);
        let best: Option<Health> = candidates.iter().filter_map(health).min();
        if best.is_none() {
            return Err(PlacementError::NoActiveBroker);
        }
        if factor > candidates.len() {
            return Err(PlacementError::TooFewBrokers {
                factor,
                brokers: candidates.len(),
            });
        }
        if factor > REPLICAS_MAX {
            return Err(PlacementError::TooManyReplicas);
        }

        let mut leaders: Vec<usize> = (0..candidates.len())
            .filter(|index| health(&candidates[*index]) == best)
            .collect();
        let is_in_rack = |index: &usize| active.is_in_rack(candidates[*index].id, leader_rack);
        if leaders.iter().any(is_in_rack) {
            leaders.retain(is_in_rack);
        }

        Ok(Placer {
            first_leader: (topic_id.as_u128() % leaders.len() as u128) as usize,
            period: least_common_multiple(leaders.len(), usize::from(width_max)),
            candidates,
            leaders,
        })
    }

    /// Returns the first state for each assignment. The ISR consists of its active brokers.
    fn initial_states(
        &self,
        assignments: Vec<(i32, BrokerIds)>,
    ) -> Result<NewStates, MetadataError> {
        let active = self.active_brokers();
        let mut states = Vec::with_capacity(assignments.len());
        for (index, replicas) in assignments {
            let Some(leader) = active.best(replicas.iter().copied()) else {
                return Err(MetadataError::InvalidReplicaAssignment(format!(
                    "All brokers specified in the manual partition assignment for partition \
                     {index} are fenced or in controlled shutdown."
                )));
            };

            // A degraded broker, whose disk is full or stalled, is in the ISR only if it is the
            // leader.
            let may_join = |id: &i32| {
                *id == leader
                    || active
                        .health(*id)
                        .is_some_and(|health| health != Health::Degraded)
            };
            let isr = replicas.iter().copied().filter(may_join).collect();
            let state = PartitionState::new(replicas, isr, 0);
            states.push((index, PartitionState { leader, ..state }));
        }
        Ok(states)
    }

    /// Returns whether `id` is a registered broker of the cluster, or this standalone broker.
    pub(in crate::controller) fn has_broker(&self, id: i32) -> bool {
        if self.is_clustered() {
            self.broker(id).is_some()
        } else {
            self.nodes.has(id)
        }
    }

    /// Checks that a manual assignment is within the limit on replicas.
    pub(in crate::controller) fn check_replica_count(brokers: &[i32]) -> Result<(), MetadataError> {
        if brokers.len() > REPLICAS_MAX {
            let message = format!("A partition has at most {REPLICAS_MAX} replicas.");
            return Err(MetadataError::InvalidReplicaAssignment(message));
        }
        Ok(())
    }

    fn is_cordoned(&self, id: i32) -> bool {
        let cluster = self.state.image().cluster();
        cluster.is_some_and(|cluster| cluster.is_cordoned(id))
    }

    pub(super) fn check_not_cordoned(&self, brokers: &[i32]) -> Result<(), MetadataError> {
        match brokers.iter().find(|id| self.is_cordoned(**id)) {
            None => Ok(()),
            Some(id) => Err(MetadataError::InvalidReplicaAssignment(format!(
                "The manual partition assignment includes broker {id}, but all its log \
                 directories are cordoned."
            ))),
        }
    }
}
