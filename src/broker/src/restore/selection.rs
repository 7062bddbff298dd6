//! Chooses the topic of a single-topic restore. One name can belong to a live topic and to several
//! deleted topics that are still restorable.

use std::sync::Arc;

use tailwater_metadata::{MetadataState, RestorableTopic, Topic};
use tailwater_tiered::Bucket;
use uuid::Uuid;

use super::{RestoreError, load_backup, retry};
use crate::remote::backup::MetadataBackup;

/// One of the topics with a given name whose records are in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicCandidate {
    /// The topic's ID.
    pub id: Uuid,
    /// The Unix time of its deletion, or `None` if the topic is live.
    pub deleted_ms: Option<i64>,
}

/// The topic to restore.
pub(super) struct SelectedTopic {
    /// Metadata in which the topic is live.
    pub(super) state: MetadataState,
    pub(super) topic: Arc<Topic>,
    /// The Unix time of the deletion, if the topic is deleted.
    pub(super) deleted_ms: Option<i64>,
}

impl SelectedTopic {
    /// Finds the topic `name` in a backup. `id` is required if several topics have that name.
    pub(super) fn find(
        backup: &MetadataBackup,
        name: &str,
        id: Option<Uuid>,
    ) -> Result<Self, RestoreError> {
        let state = backup.state(Arc::default())?;
        let image = state.image();
        let is_wanted = |other: Uuid| id.is_none_or(|id| id == other);
        let live = image
            .topic(name)
            .filter(|topic| !topic.is_internal() && is_wanted(topic.id));
        let uploaded = live.filter(|topic| backup.is_uploaded(topic.id)).cloned();
        let mut deleted: Vec<Arc<RestorableTopic>> = image
            .restorable_topics()
            .filter(|topic| &*topic.name == name && is_wanted(topic.id))
            .cloned()
            .collect();
        deleted.sort_by_key(|topic| topic.deleted_ms);

        match (uploaded, &deleted[..]) {
            (None, []) if live.is_some() => Err(RestoreError::LocalTopic(name.to_owned())),
            (None, []) if id.is_some() => Err(RestoreError::UnknownTopicId(name.to_owned())),
            (None, []) => Err(RestoreError::UnknownTopic(name.to_owned())),
            (Some(topic), []) => Ok(Self {
                state,
                topic,
                deleted_ms: None,
            }),
            (None, [deleted]) => Ok(Self::of_deleted(state, deleted)),
            (uploaded, _) => {
                let deleted = deleted.iter().map(|topic| TopicCandidate {
                    id: topic.id,
                    deleted_ms: Some(topic.deleted_ms),
                });
                let live = uploaded.map(|topic| TopicCandidate {
                    id: topic.id,
                    deleted_ms: None,
                });
                Err(RestoreError::AmbiguousTopic {
                    name: name.to_owned(),
                    candidates: deleted.chain(live).collect(),
                })
            }
        }
    }

    fn of_deleted(state: MetadataState, deleted: &RestorableTopic) -> Self {
        let state = state.with_only_deleted_topic(deleted);
        let topic = state.image().topic_by_id(deleted.id).cloned();
        Self {
            topic: topic.expect("the topic has been added"),
            state,
            deleted_ms: Some(deleted.deleted_ms),
        }
    }
}

/// Checks, after a topic has been read, that the bucket's owner has not begun to remove its objects.
/// Partitions and journals that are gone would otherwise pass for empty. The owner backs up a purge
/// before it deletes any object.
pub(super) async fn check_not_purged(bucket: &Bucket, topic: Uuid) -> Result<(), RestoreError> {
    let backup = retry(async || load_backup(bucket).await).await?;
    if backup
        .state(Arc::default())?
        .image()
        .keeps_objects_of(topic)
    {
        Ok(())
    } else {
        Err(RestoreError::Purged)
    }
}
