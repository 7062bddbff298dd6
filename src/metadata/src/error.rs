//! The crate's error type and its mapping to Kafka error codes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_codec::{DecodeError, NewerFormat};

use crate::SecurityError;
use crate::error_code as code;

/// The reason why a metadata lookup or change failed.
///
/// `Display` gives the response's `error_message`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MetadataError {
    /// The topic name or partition does not exist.
    #[error("The topic or partition does not exist. Check its name and number.")]
    UnknownTopicOrPartition,
    /// The topic ID does not exist.
    #[error("No topic has this ID. Refresh the metadata, because the topic may have been deleted.")]
    UnknownTopicId,
    /// The topic does not exist. Used where Kafka's message includes the name.
    #[error("The topic '{0}' does not exist.")]
    NoSuchTopic(String),
    /// The topic name is invalid, or the operation is not allowed on this topic; the message says
    /// why.
    #[error("{0}")]
    InvalidTopic(String),
    /// A topic with this name already exists.
    #[error("Topic '{0}' already exists.")]
    TopicAlreadyExists(String),
    /// The partition count is invalid; the message says why.
    #[error("{0}")]
    InvalidPartitions(String),
    /// The replication factor is invalid or needs more than one broker.
    #[error("{0}")]
    InvalidReplicationFactor(String),
    /// The manual replica assignment is invalid or unsupported; the message says why.
    #[error("{0}")]
    InvalidReplicaAssignment(String),
    /// A configuration key or value is invalid; the message names it.
    #[error("{0}")]
    InvalidConfig(String),
    /// The request is malformed or inconsistent; the message says how.
    #[error("{0}")]
    InvalidRequest(String),
    /// The request exceeds a limit of this broker; the message names it.
    #[error("{0}")]
    PolicyViolation(String),
    /// The request would modify a mirror topic, which is a read-only mirror of a topic in another
    /// cluster.
    #[error(
        "Topic {topic} is a mirror of a topic in the cluster at {of}: write to that topic, or make \
         the mirror writable with `tailwater links switchover`."
    )]
    Mirrored {
        /// The topic's name.
        topic: Arc<str>,
        /// The source cluster's bootstrap servers.
        of: Arc<str>,
    },
    /// The request would modify a topic that is read-only for a switchover.
    #[error(
        "Topic {0} is read-only, because it is being switched over to another cluster. See \
         `tailwater links status`."
    )]
    Frozen(Arc<str>),
    /// There is no link with this name.
    #[error("Link {0} does not exist.")]
    NoSuchLink(String),
    /// The request would change records or metadata on a broker that serves another cluster's
    /// bucket.
    #[error(
        "This broker is a read-only view of {0}. Send writes and changes to the cluster that owns \
         that bucket."
    )]
    ReadOnlyBroker(Arc<str>),
    /// `delete.topic.enable` is false.
    #[error("Topics cannot be deleted, because the broker has delete.topic.enable=false.")]
    TopicDeletionDisabled,
    /// A change to ACLs, credentials, quotas or delegation tokens was rejected.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The node is not the active controller, or its metadata is older than the requester's.
    #[error("This node is not the active controller. Refresh the metadata, and retry.")]
    NotController,
    /// Another live process has registered this node ID; the message says where it is.
    #[error("{0}")]
    DuplicateBrokerRegistration(String),
    /// The broker epoch is not that of the current registration, or there is none.
    #[error("The broker's epoch is not that of its current registration. It must register again.")]
    StaleBrokerEpoch,
    /// The broker does not support a finalized feature level, or its registration is malformed; the
    /// message says how.
    #[error("{0}")]
    InvalidRegistration(String),
    /// The leader epoch in an ISR change is older than the partition's.
    #[error("The partition has a newer leader epoch. Refresh the metadata, and retry.")]
    FencedLeaderEpoch,
    /// The partition epoch in an ISR change is older than the partition's.
    #[error("The partition has changed since the ISR was proposed. Propose it again.")]
    InvalidUpdateVersion,
    /// The proposed ISR adds a broker that is not active, or names an old broker epoch (KIP-841,
    /// KIP-903).
    #[error("The proposed ISR adds a broker that is not active, or that has restarted.")]
    IneligibleReplica,
    /// The request names another cluster than the one with this ID.
    #[error("The request's cluster ID does not match this cluster's, {0}.")]
    InconsistentClusterId(String),
    /// No broker with this ID is registered.
    #[error("Broker ID {0} is not currently registered.")]
    BrokerIdNotRegistered(i32),
    /// The partition already has the leader that the election would choose.
    #[error("The partition already has the leader that the election would choose.")]
    ElectionNotNeeded,
    /// The preferred replica is not in the ISR, is degraded or is in maintenance.
    #[error(
        "The preferred replica cannot lead, because it is out of sync, degraded or in \
         maintenance. See `tailwater cluster status`."
    )]
    PreferredLeaderNotAvailable,
    /// No replica is on an active broker.
    #[error("No replica of the partition is on an active broker. Start one of its brokers.")]
    EligibleLeadersNotAvailable,
    /// There is no reassignment to cancel.
    #[error("The partition has no reassignment to cancel.")]
    NoReassignmentInProgress,
    /// A feature level is unsupported, or is a downgrade that was not requested; the message says
    /// which.
    #[error("{0}")]
    InvalidFeatureUpdate(String),
    /// The node is a voter already.
    #[error("Node {0} is already a voter.")]
    DuplicateVoter(i32),
    /// The node is not a voter, or has another directory ID.
    #[error("Node {0} with this directory ID is not a voter.")]
    VoterNotFound(i32),
    /// A change of voters cannot be made at present; the message says why.
    #[error("{0}")]
    VoterChangeTimedOut(String),
    /// All producer IDs have been allocated.
    #[error("The cluster has allocated all producer IDs.")]
    ProducerIdsExhausted,
    /// Stored metadata cannot be decoded. This aborts startup.
    #[error("the stored metadata cannot be read: {0}")]
    StoredMetadata(String),
    /// No member of the quorum has this ID.
    #[error("Node {0} is neither a voter nor an observer of this cluster's quorum.")]
    ControllerIdNotRegistered(i32),
}

impl From<NewerFormat> for MetadataError {
    fn from(error: NewerFormat) -> Self {
        Self::StoredMetadata(error.to_string())
    }
}

impl From<DecodeError> for MetadataError {
    fn from(error: DecodeError) -> Self {
        Self::StoredMetadata(error.to_string())
    }
}

impl MetadataError {
    /// Returns the Kafka error code. The match is exhaustive so that every new variant must be
    /// mapped.
    pub fn code(&self) -> i16 {
        match self {
            Self::UnknownTopicOrPartition | Self::NoSuchTopic(_) => {
                code::UNKNOWN_TOPIC_OR_PARTITION
            }
            Self::UnknownTopicId => code::UNKNOWN_TOPIC_ID,
            Self::InvalidTopic(_) => code::INVALID_TOPIC_EXCEPTION,
            Self::TopicAlreadyExists(_) => code::TOPIC_ALREADY_EXISTS,
            Self::InvalidPartitions(_) => code::INVALID_PARTITIONS,
            Self::InvalidReplicationFactor(_) => code::INVALID_REPLICATION_FACTOR,
            Self::InvalidReplicaAssignment(_) => code::INVALID_REPLICA_ASSIGNMENT,
            Self::InvalidConfig(_) => code::INVALID_CONFIG,
            Self::InvalidRequest(_) => code::INVALID_REQUEST,
            Self::PolicyViolation(_)
            | Self::Mirrored { .. }
            | Self::Frozen(_)
            | Self::ReadOnlyBroker(_) => code::POLICY_VIOLATION,
            Self::NoSuchLink(_) => code::RESOURCE_NOT_FOUND,
            Self::TopicDeletionDisabled => code::TOPIC_DELETION_DISABLED,
            Self::Security(error) => error.code(),
            Self::NotController => code::NOT_CONTROLLER,
            Self::DuplicateBrokerRegistration(_) => code::DUPLICATE_BROKER_REGISTRATION,
            Self::StaleBrokerEpoch => code::STALE_BROKER_EPOCH,
            Self::InvalidRegistration(_) => code::INVALID_REGISTRATION,
            Self::FencedLeaderEpoch => code::FENCED_LEADER_EPOCH,
            Self::InvalidUpdateVersion => code::INVALID_UPDATE_VERSION,
            Self::IneligibleReplica => code::INELIGIBLE_REPLICA,
            Self::InconsistentClusterId(_) => code::INCONSISTENT_CLUSTER_ID,
            Self::BrokerIdNotRegistered(_) => code::BROKER_ID_NOT_REGISTERED,
            Self::ElectionNotNeeded => code::ELECTION_NOT_NEEDED,
            Self::PreferredLeaderNotAvailable => code::PREFERRED_LEADER_NOT_AVAILABLE,
            Self::EligibleLeadersNotAvailable => code::ELIGIBLE_LEADERS_NOT_AVAILABLE,
            Self::NoReassignmentInProgress => code::NO_REASSIGNMENT_IN_PROGRESS,
            Self::InvalidFeatureUpdate(_) => code::INVALID_UPDATE_VERSION,
            Self::DuplicateVoter(_) => code::DUPLICATE_VOTER,
            Self::VoterNotFound(_) => code::VOTER_NOT_FOUND,
            Self::ControllerIdNotRegistered(_) => code::CONTROLLER_ID_NOT_REGISTERED,
            Self::VoterChangeTimedOut(_) => code::REQUEST_TIMED_OUT,
            Self::ProducerIdsExhausted | Self::StoredMetadata(_) => code::UNKNOWN_SERVER_ERROR,
        }
    }
}
