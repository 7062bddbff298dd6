//! Tests of the cluster controller, and their harness.

mod admin;
mod balancing;
mod brokers;
mod diskless;
mod limits;
mod partitions;
mod random;
mod reconcile;
mod reports;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::cluster_request::*;
use crate::config::{
    Alteration, BrokerSettings, ConfigChange, ConfigOperation, ConfigResource, ResourceKind,
};
use crate::replica_report::{LogSummary, ReplicaReport, ReplicaStatus};
use crate::request::{AlterConfigsRequest, CreateTopicsRequest};
use crate::*;

const CONFIG: ControllerConfig = ControllerConfig {
    session_timeout: Duration::from_secs(1),
};
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const MIN_ISR: &str = "min.insync.replicas";

fn settings(pairs: &[(&str, &str)]) -> Arc<BrokerSettings> {
    let pairs = pairs
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    Arc::new(BrokerSettings::from_pairs(&pairs.collect()).unwrap())
}

fn identity(id: i32) -> BrokerIdentity {
    BrokerIdentity::for_tests(id, 6)
}

fn topic(name: &str, num_partitions: i32, replication_factor: i16) -> CreateTopic {
    CreateTopic {
        name: name.to_owned(),
        num_partitions,
        replication_factor,
        assignments: Vec::new(),
        configs: Vec::new(),
    }
}

/// The ways in which a broker can restart.
#[derive(Clone, Copy, PartialEq)]
enum Restart {
    Clean,
    Unclean,
    EmptyDisk,
}

/// An active controller, and another node that applies its encoded records.
struct Cluster {
    controller: Controller,
    follower: MetadataState,
    now: Duration,
    /// Whether the live brokers give each requested report without delay.
    reports_at_once: bool,
    /// The logs that they report. Any other broker has been in sync, and has an empty log.
    logs: BTreeMap<i32, LogSummary>,
}

impl Cluster {
    fn from_state(state: MetadataState, voters: usize) -> Self {
        let state = state.into_cluster(Uuid::from_u128(9), 1, 5).unwrap();
        let mut cluster = Self {
            follower: restore(&state, &[("node.id", "2")]),
            controller: Controller::activate(state, CONFIG, Duration::ZERO),
            now: Duration::ZERO,
            reports_at_once: true,
            logs: BTreeMap::new(),
        };
        cluster.run(|controller| controller.set_voter_count(voters));
        cluster
    }

    /// Creates a cluster with three voters, in which brokers 1 to `brokers` are unfenced.
    fn new(brokers: i32) -> Self {
        let mut cluster = Self::from_state(MetadataState::new(settings(&[])), 3);
        (1..=brokers).for_each(|id| cluster.join(identity(id)));
        cluster
    }

    /// Creates a cluster of four brokers, with the topic `t` on brokers 1, 2 and 3.
    fn with_topic() -> Self {
        let mut cluster = Self::new(4);
        let mut request = topic("t", -1, -1);
        request.assignments = vec![(0, vec![1, 2, 3])];
        cluster.create(request).unwrap();
        cluster
    }

    fn run(&mut self, decide: impl FnOnce(&mut Controller) -> Vec<MetadataRecord>) {
        let mut records = decide(&mut self.controller);
        if self.reports_at_once {
            self.report(&mut records);
        }
        for record in records {
            self.follower
                .apply(&MetadataRecord::decode(&record.encode()).unwrap())
                .unwrap();
        }
        assert_eq!(self.follower.version(), self.controller.state().version());
    }

    /// Gives the reports that the controller needs from the live brokers.
    fn report(&mut self, records: &mut Vec<MetadataRecord>) {
        let ids: Vec<i32> = self.controller.brokers().map(|of| of.identity.id).collect();
        for id in ids {
            let control = self.controller.control();
            if !control.sessions.is_live(id) {
                continue;
            }

            let image = self.controller.state().image();
            let requests = control.reports.requests(id, None, u64::MAX);
            let reports = requests.into_iter().map(|request| {
                let topic = image.topic_by_id(request.topic_id).unwrap();
                let state = topic.state(request.partition).unwrap();
                let in_sync = LogSummary {
                    has_been_in_sync: true,
                    ..LogSummary::default()
                };
                let status = if state.leader == id {
                    let successors = state.replicas.clone();
                    ReplicaStatus::Resigned { successors }
                } else {
                    ReplicaStatus::Leaderless(self.logs.get(&id).cloned().unwrap_or(in_sync))
                };
                ReplicaReport { request, status }
            });
            let reports: Vec<_> = reports.collect();
            self.controller.handle_reports(id, &reports, records);
        }
    }

    fn call<R: ControllerCall>(&mut self, request: R) -> R::Response {
        let decision = self.controller.handle(request.into());
        self.run(|_| decision.records);
        R::extract_response(decision.response).unwrap()
    }

    fn image(&self) -> &MetadataImage {
        self.follower.image()
    }

    fn broker(&self, id: i32) -> &BrokerRegistration {
        self.image().cluster().unwrap().broker(id).unwrap()
    }

    fn states(&self, name: &str) -> Vec<PartitionState> {
        self.image()
            .topic(name)
            .unwrap()
            .states
            .iter()
            .cloned()
            .collect()
    }

    /// Returns the state of partition 0 of `t`.
    fn state(&self) -> PartitionState {
        self.states("t").remove(0)
    }

    #[track_caller]
    fn assert_partition(&self, leader: i32, isr: &[i32], elr: &[i32]) {
        let state = self.state();
        assert_eq!(
            (state.leader, &state.isr[..], &state.elr[..]),
            (leader, isr, elr)
        );
    }

    fn register(
        &mut self,
        identity: BrokerIdentity,
        may_have_lost_records: bool,
    ) -> Result<i64, MetadataError> {
        self.call(RegisterBrokerRequest {
            identity,
            may_have_lost_records,
            cached_topics: Default::default(),
            static_min_isr: None,
        })
    }

    fn join(&mut self, identity: BrokerIdentity) {
        let id = identity.id;
        self.register(identity, false).unwrap();
        assert!(!self.heartbeat(id).is_fenced);
    }

    fn next_incarnation(&self, id: i32) -> BrokerIdentity {
        let mut identity = BrokerIdentity::clone(&self.broker(id).identity);
        identity.generation += 1;
        identity.incarnation = Uuid::from_u128(identity.generation.into());
        identity
    }

    /// Registers a new incarnation, which stays fenced until its first heartbeat.
    fn restart(&mut self, id: i32, restart: Restart) {
        let mut identity = self.next_incarnation(id);
        if restart == Restart::EmptyDisk {
            identity.directory = identity.incarnation;
            self.fence(id);
        }
        self.register(identity, restart == Restart::Unclean)
            .unwrap();
    }

    fn fence(&mut self, id: i32) {
        self.run(|controller| controller.end_session(id));
    }

    fn heartbeat_request(&self, id: i32) -> BrokerHeartbeatRequest {
        BrokerHeartbeatRequest {
            broker_id: id,
            broker_epoch: self.broker(id).epoch,
            metadata_version: self.image().version(),
            is_ready: true,
            ..BrokerHeartbeatRequest::default()
        }
    }

    fn heartbeat_with(
        &mut self,
        id: i32,
        edit: impl FnOnce(&mut BrokerHeartbeatRequest),
    ) -> BrokerHeartbeatResponse {
        let mut request = self.heartbeat_request(id);
        edit(&mut request);
        self.call(request).unwrap()
    }

    fn heartbeat(&mut self, id: i32) -> BrokerHeartbeatResponse {
        self.heartbeat_with(id, |_| {})
    }

    /// Lets time pass, during which the brokers `alive` send heartbeats.
    fn advance(&mut self, millis: u64, alive: &[i32]) {
        let end = self.now + Duration::from_millis(millis);
        while self.now < end {
            self.now += HEARTBEAT_INTERVAL;
            self.controller.set_time(self.now);
            for id in alive {
                self.heartbeat(*id);
            }
            self.run(Controller::tick);
        }
    }

    fn create(&mut self, topic: CreateTopic) -> Result<CreatedTopic, MetadataError> {
        let id = Uuid::from_u128(self.image().version().into());
        let request = CreateTopicsRequest {
            topics: vec![(topic, id)],
            validate_only: false,
            requester: Requester::Administrator,
        };
        self.call(request).remove(0).1
    }

    /// Returns the leader's request to change the ISR of partition 0 of `t`, with the current
    /// epochs.
    fn proposal(&self, isr: &[i32]) -> AlterPartitionRequest {
        let state = self.state();
        AlterPartitionRequest {
            broker_id: state.leader,
            broker_epoch: self.broker(state.leader).epoch,
            changes: vec![IsrChange {
                topic_id: self.image().topic("t").unwrap().id,
                partition: 0,
                leader_epoch: state.leader_epoch,
                partition_epoch: state.partition_epoch,
                new_isr: isr
                    .iter()
                    .map(|&id| IsrMember {
                        id,
                        broker_epoch: self.broker(id).epoch,
                    })
                    .collect(),
            }],
        }
    }

    fn propose(&mut self, request: AlterPartitionRequest) -> Result<PartitionState, MetadataError> {
        self.call(request)?.remove(0)
    }

    fn alter_isr(&mut self, isr: &[i32]) -> Result<PartitionState, MetadataError> {
        self.propose(self.proposal(isr))
    }

    fn report_lost(&mut self, id: i32) {
        let request = ReportLostReplicasRequest {
            broker_id: id,
            broker_epoch: self.broker(id).epoch,
            partitions: vec![(self.image().topic("t").unwrap().id, 0)],
        };
        self.call(request).unwrap();
    }

    fn elect(&mut self, is_unclean: bool) -> Result<(), MetadataError> {
        let partitions = Some(vec![("t".to_owned(), 0)]);
        self.call(ElectLeadersRequest {
            is_unclean,
            partitions,
        })
        .remove(0)
        .1
    }

    fn reassign(&mut self, target: Option<&[i32]>) -> Result<(), MetadataError> {
        self.call(reassignment(target))?.remove(0)
    }

    /// Sets or deletes a key of the topic `t`, of a broker, or of all brokers ("").
    fn configure(
        &mut self,
        resource: &str,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), MetadataError> {
        self.call(config_request(resource, key, value)).remove(0).1
    }
}

fn reassignment(target: Option<&[i32]>) -> AlterReassignmentsRequest {
    AlterReassignmentsRequest {
        reassignments: vec![("t".to_owned(), 0, target.map(BrokerIds::from))],
        allow_replication_factor_change: true,
    }
}

fn config_request(resource: &str, key: &str, value: Option<&str>) -> AlterConfigsRequest {
    let kind = if resource == "t" {
        ResourceKind::Topic
    } else {
        ResourceKind::Broker
    };
    let operation = value.map_or(config::DELETE, |_| config::SET);
    let change = ConfigChange {
        resource: ConfigResource {
            kind,
            name: resource.to_owned(),
        },
        alteration: Alteration::Operations(vec![ConfigOperation {
            name: key.to_owned(),
            operation,
            value: value.map(str::to_owned),
        }]),
    };
    AlterConfigsRequest {
        changes: vec![change],
        validate_only: false,
        requester: Requester::Administrator,
    }
}

/// Restores a snapshot of `state` on a node with the given static configuration.
fn restore(state: &MetadataState, statics: &[(&str, &str)]) -> MetadataState {
    MetadataState::replay(settings(statics), Some(&state.snapshot()), [[0_u8; 0]; 0]).unwrap()
}

/// Counts the occurrences of each item.
fn counts<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    items
        .into_iter()
        .for_each(|item| *counts.entry(item).or_default() += 1);
    counts.into_values().collect()
}
