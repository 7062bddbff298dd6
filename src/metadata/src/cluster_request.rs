//! Controller requests about brokers, replicas and the metadata quorum. Names and fields follow
//! Kafka's requests.
//!
//! The *bucket* is the cluster's object store. A *diskless* partition commits its records there
//! instead of on followers. An *incarnation* is one run of a broker's process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::replica_report::{ReplicaReport, ReportRequest};
use crate::{BrokerIdentity, BrokerIds, MetadataError, PartitionState};

/// The shortest wait for one write or fsync at which a disk counts as stalled.
pub const DISK_STALL_MIN: Duration = Duration::from_millis(500);
/// The longest session timeout that pauses or a slow network can cause.
pub const ADAPTED_SESSION_MAX: Duration = Duration::from_secs(10);

/// A broker's request to join the cluster (KIP-631). The response is its broker epoch. Repeating it
/// has no effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RegisterBrokerRequest {
    /// The broker.
    pub identity: BrokerIdentity,
    /// Whether the data directory may lack records that an earlier incarnation acknowledged. The
    /// broker then loses its place among the eligible leader replicas (KIP-966).
    pub may_have_lost_records: bool,
    /// The topics that may lack acknowledged records because an earlier incarnation served them
    /// with `write.caching`.
    pub cached_topics: BTreeSet<Uuid>,
    /// The broker's static `min.insync.replicas`. Release 0.1.0 neither sends nor reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_min_isr: Option<i32>,
}

/// A broker's periodic report, which extends its session (KIP-631).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BrokerHeartbeatRequest {
    /// The broker's ID.
    pub broker_id: i32,
    /// The broker epoch.
    pub broker_epoch: i64,
    /// The version of the metadata that all of the broker's shards have applied.
    pub metadata_version: u64,
    /// Whether the broker is ready to serve. It stays fenced until then.
    pub is_ready: bool,
    /// Whether the broker asks for a controlled shutdown.
    pub wants_shutdown: bool,
    /// Whether the broker's disk is full or stalled. It then leaves every ISR that keeps its
    /// minimum size without it, unless the controller excuses the [stall](Self::stall_ms).
    pub is_degraded: bool,
    /// The duration of the stall, if that is the only reason for `is_degraded`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall_ms: Option<u32>,
    /// The longest that the broker has recently waited for its disk, including a current wait.
    #[serde(default)]
    pub disk_latency_ms: u32,
    /// The session timeout that the broker needs, given its recent pauses. The controller's own
    /// applies if it is longer.
    #[serde(default)]
    pub session_timeout_ms: u32,
    /// The reports that the last response requested, as far as the replicas could give them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reports: Vec<ReplicaReport>,
    /// The result of the broker's *probes*: test writes and reads of the bucket, which brokers make
    /// only during an outage. `None` if there is no such result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketAccess>,
    /// Whether the broker has a bucket but may not write to it yet, so that it could not take over
    /// a diskless partition.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_bucket: bool,
    /// The generation of the bucket in which this broker *vouches* that its cluster is not a copy
    /// of a running cluster. Only a voter with an established claim on the bucket sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vouched_generation: Option<u64>,
}

/// The result that all of a broker's probes of the bucket have had for several seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketAccess {
    /// The broker can take over diskless partitions.
    Working,
    /// The broker's diskless partitions should move to one with working access.
    Failing,
}

/// The response to a [`BrokerHeartbeatRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerHeartbeatResponse {
    /// Whether the broker is fenced.
    pub is_fenced: bool,
    /// The time from the sending of the heartbeat in which no controller fences the broker, unless
    /// it has exited. The owner of the Raft log sets it. Release 0.1.0 does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_ms: Option<u32>,
    /// The reports that the next heartbeat should carry. If this is set, even to an empty list, an
    /// election is waiting for the broker, and the heartbeat should follow soon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report_requests: Option<Vec<ReportRequest>>,
    /// Whether the controlled shutdown is complete, so that the broker may exit.
    pub should_shut_down: bool,
    /// Whether the broker should probe the bucket, because some broker reports
    /// [`BucketAccess::Failing`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub should_probe_bucket: bool,
    /// The highest [`BrokerHeartbeatRequest::vouched_generation`] of any live broker. Only a broker
    /// that [awaits the bucket](BrokerHeartbeatRequest::awaits_bucket) gets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vouched_generation: Option<u64>,
}

/// A leader's request to change the ISR of some partitions (KIP-497). The response has, for each
/// change in order, the partition's new state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlterPartitionRequest {
    /// The leader's broker ID.
    pub broker_id: i32,
    /// The leader's broker epoch.
    pub broker_epoch: i64,
    /// The changes.
    pub changes: Vec<IsrChange>,
}

/// The results of the partitions of a request, in request order, or an error for the whole request.
pub type PartitionResults<T> = Result<Vec<Result<T, MetadataError>>, MetadataError>;

/// The response to an [`AlterPartitionRequest`].
pub type AlterPartitionResponse = PartitionResults<PartitionState>;

/// The proposed ISR of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsrChange {
    /// The topic's ID.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch of the state that the proposal is based on.
    pub leader_epoch: i32,
    /// The partition epoch of that state.
    pub partition_epoch: i32,
    /// The members of the proposed ISR.
    pub new_isr: Vec<IsrMember>,
}

/// A member of a proposed ISR. Serialized as a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i32, i64)", into = "(i32, i64)")]
pub struct IsrMember {
    /// The broker's ID.
    pub id: i32,
    /// The broker's epoch (KIP-903). It may be -1 for a broker that is already in the ISR.
    pub broker_epoch: i64,
}

impl From<(i32, i64)> for IsrMember {
    fn from((id, broker_epoch): (i32, i64)) -> Self {
        Self { id, broker_epoch }
    }
}

impl From<IsrMember> for (i32, i64) {
    fn from(member: IsrMember) -> Self {
        (member.id, member.broker_epoch)
    }
}

/// A broker's report that some of its replicas are corrupt. The controller removes it from their
/// ISR and ELR, unless it has the only replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReportLostReplicasRequest {
    /// The broker's ID.
    pub broker_id: i32,
    /// The broker epoch.
    pub broker_epoch: i64,
    /// The topic ID and index of each partition.
    pub partitions: Vec<(Uuid, i32)>,
}

/// A leader's report that another copy of this cluster has written a partition's *manifest*, the
/// object that lists its segments in the bucket. The response says whether the controller has
/// recorded the conflict.
///
/// The controller ignores the report of a leader that has been replaced. The unfamiliar manifest
/// may then simply come from the new leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReportBucketConflictRequest {
    /// The topic's ID.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch in which the manifest was read.
    pub leader_epoch: i32,
}

/// A request to remove a broker's registration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnregisterBrokerRequest {
    /// The broker's ID.
    pub broker_id: i32,
}

/// A request to elect leaders (KIP-460). The response has one result per partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ElectLeadersRequest {
    /// Whether to hold unclean elections instead of electing the preferred replicas.
    pub is_unclean: bool,
    /// The topic name and index of each partition, or `None` for all partitions that need an
    /// election.
    pub partitions: Option<Vec<(String, i32)>>,
}

/// A request to start or cancel reassignments (KIP-455). The response has one result per entry, in
/// order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlterReassignmentsRequest {
    /// The topic name, partition index and target replicas. `None` cancels the ongoing
    /// reassignment.
    pub reassignments: Vec<(String, i32, Option<BrokerIds>)>,
    /// Whether the number of replicas may change (KIP-860).
    pub allow_replication_factor_change: bool,
}

/// A request to change finalized feature levels, either all or none (KIP-584).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpdateFeaturesRequest {
    /// The new level of each feature, and whether it may be lower than the current one.
    pub updates: BTreeMap<String, (i16, bool)>,
    /// Whether to validate the request without changing anything.
    pub validate_only: bool,
}

/// A request for the state of the metadata quorum (KIP-595).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DescribeQuorumRequest;

/// The state of the metadata quorum, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumDescription {
    /// The node ID of the leader, which is the active controller.
    pub leader_id: i32,
    /// The Raft term.
    pub leader_epoch: i32,
    /// The number of committed Raft entries.
    pub high_watermark: i64,
    /// The voters and the observers.
    pub members: Vec<QuorumMember>,
}

/// One node's copy of the metadata log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumMember {
    /// The node ID.
    pub node_id: i32,
    /// The ID of the copy (KIP-853).
    pub directory: Uuid,
    /// Whether the node votes. Otherwise it is an observer.
    pub is_voter: bool,
    /// The node's cluster address as `HOST:PORT`.
    pub address: String,
    /// The number of Raft entries that the node has, or -1 if unknown.
    pub log_end_offset: i64,
    /// The Unix time in ms of the node's last response to the leader, or -1 if unknown.
    pub last_contact_ms: i64,
}

/// A request to make an observer a voter (KIP-853).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AddVoterRequest {
    /// The node ID.
    pub node_id: i32,
    /// The ID of the node's copy of the metadata log.
    pub directory: Uuid,
}

/// A request to make a voter an observer (KIP-853).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemoveVoterRequest {
    /// The node ID.
    pub node_id: i32,
    /// The ID of the node's copy of the metadata log.
    pub directory: Uuid,
}
