use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use uuid::Uuid;

use super::{Assignor, Partitions, Subscriber};

fn topic(number: usize) -> Uuid {
    Uuid::from_u128(number as u128 + 1)
}

/// A test group: each topic's partition count, and each member's subscription as topic indexes.
#[derive(Debug, Clone)]
struct Case {
    partitions: Vec<i32>,
    subscriptions: Vec<BTreeSet<usize>>,
}

impl Case {
    fn topics(&self) -> BTreeMap<Uuid, i32> {
        let numbered = self.partitions.iter().enumerate();
        numbered.map(|(at, count)| (topic(at), *count)).collect()
    }

    fn assign(&self, assignor: Assignor, before: &[Partitions]) -> Vec<Partitions> {
        let ids: Vec<String> = (0..self.subscriptions.len())
            .map(|at| format!("m{at:04}"))
            .collect();
        let subscribed: Vec<BTreeSet<Uuid>> = self
            .subscriptions
            .iter()
            .map(|topics| topics.iter().map(|&at| topic(at)).collect())
            .collect();
        let none = Partitions::new();
        let members: Vec<Subscriber<'_>> = (0..ids.len())
            .map(|at| Subscriber {
                id: &ids[at],
                instance: None,
                topics: &subscribed[at],
                target: before.get(at).unwrap_or(&none),
            })
            .collect();
        let targets = assignor.assign(&members, &self.topics());
        assert_eq!(targets, assignor.assign(&members, &self.topics()));
        self.check_covers(&targets);
        targets
    }

    /// Asserts that each partition of a subscribed topic is assigned to exactly one of its
    /// subscribers.
    fn check_covers(&self, targets: &[Partitions]) {
        let mut assigned = BTreeSet::new();
        for (at, target) in targets.iter().enumerate() {
            for (id, partitions) in target {
                assert!(!partitions.is_empty());
                assert!(
                    self.subscriptions[at]
                        .iter()
                        .any(|&number| topic(number) == *id)
                );
                for partition in partitions {
                    assert!(
                        assigned.insert((*id, *partition)),
                        "partition assigned twice"
                    );
                }
            }
        }
        let mut subscribed = BTreeSet::new();
        for (number, &count) in self.partitions.iter().enumerate() {
            if self
                .subscriptions
                .iter()
                .any(|subscription| subscription.contains(&number))
            {
                subscribed.extend((0..count).map(|partition| (topic(number), partition)));
            }
        }
        assert_eq!(assigned, subscribed);
    }

    fn loads(targets: &[Partitions]) -> Vec<usize> {
        let load = |target: &Partitions| target.values().map(BTreeSet::len).sum();
        targets.iter().map(load).collect()
    }

    /// Asserts that no partition could move to a subscriber with at least two fewer partitions than
    /// its owner.
    fn check_balanced(&self, targets: &[Partitions]) {
        let loads = Case::loads(targets);
        for (owner, target) in targets.iter().enumerate() {
            for id in target.keys() {
                for (other, topics) in self.subscriptions.iter().enumerate() {
                    if topics.iter().any(|&number| topic(number) == *id) {
                        assert!(
                            loads[owner] <= loads[other] + 1,
                            "a partition could move from member {owner} to {other}"
                        );
                    }
                }
            }
        }
    }
}

fn count_moves(before: &[Partitions], after: &[Partitions]) -> usize {
    let none = Partitions::new();
    let mut count = 0;
    for (at, target) in after.iter().enumerate() {
        let previous = before.get(at).unwrap_or(&none);
        for (id, partitions) in target {
            let previous = previous.get(id);
            count += partitions
                .iter()
                .filter(|partition| !previous.is_some_and(|previous| previous.contains(partition)))
                .count();
        }
    }
    count
}

fn cases() -> impl Strategy<Value = Case> {
    let topics = prop::collection::vec(0..12_i32, 1..6);
    topics.prop_flat_map(|partitions| {
        let numbers = partitions.len();
        let subscription = prop::collection::btree_set(0..numbers, 0..=numbers);
        prop::collection::vec(subscription, 1..9).prop_map(move |subscriptions| Case {
            partitions: partitions.clone(),
            subscriptions,
        })
    })
}

proptest! {
    #[test]
    fn uniform_balances_any_previous_assignment_and_is_stable(first in cases(), second in cases()) {
        let before = first.assign(Assignor::Uniform, &[]);
        first.check_balanced(&before);
        prop_assert_eq!(count_moves(&before, &first.assign(Assignor::Uniform, &before)), 0);
        let after = second.assign(Assignor::Uniform, &before);
        second.check_balanced(&after);
        prop_assert_eq!(count_moves(&after, &second.assign(Assignor::Uniform, &after)), 0);
    }

    #[test]
    fn uniform_with_equal_subscriptions_balances_with_minimal_moves(
        partitions in prop::collection::vec(0..12_i32, 1..5),
        members in 1..9_usize,
        joined in 0..4_usize,
    ) {
        let all: BTreeSet<usize> = (0..partitions.len()).collect();
        let mut case = Case { partitions, subscriptions: vec![all.clone(); members] };
        let before = case.assign(Assignor::Uniform, &[]);
        case.subscriptions = vec![all; members + joined];
        let after = case.assign(Assignor::Uniform, &before);
        let loads = Case::loads(&after);
        let (min_load, max_load) = (loads.iter().min().unwrap(), loads.iter().max().unwrap());
        prop_assert!(max_load - min_load <= 1);
        let new_member_load: usize = loads[members..].iter().sum();
        prop_assert_eq!(count_moves(&before, &after), new_member_load);
    }

    #[test]
    fn range_assigns_contiguous_ranges_and_colocates_equal_topics(case in cases()) {
        let targets = case.assign(Assignor::Range, &[]);
        for (number, &count) in case.partitions.iter().enumerate() {
            let mut next = 0;
            for target in &targets {
                if let Some(partitions) = target.get(&topic(number)) {
                    let run: Vec<i32> = partitions.iter().copied().collect();
                    let end = next + i32::try_from(run.len()).unwrap();
                    prop_assert_eq!(run, (next..end).collect::<Vec<_>>());
                    next = end;
                }
            }
            for (other, &size) in case.partitions.iter().enumerate() {
                let same = case.subscriptions.iter().all(|subscription| {
                    subscription.contains(&number) == subscription.contains(&other)
                });
                if same && size == count {
                    for target in &targets {
                        prop_assert_eq!(target.get(&topic(number)), target.get(&topic(other)));
                    }
                }
            }
        }
    }
}

#[test]
fn range_orders_static_members_first_by_instance_id() {
    let topics = BTreeSet::from([topic(0)]);
    let none = Partitions::new();
    let member = |id, instance| Subscriber {
        id,
        instance,
        topics: &topics,
        target: &none,
    };
    let members = [
        member("a", None),
        member("b", Some("z")),
        member("c", Some("y")),
    ];
    let targets = Assignor::Range.assign(&members, &BTreeMap::from([(topic(0), 3)]));
    let partitions_at = |at: usize| targets[at][&topic(0)].clone();
    assert_eq!(
        (partitions_at(2), partitions_at(1), partitions_at(0)),
        (
            BTreeSet::from([0]),
            BTreeSet::from([1]),
            BTreeSet::from([2])
        )
    );
}

#[test]
fn uniform_resolves_duplicate_ownership() {
    let case = Case {
        partitions: vec![4],
        subscriptions: vec![BTreeSet::from([0]), BTreeSet::from([0])],
    };
    let both = Partitions::from([(topic(0), BTreeSet::from([0, 1, 2, 3, 9]))]);
    let targets = case.assign(Assignor::Uniform, &[both.clone(), both]);
    assert_eq!(Case::loads(&targets), [2, 2]);
}

#[test]
fn membership_change_in_large_group_moves_at_most_one_partition() {
    let mut case = Case {
        partitions: vec![100; 10],
        subscriptions: vec![(0..10).collect(); 1_000],
    };
    let before = case.assign(Assignor::Uniform, &[]);
    assert!(Case::loads(&before).iter().all(|&load| load == 1));
    case.subscriptions.push((0..10).collect());
    let after = case.assign(Assignor::Uniform, &before);
    assert_eq!(count_moves(&before, &after), 0);
    case.subscriptions.truncate(999);
    let left = case.assign(Assignor::Uniform, &before[..999]);
    assert_eq!(count_moves(&before, &left), 1);
}

#[test]
fn balances_large_group_with_differing_subscriptions() {
    let case = Case {
        partitions: vec![100; 10],
        subscriptions: (0..1_000)
            .map(|at| BTreeSet::from([at % 10, (at / 10) % 10]))
            .collect(),
    };
    let targets = case.assign(Assignor::Uniform, &[]);
    case.check_balanced(&targets);
    assert!(Case::loads(&targets).iter().all(|&load| load <= 2));
}
