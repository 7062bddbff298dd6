//! What a broker reports to clients and to other nodes about the copying of topics from another
//! cluster. The status has three levels: the connection to that cluster, its topics, and their
//! partitions.
//!
//! - A *link* is such a connection, and the other cluster is its *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - A *promotion* makes a mirror writable.
//! - A *switchover* is a planned promotion, for which the source topic is first made read-only.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{TopicPrefixes, TopicRevision};
use crate::Handover;

/// The status of one link.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkStatus {
    /// The link's name.
    pub link: String,
    /// The source's bootstrap servers.
    pub source: String,
    /// The source's cluster ID, once it has responded.
    pub source_cluster_id: Option<String>,
    /// The mapping between the topics' names here, which this status uses, and on the source.
    pub prefixes: TopicPrefixes,
    /// Whether the link is paused.
    pub paused: bool,
    /// An error that is not specific to a topic or group, such as an unreachable source or node.
    pub problem: Option<String>,
    /// The number of groups whose offsets are synced, or `None` if the link syncs none.
    pub groups: Option<usize>,
    /// An error that prevents a group's offsets from being synced.
    pub groups_problem: Option<String>,
    /// The time in ms since the source had the group offsets that were last committed here. `None`
    /// if a node has committed none since its startup.
    pub groups_age_ms: Option<u64>,
    /// Whether newer group offsets wait for a mirror. `notes` or `groups_problem` names it.
    pub are_groups_waiting: bool,
    /// Warnings about groups and ACLs that differ from the source.
    pub notes: Vec<String>,
    /// The topics, sorted by name.
    pub topics: Vec<TopicStatus>,
}

/// The state of a topic in its link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TopicState {
    /// The source topic cannot be mirrored.
    #[default]
    Rejected,
    /// The topic is being mirrored.
    Following,
    /// The topic is a mirror, but its link is paused or no longer selects it.
    Paused,
    /// Mirroring has stopped, because the mirror has records that the source has lost.
    Held,
    /// Promotion has started. The partitions' leaders complete it.
    Promoting,
    /// The topic has been promoted, and accepts producers.
    Promoted,
    /// The topic is a local one that is read-only for a switchover.
    Frozen,
}

/// A state of the source topic that leaves no side writable, or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceConflict {
    /// The local topic is a mirror, and the source topic is frozen or mirrors it.
    ReadOnly,
    /// The local topic was promoted in a switchover, but the source topic does not mirror it.
    NotReversed,
    /// The local topic has failed over, and the source topic no longer ends at the handovers.
    Diverged,
}

/// The status of one topic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicStatus {
    /// The topic's name.
    pub topic: String,
    /// The local topic's ID; nil if the topic is rejected.
    pub topic_id: Uuid,
    /// The ID of the topic that this one mirrors or last mirrored; nil if unknown.
    pub source_topic_id: Uuid,
    /// The topic's state.
    pub state: TopicState,
    /// The topic's [revision](super::revision_of).
    pub revision: u64,
    /// The partitions by index. `None` if no leader has reported.
    pub partitions: Vec<Option<PartitionStatus>>,
    /// Where mirroring ended in each partition of a promoted topic.
    pub handovers: Vec<Handover>,
    /// An error that prevents the topic or one of its partitions from being mirrored.
    pub problem: Option<String>,
    /// A warning about configurations or records that could not be copied.
    pub note: Option<String>,
    /// The conflict with the source topic that the last metadata sync has found.
    pub conflict: Option<SourceConflict>,
}

/// The status of one partition on its leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionStatus {
    /// The local leader epoch.
    pub leader_epoch: i32,
    /// The local log start offset.
    pub start: i64,
    /// The local high watermark.
    pub end: i64,
    /// The local last stable offset.
    pub stable_end: i64,
    /// Whether every local record is committed and no transaction is open. The `end` of a frozen
    /// topic is then final.
    pub is_settled: bool,
    /// The last known high watermark of the source. `None` if the source has not responded to this
    /// leader.
    pub source_end: Option<i64>,
    /// The age of the newest local record while the partition lags, or the time since the source
    /// last responded, in ms. 0 if it is caught up.
    pub lag_ms: u64,
    /// The time in ms since the source last confirmed `source_end` and the partition count,
    /// whichever is longer ago.
    pub silent_ms: u64,
}

impl LinkStatus {
    /// Returns the status of one topic.
    pub fn topic(&self, name: &str) -> Option<&TopicStatus> {
        let index = self
            .topics
            .binary_search_by_key(&name, |status| &status.topic)
            .ok()?;
        Some(&self.topics[index])
    }

    /// Returns the topics that are [mirrors](TopicState::is_mirror).
    pub fn mirrors(&self) -> impl Iterator<Item = &TopicStatus> {
        self.topics.iter().filter(|topic| topic.state.is_mirror())
    }

    /// Returns the sum of the mirrors' [`TopicStatus::lag_records`], if all are known.
    pub fn lag_records(&self) -> Option<i64> {
        self.mirrors().try_fold(0, |sum, topic| {
            Some(topic.lag_records()?.saturating_add(sum))
        })
    }

    /// Returns the first error of the link, its topics or its groups.
    pub fn first_problem(&self) -> Option<String> {
        let of_topic =
            |topic: &TopicStatus| Some(format!("{}: {}", topic.topic, topic.problem.as_ref()?));
        let problem = self
            .problem
            .clone()
            .or_else(|| self.topics.iter().find_map(of_topic));
        problem.or_else(|| self.groups_problem.clone())
    }

    /// Returns the first error, or else the first warning.
    pub fn first_message(&self) -> Option<String> {
        let of_topic =
            |topic: &TopicStatus| Some(format!("{}: {}", topic.topic, topic.note.as_ref()?));
        self.first_problem()
            .or_else(|| self.topics.iter().find_map(of_topic))
            .or_else(|| self.notes.first().cloned())
    }

    /// Returns the first [`LinkSummary`] that applies.
    pub fn summary(&self) -> LinkSummary {
        let has = |state| self.topics.iter().any(|topic| topic.state == state);
        if has(TopicState::Frozen) || has(TopicState::Promoting) {
            LinkSummary::Switching
        } else if self.paused {
            LinkSummary::Paused
        } else if self.first_problem().is_some() {
            LinkSummary::Failing
        } else if has(TopicState::Following) {
            LinkSummary::Mirroring
        } else {
            LinkSummary::Idle
        }
    }
}

/// The state of a whole link in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkSummary {
    /// A topic is frozen for a switchover, or is being promoted.
    Switching,
    /// The link is paused.
    Paused,
    /// The link reports a problem.
    Failing,
    /// A topic is following its source.
    Mirroring,
    /// No topic is following its source.
    Idle,
}

impl LinkSummary {
    /// Returns the word that is shown to users.
    pub fn name(self) -> &'static str {
        match self {
            Self::Switching => "switching",
            Self::Paused => "paused",
            Self::Failing => "failing",
            Self::Mirroring => "mirroring",
            Self::Idle => "idle",
        }
    }
}

impl TopicState {
    /// Returns whether the topic is a copy whose promotion has not started.
    pub fn is_mirror(self) -> bool {
        matches!(self, Self::Following | Self::Paused | Self::Held)
    }

    /// Returns the name that the state has in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Following => "following",
            Self::Paused => "paused",
            Self::Held => "held",
            Self::Promoting => "promoting",
            Self::Promoted => "promoted",
            Self::Frozen => "frozen",
        }
    }
}

impl TopicStatus {
    /// Returns the precondition that the topic still has this revision.
    pub fn precondition(&self) -> TopicRevision {
        TopicRevision {
            topic: self.topic.clone(),
            topic_id: self.topic_id,
            revision: self.revision,
        }
    }

    /// Returns the last known number of source offsets that are not committed locally, if known for
    /// every partition.
    pub fn lag_records(&self) -> Option<i64> {
        let lags = self
            .with_source_ends()?
            .map(|(partition, source_end)| source_end.saturating_sub(partition.end).max(0));
        Some(lags.fold(0, i64::saturating_add))
    }

    /// Returns the largest [`PartitionStatus::lag_ms`], if known for every partition.
    pub fn lag_ms(&self) -> Option<u64> {
        self.with_source_ends()?
            .map(|(partition, _)| partition.lag_ms)
            .max()
    }

    /// Returns the largest [`PartitionStatus::silent_ms`], if known for every partition.
    pub fn silent_ms(&self) -> Option<u64> {
        self.with_source_ends()?
            .map(|(partition, _)| partition.silent_ms)
            .max()
    }

    /// Returns the high watermarks, if every partition is [settled](PartitionStatus::is_settled).
    pub fn settled_ends(&self) -> Option<Vec<i64>> {
        if self.partitions.is_empty() {
            return None;
        }
        let settled_end = |partition: &Option<PartitionStatus>| match partition {
            Some(status) if status.is_settled => Some(status.end),
            _ => None,
        };
        self.partitions.iter().map(settled_end).collect()
    }

    /// Returns each partition with its source's high watermark, or `None` unless that is known for
    /// all partitions.
    fn with_source_ends(&self) -> Option<impl Iterator<Item = (&PartitionStatus, i64)>> {
        let reported = self.partitions.iter().flatten();
        let known = reported.filter_map(|partition| Some((partition, partition.source_end?)));
        if self.partitions.is_empty() || known.clone().count() < self.partitions.len() {
            return None;
        }
        Some(known)
    }
}
