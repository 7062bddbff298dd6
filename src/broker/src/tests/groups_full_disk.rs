//! Tests of groups on a full disk: reads are served, writes are rejected, and no coordinator is
//! reloaded.

use super::groups::{ask, commit, fetch, join, joined, settled, with_coordinators};
use super::harness::{DISK_RESERVE_BYTES, SimMachine};
use crate::Broker;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::{
    ConsumerHeartbeat, DeleteOffsets, GroupError, Heartbeat, Identity, LeaveGroup, LeavingMember,
    ListGroups, Reply, Request, TopicRef,
};
use tailwater_shards::{sleep, timeout};

/// Reduces the free space below the reserve and waits for the broker to detect that.
fn fill(machine: &mut SimMachine) {
    // Let WAL preallocation finish first, or it would use up the remaining space.
    machine.sim.run_for(Duration::from_millis(100));
    let used = machine.sim.disk_used_bytes();
    let faults = machine.sim.faults();
    faults.disk_bytes(used + DISK_RESERVE_BYTES / 2);
    machine.sim.run_for(Duration::from_secs(5));
}

fn free(machine: &mut SimMachine) {
    machine.sim.faults().disk_bytes(u64::MAX);
    machine.sim.run_for(Duration::from_secs(5));
}

fn beat(epoch: i32) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        group: "n".into(),
        identity: Identity {
            client_id: "test".into(),
            client_host: "/127.0.0.1".into(),
        },
        member: "m".into(),
        member_epoch: epoch,
        instance: None,
        rack: None,
        rebalance_timeout_ms: if epoch == 0 { 30_000 } else { -1 },
        topic_names: (epoch == 0).then(|| vec!["t".into()]),
        topic_regex: None,
        assignor: None,
        owned: (epoch == 0).then(Vec::new),
        allows_empty_member_id: false,
        access_scope: None,
        regex_matches: None,
    }
}

async fn beats(broker: &Broker, beat: ConsumerHeartbeat) -> Result<i32, GroupError> {
    let group = beat.group.clone();
    match ask(broker, &group, Request::ConsumerHeartbeat(beat)).await {
        Ok(Reply::ConsumerHeartbeat(result)) => result.map(|reply| reply.member_epoch),
        other => panic!("{other:?}"),
    }
}

fn leave(group: &str, member: &Arc<str>) -> Request {
    Request::Leave(LeaveGroup {
        group: group.into(),
        members: vec![LeavingMember {
            member: member.clone(),
            instance: None,
            reason: None,
        }],
    })
}

#[test]
fn full_disk_rejects_group_writes_without_reload() {
    let delay = &[("group.initial.rebalance.delay.ms", "20000")];
    let mut machine = with_coordinators(31, 1, delay);
    let member = machine.on(0, |broker| async move {
        assert_eq!(beats(&broker, beat(0)).await, Ok(1));
        settled(&broker, "g", 5).await
    });
    let waits = machine.begin(0, |broker| async move { joined(&broker, "h").await });
    machine.sim.run_for(Duration::from_millis(500));
    fill(&mut machine);
    let heartbeat = Request::Heartbeat(Heartbeat {
        group: "g".into(),
        generation: member.generation,
        member: member.member.clone(),
        instance: None,
    });
    let id = member.member.clone();
    let beating = heartbeat.clone();
    machine.on(0, move |broker| async move {
        let load_count = broker.inner.groups.load_count();
        let writing = [
            commit("g", member.generation, &id, 6),
            commit("new", -1, "", 6),
            join("g", &id),
            join("new", ""),
            leave("g", &id),
            Request::Delete("g".into()),
            Request::DeleteOffsets(DeleteOffsets {
                group: "g".into(),
                topics: vec![("t".into(), vec![0])],
            }),
        ];
        // Run for longer than the session timeout.
        for _ in 0..60 {
            for request in writing.clone() {
                let response = ask(&broker, "g", request).await;
                assert_eq!(response, Err(GroupError::CoordinatorNotAvailable));
            }
            let response = ask(&broker, "g", beating.clone()).await;
            assert_eq!(response, Ok(Reply::Heartbeat(Ok(()))));
            assert_eq!(
                beats(&broker, beat(1)).await,
                Ok(1),
                "the member epoch is unchanged"
            );
            for epoch in [0, -1] {
                let rejected = beats(&broker, beat(epoch)).await;
                assert_eq!(rejected, Err(GroupError::CoordinatorNotAvailable));
            }
            let tells = ConsumerHeartbeat {
                topic_names: Some(vec!["other".into()]),
                ..beat(1)
            };
            let rejected = beats(&broker, tells).await;
            assert_eq!(rejected, Err(GroupError::CoordinatorNotAvailable));
            let response = ask(&broker, "g", fetch("g")).await;
            assert!(
                matches!(response, Ok(Reply::Fetched(Ok(_)))),
                "{response:?}"
            );
            let listed = broker.list_groups(ListGroups::default()).await.unwrap();
            assert_eq!(listed.len(), 3);
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(
            broker.inner.groups.load_count(),
            load_count,
            "a coordinator was reloaded"
        );
    });
    assert!(!waits.is_done(), "the join cannot complete on a full disk");
    free(&mut machine);
    assert_eq!(machine.finish(waits).generation, 1);
    machine.on(0, move |broker| async move {
        let response = ask(&broker, "g", heartbeat).await;
        assert_eq!(
            response,
            Ok(Reply::Heartbeat(Ok(()))),
            "the member was not removed"
        );
        assert_eq!(beats(&broker, beat(1)).await, Ok(1));
        let commit = commit("g", member.generation, &member.member, 7);
        let response = ask(&broker, "g", commit).await;
        assert_eq!(response, Ok(Reply::Committed(vec![Ok(())])));
    });
}

#[test]
fn full_disk_serves_groups_after_topic_deletion() {
    let mut machine = with_coordinators(12, 1, &[]);
    machine.create("u", 1, &[]);
    let of_u = |offset| match commit("g", -1, "", offset) {
        Request::Commit(mut commit) => {
            commit.offsets[0].topic = TopicRef::Name("u".into());
            Request::Commit(commit)
        }
        other => other,
    };
    machine.on(0, move |broker| async move {
        for request in [commit("g", -1, "", 5), of_u(6)] {
            let response = ask(&broker, "g", request).await;
            assert_eq!(response, Ok(Reply::Committed(vec![Ok(())])));
        }
    });
    fill(&mut machine);
    machine.delete("t").unwrap();
    let shown = |machine: &mut SimMachine| {
        let requested = machine.on(0, |broker| async move {
            timeout(Duration::from_secs(60), ask(&broker, "g", fetch("g"))).await
        });
        match requested {
            Ok(Ok(Reply::Fetched(Ok(fetched)))) => fetched.topics,
            other => panic!("{other:?}"),
        }
    };
    for _ in 0..2 {
        let topics = shown(&mut machine);
        assert_eq!(topics.len(), 1, "{topics:?}");
        assert_eq!(topics[0].0, TopicRef::Name("u".into()));
        assert_eq!(topics[0].1[0].offset, 6);
        machine.restart_after_kill(1);
        machine.sim.run_for(Duration::from_secs(5));
    }
    free(&mut machine);
    assert_eq!(shown(&mut machine).len(), 1);
    machine.on(0, |broker| async move {
        let response = ask(&broker, "g", Request::Delete("g".into())).await;
        assert_eq!(response, Ok(Reply::Deleted(Ok(()))));
        assert_eq!(broker.coordinator_bytes(), 0);
    });
}
