//! A plan in progress, and the steps that place replicas by rack and by count. The parent module's
//! `plan` calls these steps in turn.
//!
//! [`Placement`] holds each partition's planned replicas together with running counts per broker.
//! Every choice between brokers compares their [`RackCost`] first, and their replica counts only
//! after that.
//!
//! - A move is *required* if it empties a drained broker or reaches a new replication factor. Any
//!   other move is *optional*.
//! - A partition's *leader rack* is the rack that its topic's `leader.rack` asks for.
//! - A *pinned* partition must stay as it is.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tailwater_codec::TopicPartition;

use super::{CANDIDATES_MAX, Goal, PlannedBroker, PlannedPartition, Unplaced};

/// The fraction of a disk's limit up to which optional moves fill it. The headroom keeps normal
/// growth from undoing them.
const OPTIONAL_FILL: f64 = 0.95;
/// The fraction of a disk's limit up to which required moves fill it.
const REQUIRED_FILL: f64 = 1.0;

/// How badly a replica fits the rack constraints. Lower is better, and the first field matters
/// most.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RackCost {
    /// The number of the partition's other replicas in the same rack.
    others_in_rack: usize,
    /// Whether the partition is left without a replica in its leader rack.
    misses_leader_rack: bool,
}

/// A replica on a broker. New replicas sort first, because placing them elsewhere copies no
/// additional data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HostedReplica {
    /// Whether the broker had the replica before the plan.
    is_original: bool,
    partition: usize,
}

/// A partition in a plan in progress.
pub(super) struct PlacedPartition<'a> {
    pub(super) name: &'a TopicPartition,
    /// A number that identifies the topic.
    pub(super) topic: usize,
    /// The replicas before the plan.
    pub(super) original: &'a [i32],
    pub(super) input: &'a PlannedPartition,
    /// The replicas in the plan so far.
    pub(super) replicas: Vec<i32>,
}

/// A count per broker, in total and for each topic.
#[derive(Default)]
pub(super) struct Counts {
    total: BTreeMap<i32, i64>,
    by_topic: BTreeMap<(usize, i32), i64>,
}

impl Counts {
    pub(super) fn add(&mut self, topic: usize, broker: i32, count: i64) {
        *self.total.entry(broker).or_default() += count;
        *self.by_topic.entry((topic, broker)).or_default() += count;
    }

    pub(super) fn of(&self, broker: i32) -> i64 {
        self.total.get(&broker).copied().unwrap_or(0)
    }

    pub(super) fn of_topic(&self, topic: usize, broker: i32) -> i64 {
        self.by_topic.get(&(topic, broker)).copied().unwrap_or(0)
    }
}

/// A plan in progress. Partitions are identified by their index in `partitions`.
pub(super) struct Placement<'a> {
    pub(super) brokers: &'a BTreeMap<i32, PlannedBroker>,
    pub(super) goal: Goal<'a>,
    /// The brokers that may gain replicas.
    pub(super) usable: Vec<i32>,
    /// Sorted by partition index and then by topic, so that any run of them covers many topics.
    pub(super) partitions: Vec<PlacedPartition<'a>>,
    counts: Counts,
    /// The replicas on each broker.
    hosted: BTreeMap<i32, BTreeSet<HostedReplica>>,
    /// The bytes that the plan copies to each broker. Removed replicas are not subtracted, because
    /// their space is free only afterwards.
    incoming_bytes: BTreeMap<i32, f64>,
}

impl<'a> Placement<'a> {
    pub(super) fn new(
        brokers: &'a BTreeMap<i32, PlannedBroker>,
        current: &'a BTreeMap<TopicPartition, PlannedPartition>,
        goal: Goal<'a>,
    ) -> Self {
        let mut topic_numbers = BTreeMap::new();
        let mut partitions = Vec::with_capacity(current.len());
        for (name, input) in current {
            let topic = &name.topic;
            let next_number = topic_numbers.len();
            partitions.push(PlacedPartition {
                name,
                topic: *topic_numbers.entry(topic).or_insert(next_number),
                original: &input.replicas,
                input,
                replicas: input.replicas.clone(),
            });
        }
        partitions.sort_by_key(|partition| {
            let index = &partition.name.partition;
            *index
        });

        let usable = brokers.iter().filter(|(_, broker)| broker.is_usable);
        let usable = usable.map(|(id, _)| *id);
        let mut placement = Self {
            brokers,
            goal,
            usable: usable
                .filter(|id| !matches!(goal, Goal::Drain(drained) if drained.contains(id)))
                .collect(),
            partitions,
            counts: Counts::default(),
            hosted: BTreeMap::new(),
            incoming_bytes: BTreeMap::new(),
        };

        for partition in 0..placement.partitions.len() {
            for broker in placement.partitions[partition].original {
                placement.add_hosted(partition, *broker);
            }
        }
        placement
    }

    /// Records that `broker` gains a replica of the partition.
    fn add_hosted(&mut self, partition: usize, broker: i32) {
        let placed = &self.partitions[partition];
        let is_original = placed.original.contains(&broker);
        let replica = HostedReplica {
            is_original,
            partition,
        };
        self.hosted.entry(broker).or_default().insert(replica);

        self.counts.add(placed.topic, broker, 1);
        if !is_original {
            *self.incoming_bytes.entry(broker).or_default() += placed.input.load.size_bytes;
        }
    }

    /// Records that `broker` loses a replica of the partition.
    fn remove_hosted(&mut self, partition: usize, broker: i32) {
        let placed = &self.partitions[partition];
        let is_original = placed.original.contains(&broker);
        let replica = HostedReplica {
            is_original,
            partition,
        };
        self.hosted.entry(broker).or_default().remove(&replica);

        self.counts.add(placed.topic, broker, -1);
        if !is_original {
            *self.incoming_bytes.entry(broker).or_default() -= placed.input.load.size_bytes;
        }
    }

    /// Moves a partition's replica to another broker, keeping its position in the replica list.
    pub(super) fn replace(&mut self, partition: usize, from: i32, to: i32) {
        for id in &mut self.partitions[partition].replicas {
            if *id == from {
                *id = to;
            }
        }
        self.remove_hosted(partition, from);
        self.add_hosted(partition, to);
    }

    fn rack(&self, broker: i32) -> Option<&str> {
        self.brokers.get(&broker)?.rack.as_deref()
    }

    /// Returns whether `broker` is in the partition's leader rack, or the partition has none.
    fn is_in_leader_rack(&self, partition: usize, broker: i32) -> bool {
        let wanted = self.partitions[partition].input.leader_rack.as_deref();
        wanted.is_none() || wanted == self.rack(broker)
    }

    /// Returns whether `broker` can become the preferred leader without taking that role out of the
    /// leader rack.
    pub(super) fn may_lead(&self, partition: usize, broker: i32) -> bool {
        let leader = self.partitions[partition].replicas[0];
        self.is_in_leader_rack(partition, broker) || !self.is_in_leader_rack(partition, leader)
    }

    /// Rates a replica on `broker` together with the partition's other replicas, leaving out the
    /// replica on `ignored`. A broker without a rack shares it with no other broker.
    fn rack_cost(&self, partition: usize, broker: i32, ignored: i32) -> RackCost {
        let replicas = self.partitions[partition].replicas.iter().copied();
        let others = replicas.filter(|id| *id != ignored);
        let rack = self.rack(broker);
        let in_rack = others
            .clone()
            .filter(|id| rack.is_some() && self.rack(*id) == rack);
        let mut all = others.chain([broker]);
        RackCost {
            others_in_rack: in_rack.count(),
            misses_leader_rack: !all.any(|id| self.is_in_leader_rack(partition, id)),
        }
    }

    /// Returns whether `broker` has no replica of the partition yet, and would stay within the
    /// fraction `fill` of its disk limit with one.
    fn can_host(&self, partition: usize, broker: i32, fill: f64) -> bool {
        let placed = &self.partitions[partition];
        let incoming =
            self.incoming_bytes.get(&broker).unwrap_or(&0.0) + placed.input.load.size_bytes;
        let disk = self.brokers[&broker].disk;
        !placed.replicas.contains(&broker)
            && disk.is_none_or(|disk| disk.used_bytes + incoming <= disk.limit_bytes * fill)
    }

    /// Returns whether an optional move fits on the disk of `to`, and leaves the racks no worse.
    pub(super) fn may_move(&self, partition: usize, from: i32, to: i32) -> bool {
        !self.partitions[partition].input.is_pinned
            && self.can_host(partition, to, OPTIONAL_FILL)
            && self.rack_cost(partition, to, from) <= self.rack_cost(partition, from, from)
    }

    /// Returns the best broker for an additional replica, or for the replica that is now on
    /// `replaced`.
    fn best_broker(&self, partition: usize, replaced: Option<i32>, fill: f64) -> Option<i32> {
        let placed = &self.partitions[partition];
        let free = self.usable.iter().copied();
        let free = free.filter(|id| self.can_host(partition, *id, fill));
        free.min_by_key(|&id| {
            (
                self.rack_cost(partition, id, replaced.unwrap_or(id)),
                self.counts.of(id),
                self.counts.of_topic(placed.topic, id),
            )
        })
    }

    /// Returns the replica that is best to give up: one in the most crowded rack, on the fullest
    /// broker.
    fn worst_replica(&self, partition: usize) -> Option<i32> {
        let placed = &self.partitions[partition];
        placed.replicas.iter().copied().max_by_key(|&id| {
            (
                self.rack_cost(partition, id, id),
                !self.usable.contains(&id),
                !self.is_in_leader_rack(partition, id),
                self.counts.of(id),
                self.counts.of_topic(placed.topic, id),
            )
        })
    }

    /// Explains why only `available` of a partition's `needed` replicas have a broker.
    fn unplaced(&self, partition: usize, needed: usize, available: usize) -> Unplaced {
        let placed = &self.partitions[partition];
        let partition = placed.name.clone();
        if self.usable.iter().all(|id| placed.replicas.contains(id)) {
            Unplaced::TooFewBrokers {
                partition,
                needed,
                available,
            }
        } else {
            Unplaced::NoSpace { partition }
        }
    }

    /// Replaces as many of the replicas on the `drained` brokers as possible.
    pub(super) fn drain(&mut self, partition: usize, drained: &[i32]) -> Result<(), Unplaced> {
        let original = self.partitions[partition].original;
        let mut available = original.len();
        for &from in original.iter().filter(|id| drained.contains(id)) {
            match self.best_broker(partition, Some(from), REQUIRED_FILL) {
                Some(to) => self.replace(partition, from, to),
                None => available -= 1,
            }
        }
        if available == original.len() {
            Ok(())
        } else {
            Err(self.unplaced(partition, original.len(), available))
        }
    }

    /// Adds or removes replicas to reach the replication factor `needed`.
    pub(super) fn resize(&mut self, partition: usize, needed: usize) -> Result<(), Unplaced> {
        for available in self.partitions[partition].replicas.len()..needed {
            let added = self.best_broker(partition, None, REQUIRED_FILL);
            let added = added.ok_or_else(|| self.unplaced(partition, needed, available))?;
            self.partitions[partition].replicas.push(added);
            self.add_hosted(partition, added);
        }

        while self.partitions[partition].replicas.len() > needed
            && let Some(removed) = self.worst_replica(partition)
        {
            let replicas = &mut self.partitions[partition].replicas;
            replicas.retain(|id| *id != removed);
            self.remove_hosted(partition, removed);
        }
        Ok(())
    }

    /// Moves replicas out of crowded racks and into the leader rack, for as long as a move lowers
    /// the rack cost.
    pub(super) fn spread_over_racks(&mut self, partition: usize) {
        while let Some(from) = self.worst_replica(partition)
            && let cost = self.rack_cost(partition, from, from)
            && cost > RackCost::default()
            && let Some(to) = self.best_broker(partition, Some(from), OPTIONAL_FILL)
            && self.rack_cost(partition, to, from) < cost
        {
            self.replace(partition, from, to);
        }
    }

    /// Returns whether the goal allows another order of the partition's replicas.
    pub(super) fn may_reorder(&self, partition: usize) -> bool {
        let placed = &self.partitions[partition];
        match self.goal {
            Goal::Drain(_) => placed.replicas != placed.original,
            _ => !placed.input.is_pinned,
        }
    }

    /// Makes a replica in the leader rack the preferred leader, wherever there is one.
    pub(super) fn prefer_leader_racks(&mut self) {
        for partition in 0..self.partitions.len() {
            let mut replicas = self.partitions[partition].replicas.iter();
            let found = replicas.position(|id| self.is_in_leader_rack(partition, *id));
            if let Some(position) = found
                && self.may_reorder(partition)
            {
                self.partitions[partition].replicas[..=position].rotate_right(1);
            }
        }
    }

    /// Moves replicas from fuller to emptier brokers, largest difference first. Returns whether it
    /// moved any, in which case further moves may have become possible.
    pub(super) fn even_out_replicas(&mut self) -> bool {
        let usable = &self.usable;
        let pairs = usable
            .iter()
            .flat_map(|from| usable.iter().map(move |to| (*from, *to)));
        let mut pairs: Vec<_> = pairs.collect();

        let mut has_moved = false;
        loop {
            let gaps = pairs
                .iter()
                .map(|(from, to)| self.counts.of(*from) - self.counts.of(*to));
            let Some((position, widest_gap)) = gaps.enumerate().max_by_key(|(_, gap)| *gap) else {
                return has_moved;
            };
            // With a gap of one, the two brokers would only swap their counts.
            if widest_gap < 2 {
                return has_moved;
            }

            let (from, to) = pairs[position];
            if let Some(partition) = self.best_move(from, to) {
                self.replace(partition, from, to);
                has_moved = true;
            } else {
                // No partition can move between these two brokers, so stop considering the pair.
                pairs.swap_remove(position);
            }
        }
    }

    /// Returns the best partition to move between two brokers without crowding a rack.
    fn best_move(&self, from: i32, to: i32) -> Option<usize> {
        // Only a rebalance may move the replicas that were there before the plan.
        let is_rebalance = matches!(self.goal, Goal::Rebalance { .. });
        let hosted = self.hosted.get(&from)?.iter().copied();
        let movable = hosted.take_while(|replica| is_rebalance || !replica.is_original);
        let possible = movable.filter(|replica| self.may_move(replica.partition, from, to));

        // Prefer a move that adds no copy, and then the topic that is most uneven between the two
        // brokers.
        let best = possible.take(CANDIDATES_MAX).min_by_key(|replica| {
            let placed = &self.partitions[replica.partition];
            let count = |broker| self.counts.of_topic(placed.topic, broker);
            let adds_copy = replica.is_original && !placed.original.contains(&to);
            (adds_copy, Reverse(count(from) - count(to)))
        });
        best.map(|replica| replica.partition)
    }
}
