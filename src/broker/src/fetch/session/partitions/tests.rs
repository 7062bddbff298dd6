use super::*;
use uuid::Uuid;

fn wanted(partition: i32, fetch_offset: i64) -> FetchPartition {
    FetchPartition {
        topic: TopicKey::Name("t".into()),
        partition,
        current_leader_epoch: -1,
        fetch_offset,
        last_fetched_epoch: -1,
        max_bytes: 1,
    }
}

fn tp(partition: i32) -> TopicPartition {
    TopicPartition::new(Uuid::from_u128(1), partition)
}

fn of(partitions: i32) -> FetchPartitions {
    FetchPartitions::new(
        1,
        (0..partitions)
            .map(|partition| wanted(partition, 0))
            .collect(),
    )
}

/// Simulates an empty read: watches all ready partitions and marks them idle.
fn watch_all_and_idle(interest: &mut FetchPartitions) -> Vec<ReadyMarker> {
    let mut markers = Vec::new();
    for slot_index in interest.take_ready() {
        markers.extend(interest.watch(slot_index, tp(i32::try_from(slot_index).unwrap())));
        interest.make_idle(slot_index);
    }
    markers
}

#[test]
fn only_marked_or_changed_partitions_are_ready() {
    let mut interest = of(100);
    let markers = watch_all_and_idle(&mut interest);
    assert!(interest.take_ready().is_empty());
    markers[7].mark(1);
    markers[3].mark(1);
    markers[7].mark(1);
    assert_eq!(interest.take_ready().as_slice(), [3, 7]);
    interest.make_idle(3);
    interest.put(wanted(50, 9));
    assert_eq!(
        interest.take_ready().as_slice(),
        [7, 50],
        "partitions not marked idle stay ready"
    );
}

#[test]
fn served_partitions_move_to_end() {
    let mut interest = of(4);
    assert_eq!(interest.take_ready().as_slice(), [0, 1, 2, 3]);
    interest.serve_last(&[0, 1]);
    assert_eq!(interest.take_ready().as_slice(), [2, 3, 0, 1]);
}

#[test]
fn repeated_partition_uses_last_offset() {
    let mut interest =
        FetchPartitions::new(1, vec![wanted(0, 1), wanted(1, 1), wanted(0, 5)].into());
    assert_eq!(interest.len(), 2);
    assert_eq!(interest.take_ready().as_slice(), [0, 1]);
    assert_eq!(interest.slot(0).unwrap().wanted.fetch_offset, 5);
}

#[test]
fn forgotten_partition_frees_its_slot() {
    let mut interest = of(2);
    let markers = watch_all_and_idle(&mut interest);
    assert_eq!(interest.forget(&TopicKey::Name("t".into()), 1), Some(tp(1)));
    assert_eq!(interest.forget(&TopicKey::Name("t".into()), 1), None);
    markers[1].mark(1);
    assert!(interest.take_ready().is_empty());
    interest.put(wanted(9, 0));
    assert_eq!(interest.take_ready().as_slice(), [1]);
    assert!(
        interest.watch(1, tp(9)).is_some(),
        "a reused slot needs a new watch"
    );
}

#[test]
fn growing_ready_set_rewatches_all_partitions() {
    let mut interest = of(2);
    let old = watch_all_and_idle(&mut interest);
    interest.put(wanted(2, 0));
    assert_eq!(interest.take_ready().len(), 3);
    assert!(old[0].is_dead());
    assert_eq!(watch_all_and_idle(&mut interest).len(), 3);
    assert!(interest.take_ready().is_empty());
}

#[test]
fn recreated_topic_is_watched_again() {
    let mut interest = of(1);
    watch_all_and_idle(&mut interest);
    assert!(interest.watch(0, tp(0)).is_none());
    let other = TopicPartition::new(Uuid::from_u128(2), 0);
    assert!(interest.watch(0, other).is_some());
}

#[test]
fn lookup_works_below_and_above_linear_search_limit() {
    let mut interest = of(3);
    for partition in 3..30 {
        interest.put(wanted(partition, 1));
    }
    for partition in (0..30).rev() {
        interest.put(wanted(partition, 2));
    }
    assert_eq!(interest.len(), 30);
    assert!(
        interest
            .slots()
            .all(|(_, slot)| slot.wanted.fetch_offset == 2)
    );
    for partition in 0..29 {
        assert_eq!(
            interest.forget(&TopicKey::Name("t".into()), partition),
            None
        );
    }
    assert_eq!(interest.len(), 1);
    interest.put(wanted(29, 3));
    assert_eq!(interest.take_ready().as_slice(), [29]);
    assert_eq!(interest.slot(29).unwrap().wanted.fetch_offset, 3);
}
