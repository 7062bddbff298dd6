//! The group coordinator's requests, with one variant per API. The caller splits a request that
//! names several groups, because they may have different coordinators.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::messages::{ShareGroupHeartbeatRequest, StreamsGroupHeartbeatRequest};
use uuid::Uuid;

use crate::{OffsetsChange, StateRequest};

/// A request to the coordinator of a group.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    /// JoinGroup.
    Join(JoinGroup),
    /// SyncGroup.
    Sync(SyncGroup),
    /// Heartbeat.
    Heartbeat(Heartbeat),
    /// LeaveGroup.
    Leave(LeaveGroup),
    /// OffsetCommit.
    Commit(CommitOffsets),
    /// OffsetFetch for one group.
    Fetch(FetchOffsets),
    /// OffsetDelete.
    DeleteOffsets(DeleteOffsets),
    /// DescribeGroups for one group.
    Describe(Arc<str>),
    /// ListGroups over all groups of this coordinator partition.
    List(ListGroups),
    /// DeleteGroups for one group.
    Delete(Arc<str>),
    /// ConsumerGroupHeartbeat.
    ConsumerHeartbeat(ConsumerHeartbeat),
    /// ConsumerGroupDescribe for one group.
    ConsumerDescribe(Arc<str>),
    /// ShareGroupHeartbeat.
    ShareHeartbeat(Identity, ShareGroupHeartbeatRequest),
    /// ShareGroupDescribe for one group.
    ShareDescribe(Arc<str>),
    /// DescribeShareGroupOffsets for one group.
    ShareOffsets(Arc<str>),
    /// AlterShareGroupOffsets or DeleteShareGroupOffsets.
    ChangeShareOffsets(Arc<str>, OffsetsChange),
    /// An operation on the state of a share partition, usually by its leader.
    ShareState(StateRequest),
    /// StreamsGroupHeartbeat.
    StreamsHeartbeat(Identity, Box<StreamsGroupHeartbeatRequest>),
    /// StreamsGroupDescribe for one group.
    StreamsDescribe(Arc<str>),
}

impl Request {
    /// Returns the group that the request can create or make larger, if any.
    pub(crate) fn growing_group(&self) -> Option<&str> {
        match self {
            Request::Join(join) => Some(&join.group),
            Request::Sync(sync) => Some(&sync.group),
            Request::Commit(commit) => Some(&commit.group),
            Request::ConsumerHeartbeat(heartbeat) => Some(&heartbeat.group),
            Request::ShareHeartbeat(_, heartbeat) => Some(&heartbeat.group_id),
            Request::ChangeShareOffsets(group, _) => Some(group),
            Request::ShareState(request) => Some(&request.group),
            Request::StreamsHeartbeat(_, heartbeat) => Some(&heartbeat.group_id),
            _ => None,
        }
    }

    /// Returns whether the request is treated as a write to the log. ConsumerGroupHeartbeat is not
    /// treated as one, because it skips its writes while the disk is full
    /// ([`tailwater_coordinator::StepContext::is_disk_full`]).
    pub const fn may_write(&self) -> bool {
        match self {
            Request::Join(_)
            | Request::Sync(_)
            | Request::Leave(_)
            | Request::Commit(_)
            | Request::DeleteOffsets(_)
            | Request::Delete(_)
            | Request::ChangeShareOffsets(..)
            | Request::ShareState(_) => true,
            Request::Heartbeat(_)
            | Request::Fetch(_)
            | Request::Describe(_)
            | Request::List(_)
            | Request::ConsumerHeartbeat(_)
            | Request::ConsumerDescribe(_)
            | Request::ShareHeartbeat(..)
            | Request::ShareDescribe(_)
            | Request::ShareOffsets(_)
            | Request::StreamsHeartbeat(..)
            | Request::StreamsDescribe(_) => false,
        }
    }
}

/// The client that sent a request, as shown in group descriptions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The client ID from the request header, or empty if absent.
    pub client_id: Arc<str>,
    /// The client's address in Kafka's format, such as `/127.0.0.1`.
    pub client_host: Arc<str>,
}

/// JoinGroup, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinGroup {
    /// The group.
    pub group: Arc<str>,
    /// The client that sent the request.
    pub identity: Identity,
    /// The member ID, or empty on the first join.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The protocol type, such as `consumer` or `connect`.
    pub protocol_type: Arc<str>,
    /// The supported protocols in order of preference, each with its metadata for the leader.
    pub protocols: Vec<(Arc<str>, Bytes)>,
    /// The session timeout in milliseconds.
    pub session_timeout_ms: i32,
    /// The rebalance timeout in milliseconds. Version 0 uses the session timeout.
    pub rebalance_timeout_ms: i32,
    /// Whether a new dynamic member must first obtain a member ID (version 4 and later, KIP-394).
    pub requires_known_member_id: bool,
    /// Whether a returning static leader supports skipping the assignment (version 9 and later,
    /// KIP-814).
    pub can_skip_assignment: bool,
    /// The reason for joining, for logging.
    pub reason: Option<Arc<str>>,
    /// Whether the member's subscription names a topic that the requester is not authorized to
    /// describe. This does not matter in a classic group, but the assignments of a
    /// consumer-protocol group would reveal whether the topic exists.
    pub has_denied_topics: bool,
}

/// SyncGroup, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct SyncGroup {
    /// The group.
    pub group: Arc<str>,
    /// The generation that the member joined.
    pub generation: i32,
    /// The member.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The protocol type, which must match the group's (version 5 and later).
    pub protocol_type: Option<Arc<str>>,
    /// The protocol name, which must match the group's (version 5 and later).
    pub protocol_name: Option<Arc<str>>,
    /// Each member's assignment. Sent only by the leader.
    pub assignments: Vec<(Arc<str>, Bytes)>,
}

/// Heartbeat, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct Heartbeat {
    /// The group.
    pub group: Arc<str>,
    /// The member's generation.
    pub generation: i32,
    /// The member.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
}

/// LeaveGroup, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct LeaveGroup {
    /// The group.
    pub group: Arc<str>,
    /// The members to remove. Exactly one before version 3.
    pub members: Vec<LeavingMember>,
}

/// A member in a LeaveGroup request.
#[derive(Debug, Clone, PartialEq)]
pub struct LeavingMember {
    /// The member ID, which may be empty for a static member.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The reason for leaving, for logging.
    pub reason: Option<Arc<str>>,
}

/// A reference to a topic in a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicRef {
    /// A topic name.
    Name(Arc<str>),
    /// A topic ID, in the versions that support it.
    Id(Uuid),
}

/// OffsetCommit, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct CommitOffsets {
    /// The group.
    pub group: Arc<str>,
    /// The generation, or the member epoch in the consumer protocol. Negative for a non-member.
    pub generation_or_epoch: i32,
    /// The member ID, or empty for a non-member.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The retention time (versions 2 to 4), or `None` for the broker's default.
    pub retention_ms: Option<i64>,
    /// Whether the request version supports member epochs: OffsetCommit from version 9, which
    /// consumer-protocol members require, and TxnOffsetCommit from version 6.
    pub supports_member_epochs: bool,
    /// The transaction, if the offsets take effect only when it commits.
    pub transaction: Option<CommitTransaction>,
    /// The offsets to commit.
    pub offsets: Vec<OffsetToCommit>,
}

impl CommitOffsets {
    /// Returns whether the commit is transactional, and its sender understands ILLEGAL_GENERATION
    /// but neither STALE_MEMBER_EPOCH nor GROUP_ID_NOT_FOUND (KIP-1319).
    pub(crate) fn is_from_older_producer(&self) -> bool {
        self.transaction.is_some() && !self.supports_member_epochs
    }
}

/// The transaction that an offset commit belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitTransaction {
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// When the broker began to verify the transaction, on its monotonic clock. With this and the
    /// next field the broker rejects a commit that arrives after its transaction has ended; the
    /// state machine ignores both.
    pub verified_ns: u64,
    /// The epoch of the transaction coordinator that verified the transaction.
    pub coordinator_epoch: i32,
}

/// An offset to commit.
#[derive(Debug, Clone, PartialEq)]
pub struct OffsetToCommit {
    /// The topic.
    pub topic: TopicRef,
    /// The partition.
    pub partition: i32,
    /// The next offset to read.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1 if unknown.
    pub leader_epoch: i32,
    /// The application's commit metadata.
    pub metadata: Option<Arc<str>>,
}

/// OffsetFetch for one group, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchOffsets {
    /// The group.
    pub group: Arc<str>,
    /// The requesting member's ID (version 9 and later).
    pub member: Option<Arc<str>>,
    /// The member epoch (version 9 and later), or negative if absent.
    pub member_epoch: i32,
    /// The offsets to fetch.
    pub wanted: OffsetSelection,
    /// Whether partitions with pending transactional offsets must return an error.
    pub require_stable: bool,
}

/// The partitions selected by an OffsetFetch.
#[derive(Debug, Clone, PartialEq)]
pub enum OffsetSelection {
    /// All partitions for which the group has offsets.
    All,
    /// These partitions, in this order.
    Of(Vec<(TopicRef, Vec<i32>)>),
}

/// OffsetDelete.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteOffsets {
    /// The group.
    pub group: Arc<str>,
    /// The partitions by topic name. Results use the same order.
    pub topics: Vec<(Arc<str>, Vec<i32>)>,
}

/// The filters of ListGroups. Matching ignores case, and an empty filter matches everything.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ListGroups {
    /// Kafka's names of states, such as `Stable`.
    pub states: Vec<Arc<str>>,
    /// Kafka's names of types: `classic`, `consumer`.
    pub types: Vec<Arc<str>>,
}

/// ConsumerGroupHeartbeat, all versions.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerHeartbeat {
    /// The group.
    pub group: Arc<str>,
    /// The client that sent the request.
    pub identity: Identity,
    /// The member ID. In version 0, an empty ID lets the coordinator generate one.
    pub member: Arc<str>,
    /// The member epoch: 0 to join, -1 to leave, -2 for a static member to leave temporarily.
    pub member_epoch: i32,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The member's rack.
    pub rack: Option<Arc<str>>,
    /// The rebalance timeout in milliseconds, or -1 if unchanged.
    pub rebalance_timeout_ms: i32,
    /// The subscribed topic names, or `None` if unchanged.
    pub topic_names: Option<Vec<Arc<str>>>,
    /// The subscribed regular expression (RE2). `None` if unchanged, and empty to remove it.
    pub topic_regex: Option<Arc<str>>,
    /// The server-side assignor, or `None` if unchanged.
    pub assignor: Option<Arc<str>>,
    /// The partitions that the member owns, or `None` if unchanged since its last heartbeat.
    pub owned: Option<Vec<(Uuid, Vec<i32>)>>,
    /// Whether the member ID may be empty on a join (version 0).
    pub allows_empty_member_id: bool,
    /// An identifier of the requester's permissions, or `None` if the requester may describe every
    /// topic. Members share the list of topics that match a regular expression only if this value
    /// is the same.
    pub access_scope: Option<Arc<str>>,
    /// The topics that match the member's regular expression. The caller sets this when it repeats
    /// the request after [`crate::GroupError::UnresolvedRegex`].
    pub regex_matches: Option<RegexMatches>,
}

/// The topics that match a regular expression and that the requester may describe.
#[derive(Debug, Clone, PartialEq)]
pub struct RegexMatches {
    /// The expression.
    pub regex: Arc<str>,
    /// The names, in ascending order.
    pub topics: Vec<Arc<str>>,
    /// The version of the metadata (topics and ACLs) that was used.
    pub metadata_version: u64,
}
