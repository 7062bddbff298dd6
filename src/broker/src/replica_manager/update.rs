//! The difference between two metadata images, as far as it concerns replicas.
//!
//! Shard 0 builds one [`MetadataUpdate`] from the records of each metadata change. Every shard then
//! uses it to revisit only the affected replicas, instead of all its partitions.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_metadata::{MetadataImage, MetadataRecord};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

/// A new image, and what differs from the previous image. All shards share one update.
#[derive(Debug)]
pub(super) struct MetadataUpdate {
    pub(super) image: Arc<MetadataImage>,
    /// The partitions that are new or have a new state, or `None` if any partition may have
    /// changed.
    pub(super) partitions: Option<Vec<TopicPartition>>,
    /// The diskless partitions that have a new journal mark. If `partitions` is `None`, any may.
    pub(super) marked_partitions: Vec<TopicPartition>,
    pub(super) deleted_topics: Vec<Uuid>,
    /// The topics whose configuration, placement or origin (a mirror topic's source) has changed,
    /// or `None` if any topic may have changed.
    pub(super) reconfigured_topics: Option<BTreeSet<Uuid>>,
    /// Whether a broker's registration or the settings may have changed.
    pub(super) affects_all_leaders: bool,
}

impl MetadataUpdate {
    /// Describes the step from `before` to `image`, which `changes` caused if they are known.
    /// `log_shards` is the number of this broker's shards that own partitions.
    pub(super) fn new(
        before: &MetadataImage,
        image: Arc<MetadataImage>,
        changes: Option<Vec<MetadataRecord>>,
        log_shards: u16,
    ) -> Self {
        // Without the records, assume that everything has changed.
        let Some(changes) = changes else {
            let ids = before.topics().map(|topic| topic.id);
            return Self {
                deleted_topics: ids.filter(|id| image.topic_by_id(*id).is_none()).collect(),
                image,
                partitions: None,
                marked_partitions: Vec::new(),
                reconfigured_topics: None,
                affects_all_leaders: true,
            };
        };

        let mut partitions = Vec::new();
        let mut marked_partitions = Vec::new();
        let mut deleted_topics = Vec::new();
        let mut reconfigured = BTreeSet::new();
        let mut have_brokers_changed = false;
        for change in changes {
            match change {
                MetadataRecord::CreateTopic { id, .. }
                | MetadataRecord::CreateMirror { id, .. } => {
                    partitions.extend(added_partitions(before, &image, id));
                }
                // More partitions can also widen the topic.
                MetadataRecord::SetPartitions { id, .. } | MetadataRecord::SetOrigin { id, .. } => {
                    partitions.extend(added_partitions(before, &image, id));
                    reconfigured.insert(id);
                }
                MetadataRecord::SetPartitionStates { id, states } => {
                    let indexes = states.into_iter().map(|(index, _)| index);
                    partitions.extend(indexes.map(|index| TopicPartition::new(id, index)));
                }
                MetadataRecord::SetJournalMarks { id, marks } => {
                    let indexes = marks.into_iter().map(|(index, _)| index);
                    marked_partitions.extend(indexes.map(|index| TopicPartition::new(id, index)));
                }
                MetadataRecord::DeleteTopic { id } => deleted_topics.push(id),
                MetadataRecord::SetTopicOverrides { id, .. }
                | MetadataRecord::SetPlacement { id, .. } => {
                    reconfigured.insert(id);
                }
                MetadataRecord::SetBroker(_) | MetadataRecord::RemoveBroker { .. } => {
                    have_brokers_changed = true
                }
                // New settings are detected below.
                MetadataRecord::SetBrokerValues { .. }
                | MetadataRecord::SetBrokerConfigs { .. }
                | MetadataRecord::GrantProducerIds { .. }
                | MetadataRecord::Secure(_)
                | MetadataRecord::SetOwner { .. }
                | MetadataRecord::SetResourceConfigs { .. }
                | MetadataRecord::SetRemoteDeletion { .. }
                | MetadataRecord::KeepDeletedTopic(_)
                | MetadataRecord::SetGracePeriods(_)
                | MetadataRecord::SetFeatureLevel { .. } => {}
            }
        }

        // The settings are the defaults of all topics, so new settings can reconfigure any topic.
        // Likewise, a new number of slots can change the shards of any topic.
        let has_same_slots = before.slots(log_shards) == image.slots(log_shards);
        let has_same_settings = Arc::ptr_eq(before.settings(), image.settings());
        Self {
            image,
            partitions: Some(partitions),
            marked_partitions,
            deleted_topics,
            reconfigured_topics: (has_same_settings && has_same_slots).then_some(reconfigured),
            affects_all_leaders: have_brokers_changed || !has_same_settings,
        }
    }

    /// Returns the topics whose partitions may belong on other shards than before.
    pub(super) fn topics_to_place(&self) -> Vec<Uuid> {
        match &self.reconfigured_topics {
            Some(ids) => ids.iter().copied().collect(),
            None => self.image.topics().map(|topic| topic.id).collect(),
        }
    }
}

/// Returns the partitions that topic `id` has in `image`, but did not have `before`.
fn added_partitions(
    before: &MetadataImage,
    image: &MetadataImage,
    id: Uuid,
) -> impl Iterator<Item = TopicPartition> {
    let count = |image: &MetadataImage| image.topic_by_id(id).map_or(0, |topic| topic.partitions);
    (count(before)..count(image)).map(move |index| TopicPartition::new(id, index))
}
