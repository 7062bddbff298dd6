//! Tests of group coordinators: recovery after every kind of restart, and cross-shard requests.

use super::compacting::configure_topic;
use super::harness::{DISK_RESERVE_BYTES, SimMachine, batch};
use crate::{Broker, BrokerError};
use bytes::Bytes;
use futures_util::future::{Either, select};
use std::cell::Cell;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::{
    CommitOffsets, FetchOffsets, GroupError, Heartbeat, Identity, JoinGroup, Joined, ListGroups,
    OffsetSelection, OffsetToCommit, Reply, Request, SyncGroup, TopicRef,
};
use tailwater_metadata::config::PROTECTION_CONFIG;
use tailwater_metadata::{MetadataError, OFFSETS_TOPIC};
use tailwater_shards::{Counter, counters, now, sleep, timeout, yield_now};

const SETTINGS: &[(&str, &str)] = &[("offsets.topic.num.partitions", "8")];

pub(super) fn join(group: &str, member: &str) -> Request {
    Request::Join(JoinGroup {
        group: group.into(),
        identity: Identity {
            client_id: "test".into(),
            client_host: "/127.0.0.1".into(),
        },
        member: member.into(),
        instance: None,
        protocol_type: "consumer".into(),
        protocols: vec![("range".into(), Bytes::from_static(b"m"))],
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        requires_known_member_id: false,
        can_skip_assignment: false,
        reason: None,
        has_denied_topics: false,
    })
}

pub(super) fn commit(group: &str, generation: i32, member: &str, offset: i64) -> Request {
    Request::Commit(CommitOffsets {
        group: group.into(),
        generation_or_epoch: generation,
        member: member.into(),
        instance: None,
        retention_ms: None,
        supports_member_epochs: true,
        transaction: None,
        offsets: vec![OffsetToCommit {
            topic: TopicRef::Name("t".into()),
            partition: 0,
            offset,
            leader_epoch: -1,
            metadata: Some("note".into()),
        }],
    })
}

pub(super) fn fetch(group: &str) -> Request {
    Request::Fetch(FetchOffsets {
        group: group.into(),
        member: None,
        member_epoch: -1,
        wanted: OffsetSelection::All,
        require_stable: true,
    })
}

/// Sends a request to the group's coordinator, retrying while it loads.
pub(super) async fn ask(
    broker: &Broker,
    group: &str,
    request: Request,
) -> Result<Reply, GroupError> {
    loop {
        match broker
            .call_group_coordinator(Arc::from(group), request.clone())
            .await
        {
            Err(GroupError::CoordinatorLoadInProgress) => sleep(Duration::from_millis(1)).await,
            answer => return answer,
        }
    }
}

pub(super) async fn joined(broker: &Broker, group: &str) -> Joined {
    let answer = broker
        .call_group_coordinator_parked(group, join(group, ""), || {})
        .await;
    let Ok(Reply::Joined(Ok(joined))) = answer else {
        panic!("{answer:?}")
    };
    joined
}

/// Returns the group's only committed offset, or -1 for none.
pub(super) async fn committed(broker: &Broker, group: &str) -> i64 {
    let answer = ask(broker, group, fetch(group)).await;
    let Ok(Reply::Fetched(Ok(fetched))) = answer else {
        panic!("{answer:?}")
    };
    let mut offsets = fetched.topics.iter().flat_map(|(_, offsets)| offsets);
    offsets.next().map_or(-1, |offset| offset.offset)
}

/// Creates a stable group of one member that has joined, synced and committed `offset`.
pub(super) async fn settled(broker: &Broker, group: &str, offset: i64) -> Joined {
    let joined = joined(broker, group).await;
    let sync = Request::Sync(SyncGroup {
        group: group.into(),
        generation: joined.generation,
        member: joined.member.clone(),
        instance: None,
        protocol_type: None,
        protocol_name: None,
        assignments: vec![(joined.member.clone(), Bytes::from_static(b"all"))],
    });
    let answer = broker
        .call_group_coordinator_parked(group, sync, || {})
        .await;
    assert!(
        matches!(&answer, Ok(Reply::Synced(Ok(synced))) if synced.assignment == "all"),
        "{answer:?}"
    );
    let commit = commit(group, joined.generation, &joined.member, offset);
    let answer = ask(broker, group, commit).await;
    assert_eq!(answer, Ok(Reply::Committed(vec![Ok(())])));
    joined
}

pub(super) fn with_coordinators(seed: u64, shards: u16, settings: &[(&str, &str)]) -> SimMachine {
    let settings = [SETTINGS, settings].concat();
    let mut machine = SimMachine::with(seed, shards, &settings);
    machine.create("t", 1, &[]);
    let ensured = machine.on(shards - 1, |broker| async move {
        broker.ensure_group_coordinators().await
    });
    ensured.unwrap();
    machine
}

/// Returns `count` group IDs whose coordinators are on `shard`.
fn groups_of(machine: &mut SimMachine, shard: u16, count: usize) -> Vec<String> {
    machine.on(0, move |broker| async move {
        let image = broker.image();
        let topic = image.topic(OFFSETS_TOPIC).unwrap();
        let here = |group: &String| {
            let partition = crate::coordinator::partition_of(group, topic.partitions);
            let tp = tailwater_storage::TopicPartition::new(topic.id, partition);
            broker.inner.owner(tp).0 == shard
        };
        let names = (0..).map(|index| format!("group-{index}"));
        names.filter(here).take(count).collect()
    })
}

#[test]
fn groups_survive_restarts_and_shard_count_changes() {
    for (seed, shards, after) in [(1, 1, 2), (2, 2, 1), (3, 2, 3)] {
        let mut machine = with_coordinators(seed, shards, &[]);
        let mut member = machine.on(0, |broker| async move { settled(&broker, "g", 5).await });
        for (round, offset) in (6..9).enumerate() {
            match round {
                0 => machine.restart_after_power_cut(after),
                1 => machine.restart_after_kill(shards),
                _ => machine.restart_cleanly(after),
            }
            member = machine.on(0, move |broker| async move {
                assert_eq!(committed(&broker, "g").await, offset - 1);
                let heartbeat = Request::Heartbeat(Heartbeat {
                    group: "g".into(),
                    generation: member.generation,
                    member: member.member.clone(),
                    instance: None,
                });
                let answer = ask(&broker, "g", heartbeat).await;
                assert_eq!(
                    answer,
                    Ok(Reply::Heartbeat(Ok(()))),
                    "the member survives the restart"
                );
                let commit = commit("g", member.generation, &member.member, offset);
                let answer = ask(&broker, "g", commit).await;
                assert_eq!(answer, Ok(Reply::Committed(vec![Ok(())])));
                member
            });
        }
    }
}

#[test]
fn parked_joins_hold_no_mesh_credit() {
    let delay = &[("group.initial.rebalance.delay.ms", "3000")];
    let mut machine = with_coordinators(7, 2, delay);
    let groups = groups_of(&mut machine, 1, 300);
    let joins: Vec<_> = groups
        .iter()
        .map(|group| {
            let group = group.clone();
            machine.begin(
                0,
                move |broker| async move { joined(&broker, &group).await },
            )
        })
        .collect();
    let group = groups[0].clone();
    let took = machine.on(0, move |broker| async move {
        let began = now();
        assert_eq!(committed(&broker, &group).await, -1);
        began.elapsed()
    });
    assert!(
        took < Duration::from_secs(1),
        "other requests were blocked for {took:?}"
    );
    assert!(joins.iter().all(|join| !join.is_done()));
    for join in joins {
        assert_eq!(machine.finish(join).generation, 1);
    }
}

#[test]
fn cancelled_join_is_removed_on_both_shards() {
    let delay = &[("group.initial.rebalance.delay.ms", "3000")];
    for seed in 0..3 {
        let mut machine = with_coordinators(seed, 2, delay);
        let group = groups_of(&mut machine, 1, 1).remove(0);
        machine.on(0, move |broker| async move {
            let wait = broker.call_group_coordinator_parked(&group, join(&group, ""), || {});
            let gone = timeout(Duration::from_millis(50), wait).await;
            assert!(gone.is_err(), "the join waits for the rebalance delay");
            sleep(Duration::from_millis(50)).await;
            assert_eq!(broker.inner.groups.waits(), 0);
            let filters = ListGroups::default();
            let listed = broker.list_groups(filters).await.unwrap();
            assert_eq!(
                listed.len(),
                1,
                "the member stays until its session times out"
            );
        });
        let waits = machine.on(1, |broker| async move { broker.inner.groups.waits() });
        assert_eq!(waits, 0);
    }
}

#[test]
fn unwritten_offset_commit_is_neither_acknowledged_nor_visible() {
    let mut machine = with_coordinators(11, 2, &[]);
    machine.on(0, |broker| async move {
        let answer = ask(&broker, "g", commit("g", -1, "", 5)).await;
        assert_eq!(answer, Ok(Reply::Committed(vec![Ok(())])));
    });
    let used = machine.sim.disk_used_bytes();
    let faults = machine.sim.faults();
    faults.disk_bytes(used + DISK_RESERVE_BYTES / 2);
    machine.on(0, |broker| async move {
        // The broker detects the full disk only after a delay.
        let mut offset = 6;
        let rejected = loop {
            match ask(&broker, "g", commit("g", -1, "", offset)).await {
                Ok(Reply::Committed(results)) => assert_eq!(results, [Ok(())]),
                Ok(other) => panic!("{other:?}"),
                Err(error) => break error,
            }
            sleep(Duration::from_millis(500)).await;
            offset += 1;
        };
        assert_eq!(rejected, GroupError::CoordinatorNotAvailable);
        // The coordinator returns the last acknowledged offset.
        assert_eq!(committed(&broker, "g").await, offset - 1);
    });
}

#[test]
fn coordinator_with_corrupt_log_returns_not_coordinator() {
    let mut machine = with_coordinators(12, 1, &[]);
    machine.on(0, |broker| async move {
        let answer = ask(&broker, "g", commit("g", -1, "", 5)).await;
        assert_eq!(answer, Ok(Reply::Committed(vec![Ok(())])));
        // Once the WAL is idle, its durable end is also recorded in the end marker file.
        sleep(Duration::from_secs(1)).await;
    });
    machine.sim.power_cut();
    let wal = Path::new("/data/wal/0000000001-00000-0000000001.wal");
    let bytes = machine.sim.read_file(wal).unwrap();
    let at = bytes.windows(4).position(|found| found == b"note").unwrap();
    machine.sim.faults().unreadable(wal, at as u64).unwrap();
    machine.start(1);
    machine.on(0, |broker| async move {
        for _ in 0..10 {
            // The coordinator must fail rather than report that no offset was committed.
            let answer = ask(&broker, "g", fetch("g")).await;
            assert_eq!(answer, Err(GroupError::NotCoordinator));
            sleep(Duration::from_millis(300)).await;
        }
        assert!(counters().total(Counter::CoordinatorLoadFailures) > 0);
        // Groups of other coordinators are still listed.
        let other = settled(&broker, "other", 1).await;
        assert_eq!(other.generation, 1);
        let listed = broker.list_groups(ListGroups::default()).await.unwrap();
        let names: Vec<&str> = listed.iter().map(|listed| &*listed.group).collect();
        assert_eq!(names, ["other"]);
    });
}

#[test]
fn clients_cannot_produce_to_offsets_topic() {
    let mut machine = with_coordinators(3, 2, &[]);
    let rejected = machine.produce(0, OFFSETS_TOPIC, 0, -1, batch(&["x"]));
    let error = rejected.unwrap_err().error;
    assert!(
        matches!(error, BrokerError::Metadata(MetadataError::InvalidTopic(_))),
        "{error:?}"
    );
}

#[test]
fn groups_of_all_shards_are_listed() {
    let mut machine = with_coordinators(5, 3, &[]);
    let mut groups: Vec<String> = (0..3)
        .flat_map(|shard| groups_of(&mut machine, shard, 2))
        .collect();
    groups.sort();
    for group in groups.clone() {
        machine.on(1, move |broker| async move {
            settled(&broker, &group, 1).await;
        });
    }
    let mut listed = machine.on(2, |broker| async move {
        broker.list_groups(ListGroups::default()).await.unwrap()
    });
    listed.sort_by(|a, b| a.group.cmp(&b.group));
    let names: Vec<&str> = listed.iter().map(|listed| &*listed.group).collect();
    assert_eq!(names, groups);
    assert!(listed.iter().all(|listed| listed.state == "Stable"));
}

#[test]
fn list_groups_yields_between_coordinators() {
    let mut machine = with_coordinators(15, 1, &[]);
    let turns = machine.on(0, |broker| async move {
        settled(&broker, "g", 5).await;
        let turns = Cell::new(0);
        let others = async {
            loop {
                yield_now().await;
                turns.set(turns.get() + 1);
            }
        };
        let listing = broker.list_groups(ListGroups::default());
        let listed = match select(pin!(listing), pin!(others)).await {
            Either::Left((listed, _)) => listed.unwrap(),
            Either::Right(((), _)) => unreachable!("the background task never finishes"),
        };
        assert_eq!(listed.len(), 1);
        turns.get()
    });
    assert!(turns >= 7, "only {turns} yields between eight coordinators");
}

/// Returns the offsets topic's configuration overrides.
fn offsets_topic_configs(broker: &Broker) -> Vec<(String, String)> {
    let image = broker.image();
    let topic = image.topic(OFFSETS_TOPIC).unwrap();
    topic.overrides.clone().into_iter().collect()
}

#[test]
fn offsets_topic_is_compacted() {
    let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let kafkas = [
        ("cleanup.policy", "compact"),
        ("compression.type", "producer"),
        ("segment.bytes", "104857600"),
    ];
    let mut machine = with_coordinators(13, 2, &[]);
    let configs = machine.on(1, |broker| async move { offsets_topic_configs(&broker) });
    assert_eq!(configs, kafkas.map(pair));
}

#[test]
fn deleting_offsets_topic_resets_coordinators() {
    let mut machine = with_coordinators(9, 2, &[]);
    machine.on(0, |broker| async move {
        settled(&broker, "g", 5).await;
    });
    machine.delete(OFFSETS_TOPIC).unwrap_err();
    configure_topic(&mut machine, OFFSETS_TOPIC, &[(PROTECTION_CONFIG, "false")]);
    machine.delete(OFFSETS_TOPIC).unwrap();
    machine.on(1, |broker| async move {
        let answer = ask(&broker, "g", fetch("g")).await;
        assert_eq!(answer, Err(GroupError::NotCoordinator));
        broker.ensure_group_coordinators().await.unwrap();
        assert_eq!(committed(&broker, "g").await, -1);
    });
}
