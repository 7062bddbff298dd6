//! The status of shadow topics, as a broker reports it to clients.

use serde::{Deserialize, Serialize};

/// The cluster-wide configuration key whose value is the [`Status`] as JSON. DescribeConfigs returns it only if it is
/// the only key requested.
pub const STATUS_CONFIG: &str = "shadow.status";

/// The mirroring status of a broker.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The source's bootstrap servers. `None` if the broker is not mirroring, or before the first metadata sync.
    pub source: Option<String>,
    /// An error that prevents all topics from being mirrored.
    pub problem: Option<String>,
    /// The number of groups whose offsets are synced, or `None` if offset sync is disabled.
    pub groups: Option<usize>,
    /// An error that prevents a group's offsets from being synced.
    pub groups_problem: Option<String>,
    /// The topics, sorted by name.
    pub topics: Vec<TopicStatus>,
}

/// The mirroring state of a topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TopicState {
    /// The topic could not be mirrored and has no local copy.
    #[default]
    Rejected,
    /// The topic is being mirrored.
    Following,
    /// The topic is a shadow topic, but the broker is not currently configured to mirror it.
    Paused,
    /// Promotion to a regular topic has started.
    Promoting,
    /// The topic has been promoted to a regular topic.
    Promoted,
}

/// The mirroring status of one topic. Offsets and lag are present once the source has responded for every partition.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicStatus {
    /// The topic name.
    pub topic: String,
    /// The mirroring state.
    pub state: TopicState,
    /// The bootstrap servers of the cluster that the topic was mirrored from.
    pub source: String,
    /// The local partition count.
    pub partitions: i32,
    /// The sum of the source's high watermarks.
    pub source_end: Option<i64>,
    /// The number of source offsets that have not been mirrored yet.
    pub lag_records: Option<i64>,
    /// The largest time lag of any partition in milliseconds: the age of its newest local record, or the time since the
    /// source last responded. 0 if all partitions are caught up.
    pub lag_ms: Option<u64>,
    /// How stale the reported offsets, lag and partition count may be: the age in milliseconds of the oldest response
    /// from the source cluster that they are based on.
    pub silent_ms: Option<u64>,
    /// Whether the topic has an open transaction.
    pub in_transaction: bool,
    /// An error that prevents the topic or one of its partitions from being mirrored.
    pub problem: Option<String>,
    /// A warning about source configurations that could not be copied.
    pub note: Option<String>,
    /// For each partition of a promoted topic, the first offset that was not mirrored and the number of transactions
    /// that the promotion aborted.
    pub promoted_at: Vec<(i64, i32)>,
    /// Whether committed offsets have been synced since the topic's promotion.
    pub offsets_synced: bool,
}

impl Status {
    /// Returns whether the first metadata sync has finished and every mirrored topic has a known lag or an error.
    pub fn is_complete(&self) -> bool {
        let is_reported = |topic: &TopicStatus| {
            topic.state != TopicState::Following
                || topic.lag_records.is_some()
                || topic.problem.is_some()
        };
        self.source.is_some() && self.topics.iter().all(is_reported)
    }
}
