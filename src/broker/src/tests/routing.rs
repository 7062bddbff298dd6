//! Tests of request routing: one message per owning shard, and no forwarding on a shard's own port.

use super::groups::{ask, commit};
use super::harness::*;
use crate::fetch::{FetchOutcome, FetchRequest};
use crate::offsets::{DeleteRecords, EpochQuery, OffsetQuery, TopicSizes};
use crate::{Broker, BrokerError};
use std::sync::Arc;
use tailwater_group::{GroupError, ListGroups, Request};
use tailwater_metadata::{CreatePartitions, CreateTopic, Nodes, Requester, error_code as code};
use tailwater_partition::Isolation;
use tailwater_shards::{Counter, counters};

const SHARDS: u16 = 3;
const PARTITIONS: i32 = 9;

fn all() -> Vec<(&'static str, i32, i64)> {
    (0..PARTITIONS).map(|index| ("t", index, 0)).collect()
}

fn batches() -> Vec<(i32, bytes::Bytes)> {
    let all = 0..PARTITIONS;
    all.map(|index| (index, batch(&["x"]))).collect()
}

fn groups() -> Vec<Arc<str>> {
    let names = (0..20).map(|number| Arc::from(format!("group-{number}")));
    names.collect()
}

/// Returns the messages sent by each shard and the total of cross-shard client requests.
fn sent(machine: &mut SimMachine) -> (Vec<u64>, u64) {
    let mut messages = Vec::new();
    for shard in 0..SHARDS {
        messages.push(machine.on(shard, |broker| async move {
            broker.inner.mesh.stats().messages_sent
        }));
    }
    let requests = machine.on(0, |_| async {
        counters().total(Counter::CrossShardRequests)
    });
    (messages, requests)
}

/// Returns the increase of [`sent`] during `call`.
fn sent_by(machine: &mut SimMachine, call: impl FnOnce(&mut SimMachine)) -> (Vec<u64>, u64) {
    let before = sent(machine);
    call(machine);
    let after = sent(machine);
    let messages = after.0.iter().zip(before.0);
    let messages = messages.map(|(after, before)| after - before);
    (messages.collect(), after.1 - before.1)
}

/// Starts a broker with a topic, and with loaded coordinators that hold a committed offset per
/// group.
fn prepared(seed: u64) -> SimMachine {
    let mut machine = SimMachine::with(seed, SHARDS, &[("offsets.topic.num.partitions", "6")]);
    machine.create("t", PARTITIONS, &[]);
    machine.on(0, |broker| async move {
        broker.ensure_group_coordinators().await.unwrap();
        for group in groups() {
            let response = ask(&broker, &group, commit(&group, -1, "", 7)).await;
            assert!(response.is_ok(), "{response:?}");
        }
    });
    machine
}

async fn ask_all_groups(broker: &Broker) -> Vec<Result<(), GroupError>> {
    let asks = groups().into_iter().map(|group| {
        let request = Request::Describe(group.clone());
        (group, request)
    });
    let budget = crate::ResponseBudget::new(1 << 20);
    let responses = broker.call_group_coordinators(asks, &budget).await;
    responses
        .into_iter()
        .map(|response| response.map(drop))
        .collect()
}

fn queries(broker: &Broker) -> Vec<OffsetQuery> {
    let topic = broker.image().resolve_name("t");
    let query = |partition| OffsetQuery {
        topic,
        partition,
        current_leader_epoch: -1,
        timestamp: -1,
    };
    (0..PARTITIONS).map(query).collect()
}

#[test]
fn request_costs_one_round_trip_per_remote_shard() {
    let mut machine = prepared(1);
    // Shard 0 sends one request to each other shard and gets one reply from each.
    let once = (vec![2, 1, 1], 2);
    let cost = sent_by(&mut machine, |machine| {
        let call = machine.begin_produce(0, "t", -1, batches());
        let outcome = machine.finish(call);
        assert!(outcome.iter().all(Result::is_ok));
    });
    assert_eq!(cost, once, "produce");
    let cost = sent_by(&mut machine, |machine| {
        let outcome = machine.fetch(0, fetch_request(&all()));
        assert!(outcome.partitions.iter().all(|found| found.bytes() > 0));
    });
    assert_eq!(cost, once, "fetch");
    let cost = sent_by(&mut machine, |machine| {
        let found = machine.on(0, |broker| async move {
            let queries = queries(&broker);
            broker
                .list_offsets(Isolation::ReadUncommitted, queries)
                .await
        });
        assert!(
            found
                .iter()
                .all(|found| found.as_ref().unwrap().offset == 1)
        );
    });
    assert_eq!(cost, once, "offsets");
    let cost = sent_by(&mut machine, |machine| {
        let responses = machine.on(0, |broker| async move { ask_all_groups(&broker).await });
        assert!(responses.iter().all(Result::is_ok));
    });
    assert_eq!(cost, once, "groups");
}

/// Returns the indexes of the partitions that `shard` owns.
fn own(machine: &mut SimMachine, shard: u16) -> Vec<i32> {
    let own = machine.on(shard, move |broker| async move {
        let image = broker.image();
        let topic = image.topic("t").unwrap();
        let all = 0..topic.partitions;
        all.filter(|index| broker.owner(topic, *index).0 == shard)
            .collect::<Vec<_>>()
    });
    assert_eq!(own.len(), 3, "partitions are assigned round-robin");
    own
}

fn errors(outcome: &FetchOutcome) -> Vec<(i32, i16)> {
    assert_eq!(outcome.error, None);
    let code = |error: &Option<BrokerError>| error.as_ref().map_or(0, BrokerError::code);
    let each = outcome.partitions.iter();
    each.map(|found| (found.partition, code(&found.error)))
        .collect()
}

/// Returns the error code expected for each partition on the port of the shard that owns `own`.
fn expected(own: &[i32]) -> Vec<(i32, i16)> {
    let code = |index| {
        if own.contains(&index) {
            code::NONE
        } else {
            code::NOT_LEADER_OR_FOLLOWER
        }
    };
    (0..PARTITIONS).map(|index| (index, code(index))).collect()
}

#[test]
fn direct_port_serves_only_local_partitions() {
    let mut machine = prepared(2);
    let shard = 1;
    let own = own(&mut machine, shard);
    let cost = sent_by(&mut machine, |machine| {
        let outcome = machine.on(shard, |broker| async move {
            let topic = broker.image().resolve_name("t");
            let request = produce_request(topic, -1, batches());
            request.send(&broker.direct()).await
        });
        let parts = (0..).zip(&outcome);
        let codes = parts.map(|(index, part)| {
            let code = part.as_ref().map_or_else(|e| e.error.code(), |_| 0);
            (index, code)
        });
        assert_eq!(codes.collect::<Vec<_>>(), expected(&own));

        // Fetch without a session, then with one: neither registers watches on other shards.
        let fetch = |machine: &mut SimMachine, request: FetchRequest| {
            machine.on(shard, |broker| async move {
                broker.direct().fetch(request).await
            })
        };
        let outcome = fetch(machine, fetch_request(&all()));
        assert_eq!(errors(&outcome), expected(&own));
        for found in &outcome.partitions {
            let is_own = own.contains(&found.partition);
            assert_eq!(found.bytes() > 0, is_own);
            assert_eq!(
                found.leader_epoch.is_some(),
                !is_own,
                "only redirected partitions have a leader epoch"
            );
        }
        let begun = fetch(
            machine,
            FetchRequest {
                session_epoch: 0,
                ..fetch_request(&all())
            },
        );
        assert_eq!(errors(&begun), expected(&own));
        let foreign = expected(&own).into_iter().filter(|(_, code)| *code != 0);
        let foreign: Vec<_> = foreign.collect();
        let next = FetchRequest {
            session_id: begun.session_id,
            session_epoch: 1,
            ..fetch_request(&[])
        };
        let reported: Vec<_> = errors(&fetch(machine, next)).into_iter().collect();
        assert!(
            foreign.iter().all(|each| reported.contains(each)),
            "{reported:?}"
        );
        // Close the session.
        let last = FetchRequest {
            session_id: begun.session_id,
            session_epoch: -1,
            ..fetch_request(&[])
        };
        assert_eq!(errors(&fetch(machine, last)), []);
    });
    assert_eq!(cost, (vec![0; 3], 0));
}

#[test]
fn direct_port_does_not_forward_fetch_sessions() {
    let mut machine = prepared(3);
    let begun = machine.fetch(
        0,
        FetchRequest {
            session_epoch: 0,
            ..fetch_request(&all())
        },
    );
    let next = FetchRequest {
        session_id: begun.session_id,
        session_epoch: 1,
        ..fetch_request(&[])
    };
    let outcome = machine.on(2, |broker| async move { broker.direct().fetch(next).await });
    let id = begun.session_id;
    assert_eq!(
        outcome.error,
        Some(BrokerError::FetchSessionIdNotFound { id })
    );
}

#[test]
fn direct_port_serves_only_local_offsets_and_groups() {
    let mut machine = prepared(4);
    let shard = 2;
    let own = own(&mut machine, shard);
    let outcome = machine.begin_produce(0, "t", -1, batches());
    machine.finish(outcome);
    let all_listed = machine.on(shard, |broker| async move {
        broker.describe_log_dirs(None).await.unwrap()
    });
    let cost = sent_by(&mut machine, |machine| {
        let expected = expected(&own);
        machine.on(shard, move |broker| async move {
            let broker = broker.direct();
            let coded = |codes: Vec<i16>| (0..).zip(codes).collect::<Vec<(i32, i16)>>();
            let topic = broker.image().resolve_name("t");
            let queries = queries(&broker);
            let found = broker
                .list_offsets(Isolation::ReadUncommitted, queries)
                .await;
            let codes = found.iter().map(crate::code_of).collect();
            assert_eq!(coded(codes), expected, "ListOffsets");
            let query = |partition| EpochQuery {
                topic,
                partition,
                current_leader_epoch: -1,
                leader_epoch: 0,
            };
            let found = broker
                .epoch_ends((0..PARTITIONS).map(query).collect())
                .await;
            let codes = found.iter().map(crate::code_of).collect();
            assert_eq!(coded(codes), expected, "OffsetForLeaderEpoch");
            let part = |partition| DeleteRecords {
                topic,
                partition,
                offset: 0,
            };
            let parts = (0..PARTITIONS).map(part).collect();
            let found = broker.delete_records(parts, SECOND).await;
            let codes = found.iter().map(crate::code_of).collect();
            assert_eq!(coded(codes), expected, "DeleteRecords");

            let responses = ask_all_groups(&broker).await;
            for (group, response) in groups().iter().zip(responses) {
                let here = broker.coordinator(group).unwrap() == broker.inner.shard;
                let rejected = response == Err(GroupError::NotCoordinator);
                assert_eq!(rejected, !here, "{group}");
                let request = Request::Describe(group.clone());
                let response = broker
                    .call_group_coordinator_parked(group, request, || {})
                    .await;
                assert_eq!(response.is_err(), !here, "{group}, waiting");
            }
        });
    });
    assert_eq!(cost, (vec![0; 3], 0));
    // The listings of all shards' ports add up to the process-wide listing.
    let mut parts = Vec::new();
    let mut listed = Vec::new();
    for shard in 0..SHARDS {
        let (dir, groups) = machine.on(shard, |broker| async move {
            let filters = ListGroups {
                states: Vec::new(),
                types: Vec::new(),
            };
            let broker = broker.direct();
            let dir = broker.describe_log_dirs(None).await.unwrap();
            (dir, broker.list_groups(filters).await.unwrap())
        });
        for TopicSizes { name, partitions } in dir.topics {
            parts.extend(partitions.into_iter().map(|size| (name.clone(), size)));
        }
        listed.extend(groups.into_iter().map(|listed| listed.group));
    }
    let each = all_listed.topics.into_iter();
    let mut all: Vec<_> = each
        .flat_map(|TopicSizes { name, partitions }| {
            partitions.into_iter().map(move |size| (name.clone(), size))
        })
        .collect();
    all.sort();
    parts.sort();
    assert_eq!(parts, all, "each partition once, with its size");
    listed.sort();
    let mut groups = groups();
    groups.sort();
    assert_eq!(listed, groups, "each group once");
}

#[test]
fn rejects_replication_and_manual_assignment_across_shards() {
    let mut machine = SimMachine::with_nodes(5, SHARDS, Nodes::each_shard(1, vec![Vec::new(); 3]));
    let topic = |factor, assignments| CreateTopic {
        name: "t".to_owned(),
        num_partitions: if factor == -1 { -1 } else { 1 },
        replication_factor: factor,
        assignments,
        configs: Vec::new(),
    };
    let create = |machine: &mut SimMachine, topic: CreateTopic| {
        let outcomes = machine.on(1, |broker| async move {
            broker
                .direct()
                .create_topics(Requester::Administrator, vec![topic], false, SECOND)
                .await
        });
        crate::code_of(&outcomes[0].1)
    };
    let factor = create(&mut machine, topic(2, Vec::new()));
    assert_eq!(factor, code::INVALID_REPLICATION_FACTOR);
    for brokers in [vec![1000], vec![1000, 1001], vec![1], vec![1003]] {
        let by_hand = create(&mut machine, topic(-1, vec![(0, brokers)]));
        assert_eq!(by_hand, code::INVALID_REPLICA_ASSIGNMENT);
    }
    assert_eq!(create(&mut machine, topic(1, Vec::new())), code::NONE);
    let more = CreatePartitions {
        name: "t".to_owned(),
        count: 2,
        assignments: Some(vec![vec![1001]]),
    };
    let outcomes = machine.on(2, |broker| async move {
        broker
            .direct()
            .create_partitions(Requester::Administrator, vec![more], false, SECOND)
            .await
    });
    let by_hand = crate::code_of(&outcomes[0].1);
    assert_eq!(by_hand, code::INVALID_REPLICA_ASSIGNMENT);
}
