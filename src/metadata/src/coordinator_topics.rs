//! Lets the coordinators look up topics and group settings in a [`MetadataImage`], through the
//! [`Topics`] trait.

use tailwater_coordinator::{TopicInfo, Topics};
use uuid::Uuid;

use crate::{MetadataImage, Topic};

impl Topics for MetadataImage {
    fn by_name(&self, name: &str) -> Option<TopicInfo> {
        self.topic(name).map(|topic| info(topic))
    }

    fn name_of(&self, id: Uuid) -> Option<&str> {
        self.topic_by_id(id).map(|topic| &*topic.name)
    }

    fn group_text(&self, group: &str, key: &str) -> Option<String> {
        self.resource_value(crate::config::ResourceKind::GROUP, group, key)
    }

    fn version(&self) -> u64 {
        // Leave out journal marks, the progress reports of diskless partitions. They change several
        // times per second, and do not affect any lookup above.
        self.version_without_marks()
    }
}

fn info(topic: &Topic) -> TopicInfo {
    TopicInfo {
        id: topic.id,
        partitions: topic.partitions,
    }
}
