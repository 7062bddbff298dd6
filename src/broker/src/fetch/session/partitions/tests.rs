use super::*;
use uuid::Uuid;

fn request(partition: i32, fetch_offset: i64) -> FetchPartition {
    FetchPartition {
        topic: TopicKey::Name("t".into()),
        partition,
        current_leader_epoch: -1,
        fetch_offset,
        last_fetched_epoch: -1,
        log_start_offset: -1,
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
            .map(|partition| request(partition, 0))
            .collect(),
    )
}

/// Simulates an empty read: watches all ready partitions and marks them idle.
fn watch_all_and_idle(partitions: &mut FetchPartitions) -> Vec<ReadyMarker> {
    let mut markers = Vec::new();
    for slot_index in partitions.take_ready() {
        markers.extend(partitions.watch(slot_index, tp(i32::try_from(slot_index).unwrap()), 0));
        partitions.make_idle(slot_index);
    }
    markers
}

#[test]
fn only_marked_or_changed_partitions_are_ready() {
    let mut partitions = of(100);
    let markers = watch_all_and_idle(&mut partitions);
    assert!(partitions.take_ready().is_empty());
    markers[7].mark(1);
    markers[3].mark(1);
    markers[7].mark(1);
    assert_eq!(partitions.take_ready().as_slice(), [3, 7]);
    partitions.make_idle(3);
    partitions.put(request(50, 9));
    assert_eq!(
        partitions.take_ready().as_slice(),
        [7, 50],
        "partitions not marked idle stay ready"
    );
}

#[test]
fn served_partitions_move_to_end() {
    let mut partitions = of(4);
    assert_eq!(partitions.take_ready().as_slice(), [0, 1, 2, 3]);
    partitions.serve_last(&[0, 1]);
    assert_eq!(partitions.take_ready().as_slice(), [2, 3, 0, 1]);
}

#[test]
fn repeated_partition_uses_last_offset() {
    let mut partitions =
        FetchPartitions::new(1, vec![request(0, 1), request(1, 1), request(0, 5)].into());
    assert_eq!(partitions.len(), 2);
    assert_eq!(partitions.take_ready().as_slice(), [0, 1]);
    assert_eq!(partitions.slot(0).unwrap().request.fetch_offset, 5);
}

#[test]
fn forgotten_partition_frees_its_slot() {
    let mut partitions = of(2);
    let markers = watch_all_and_idle(&mut partitions);
    assert_eq!(
        partitions.forget(&TopicKey::Name("t".into()), 1),
        Some(tp(1))
    );
    assert_eq!(partitions.forget(&TopicKey::Name("t".into()), 1), None);
    markers[1].mark(1);
    assert!(partitions.take_ready().is_empty());
    partitions.put(request(9, 0));
    assert_eq!(partitions.take_ready().as_slice(), [1]);
    assert!(
        partitions.watch(1, tp(9), 0).is_some(),
        "a reused slot needs a new watch"
    );
}

#[test]
fn growing_ready_set_rewatches_all_partitions() {
    let mut partitions = of(2);
    let old = watch_all_and_idle(&mut partitions);
    partitions.put(request(2, 0));
    assert_eq!(partitions.take_ready().len(), 3);
    assert!(old[0].is_dead());
    assert_eq!(watch_all_and_idle(&mut partitions).len(), 3);
    assert!(partitions.take_ready().is_empty());
}

#[test]
fn recreated_topic_is_watched_again() {
    let mut partitions = of(1);
    watch_all_and_idle(&mut partitions);
    assert!(partitions.watch(0, tp(0), 0).is_none());
    let other = TopicPartition::new(Uuid::from_u128(2), 0);
    assert!(partitions.watch(0, other, 0).is_some());
}

#[test]
fn lookup_works_below_and_above_linear_search_limit() {
    let mut partitions = of(3);
    for partition in 3..30 {
        partitions.put(request(partition, 1));
    }
    for partition in (0..30).rev() {
        partitions.put(request(partition, 2));
    }
    assert_eq!(partitions.len(), 30);
    assert!(
        partitions
            .slots()
            .all(|(_, slot)| slot.request.fetch_offset == 2)
    );
    for partition in 0..29 {
        assert_eq!(
            partitions.forget(&TopicKey::Name("t".into()), partition),
            None
        );
    }
    assert_eq!(partitions.len(), 1);
    partitions.put(request(29, 3));
    assert_eq!(partitions.take_ready().as_slice(), [29]);
    assert_eq!(partitions.slot(29).unwrap().request.fetch_offset, 3);
}
