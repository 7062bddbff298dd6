//! A partition's identity in group state.

use uuid::Uuid;

/// A partition, identified by topic ID because topic names can be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicIdPartition {
    /// The topic ID.
    pub topic_id: Uuid,
    /// The partition index.
    pub index: i32,
}

impl TopicIdPartition {
    /// Identifies partition `index` of a topic.
    pub const fn new(topic_id: Uuid, index: i32) -> Self {
        Self { topic_id, index }
    }
}
