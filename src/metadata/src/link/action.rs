//! The steps of a switchover or failover, which an operator's command sends to a broker as JSON.
//!
//! A link copies topics from another cluster into read-only *mirrors*. A *switchover* moves the
//! producers to the mirror without losing records: `Freeze` on the source, `Promote` on the mirror,
//! and then `Reverse` on the source. A *failover* makes the mirror writable without the source's
//! help.
//!
//! Each topic has a *revision*, a counter that the actions ending in `If` compare first. That keeps
//! a switchover and its cancellation from both succeeding, which would leave both clusters
//! writable.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Topic;

/// The hidden topic override with the topic's [revision](revision_of).
pub(crate) const REVISION_CONFIG: &str = "link.revision";

/// An operation on the topics of a link. An action applies to all of its topics or to none, and can
/// be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkAction {
    /// Syncs topics and group offsets now, on every node. Succeeds only if both were read after the
    /// request arrived, and without an error. The offsets may still wait for lagging mirrors.
    Sync,
    /// Like `Sync`, but may take longer than one request. After `REQUEST_TIMED_OUT`, the same
    /// action continues to wait for the same sync.
    ResumableSync {
        /// A random number that identifies the sync.
        id: u64,
        /// The mirrors that a switchover is about to promote. The sync succeeds only once the
        /// groups' offsets in these topics are committed here.
        switching: Vec<String>,
    },
    /// Makes local topics read-only. Open transactions can still finish.
    Freeze(Vec<String>),
    /// Makes frozen topics writable again.
    Unfreeze(Vec<String>),
    /// Stops mirroring topics, aborts their open transactions and makes them writable.
    Promote(Vec<String>),
    /// Like `Promote`, for topics whose source may have further records. They begin a new
    /// [history](super::HISTORY_CONFIG).
    Failover(Vec<String>),
    /// Turns frozen topics into mirrors of their promoted copies, without copying their records
    /// again.
    Reverse {
        /// The ID of the cluster that has the promoted copies.
        cluster_id: String,
        /// The promoted copies.
        topics: Vec<PromotedTopic>,
    },
    /// Raises the revisions of mirrors, so that no running switchover can promote them. Fails if
    /// any of them is already promoted.
    Fence(Vec<String>),
    /// Like `Promote`, if the topics still have these revisions.
    PromoteIf(Vec<TopicRevision>),
    /// Like `Unfreeze`, if the topics still have these revisions.
    UnfreezeIf(Vec<TopicRevision>),
    /// Removes the warnings from the topics' [marks](super::MirrorMarks), if they still have these
    /// revisions.
    ClearWarningsIf(Vec<TopicRevision>),
}

/// The precondition of an action, from
/// [`TopicStatus::precondition`](super::TopicStatus::precondition).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRevision {
    /// The topic's name.
    pub topic: String,
    /// The local topic's ID.
    pub topic_id: Uuid,
    /// The expected [revision](revision_of).
    pub revision: u64,
}

/// Returns a counter that every `Freeze`, `Fence` and new warning of the topic raises.
pub fn revision_of(topic: &Topic) -> u64 {
    let stored = topic.overrides.get(REVISION_CONFIG);
    stored.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// A promoted copy of a frozen topic, with values from the [`TopicStatus`](super::TopicStatus) of
/// the copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotedTopic {
    /// The name of the frozen topic.
    pub topic: String,
    /// The ID of the copy.
    pub topic_id: Uuid,
    /// The ID of the frozen topic.
    pub source_topic_id: Uuid,
    /// For each partition, the offset at which mirroring ended. The frozen partition must end there
    /// too.
    pub ends: Vec<i64>,
}
