//! Offsets of a topic that is re-created before the scan for deleted topics reaches them.

use std::sync::Arc;

use tailwater_coordinator::{CoordinatorShard, Record, ReplyTo};
use uuid::Uuid;

use crate::testing::{Harness, simple_commit, to_commit};
use crate::{CommitOffsets, CommitTransaction, GroupConfig, GroupCoordinatorShard, GroupError};
use crate::{FetchOffsets, OffsetSelection, Reply, Request, TopicRef};

const PRODUCER_ID: i64 = 7;

fn recreate_alpha(harness: &mut Harness) {
    harness.topics.0.get_mut("alpha").unwrap().id = Uuid::from_u128(99);
}

/// Commits an offset in a transaction, bypassing the harness's log, which does not support
/// transactions.
fn commit_pending(harness: &mut Harness, group: &str, offset: i64) -> Vec<Record> {
    let commit = CommitOffsets {
        transaction: Some(CommitTransaction {
            producer_id: PRODUCER_ID,
            epoch: 0,
            verified_ns: 0,
            coordinator_epoch: 0,
        }),
        ..simple_commit(group, vec![to_commit("alpha", 0, offset)])
    };
    let inputs = harness.inputs();
    let request = Request::Commit(commit);
    harness
        .coordinator
        .handle(&inputs, &harness.topics, ReplyTo(0), request)
        .records
}

fn fetch(harness: &mut Harness) -> i64 {
    let request = Request::Fetch(FetchOffsets {
        group: "g".into(),
        member: None,
        member_epoch: -1,
        wanted: OffsetSelection::Of(vec![(TopicRef::Name("alpha".into()), vec![0])]),
        require_stable: true,
    });
    let inputs = harness.inputs();
    let outcome = harness
        .coordinator
        .handle(&inputs, &harness.topics, ReplyTo(0), request);
    let Reply::Fetched(Ok(fetched)) = &outcome.replies[0].1 else {
        panic!("{outcome:?}");
    };
    assert_eq!(fetched.topics[0].1[0].error, None);
    fetched.topics[0].1[0].offset
}

#[test]
fn offset_with_a_retention_time_is_tied_to_its_topic_id() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(CommitOffsets {
        retention_ms: Some(60_000),
        ..simple_commit("g", vec![to_commit("alpha", 0, 3)])
    });
    recreate_alpha(&mut harness);
    harness.restart(harness.log.len());
    assert_eq!((fetch(&mut harness), harness.live()), (-1, 0));
}

#[test]
fn commit_for_the_id_of_a_deleted_topic_is_rejected() {
    let mut harness = Harness::without_initial_delay();
    let mut offset = to_commit("alpha", 0, 3);
    offset.topic = TopicRef::Id(harness.topics.0["alpha"].id);
    recreate_alpha(&mut harness);
    let results = harness.commit(simple_commit("g", vec![offset]));
    assert_eq!(results, [Err(GroupError::UnknownTopicId)]);
}

#[test]
fn stale_pending_offset_is_invisible_before_the_scan() {
    let mut harness = Harness::without_initial_delay();
    commit_pending(&mut harness, "g", 3);
    recreate_alpha(&mut harness);
    assert_eq!(fetch(&mut harness), -1);
    harness.coordinator.replay_txn_marker(PRODUCER_ID, true);
    assert_eq!(fetch(&mut harness), -1);
}

#[test]
fn scan_does_not_erase_a_pending_offset_of_the_new_topic() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(simple_commit("g", vec![to_commit("alpha", 0, 3)]));
    recreate_alpha(&mut harness);
    let pending = commit_pending(&mut harness, "g", 1);
    let inputs = harness.inputs();
    let scanned = harness
        .coordinator
        .topics_deleted(&inputs, &harness.topics)
        .records;

    harness.coordinator = GroupCoordinatorShard::new(Arc::new(GroupConfig::default()));
    for (records, producer_id) in [
        (&harness.log, None),
        (&pending, Some(PRODUCER_ID)),
        (&scanned, None),
    ] {
        for record in records {
            harness.coordinator.replay(record, producer_id).unwrap();
        }
    }
    harness.coordinator.replay_txn_marker(PRODUCER_ID, true);
    assert_eq!(fetch(&mut harness), 1);
}

#[test]
fn pending_offsets_are_removed_in_slices() {
    let mut harness = Harness::without_initial_delay();
    for group in 0..2_500 {
        commit_pending(&mut harness, &group.to_string(), 3);
    }
    recreate_alpha(&mut harness);
    let inputs = harness.inputs();
    let tombstones = [
        harness.coordinator.topics_deleted(&inputs, &harness.topics),
        harness.coordinator.tick(&inputs, &harness.topics),
        harness.coordinator.tick(&inputs, &harness.topics),
    ];
    assert_eq!(tombstones.map(|it| it.records.len()), [1_000, 1_000, 500]);
    assert_eq!(harness.coordinator.bytes(), 0);
    harness.coordinator.check_invariants();
}
