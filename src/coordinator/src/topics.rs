//! The topic metadata that is visible to coordinators.

use uuid::Uuid;

/// The current metadata of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicInfo {
    /// The topic ID.
    pub id: Uuid,
    /// The partition count.
    pub partitions: i32,
}

/// A read-only view of the current topic metadata.
pub trait Topics {
    /// Looks up a topic by name.
    fn by_name(&self, name: &str) -> Option<TopicInfo>;
    /// Returns the name of the topic with this ID.
    fn name_of(&self, id: Uuid) -> Option<&str>;
    /// Returns a version that increases whenever a topic is created, deleted or expanded, and
    /// whenever ACLs change.
    fn version(&self) -> u64;

    /// Returns a numeric configuration of a group, such as `share.session.timeout.ms`, or else the
    /// broker's default for it.
    fn group_setting(&self, _group: &str, _key: &str) -> Option<i32> {
        None
    }
}
