//! Tests of how groups are charged to principals, and of what that admits.

use tailwater_codec::messages::ShareGroupHeartbeatRequest;
use tailwater_coordinator::{CoordinatorShard, Owner};
use tailwater_fair_share::Priority;

use super::CONTRIBUTORS_MAX;
use crate::memory::MEMBER_BYTES;
use crate::testing::{Harness, join, leave, simple_commit, to_commit};
use crate::{
    CommitOffsets, CommitTransaction, GroupConfig, GroupError, ListGroups, OffsetToCommit, Reply,
    Request, ShareState, StateOperation, StateRequest, TopicIdPartition,
};

const ADMIN: &str = "admin";

fn act_as(harness: &mut Harness, principal: &str) {
    let priority = if principal == ADMIN {
        Priority::Reserved
    } else {
        Priority::Normal
    };
    harness.requester = Some(Owner {
        principal: principal.into(),
        priority,
    });
}

/// Commits an offset with `metadata_bytes` of metadata. Returns false if a limit rejects it.
fn commit(harness: &mut Harness, group: &str, partition: i32, metadata_bytes: usize) -> bool {
    let offset = OffsetToCommit {
        metadata: Some("m".repeat(metadata_bytes).into()),
        ..to_commit("alpha", partition, 1)
    };
    match harness.commit(simple_commit(group, vec![offset])).remove(0) {
        Ok(()) => true,
        Err(GroupError::CommitLimitReached(_)) => false,
        Err(other) => panic!("{other:?}"),
    }
}

/// Lets `principal` create groups until it is rejected. Returns their number.
fn fill(harness: &mut Harness, principal: &str) -> usize {
    act_as(harness, principal);
    let numbers = 0..;
    numbers
        .take_while(|number| commit(harness, &format!("{principal}-{number}"), 0, 0))
        .count()
}

fn transactional_commit(group: &str, producer_id: i64) -> CommitOffsets {
    CommitOffsets {
        transaction: Some(CommitTransaction {
            producer_id,
            epoch: 0,
            verified_ns: 0,
            coordinator_epoch: 0,
        }),
        ..simple_commit(group, vec![to_commit("alpha", 0, 1)])
    }
}

/// Handles a request without the harness's checks, whose log cannot hold transactions.
fn call_unlogged(harness: &mut Harness, request: Request) -> crate::CoordinatorResult {
    let inputs = harness.inputs_for(&request);
    let to = tailwater_coordinator::ReplyTo(0);
    let result = harness
        .coordinator
        .handle(&inputs, &harness.topics, to, request);
    for (principal, bytes) in harness.coordinator.take_charges().amounts() {
        harness.charges.add(principal, bytes);
    }
    harness.coordinator.check_invariants();
    result
}

#[test]
fn greedy_users_leave_room_for_others_also_after_a_restart() {
    let mut harness = Harness::without_initial_delay();
    harness.budget = 300_000;
    act_as(&mut harness, "small");
    assert!(commit(&mut harness, "small-offsets", 0, 0));

    let taken = ["a", "b", "c", "d"].map(|principal| fill(&mut harness, principal));
    assert!(
        taken.is_sorted_by(|first, second| first > second),
        "{taken:?}"
    );

    let charges = harness.charges.clone();
    harness.restart(harness.log.len());
    assert_eq!(harness.charges, charges);

    act_as(&mut harness, "a");
    assert!(!commit(&mut harness, "a-more", 0, 0));
    assert!(
        commit(&mut harness, "a-0", 0, 0),
        "replacing needs no memory"
    );
    act_as(&mut harness, "small");
    assert!(commit(&mut harness, "small-offsets", 1, 0));
    act_as(&mut harness, "newcomer");
    harness.stable("new", 1);
    assert!(fill(&mut harness, ADMIN) > 10);
}

#[test]
fn group_count_is_shared_like_memory() {
    let mut harness = Harness::new(GroupConfig {
        groups_max: 64,
        ..GroupConfig::default()
    });
    let taken = ["a", "b", "c", "newcomer", ADMIN].map(|principal| fill(&mut harness, principal));
    assert_eq!(taken.iter().sum::<usize>(), 64);
    assert!(taken.iter().all(|groups| *groups > 0), "{taken:?}");
}

#[test]
fn user_pays_for_what_it_adds_to_a_group_of_another() {
    for owner in ["alice", ADMIN] {
        let mut harness = Harness::without_initial_delay();
        harness.budget = 30_000;
        act_as(&mut harness, owner);
        assert!(commit(&mut harness, "g", 0, 0));
        let of_owner = harness.charges.held_by(owner);

        act_as(&mut harness, "eve");
        let accepted = (0..4).filter(|partition| commit(&mut harness, "g", *partition, 4_000));
        assert_eq!(accepted.count(), 2);
        harness.restart(harness.log.len());
        assert_eq!(harness.charges.held_by(owner), of_owner);
        let of_eve = harness.charges.held_by("eve");
        assert_eq!(of_owner + of_eve, harness.coordinator.bytes());

        let Reply::Listed(listed) = harness.call(Request::List(ListGroups::default())) else {
            panic!("expected a listing");
        };
        let holdings = listed[0].holdings.iter();
        let holdings: Vec<_> = holdings
            .map(|holding| (&*holding.principal, holding.bytes))
            .collect();
        assert_eq!(holdings, [(owner, of_owner), ("eve", of_eve)]);

        // A contributor is released from what it removes.
        assert!(commit(&mut harness, "g", 0, 0));
        assert!(harness.charges.held_by(owner) <= of_owner);
        assert!(harness.charges.held_by("eve") < of_eve - 3_000);
    }
}

/// The victim keeps restoring one large offset. The attacker keeps shrinking that offset and adding
/// one of the same size, in one request, so that the group's size does not change in its steps.
#[test]
fn removing_entries_of_another_user_does_not_shift_a_charge_to_that_user() {
    for owner in ["victim", "attacker"] {
        let mut harness = Harness::without_initial_delay();
        act_as(&mut harness, owner);
        assert!(commit(&mut harness, "g", 0, 0));
        act_as(&mut harness, "victim");
        assert!(commit(&mut harness, "g", 0, 1_000));
        let of_victim = harness.charges.held_by("victim");

        for round in 1..=4 {
            act_as(&mut harness, "attacker");
            let larger = OffsetToCommit {
                metadata: Some("m".repeat(1_000 * round).into()),
                ..to_commit("alpha", 1, 1)
            };
            let offsets = vec![to_commit("alpha", 0, 1), larger];
            let results = harness.commit(simple_commit("g", offsets));
            assert_eq!(results, [Ok(()), Ok(())]);

            act_as(&mut harness, "victim");
            assert!(commit(&mut harness, "g", 0, 1_000));
            assert_eq!(harness.charges.held_by("victim"), of_victim);
        }

        let charges = harness.charges.clone();
        let charged: i64 = charges.amounts().map(|(_, bytes)| bytes).sum();
        assert_eq!(charged.cast_unsigned(), harness.coordinator.bytes());
        harness.restart(harness.log.len());
        assert_eq!(harness.charges, charges);
    }
}

#[test]
fn removing_members_of_the_owner_releases_the_owner() {
    let mut harness = Harness::without_initial_delay();
    act_as(&mut harness, "alice");
    let (members, _) = harness.stable("g", 1);
    let with_member = harness.charges.held_by("alice");

    // Eve's offsets are pending, which needs no membership.
    act_as(&mut harness, "eve");
    call_unlogged(&mut harness, Request::Commit(transactional_commit("g", 7)));
    assert_eq!(harness.charges.held_by("alice"), with_member);

    call_unlogged(&mut harness, Request::Leave(leave("g", &members[0], None)));
    assert!(harness.charges.held_by("alice") <= with_member - MEMBER_BYTES);
}

#[test]
fn contributors_beyond_the_limit_pay_together_and_spare_the_owner() {
    let mut harness = Harness::without_initial_delay();
    act_as(&mut harness, "alice");
    assert!(commit(&mut harness, "g", 0, 0));
    let owner_bytes = harness.charges.held_by("alice");

    for number in 1..2 * CONTRIBUTORS_MAX {
        act_as(&mut harness, &format!("user-{number}"));
        assert!(commit(&mut harness, "g", 0, 100 * number));
    }
    assert_eq!(harness.charges.amounts().count(), 2 + CONTRIBUTORS_MAX);
    assert_eq!(harness.charges.held_by("alice"), owner_bytes);
    assert!(harness.charges.held_by("SharedGroupsOf:alice") > 0);
}

#[test]
fn owner_is_recorded_once_and_removed_with_the_group() {
    let mut harness = Harness::without_initial_delay();
    act_as(&mut harness, "alice");
    for partition in 0..4 {
        assert!(commit(&mut harness, "expiring", partition, 0));
    }
    assert_eq!(harness.log.len(), 4 + 1);

    assert!(commit(&mut harness, "deleted", 0, 0));
    act_as(&mut harness, ADMIN);
    let deleted = harness.call(Request::Delete("deleted".into()));
    assert_eq!(deleted, Reply::Deleted(Ok(())));
    harness.advance(8 * 24 * 3_600_000);
    assert_eq!(harness.live(), 0);
    assert_eq!(harness.charges.amounts().count(), 0);
    assert_eq!(harness.coordinator.bytes(), 0);
}

#[test]
fn group_without_owner_belongs_to_the_first_user_that_grows_it() {
    let mut harness = Harness::without_initial_delay();
    assert!(commit(&mut harness, "g", 0, 0));
    act_as(&mut harness, "alice");
    assert!(commit(&mut harness, "g", 0, 0));
    assert_eq!(harness.charges.held_by("alice"), 0);

    assert!(commit(&mut harness, "g", 1, 0));
    assert_eq!(
        harness.charges.held_by("alice"),
        harness.coordinator.bytes()
    );
}

#[test]
fn share_state_is_charged_to_the_owner_until_the_group_is_shared() {
    let mut harness = Harness::without_initial_delay();
    act_as(&mut harness, "alice");
    let heartbeat = ShareGroupHeartbeatRequest {
        group_id: "queue".into(),
        member_id: "member".into(),
        subscribed_topic_names: Some(vec!["alpha".into()]),
        ..Default::default()
    };
    let joined = harness.call(Request::ShareHeartbeat(join("", "").identity, heartbeat));
    assert!(matches!(joined, Reply::ShareHeartbeat(Ok(_))), "{joined:?}");
    harness.restart(harness.log.len());
    assert_eq!(
        harness.charges.held_by("alice"),
        harness.coordinator.bytes()
    );

    let write = Request::ShareState(StateRequest {
        group: "queue".into(),
        partition: TopicIdPartition::new(harness.topics.0["alpha"].id, 0),
        operation: StateOperation::Write(ShareState::default()),
    });
    assert_eq!(harness.coordinator.payer(&write, None), harness.requester);

    // Once another user has joined, the state may be that user's.
    act_as(&mut harness, "eve");
    let heartbeat = ShareGroupHeartbeatRequest {
        group_id: "queue".into(),
        member_id: "other".into(),
        subscribed_topic_names: Some(vec!["alpha".into()]),
        ..Default::default()
    };
    harness.call(Request::ShareHeartbeat(join("", "").identity, heartbeat));
    let payer = harness.coordinator.payer(&write, None).unwrap();
    assert_eq!(&*payer.principal, "SharedGroupsOf:alice");
}

#[test]
fn owner_is_recorded_outside_the_transaction_and_removed_after_an_abort() {
    let mut harness = Harness::without_initial_delay();
    act_as(&mut harness, "alice");
    let result = call_unlogged(&mut harness, Request::Commit(transactional_commit("g", 7)));
    assert_eq!(result.records.len(), 1);
    let [ownership] = &result.non_transactional_records[..] else {
        panic!("{result:?}");
    };

    harness.coordinator.replay_txn_marker(7, false);
    let result = call_unlogged(&mut harness, Request::List(ListGroups::default()));
    let [tombstone] = &result.records[..] else {
        panic!("{result:?}");
    };
    assert_eq!((&tombstone.key, &tombstone.value), (&ownership.key, &None));
    assert_eq!(harness.charges.amounts().count(), 0);
}

#[test]
fn pending_offsets_need_memory_even_if_they_replace_an_offset() {
    let mut harness = Harness::without_initial_delay();
    harness.budget = 50_000;
    act_as(&mut harness, "eve");
    assert!(commit(&mut harness, "g", 0, 0));
    for producer_id in 0..100 {
        let commit = transactional_commit("g", producer_id);
        call_unlogged(&mut harness, Request::Commit(commit));
    }
    let held = harness.charges.held_by("eve");
    assert!((20_000..25_000).contains(&held), "{held}");
}
