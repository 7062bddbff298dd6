use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{CoordinatorShard, ReplyTo};

use crate::reply::JoinRejection;
use crate::testing::{Harness, heartbeat, join, leave, old_join, static_join, subscription, sync};
use crate::{GroupConfig, GroupError, JoinGroup, Reply, Request, SyncGroup};

mod limits;

fn synced(harness: &mut Harness, to: ReplyTo) -> Bytes {
    match harness.replies.remove(&to) {
        Some(Reply::Synced(Ok(synced))) => synced.assignment,
        other => panic!("expected a successful SyncGroup reply, got {other:?}"),
    }
}

fn sync_error(harness: &mut Harness, request: SyncGroup) -> GroupError {
    match harness.call(Request::Sync(request)) {
        Reply::Synced(Err(error)) => error,
        other => panic!("expected an error reply, got {other:?}"),
    }
}

#[test]
fn dynamic_member_joins_with_issued_id() {
    let mut harness = Harness::without_initial_delay();
    let id = harness.member_id("g");
    assert!(id.starts_with("client-"));
    let to = harness.send(Request::Join(join("g", &id)));
    assert!(
        harness.replies.is_empty(),
        "an empty group waits for more members"
    );
    harness.advance(0);
    let joined = harness.joined(to);
    assert_eq!((joined.generation, &joined.leader), (1, &id));
    assert_eq!(joined.members.len(), 1);
    assert_eq!(harness.state("g"), "CompletingRebalance");
    let to = harness.send(Request::Sync(sync("g", 1, &id, &[&id])));
    assert_eq!(synced(&mut harness, to), id.as_bytes());
    assert_eq!(harness.state("g"), "Stable");
    assert_eq!(harness.classic_heartbeat("g", 1, &id), Ok(()));
}

#[test]
fn pending_member_id_expires_after_session_timeout() {
    let mut harness = Harness::without_initial_delay();
    let id = harness.member_id("g");
    harness.advance(9_999);
    let other = harness.member_id("g");
    harness.advance(1);
    let error = harness.rejected_join(join("g", &id)).error;
    assert_eq!(error, GroupError::UnknownMemberId);
    let to = harness.send(Request::Join(join("g", &other)));
    harness.advance(0);
    assert_eq!(harness.joined(to).generation, 1);
}

#[test]
fn new_members_extend_initial_delay_up_to_rebalance_timeout() {
    let mut harness = Harness::new(GroupConfig {
        initial_rebalance_delay_ms: 3_000,
        ..GroupConfig::default()
    });
    let short = || JoinGroup {
        rebalance_timeout_ms: 7_000,
        ..old_join("g")
    };
    let mut requested = vec![harness.send(Request::Join(short()))];
    for _ in 0..2 {
        harness.advance(2_500);
        requested.push(harness.send(Request::Join(short())));
        assert!(harness.replies.is_empty());
    }
    // The initial rebalance delay runs three times: for 3 s, 3 s, and the last second of the 7 s
    // rebalance timeout.
    harness.advance(1_999);
    assert!(harness.replies.is_empty());
    harness.advance(1);
    for to in requested {
        assert_eq!(harness.joined(to).generation, 1);
    }
}

#[test]
fn new_member_triggers_rebalance() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 2);
    let new = harness.member_id("g");
    assert_eq!(harness.classic_heartbeat("g", generation, &ids[0]), Ok(()));
    let new = harness.send(Request::Join(join("g", &new)));
    for id in &ids {
        let error = Err(GroupError::RebalanceInProgress);
        assert_eq!(harness.classic_heartbeat("g", generation, id), error);
    }
    let error = sync_error(&mut harness, sync("g", generation, &ids[0], &[]));
    assert_eq!(error, GroupError::RebalanceInProgress);
    let rejoins: Vec<ReplyTo> = ids
        .iter()
        .map(|id| harness.send(Request::Join(join("g", id))))
        .collect();
    assert_eq!(harness.joined(new).generation, generation + 1);
    let leaders: usize = rejoins
        .into_iter()
        .map(|to| harness.joined(to).members.len())
        .sum();
    assert_eq!(
        leaders, 3,
        "the previous leader must stay leader and see three members"
    );
}

#[test]
fn removes_members_that_miss_rebalance_timeout() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 3);
    let to = harness.send(Request::Join(join("g", &ids[0])));
    // The other members send heartbeats but do not rejoin.
    for _ in 0..4 {
        harness.advance(7_000);
        for id in &ids[1..] {
            assert_eq!(
                harness.classic_heartbeat("g", generation, id),
                Err(GroupError::RebalanceInProgress)
            );
        }
    }
    harness.advance(2_000);
    let joined = harness.joined(to);
    assert_eq!(
        (joined.generation, joined.members.len()),
        (generation + 1, 1)
    );
    assert_eq!(
        harness.classic_heartbeat("g", generation, &ids[1]),
        Err(GroupError::UnknownMemberId)
    );
}

#[test]
fn replaces_leader_that_does_not_rejoin() {
    let mut harness = Harness::without_initial_delay();
    let (ids, _) = harness.stable("g", 2);
    let changed = JoinGroup {
        protocols: vec![("range".into(), subscription(&["beta"]))],
        ..join("g", &ids[1])
    };
    let to = harness.send(Request::Join(changed));
    harness.advance(10_000);
    let joined = harness.joined(to);
    assert_eq!(joined.leader, ids[1]);
    assert_eq!(joined.members.len(), 1);
}

#[test]
fn sync_timeout_removes_member_and_triggers_rebalance() {
    let mut harness = Harness::without_initial_delay();
    let requested = [(); 2].map(|()| harness.send(Request::Join(old_join("g"))));
    harness.advance(0);
    let joined = requested.map(|to| harness.joined(to));
    let leader = joined[0].leader.clone();
    let other = joined
        .iter()
        .find(|j| j.member != leader)
        .unwrap()
        .member
        .clone();
    let to = harness.send(Request::Sync(sync("g", 1, &leader, &[&leader, &other])));
    assert_eq!(synced(&mut harness, to), leader.as_bytes());
    for _ in 0..5 {
        harness.advance(5_000);
        assert_eq!(harness.classic_heartbeat("g", 1, &leader), Ok(()));
        assert_eq!(harness.classic_heartbeat("g", 1, &other), Ok(()));
    }
    harness.advance(5_000);
    assert_eq!(
        harness.classic_heartbeat("g", 1, &other),
        Err(GroupError::UnknownMemberId)
    );
    assert_eq!(
        harness.classic_heartbeat("g", 1, &leader),
        Err(GroupError::RebalanceInProgress)
    );
}

#[test]
fn waiting_sync_fails_when_leader_leaves() {
    let mut harness = Harness::without_initial_delay();
    let requested = [(); 2].map(|()| harness.send(Request::Join(old_join("g"))));
    harness.advance(0);
    let joined = requested.map(|to| harness.joined(to));
    let leader = joined[0].leader.clone();
    let other = joined
        .iter()
        .find(|j| j.member != leader)
        .unwrap()
        .member
        .clone();
    let waiting_sync = harness.send(Request::Sync(sync("g", 1, &other, &[])));
    assert!(harness.replies.is_empty());
    harness.call(Request::Leave(leave("g", &leader, None)));
    let reply = harness.replies.remove(&waiting_sync);
    assert_eq!(
        reply,
        Some(Reply::Synced(Err(GroupError::RebalanceInProgress)))
    );
}

#[test]
fn sessions_expire_without_heartbeats_until_group_is_empty() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 2);
    harness.advance(6_000);
    assert_eq!(harness.classic_heartbeat("g", generation, &ids[0]), Ok(()));
    harness.advance(4_000);
    assert_eq!(
        harness.classic_heartbeat("g", generation, &ids[1]),
        Err(GroupError::UnknownMemberId)
    );
    assert_eq!(
        harness.classic_heartbeat("g", generation, &ids[0]),
        Err(GroupError::RebalanceInProgress)
    );
    harness.advance(10_000);
    assert_eq!(harness.state("g"), "Empty");
}

#[test]
fn static_member_rejoins_without_rebalance() {
    let mut harness = Harness::without_initial_delay();
    let requested = ["a", "b"].map(|i| harness.send(Request::Join(static_join("g", "", i))));
    harness.advance(0);
    let joined = requested.map(|to| harness.joined(to));
    let leader = joined[0].leader.clone();
    let all = joined.each_ref().map(|j| &*j.member);
    let to = harness.send(Request::Sync(sync("g", 1, &leader, &all)));
    synced(&mut harness, to);
    let (at, old) = if joined[0].member == leader {
        ("a", 0)
    } else {
        ("b", 1)
    };
    let to = harness.send(Request::Join(static_join("g", "", at)));
    let rejoined = harness.joined(to);
    assert_eq!(rejoined.generation, 1, "no rebalance");
    assert!(
        rejoined.skip_assignment && rejoined.members.len() == 2,
        "the returning leader must skip the assignment"
    );
    assert_ne!(rejoined.member, joined[old].member);
    let to = harness.send(Request::Sync(sync("g", 1, &rejoined.member, &[])));
    assert_eq!(
        synced(&mut harness, to),
        joined[old].member.as_bytes(),
        "the member must keep its previous assignment"
    );
    // The previous member ID is fenced.
    let fenced = crate::Heartbeat {
        instance: Some(at.into()),
        ..heartbeat("g", 1, &joined[old].member)
    };
    let reply = harness.call(Request::Heartbeat(fenced));
    assert_eq!(reply, Reply::Heartbeat(Err(GroupError::FencedInstanceId)));
    let error = harness
        .rejected_join(static_join("g", &joined[old].member, at))
        .error;
    assert_eq!(error, GroupError::FencedInstanceId);
    // A client that cannot skip the assignment is told that its previous member ID is the leader.
    let plain = JoinGroup {
        can_skip_assignment: false,
        ..static_join("g", "", at)
    };
    let to = harness.send(Request::Join(plain));
    let old_client = harness.joined(to);
    assert_eq!(old_client.leader, rejoined.member);
    assert!(!old_client.skip_assignment && old_client.members.is_empty());
}

#[test]
fn duplicate_static_join_fences_earlier_join() {
    let mut harness = Harness::without_initial_delay();
    let first = harness.send(Request::Join(static_join("g", "", "a")));
    let second = harness.send(Request::Join(static_join("g", "", "a")));
    let rejected = harness.replies.remove(&first);
    assert!(matches!(
        rejected,
        Some(Reply::Joined(Err(JoinRejection {
            error: GroupError::FencedInstanceId,
            ..
        })))
    ));
    harness.advance(0);
    assert_eq!(harness.joined(second).members.len(), 1);
}

#[test]
fn rejoined_static_member_is_not_fenced_after_restart_during_rebalance() {
    let mut harness = Harness::without_initial_delay();
    let to = harness.send(Request::Join(static_join("g", "", "a")));
    harness.advance(0);
    let old = harness.joined(to).member;
    let to = harness.send(Request::Sync(sync("g", 1, &old, &[&old])));
    synced(&mut harness, to);
    let other = harness.send(Request::Join(old_join("g")));
    let to = harness.send(Request::Join(static_join("g", "", "a")));
    let new = harness.joined(to).member;
    harness.joined(other);
    harness.restart(harness.log.len());
    let sync = |member: &str| SyncGroup {
        instance: Some("a".into()),
        ..sync("g", 2, member, &[])
    };
    assert_eq!(
        sync_error(&mut harness, sync(&new)),
        GroupError::IllegalGeneration
    );
    assert_eq!(
        sync_error(&mut harness, sync(&old)),
        GroupError::FencedInstanceId
    );
    let to = harness.send(Request::Join(static_join("g", &new, "a")));
    assert_eq!(harness.joined(to).generation, 2);
}

#[test]
fn removes_static_member_by_instance_id() {
    let mut harness = Harness::without_initial_delay();
    let to = harness.send(Request::Join(static_join("g", "", "a")));
    harness.advance(0);
    harness.joined(to);
    let Reply::Left(Ok(left)) = harness.call(Request::Leave(leave("g", "", Some("a")))) else {
        panic!("expected a successful LeaveGroup reply");
    };
    assert_eq!(left[0].result, Ok(()));
    assert_eq!(harness.state("g"), "Empty");
    let Reply::Left(Ok(left)) = harness.call(Request::Leave(leave("g", "", Some("a")))) else {
        panic!("expected a successful LeaveGroup reply");
    };
    assert_eq!(left[0].result, Err(GroupError::UnknownMemberId));
}

#[test]
fn selects_common_protocol_with_most_votes() {
    let mut harness = Harness::without_initial_delay();
    let named = |names: &[&str]| JoinGroup {
        protocols: names.iter().map(|n| ((*n).into(), Bytes::new())).collect(),
        protocol_type: "connect".into(),
        ..old_join("g")
    };
    let all = [&["b", "a", "c"][..], &["a", "b"], &["c", "b", "a"]];
    let requested = all.map(|names| harness.send(Request::Join(named(names))));
    let error = harness.rejected_join(named(&["c"])).error;
    assert_eq!(error, GroupError::InconsistentGroupProtocol);
    harness.advance(0);
    for to in requested {
        // Two members vote for b, because not every member supports c.
        let joined = harness.joined(to);
        assert_eq!(joined.protocol_name.as_deref(), Some("b"));
        assert_eq!(joined.protocol_type.as_deref(), Some("connect"));
    }
}

#[test]
fn invalid_requests_fail_like_kafka_without_side_effects() {
    let mut harness = Harness::without_initial_delay();
    let rejected = |harness: &mut Harness, join: JoinGroup| harness.rejected_join(join).error;
    assert_eq!(
        rejected(&mut harness, join("", "")),
        GroupError::InvalidGroupId
    );
    assert_eq!(
        rejected(&mut harness, join("none", "x")),
        GroupError::UnknownMemberId
    );
    for session_timeout_ms in [5_999, 1_800_001, -1] {
        let join = JoinGroup {
            session_timeout_ms,
            ..join("none", "")
        };
        assert_eq!(
            rejected(&mut harness, join),
            GroupError::InvalidSessionTimeout
        );
    }
    let untyped = JoinGroup {
        protocol_type: "".into(),
        ..join("none", "")
    };
    assert_eq!(
        rejected(&mut harness, untyped),
        GroupError::InconsistentGroupProtocol
    );
    let without = JoinGroup {
        protocols: Vec::new(),
        ..join("none", "")
    };
    assert_eq!(
        rejected(&mut harness, without),
        GroupError::InconsistentGroupProtocol
    );
    assert_eq!(
        harness.classic_heartbeat("none", 0, "x"),
        Err(GroupError::UnknownMemberId)
    );
    assert_eq!(
        harness.classic_heartbeat("", 0, "x"),
        Err(GroupError::InvalidGroupId)
    );
    assert_eq!(
        sync_error(&mut harness, sync("none", 0, "x", &[])),
        GroupError::UnknownMemberId
    );
    let reply = harness.call(Request::Leave(leave("none", "x", None)));
    assert_eq!(reply, Reply::Left(Err(GroupError::UnknownMemberId)));
    assert!(harness.log.is_empty());
}

#[test]
fn invalid_requests_leave_stable_group_unchanged() {
    let mut harness = Harness::without_initial_delay();
    let rejected = |harness: &mut Harness, join: JoinGroup| harness.rejected_join(join).error;
    let (ids, generation) = harness.stable("g", 2);
    let log = harness.log.len();
    let other_type = JoinGroup {
        protocol_type: "connect".into(),
        ..join("g", "")
    };
    assert_eq!(
        rejected(&mut harness, other_type),
        GroupError::InconsistentGroupProtocol
    );
    let longest = JoinGroup {
        instance: Some("i".repeat(40_000).into()),
        ..join("g", "")
    };
    assert!(matches!(
        rejected(&mut harness, longest),
        GroupError::InvalidRequest(_)
    ));
    assert_eq!(
        rejected(&mut harness, join("g", "x")),
        GroupError::UnknownMemberId
    );
    assert_eq!(
        harness.classic_heartbeat("g", generation + 1, &ids[0]),
        Err(GroupError::IllegalGeneration)
    );
    assert_eq!(
        harness.classic_heartbeat("g", generation, "x"),
        Err(GroupError::UnknownMemberId)
    );
    let error = sync_error(&mut harness, sync("g", generation - 1, &ids[0], &[]));
    assert_eq!(error, GroupError::IllegalGeneration);
    let renamed = SyncGroup {
        protocol_name: Some("sticky".into()),
        ..sync("g", generation, &ids[0], &[])
    };
    assert_eq!(
        sync_error(&mut harness, renamed),
        GroupError::InconsistentGroupProtocol
    );
    assert_eq!(harness.log.len(), log);
    assert_eq!(harness.state("g"), "Stable");
}

#[test]
fn cancelled_request_gets_no_reply_and_keeps_its_member() {
    let mut harness = Harness::without_initial_delay();
    let cancelled = harness.send(Request::Join(old_join("g")));
    let active = harness.send(Request::Join(old_join("g")));
    harness.coordinator.cancel(cancelled);
    harness.coordinator.check_invariants();
    harness.advance(0);
    let joined = harness.joined(active);
    assert!(!harness.replies.contains_key(&cancelled));
    harness.advance(9_999);
    let to = harness.send(Request::Sync(sync("g", 1, &joined.member, &[])));
    harness.coordinator.cancel(to);
    harness.advance(1);
    assert!(harness.replies.is_empty());
}

#[test]
fn restart_restores_last_assigned_generation() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 2);
    let to = harness.send(Request::Join(join("g", &ids[0])));
    harness.restart(harness.log.len());
    assert!(!harness.replies.contains_key(&to));
    assert_eq!(harness.state("g"), "Stable");
    for id in &ids {
        assert_eq!(harness.classic_heartbeat("g", generation, id), Ok(()));
    }
    harness.advance(9_999);
    assert_eq!(
        harness.classic_heartbeat("g", generation, &ids[0]),
        Ok(()),
        "session timers must restart after a reload"
    );
    harness.advance(1);
    assert_eq!(
        harness.classic_heartbeat("g", generation, &ids[1]),
        Err(GroupError::UnknownMemberId)
    );
}

#[test]
fn oversized_group_rebalances_on_load() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 3);
    let small = Arc::new(GroupConfig {
        classic_members_max: 2,
        ..GroupConfig::default()
    });
    let mut coordinator = crate::GroupCoordinatorShard::new(small);
    for record in &harness.log {
        coordinator.replay(record, None).unwrap();
    }
    let inputs = harness.inputs();
    coordinator.loaded(&inputs, &harness.topics);
    let request = Request::Heartbeat(heartbeat("g", generation, &ids[0]));
    let outcome = coordinator.handle(&inputs, &harness.topics, ReplyTo(1), request);
    let error = GroupError::RebalanceInProgress;
    assert_eq!(
        outcome.replies,
        [(ReplyTo(1), Reply::Heartbeat(Err(error)))]
    );
}

#[test]
fn list_and_describe_match_kafka() {
    let mut harness = Harness::without_initial_delay();
    let (ids, _) = harness.stable("g", 1);
    harness.member_id("h");
    let Reply::Described(Ok(group)) = harness.call(Request::Describe("g".into())) else {
        panic!("expected a group description");
    };
    assert_eq!(
        (group.state, &*group.protocol, &*group.protocol_type),
        ("Stable", "range", "consumer")
    );
    assert_eq!(group.members[0].assignment, ids[0].as_bytes());
    assert_eq!(group.members[0].metadata, subscription(&["alpha"]));
    let list = |harness: &mut Harness, states: &[&str], types: &[&str]| {
        let texts = |texts: &[&str]| texts.iter().map(|t| Arc::from(*t)).collect();
        let filters = crate::ListGroups {
            states: texts(states),
            types: texts(types),
        };
        match harness.call(Request::List(filters)) {
            Reply::Listed(groups) => groups.into_iter().map(|g| g.group).collect::<Vec<_>>(),
            other => panic!("expected a ListGroups reply, got {other:?}"),
        }
    };
    let all: [Arc<str>; 2] = ["g".into(), "h".into()];
    assert_eq!(list(&mut harness, &[], &[]), all);
    assert_eq!(list(&mut harness, &["stable"], &["CLASSIC"]), all[..1]);
    assert_eq!(list(&mut harness, &["Empty", "Dead"], &[]), all[1..]);
    assert!(list(&mut harness, &[], &["consumer"]).is_empty());
}

#[test]
fn only_empty_group_can_be_deleted() {
    let mut harness = Harness::without_initial_delay();
    let (ids, _) = harness.stable("g", 1);
    let delete = || Request::Delete("g".into());
    assert_eq!(
        harness.call(delete()),
        Reply::Deleted(Err(GroupError::NonEmptyGroup))
    );
    harness.call(Request::Leave(leave("g", &ids[0], None)));
    assert_eq!(harness.call(delete()), Reply::Deleted(Ok(())));
    assert!(matches!(
        harness.call(delete()),
        Reply::Deleted(Err(GroupError::GroupIdNotFound(_)))
    ));
    assert_eq!((harness.live(), harness.state("g")), (0, "Dead"));
}
