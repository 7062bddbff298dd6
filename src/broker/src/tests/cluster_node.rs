//! Test harness: node 1 of a cluster, whose controller and followers the test plays.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_metadata::{
    BrokerIdentity, BrokerRegistration, ControllerRequest, ControllerResponse, Endpoint,
    MetadataRecord, MetadataState, PartitionState,
};
use tailwater_partition::{FollowerFetch, Partition, PartitionError};
use tailwater_record::BatchHeader;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sleep;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::harness::*;
use crate::produce::PartOutcome;
use crate::{BrokerError, ControlPlane, code_of};

/// Longer than an fsync, and shorter than any ISR timeout.
pub(super) const A_MOMENT: Duration = Duration::from_millis(30);
pub(super) const BROKER_EPOCH: i64 = 7;
pub(super) const TOPIC_ID: Uuid = Uuid::from_u128(1);
const SHARDS: u16 = 2;

/// A control plane that records requests, and holds each until the test supplies a response.
#[derive(Default)]
pub(super) struct FakeControlPlane {
    pub(super) requests: RefCell<Vec<ControllerRequest>>,
    responses: RefCell<VecDeque<Result<ControllerResponse, BrokerError>>>,
}

impl ControlPlane for FakeControlPlane {
    fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'_, Result<ControllerResponse, BrokerError>> {
        self.requests.borrow_mut().push(request);
        async {
            loop {
                if let Some(response) = self.responses.borrow_mut().pop_front() {
                    return response;
                }
                sleep(Duration::from_millis(5)).await;
            }
        }
        .boxed_local()
    }
}

/// Broker 1 of three, and the topic `t`, whose only partition has a replica on each.
pub(super) struct ClusterNode {
    pub(super) machine: SimMachine,
    pub(super) controller: Rc<FakeControlPlane>,
    metadata: MetadataState,
    /// The partition's state at the controller.
    pub(super) state: PartitionState,
}

impl ClusterNode {
    /// Starts the node with the given ISR, whose first member leads.
    pub(super) fn new(min_isr: usize, isr: &[i32]) -> Self {
        let settings = super::harness::test_settings(&[]);
        let metadata = MetadataState::new(Arc::new(settings.clone()));
        let mut node = Self {
            machine: SimMachine::cluster_node(1, SHARDS, settings),
            controller: Rc::default(),
            metadata: metadata.into_cluster(Uuid::from_u128(9), 1, 1).unwrap(),
            state: PartitionState::new([1, 2, 3][..].into(), isr.into(), 0),
        };
        let topic = MetadataRecord::CreateTopic {
            id: TOPIC_ID,
            name: "t".into(),
            partitions: 1,
            created_generation: 0,
            overrides: [("min.insync.replicas".to_owned(), min_isr.to_string())].into(),
        };
        let brokers = (1..=3).map(|id| registration(id, BROKER_EPOCH, false));
        for record in brokers.chain([topic, node.state_record()]) {
            node.metadata.apply(&record).unwrap();
        }
        node.join();
        node
    }

    /// Connects a new process to the controller, and gives it the whole image.
    fn join(&mut self) {
        self.controller = Rc::default();
        let controller = self.controller.clone();
        let image = Arc::new(self.metadata.image().clone());
        self.machine.on(0, async move |broker| {
            broker.set_control_plane(controller);
            broker.publish_metadata(image, None).await;
        });
    }

    /// Cuts the power, and restarts the node after the controller has made `change`.
    pub(super) fn restart(&mut self, change: impl FnOnce(&mut PartitionState)) {
        self.machine.restart_after_power_cut(SHARDS);
        change(&mut self.state);
        self.state.leader_epoch += 1;
        self.state.partition_epoch += 1;
        self.metadata.apply(&self.state_record()).unwrap();
        self.join();
        self.run_for(A_MOMENT);
    }

    fn state_record(&self) -> MetadataRecord {
        MetadataRecord::SetPartitionStates {
            id: TOPIC_ID,
            states: vec![(0, self.state.clone())],
        }
    }

    pub(super) fn publish(&mut self, record: MetadataRecord) {
        self.metadata.apply(&record).unwrap();
        let image = Arc::new(self.metadata.image().clone());
        self.machine.on(0, async move |broker| {
            broker.publish_metadata(image, Some(vec![record])).await;
        });
    }

    /// Changes the partition's state and publishes it.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut PartitionState)) {
        change(&mut self.state);
        self.state.partition_epoch += 1;
        self.publish(self.state_record());
    }

    pub(super) fn set_isr(&mut self, isr: &[i32]) {
        self.change(|state| state.isr = isr.into());
    }

    /// Starts the next leader epoch, which the first member of `isr` leads.
    pub(super) fn elect(&mut self, isr: &[i32]) {
        self.change(|state| {
            state.leader = isr[0];
            state.isr = isr.into();
            state.leader_epoch += 1;
        });
    }

    pub(super) fn respond(&mut self, response: Result<ControllerResponse, BrokerError>) {
        self.controller.responses.borrow_mut().push_back(response);
        self.run_for(2 * A_MOMENT);
    }

    /// Returns the ISR of each AlterPartition request since the last call.
    pub(super) fn take_proposals(&mut self) -> Vec<Vec<i32>> {
        self.run_for(A_MOMENT);
        let isr = |request| match request {
            ControllerRequest::AlterPartition(request) => {
                assert_eq!((request.broker_id, request.broker_epoch), (1, BROKER_EPOCH));
                request.changes[0]
                    .new_isr
                    .iter()
                    .map(|member| member.id)
                    .collect()
            }
            other => panic!("unexpected request {other:?}"),
        };
        self.controller
            .requests
            .take()
            .into_iter()
            .map(isr)
            .collect()
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        self.machine.sim.run_for(duration);
    }

    /// Runs `action` with the replica, on the shard that owns it.
    pub(super) fn with_replica<T: 'static>(
        &mut self,
        action: impl AsyncFnOnce(Rc<Partition>) -> T + 'static,
    ) -> T {
        let tp = TopicPartition::new(TOPIC_ID, 0);
        self.machine
            .on(self.machine.owner(tp), async move |broker| {
                action(broker.replica(tp).unwrap()).await
            })
    }

    pub(super) fn has_log(&mut self) -> bool {
        let tp = TopicPartition::new(TOPIC_ID, 0);
        self.machine
            .on(self.machine.owner(tp), async move |broker| {
                broker.inner.storage.has_log(tp)
            })
    }

    pub(super) fn high_watermark(&mut self) -> i64 {
        self.with_replica(async |partition| partition.high_watermark().0)
    }

    pub(super) fn log_end(&mut self) -> i64 {
        self.with_replica(async |partition| partition.log_end())
    }

    pub(super) fn try_fetch(&mut self, fetch: FollowerFetch) -> Result<(), PartitionError> {
        self.with_replica(async move |partition| partition.record_follower_fetch(fetch))
    }

    /// Records a fetch from `offset` by each of `followers`.
    pub(super) fn fetch(&mut self, followers: &[i32], offset: i64) {
        for id in followers {
            self.try_fetch(follower_fetch(*id, offset)).unwrap();
        }
    }

    /// Durably appends one record as a follower of the current leader.
    pub(super) fn copy(&mut self, value: &str) {
        let mut batch = batch(&[value]).to_vec();
        batch[..8].copy_from_slice(&self.log_end().to_be_bytes());
        batch[12..16].copy_from_slice(&self.state.leader_epoch.to_be_bytes());
        self.with_replica(async move |partition| {
            let header = BatchHeader::parse(&batch).unwrap();
            partition.append_as_follower(batch.into(), &header).unwrap();
            partition.sync().await.unwrap();
        });
    }

    /// Starts a produce of one record, and gives the leader time to make it durable.
    pub(super) fn begin_produce(&mut self, acks: i16) -> Call<Vec<PartOutcome>> {
        let call = self
            .machine
            .begin_produce(0, "t", acks, vec![(0, batch(&["a"]))]);
        self.run_for(A_MOMENT);
        call
    }

    /// Returns the error code of a produce.
    pub(super) fn finish(&mut self, produce: Call<Vec<PartOutcome>>) -> i16 {
        let outcome = self.machine.finish(produce).remove(0);
        code_of(&outcome.map_err(|rejection| rejection.error))
    }

    pub(super) fn produce(&mut self, acks: i16) -> i16 {
        let produce = self.begin_produce(acks);
        self.finish(produce)
    }
}

pub(super) fn follower_fetch(broker_id: i32, offset: i64) -> FollowerFetch {
    FollowerFetch {
        broker_id,
        broker_epoch: BROKER_EPOCH,
        offset,
        log_start: 0,
    }
}

pub(super) fn registration(id: i32, epoch: i64, is_fenced: bool) -> MetadataRecord {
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
        rack: None,
        shards: SHARDS,
        log_shards: SHARDS,
        features: BTreeMap::new(),
    };
    MetadataRecord::SetBroker(BrokerRegistration {
        identity: Arc::new(identity),
        epoch,
        is_fenced,
        is_shutting_down: false,
        is_unfit_bucket_reader: false,
    })
}

/// Asserts that `is_safe` holds, and that it does not with the injected bug.
pub(super) fn assert_safe_except_with(bug: Mutant, is_safe: impl Fn() -> bool) {
    assert!(is_safe());
    mutant::set(Some(bug));
    let is_detected = !is_safe();
    mutant::set(None);
    assert!(is_detected, "{bug:?} must be detected");
}
