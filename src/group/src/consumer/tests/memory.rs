//! Tests of the memory limit for consumer-protocol groups.

use std::sync::Arc;

use tailwater_coordinator::{CoordinatorShard, TopicInfo};
use uuid::Uuid;

use crate::testing::{Harness, join};
use crate::{ConsumerHeartbeat, GroupError, Reply, Request};

fn heartbeat(
    harness: &mut Harness,
    group: &str,
    member: &str,
    epoch: i32,
    change: impl FnOnce(&mut ConsumerHeartbeat),
) -> Result<i32, GroupError> {
    let mut request = ConsumerHeartbeat {
        group: group.into(),
        identity: join(group, "").identity,
        member: member.into(),
        member_epoch: epoch,
        instance: None,
        rack: None,
        rebalance_timeout_ms: 30_000,
        topic_names: None,
        topic_regex: None,
        assignor: None,
        owned: (epoch == 0).then(Vec::new),
        allows_empty_member_id: false,
        access_scope: None,
        regex_matches: None,
    };
    change(&mut request);
    match harness.call(Request::ConsumerHeartbeat(request)) {
        Reply::ConsumerHeartbeat(result) => result.map(|reply| reply.member_epoch),
        other => panic!("unexpected reply to a heartbeat: {other:?}"),
    }
}

fn subscribe_to(topics: &[&str]) -> impl FnOnce(&mut ConsumerHeartbeat) {
    let names = topics.iter().map(|name| Arc::from(*name)).collect();
    |request| request.topic_names = Some(names)
}

#[test]
fn memory_limit_rejects_new_members_and_keeps_existing_ones() {
    let mut harness = Harness::without_initial_delay();
    assert_eq!(
        heartbeat(&mut harness, "g", "m", 0, subscribe_to(&["alpha"])),
        Ok(1)
    );
    harness.budget = harness.coordinator.bytes() * 8 / 7 + 100;
    for (group, member) in [("g", "n"), ("h", "m")] {
        let rejected = heartbeat(&mut harness, group, member, 0, subscribe_to(&["alpha"]));
        let error = rejected.unwrap_err();
        assert!(matches!(error, GroupError::LimitReached(_)));
        assert_eq!(error.code(), 81);
    }
    assert_eq!(heartbeat(&mut harness, "g", "m", 1, |_| {}), Ok(1));
    let longer = vec![Arc::from("x".repeat(5_000))];
    let rejected = heartbeat(&mut harness, "g", "m", 1, |it| {
        it.topic_names = Some(longer)
    });
    assert!(matches!(rejected, Err(GroupError::LimitReached(_))));
    assert_eq!(
        heartbeat(&mut harness, "g", "m", 1, subscribe_to(&["alpha"])),
        Ok(1)
    );
}

#[test]
fn partition_memory_is_checked_before_subscribing() {
    let mut harness = Harness::without_initial_delay();
    for (name, id) in [("wide", 7), ("wider", 8)] {
        let id = Uuid::from_u128(id);
        let partitions = 10_000;
        harness
            .topics
            .0
            .insert(name.into(), TopicInfo { id, partitions });
    }
    assert_eq!(
        heartbeat(&mut harness, "g", "m", 0, subscribe_to(&["wide"])),
        Ok(1)
    );
    assert!(harness.coordinator.bytes() > 10_000 * 100);
    harness.budget = harness.coordinator.bytes() + 500_000;
    // Another subscriber of the same topic needs no more memory for partitions. The group is large,
    // so it joins at the old assignment epoch.
    assert_eq!(
        heartbeat(&mut harness, "g", "n", 0, subscribe_to(&["wide"])),
        Ok(1)
    );
    let used_bytes = harness.coordinator.bytes();
    for (group, member) in [("g", "o"), ("h", "m")] {
        let rejected = heartbeat(&mut harness, group, member, 0, subscribe_to(&["wider"]));
        assert!(matches!(rejected, Err(GroupError::LimitReached(_))));
        let regex = |it: &mut ConsumerHeartbeat| it.topic_regex = Some("wid.+".into());
        let rejected = heartbeat(&mut harness, group, member, 0, regex);
        assert!(matches!(rejected, Err(GroupError::LimitReached(_))));
    }
    assert_eq!(harness.coordinator.bytes(), used_bytes);
}

#[test]
fn new_partitions_are_assigned_once_memory_is_available() {
    let mut harness = Harness::without_initial_delay();
    let add = |harness: &mut Harness, name: &str, id: u128, partitions| {
        let id = Uuid::from_u128(id);
        harness
            .topics
            .0
            .insert(name.into(), TopicInfo { id, partitions });
    };
    add(&mut harness, "wide", 7, 10);
    let names = subscribe_to(&["wide", "later"]);
    assert_eq!(heartbeat(&mut harness, "g", "m", 0, names), Ok(1));
    let regex = |it: &mut ConsumerHeartbeat| it.topic_regex = Some("wi.+|more.*".into());
    assert_eq!(heartbeat(&mut harness, "h", "m", 0, regex), Ok(1));
    harness.budget = harness.coordinator.bytes() + 20_000;
    add(&mut harness, "later", 8, 10_000);
    add(&mut harness, "more", 9, 10_000);
    let used_bytes = harness.coordinator.bytes();
    for group in ["g", "h"] {
        assert_eq!(
            heartbeat(&mut harness, group, "m", 1, |_| {}),
            Ok(1),
            "the group must keep its epoch"
        );
    }
    assert_eq!(harness.coordinator.bytes(), used_bytes);
    // Replacing the member reassigns the existing partitions without adding the new ones.
    assert_eq!(heartbeat(&mut harness, "g", "m", -1, |_| {}), Ok(-1));
    let retried = heartbeat(&mut harness, "g", "n", 0, subscribe_to(&["wide"]));
    assert_eq!(retried, Ok(3));
    assert!(harness.coordinator.bytes() < used_bytes + 10_000);
    harness.budget = u64::MAX;
    assert_eq!(heartbeat(&mut harness, "h", "m", 1, |_| {}), Ok(2));
    assert!(harness.coordinator.bytes() > used_bytes + 10_000 * 100);
}

#[test]
fn rejects_subscription_with_too_many_topics() {
    let mut harness = Harness::without_initial_delay();
    let names: Vec<Arc<str>> = (0..100_001).map(|at| at.to_string().into()).collect();
    let rejected = heartbeat(&mut harness, "g", "m", 0, |it| it.topic_names = Some(names));
    assert!(matches!(rejected, Err(GroupError::InvalidRequest(_))));
}
