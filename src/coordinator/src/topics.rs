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

    /// Returns a configuration of a group, such as `share.session.timeout.ms`, or else the broker's
    /// default for it.
    fn group_text(&self, _group: &str, _key: &str) -> Option<String> {
        None
    }

    /// Like [`Topics::group_text`], for a configuration of type `int`.
    fn group_setting(&self, group: &str, key: &str) -> Option<i32> {
        self.group_text(group, key)?.parse().ok()
    }
}
