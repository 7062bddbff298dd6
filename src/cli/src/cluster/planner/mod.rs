//! Chooses new replicas for partitions. It does no I/O.
//!
//! In order of priority, a plan spreads each partition's replicas over racks, evens out the brokers' replica counts, and
//! evens out their counts of preferred leaders. It changes nothing that these goals do not require. Among equal moves,
//! it chooses the one that also spreads a topic more evenly.

mod leaders;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tailwater_client::Position;

/// The most partitions that are compared to choose one move, which keeps planning fast in large clusters.
const CANDIDATES_MAX: usize = 256;

/// A registered broker.
#[derive(Clone, Debug)]
pub(super) struct PlannedBroker {
    pub(super) rack: Option<String>,
    /// Whether the broker can take new replicas: it is running and not cordoned.
    pub(super) is_usable: bool,
}

/// What a plan is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// Even out the usable brokers, and optionally give every partition this many replicas.
    Rebalance { replication_factor: Option<usize> },
    /// Move all replicas off this broker, and no others.
    Drain(i32),
}

/// The replicas of each partition. The first is the preferred leader.
pub(super) type Assignment = BTreeMap<Position, Vec<i32>>;

/// The error for a partition that needs more replicas than there are brokers for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("too few brokers: {}-{} needs {needed} replicas, and only {available} can be placed; add a broker first", partition.0, partition.1)]
pub(super) struct TooFewBrokers {
    partition: Position,
    needed: usize,
    available: usize,
}

/// Returns the new replicas of the partitions that must change.
pub(super) fn plan(
    brokers: &BTreeMap<i32, PlannedBroker>,
    current: &Assignment,
    goal: Goal,
) -> Result<Assignment, TooFewBrokers> {
    let mut placement = Placement::new(brokers, current, goal);
    for partition in 0..placement.partitions.len() {
        placement.resize(partition)?;
    }
    if matches!(goal, Goal::Rebalance { .. }) {
        for partition in 0..placement.partitions.len() {
            placement.spread_over_racks(partition);
        }
    }
    while placement.even_out_replicas() {}
    leaders::even_out(&mut placement);
    let changed = placement.partitions.into_iter();
    let changed = changed.filter(|partition| partition.replicas != partition.original);
    Ok(changed
        .map(|partition| (partition.name.clone(), partition.replicas))
        .collect())
}

struct PlacedPartition<'a> {
    name: &'a Position,
    /// A number that identifies the topic.
    topic: usize,
    original: &'a [i32],
    replicas: Vec<i32>,
}

/// A count per broker, in total and for each topic.
#[derive(Default)]
struct Load {
    total: BTreeMap<i32, i64>,
    by_topic: BTreeMap<(usize, i32), i64>,
}

impl Load {
    fn add(&mut self, topic: usize, broker: i32, count: i64) {
        *self.total.entry(broker).or_default() += count;
        *self.by_topic.entry((topic, broker)).or_default() += count;
    }

    fn of(&self, broker: i32) -> i64 {
        self.total.get(&broker).copied().unwrap_or(0)
    }

    fn of_topic(&self, topic: usize, broker: i32) -> i64 {
        self.by_topic.get(&(topic, broker)).copied().unwrap_or(0)
    }
}

/// A plan in progress. Partitions are identified by their index in `partitions`.
struct Placement<'a> {
    brokers: &'a BTreeMap<i32, PlannedBroker>,
    goal: Goal,
    /// The brokers that may gain replicas.
    usable: Vec<i32>,
    /// Sorted by partition index and then by topic, so that any run of them covers many topics.
    partitions: Vec<PlacedPartition<'a>>,
    load: Load,
    /// Each broker's replicas, as whether it had the replica before the plan, and the partition. New replicas sort first,
    /// because placing them elsewhere copies no more data.
    hosted: BTreeMap<i32, BTreeSet<(bool, usize)>>,
}

impl<'a> Placement<'a> {
    fn new(brokers: &'a BTreeMap<i32, PlannedBroker>, current: &'a Assignment, goal: Goal) -> Self {
        let mut topics = BTreeMap::new();
        let partitions = current.iter().map(|(name, replicas)| {
            let next = topics.len();
            PlacedPartition {
                name,
                topic: *topics.entry(&name.0).or_insert(next),
                original: replicas,
                replicas: replicas.clone(),
            }
        });
        let mut partitions: Vec<_> = partitions.collect();
        partitions.sort_by_key(|partition| partition.name.1);
        let usable = brokers.iter().filter(|(_, broker)| broker.is_usable);
        let usable = usable.map(|(id, _)| *id);
        let mut placement = Self {
            brokers,
            goal,
            usable: usable.filter(|id| goal != Goal::Drain(*id)).collect(),
            partitions,
            load: Load::default(),
            hosted: BTreeMap::new(),
        };
        for partition in 0..placement.partitions.len() {
            for broker in placement.partitions[partition].original {
                placement.count(partition, *broker, true);
            }
        }
        placement
    }

    /// Records that `broker` gains or loses a replica.
    fn count(&mut self, partition: usize, broker: i32, is_hosted: bool) {
        let placed = &self.partitions[partition];
        let entry = (placed.original.contains(&broker), partition);
        let hosted = self.hosted.entry(broker).or_default();
        match is_hosted {
            true => hosted.insert(entry),
            false => hosted.remove(&entry),
        };
        let change = if is_hosted { 1 } else { -1 };
        self.load.add(placed.topic, broker, change);
    }

    fn replace(&mut self, partition: usize, from: i32, to: i32) {
        let replicas = self.partitions[partition].replicas.iter_mut();
        replicas.filter(|id| **id == from).for_each(|id| *id = to);
        self.count(partition, from, false);
        self.count(partition, to, true);
    }

    /// Counts the partition's replicas in the rack of `broker`, except for the one on `ignored`. A broker without a rack
    /// shares it with no other.
    fn in_rack(&self, partition: usize, broker: i32, ignored: i32) -> usize {
        let rack = |id| self.brokers.get(&id).and_then(|it| it.rack.as_deref());
        let Some(wanted) = rack(broker) else { return 0 };
        let replicas = self.partitions[partition].replicas.iter();
        replicas
            .filter(|id| **id != ignored && rack(**id) == Some(wanted))
            .count()
    }

    /// Returns the best broker for a further replica, or for the one that is now on `replaced`.
    fn best_broker(&self, partition: usize, replaced: Option<i32>) -> Option<i32> {
        let placed = &self.partitions[partition];
        let free = self.usable.iter().copied();
        let free = free.filter(|id| !placed.replicas.contains(id));
        free.min_by_key(|&id| {
            (
                self.in_rack(partition, id, replaced.unwrap_or(id)),
                self.load.of(id),
                self.load.of_topic(placed.topic, id),
            )
        })
    }

    /// Returns the replica that is best to give up: one in the most crowded rack, on the fullest broker.
    fn worst_replica(&self, partition: usize) -> Option<i32> {
        let placed = &self.partitions[partition];
        placed.replicas.iter().copied().max_by_key(|&id| {
            (
                self.in_rack(partition, id, id),
                !self.usable.contains(&id),
                self.load.of(id),
                self.load.of_topic(placed.topic, id),
            )
        })
    }

    /// Replaces the replica on a drained broker, and adds or removes replicas to reach the replication factor.
    fn resize(&mut self, partition: usize) -> Result<(), TooFewBrokers> {
        let (name, original) = {
            let placed = &self.partitions[partition];
            (placed.name, placed.original)
        };
        let too_few = |needed, available| TooFewBrokers {
            partition: name.clone(),
            needed,
            available,
        };
        let needed = match self.goal {
            Goal::Rebalance { replication_factor } => replication_factor.unwrap_or(original.len()),
            Goal::Drain(from) => {
                if original.contains(&from) {
                    let to = self.best_broker(partition, Some(from));
                    let to = to.ok_or_else(|| too_few(original.len(), original.len() - 1))?;
                    self.replace(partition, from, to);
                }
                return Ok(());
            }
        };
        for available in original.len()..needed {
            let added = self.best_broker(partition, None);
            let added = added.ok_or_else(|| too_few(needed, available))?;
            self.partitions[partition].replicas.push(added);
            self.count(partition, added, true);
        }
        while self.partitions[partition].replicas.len() > needed
            && let Some(removed) = self.worst_replica(partition)
        {
            let replicas = &mut self.partitions[partition].replicas;
            replicas.retain(|id| *id != removed);
            self.count(partition, removed, false);
        }
        Ok(())
    }

    fn spread_over_racks(&mut self, partition: usize) {
        while let Some(from) = self.worst_replica(partition)
            && let crowding @ 1.. = self.in_rack(partition, from, from)
            && let Some(to) = self.best_broker(partition, Some(from))
            && self.in_rack(partition, to, from) < crowding
        {
            self.replace(partition, from, to);
        }
    }

    /// Moves replicas from fuller to emptier brokers, largest difference first. Returns whether it moved any, in which
    /// case further moves may have become possible.
    fn even_out_replicas(&mut self) -> bool {
        let usable = &self.usable;
        let pairs = usable
            .iter()
            .flat_map(|from| usable.iter().map(move |to| (*from, *to)));
        let (mut pairs, mut has_moved): (Vec<_>, _) = (pairs.collect(), false);
        loop {
            let differences = pairs
                .iter()
                .map(|(from, to)| self.load.of(*from) - self.load.of(*to));
            let widest = differences.enumerate().max_by_key(|(_, gap)| *gap);
            let Some((at, 2..)) = widest else {
                return has_moved;
            };
            let (from, to) = pairs[at];
            match self.best_move(from, to) {
                Some(partition) => {
                    self.replace(partition, from, to);
                    has_moved = true;
                }
                None => drop(pairs.swap_remove(at)),
            }
        }
    }

    /// Returns the best partition to move between two brokers without crowding a rack.
    fn best_move(&self, from: i32, to: i32) -> Option<usize> {
        let is_rebalance = matches!(self.goal, Goal::Rebalance { .. });
        let hosted = self.hosted.get(&from)?.iter().copied();
        let movable = hosted.take_while(|(is_original, _)| is_rebalance || !is_original);
        let possible = movable.filter(|&(_, partition)| {
            !self.partitions[partition].replicas.contains(&to)
                && self.in_rack(partition, to, from) <= self.in_rack(partition, from, from)
        });
        let best = possible
            .take(CANDIDATES_MAX)
            .min_by_key(|&(is_original, partition)| {
                let placed = &self.partitions[partition];
                let count = |broker| self.load.of_topic(placed.topic, broker);
                let is_copied = is_original && !placed.original.contains(&to);
                (is_copied, Reverse(count(from) - count(to)))
            });
        best.map(|(_, partition)| partition)
    }
}
