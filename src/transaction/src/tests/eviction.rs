//! Tests of the state machine's part in eviction.

use super::*;
use crate::EvictedId;

#[test]
fn open_and_ending_transactions_are_not_evicted() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0]).unwrap();
    assert_eq!(harness.coordinator.begin_eviction(), []);
    harness.end(producer, true, 2).unwrap();
    assert_eq!(harness.coordinator.begin_eviction(), []);
    harness.write_markers();
    assert_eq!(harness.coordinator.begin_eviction().len(), 1);
}

#[test]
fn id_that_changes_during_its_eviction_stays() {
    let mut harness = Harness::new();
    harness.init(None).unwrap();
    let evicted = harness.coordinator.begin_eviction().remove(0);
    harness.init(None).unwrap();
    assert!(!harness.coordinator.complete_eviction(&evicted));
    assert!(harness.coordinator.is_in_memory("id"));
}

#[test]
fn restored_id_recognizes_a_retried_recovery() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    let recovered = harness.init(Some(producer)).unwrap();
    let evicted = harness.coordinator.begin_eviction().remove(0);
    assert!(harness.coordinator.complete_eviction(&evicted));
    assert_eq!(harness.coordinator.cached_bytes(), 0);

    harness.coordinator.restore(&evicted).unwrap();
    assert_eq!(harness.init(Some(producer)), Ok(recovered));
}

#[test]
fn id_that_expires_in_memory_hides_its_older_copy() {
    let mut harness = Harness::new();
    harness.init(None).unwrap();
    let older = harness.coordinator.begin_eviction().remove(0);
    harness.advance(Duration::from_hours(7 * 24));
    assert!(!harness.coordinator.complete_eviction(&older));
    assert!(harness.coordinator.is_in_memory("id"));

    let tombstone = EvictedId::tombstone("id".into());
    assert_eq!(harness.coordinator.begin_eviction().remove(0), tombstone);
    harness.coordinator.complete_eviction(&tombstone);
    assert_eq!(harness.coordinator.cached_bytes(), 0);
}
