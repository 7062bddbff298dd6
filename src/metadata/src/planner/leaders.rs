//! Evens out the preferred leaders by reordering replicas, which copies no data.
//!
//! A handover makes one of a partition's followers its preferred leader, so it is possible only
//! between brokers that share a partition. Where the busiest and the idlest broker share none, a
//! chain of handovers has the same effect:
//!
//! ```text
//!   broker    1      2      3
//!   before    5      4      3     leaderships
//!             1 ---> 2 ---> 3     two handovers, in different partitions
//!   after     4      4      4
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::CANDIDATES_MAX;
use super::placement::{Counts, Placement};

/// The preferred leaders, and the ways to change them.
#[derive(Default)]
struct Leaders {
    counts: Counts,
    /// For each pair of brokers, the partitions that the first leads and the second could lead.
    handovers: BTreeMap<(i32, i32), BTreeSet<usize>>,
}

/// The move of one preferred leadership between two brokers.
struct Handover {
    from: i32,
    to: i32,
}

/// Applies chains of handovers until no broker can pass a leadership to one that has at least two
/// fewer.
pub(super) fn even_out(placement: &mut Placement<'_>) {
    let mut leaders = Leaders::default();
    for (index, partition) in placement.partitions.iter().enumerate() {
        let Some(&leader) = partition.replicas.first() else {
            continue;
        };
        leaders.counts.add(partition.topic, leader, 1);
        if placement.may_reorder(index) {
            leaders.add_handovers(index, placement);
        }
    }

    while let Some(chain) = leaders.find_chain(&placement.usable) {
        for Handover { from, to } in chain {
            leaders.hand_over(placement, from, to);
        }
    }
}

impl Leaders {
    /// Adds partition `index` to `handovers`, for each follower that may lead it.
    fn add_handovers(&mut self, index: usize, placement: &Placement<'_>) {
        let partition = &placement.partitions[index];
        for follower in &partition.replicas[1..] {
            let pair = (partition.replicas[0], *follower);
            let partitions = self.handovers.entry(pair).or_default();
            if placement.may_lead(index, *follower) {
                partitions.insert(index);
            }
        }
    }

    /// Removes partition `index` from `handovers`.
    fn remove_handovers(&mut self, index: usize, placement: &Placement<'_>) {
        let partition = &placement.partitions[index];
        for follower in &partition.replicas[1..] {
            let pair = (partition.replicas[0], *follower);
            self.handovers.entry(pair).or_default().remove(&index);
        }
    }

    /// Finds handovers that together move one leadership to a broker that has at least two fewer,
    /// trying the busiest brokers first.
    fn find_chain(&self, usable: &[i32]) -> Option<Vec<Handover>> {
        let mut sources = usable.to_vec();
        sources.sort_by_key(|id| Reverse(self.counts.of(*id)));
        sources
            .into_iter()
            .find_map(|source| self.find_chain_from(source, usable))
    }

    /// Finds a chain that starts at `source`. The handovers are returned last to first, so that
    /// none affects the next.
    fn find_chain_from(&self, source: i32, usable: &[i32]) -> Option<Vec<Handover>> {
        // Search breadth first for all brokers that handovers can reach, noting the predecessor of
        // each.
        let mut reached_from = BTreeMap::from([(source, source)]);
        let mut queue = VecDeque::from([source]);
        while let Some(from) = queue.pop_front() {
            for &to in usable {
                let partitions = self.handovers.get(&(from, to));
                let is_possible = partitions.is_some_and(|partitions| !partitions.is_empty());
                if is_possible && !reached_from.contains_key(&to) {
                    reached_from.insert(to, from);
                    queue.push_back(to);
                }
            }
        }

        // With a difference of one, the two brokers would only swap their counts.
        let mut to = *reached_from.keys().min_by_key(|id| self.counts.of(**id))?;
        if self.counts.of(source) - self.counts.of(to) < 2 {
            return None;
        }

        let mut chain = Vec::new();
        while to != source {
            let from = reached_from[&to];
            chain.push(Handover { from, to });
            to = from;
        }
        Some(chain)
    }

    /// Moves the preferred leadership of one partition from `from` to `to`.
    fn hand_over(&mut self, placement: &mut Placement<'_>, from: i32, to: i32) {
        // Prefer the topic whose leaders are most uneven between the two, and then a partition that
        // changes anyway.
        let candidates = self.handovers[&(from, to)].iter().copied();
        let best = candidates.take(CANDIDATES_MAX).max_by_key(|&index| {
            let partition = &placement.partitions[index];
            let count = |broker| self.counts.of_topic(partition.topic, broker);
            let is_changed = partition.replicas != partition.original;
            (count(from) - count(to), is_changed)
        });
        let index = best.expect("a chain has only pairs with a partition");

        // Move `to` to the front of the replicas. The handovers depend on the leader.
        self.remove_handovers(index, placement);
        let partition = &mut placement.partitions[index];
        partition.replicas.sort_by_key(|id| *id != to);
        self.counts.add(partition.topic, from, -1);
        self.counts.add(partition.topic, to, 1);
        self.add_handovers(index, placement);
    }
}
