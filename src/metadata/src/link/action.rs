//! The steps of a switchover or failover.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// An operation on the topics of a link. Each applies to all of its topics or to none, and can be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkAction {
    /// Syncs topics and group offsets now, on every node. Succeeds only if both were read after the request arrived,
    /// and stored without an error.
    Sync,
    /// Makes local topics read-only. Open transactions can still finish.
    Freeze(Vec<String>),
    /// Makes frozen topics writable again.
    Unfreeze(Vec<String>),
    /// Stops mirroring topics, aborts their open transactions and makes them writable.
    Promote(Vec<String>),
    /// Like `Promote`, for topics whose source may have further records. They begin a new [history](super::HISTORY_CONFIG).
    Failover(Vec<String>),
    /// Turns frozen topics into mirrors of their promoted copies, without copying their records again.
    Reverse {
        /// The ID of the cluster that has the promoted copies.
        cluster_id: String,
        /// The promoted copies.
        topics: Vec<PromotedTopic>,
    },
}

/// A promoted copy of a frozen topic, with values from the [`TopicStatus`](super::TopicStatus) of the copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotedTopic {
    /// The name of both topics.
    pub topic: String,
    /// The ID of the copy.
    pub topic_id: Uuid,
    /// The ID of the frozen topic.
    pub source_topic_id: Uuid,
    /// The handover offset of each partition, which must be where the frozen partition ends.
    pub ends: Vec<i64>,
}
