//! The observed state of one cluster: the facts on which decisions depend, without Kubernetes' and
//! Kafka's types. A broker's ID is also the ordinal of its pod and of its claim.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;

/// What Kubernetes and the brokers report about a cluster.
#[derive(Debug, Clone)]
pub struct Observed {
    pub now: Timestamp,
    pub stateful_set: Option<StatefulSetState>,
    pub pods: BTreeMap<i32, PodState>,
    pub claims: BTreeMap<i32, ClaimState>,
    /// The brokers' view, or the reason why there is none, such as the lack of a controller.
    pub brokers: Result<Brokers, String>,
}

#[derive(Debug, Clone, Default)]
pub struct StatefulSetState {
    pub replicas: i32,
    /// Whether Kubernetes has seen the latest template, so that [`PodState::is_outdated`] is right.
    pub is_current: bool,
    /// The pause between two restarts.
    pub min_ready_s: i32,
    pub storage_class: String,
    pub is_encrypted: bool,
    pub connection_settings: String,
}

#[derive(Debug, Clone, Default)]
pub struct PodState {
    pub uid: String,
    /// Since when the pod has been ready. A terminating pod is not ready.
    pub ready_since: Option<Timestamp>,
    /// Whether the broker's container is running.
    pub is_running: bool,
    /// Whether that container has been restarted in this pod.
    pub has_restarted: bool,
    pub is_terminating: bool,
    /// Whether the pod is still terminating after its grace period, as it does on a dead node.
    pub is_overdue: bool,
    /// The hash of the template from which the pod was made.
    pub revision: String,
    /// Whether that is an earlier template.
    pub is_outdated: bool,
    pub connection_settings: String,
    /// What Kubernetes says about a pod that cannot be scheduled or started.
    pub problem: Option<String>,
    /// Whether the pod's node has a zone that did not become the broker's rack.
    pub lacks_rack: bool,
}

#[derive(Debug, Clone, Default)]
pub struct ClaimState {
    pub uid: String,
    pub requested_bytes: u64,
    /// The size of the volume, or `None` if the claim is not bound to one.
    pub capacity_bytes: Option<u64>,
    pub is_terminating: bool,
    /// Whether the claim was made for a standalone broker, if its labels say so.
    pub is_standalone: Option<bool>,
    /// Whether the volume was deleted, or is local to a node that is not ready or does not exist.
    pub is_lost: bool,
}

/// The state of a cluster that has a controller.
#[derive(Debug, Clone, Default)]
pub struct Brokers {
    pub running: BTreeSet<i32>,
    /// The registered brokers that are not running.
    pub fenced: BTreeSet<i32>,
    /// The running brokers that are cordoned, among those that are or were to be removed.
    pub cordoned: BTreeSet<i32>,
    pub controller: i32,
    pub voters: BTreeSet<i32>,
    /// The voters that are running and have the metadata log.
    pub active_voters: BTreeSet<i32>,
    pub partitions: Vec<PartitionState>,
    pub feature_level: i16,
    /// The highest level that the broker that was asked supports.
    pub feature_level_max: i16,
}

#[derive(Debug, Clone, Default)]
pub struct PartitionState {
    /// The topic and the index, as in `orders-0`.
    pub name: String,
    /// The replicas, without those that a reassignment is still adding.
    pub replicas: Vec<i32>,
    pub adding: Vec<i32>,
    /// The number of replicas once an ongoing reassignment is complete.
    pub replication_factor: usize,
    pub isr: Vec<i32>,
    pub has_leader: bool,
}

impl Brokers {
    /// Returns whether the cluster would lose a replica or a vote together with this broker.
    pub fn depends_on(&self, id: i32) -> bool {
        self.voters.contains(&id) || self.replica_count(id) > 0
    }

    pub fn replica_count(&self, id: i32) -> usize {
        let is_hosted = |partition: &&PartitionState| {
            partition.replicas.contains(&id) || partition.adding.contains(&id)
        };
        self.partitions.iter().filter(is_hosted).count()
    }
}

impl Observed {
    /// Returns the number of pods that the StatefulSet asks for.
    pub fn size(&self) -> i32 {
        self.stateful_set.as_ref().map_or(0, |set| set.replicas)
    }

    /// Checks that all pods are ready, and all replicas and voters in sync, apart from those of the
    /// brokers for which `is_exempt` returns true. The error describes the first that is not.
    pub fn check_in_sync(&self, is_exempt: impl Fn(i32) -> bool) -> Result<&Brokers, String> {
        for id in (0..self.size()).filter(|id| !is_exempt(*id)) {
            let Some(pod) = self.pods.get(&id) else {
                return Err(format!("broker {id} has no pod"));
            };
            if pod.ready_since.is_none() {
                return Err(match &pod.problem {
                    Some(problem) => format!("the pod of broker {id} is not ready: {problem}"),
                    None => format!("the pod of broker {id} is not ready"),
                });
            }
        }

        let brokers = self.brokers.as_ref().map_err(String::clone)?;
        let mut inactive = brokers.voters.difference(&brokers.active_voters);
        if let Some(id) = inactive.find(|id| !is_exempt(**id)) {
            return Err(format!("voter {id} is behind the metadata log"));
        }
        let is_down = |id: &i32| !is_exempt(*id) && !brokers.running.contains(id);
        if let Some(id) = (0..self.size()).find(is_down) {
            return Err(format!("broker {id} is not running"));
        }

        for partition in &brokers.partitions {
            let is_behind = |id: &&i32| !is_exempt(**id) && !partition.isr.contains(id);
            if let Some(id) = partition.replicas.iter().find(is_behind) {
                let name = &partition.name;
                return Err(format!(
                    "the replica of {name} on broker {id} is not in sync"
                ));
            }
        }
        Ok(brokers)
    }
}
