//! Tests of coordinators and transactions on one node of a cluster. The test plays the controller
//! and the other broker.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture, pending};
use tailwater_group::{GroupError, Reply, Request};
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{
    BrokerIdentity, BrokerRegistration, ControllerRequest, ControllerResponse, Endpoint,
    MetadataRecord, MetadataState, OFFSETS_TOPIC, PRODUCER_ID_BLOCK, PartitionState,
    TRANSACTIONS_TOPIC, error_code as code,
};
use tailwater_partition::{FollowerFetch, Partition};
use tailwater_record::TxnMarker;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::groups::{commit, committed, fetch, join};
use super::harness::*;
use crate::transaction::{
    AddPartitions, Attempt, EndRequest, MarkerTarget, Partitions, ProducerIdAndEpoch,
    ProducerTransaction, State, TransactionChannel, TransactionError,
};
use crate::{BrokerError, ControlPlane, code_of};

const LOCAL: i32 = 1;
const REMOTE: i32 = 2;
const BROKER_EPOCH: i64 = 1;
/// Far longer than an fsync or a load.
const A_WHILE: Duration = Duration::from_millis(200);

/// The rest of the cluster.
#[derive(Default)]
struct FakeCluster {
    lacks_quorum: Cell<bool>,
    next_producer_id: Cell<i64>,
    /// The markers that the other broker received, and the error code that it responds with.
    markers: RefCell<Vec<TxnMarker>>,
    marker_code: Cell<i16>,
    /// The number of verifications that it received. Each succeeds after [`A_WHILE`].
    verifications: Cell<usize>,
}

impl ControlPlane for FakeCluster {
    fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'_, Result<ControllerResponse, BrokerError>> {
        Box::pin(async move {
            if !matches!(request, ControllerRequest::AllocateProducerIds(_)) {
                return pending().await;
            }
            if self.lacks_quorum.get() {
                return Err(BrokerError::RequestTimedOut);
            }
            let first = self.next_producer_id.get();
            self.next_producer_id.set(first + PRODUCER_ID_BLOCK);
            Ok(ControllerResponse::AllocateProducerIds(Ok(first)))
        })
    }
}

impl TransactionChannel for FakeCluster {
    fn write_marker(
        &self,
        _: i32,
        _: Attempt,
        marker: TxnMarker,
        targets: Vec<MarkerTarget>,
    ) -> LocalBoxFuture<'_, Vec<i16>> {
        self.markers.borrow_mut().push(marker);
        Box::pin(async move { vec![self.marker_code.get(); targets.len()] })
    }

    fn add_partitions(
        &self,
        _: i32,
        _: Attempt,
        _: AddPartitions,
        _: bool,
    ) -> LocalBoxFuture<'_, Result<Partitions, TransactionError>> {
        self.verifications.update(|count| count + 1);
        sleep(A_WHILE).map(|()| Ok(Partitions::new())).boxed_local()
    }
}

/// A node with one shard. The topic `t` and both internal topics have one partition, which it leads
/// alone at first.
struct Node {
    machine: SimMachine,
    metadata: MetadataState,
    cluster: Rc<FakeCluster>,
}

fn registration(id: i32) -> MetadataRecord {
    let identity = BrokerIdentity {
        id,
        incarnation: Uuid::nil(),
        directory: Uuid::nil(),
        generation: 1,
        metadata_directory: Uuid::nil(),
        cluster_endpoint: Endpoint {
            listener: "CLUSTER".into(),
            host: "localhost".into(),
            port: 1,
        },
        listeners: Vec::new(),
        rack: None,
        shards: 1,
        log_shards: 1,
        features: BTreeMap::new(),
    };
    MetadataRecord::SetBroker(BrokerRegistration {
        identity: Arc::new(identity),
        epoch: BROKER_EPOCH,
        is_fenced: false,
        is_shutting_down: false,
        is_unfit_bucket_reader: false,
    })
}

impl Node {
    fn new() -> Self {
        let delay = ("group.initial.rebalance.delay.ms".into(), "3000".into());
        let settings = BrokerSettings::from_pairs(&BTreeMap::from([delay])).unwrap();
        let metadata = MetadataState::new(Arc::new(settings.clone()));
        let mut node = Self {
            machine: SimMachine::cluster_node(1, 1, settings),
            metadata: metadata.into_cluster(Uuid::from_u128(9), LOCAL, 0).unwrap(),
            cluster: Rc::default(),
        };
        let cluster = node.cluster.clone();
        cluster
            .next_producer_id
            .set(node.metadata.image().next_producer_id());
        node.machine.on(0, async move |broker| {
            broker.set_control_plane(cluster.clone());
            broker.set_transaction_channel(cluster);
        });
        let mut records = vec![registration(LOCAL), registration(REMOTE)];
        for (name, id) in ["t", OFFSETS_TOPIC, TRANSACTIONS_TOPIC]
            .into_iter()
            .zip(1..)
        {
            let id = Uuid::from_u128(id);
            records.push(MetadataRecord::CreateTopic {
                id,
                name: name.into(),
                partitions: 1,
                created_generation: 0,
                overrides: BTreeMap::from([("min.insync.replicas".into(), "1".into())]),
            });
            records.push(state_record(id, 0, &[LOCAL]));
        }
        node.publish(records);
        node
    }

    fn publish(&mut self, records: Vec<MetadataRecord>) {
        for record in &records {
            self.metadata.apply(record).unwrap();
        }
        let image = Arc::new(self.metadata.image().clone());
        self.machine.on(0, async move |broker| {
            broker.publish_metadata(image, Some(records)).await
        });
        self.machine.sim.run_for(A_WHILE);
    }

    /// Starts the next leader epoch, which the first member of `isr` leads.
    fn elect(&mut self, topic: &str, isr: &[i32]) {
        let topic = self.metadata.image().topic(topic).unwrap();
        let epoch = topic.state(0).unwrap().leader_epoch + 1;
        self.publish(vec![state_record(topic.id, epoch, isr)]);
    }

    fn with_partition<T: 'static>(
        &mut self,
        topic: &str,
        action: impl AsyncFnOnce(Rc<Partition>) -> T + 'static,
    ) -> T {
        let tp = TopicPartition::new(self.metadata.image().topic(topic).unwrap().id, 0);
        self.machine.on(0, async move |broker| {
            action(broker.replica(tp).unwrap()).await
        })
    }

    fn log_end(&mut self, topic: &str) -> i64 {
        self.with_partition(topic, async |partition| partition.log_end())
    }

    /// Reports that the other broker has replicated the whole log.
    fn replicate(&mut self, topic: &str) {
        self.with_partition(topic, async |partition| {
            let fetch = FollowerFetch {
                broker_id: REMOTE,
                broker_epoch: BROKER_EPOCH,
                offset: partition.log_end(),
                log_start: 0,
            };
            partition.record_follower_fetch(fetch).unwrap();
        });
        self.machine.sim.run_for(A_WHILE);
    }

    fn begin_group_call(&mut self, request: Request) -> Call<Result<Reply, GroupError>> {
        let call = self.machine.begin(0, async move |broker| {
            broker
                .call_group_coordinator_parked("g", request, || {})
                .await
        });
        self.machine.sim.run_for(A_WHILE);
        call
    }

    /// Returns the error of a request that must fail without a long wait, or `None` if it does not.
    fn prompt_error(&mut self, request: Request) -> Option<GroupError> {
        let call = self.begin_group_call(request);
        call.is_done().then(|| self.machine.finish(call).err())?
    }

    fn committed_offset(&mut self) -> i64 {
        self.machine
            .on(0, async |broker| committed(&broker, "g").await)
    }

    /// Opens a transaction with the partition of `t`, and returns the request that commits it.
    fn open_transaction(&mut self) -> EndRequest {
        self.machine.on(0, async |broker| {
            let init = broker.init_transactional_id("a".into(), 60_000, None);
            let ProducerIdAndEpoch {
                id: producer_id,
                epoch,
            } = init.await.unwrap();
            let add = AddPartitions {
                id: "a".into(),
                producer_id,
                epoch,
                version: 2,
                partitions: Partitions::from([("t".into(), [0].into())]),
            };
            broker.add_to_transaction(add).await.unwrap();
            EndRequest {
                id: "a".into(),
                producer_id,
                epoch,
                version: 2,
                commits: true,
                new_producer_id: -1,
            }
        })
    }

    fn transaction_state(&mut self) -> State {
        self.machine.on(0, async |broker| {
            broker.describe_transaction("a".into()).await.unwrap().state
        })
    }

    /// Starts a produce of producer 7, a client without epoch bumps.
    fn begin_produce(&mut self, sequence: i32) -> Call<i16> {
        let batch = builder(&["x"]).producer(7, 0, sequence).transactional(true);
        let batch = batch.build();
        self.machine.begin(0, async move |broker| {
            let topic = broker.image().resolve_name("t");
            let mut request = produce_request(topic, -1, vec![(0, batch)]);
            request.params.transaction = Some(ProducerTransaction {
                id: "a".into(),
                adds: false,
                can_abort: false,
            });
            let outcome = request.send(&broker).await.remove(0);
            code_of(&outcome.map_err(|rejection| rejection.error))
        })
    }

    fn produce(&mut self, sequence: i32) -> i16 {
        let call = self.begin_produce(sequence);
        self.machine.finish(call)
    }

    /// Delivers the other broker's commit marker for producer 7 to the partition of `t`.
    fn receive_marker(&mut self, decision_end: i64, leader_epoch: i32) -> i16 {
        let marker = TxnMarker {
            producer_id: 7,
            producer_epoch: 0,
            commits: true,
            coordinator_epoch: 1,
            transaction_version: 0,
            decision_end,
        };
        let target = MarkerTarget {
            topic: "t".into(),
            partition: 0,
            leader_epoch,
        };
        self.machine.on(0, async move |broker| {
            let written =
                broker.write_peer_txn_marker(marker, [target].into_iter(), now() + SECOND);
            code_of(&written.await[0])
        })
    }
}

fn state_record(id: Uuid, leader_epoch: i32, isr: &[i32]) -> MetadataRecord {
    let state = PartitionState {
        partition_epoch: leader_epoch,
        ..PartitionState::new([LOCAL, REMOTE][..].into(), isr.into(), leader_epoch)
    };
    let states = vec![(0, state)];
    MetadataRecord::SetPartitionStates { id, states }
}

/// Checks that `holds` is true, and that it is false with `bug`.
fn assert_detects(bug: Mutant, holds: impl Fn() -> bool) {
    assert!(holds());
    mutant::set(Some(bug));
    assert!(!holds(), "{bug:?} must be detected");
    mutant::set(None);
}

#[test]
fn parked_request_fails_when_leader_epoch_ends() {
    let fails = |leader| {
        let mut node = Node::new();
        let joining = node.begin_group_call(join("g", ""));
        assert!(!joining.is_done(), "the first rebalance is delayed");
        node.elect(OFFSETS_TOPIC, &[leader]);
        joining.is_done() && node.machine.finish(joining).err() == Some(GroupError::NotCoordinator)
    };
    assert!(fails(REMOTE));
    assert_detects(Mutant::CoordinatorNotReloaded, || fails(LOCAL));
}

#[test]
fn new_coordinator_loads_once_inherited_records_are_committed() {
    assert_detects(Mutant::CoordinatorServesUncommittedTail, || {
        let mut node = Node::new();
        node.elect(OFFSETS_TOPIC, &[LOCAL, REMOTE]);
        let committing = node.begin_group_call(commit("g", -1, "", 5));
        let fetching = node.begin_group_call(fetch("g"));
        node.elect(OFFSETS_TOPIC, &[LOCAL, REMOTE]);
        for call in [committing, fetching] {
            assert_eq!(
                node.machine.finish(call).err(),
                Some(GroupError::NotCoordinator)
            );
        }
        let error = node.prompt_error(fetch("g"));
        node.replicate(OFFSETS_TOPIC);
        assert_eq!(node.committed_offset(), 5);
        error == Some(GroupError::CoordinatorLoadInProgress)
    });
}

#[test]
fn coordinator_stops_writing_after_commit_timeout() {
    let mut node = Node::new();
    node.elect(OFFSETS_TOPIC, &[LOCAL, REMOTE]);
    let unavailable = Some(GroupError::CoordinatorNotAvailable);
    let committing = node.begin_group_call(commit("g", -1, "", 5));
    assert_eq!(node.machine.finish(committing).err(), unavailable);
    assert_eq!(node.prompt_error(commit("g", -1, "", 6)), unavailable);
    assert_eq!(node.prompt_error(fetch("g")), unavailable);
    assert_eq!(node.log_end(OFFSETS_TOPIC), 1);
    node.replicate(OFFSETS_TOPIC);
    assert_eq!(node.committed_offset(), 5);
}

#[test]
fn coordinator_below_min_isr_serves_reads_without_reloading() {
    let mut node = Node::new();
    node.begin_group_call(commit("g", -1, "", 5));
    let id = node.metadata.image().topic(OFFSETS_TOPIC).unwrap().id;
    let overrides = BTreeMap::from([("min.insync.replicas".into(), "2".into())]);
    node.publish(vec![MetadataRecord::SetTopicOverrides { id, overrides }]);
    let error = node.prompt_error(commit("g", -1, "", 6));
    assert_eq!(error, Some(GroupError::CoordinatorNotAvailable));
    assert_eq!(node.committed_offset(), 5);
    let loads = node
        .machine
        .on(0, async |broker| broker.inner.groups.load_count());
    assert_eq!(loads, 1);
}

#[test]
fn snapshot_waits_for_high_watermark() {
    assert_detects(Mutant::SnapshotAboveHighWatermark, || {
        let mut node = Node::new();
        let has_snapshot = |node: &mut Node| {
            node.with_partition(OFFSETS_TOPIC, async |of| of.open_snapshot().await.is_some())
        };
        node.elect(OFFSETS_TOPIC, &[LOCAL, REMOTE]);
        let Request::Commit(mut large) = commit("g", -1, "", 5) else {
            unreachable!()
        };
        large.offsets[0].metadata = Some("m".repeat(4000).into());
        large.offsets = vec![large.offsets[0].clone(); 100];
        // A snapshot is due after 1 MiB.
        for _ in 0..3 {
            node.begin_group_call(Request::Commit(large.clone()));
        }
        let is_early = has_snapshot(&mut node);
        node.replicate(OFFSETS_TOPIC);
        assert!(has_snapshot(&mut node));
        !is_early
    });
}

#[test]
fn next_coordinator_writes_markers_once_decision_is_committed() {
    let mut node = Node::new();
    node.elect("t", &[REMOTE]);
    let end = node.open_transaction();
    node.elect(TRANSACTIONS_TOPIC, &[LOCAL, REMOTE]);
    node.machine
        .begin(0, async move |broker| broker.end_transaction(end).await);
    node.machine.sim.run_for(10 * SECOND);
    assert!(node.cluster.markers.borrow().is_empty());

    // The leader's metadata lags.
    node.cluster
        .marker_code
        .set(code::UNKNOWN_TOPIC_OR_PARTITION);
    node.replicate(TRANSACTIONS_TOPIC);
    assert!(node.cluster.markers.take().len() > 1);
    assert_eq!(node.transaction_state(), State::PrepareCommit);

    node.elect(TRANSACTIONS_TOPIC, &[LOCAL]);
    let last = node.cluster.markers.take().pop().unwrap();
    assert_eq!((last.coordinator_epoch, last.commits), (2, true));

    node.elect("t", &[LOCAL]);
    node.machine.sim.run_for(2 * SECOND);
    assert_eq!(node.transaction_state(), State::CompleteCommit);
    assert_eq!(node.log_end("t"), 1);
}

#[test]
fn marker_during_remote_verification_rejects_batch() {
    assert_detects(Mutant::LateRecordAccepted, || {
        let mut node = Node::new();
        node.elect(TRANSACTIONS_TOPIC, &[REMOTE]);
        let producing = node.begin_produce(0);
        node.machine.sim.run_for(A_WHILE / 2);
        assert_eq!(node.receive_marker(10, 0), code::NONE);
        node.machine.finish(producing) == code::NOT_ENOUGH_REPLICAS
    });
}

#[test]
fn marker_copied_during_verification_rejects_batch() {
    assert_detects(Mutant::VerificationGuardIgnored, || {
        let mut node = Node::new();
        node.elect(TRANSACTIONS_TOPIC, &[REMOTE]);
        let producing = node.begin_produce(0);
        node.machine.sim.run_for(A_WHILE / 4);
        node.with_partition("t", async |partition| {
            let state = |epoch, leader| PartitionState {
                partition_epoch: epoch,
                ..PartitionState::new([LOCAL, REMOTE][..].into(), [leader][..].into(), epoch)
            };
            let marker = tailwater_record::EndTxnMarker {
                commits: true,
                coordinator_epoch: 1,
            };
            let mut batch = marker.batch(7, 0, 1000).to_vec();
            batch[12..16].copy_from_slice(&1_i32.to_be_bytes());
            let header = tailwater_record::BatchHeader::parse(&batch).unwrap();
            partition.apply_state(&state(1, REMOTE));
            partition.append_as_follower(batch.into(), &header).unwrap();
            partition.apply_state(&state(2, LOCAL));
        });
        node.machine.finish(producing) == code::NOT_ENOUGH_REPLICAS
    });
}

#[test]
fn delayed_marker_does_not_end_next_transaction() {
    let mut node = Node::new();
    node.elect(TRANSACTIONS_TOPIC, &[REMOTE]);
    assert_eq!([node.produce(0), node.produce(1)], [code::NONE; 2]);
    assert_eq!(
        node.cluster.verifications.get(),
        1,
        "an open transaction needs no verification"
    );
    assert_eq!(node.receive_marker(10, 0), code::NONE);
    node.machine.sim.run_for(A_WHILE);
    assert_eq!(node.produce(2), code::NONE);
    assert_eq!(node.receive_marker(10, 0), code::NONE);
    node.elect("t", &[LOCAL]);
    assert_eq!(node.receive_marker(20, 0), code::FENCED_LEADER_EPOCH);
    assert_eq!(node.log_end("t"), 4);
    assert_eq!(node.receive_marker(20, 1), code::NONE);
    assert_eq!(node.log_end("t"), 5);
}

#[test]
fn producer_ids_are_available_without_quorum_until_spare_block_is_used() {
    let mut node = Node::new();
    node.cluster.lacks_quorum.set(true);
    let first = node.metadata.image().next_producer_id();
    let rejection = node.machine.on(0, async move |broker| {
        for id in first..first + PRODUCER_ID_BLOCK {
            assert_eq!(broker.allocate_producer_id().await, Ok(id));
        }
        code_of(&broker.allocate_producer_id().await)
    });
    assert_eq!(rejection, code::COORDINATOR_LOAD_IN_PROGRESS);
    node.cluster.lacks_quorum.set(false);
    let id = node
        .machine
        .on(0, async |broker| broker.allocate_producer_id().await);
    assert_eq!(id, Ok(first + PRODUCER_ID_BLOCK));
}
