//! Tests of the group size limit and the coordinator's memory limit for classic groups.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::CoordinatorShard;

use crate::testing::{
    Harness, join, leave, old_join, simple_commit, static_join, subscription, sync, to_commit,
};
use crate::{GroupConfig, GroupError, JoinGroup, Reply, Request};

#[test]
fn full_group_rejects_new_members() {
    let mut harness = Harness::new(GroupConfig {
        classic_members_max: 2,
        initial_rebalance_delay_ms: 0,
        ..GroupConfig::default()
    });
    let (ids, generation) = harness.stable("g", 2);
    let error = harness.rejected_join(join("g", "")).error;
    assert_eq!(error, GroupError::GroupMaxSizeReached);
    assert_eq!(harness.classic_heartbeat("g", generation, &ids[1]), Ok(()));
    // Pending member IDs alone can fill an empty group.
    harness.member_id("h");
    harness.member_id("h");
    let error = harness.rejected_join(join("h", "")).error;
    assert_eq!(error, GroupError::GroupMaxSizeReached);
}

#[test]
fn enforces_group_count_and_memory_limits() {
    let mut harness = Harness::new(GroupConfig {
        groups_max: 1,
        ..GroupConfig::default()
    });
    harness.budget = 10_000;
    harness.member_id("g");
    let error = harness.rejected_join(join("h", "")).error;
    assert!(matches!(error, GroupError::LimitReached(_)));
    let large = JoinGroup {
        protocols: vec![("range".into(), Bytes::from(vec![0; 10_000]))],
        ..join("g", "")
    };
    let error = harness.rejected_join(large).error;
    assert!(matches!(error, GroupError::LimitReached(_)));
}

#[test]
fn existing_members_rebalance_at_memory_limit() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 2);
    // Leave no memory for new members, while existing members may still grow slightly.
    harness.budget = harness.coordinator.bytes() * 8 / 7;
    for group in ["g", "h"] {
        let error = harness.rejected_join(join(group, "")).error;
        assert!(matches!(error, GroupError::LimitReached(_)));
        assert_eq!(error.code(), 81);
    }
    assert_eq!(harness.classic_heartbeat("g", generation, &ids[0]), Ok(()));
    let rejoin = |id: &str| JoinGroup {
        protocols: vec![("range".into(), Bytes::from(vec![0; 100]))],
        ..join("g", id)
    };
    let waiting: Vec<_> = ids
        .iter()
        .map(|id| harness.send(Request::Join(rejoin(id))))
        .collect();
    harness.advance(0);
    let joined: Vec<_> = waiting.into_iter().map(|to| harness.joined(to)).collect();
    assert!(
        joined
            .iter()
            .all(|joined| joined.generation == generation + 1)
    );
    // An assignment far above the budget is rejected and leaves the group unchanged.
    let mut sync_request = sync("g", generation + 1, &joined[0].leader, &[]);
    sync_request.assignments = vec![(ids[0].clone(), Bytes::from(vec![0; 100_000]))];
    let reply = harness.call(Request::Sync(sync_request));
    assert!(matches!(
        reply,
        Reply::Synced(Err(GroupError::LimitReached(_)))
    ));
    assert_eq!(
        harness.classic_heartbeat("g", generation + 1, &ids[1]),
        Ok(())
    );
}

#[test]
fn pending_ids_and_protocol_names_count_towards_memory_limit() {
    let mut harness = Harness::new(GroupConfig::default());
    harness.budget = 100_000;
    let ids = (0..1_000).take_while(|_| {
        let error = harness.rejected_join(join("g", "")).error;
        error == GroupError::MemberIdRequired
    });
    let ids = ids.count();
    assert!((50..100).contains(&ids), "{ids}");
    // Expired pending IDs free their memory.
    harness.advance(10_000);
    harness.member_id("g");
    let names = |number: usize| JoinGroup {
        protocols: vec![(number.to_string().repeat(30_000).into(), Bytes::new())],
        ..old_join(&format!("n{number}"))
    };
    for number in 0..3 {
        harness.send(Request::Join(names(number)));
    }
    let error = harness.rejected_join(names(3)).error;
    assert!(matches!(error, GroupError::LimitReached(_)));
}

#[test]
fn topic_names_are_charged_at_parsed_size_on_join() {
    // Each name takes three bytes in the metadata and far more once parsed.
    let metadata = |names: i32| {
        let mut bytes = vec![0, 1];
        bytes.extend(names.to_be_bytes());
        for name in 0..names {
            bytes.extend(3_u16.to_be_bytes());
            bytes.extend(format!("{:03}", name % 1_000).as_bytes());
        }
        bytes.extend((-1_i32).to_be_bytes());
        Bytes::from(bytes)
    };
    let mut harness = Harness::without_initial_delay();
    harness.budget = 50_000;
    let member = |group: &str, names| JoinGroup {
        protocols: vec![("range".into(), metadata(names))],
        ..old_join(group)
    };
    let error = harness.rejected_join(member("g", 1_000)).error;
    assert!(matches!(error, GroupError::LimitReached(_)));
    let before = harness.coordinator.bytes();
    let waiting_join = harness.send(Request::Join(member("g", 100)));
    assert!(
        harness.coordinator.bytes() > before + 100 * 64,
        "topic names must be charged while the join waits"
    );
    harness.advance(0);
    harness.joined(waiting_join);
    assert!(
        harness.coordinator.bytes() > before + 100 * 64,
        "topic names must stay charged after the join"
    );
    assert!(harness.coordinator.bytes() < harness.budget);
}

/// Sends the JoinGroup requests and returns their successful replies.
fn rejoin_all(harness: &mut Harness, joins: Vec<JoinGroup>) -> Vec<crate::Joined> {
    let joins = joins.into_iter();
    let waiting: Vec<_> = joins
        .map(|join| harness.send(Request::Join(join)))
        .collect();
    harness.advance(0);
    waiting.into_iter().map(|to| harness.joined(to)).collect()
}

/// Sends the leader's SyncGroup with these assignments.
fn assign(
    harness: &mut Harness,
    joined: &crate::Joined,
    assignments: Vec<(Arc<str>, Bytes)>,
) -> Reply {
    let mut all = sync("g", joined.generation, &joined.leader, &[]);
    all.assignments = assignments;
    harness.call(Request::Sync(all))
}

#[test]
fn group_memory_stays_reserved_for_next_generation() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(simple_commit("other", vec![to_commit("alpha", 0, 1)]));
    let (ids, _) = harness.stable("g", 3);
    // Exhaust the memory budget.
    harness.budget = harness.coordinator.bytes();
    harness.call(Request::Leave(leave("g", &ids[2], None)));
    assert_eq!(
        harness.coordinator.bytes(),
        harness.budget,
        "the group's memory must stay reserved"
    );
    let mut longer = to_commit("alpha", 0, 2);
    longer.metadata = Some("m".repeat(900).into());
    let results = harness.commit(simple_commit("other", vec![longer]));
    assert!(
        matches!(results[..], [Err(GroupError::CommitLimitReached(_))]),
        "another group must not use the reservation: {results:?}"
    );
    let joined = rejoin_all(
        &mut harness,
        ids[..2].iter().map(|id| join("g", id)).collect(),
    );
    // Two members get assignments as large in total as those of the previous three.
    let assignment = |id: &Arc<str>| (id.clone(), Bytes::from(vec![7; 3 * id.len() / 2]));
    let assignments = ids[..2].iter().map(assignment).collect();
    let reply = assign(&mut harness, &joined[0], assignments);
    assert!(matches!(reply, Reply::Synced(Ok(_))), "{reply:?}");
    assert!(
        harness.coordinator.bytes() < harness.budget,
        "the next generation is smaller"
    );
    // A rebalance that restarts midway needs no more memory than the previous one.
    harness.budget = harness.coordinator.bytes();
    let rejoins = || ids[..2].iter().map(|id| join("g", id));
    let leader = |joined: &[crate::Joined]| joined[0].clone();
    for _ in 0..2 {
        let mut changed: Vec<JoinGroup> = rejoins().collect();
        changed[0].protocols = vec![("range".into(), subscription(&["omega"]))];
        let joined = rejoin_all(&mut harness, changed);
        let joined = leader(&joined);
        let rejoined = rejoin_all(&mut harness, rejoins().collect());
        assert_eq!(rejoined[0].generation, joined.generation + 1);
        let assignments = ids[..2].iter().map(assignment).collect();
        let reply = assign(&mut harness, &rejoined[0], assignments);
        assert!(matches!(reply, Reply::Synced(Ok(_))), "{reply:?}");
        assert_eq!(harness.coordinator.bytes(), harness.budget);
    }
}

#[test]
fn members_rejoin_after_restart_with_smaller_budget() {
    let two = |id: &str| JoinGroup {
        protocols: vec![
            ("range".into(), subscription(&["alpha"])),
            ("cooperative-sticky".into(), subscription(&["alpha"])),
        ],
        ..join("g", id)
    };
    let mut harness = Harness::without_initial_delay();
    let ids: Vec<Arc<str>> = (0..2).map(|_| harness.member_id("g")).collect();
    let joins = |ids: &[Arc<str>]| ids.iter().map(|id| two(id)).collect::<Vec<_>>();
    let joined = rejoin_all(&mut harness, joins(&ids));
    let assignment = |id: &Arc<str>| (id.clone(), Bytes::from(vec![7; 100]));
    let assignments = || ids.iter().map(assignment).collect::<Vec<_>>();
    let reply = assign(&mut harness, &joined[0], assignments());
    assert!(matches!(reply, Reply::Synced(Ok(_))), "{reply:?}");
    harness.restart(harness.log.len());
    harness.budget = harness.coordinator.bytes() / 2;
    let error = harness.rejected_join(join("g", "")).error;
    assert!(matches!(error, GroupError::LimitReached(_)));
    for _ in 0..3 {
        let joined = rejoin_all(&mut harness, joins(&ids));
        let reply = assign(&mut harness, &joined[0], assignments());
        assert!(matches!(reply, Reply::Synced(Ok(_))), "{reply:?}");
    }
}

#[test]
fn rejects_join_with_too_many_protocols() {
    let mut harness = Harness::without_initial_delay();
    let with = |count: usize| JoinGroup {
        protocols: (0..count)
            .map(|number| (number.to_string().into(), Bytes::new()))
            .collect(),
        ..join("g", "")
    };
    let error = harness.rejected_join(with(100)).error;
    assert_eq!(error, GroupError::MemberIdRequired);
    let error = harness.rejected_join(with(101)).error;
    assert!(matches!(error, GroupError::InvalidRequest(_)), "{error}");
}

#[test]
fn static_member_of_a_full_group_restarts() {
    let mut harness = Harness::new(GroupConfig {
        classic_members_max: 1,
        initial_rebalance_delay_ms: 0,
        ..GroupConfig::default()
    });
    for _ in 0..2 {
        let to = harness.send(Request::Join(static_join("g", "", "i")));
        harness.advance(0);
        harness.joined(to);
    }

    let error = harness.rejected_join(static_join("g", "", "j")).error;
    assert_eq!(error, GroupError::GroupMaxSizeReached);
}
