//! Tests of the assignments that the members of a share group receive.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use tailwater_codec::messages::ShareGroupHeartbeatRequest;
use tailwater_coordinator::{CoordinatorShard as _, Record, ReplyTo};

use crate::testing::Harness;
use crate::{Identity, Reply, Request, TopicIdPartition};

const TOPICS: [&str; 2] = ["alpha", "beta"];
const INTERVAL_MS: u64 = 5000;

/// What a member knows.
#[derive(Default)]
struct Client {
    epoch: i32,
    topics: Vec<&'static str>,
    /// Whether the next heartbeat must have all fields.
    sends_all: bool,
    assigned: BTreeSet<TopicIdPartition>,
}

/// A coordinator and the members of one group.
struct Fixture {
    harness: Harness,
    clients: BTreeMap<usize, Client>,
    /// The bytes that heartbeats have written, if the harness's slow checks are skipped.
    written_bytes: Option<usize>,
}

impl Fixture {
    fn new(partitions: i32) -> Self {
        let mut harness = Harness::without_initial_delay();
        harness.topics.0.get_mut("alpha").unwrap().partitions = partitions;
        Self {
            harness,
            clients: BTreeMap::new(),
            written_bytes: None,
        }
    }

    fn subscribe(&mut self, member: usize, topics: &[&'static str]) {
        let client = self.clients.entry(member).or_default();
        client.topics = topics.to_vec();
        client.sends_all = true;
        self.heartbeat(member, false);
    }

    fn leave(&mut self, member: usize) {
        self.clients.get_mut(&member).unwrap().epoch = -1;
        self.heartbeat(member, false);
        self.clients.remove(&member);
    }

    fn heartbeat(&mut self, member: usize, is_response_lost: bool) {
        let client = self.clients.get_mut(&member).unwrap();
        let names = client.topics.iter().map(|name| (*name).into());
        let heartbeat = ShareGroupHeartbeatRequest {
            group_id: "queue".into(),
            member_id: format!("member-{member}").into(),
            member_epoch: client.epoch,
            rack_id: None,
            subscribed_topic_names: client.sends_all.then(|| names.collect()),
        };
        let identity = Identity {
            client_id: "client".into(),
            client_host: "/127.0.0.1".into(),
        };
        let request = Request::ShareHeartbeat(identity, heartbeat);

        let harness = &mut self.harness;
        let reply = match &mut self.written_bytes {
            None => harness.call(request),
            Some(bytes) => {
                let inputs = harness.inputs();
                let coordinator = &mut harness.coordinator;
                let mut outcome = coordinator.handle(&inputs, &harness.topics, ReplyTo(0), request);
                *bytes += outcome.records.iter().map(Record::bytes).sum::<usize>();
                outcome.replies.remove(0).1
            }
        };
        let Reply::ShareHeartbeat(Ok(response)) = reply else {
            panic!("{reply:?}");
        };

        client.sends_all = is_response_lost;
        if is_response_lost {
            return;
        }
        client.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            client.assigned.clear();
            for topic in assignment.topic_partitions {
                for index in topic.partitions {
                    let partition = TopicIdPartition::new(topic.topic_id, index);
                    client.assigned.insert(partition);
                }
            }
        }
    }

    /// Sends the heartbeats in which recipients receive and confirm partitions, and the others give
    /// them up.
    fn settle(&mut self) {
        for _ in 0..3 {
            for member in Vec::from_iter(self.clients.keys().copied()) {
                self.heartbeat(member, false);
            }
        }
    }

    fn read_partitions(&self) -> BTreeSet<TopicIdPartition> {
        let clients = self.clients.values();
        clients.flat_map(|client| client.assigned.clone()).collect()
    }

    /// Checks that each topic is divided evenly, without needless overlap.
    fn check_balance(&self) {
        for name in TOPICS {
            let topic = self.harness.topics.0[name];
            let mut readers = vec![0; topic.partitions as usize];
            let mut loads = Vec::new();
            for client in self.clients.values() {
                let own = client.assigned.iter();
                let own = Vec::from_iter(own.filter(|partition| partition.topic_id == topic.id));
                if !client.topics.contains(&name) {
                    assert!(own.is_empty());
                    continue;
                }
                loads.push(own.len());
                for partition in own {
                    readers[partition.index as usize] += 1;
                }
            }
            if loads.is_empty() {
                continue;
            }

            let pairs = loads.len().max(readers.len());
            for counts in [loads, readers] {
                let allowed = pairs / counts.len()..=pairs.div_ceil(counts.len());
                assert_eq!(counts.iter().sum::<usize>(), pairs);
                assert!(counts.iter().all(|count| allowed.contains(count)));
            }
        }
    }
}

#[test]
fn partition_is_given_up_only_after_its_recipient_has_confirmed_it() {
    let mut group = Fixture::new(24);
    group.subscribe(0, &["alpha"]);
    group.subscribe(1, &["alpha"]);
    group.heartbeat(0, false);
    assert_eq!(group.clients[&0].assigned.len(), 24);

    group.heartbeat(1, false);
    group.heartbeat(0, false);
    assert_eq!(group.clients[&0].assigned.len(), 12);
    group.check_balance();
}

#[test]
fn first_heartbeat_takes_over_from_a_silent_member_until_it_returns() {
    let mut group = Fixture::new(24);
    for member in 0..3 {
        group.subscribe(member, &["alpha"]);
    }
    group.settle();
    let before = group.clients[&0].assigned.clone();

    for expected in [8, 16] {
        group.harness.advance(INTERVAL_MS);
        group.heartbeat(0, false);
        group.heartbeat(1, false);
        assert!(group.clients[&0].assigned.len() >= expected);
    }

    group.settle();
    assert_eq!(group.clients[&0].assigned, before);
}

#[test]
fn join_moves_only_the_new_members_partitions_and_heartbeats_then_write_nothing() {
    for (members, partitions) in [(10, 100), (200, 2000)] {
        let mut group = Fixture::new(partitions);
        group.written_bytes = Some(0);
        for member in 1..members {
            group.subscribe(member, &["alpha"]);
        }
        group.settle();
        let before = Vec::from_iter(group.clients.values().map(|client| client.assigned.clone()));

        group.written_bytes = Some(0);
        group.subscribe(members, &["alpha"]);
        group.settle();
        group.check_balance();
        for (old, client) in before.iter().zip(group.clients.values()) {
            assert!(client.assigned.is_subset(old));
        }
        let bytes = group.written_bytes.replace(0).unwrap();
        assert!(bytes < 400 * members, "{bytes}");

        group.settle();
        assert_eq!(group.written_bytes, Some(0));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn no_partition_loses_its_last_member(
        partitions in 1..9,
        steps in prop::collection::vec((0..14, 0..6_usize), 0..60),
    ) {
        check_history(partitions, steps);
    }
}

fn check_history(partitions: i32, steps: Vec<(i32, usize)>) {
    let mut group = Fixture::new(partitions);
    for (number, (operation, member)) in steps.into_iter().enumerate() {
        let before = group.read_partitions();
        let is_member = group.clients.contains_key(&member);
        match operation {
            // Only a member that leaves or changes its subscription may abandon partitions.
            0 if is_member => {
                group.leave(member);
                continue;
            }
            1 if is_member => {
                group.subscribe(member, &TOPICS[number % 2..][..1]);
                continue;
            }
            2 => group.harness.restart(group.harness.log.len()),
            3 => {
                // Another topic raises the version of the test's metadata.
                let topics = &mut group.harness.topics.0;
                topics.insert(format!("unread-{number}"), topics["beta"]);
                topics.get_mut("alpha").unwrap().partitions += 1;
            }
            _ if !is_member => group.subscribe(member, &TOPICS),
            4 | 5 => group.heartbeat(member, true),
            _ => group.heartbeat(member, false),
        }
        assert!(group.read_partitions().is_superset(&before));
    }

    group.settle();
    group.check_balance();
}
