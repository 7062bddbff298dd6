//! Followers' fetches on a leader, and consumers' fetches in a cluster.

use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::error_code::{
    FENCED_LEADER_EPOCH, NOT_LEADER_OR_FOLLOWER, OFFSET_NOT_AVAILABLE, OFFSET_OUT_OF_RANGE,
    STALE_BROKER_EPOCH, UNKNOWN_LEADER_EPOCH,
};
use tailwater_metadata::{
    BrokerIdentity, BrokerRegistration, Endpoint, MetadataRecord, MetadataState, PartitionState,
};
use tailwater_partition::{EpochEnd, Partition};
use tailwater_record::BatchHeader;
use tailwater_shards::sleep;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::cluster_node::FakeControlPlane;
use super::harness::{
    Call, SECOND, SimMachine, batch, builder, fetch_partition, fetch_request, values_of,
};
use crate::BrokerError;
use crate::fetch::{
    FetchOutcome, FetchPartition, FetchRequest, FetchedPartition, ReplicaId, ReplicaSession,
};

const SHARDS: u16 = 2;
const TOPIC: Uuid = Uuid::from_u128(7);
const EPOCH: i32 = 3;
const FOLLOWER: ReplicaId = ReplicaId {
    broker_id: 2,
    broker_epoch: 5,
};
const SHORT: Duration = Duration::from_millis(20);
const RACK_AWARE: (&str, &str) = (
    "replica.selector.class",
    "org.apache.kafka.common.replica.RackAwareReplicaSelector",
);

/// Broker 1 of two, with topic `t`, whose two partitions are on different shards. Fetches arrive on
/// shard 0.
struct Node {
    machine: SimMachine,
    metadata: MetadataState,
    session: Rc<ReplicaSession>,
    /// The session ID and the next session epoch of the follower.
    session_at: (i32, i32),
}

fn registration(id: i32) -> MetadataRecord {
    let identity = BrokerIdentity {
        id,
        incarnation: Uuid::nil(),
        directory: Uuid::nil(),
        generation: 1,
        metadata_directory: Uuid::nil(),
        cluster_endpoint: Endpoint {
            listener: "CLUSTER".to_owned(),
            host: "127.0.0.1".to_owned(),
            port: 9093,
        },
        listeners: Vec::new(),
        rack: Some(format!("rack-{id}")),
        shards: SHARDS,
        log_shards: SHARDS,
        features: BTreeMap::new(),
    };
    MetadataRecord::SetBroker(BrokerRegistration {
        identity: Arc::new(identity),
        epoch: FOLLOWER.broker_epoch,
        is_fenced: false,
        is_shutting_down: false,
        is_unfit_bucket_reader: false,
    })
}

fn strings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

/// Returns a follower's request for a partition in the current leader epoch.
fn at(partition: i32, offset: i64, last_fetched_epoch: i32) -> FetchPartition {
    FetchPartition {
        current_leader_epoch: EPOCH,
        last_fetched_epoch,
        log_start_offset: 0,
        ..fetch_partition("t", partition, offset)
    }
}

fn code(fetched: &FetchedPartition) -> i16 {
    fetched.error.as_ref().map_or(0, BrokerError::code)
}

impl Node {
    /// Starts the node. The first member of `isr` leads both partitions.
    fn new(settings: &[(&str, &str)], configs: &[(&str, &str)], isr: &[i32]) -> Self {
        let settings = super::harness::test_settings(settings);
        let metadata = MetadataState::new(Arc::new(settings.clone()));
        let mut node = Self {
            machine: SimMachine::cluster_node(1, SHARDS, settings),
            metadata: metadata.into_cluster(Uuid::from_u128(1), 1, 1).unwrap(),
            session: Rc::default(),
            session_at: (0, 0),
        };
        let topic = MetadataRecord::CreateTopic {
            id: TOPIC,
            name: "t".into(),
            partitions: 2,
            created_generation: 1,
            overrides: strings(configs),
        };
        for record in [registration(1), registration(2), topic] {
            node.metadata.apply(&record).unwrap();
        }
        let controller = Rc::<FakeControlPlane>::default();
        node.machine
            .on(0, async move |broker| broker.set_control_plane(controller));
        node.elect(EPOCH, isr);
        node
    }

    fn elect(&mut self, leader_epoch: i32, isr: &[i32]) {
        let state = PartitionState {
            partition_epoch: leader_epoch,
            ..PartitionState::new([1, 2].into_iter().collect(), isr.into(), leader_epoch)
        };
        let states = vec![(0, state.clone()), (1, state)];
        self.metadata
            .apply(&MetadataRecord::SetPartitionStates { id: TOPIC, states })
            .unwrap();
        let image = Arc::new(self.metadata.image().clone());
        self.machine.on(0, async move |broker| {
            broker.publish_metadata(image, None).await
        });
    }

    fn with_partition<T: 'static>(
        &mut self,
        index: i32,
        call: impl AsyncFnOnce(Rc<Partition>) -> T + 'static,
    ) -> T {
        let tp = TopicPartition::new(TOPIC, index);
        self.machine
            .on(self.machine.owner(tp), async move |broker| {
                call(broker.replica(tp).unwrap()).await
            })
    }

    fn high_watermark(&mut self, index: i32) -> i64 {
        self.with_partition(index, async move |partition| partition.high_watermark().0)
    }

    /// Appends one record, and waits until it is durable on this broker.
    fn append(&mut self, index: i32, value: &str) {
        self.machine
            .produce(0, "t", index, 1, batch(&[value]))
            .unwrap();
        self.with_partition(index, async move |partition| {
            partition.sync().await.unwrap()
        });
    }

    /// Starts the next fetch of the follower's session, which waits for at most a second.
    fn begin(&mut self, partitions: &[FetchPartition], max_bytes: i32) -> Call<FetchOutcome> {
        let (session_id, session_epoch) = self.session_at;
        let request = FetchRequest {
            max_wait: SECOND,
            max_bytes,
            session_id,
            session_epoch,
            partitions: partitions.into(),
            ..fetch_request(&[])
        };
        let session = Rc::clone(&self.session);
        self.machine.begin(0, async move |broker| {
            broker
                .fetch_as_replica(&session, FOLLOWER, request, None, pending())
                .await
                .unwrap()
                .outcome
        })
    }

    fn finish(&mut self, call: Call<FetchOutcome>) -> Vec<FetchedPartition> {
        let outcome = self.machine.finish(call);
        assert_eq!(outcome.error, None);
        self.session_at = (outcome.session_id, self.session_at.1 + 1);
        outcome.partitions.into_vec()
    }

    fn replicate(&mut self, partitions: &[FetchPartition]) -> Vec<FetchedPartition> {
        let call = self.begin(partitions, 1 << 20);
        self.finish(call)
    }

    /// Returns whether a call completes within a short time.
    fn completes<T>(&mut self, call: &Call<T>) -> bool {
        self.machine.sim.run_for(SHORT);
        call.is_done()
    }

    fn consume(&mut self, rack: Option<&str>, partition: FetchPartition) -> FetchedPartition {
        let request = FetchRequest {
            rack: rack.map(Arc::from),
            partitions: [partition].into(),
            ..fetch_request(&[])
        };
        self.machine.fetch(0, request).partitions.remove(0)
    }
}

#[test]
fn append_wakes_follower_and_its_next_fetch_commits_without_an_extra_response() {
    for index in [0, 1] {
        let mut node = Node::new(&[], &[], &[1, 2]);
        node.replicate(&[at(0, 0, -1), at(1, 0, -1)]);
        let parked = node.begin(&[], 1 << 20);
        assert!(!node.completes(&parked));
        node.append(index, "a");
        assert!(node.completes(&parked));
        assert_eq!(values_of(&node.finish(parked)[0].records), ["a"]);
        assert_eq!(node.high_watermark(index), 0);

        let parked = node.begin(&[at(index, 1, EPOCH)], 1 << 20);
        assert!(
            !node.completes(&parked),
            "a new high watermark alone is no reason to respond"
        );
        assert_eq!(node.high_watermark(index), 1);
        assert_eq!(node.finish(parked)[0].high_watermark, 1);
    }
}

#[test]
fn new_log_start_or_an_interruption_completes_a_parked_fetch() {
    let mut node = Node::new(&[], &[], &[1, 2]);
    node.append(0, "a");
    node.replicate(&[at(0, 1, EPOCH)]);
    let parked = node.begin(&[], 1 << 20);
    assert!(!node.completes(&parked));
    node.with_partition(0, async move |partition| {
        drop(partition.delete_records(1).unwrap())
    });
    assert!(node.completes(&parked));
    assert_eq!(node.finish(parked)[0].log_start_offset, 1);

    let session = Rc::clone(&node.session);
    let (session_id, session_epoch) = node.session_at;
    let request = FetchRequest {
        max_wait: SECOND,
        session_id,
        session_epoch,
        ..fetch_request(&[])
    };
    let interrupted = node.machine.begin(0, async move |broker| {
        broker
            .fetch_as_replica(&session, FOLLOWER, request, None, sleep(SHORT / 2))
            .await
            .unwrap()
            .outcome
    });
    assert!(node.completes(&interrupted));
    assert!(node.finish(interrupted).is_empty());
}

#[test]
fn rejected_or_diverging_fetch_acknowledges_nothing() {
    let mut node = Node::new(&[], &[], &[1, 2]);
    node.append(0, "a");
    node.append(0, "b");
    let in_epoch = |current_leader_epoch| FetchPartition {
        current_leader_epoch,
        ..at(0, 2, EPOCH)
    };
    for (request, expected) in [
        (in_epoch(-1), FENCED_LEADER_EPOCH),
        (in_epoch(EPOCH - 1), FENCED_LEADER_EPOCH),
        (in_epoch(EPOCH + 1), UNKNOWN_LEADER_EPOCH),
        (at(0, 2, -1), OFFSET_OUT_OF_RANGE),
        (at(0, 2, EPOCH + 1), OFFSET_OUT_OF_RANGE),
    ] {
        assert_eq!(code(&node.replicate(&[request])[0]), expected);
    }
    assert_eq!(
        node.replicate(&[at(0, 2, EPOCH - 1)])[0].diverging_epoch,
        Some(EpochEnd {
            leader_epoch: EPOCH - 1,
            end_offset: 0
        })
    );
    assert_eq!(
        node.replicate(&[at(0, 3, EPOCH)])[0].diverging_epoch,
        Some(EpochEnd {
            leader_epoch: EPOCH,
            end_offset: 2
        })
    );
    let stale = ReplicaId {
        broker_epoch: FOLLOWER.broker_epoch - 1,
        ..FOLLOWER
    };
    let request = FetchRequest {
        partitions: [at(0, 2, EPOCH)].into(),
        ..fetch_request(&[])
    };
    let outcome = node.machine.on(0, async move |broker| {
        broker
            .fetch_as_replica(&ReplicaSession::default(), stale, request, None, pending())
            .await
            .unwrap()
            .outcome
    });
    assert_eq!(outcome.error.unwrap().code(), STALE_BROKER_EPOCH);
    assert_eq!(node.high_watermark(0), 0);
}

#[test]
fn every_offset_is_acknowledged_although_the_response_is_full_and_clients_hold_all_memory() {
    let mut node = Node::new(&[], &[], &[1, 2]);
    let large = "x".repeat(10_000);
    for index in [0, 1, 0, 1] {
        node.append(index, &large);
    }
    let _held = node.machine.on(0, async move |broker| {
        let memory = broker.set_response_memory_limit(0);
        let all = memory.reply_bytes_max();
        [
            memory.reserve(all, false).await,
            memory.reserve(all, true).await,
        ]
    });
    let call = node.begin(&[at(0, 1, EPOCH), at(1, 1, EPOCH)], 1);
    let records = node
        .finish(call)
        .into_iter()
        .map(|fetched| values_of(&fetched.records).len());
    assert_eq!(records.sum::<usize>(), 1);
    assert_eq!((node.high_watermark(0), node.high_watermark(1)), (1, 1));
}

#[test]
fn session_does_not_repeat_an_acknowledgement_in_a_new_epoch() {
    let mut node = Node::new(&[], &[], &[1, 2]);
    node.append(0, "a");
    node.replicate(&[at(0, 1, EPOCH)]);
    let parked = node.begin(&[], 1 << 20);
    assert!(!node.completes(&parked));
    node.elect(EPOCH + 1, &[1, 2]);
    assert!(node.completes(&parked));
    assert_eq!(code(&node.finish(parked)[0]), FENCED_LEADER_EPOCH);
    assert_eq!(
        node.with_partition(0, async move |partition| partition.followers()[0]
            .end_offset),
        -1
    );
}

#[test]
fn leader_throttle_limits_only_followers_outside_the_isr() {
    let settings = [("leader.replication.throttled.rate", "10000")];
    let configs = [("leader.replication.throttled.replicas", "0:1,1:1")];
    for (isr, expected_s) in [(&[1, 2][..], 0..1), (&[1], 4..7)] {
        let mut node = Node::new(&settings, &configs, isr);
        for index in [0, 1, 0, 1, 0, 1] {
            node.append(index, &"x".repeat(10_000));
        }
        let start = node.machine.sim.now();
        let mut ends = [0, 0];
        let mut changed = vec![at(0, 0, -1), at(1, 0, -1)];
        while ends != [3, 3] {
            for fetched in node.replicate(&std::mem::take(&mut changed)) {
                let end = &mut ends[fetched.partition as usize];
                let count = values_of(&fetched.records).len();
                *end += count as i64;
                changed.extend((count > 0).then(|| at(fetched.partition, *end, EPOCH)));
            }
        }
        let elapsed = node.machine.sim.now() - start;
        assert!(expected_s.contains(&elapsed.as_secs()), "{elapsed:?}");
    }
}

#[test]
fn consumer_above_the_high_watermark_waits_and_learns_of_a_leader_change() {
    for index in [0, 1] {
        let mut node = Node::new(&[], &[], &[1, 2]);
        node.append(index, "a");
        let request = FetchRequest {
            max_wait: SECOND,
            ..fetch_request(&[("t", index, 1)])
        };
        let parked = node.machine.begin_fetch(0, request);
        assert!(!node.completes(&parked));
        node.replicate(&[at(index, 1, EPOCH)]);
        node.elect(EPOCH + 1, &[2, 1]);
        assert!(node.completes(&parked));
        assert_eq!(
            code(&node.machine.finish(parked).partitions[0]),
            NOT_LEADER_OR_FOLLOWER
        );
    }
}

#[test]
fn repeated_full_fetch_learns_of_a_new_epoch_and_a_new_leader() {
    let mut node = Node::new(&[], &[], &[1, 2]);
    let implicit = Rc::default();
    let codes_in_epoch = |node: &mut Node, current_leader_epoch| {
        let partition = |index| FetchPartition {
            current_leader_epoch,
            ..fetch_partition("t", index, 0)
        };
        let request = FetchRequest {
            max_wait: SHORT,
            partitions: (0..2).map(partition).collect(),
            ..fetch_request(&[])
        };
        let outcome = node.machine.fetch_with(0, &implicit, request);
        outcome.partitions.iter().map(code).collect::<Vec<_>>()
    };

    assert_eq!(codes_in_epoch(&mut node, EPOCH), [0, 0]);
    node.elect(EPOCH + 1, &[1, 2]);
    for _ in 0..2 {
        assert_eq!(codes_in_epoch(&mut node, EPOCH), [FENCED_LEADER_EPOCH; 2]);
    }
    assert_eq!(codes_in_epoch(&mut node, -1), [0, 0]);
    node.elect(EPOCH + 2, &[2, 1]);
    assert_eq!(codes_in_epoch(&mut node, -1), [NOT_LEADER_OR_FOLLOWER; 2]);
}

#[test]
fn leader_names_an_in_sync_follower_in_the_consumers_rack() {
    let mut node = Node::new(&[RACK_AWARE], &[], &[1, 2]);
    node.append(0, "a");
    let preferred = |node: &mut Node, rack| {
        node.consume(Some(rack), at(0, 0, -1))
            .preferred_read_replica
    };
    assert_eq!(
        preferred(&mut node, "rack-2"),
        None,
        "the follower has not fetched yet"
    );
    node.replicate(&[at(0, 0, -1)]);
    let acknowledging = node.begin(&[at(0, 1, EPOCH)], 1 << 20);
    assert!(
        node.completes(&acknowledging),
        "the follower must learn the high watermark"
    );
    assert_eq!(preferred(&mut node, "rack-2"), Some(2));
    assert_eq!(preferred(&mut node, "rack-1"), None);
    assert_eq!(preferred(&mut node, "rack-3"), None);
}

#[test]
fn follower_serves_committed_records_and_never_makes_a_consumer_reset() {
    let mut node = Node::new(&[RACK_AWARE], &[], &[2, 1]);
    node.with_partition(0, async move |partition| {
        for (offset, value) in [(0, "a"), (1, "b")] {
            let batch = builder(&[value])
                .base_offset(offset)
                .leader_epoch(EPOCH)
                .build();
            let header = BatchHeader::parse(&batch).unwrap();
            partition.append_as_follower(batch, &header).unwrap();
        }
        partition.sync().await.unwrap();
        partition.follow_high_watermark(1);
    });
    let rack = Some("rack-1");
    assert_eq!(values_of(&node.consume(rack, at(0, 0, -1)).records), ["a"]);
    assert_eq!(code(&node.consume(rack, at(0, 1, EPOCH))), 0);
    assert_eq!(
        code(&node.consume(rack, at(0, 2, EPOCH))),
        OFFSET_NOT_AVAILABLE
    );
    for (rack, request) in [
        (rack, at(0, 3, EPOCH)),
        (rack, at(0, 3, -1)),
        (None, at(0, 0, -1)),
    ] {
        assert_eq!(code(&node.consume(rack, request)), NOT_LEADER_OR_FOLLOWER);
    }
    node.elect(EPOCH + 1, &[2]);
    let out_of_sync = node.consume(rack, fetch_partition("t", 0, 0));
    assert_eq!(code(&out_of_sync), NOT_LEADER_OR_FOLLOWER);
}
