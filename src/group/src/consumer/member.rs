//! A member of a consumer-protocol (KIP-848) group, and the conversions between its assignments and
//! their records.
//!
//! A [`Target`] has the partitions that the assignor wants a member to own. A [`Member`] has the
//! *current* assignment: the partitions that the member may consume now, and those that it must
//! still revoke. Each heartbeat *reconciles* the two by one step, and [`MemberState`] says what the
//! member is waiting for.

use crate::reply::TopicAssignment;
use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_coordinator::{Record, Topics};
use uuid::Uuid;

use super::memory::target_bytes;
use crate::assignor::Partitions;
use crate::records::{AssignedTopic, ConsumerMemberValue, CurrentValue, Key, TargetMemberValue};

/// The epoch of a static member that has left temporarily.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;

/// A member's partitions: for each topic ID, a map from the partition index to the member epoch at
/// which the partition was assigned.
pub(super) type Owned = BTreeMap<Uuid, BTreeMap<i32, i32>>;

/// The state of a member's reconciliation with its target assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    /// The member has its complete assignment for its epoch.
    Stable,
    /// The member must revoke partitions before it can advance to the next epoch.
    UnrevokedPartitions,
    /// The member is waiting for other members to release partitions.
    UnreleasedPartitions,
    /// An unrecognized state, written by a later version.
    Unknown,
}

impl MemberState {
    /// Returns Kafka's code for the state in a current-assignment record.
    const fn code(self) -> i8 {
        match self {
            MemberState::Stable => 0,
            MemberState::UnrevokedPartitions => 1,
            MemberState::UnreleasedPartitions => 2,
            MemberState::Unknown => 127,
        }
    }

    const fn from_code(code: i8) -> MemberState {
        match code {
            0 => MemberState::Stable,
            1 => MemberState::UnrevokedPartitions,
            2 => MemberState::UnreleasedPartitions,
            _ => MemberState::Unknown,
        }
    }
}

/// A member of a consumer-protocol group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: Arc<str>,
    /// The member's subscription and client metadata. Topic names are sorted and unique.
    pub(super) meta: ConsumerMemberValue,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    pub(super) state: MemberState,
    /// The partitions that the member may consume.
    pub(super) assigned: Owned,
    /// The partitions that the member still owns but must revoke.
    pub(super) to_revoke: Owned,
}

impl Member {
    /// Creates a member with no subscription or assignment.
    pub(super) fn new(id: Arc<str>) -> Member {
        Member {
            id,
            meta: ConsumerMemberValue {
                instance: None,
                rack: None,
                client_id: Arc::from(""),
                client_host: Arc::from(""),
                topic_names: Arc::default(),
                topic_regex: None,
                scoped_regex: None,
                rebalance_timeout_ms: -1,
                assignor: None,
                classic: None,
            },
            epoch: 0,
            previous_epoch: -1,
            state: MemberState::Stable,
            assigned: Owned::new(),
            to_revoke: Owned::new(),
        }
    }

    /// Returns the key under which the group stores the topics that match the member's regular
    /// expression, or `None` if the member has no such subscription.
    pub(super) fn regex(&self) -> Option<&Arc<str>> {
        super::regex::key_of(&self.meta)
    }

    pub(super) fn is_classic(&self) -> bool {
        self.meta.classic.is_some()
    }

    pub(super) fn is_reconciled_to(&self, target_epoch: i32) -> bool {
        self.state == MemberState::Stable && self.epoch == target_epoch
    }

    /// Sets the member epoch. The previous one is kept in case the response is lost.
    pub(super) fn move_to(&mut self, epoch: i32) {
        if self.epoch != epoch {
            self.previous_epoch = self.epoch;
            self.epoch = epoch;
        }
    }

    /// Returns the epoch at which a partition was assigned to the member, if the member owns it.
    pub(super) fn epoch_of(&self, topic: Uuid, partition: i32) -> Option<i32> {
        let epoch_in = |owned: &Owned| owned.get(&topic)?.get(&partition).copied();
        epoch_in(&self.assigned).or_else(|| epoch_in(&self.to_revoke))
    }

    /// Returns the value of the member's current-assignment record.
    pub(super) fn current(&self) -> CurrentValue {
        CurrentValue {
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            state: self.state.code(),
            assigned: topics_of_owned(&self.assigned),
            to_revoke: topics_of_owned(&self.to_revoke),
        }
    }

    /// Applies the value of the member's current-assignment record.
    pub(super) fn set_current(&mut self, value: &CurrentValue) {
        self.epoch = value.epoch;
        self.previous_epoch = value.previous_epoch;
        self.state = MemberState::from_code(value.state);
        self.assigned = owned_of_topics(&value.assigned, value.epoch);
        self.to_revoke = owned_of_topics(&value.to_revoke, value.epoch);
    }

    /// Returns the assigned partitions in the form used in responses.
    pub(super) fn assignment(&self) -> Vec<(Uuid, Vec<i32>)> {
        let lists = self.assigned.iter();
        lists
            .map(|(topic, partitions)| (*topic, partitions.keys().copied().collect()))
            .collect()
    }

    /// Like [`Member::assignment`], but includes the partitions that the member has yet to revoke.
    pub(super) fn owned(&self) -> BTreeMap<Uuid, Vec<i32>> {
        let mut owned = BTreeMap::<Uuid, Vec<i32>>::new();
        for (topic, partitions) in self.assigned.iter().chain(&self.to_revoke) {
            let indexes = owned.entry(*topic).or_default();
            indexes.extend(partitions.keys());
            indexes.sort_unstable();
        }
        owned
    }
}

fn topics_of_owned(owned: &Owned) -> Vec<AssignedTopic> {
    owned
        .iter()
        .map(|(topic, partitions)| AssignedTopic {
            topic: *topic,
            partitions: partitions.keys().copied().collect(),
            epochs: Some(partitions.values().copied().collect()),
        })
        .collect()
}

/// Converts the partitions of a record. Those without an assignment epoch get the member's `epoch`.
fn owned_of_topics(topics: &[AssignedTopic], epoch: i32) -> Owned {
    let mut owned = Owned::new();
    for topic in topics {
        let epochs = topic.epochs.as_deref().unwrap_or_default();
        let topic_partitions: BTreeMap<i32, i32> = topic
            .partitions
            .iter()
            .enumerate()
            .map(|(at, partition)| (*partition, epochs.get(at).copied().unwrap_or(epoch)))
            .collect();
        if !topic_partitions.is_empty() {
            owned.insert(topic.topic, topic_partitions);
        }
    }
    owned
}

/// A member's target assignment, with its estimated memory usage.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) partitions: Partitions,
    pub(super) bytes: u64,
}

impl Target {
    pub(super) fn new(partitions: Partitions) -> Arc<Self> {
        let bytes = target_bytes(&partitions);
        Arc::new(Self { partitions, bytes })
    }
}

/// Encodes a member's target assignment.
pub(super) fn target_record(group: &Arc<str>, member: &Arc<str>, target: &Partitions) -> Record {
    let topics = target
        .iter()
        .map(|(topic, partitions)| AssignedTopic {
            topic: *topic,
            partitions: partitions.iter().copied().collect(),
            epochs: None,
        })
        .collect();
    let group = group.clone();
    let member = member.clone();
    Key::TargetMember { group, member }.record(TargetMemberValue { topics }.encode())
}

/// Converts a record value to a target assignment.
pub(super) fn target_of_value(value: &TargetMemberValue) -> Partitions {
    value
        .topics
        .iter()
        .filter(|topic| !topic.partitions.is_empty())
        .map(|topic| (topic.topic, topic.partitions.iter().copied().collect()))
        .collect()
}

/// Resolves topic IDs to names, omitting deleted topics, and sorts the result by name.
pub(super) fn named(
    topics: &dyn Topics,
    lists: impl IntoIterator<Item = (Uuid, Vec<i32>)>,
) -> Vec<TopicAssignment> {
    let mut named = Vec::new();
    for (topic, partitions) in lists {
        if let Some(name) = topics.name_of(topic) {
            named.push(TopicAssignment {
                topic,
                name: Arc::from(name),
                partitions,
            });
        }
    }
    named.sort_by(|left, right| left.name.cmp(&right.name));
    named
}
