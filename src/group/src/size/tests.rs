use std::sync::Arc;

use bytes::Bytes;

use crate::testing::{Harness, join, simple_commit, static_join, sync, to_commit};
use crate::{
    ConsumerHeartbeat, GroupConfig, GroupError, JoinGroup, OffsetToCommit, Reply, Request,
};

const MAX: usize = 10_000;

fn harness() -> Harness {
    Harness::new(GroupConfig {
        batch_bytes_max: MAX as u64,
        initial_rebalance_delay_ms: 0,
        ..GroupConfig::default()
    })
}

fn with_metadata(join: JoinGroup, bytes: usize) -> JoinGroup {
    JoinGroup {
        protocols: vec![("range".into(), Bytes::from(vec![0; bytes]))],
        ..join
    }
}

#[test]
fn oversized_join_and_sync_leave_group_unchanged() {
    let mut harness = harness();
    let (ids, generation) = harness.stable("g", 2);
    let log = harness.log.clone();
    let error = harness
        .rejected_join(with_metadata(join("g", &ids[0]), MAX))
        .error;
    assert_eq!((error.code(), error), (-1, GroupError::RecordsTooLarge));
    let mut sync_request = sync("g", generation, &ids[0], &[]);
    sync_request.assignments = vec![(ids[0].clone(), Bytes::from(vec![0; MAX + 1]))];
    let reply = harness.call(Request::Sync(sync_request));
    assert_eq!(reply, Reply::Synced(Err(GroupError::RecordsTooLarge)));
    assert_eq!(harness.classic_heartbeat("g", generation, &ids[1]), Ok(()));
    assert_eq!(harness.log, log);
}

#[test]
fn rejoining_member_is_not_counted_twice() {
    let mut harness = harness();
    let first = with_metadata(static_join("s", "", "i"), MAX * 2 / 3);
    let to = harness.send(Request::Join(first.clone()));
    harness.advance(0);
    let joined = harness.joined(to);
    let rejoin = JoinGroup {
        member: joined.member,
        ..first.clone()
    };
    let to = harness.send(Request::Join(rejoin));
    harness.advance(0);
    harness.joined(to);
    // The static member rejoins without its member ID.
    let to = harness.send(Request::Join(first));
    harness.advance(0);
    harness.joined(to);
}

#[test]
fn oversized_commit_is_rejected_entirely() {
    let mut harness = harness();
    let with_metadata = |partition| OffsetToCommit {
        metadata: Some("m".repeat(4_000).into()),
        ..to_commit("alpha", partition, 1)
    };
    let all = harness.commit(simple_commit("g", (0..3).map(with_metadata).collect()));
    assert_eq!(all, vec![Err(GroupError::RecordsTooLarge); 3]);
    let some = harness.commit(simple_commit("g", (0..2).map(with_metadata).collect()));
    assert_eq!(some, [Ok(()), Ok(())]);
}

#[test]
fn oversized_subscription_is_rejected() {
    let mut harness = harness();
    let heartbeat = |names: usize, epoch| ConsumerHeartbeat {
        group: "c".into(),
        identity: join("c", "").identity,
        member: "m".into(),
        member_epoch: epoch,
        instance: None,
        rack: None,
        rebalance_timeout_ms: 30_000,
        topic_names: Some(
            (0..names)
                .map(|it| Arc::from(format!("{it:0100}")))
                .collect(),
        ),
        topic_regex: None,
        assignor: None,
        owned: Some(Vec::new()),
        allows_empty_member_id: false,
        access_scope: None,
        regex_matches: None,
    };
    let mut send = |request| match harness.call(Request::ConsumerHeartbeat(request)) {
        Reply::ConsumerHeartbeat(result) => result.map(|reply| reply.member_epoch),
        other => panic!("unexpected reply to a heartbeat: {other:?}"),
    };
    assert_eq!(send(heartbeat(101, 0)), Err(GroupError::RecordsTooLarge));
    assert_eq!(send(heartbeat(60, 0)), Ok(1));
    assert_eq!(
        send(heartbeat(60, 1)),
        Ok(1),
        "an unchanged subscription must not be counted twice"
    );
}
