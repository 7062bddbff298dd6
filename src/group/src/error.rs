//! Group coordinator errors and their Kafka error codes.

use std::sync::Arc;

use tailwater_coordinator::CoordinatorError;
use thiserror::Error;

use crate::request::CommitOffsets;

/// An error returned by the group coordinator. Its `Display` text is used for responses that have
/// an error message field.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum GroupError {
    /// The coordinator is still loading its log.
    #[error("The coordinator is still loading its state. Retry the request.")]
    CoordinatorLoadInProgress,
    /// The coordinator's log cannot be written now.
    #[error("The coordinator cannot write its log at present. Retry the request.")]
    CoordinatorNotAvailable,
    /// The request's records exceed the maximum batch size of the log.
    #[error(
        "The request's changes exceed the largest batch of the coordinator's log. Send fewer at a \
         time."
    )]
    RecordsTooLarge,
    /// The group belongs to another coordinator.
    #[error("Another broker is the coordinator. Find the coordinator again, and retry there.")]
    NotCoordinator,
    /// The generation ID does not match the group's.
    #[error("The group has another generation than the request. Rejoin the group.")]
    IllegalGeneration,
    /// The member's protocols or protocol type are incompatible with the group's.
    #[error(
        "The member names no protocol, or none that the group's members share. Give all members \
         the same protocol type and a common assignor."
    )]
    InconsistentGroupProtocol,
    /// The group ID is empty or too long.
    #[error("The group ID is empty or too long.")]
    InvalidGroupId,
    /// The member is not in the group.
    #[error("The group has no member with this ID. Its session may have expired.")]
    UnknownMemberId,
    /// The session timeout is outside the range that the broker allows.
    #[error(
        "The session timeout must be between the broker's group.min.session.timeout.ms and \
         group.max.session.timeout.ms."
    )]
    InvalidSessionTimeout,
    /// The group is rebalancing, and the member must rejoin.
    #[error("A rebalance has started. Rejoin the group.")]
    RebalanceInProgress,
    /// An offset's metadata is longer than `offset.metadata.max.bytes`.
    #[error("The offset's metadata is longer than the broker's offset.metadata.max.bytes.")]
    OffsetMetadataTooLarge,
    /// The operation requires an empty group.
    #[error("The group has members. Stop them first.")]
    NonEmptyGroup,
    /// The group does not exist, or does not use the protocol that the request needs.
    #[error("{0}")]
    GroupIdNotFound(String),
    /// A new dynamic member must rejoin with the member ID in this response.
    #[error("Join again with the member ID in this response.")]
    MemberIdRequired,
    /// The group has reached its maximum size.
    #[error(
        "The group has as many members as the broker allows. Stop a member, or raise the limit."
    )]
    GroupMaxSizeReached,
    /// Another member has taken over this instance ID.
    #[error("Another member has taken over this group.instance.id. Give each instance its own.")]
    FencedInstanceId,
    /// Another member holds this instance ID and has not left.
    #[error("{0}")]
    UnreleasedInstanceId(String),
    /// The member epoch does not match the coordinator's, and the member must rejoin.
    #[error("{0}")]
    FencedMemberEpoch(String),
    /// An offset commit or fetch used an outdated member epoch.
    #[error("The member has a newer epoch than the request. Retry after the next heartbeat.")]
    StaleMemberEpoch,
    /// The requested assignor is not configured on the broker.
    #[error("{0}")]
    UnsupportedAssignor(String),
    /// The regular expression does not compile, or is too large.
    #[error("{0}")]
    InvalidRegularExpression(String),
    /// The topics that match the member's regular expression are unknown or out of date. The caller
    /// computes them and repeats the heartbeat with [`crate::ConsumerHeartbeat::regex_matches`].
    #[error("The subscription's regular expression has not been resolved yet.")]
    UnresolvedRegex(Arc<str>),
    /// A consumer-protocol member used an OffsetCommit version without member epochs.
    #[error(
        "OffsetCommit version 9 or above must be used by members using the modern group protocol."
    )]
    UnsupportedVersion,
    /// The request has invalid or inconsistent fields.
    #[error("{0}")]
    InvalidRequest(String),
    /// The topic or partition does not exist.
    #[error("The topic or partition does not exist. Check its name and number.")]
    UnknownTopicOrPartition,
    /// No topic has this id.
    #[error("No topic has this ID. Refresh the metadata, because the topic may have been deleted.")]
    UnknownTopicId,
    /// The group is subscribed to the topic.
    #[error("The group's members subscribe to this topic. Stop them before deleting its offsets.")]
    GroupSubscribedToTopic,
    /// The coordinator's memory or group limit has been reached, so the group or member cannot be
    /// added.
    #[error("{0}")]
    LimitReached(String),
    /// The coordinator's memory or group limit has been reached, so the offset cannot be stored.
    #[error("{0}")]
    CommitLimitReached(String),
    /// The result does not fit in the memory limit for one response.
    #[error(
        "The response exceeds the broker's memory limit for one response. Request fewer items."
    )]
    ResponseTooLarge,
    /// An open transaction has a pending offset for the partition.
    #[error("An open transaction has an offset for this partition. Retry when it has ended.")]
    UnstableOffsetCommit,
    /// The transaction ended before its offset commit was applied, and that has bumped the
    /// producer's epoch. A timeout does so.
    #[error("The transaction of these offsets has ended.")]
    TransactionEnded,
    /// The principal is not authorized for the group.
    #[error("Authorization failed: the ACLs do not allow this operation on the group.")]
    Denied,
    /// The principal is not authorized for a topic, whether or not the topic exists.
    #[error("Authorization failed: the ACLs do not allow this operation on the topic.")]
    TopicDenied,
    /// The principal is not authorized for the cluster.
    #[error("Authorization failed: the ACLs do not allow this operation on the cluster.")]
    ClusterDenied,
    /// The group's type does not match the request.
    #[error("{0}")]
    WrongProtocol(String),
    /// The cluster has not finalized the feature with this name.
    #[error(
        "This needs {0}=1. Upgrade all nodes, then run `kafka-features upgrade --feature {0}=1`."
    )]
    FeatureDisabled(&'static str),
    /// A later leader has used the share partition's state.
    #[error("A later leader has used the share partition's state.")]
    FencedLeaderEpoch,
    /// The member does not hold the record that it acknowledges. Its lock may have expired.
    #[error("The member does not hold an acknowledged record. Its lock may have expired.")]
    InvalidRecordState,
    /// This connection has no share session for the member.
    #[error("This connection has no share session for the member.")]
    ShareSessionNotFound,
    /// The request does not have the share session's next epoch.
    #[error("The request does not have the share session's next epoch.")]
    InvalidShareSessionEpoch,
    /// The share partition's offsets have been reset.
    #[error("The share partition's offsets have been reset.")]
    FencedStateEpoch,
    /// The topology of a streams group is inconsistent or too large.
    #[error("{0}")]
    InvalidTopology(String),
    /// UNSUPPORTED_VERSION: the broker has no store for the processing graphs of KIP-1331.
    #[error(
        "This broker does not store topology descriptions. The application works without them."
    )]
    NoTopologyDescriptions,
    /// The limit of share sessions or their memory has been reached.
    #[error("The limit of share sessions or their memory has been reached.")]
    ShareSessionLimitReached,
}

impl From<CoordinatorError> for GroupError {
    fn from(error: CoordinatorError) -> Self {
        match error {
            CoordinatorError::Loading => GroupError::CoordinatorLoadInProgress,
            CoordinatorError::NotAvailable => GroupError::CoordinatorNotAvailable,
            CoordinatorError::NotCoordinator => GroupError::NotCoordinator,
            CoordinatorError::TooLarge => GroupError::RecordsTooLarge,
            CoordinatorError::ResponseTooLarge => GroupError::ResponseTooLarge,
        }
    }
}

impl GroupError {
    /// Converts a limit error to the variant used for offset commits.
    pub(crate) fn for_commit(self) -> GroupError {
        match self {
            GroupError::LimitReached(reason) => GroupError::CommitLimitReached(reason),
            error => error,
        }
    }

    /// Converts `StaleMemberEpoch` to `IllegalGeneration` for a transactional commit of a producer
    /// that does not handle member epoch errors.
    pub(crate) fn for_transaction(self, commit: &CommitOffsets) -> GroupError {
        match self {
            GroupError::StaleMemberEpoch if commit.is_from_older_producer() => {
                GroupError::IllegalGeneration
            }
            error => error,
        }
    }

    /// Returns whether a coordinator-wide limit has been reached.
    pub const fn is_limit(&self) -> bool {
        matches!(
            self,
            GroupError::LimitReached(_) | GroupError::CommitLimitReached(_)
        )
    }

    /// Returns the Kafka error code.
    pub const fn code(&self) -> i16 {
        match self {
            GroupError::RecordsTooLarge => code::UNKNOWN_SERVER_ERROR,
            GroupError::UnknownTopicOrPartition => code::UNKNOWN_TOPIC_OR_PARTITION,
            GroupError::OffsetMetadataTooLarge => code::OFFSET_METADATA_TOO_LARGE,
            // The broker resolves a regular expression and repeats the request. A client that sees
            // `UnresolvedRegex` anyway gets the retriable COORDINATOR_LOAD_IN_PROGRESS.
            GroupError::CoordinatorLoadInProgress | GroupError::UnresolvedRegex(_) => {
                code::COORDINATOR_LOAD_IN_PROGRESS
            }
            GroupError::CoordinatorNotAvailable => code::COORDINATOR_NOT_AVAILABLE,
            GroupError::NotCoordinator => code::NOT_COORDINATOR,
            GroupError::IllegalGeneration => code::ILLEGAL_GENERATION,
            GroupError::InconsistentGroupProtocol | GroupError::WrongProtocol(_) => {
                code::INCONSISTENT_GROUP_PROTOCOL
            }
            GroupError::InvalidGroupId => code::INVALID_GROUP_ID,
            // Other APIs return the same code for entries that do not fit in a response.
            GroupError::ResponseTooLarge => code::POLICY_VIOLATION,
            GroupError::UnknownMemberId => code::UNKNOWN_MEMBER_ID,
            GroupError::InvalidSessionTimeout => code::INVALID_SESSION_TIMEOUT,
            GroupError::TopicDenied => code::TOPIC_AUTHORIZATION_FAILED,
            GroupError::Denied => code::GROUP_AUTHORIZATION_FAILED,
            GroupError::ClusterDenied => code::CLUSTER_AUTHORIZATION_FAILED,
            GroupError::RebalanceInProgress => code::REBALANCE_IN_PROGRESS,
            GroupError::UnsupportedVersion
            | GroupError::FeatureDisabled(_)
            | GroupError::NoTopologyDescriptions => code::UNSUPPORTED_VERSION,
            // Clients do not retry a commit that fails with this code.
            GroupError::CommitLimitReached(_) => code::INVALID_COMMIT_OFFSET_SIZE,
            GroupError::InvalidRequest(_) => code::INVALID_REQUEST,
            GroupError::TransactionEnded => code::INVALID_PRODUCER_EPOCH,
            GroupError::NonEmptyGroup => code::NON_EMPTY_GROUP,
            GroupError::GroupIdNotFound(_) => code::GROUP_ID_NOT_FOUND,
            GroupError::MemberIdRequired => code::MEMBER_ID_REQUIRED,
            // Clients of both group protocols treat GROUP_MAX_SIZE_REACHED as fatal.
            GroupError::GroupMaxSizeReached | GroupError::LimitReached(_) => {
                code::GROUP_MAX_SIZE_REACHED
            }
            GroupError::FencedInstanceId => code::FENCED_INSTANCE_ID,
            GroupError::GroupSubscribedToTopic => code::GROUP_SUBSCRIBED_TO_TOPIC,
            GroupError::UnstableOffsetCommit => code::UNSTABLE_OFFSET_COMMIT,
            GroupError::UnknownTopicId => code::UNKNOWN_TOPIC_ID,
            GroupError::FencedMemberEpoch(_) => code::FENCED_MEMBER_EPOCH,
            GroupError::UnreleasedInstanceId(_) => code::UNRELEASED_INSTANCE_ID,
            GroupError::UnsupportedAssignor(_) => code::UNSUPPORTED_ASSIGNOR,
            GroupError::StaleMemberEpoch => code::STALE_MEMBER_EPOCH,
            GroupError::InvalidRegularExpression(_) => code::INVALID_REGULAR_EXPRESSION,
            GroupError::FencedLeaderEpoch => code::FENCED_LEADER_EPOCH,
            GroupError::InvalidRecordState => code::INVALID_RECORD_STATE,
            GroupError::ShareSessionNotFound => code::SHARE_SESSION_NOT_FOUND,
            GroupError::InvalidShareSessionEpoch => code::INVALID_SHARE_SESSION_EPOCH,
            GroupError::FencedStateEpoch => code::FENCED_STATE_EPOCH,
            GroupError::InvalidTopology(_) => code::STREAMS_INVALID_TOPOLOGY,
            GroupError::ShareSessionLimitReached => code::SHARE_SESSION_LIMIT_REACHED,
        }
    }
}

/// The Kafka error codes that [`GroupError::code`] returns, under Kafka's names.
mod code {
    pub(super) const UNKNOWN_SERVER_ERROR: i16 = -1;
    pub(super) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
    pub(super) const OFFSET_METADATA_TOO_LARGE: i16 = 12;
    pub(super) const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
    pub(super) const COORDINATOR_NOT_AVAILABLE: i16 = 15;
    pub(super) const NOT_COORDINATOR: i16 = 16;
    pub(super) const ILLEGAL_GENERATION: i16 = 22;
    pub(super) const INCONSISTENT_GROUP_PROTOCOL: i16 = 23;
    pub(super) const INVALID_GROUP_ID: i16 = 24;
    pub(super) const UNKNOWN_MEMBER_ID: i16 = 25;
    pub(super) const INVALID_SESSION_TIMEOUT: i16 = 26;
    pub(super) const REBALANCE_IN_PROGRESS: i16 = 27;
    pub(super) const INVALID_COMMIT_OFFSET_SIZE: i16 = 28;
    pub(super) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
    pub(super) const GROUP_AUTHORIZATION_FAILED: i16 = 30;
    pub(super) const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
    pub(super) const UNSUPPORTED_VERSION: i16 = 35;
    pub(super) const INVALID_REQUEST: i16 = 42;
    pub(super) const POLICY_VIOLATION: i16 = 44;
    pub(super) const INVALID_PRODUCER_EPOCH: i16 = 47;
    pub(super) const NON_EMPTY_GROUP: i16 = 68;
    pub(super) const GROUP_ID_NOT_FOUND: i16 = 69;
    pub(super) const FENCED_LEADER_EPOCH: i16 = 74;
    pub(super) const MEMBER_ID_REQUIRED: i16 = 79;
    pub(super) const GROUP_MAX_SIZE_REACHED: i16 = 81;
    pub(super) const FENCED_INSTANCE_ID: i16 = 82;
    pub(super) const GROUP_SUBSCRIBED_TO_TOPIC: i16 = 86;
    pub(super) const UNSTABLE_OFFSET_COMMIT: i16 = 88;
    pub(super) const UNKNOWN_TOPIC_ID: i16 = 100;
    pub(super) const FENCED_MEMBER_EPOCH: i16 = 110;
    pub(super) const UNRELEASED_INSTANCE_ID: i16 = 111;
    pub(super) const UNSUPPORTED_ASSIGNOR: i16 = 112;
    pub(super) const STALE_MEMBER_EPOCH: i16 = 113;
    pub(super) const INVALID_RECORD_STATE: i16 = 121;
    pub(super) const SHARE_SESSION_NOT_FOUND: i16 = 122;
    pub(super) const INVALID_SHARE_SESSION_EPOCH: i16 = 123;
    pub(super) const FENCED_STATE_EPOCH: i16 = 124;
    pub(super) const INVALID_REGULAR_EXPRESSION: i16 = 128;
    pub(super) const STREAMS_INVALID_TOPOLOGY: i16 = 130;
    pub(super) const SHARE_SESSION_LIMIT_REACHED: i16 = 133;
}
