//! The group coordinator's replies.
//!
//! A [`Reply`] does not depend on the API version; the broker converts it to the Kafka response.
//! One request can name many groups, and each reply copies a group's state. [`Reply::state_bytes`]
//! therefore estimates the size of that copy, so that the broker can limit the memory of one
//! response.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::kafka::flexible::Field as _;
use tailwater_codec::messages::{
    DescribedShareGroup, DescribedStreamsGroup, ShareGroupHeartbeatResponse,
};
use uuid::Uuid;

use crate::error::GroupError;
use crate::request::TopicRef;
use crate::{ShareOffset, ShareState, StreamsHeartbeatReply};

/// The reply to a [`Request`](crate::Request). Each request variant has a corresponding reply
/// variant.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// The reply to `Join`.
    Joined(Result<Joined, JoinRejection>),
    /// The reply to `Sync`.
    Synced(Result<Synced, GroupError>),
    /// The reply to `Heartbeat`.
    Heartbeat(Result<(), GroupError>),
    /// The reply to `Leave`: a group-level error, or one result per member in request order.
    Left(Result<Vec<MemberResult>, GroupError>),
    /// The reply to `Commit`: one result per offset in request order.
    Committed(Vec<Result<(), GroupError>>),
    /// The reply to `Fetch`.
    Fetched(Result<FetchedOffsets, GroupError>),
    /// The reply to `DeleteOffsets`: one result per partition in request order.
    OffsetsDeleted(Result<Vec<Result<(), GroupError>>, GroupError>),
    /// The reply to `Describe`.
    Described(Result<Description, GroupError>),
    /// The reply to `List`.
    Listed(Vec<Listed>),
    /// The reply to `Delete`.
    Deleted(Result<(), GroupError>),
    /// The reply to `ConsumerHeartbeat`.
    ConsumerHeartbeat(Result<ConsumerHeartbeatReply, GroupError>),
    /// The reply to `ConsumerDescribe`.
    ConsumerDescribed(Result<ConsumerDescription, GroupError>),
    /// The reply to `ShareHeartbeat`.
    ShareHeartbeat(Result<ShareGroupHeartbeatResponse, GroupError>),
    /// The reply to `ShareDescribe`.
    ShareDescribed(Result<DescribedShareGroup, GroupError>),
    /// The reply to `ShareOffsets`, or to `ChangeShareOffsets` with the offsets from before the
    /// change.
    ShareOffsets(Result<Vec<ShareOffset>, GroupError>),
    /// The reply to `ShareState`.
    ShareState(Result<ShareState, GroupError>),
    /// The reply to `StreamsHeartbeat`.
    StreamsHeartbeat(Result<Box<StreamsHeartbeatReply>, GroupError>),
    /// The reply to `StreamsDescribe`.
    StreamsDescribed(Result<DescribedStreamsGroup, GroupError>),
}

/// The estimated memory for one member, topic or offset, excluding its strings. It covers both the
/// coordinator's reply and the Kafka response built from that reply.
const ENTRY_BYTES: usize = 160;

/// The estimated memory of a group's description, as a multiple of its encoded size.
const DECODED_SIZE_FACTOR: usize = 4;

/// Estimates the memory for the description of a streams group.
fn streams_group_bytes(group: &DescribedStreamsGroup) -> usize {
    // Count each config and tag as an entry. An empty pair of strings takes far more memory than
    // its three encoded bytes.
    let mut entries = 0;
    let subtopologies = group
        .topology
        .iter()
        .flat_map(|topology| &topology.subtopologies)
        .flatten();
    for subtopology in subtopologies {
        for topic in subtopology
            .state_changelog_topics
            .iter()
            .chain(&subtopology.repartition_source_topics)
        {
            entries += 1 + topic.topic_configs.len();
        }
    }
    for member in &group.members {
        entries += 1 + member.client_tags.len();
    }

    DECODED_SIZE_FACTOR * group.encoded(0).len() + ENTRY_BYTES * entries
}

impl Reply {
    /// Estimates the memory taken by the group state that is copied into a read-only reply and into
    /// the Kafka response built from it.
    pub fn state_bytes(&self) -> usize {
        match self {
            Reply::Fetched(Ok(fetched)) => fetched.bytes(),
            Reply::Described(Ok(group)) => {
                let members = group.members.iter().map(ClassicMember::bytes);
                group.protocol_type.len() + group.protocol.len() + members.sum::<usize>()
            }
            Reply::ConsumerDescribed(Ok(group)) => {
                group.members.iter().map(ConsumerMember::bytes).sum()
            }
            Reply::ShareDescribed(Ok(group)) => DECODED_SIZE_FACTOR * group.encoded(0).len(),
            Reply::StreamsDescribed(Ok(group)) => streams_group_bytes(group),
            Reply::ShareOffsets(Ok(offsets)) => 2 * ENTRY_BYTES * offsets.len(),
            Reply::ShareState(Ok(state)) => 2 * size_of_val(&state.batches[..]),
            Reply::Fetched(Err(_))
            | Reply::Described(Err(_))
            | Reply::ConsumerDescribed(Err(_))
            | Reply::ShareDescribed(Err(_))
            | Reply::StreamsDescribed(Err(_))
            | Reply::ShareOffsets(Err(_))
            | Reply::ShareState(Err(_)) => 0,
            // These replies need no accounting: each either occurs only once per request, or is no
            // larger than its request.
            Reply::Joined(_)
            | Reply::Synced(_)
            | Reply::Heartbeat(_)
            | Reply::Left(_)
            | Reply::Committed(_)
            | Reply::OffsetsDeleted(_)
            | Reply::Listed(_)
            | Reply::Deleted(_)
            | Reply::ConsumerHeartbeat(_)
            | Reply::ShareHeartbeat(_)
            | Reply::StreamsHeartbeat(_) => 0,
        }
    }

    /// Returns whether a coordinator-wide limit caused all or part of the request to be rejected.
    pub fn is_at_limit(&self) -> bool {
        match self {
            Reply::Joined(Err(JoinRejection { error, .. }))
            | Reply::Synced(Err(error))
            | Reply::ConsumerHeartbeat(Err(error))
            | Reply::ShareHeartbeat(Err(error))
            | Reply::ShareState(Err(error))
            | Reply::StreamsHeartbeat(Err(error)) => error.is_limit(),
            Reply::Committed(results) => {
                let mut errors = results.iter().filter_map(|result| result.as_ref().err());
                errors.any(GroupError::is_limit)
            }
            _ => false,
        }
    }
}

/// The reply to a rejected JoinGroup request.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinRejection {
    /// Why the request was rejected.
    pub error: GroupError,
    /// The member ID, which may be empty. With `MemberIdRequired` it is the ID to rejoin with.
    pub member: Arc<str>,
}

/// The result of a successful JoinGroup.
#[derive(Debug, Clone, PartialEq)]
pub struct Joined {
    /// The group's generation.
    pub generation: i32,
    /// The group's protocol type.
    pub protocol_type: Option<Arc<str>>,
    /// The selected protocol (assignor).
    pub protocol_name: Option<Arc<str>>,
    /// The leader's member ID.
    pub leader: Arc<str>,
    /// Whether the leader must skip computing the assignment (KIP-814).
    pub skip_assignment: bool,
    /// The ID of the member that joined.
    pub member: Arc<str>,
    /// All members if the recipient is the leader, otherwise empty.
    pub members: Vec<JoinedMember>,
}

/// A member in the leader's JoinGroup response.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinedMember {
    /// The member ID.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The member's metadata for the selected protocol.
    pub metadata: Bytes,
}

/// The result of a successful SyncGroup.
#[derive(Debug, Clone, PartialEq)]
pub struct Synced {
    /// The group's protocol type.
    pub protocol_type: Option<Arc<str>>,
    /// The selected protocol (assignor).
    pub protocol_name: Option<Arc<str>>,
    /// The member's assignment from the leader.
    pub assignment: Bytes,
}

/// The LeaveGroup result for one member.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberResult {
    /// The member ID from the request.
    pub member: Arc<str>,
    /// The instance ID from the request.
    pub instance: Option<Arc<str>>,
    /// Whether the member was removed.
    pub result: Result<(), GroupError>,
}

/// Offsets of a group, by topic.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FetchedOffsets {
    /// The topics in request order, or sorted by name if all were requested.
    pub topics: Vec<(TopicRef, Vec<FetchedOffset>)>,
}

/// A committed offset.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchedOffset {
    /// The partition.
    pub partition: i32,
    /// The offset, or -1 if none was committed.
    pub offset: i64,
    /// The committed leader epoch, or -1 if absent.
    pub leader_epoch: i32,
    /// The committed metadata, which is empty if no offset was committed.
    pub metadata: Option<Arc<str>>,
    /// The partition-level error, if any.
    pub error: Option<GroupError>,
}

/// One entry of a ListGroups response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The group ID.
    pub group: Arc<str>,
    /// The protocol type, or empty if the group has none.
    pub protocol_type: Arc<str>,
    /// Kafka's name for the group state.
    pub state: &'static str,
    /// Kafka's name for the group type.
    pub kind: &'static str,
    /// The principals to which the group is charged, its owner first. Empty if it has no owner.
    pub holdings: Vec<Holding>,
}

/// The part of a group's memory that is charged to one principal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holding {
    /// The principal, such as `User:alice`.
    pub principal: Arc<str>,
    /// The estimated memory.
    pub bytes: u64,
}

impl Listed {
    /// All possible values of [`Self::state`] and [`Self::kind`].
    pub const STATES_AND_TYPES: &[&str] = &[
        "Empty",
        "PreparingRebalance",
        "CompletingRebalance",
        "Assigning",
        "Reconciling",
        "Stable",
        "Dead",
        "NotReady",
        "classic",
        "consumer",
        "share",
        "streams",
    ];
}

/// One entry of a DescribeGroups response.
#[derive(Debug, Clone, PartialEq)]
pub struct Description {
    /// Kafka's name for the group state.
    pub state: &'static str,
    /// The protocol type.
    pub protocol_type: Arc<str>,
    /// The selected protocol, or empty if there is none.
    pub protocol: Arc<str>,
    /// The members.
    pub members: Vec<ClassicMember>,
}

/// A member in a DescribeGroups response.
#[derive(Debug, Clone, PartialEq)]
pub struct ClassicMember {
    /// The member ID.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The client ID.
    pub client_id: Arc<str>,
    /// The client's address.
    pub client_host: Arc<str>,
    /// The member's metadata for the selected protocol.
    pub metadata: Bytes,
    /// The member's assignment.
    pub assignment: Bytes,
}

/// Partitions of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicAssignment {
    /// The topic ID.
    pub topic: Uuid,
    /// The topic name.
    pub name: Arc<str>,
    /// The partitions, ascending.
    pub partitions: Vec<i32>,
}

/// The result of a successful ConsumerGroupHeartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerHeartbeatReply {
    /// The member's id.
    pub member: Arc<str>,
    /// The member epoch.
    pub member_epoch: i32,
    /// The heartbeat interval in milliseconds.
    pub heartbeat_interval_ms: i32,
    /// The member's assignment, or `None` if it is unchanged.
    pub assignment: Option<Vec<(Uuid, Vec<i32>)>>,
}

/// One entry of a ConsumerGroupDescribe response.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerDescription {
    /// Kafka's name for the group state.
    pub state: &'static str,
    /// The group's epoch.
    pub group_epoch: i32,
    /// The epoch of the target assignment.
    pub assignment_epoch: i32,
    /// The assignor.
    pub assignor: Arc<str>,
    /// The members.
    pub members: Vec<ConsumerMember>,
}

/// A member in a ConsumerGroupDescribe response.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerMember {
    /// The member ID.
    pub member: Arc<str>,
    /// The instance ID of a static member.
    pub instance: Option<Arc<str>>,
    /// The member's rack.
    pub rack: Option<Arc<str>>,
    /// The member epoch.
    pub member_epoch: i32,
    /// The client ID.
    pub client_id: Arc<str>,
    /// The client's address.
    pub client_host: Arc<str>,
    /// The subscribed topic names.
    pub topic_names: Vec<Arc<str>>,
    /// The subscribed topic regular expression.
    pub topic_regex: Option<Arc<str>>,
    /// The current assignment.
    pub assignment: Vec<TopicAssignment>,
    /// The target assignment.
    pub target: Vec<TopicAssignment>,
    /// Whether the member uses the classic protocol.
    pub classic: bool,
}

fn optional_bytes(text: Option<&Arc<str>>) -> usize {
    text.map_or(0, |text| text.len())
}

impl FetchedOffsets {
    fn bytes(&self) -> usize {
        let topic_bytes = |(topic, offsets): &(TopicRef, Vec<FetchedOffset>)| {
            let name_bytes = match topic {
                TopicRef::Name(name) => name.len(),
                TopicRef::Id(_) => 0,
            };
            let offset_bytes =
                |offset: &FetchedOffset| ENTRY_BYTES + optional_bytes(offset.metadata.as_ref());
            ENTRY_BYTES + name_bytes + offsets.iter().map(offset_bytes).sum::<usize>()
        };
        self.topics.iter().map(topic_bytes).sum()
    }
}

impl ClassicMember {
    fn bytes(&self) -> usize {
        let ids = self.member.len() + optional_bytes(self.instance.as_ref());
        let client = self.client_id.len() + self.client_host.len();
        2 * ENTRY_BYTES + ids + client + self.metadata.len() + self.assignment.len()
    }
}

impl ConsumerMember {
    fn bytes(&self) -> usize {
        let required = [&self.member, &self.client_id, &self.client_host];
        let optional = [&self.instance, &self.rack, &self.topic_regex];
        let texts = required.into_iter().chain(optional.into_iter().flatten());
        let texts = texts.chain(&self.topic_names);
        let topics = self.assignment.iter().chain(&self.target);
        let topic_bytes = |topic: &TopicAssignment| {
            ENTRY_BYTES + topic.name.len() + size_of_val(&topic.partitions[..])
        };
        let text_bytes = |text: &Arc<str>| ENTRY_BYTES / 2 + text.len();
        texts.map(text_bytes).chain(topics.map(topic_bytes)).sum()
    }
}
