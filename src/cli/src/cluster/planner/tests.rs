use super::*;

const REBALANCE: Goal = Goal::Rebalance {
    replication_factor: None,
};

/// Returns brokers 1, 2, ... with one rack each, or none for `-`.
fn brokers(racks: &str) -> BTreeMap<i32, PlannedBroker> {
    let broker = |rack: char| PlannedBroker {
        rack: (rack != '-').then(|| rack.to_string()),
        is_usable: true,
    };
    (1..).zip(racks.chars().map(broker)).collect()
}

/// Assigns the partitions of `topics` to brokers 1 to `broker_count` in turn.
fn round_robin(topics: &[(&str, i32)], broker_count: i32, factor: i32) -> Assignment {
    let names = topics
        .iter()
        .flat_map(|(topic, count)| (0..*count).map(|index| ((*topic).into(), index)));
    let replicas = |first: i32| (first..first + factor).map(|at| at % broker_count + 1);
    names.zip((0..).map(|at| replicas(at).collect())).collect()
}

fn applied(brokers: &BTreeMap<i32, PlannedBroker>, before: &Assignment, goal: Goal) -> Assignment {
    let mut after = before.clone();
    after.extend(plan(brokers, before, goal).unwrap());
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
    let added = |(name, ids): (&Position, &Vec<i32>)| {
        let old: &Vec<i32> = &before[name];
        ids.iter().filter(|id| !old.contains(id)).count()
    };
    after.iter().map(added).sum()
}

#[test]
fn balanced_cluster_needs_no_moves() {
    let before = round_robin(&[("a", 7), ("b", 4)], 3, 2);
    assert_eq!(plan(&brokers("abc"), &before, REBALANCE), Ok([].into()));
}

#[test]
fn new_broker_gets_its_share_of_each_topic_and_nothing_else_is_copied() {
    let before = round_robin(&[("a", 12), ("b", 12)], 3, 3);
    let mut after = applied(&brokers("----"), &before, REBALANCE);
    assert_eq!(counts(&after, 4, 3), [18; 4]);
    assert_eq!(counts(&after, 4, 1), [6; 4]);
    assert_eq!(copies(&before, &after), 18);
    after.retain(|(topic, _), _| &**topic == "a");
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
    let (brokers, one) = (brokers("abc"), round_robin(&[("a", 6), ("b", 48)], 1, 1));
    let mut three = applied(&brokers, &one, factor(3));
    assert_eq!(counts(&three, 3, 3), [54; 3]);
    assert_eq!(counts(&three, 3, 1), [18; 3]);
    let two = applied(&brokers, &three, factor(2));
    assert_eq!(counts(&two, 3, 3), [36; 3]);
    assert_eq!(copies(&three, &two), 0);
    let error = plan(&brokers, &one, factor(4)).unwrap_err();
    assert_eq!((error.needed, error.available), (4, 3));
    three.retain(|(topic, _), _| &**topic == "a");
    assert_eq!(counts(&three, 3, 1), [2; 3]);
}

#[test]
fn drain_copies_only_the_replicas_of_that_broker() {
    let before = round_robin(&[("a", 20)], 5, 3);
    let after = applied(&brokers("-----"), &before, Goal::Drain(5));
    assert_eq!(counts(&after, 5, 3), [15, 15, 15, 15, 0]);
    assert_eq!(counts(&after, 5, 1), [5, 5, 5, 5, 0]);
    assert_eq!(copies(&before, &after), 12);
}

#[test]
fn drain_fails_without_a_usable_replacement() {
    let (mut brokers, before) = (brokers("----"), round_robin(&[("a", 3)], 3, 3));
    brokers.get_mut(&4).unwrap().is_usable = false;
    let error = plan(&brokers, &before, Goal::Drain(3)).unwrap_err();
    assert_eq!((error.needed, error.available), (3, 2));
    assert_eq!(plan(&brokers, &before, REBALANCE), Ok([].into()));
}

#[test]
fn leadership_passes_through_a_third_broker() {
    // Broker 1 has two leaderships more than broker 3, but they share no partition.
    let lists: [&[i32]; 6] = [&[1, 2], &[1], &[1], &[2, 3], &[2, 3], &[3]];
    let names = (0..).map(|index| ("a".into(), index));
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
            let again = plan(&brokers(racks), &after, REBALANCE);
            assert_eq!(again, Ok([].into()), "{racks} {factor}");
        }
    }
}
