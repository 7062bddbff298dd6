//! What a coordinator answers.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use crate::error::GroupError;
use crate::request::TopicRef;

/// The reply to a [`Request`](crate::Request), of the variant of the same name.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// To `Join`. An error may come with the member's id.
    Joined(Result<Joined, (GroupError, Arc<str>)>),
    /// To `Sync`.
    Synced(Result<Synced, GroupError>),
    /// To `Heartbeat`.
    Heartbeat(Result<(), GroupError>),
    /// To `Leave`: of the group, or of each member in the order of the request.
    Left(Result<Vec<MemberResult>, GroupError>),
    /// To `Commit`: of each offset, in the order of the request.
    Committed(Vec<Result<(), GroupError>>),
    /// To `Fetch`.
    Fetched(Result<FetchedOffsets, GroupError>),
    /// To `DeleteOffsets`: of each partition, in the order of the request.
    OffsetsDeleted(Result<Vec<Result<(), GroupError>>, GroupError>),
    /// To `Describe`.
    Described(Result<Description, GroupError>),
    /// To `List`.
    Listed(Vec<Listed>),
    /// To `Delete`.
    Deleted(Result<(), GroupError>),
    /// To `ConsumerHeartbeat`.
    ConsumerHeartbeat(Result<ConsumerHeartbeatReply, GroupError>),
    /// To `ConsumerDescribe`.
    ConsumerDescribed(Result<ConsumerDescription, GroupError>),
}

/// The estimate for one member, topic or offset in a reply and in the response made from it, without its strings.
const ENTRY_BYTES: usize = 160;

impl Reply {
    /// Estimates the bytes of group state that a read-only reply and the response made from it hold.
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
            Reply::Fetched(Err(_))
            | Reply::Described(Err(_))
            | Reply::ConsumerDescribed(Err(_)) => 0,
            // These cannot be repeated within one request, or are no larger than their request.
            Reply::Joined(_)
            | Reply::Synced(_)
            | Reply::Heartbeat(_)
            | Reply::Left(_)
            | Reply::Committed(_)
            | Reply::OffsetsDeleted(_)
            | Reply::Listed(_)
            | Reply::Deleted(_)
            | Reply::ConsumerHeartbeat(_) => 0,
        }
    }

    /// Whether a bound of the machine is why all of it, or a part, was refused.
    pub fn is_at_limit(&self) -> bool {
        match self {
            Reply::Joined(Err((error, _)))
            | Reply::Synced(Err(error))
            | Reply::ConsumerHeartbeat(Err(error)) => error.is_limit(),
            Reply::Committed(results) => {
                let mut errors = results.iter().filter_map(|result| result.as_ref().err());
                errors.any(GroupError::is_limit)
            }
            _ => false,
        }
    }
}

/// A join that succeeded.
#[derive(Debug, Clone, PartialEq)]
pub struct Joined {
    /// The group's generation.
    pub generation: i32,
    /// The group's protocol type.
    pub protocol_type: Option<Arc<str>>,
    /// The assignor all members have.
    pub protocol_name: Option<Arc<str>>,
    /// The member that assigns.
    pub leader: Arc<str>,
    /// Whether the leader need not assign.
    pub skip_assignment: bool,
    /// The member that joined.
    pub member: Arc<str>,
    /// All members, for the leader; empty for others.
    pub members: Vec<JoinedMember>,
}

/// A member as the leader sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinedMember {
    /// Its id.
    pub member: Arc<str>,
    /// A static member's id.
    pub instance: Option<Arc<str>>,
    /// What it told for the chosen assignor.
    pub metadata: Bytes,
}

/// A sync that succeeded.
#[derive(Debug, Clone, PartialEq)]
pub struct Synced {
    /// The group's protocol type.
    pub protocol_type: Option<Arc<str>>,
    /// The chosen assignor.
    pub protocol_name: Option<Arc<str>>,
    /// What the leader gave the member.
    pub assignment: Bytes,
}

/// What became of one that leaves.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberResult {
    /// As asked.
    pub member: Arc<str>,
    /// As asked.
    pub instance: Option<Arc<str>>,
    /// What became of it.
    pub result: Result<(), GroupError>,
}

/// Offsets of a group, by topic.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FetchedOffsets {
    /// In the order of the request; by name where all were asked for.
    pub topics: Vec<(TopicRef, Vec<FetchedOffset>)>,
}

/// A committed offset.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchedOffset {
    /// The partition.
    pub partition: i32,
    /// The offset: -1 where none was committed.
    pub offset: i64,
    /// The leader epoch committed with it; -1 if none.
    pub leader_epoch: i32,
    /// The metadata committed with it; empty where nothing was committed.
    pub metadata: Option<Arc<str>>,
    /// Why there is none.
    pub error: Option<GroupError>,
}

/// A group as ListGroups shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Its id.
    pub group: Arc<str>,
    /// Its protocol type; empty if it has none.
    pub protocol_type: Arc<str>,
    /// Kafka's name of its state.
    pub state: &'static str,
    /// Kafka's name of its type.
    pub kind: &'static str,
}

impl Listed {
    /// Every value of [`Self::state`] and [`Self::kind`].
    pub const STATES_AND_TYPES: &[&str] = &[
        "Empty",
        "PreparingRebalance",
        "CompletingRebalance",
        "Assigning",
        "Reconciling",
        "Stable",
        "Dead",
        "classic",
        "consumer",
    ];
}

/// A group as DescribeGroups shows it.
#[derive(Debug, Clone, PartialEq)]
pub struct Description {
    /// Kafka's name of the state.
    pub state: &'static str,
    /// The protocol type.
    pub protocol_type: Arc<str>,
    /// The chosen assignor; empty while there is none.
    pub protocol: Arc<str>,
    /// The members.
    pub members: Vec<ClassicMember>,
}

/// A member as DescribeGroups shows it.
#[derive(Debug, Clone, PartialEq)]
pub struct ClassicMember {
    /// Its id.
    pub member: Arc<str>,
    /// A static member's id.
    pub instance: Option<Arc<str>>,
    /// Its client id.
    pub client_id: Arc<str>,
    /// Its address.
    pub client_host: Arc<str>,
    /// What it told for the chosen assignor.
    pub metadata: Bytes,
    /// What it was given.
    pub assignment: Bytes,
}

/// Partitions of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicAssignment {
    /// The topic.
    pub topic: Uuid,
    /// Its name, where the reply has one.
    pub name: Arc<str>,
    /// The partitions, ascending.
    pub partitions: Vec<i32>,
}

/// A heartbeat of the new protocol that succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerHeartbeatReply {
    /// The member's id.
    pub member: Arc<str>,
    /// Its epoch.
    pub member_epoch: i32,
    /// When to come again, in milliseconds.
    pub heartbeat_interval_ms: i32,
    /// What it has now; none if unchanged.
    pub assignment: Option<Vec<(Uuid, Vec<i32>)>>,
}

/// A group as ConsumerGroupDescribe shows it.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerDescription {
    /// Kafka's name of the state.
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

/// A member as ConsumerGroupDescribe shows it.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerMember {
    /// Its id.
    pub member: Arc<str>,
    /// A static member's id.
    pub instance: Option<Arc<str>>,
    /// Its rack.
    pub rack: Option<Arc<str>>,
    /// Its epoch.
    pub member_epoch: i32,
    /// Its client id.
    pub client_id: Arc<str>,
    /// Its address.
    pub client_host: Arc<str>,
    /// Topics by name.
    pub topic_names: Vec<Arc<str>>,
    /// Topics by regular expression.
    pub topic_regex: Option<Arc<str>>,
    /// What it has.
    pub assignment: Vec<TopicAssignment>,
    /// What it is to have.
    pub target: Vec<TopicAssignment>,
    /// Whether it speaks the classic protocol.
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
