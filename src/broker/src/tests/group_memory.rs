//! Tests of the memory budget that a shard's coordinators share.

use super::groups::{ask, commit, committed, with_coordinators};
use super::harness::SimMachine;
use crate::share::encode_owner;
use crate::{Broker, Owner};
use std::net::Ipv4Addr;
use std::time::Duration;
use tailwater_fair_share::Priority;
use tailwater_group::{
    GroupError, OffsetToCommit, Reply, Request, ShareOffset, TopicIdPartition, TopicRef,
};
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigOperation, ConfigResource, DEAD_LETTER_OWNER_CONFIG,
    ResourceKind,
};
use tailwater_metadata::{Requester, TopicKey};
use tailwater_security::Principal;
use tailwater_shards::{Counter, counters, sleep, yield_now};

const BUDGET: u64 = 100_000;

/// Commits an offset for `group`. Returns false if it was rejected at the memory limit.
async fn try_commit(broker: &Broker, group: &str, offset: i64) -> bool {
    match ask(broker, group, commit(group, -1, "", offset)).await {
        Ok(Reply::Committed(results)) => match &results[..] {
            [Ok(())] => true,
            [Err(GroupError::CommitLimitReached(_))] => false,
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

fn group(number: usize) -> String {
    format!("group-{number}")
}

#[test]
fn coordinators_share_one_budget_and_load_ignores_it() {
    let mut machine = with_coordinators(21, 1, &[]);
    let taken = machine.on(0, |broker| async move {
        broker.set_coordinator_memory_limit(BUDGET);
        let mut taken = 0;
        while try_commit(&broker, &group(taken), 1).await {
            taken += 1;
            assert!(broker.coordinator_bytes() <= BUDGET);
        }
        taken
    });
    // The limit applies to all eight coordinators together.
    assert!((20..60).contains(&taken), "{taken}");
    let rejected = move |broker: Broker| async move {
        broker.set_coordinator_memory_limit(BUDGET);
        for number in taken..taken + 16 {
            assert!(!try_commit(&broker, &group(number), 1).await);
        }
        for number in 0..taken {
            assert!(
                try_commit(&broker, &group(number), 2).await,
                "existing groups can still commit"
            );
        }
        assert_eq!(counters().total(Counter::RejectedCoordinatorMemory), 17);
    };
    machine.on(0, rejected);
    machine.restart_after_kill(1);
    machine.on(0, move |broker| async move {
        // Loading restores all state, even above the limit.
        broker.set_coordinator_memory_limit(BUDGET / 10);
        for number in 0..taken {
            assert_eq!(committed(&broker, &group(number)).await, 2);
        }
        assert!(broker.coordinator_bytes() > BUDGET / 2);
        assert!(!try_commit(&broker, &group(taken), 1).await);
        assert!(try_commit(&broker, &group(0), 3).await);
        broker.set_coordinator_memory_limit(2 * BUDGET);
        assert!(try_commit(&broker, &group(taken), 1).await);
    });
}

/// Returns a handle that acts on behalf of the ordinary user `name`.
fn as_user(broker: &Broker, name: &str) -> Broker {
    broker.on_behalf_of(Some(Owner {
        principal: format!("User:{name}").into(),
        priority: Priority::Normal,
    }))
}

/// Commits an offset with `metadata_bytes` of metadata to the group `g`. Returns false if it was
/// rejected.
async fn try_commit_metadata(broker: &Broker, partition: i32, metadata_bytes: usize) -> bool {
    let Request::Commit(mut request) = commit("g", -1, "", 1) else {
        unreachable!("the helper builds a commit");
    };
    request.offsets[0].topic = TopicRef::Name("wide".into());
    request.offsets[0].partition = partition;
    request.offsets[0].metadata = Some("m".repeat(metadata_bytes).into());
    let reply = ask(broker, "g", Request::Commit(request)).await;
    reply == Ok(Reply::Committed(vec![Ok(())]))
}

#[test]
fn user_cannot_escape_its_share_by_removing_offsets_of_the_owner() {
    let mut machine = with_coordinators(24, 1, &[]);
    machine.create("wide", 32, &[]);
    machine.on(0, |broker| async move {
        broker.set_coordinator_memory_limit(BUDGET);
        let alice = as_user(&broker, "alice");
        let eve = as_user(&broker, "eve");

        // Eve is released from each offset that she adds, because she shrinks one of Alice's.
        for partition in 1.. {
            assert!(try_commit_metadata(&alice, 0, 4_000).await);
            if !try_commit_metadata(&eve, partition, 3_800).await {
                break;
            }
            assert!(try_commit_metadata(&eve, 0, 0).await);
        }
        assert!(broker.coordinator_bytes() < BUDGET / 2);
        assert!(try_commit(&alice, "other", 1).await);
    });
}

#[test]
fn share_partition_for_dead_letters_needs_room_in_the_share_of_their_owner() {
    let authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let mut machine = with_coordinators(25, 1, &[("authorizer.class.name", authorizer)]);
    machine.on(0, |broker| async move {
        broker.set_coordinator_memory_limit(BUDGET);
        let eve = as_user(&broker, "eve");
        let mut taken = 0;
        while try_commit(&eve, &group(taken), 1).await {
            taken += 1;
        }
        assert!(try_commit(&as_user(&broker, "alice"), "of-alice", 1).await);

        let stored = [ShareOffset {
            partition: TopicIdPartition::new(broker.image().topic("t").unwrap().id, 0),
            start_offset: 0,
            leader_epoch: 0,
            finished: 0,
            dead_letters: 1,
            redeliveries: 0,
        }];
        let bytes_before = broker.coordinator_bytes();
        for (user, has_room) in [("eve", false), ("alice", true)] {
            let owner = encode_owner(&Principal::user(user).unwrap(), Ipv4Addr::LOCALHOST.into());
            let set_owner = ConfigOperation::set(DEAD_LETTER_OWNER_CONFIG, &owner);
            let change = ConfigChange {
                resource: ConfigResource {
                    kind: ResourceKind::GROUP,
                    name: user.to_owned(),
                },
                alteration: Alteration::Operations(vec![set_owner]),
            };
            let altered = broker.alter_configs(Requester::Administrator, vec![change], false);
            altered.await.remove(0).1.unwrap();

            let wait_max = Duration::from_secs(1);
            let progress = broker.share_progress(&user.into(), &stored, wait_max).await;
            assert_eq!(progress[0].status.is_some(), has_room, "{user}");
        }

        // Alice's share partition is counted at once, and ends because its group does not exist.
        assert!(broker.coordinator_bytes() > bytes_before);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(broker.coordinator_bytes(), bytes_before);
    });
}

#[test]
fn deleting_offsets_releases_memory() {
    let mut machine = with_coordinators(22, 2, &[]);
    machine.on(0, |broker| async move {
        for number in 0..20 {
            assert!(try_commit(&broker, &group(number), 1).await);
        }
    });
    let taken = |machine: &mut SimMachine| -> u64 {
        let bytes = |broker: Broker| async move { broker.coordinator_bytes() };
        machine.on(0, bytes) + machine.on(1, bytes)
    };
    assert!(taken(&mut machine) > 20 * 1_000);
    machine.delete("t").unwrap();
    machine.on(0, |_| sleep(Duration::from_secs(1)));
    assert_eq!(taken(&mut machine), 0);
}

#[test]
fn offset_scan_yields_between_steps() {
    const PARTITIONS: i32 = 1_000;
    const GROUPS: usize = 24;
    let mut machine = SimMachine::with(23, 1, &[("offsets.topic.num.partitions", "1")]);
    machine.create("wide", PARTITIONS, &[]);
    let seen = machine.on(0, |broker| async move {
        broker.ensure_group_coordinators().await.unwrap();
        for number in 0..GROUPS {
            let Request::Commit(mut all) = commit(&group(number), -1, "", 1) else {
                panic!("expected a commit request");
            };
            let one = all.offsets.pop().unwrap();
            all.offsets = (0..PARTITIONS)
                .map(|partition| OffsetToCommit {
                    topic: TopicRef::Name("wide".into()),
                    partition,
                    ..one.clone()
                })
                .collect();
            let response = ask(&broker, &group(number), Request::Commit(all)).await;
            assert!(matches!(response, Ok(Reply::Committed(_))), "{response:?}");
        }
        let full = broker.coordinator_bytes();
        let key = TopicKey::Name("wide".into());
        let deleted =
            broker.delete_topics(Requester::Administrator, vec![key], Duration::from_secs(1));
        deleted.await.remove(0).result.unwrap();
        // Sample the memory usage once per event loop iteration. The first steps ran while the
        // replicas were closed.
        let mut seen = vec![full];
        for _ in 0..10_000 {
            let bytes = broker.coordinator_bytes();
            if seen.last() != Some(&bytes) {
                seen.push(bytes);
            }
            yield_now().await;
        }
        seen
    });
    assert!(
        seen.len() > GROUPS / 2,
        "too few intermediate steps observed: {seen:?}"
    );
    assert!(seen[seen.len() - 1] < seen[0] / 10, "{seen:?}");
}
