use super::*;
use crate::fetch::FetchPartition;
use tailwater_metadata::TopicKey;

const SHARD: ShardId = ShardId(1);

fn fetch_partitions(partitions: i32) -> FetchPartitions {
    let partition = |partition| FetchPartition {
        topic: TopicKey::Name("t".into()),
        partition,
        current_leader_epoch: -1,
        fetch_offset: 0,
        last_fetched_epoch: -1,
        log_start_offset: -1,
        max_bytes: 1,
    };
    FetchPartitions::new(1, (0..partitions).map(partition).collect())
}

fn at(seconds: u64) -> Instant {
    Instant::from_nanos(seconds * 1_000_000_000)
}

/// Returns a counter that stands in for the random number generator.
fn counter(from: u64) -> impl FnMut() -> u64 {
    let mut count = from;
    move || {
        count += 1;
        count
    }
}

fn cache(slots: usize) -> SessionCache {
    SessionCache::new(slots, SHARD, 2)
}

fn create(cache: &mut SessionCache, partitions: i32, seconds: u64) -> Option<i32> {
    create_as(cache, None, partitions, seconds)
}

fn create_as(
    cache: &mut SessionCache,
    owner: Option<&str>,
    partitions: i32,
    seconds: u64,
) -> Option<i32> {
    let created = cache.create(
        fetch_partitions(partitions),
        owner.map(Arc::from).as_ref(),
        SessionKind::Explicit {
            uses_topic_ids: false,
        },
        at(seconds),
        counter(seconds * 1000),
    );
    cache.check_invariants();
    created.ok().map(|session| session.id)
}

/// Runs one complete incremental fetch.
fn use_once(
    cache: &mut SessionCache,
    id: i32,
    epoch: i32,
    seconds: u64,
) -> Result<(), BrokerError> {
    cache
        .resume(id, epoch, false, at(seconds))
        .map(|session| session.finish())
}

#[test]
fn rejects_unexpected_session_epoch() {
    let mut cache = cache(10);
    let id = create(&mut cache, 1, 0).unwrap();
    use_once(&mut cache, id, 1, 0).unwrap();
    for wrong in [1, 3, i32::MAX] {
        let rejected = use_once(&mut cache, id, wrong, 0);
        assert_eq!(
            rejected,
            Err(BrokerError::InvalidFetchSessionEpoch {
                got: wrong,
                expected: 2
            })
        );
    }
    use_once(&mut cache, id, 2, 0).unwrap();
}

#[test]
fn session_epoch_wraps_to_one() {
    assert_eq!(next_epoch(INITIAL_EPOCH), 1);
    assert_eq!(next_epoch(i32::MAX), 1);
}

#[test]
fn unknown_or_closed_session_is_not_found() {
    let mut cache = cache(10);
    let id = create(&mut cache, 1, 0).unwrap();
    assert!(cache.remove(id).is_some());
    assert_eq!(
        use_once(&mut cache, id, 1, 0),
        Err(BrokerError::FetchSessionIdNotFound { id })
    );
}

#[test]
fn rejects_mixing_topic_names_and_ids() {
    let mut cache = cache(10);
    let id = create(&mut cache, 1, 0).unwrap();
    assert_eq!(
        cache.resume(id, 1, true, at(0)).err(),
        Some(BrokerError::FetchSessionTopicId)
    );
}

#[test]
fn busy_or_cancelled_session_rejects_fetches() {
    let mut cache = cache(10);
    let id = create(&mut cache, 1, 0).unwrap();
    let waiting = cache.resume(id, 1, false, at(0)).unwrap();
    let rejected = Err(BrokerError::InvalidFetchSessionEpoch {
        got: 2,
        expected: 2,
    });
    assert_eq!(use_once(&mut cache, id, 2, 0), rejected);
    drop(waiting);
    assert_eq!(use_once(&mut cache, id, 2, 0), rejected);
}

#[test]
fn session_id_is_positive_and_maps_to_its_shard() {
    let mut cache = cache(1000);
    for _ in 0..100 {
        let id = create(&mut cache, 1, 0).unwrap();
        assert!(id > 0);
        assert_eq!(SessionCache::shard_of(id, 2), SHARD);
    }
}

#[test]
fn full_cache_evicts_only_idle_or_smaller_sessions() {
    let mut cache = cache(4);
    let small = create(&mut cache, 1, 0).unwrap();
    let large = create(&mut cache, 9, 0).unwrap();
    assert_eq!(
        create(&mut cache, 100, 119),
        None,
        "new sessions are not evicted, however small"
    );
    use_once(&mut cache, small, 1, 119).unwrap();
    use_once(&mut cache, large, 1, 119).unwrap();
    // Both sessions are now old enough to be evicted, and neither is idle.
    let middle = create(&mut cache, 5, 121).unwrap();
    assert_eq!(
        use_once(&mut cache, small, 2, 121),
        Err(BrokerError::FetchSessionIdNotFound { id: small })
    );
    assert_eq!(
        create(&mut cache, 4, 122),
        None,
        "the smallest evictable session is larger"
    );
    use_once(&mut cache, middle, 1, 239).unwrap();
    // `large` has been idle for more than two minutes.
    assert!(create(&mut cache, 1, 240).is_some());
    assert_eq!(
        use_once(&mut cache, large, 2, 240),
        Err(BrokerError::FetchSessionIdNotFound { id: large })
    );
}

#[test]
fn full_cache_evicts_sessions_of_the_largest_owner() {
    // The first cache runs out of slots, and the second out of memory.
    for (slots, partitions_max) in [(20, 1_000), (1_000, 19)] {
        let mut cache = cache(slots);
        cache.set_limit(partitions_max * PARTITION_BYTES);
        let small = create_as(&mut cache, Some("small"), 1, 0).unwrap();
        use_once(&mut cache, small, 1, 100).unwrap();
        for owner in ["a", "b", "c"] {
            while create_as(&mut cache, Some(owner), 2, 100).is_some() {}
        }

        // The small session is now old and not idle. Larger sessions of others do not evict it.
        assert_eq!(create_as(&mut cache, Some("a"), 2, 130), None);
        assert!(create_as(&mut cache, Some("newcomer"), 2, 130).is_some());
        use_once(&mut cache, small, 2, 130).unwrap();
    }
}

#[test]
fn zero_slots_disables_sessions() {
    assert_eq!(create(&mut cache(0), 1, 0), None);
}

#[test]
fn session_partitions_are_limited_by_memory() {
    let mut cache = cache(1_000);
    cache.set_limit(10 * PARTITION_BYTES);
    let first = create(&mut cache, 6, 0).unwrap();
    assert_eq!(
        create(&mut cache, 5, 1),
        None,
        "no session is created above the limit"
    );
    assert!(create(&mut cache, 4, 1).is_some());
    // An idle session is evicted.
    let idle = EVICTION_AGE.as_secs() + 1;
    assert!(create(&mut cache, 5, idle).is_some());
    assert!(cache.remove(first).is_none());
    assert_eq!(
        create(&mut cache, 11, 10 * idle),
        None,
        "the session alone exceeds the limit"
    );
}

fn create_implicit(cache: &mut SessionCache, owner: &str, partitions: i32) -> Option<i32> {
    let created = cache.create(
        fetch_partitions(partitions),
        Some(&Arc::from(owner)),
        SessionKind::Implicit,
        at(0),
        counter(500),
    );
    cache.check_invariants();
    created.ok().map(|session| session.id)
}

#[test]
fn implicit_session_cannot_be_used_or_closed_by_its_id() {
    let mut cache = cache(10);
    let id = create_implicit(&mut cache, "a", 2).unwrap();
    assert_eq!(
        use_once(&mut cache, id, 1, 0),
        Err(BrokerError::FetchSessionIdNotFound { id })
    );
    assert!(cache.remove(id).is_none());
    assert_eq!(cache.len(), 1);
}

#[test]
fn implicit_session_is_evicted_for_explicit_and_larger_ones_of_its_owner() {
    // The shard has one slot.
    let mut cache = cache(2);
    create_implicit(&mut cache, "a", 5).unwrap();
    assert_eq!(create_implicit(&mut cache, "a", 5), None);
    assert_eq!(create_as(&mut cache, Some("b"), 9, 0), None);
    assert!(create_implicit(&mut cache, "a", 6).is_some());
    assert!(create_as(&mut cache, Some("a"), 1, 0).is_some());
    assert_eq!(create_implicit(&mut cache, "a", 100), None);
}

#[test]
fn implicit_sessions_are_charged_to_their_owner() {
    let mut cache = cache(100);
    cache.set_limit(30 * PARTITION_BYTES);
    for _ in 0..3 {
        create_implicit(&mut cache, "a", 10).unwrap();
    }
    assert_eq!(create_implicit(&mut cache, "a", 10), None);
    assert!(create_implicit(&mut cache, "b", 10).is_some());
    assert_eq!(cache.len(), 3);
}
