use std::collections::BTreeSet;

use super::*;

const REBALANCE: Goal<'_> = Goal::Rebalance {
    replication_factor: None,
};

/// Returns brokers 1, 2, ... with one rack each, or none for `-`.
fn brokers(racks: &str) -> BTreeMap<i32, PlannedBroker> {
    let broker = |rack: char| PlannedBroker {
        rack: (rack != '-').then(|| rack.to_string()),
        is_usable: true,
        disk: None,
    };
    (1..).zip(racks.chars().map(broker)).collect()
}

/// Assigns the partitions of `topics` to brokers 1 to `broker_count` in turn.
fn round_robin(topics: &[(&str, i32)], broker_count: i32, factor: i32) -> Assignment {
    let names = topics
        .iter()
        .flat_map(|(topic, count)| (0..*count).map(|index| TopicPartition::new(*topic, index)));
    let replicas = |first: i32| (first..first + factor).map(|at| at % broker_count + 1);
    names.zip((0..).map(|at| replicas(at).collect())).collect()
}

type Partitions = BTreeMap<TopicPartition, PlannedPartition>;

const GIB: f64 = (1 << 30) as f64;
const LOAD: Goal<'_> = Goal::Load(LoadGoal {
    tolerance: 0.1,
    steps_max: usize::MAX,
    in_bytes_per_s_max: 25e6,
});

/// Returns the partitions of `assignment`, each of which `edit` gets with its index.
fn described(
    assignment: Assignment,
    mut edit: impl FnMut(i32, &mut PlannedPartition),
) -> Partitions {
    let describe = |(name, replicas): (TopicPartition, _)| {
        let mut partition = PlannedPartition {
            replicas,
            ..PlannedPartition::default()
        };
        edit(name.partition, &mut partition);
        (name, partition)
    };
    assignment.into_iter().map(describe).collect()
}

fn changes(
    brokers: &BTreeMap<i32, PlannedBroker>,
    before: &Assignment,
    goal: Goal<'_>,
) -> Result<Assignment, Unplaced> {
    let mut plan = plan(brokers, &described(before.clone(), |_, _| {}), goal);
    plan.unplaced.pop().map_or(Ok(plan.changed), Err)
}

fn applied(
    brokers: &BTreeMap<i32, PlannedBroker>,
    before: &Assignment,
    goal: Goal<'_>,
) -> Assignment {
    let mut after = before.clone();
    after.extend(changes(brokers, before, goal).unwrap());
    for replicas in after.values() {
        let distinct: BTreeSet<_> = replicas.iter().collect();
        assert_eq!(distinct.len(), replicas.len(), "{replicas:?}");
    }
    after
}

/// Counts the replicas of each broker among the first `depth` of each partition.
fn counts(assignment: &Assignment, broker_count: i32, depth: usize) -> Vec<usize> {
    let all = || assignment.values().flat_map(|ids| ids.iter().take(depth));
    let count = |broker| all().filter(|id| **id == broker).count();
    (1..=broker_count).map(count).collect()
}

fn copies(before: &Assignment, after: &Assignment) -> usize {
    let added = |(name, ids): (&TopicPartition, &Vec<i32>)| {
        let old: &Vec<i32> = &before[name];
        ids.iter().filter(|id| !old.contains(id)).count()
    };
    after.iter().map(added).sum()
}

#[test]
fn balanced_cluster_needs_no_moves() {
    let before = round_robin(&[("a", 7), ("b", 4)], 3, 2);
    assert_eq!(changes(&brokers("abc"), &before, REBALANCE), Ok([].into()));
}

#[test]
fn new_broker_gets_its_share_of_each_topic_and_nothing_else_is_copied() {
    let before = round_robin(&[("a", 12), ("b", 12)], 3, 3);
    let mut after = applied(&brokers("----"), &before, REBALANCE);
    assert_eq!(counts(&after, 4, 3), [18; 4]);
    assert_eq!(counts(&after, 4, 1), [6; 4]);
    assert_eq!(copies(&before, &after), 18);
    after.retain(|name, _| &*name.topic == "a");
    assert_eq!(counts(&after, 4, 3), [9; 4]);
}

#[test]
fn racks_take_priority_over_even_counts() {
    let before = round_robin(&[("a", 12)], 3, 3);
    let after = applied(&brokers("abca"), &before, REBALANCE);
    assert_eq!(counts(&after, 4, 3), [6, 12, 12, 6]);
    assert_eq!(counts(&after, 4, 1), [3; 4]);
}

#[test]
fn replicas_in_one_rack_are_spread() {
    let before = round_robin(&[("a", 8)], 2, 2);
    let after = applied(&brokers("aabb"), &before, REBALANCE);
    assert!(after.values().all(|ids| (ids[0] <= 2) != (ids[1] <= 2)));
    assert_eq!(counts(&after, 4, 2), [4; 4]);
    assert_eq!(copies(&before, &after), 8);
}

#[test]
fn replication_factor_is_raised_and_lowered() {
    let factor = |factor| Goal::Rebalance {
        replication_factor: Some(factor),
    };
    let brokers = brokers("abc");
    let one = round_robin(&[("a", 6), ("b", 48)], 1, 1);
    let mut three = applied(&brokers, &one, factor(3));
    assert_eq!(counts(&three, 3, 3), [54; 3]);
    assert_eq!(counts(&three, 3, 1), [18; 3]);
    let two = applied(&brokers, &three, factor(2));
    assert_eq!(counts(&two, 3, 3), [36; 3]);
    assert_eq!(copies(&three, &two), 0);
    let error = changes(&brokers, &one, factor(4)).unwrap_err();
    assert!(matches!(
        error,
        Unplaced::TooFewBrokers {
            needed: 4,
            available: 3,
            ..
        }
    ));
    three.retain(|name, _| &*name.topic == "a");
    assert_eq!(counts(&three, 3, 1), [2; 3]);
}

#[test]
fn drain_copies_only_the_replicas_of_that_broker() {
    let before = round_robin(&[("a", 20)], 5, 3);
    let after = applied(&brokers("-----"), &before, Goal::Drain(&[5]));
    assert_eq!(counts(&after, 5, 3), [15, 15, 15, 15, 0]);
    assert_eq!(counts(&after, 5, 1), [5, 5, 5, 5, 0]);
    assert_eq!(copies(&before, &after), 12);
}

#[test]
fn drain_fails_without_a_usable_replacement() {
    let mut brokers = brokers("----");
    let before = round_robin(&[("a", 3)], 3, 3);
    brokers.get_mut(&4).unwrap().is_usable = false;
    let error = changes(&brokers, &before, Goal::Drain(&[3])).unwrap_err();
    assert!(matches!(
        error,
        Unplaced::TooFewBrokers {
            needed: 3,
            available: 2,
            ..
        }
    ));
    assert_eq!(changes(&brokers, &before, REBALANCE), Ok([].into()));
}

#[test]
fn leadership_passes_through_a_third_broker() {
    // Broker 1 has two leaderships more than broker 3, but they share no partition.
    let lists: [&[i32]; 6] = [&[1, 2], &[1], &[1], &[2, 3], &[2, 3], &[3]];
    let names = (0..).map(|index| TopicPartition::new("a", index));
    let before: Assignment = names.zip(lists.map(<[i32]>::to_vec)).collect();
    let after = applied(&brokers("---"), &before, REBALANCE);
    assert_eq!(counts(&after, 3, 1), [2; 3]);
    assert_eq!(copies(&before, &after), 0);
}

#[test]
fn second_rebalance_changes_nothing() {
    for racks in ["----", "-----", "aabbc", "abcabc", "aaab", "ab-ab-c"] {
        for factor in 1..=3 {
            let before = round_robin(&[("a", 1), ("b", 17), ("c", 50)], 3, factor);
            let after = applied(&brokers(racks), &before, REBALANCE);
            let again = changes(&brokers(racks), &after, REBALANCE);
            assert_eq!(again, Ok([].into()), "{racks} {factor}");
        }
    }
}

#[test]
fn large_partitions_are_spread_although_the_counts_are_even() {
    let before = described(round_robin(&[("a", 12)], 3, 1), |index, it| {
        it.load.size_bytes = if index % 3 == 0 { GIB } else { 0.0 };
    });
    let changed = plan(&brokers("---"), &before, LOAD).changed;
    assert_eq!(counts(&changed, 3, 1)[1..], [1, 1]);
    assert!(plan(&brokers("---"), &before, REBALANCE).changed.is_empty());
}

#[test]
fn read_traffic_is_spread_without_copying() {
    let assignment = round_robin(&[("a", 9)], 3, 3);
    let before = described(assignment.clone(), |index, it| {
        it.load.out_bytes_per_s = if index % 3 == 0 { 1e7 } else { 0.0 };
    });
    let mut changed = plan(&brokers("---"), &before, LOAD).changed;
    assert_eq!(copies(&assignment, &changed), 0);
    changed.retain(|name, _| name.partition % 3 == 0);
    assert_eq!(counts(&changed, 3, 1), [0, 1, 1]);
}

#[test]
fn dominant_partition_is_reported_instead_of_moved() {
    let before = described(round_robin(&[("a", 1)], 3, 1), |_, it| {
        it.load.size_bytes = GIB
    });
    let plan = plan(&brokers("---"), &before, LOAD);
    assert_eq!((plan.changed.len(), plan.overloaded), (0, vec![1]));
}

#[test]
fn full_disk_loses_only_its_excess_and_gains_nothing() {
    let before = described(round_robin(&[("a", 20)], 2, 1), |_, it| {
        it.load.size_bytes = GIB
    });
    let mut brokers = brokers("--");
    brokers.get_mut(&1).unwrap().disk = Some(PlannedDisk {
        used_bytes: 10.0 * GIB,
        limit_bytes: 7.5 * GIB,
    });
    assert_eq!(counts(&plan(&brokers, &before, LOAD).changed, 2, 1), [0, 3]);
    let drain = plan(&brokers, &before, Goal::Drain(&[2]));
    assert!(drain.changed.is_empty() && matches!(drain.unplaced[0], Unplaced::NoSpace { .. }));
}

#[test]
fn leaders_are_spread_within_their_rack() {
    let before = described(round_robin(&[("a", 8)], 2, 2), |_, it| {
        it.leader_rack = Some("c".into())
    });
    for goal in [REBALANCE, LOAD, Goal::Racks] {
        let changed = plan(&brokers("abcc"), &before, goal).changed;
        assert_eq!(counts(&changed, 4, 1), [0, 0, 4, 4]);
    }
}

#[test]
fn fixed_replication_factor_is_kept() {
    let before = described(round_robin(&[("a", 3)], 3, 1), |_, it| {
        it.has_fixed_factor = true
    });
    let goal = Goal::Rebalance {
        replication_factor: Some(3),
    };
    assert!(plan(&brokers("---"), &before, goal).changed.is_empty());
}

/// Applies one plan, checks its limits, and returns the number of changed partitions.
fn apply_checked(brokers: &mut BTreeMap<i32, PlannedBroker>, partitions: &mut Partitions) -> usize {
    for (id, broker) in brokers.iter_mut() {
        let hosted = partitions.values().filter(|it| it.replicas.contains(id));
        broker.disk.as_mut().unwrap().used_bytes = hosted.map(|it| it.load.size_bytes).sum();
    }
    let changed = plan(brokers, partitions, LOAD).changed;
    for (name, replicas) in &changed {
        let partition = partitions.get_mut(name).unwrap();
        let racks = |ids: &[i32]| BTreeSet::from_iter(ids.iter().map(|id| &brokers[id].rack)).len();
        assert!(!partition.is_pinned && racks(replicas) >= racks(&partition.replicas));
        assert_eq!(
            BTreeSet::from_iter(replicas).len(),
            partition.replicas.len()
        );
        for added in replicas
            .iter()
            .filter(|id| !partition.replicas.contains(id))
        {
            let broker = brokers.get_mut(added).unwrap();
            let disk = broker.disk.as_mut().unwrap();
            disk.used_bytes += partition.load.size_bytes;
            assert!(broker.is_usable && disk.used_bytes <= disk.limit_bytes);
        }
        partition.replicas.clone_from(replicas);
    }
    changed.len()
}

#[test]
fn random_clusters_stay_within_their_limits_and_settle_despite_noise() {
    for seed in 0..60_u64 {
        let mut state = seed;
        let mut random = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 40) as f64 / f64::from(1 << 24)
        };
        let mut brokers = brokers(["-----", "aabbc", "abcabc", "aaab"][seed as usize % 4]);
        for broker in brokers.values_mut() {
            broker.is_usable = random() < 0.9;
            broker.disk = Some(PlannedDisk {
                used_bytes: 0.0,
                limit_bytes: 30.0 * GIB * random(),
            });
        }
        let assignment = round_robin(&[("a", 24)], 3, 1 + seed as i32 % 3);
        let mut partitions = described(assignment, |_, it| {
            it.load.size_bytes = GIB * random().powi(3);
            it.load.in_bytes_per_s = 1e7 * random().powi(3);
            it.leader_rack = (random() < 0.2).then(|| "b".into());
            it.is_pinned = random() < 0.1;
        });
        let mut layouts = Vec::new();
        for _ in 0..20 {
            for partition in partitions.values_mut() {
                partition.load.out_bytes_per_s =
                    partition.load.in_bytes_per_s * (0.9 + 0.2 * random());
            }
            if apply_checked(&mut brokers, &mut partitions) > 0 {
                let layout = Vec::from_iter(partitions.values().map(|it| it.replicas.clone()));
                assert!(!layouts.contains(&layout), "seed {seed} has a cycle");
                layouts.push(layout);
            }
        }
        assert!(layouts.len() <= 6, "seed {seed}: {} plans", layouts.len());
    }
}
