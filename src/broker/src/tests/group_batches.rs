//! Coordinator steps whose records exceed the maximum batch size.

use super::groups::{ask, fetch};
use super::harness::SimMachine;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::{CommitOffsets, GroupError, OffsetToCommit, Reply, Request, TopicRef};
use tailwater_shards::timeout;

const PARTITIONS: i32 = 48;

/// Returns a long group ID, which every record of the group repeats.
fn group() -> Arc<str> {
    "g".repeat(30_000).into()
}

fn commit(partitions: std::ops::Range<i32>) -> Request {
    let offsets = partitions.map(|partition| OffsetToCommit {
        topic: TopicRef::Name("wide".into()),
        partition,
        offset: 7,
        leader_epoch: -1,
        metadata: None,
    });
    Request::Commit(CommitOffsets {
        group: group(),
        generation_or_epoch: -1,
        member: "".into(),
        instance: None,
        retention_ms: None,
        supports_member_epochs: true,
        transaction: None,
        offsets: offsets.collect(),
    })
}

/// Creates a group whose offset tombstones together exceed one batch.
fn with_large_group() -> SimMachine {
    let mut machine = SimMachine::bounded(3, 1);
    let ensured = machine.on(0, |broker| async move {
        broker.ensure_group_coordinators().await
    });
    ensured.unwrap();
    machine.create("wide", PARTITIONS, &[]);
    machine.on(0, |broker| async move {
        for from in (0..PARTITIONS).step_by(4) {
            let response = ask(&broker, &group(), commit(from..from + 4)).await;
            assert_eq!(response, Ok(Reply::Committed(vec![Ok(()); 4])));
        }
    });
    machine
}

/// Returns the group's offset count. Panics if the coordinator does not respond.
fn offsets(machine: &mut SimMachine) -> usize {
    machine.on(0, |broker| async move {
        let requested = timeout(Duration::from_secs(600), async {
            ask(&broker, &group(), fetch(&group())).await
        });
        match requested.await {
            Ok(Ok(Reply::Fetched(Ok(fetched)))) => fetched
                .topics
                .iter()
                .map(|(_, offsets)| offsets.len())
                .sum(),
            other => panic!("{other:?}"),
        }
    })
}

#[test]
fn coordinator_survives_deleting_topic_with_many_offsets() {
    let mut machine = with_large_group();
    machine.delete("wide").unwrap();
    assert_eq!(offsets(&mut machine), 0);
    machine.restart_after_power_cut(1);
    assert_eq!(offsets(&mut machine), 0);
}

#[test]
fn a_group_with_many_offsets_can_be_deleted() {
    let mut machine = with_large_group();
    let response = machine.on(0, |broker| async move {
        ask(&broker, &group(), Request::Delete(group())).await
    });
    assert_eq!(response, Ok(Reply::Deleted(Ok(()))));
    assert_eq!(offsets(&mut machine), 0);
    machine.restart_after_power_cut(1);
    assert_eq!(offsets(&mut machine), 0);
}

#[test]
fn oversized_offset_commit_is_rejected_without_reload() {
    let mut machine = with_large_group();
    let response = machine.on(0, |broker| async move {
        ask(&broker, &group(), commit(0..PARTITIONS)).await
    });
    let rejected = vec![Err(GroupError::RecordsTooLarge); PARTITIONS as usize];
    assert_eq!(response, Ok(Reply::Committed(rejected)));
    assert_eq!(offsets(&mut machine), PARTITIONS as usize);
}
