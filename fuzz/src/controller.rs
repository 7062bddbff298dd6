//! The harness for a cluster's controller: the active controller, and another node that applies its
//! records.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{
    ClusterImage, Controller, ControllerConfig, ControllerRequest, ControllerResponse,
    MetadataError, MetadataImage, MetadataRecord, MetadataState, NO_LEADER, PartitionState,
};
use uuid::Uuid;

use crate::controller_samples;
use crate::memory::bounded;

const CONFIG: ControllerConfig = ControllerConfig {
    session_timeout: Duration::from_secs(1),
};
/// The peak memory allowed for one step. Most of it is for the 10,000 partitions that a request may
/// create.
const STEP_BYTES_MAX: usize = 32 << 20;
/// A history ends when it has more partitions, because every later step would be slow.
const PARTITIONS_MAX: usize = 200;

/// One event at the active controller.
#[derive(Clone, Serialize, Deserialize)]
pub enum Step {
    /// A request as it is.
    Request(ControllerRequest),
    /// A request whose epochs are first replaced with the current ones, which mutation would rarely
    /// find.
    Current(ControllerRequest),
    /// This many milliseconds pass.
    Wait(u16),
    /// This broker refuses a connection.
    Refused(i32),
    /// A new controller with this many voters takes over.
    Failover(u8),
}

/// Restores a snapshot on node 2.
///
/// # Errors
/// The snapshot is invalid.
pub fn restore(snapshot: &[u8]) -> Result<MetadataState, MetadataError> {
    let statics = [("node.id".to_owned(), "2".to_owned())];
    let settings = BrokerSettings::from_pairs(&statics.into()).expect("the settings are valid");
    MetadataState::replay(Arc::new(settings), Some(snapshot), [[0_u8; 0]; 0])
}

/// The active controller and its clock.
#[derive(Clone)]
pub struct Leader {
    controller: Controller,
    now: Duration,
}

impl Leader {
    /// Activates a controller on the committed `state`. The first step must be a
    /// [`Step::Failover`].
    pub fn new(state: MetadataState) -> Self {
        let now = Duration::ZERO;
        let controller = Controller::activate(state, CONFIG, now);
        Self { controller, now }
    }

    /// Takes a step within the memory limit. Returns the records, and the response if it was a
    /// request.
    pub fn step(&mut self, mut step: Step) -> (Vec<MetadataRecord>, Option<ControllerResponse>) {
        let controller = &mut self.controller;
        if let Step::Current(request) = &mut step {
            set_current_epochs(request, controller.state().image());
        }
        bounded("a step", STEP_BYTES_MAX, || match step {
            Step::Request(request) | Step::Current(request) => {
                let decision = controller.handle(request.clone());
                assert!(decision.response.is_response_to(&request));
                (decision.records, Some(decision.response))
            }
            Step::Wait(millis) => {
                self.now += Duration::from_millis(millis.into());
                controller.set_time(self.now);
                (controller.tick(), None)
            }
            Step::Refused(broker_id) => (controller.end_session(broker_id), None),
            Step::Failover(voters) => {
                *controller = Controller::activate(controller.state().clone(), CONFIG, self.now);
                (controller.set_voter_count(voters.into()), None)
            }
        })
    }
}

fn set_current_epochs(request: &mut ControllerRequest, image: &MetadataImage) {
    let broker = |id| image.cluster()?.broker(id);
    let epoch = |id| broker(id).map_or(-1, |broker| broker.epoch);
    match request {
        ControllerRequest::BrokerHeartbeat(request) => {
            request.broker_epoch = epoch(request.broker_id);
            request.metadata_version = image.version();
        }
        ControllerRequest::ReportLostReplicas(request) => {
            request.broker_epoch = epoch(request.broker_id);
        }
        ControllerRequest::AlterPartition(request) => {
            for change in &mut request.changes {
                let topic = image.topic_by_id(change.topic_id);
                if let Some(state) = topic.and_then(|topic| topic.state(change.partition)) {
                    request.broker_id = state.leader;
                    change.leader_epoch = state.leader_epoch;
                    change.partition_epoch = state.partition_epoch;
                }
                for member in &mut change.new_isr {
                    member.broker_epoch = epoch(member.id);
                }
            }
            request.broker_epoch = epoch(request.broker_id);
        }
        _ => {}
    }
}

/// A leader, and a node that applies its encoded records.
#[derive(Clone)]
pub struct Cluster {
    /// The active controller.
    pub leader: Leader,
    /// The other node's state.
    pub follower: MetadataState,
}

impl Cluster {
    /// Creates the cluster that every history starts from.
    pub fn formed() -> Self {
        let state = MetadataState::new(Arc::default()).into_cluster(Uuid::from_u128(9), 1, 1);
        let state = state.expect("empty metadata can be converted");
        let mut cluster = Self {
            follower: restore(&state.snapshot()).expect("the snapshot is valid"),
            leader: Leader::new(state),
        };
        cluster.run(controller_samples::formation());
        assert!(cluster.follower.image().topic("t").is_some());
        cluster
    }

    /// Takes the steps and checks the invariants after each. Returns their encoded records.
    pub fn run(&mut self, steps: impl IntoIterator<Item = Step>) -> Vec<Bytes> {
        let mut log = Vec::new();
        for step in steps {
            let (records, _) = self.leader.step(step);
            for record in &records {
                let encoded = record.encode();
                assert_eq!(MetadataRecord::decode(&encoded).as_ref(), Ok(record));
                log.push(encoded);
            }
            let before = self.follower.image().clone();
            let applied = self.follower.apply_batch(&records);
            applied.expect("other nodes accept the controller's records");
            check_image(&before, self.follower.image());
            if self.follower.image().partition_count() > PARTITIONS_MAX {
                break;
            }
        }
        let snapshot = self.leader.controller.state().snapshot();
        assert!(self.follower.snapshot() == snapshot, "the nodes diverged");
        let restored = restore(&snapshot).expect("the snapshot is valid");
        assert!(
            restored.snapshot() == snapshot,
            "restoring changed the state"
        );
        log
    }
}

fn check_image(before: &MetadataImage, image: &MetadataImage) {
    image.check_invariants();
    let cluster = image.cluster().expect("the metadata is a cluster's");
    for topic in image.topics() {
        let old_topic = before.topic_by_id(topic.id);
        for (index, new) in (0..).zip(&topic.states) {
            check_partition(new, cluster);
            if let Some(old) = old_topic.and_then(|topic| topic.state(index)) {
                let leader_epoch_min = old.leader_epoch + i32::from(new.leader != old.leader);
                assert!(new.leader_epoch >= leader_epoch_min, "{old:?} {new:?}");
                assert!(
                    new == old || new.partition_epoch > old.partition_epoch,
                    "{old:?} {new:?}"
                );
            }
        }
    }
}

fn check_partition(state: &PartitionState, cluster: &ClusterImage) {
    assert!(
        state.adding_replicas.len() < state.replicas.len(),
        "{state:?}"
    );
    for ids in [
        state.replicas.to_vec(),
        state.lost_replicas.to_vec(),
        [&state.isr[..], &state.elr[..]].concat(),
        [&state.adding_replicas[..], &state.removing_replicas[..]].concat(),
    ] {
        assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "{state:?}");
        assert!(
            ids.iter().all(|id| state.replicas.contains(id)),
            "{state:?}"
        );
    }
    let is_active = |id: &i32| cluster.broker(*id).is_some_and(|broker| broker.is_active());
    assert!(state.isr.iter().all(is_active), "{state:?}");
    let is_offline = state.leader == NO_LEADER && state.isr.is_empty();
    assert!(is_offline || state.isr.contains(&state.leader), "{state:?}");
}
