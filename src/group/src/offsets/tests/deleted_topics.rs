//! Offsets of a topic that is re-created before the scan for deleted topics reaches them.

use std::sync::Arc;

use tailwater_coordinator::{Machine, Record, ReplyTo};
use uuid::Uuid;

use crate::testing::{Rig, simple_commit, to_commit};
use crate::{CommitOffsets, Coordinator, GroupConfig, GroupError, OfTransaction};
use crate::{FetchOffsets, Reply, Request, TopicRef, WantedOffsets};

const PRODUCER_ID: i64 = 7;

fn recreate_alpha(rig: &mut Rig) {
    rig.topics.0.get_mut("alpha").unwrap().id = Uuid::from_u128(99);
}

/// Commits in a transaction, bypassing the rig's log, which has no transactions.
fn commit_pending(rig: &mut Rig, group: &str, offset: i64) -> Vec<Record> {
    let commit = CommitOffsets {
        transaction: Some(OfTransaction {
            producer_id: PRODUCER_ID,
            epoch: 0,
            token: 1,
        }),
        ..simple_commit(group, vec![to_commit("alpha", 0, offset)])
    };
    let (moment, request) = (rig.moment(), Request::Commit(commit));
    rig.machine
        .handle(&moment, &rig.topics, ReplyTo(0), request)
        .records
}

fn fetch(rig: &mut Rig) -> i64 {
    let request = Request::Fetch(FetchOffsets {
        group: "g".into(),
        member: None,
        member_epoch: -1,
        wanted: WantedOffsets::Of(vec![(TopicRef::Name("alpha".into()), vec![0])]),
        require_stable: true,
    });
    let moment = rig.moment();
    let outcome = rig
        .machine
        .handle(&moment, &rig.topics, ReplyTo(0), request);
    let Reply::Fetched(Ok(fetched)) = &outcome.replies[0].1 else {
        panic!("{outcome:?}");
    };
    assert_eq!(fetched.topics[0].1[0].error, None);
    fetched.topics[0].1[0].offset
}

#[test]
fn offset_with_a_retention_time_is_tied_to_its_topic_id() {
    let mut rig = Rig::eager();
    rig.commit(CommitOffsets {
        retention_ms: Some(60_000),
        ..simple_commit("g", vec![to_commit("alpha", 0, 3)])
    });
    recreate_alpha(&mut rig);
    rig.restart(rig.log.len());
    assert_eq!((fetch(&mut rig), rig.live()), (-1, 0));
}

#[test]
fn commit_for_the_id_of_a_deleted_topic_is_rejected() {
    let mut rig = Rig::eager();
    let mut offset = to_commit("alpha", 0, 3);
    offset.topic = TopicRef::Id(rig.topics.0["alpha"].id);
    recreate_alpha(&mut rig);
    let results = rig.commit(simple_commit("g", vec![offset]));
    assert_eq!(results, [Err(GroupError::UnknownTopicId)]);
}

#[test]
fn stale_pending_offset_is_invisible_before_the_scan() {
    let mut rig = Rig::eager();
    commit_pending(&mut rig, "g", 3);
    recreate_alpha(&mut rig);
    assert_eq!(fetch(&mut rig), -1);
    rig.machine.replay_end(PRODUCER_ID, true);
    assert_eq!(fetch(&mut rig), -1);
}

#[test]
fn scan_does_not_erase_a_pending_offset_of_the_new_topic() {
    let mut rig = Rig::eager();
    rig.commit(simple_commit("g", vec![to_commit("alpha", 0, 3)]));
    recreate_alpha(&mut rig);
    let pending = commit_pending(&mut rig, "g", 1);
    let moment = rig.moment();
    let scanned = rig.machine.topics_deleted(&moment, &rig.topics).records;

    rig.machine = Coordinator::new(Arc::new(GroupConfig::default()));
    for (records, producer_id) in [
        (&rig.log, None),
        (&pending, Some(PRODUCER_ID)),
        (&scanned, None),
    ] {
        for record in records {
            rig.machine.replay(record, producer_id).unwrap();
        }
    }
    rig.machine.replay_end(PRODUCER_ID, true);
    assert_eq!(fetch(&mut rig), 1);
}

#[test]
fn pending_offsets_are_removed_in_slices() {
    let mut rig = Rig::eager();
    for group in 0..2_500 {
        commit_pending(&mut rig, &group.to_string(), 3);
    }
    recreate_alpha(&mut rig);
    let moment = rig.moment();
    let tombstones = [
        rig.machine.topics_deleted(&moment, &rig.topics),
        rig.machine.tick(&moment, &rig.topics),
        rig.machine.tick(&moment, &rig.topics),
    ];
    assert_eq!(tombstones.map(|it| it.records.len()), [1_000, 1_000, 500]);
    assert_eq!(rig.machine.bytes(), 0);
    rig.machine.check_invariants();
}
