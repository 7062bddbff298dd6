//! The uniform assignor, which balances partition counts first and minimizes moves second.
//!
//! Each member starts with the part of its previous target that is still valid. With identical
//! subscriptions, every member then gets a quota, and partition counts differ by at most one. For
//! example, if C joins A (0, 1, 2, 3) and B (4, 5, 6), the quotas are 3, 2 and 2: A gives up
//! partition 3, B gives up partition 6, and C gets both.
//!
//! With differing subscriptions, each free partition goes to its least loaded subscriber.
//! Partitions then move until no single move can narrow a difference of two or more between two
//! members.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::{Partitions, Subscriber, is_homogeneous};

pub(super) fn assign(members: &[Subscriber<'_>], topics: &BTreeMap<Uuid, i32>) -> Vec<Partitions> {
    let mut draft = DraftAssignment::from_previous(members, topics);
    if is_homogeneous(members) {
        draft.level();
    } else {
        draft.fill();
        draft.balance(members);
    }
    draft.targets
}

/// An assignment under construction.
struct DraftAssignment {
    targets: Vec<Partitions>,
    /// Each member's partition count.
    loads: Vec<usize>,
    /// The indexes of the members that subscribe to each existing topic.
    subscribers: BTreeMap<Uuid, Vec<usize>>,
    /// The unassigned partitions.
    free: BTreeSet<(Uuid, i32)>,
}

impl DraftAssignment {
    /// Starts from the still valid part of the current targets. If two members have the same
    /// partition, the first keeps it.
    fn from_previous(members: &[Subscriber<'_>], topics: &BTreeMap<Uuid, i32>) -> DraftAssignment {
        let mut subscribers: BTreeMap<Uuid, Vec<usize>> = BTreeMap::new();
        for (index, member) in members.iter().enumerate() {
            for topic in member.topics.iter().filter(|id| topics.contains_key(id)) {
                subscribers.entry(*topic).or_default().push(index);
            }
        }

        // Track unassigned partitions with one flag each, which is cheaper than a set: this code
        // runs on every join, and nearly every partition keeps its owner.
        let all_free = |topic: &Uuid| (*topic, (0..topics[topic]).map(|_| true).collect());
        let mut is_free: BTreeMap<Uuid, Vec<bool>> = subscribers.keys().map(all_free).collect();

        // Let each member keep the partitions that exist, that it subscribes to, and that no
        // earlier member has kept.
        let mut targets = vec![Partitions::new(); members.len()];
        let mut loads = vec![0; members.len()];
        for (index, member) in members.iter().enumerate() {
            for (topic, partitions) in member.target {
                if !member.topics.contains(topic) {
                    continue;
                }
                let Some(is_free) = is_free.get_mut(topic) else {
                    continue;
                };
                let mut kept = partitions.clone();
                kept.retain(|&partition| {
                    let flag = usize::try_from(partition)
                        .ok()
                        .and_then(|at| is_free.get_mut(at));

                    // Keep the partition if it is still free. `take` also marks it as no longer
                    // free.
                    flag.is_some_and(std::mem::take)
                });
                if !kept.is_empty() {
                    loads[index] += kept.len();
                    targets[index].insert(*topic, kept);
                }
            }
        }

        let mut free = BTreeSet::new();
        for (topic, flags) in is_free {
            let left = (0..).zip(flags).filter(|(_, is_free)| *is_free);
            free.extend(left.map(|(partition, _)| (topic, partition)));
        }
        DraftAssignment {
            targets,
            loads,
            subscribers,
            free,
        }
    }

    fn assign_to(&mut self, to: usize, topic: Uuid, partition: i32) {
        self.targets[to].entry(topic).or_default().insert(partition);
        self.loads[to] += 1;
    }

    /// Removes one partition of `topic` from member `from`, preferring a partition that is not in
    /// `before`, the member's previous target.
    fn take(&mut self, from: usize, topic: Uuid, before: &Partitions) -> i32 {
        let topic_partitions = self.targets[from].entry(topic).or_default();
        let previous = before.get(&topic);

        let partition = topic_partitions
            .iter()
            .rev()
            .find(|&partition| !previous.is_some_and(|previous| previous.contains(partition)))
            .or_else(|| topic_partitions.last())
            .copied();
        let partition = partition.expect("the member must have a partition of this topic");

        topic_partitions.remove(&partition);
        if topic_partitions.is_empty() {
            self.targets[from].remove(&topic);
        }
        self.loads[from] -= 1;
        partition
    }

    /// Balances a group with identical subscriptions. Each member gets the same number of
    /// partitions, and leftover partitions go first to members that already have more than that
    /// number.
    fn level(&mut self) {
        let members = self.targets.len();
        if members == 0 {
            return;
        }

        // Compute each member's quota.
        let all = self.free.len() + self.loads.iter().sum::<usize>();
        let min_quota = all / members;
        let extra = all % members;
        let mut quotas = vec![min_quota; members];
        let above_quota = (0..members).filter(|&index| self.loads[index] > min_quota);
        let others = (0..members).filter(|&index| self.loads[index] <= min_quota);
        for index in above_quota.chain(others).take(extra) {
            quotas[index] += 1;
        }

        // Take partitions from the members above their quota.
        for (index, &quota) in quotas.iter().enumerate() {
            while self.loads[index] > quota {
                let last = self.targets[index].last_key_value();
                let (&topic, _) = last.expect("a member with partitions has a topic");
                let partition = self.take(index, topic, &Partitions::new());
                self.free.insert((topic, partition));
            }
        }

        // Give the free partitions to the members below their quota.
        for (index, &quota) in quotas.iter().enumerate() {
            while self.loads[index] < quota {
                let Some((topic, partition)) = self.free.pop_first() else {
                    return;
                };
                self.assign_to(index, topic, partition);
            }
        }
    }

    /// Assigns each free partition to its least loaded subscriber, for groups with differing
    /// subscriptions. Topics with the fewest subscribers go first, because they are the most
    /// constrained.
    fn fill(&mut self) {
        let mut free: Vec<(usize, Uuid, i32)> = std::mem::take(&mut self.free)
            .into_iter()
            .map(|(topic, partition)| (self.subscribers[&topic].len(), topic, partition))
            .collect();
        free.sort_unstable();

        for topic_partitions in free.chunk_by(|(_, left, _), (_, right, _)| left == right) {
            let (_, topic, _) = topic_partitions[0];

            // The topic's subscribers as pairs of load and index, least loaded first.
            let mut by_load: BTreeSet<(usize, usize)> = self.subscribers[&topic]
                .iter()
                .map(|&index| (self.loads[index], index))
                .collect();
            for &(_, _, partition) in topic_partitions {
                let (load, index) = by_load.pop_first().expect("a topic has a subscriber");
                self.assign_to(index, topic, partition);
                by_load.insert((load + 1, index));
            }
        }
    }

    /// Moves partitions to subscribers whose load is lower by two or more, until no such move
    /// remains. Terminates because each move reduces the sum of the squared loads.
    fn balance(&mut self, members: &[Subscriber<'_>]) {
        let topics: Vec<Uuid> = self.subscribers.keys().copied().collect();
        loop {
            let mut moved = false;
            for &topic in &topics {
                moved |= self.balance_topic(topic, members);
            }
            if !moved {
                return;
            }
        }
    }

    /// Moves partitions of `topic` from its most loaded owners to its least loaded subscribers.
    /// Returns whether any moved.
    fn balance_topic(&mut self, topic: Uuid, members: &[Subscriber<'_>]) -> bool {
        let subscribers = &self.subscribers[&topic];
        let owns = |targets: &[Partitions], index: usize| targets[index].contains_key(&topic);

        // Most topics are already balanced, so check that before building the sets.
        let min_load = subscribers.iter().map(|&index| self.loads[index]).min();
        let max_load = subscribers
            .iter()
            .filter(|&&index| owns(&self.targets, index))
            .map(|&index| self.loads[index])
            .max();
        match (min_load, max_load) {
            (Some(min_load), Some(max_load)) if max_load > min_load + 1 => {}
            _ => return false,
        }

        // Order all subscribers, and those that own a partition of the topic, by load and index.
        let mut all: BTreeSet<(usize, usize)> = BTreeSet::new();
        let mut owners: BTreeSet<(usize, usize)> = BTreeSet::new();
        for &index in subscribers {
            all.insert((self.loads[index], index));
            if owns(&self.targets, index) {
                owners.insert((self.loads[index], index));
            }
        }

        let mut moved = false;
        while let (Some(&(max_load, from)), Some(&(min_load, to))) = (owners.last(), all.first())
            && max_load > min_load + 1
        {
            let partition = self.take(from, topic, members[from].target);
            self.assign_to(to, topic, partition);

            // Both members' loads have changed, so reposition them in the sets.
            for (index, load) in [(from, max_load), (to, min_load)] {
                all.remove(&(load, index));
                owners.remove(&(load, index));
                all.insert((self.loads[index], index));
                if owns(&self.targets, index) {
                    owners.insert((self.loads[index], index));
                }
            }
            moved = true;
        }
        moved
    }
}
