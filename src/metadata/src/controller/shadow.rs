//! Metadata changes for shadow topics, which mirror topics of another cluster. Until it is promoted, a shadow topic is
//! created, altered and deleted along with its source topic.
//!
//! Invariant: no change in the source cluster affects a topic that has left [`Phase::Following`].

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Controller;
use crate::MetadataError;
use crate::limits::check_name;
use crate::record::MetadataRecord;
use crate::{Handover, OFFSETS_TOPIC, Origin, Phase, TRANSACTIONS_TOPIC, check_topic_name};

/// A topic's metadata in the source cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SourceTopic {
    /// The topic's name, which is the same in both clusters.
    pub name: Arc<str>,
    /// The source topic's identity, with one leader epoch per partition. The epochs of partitions that already exist
    /// locally are ignored.
    pub origin: Origin,
    /// The topic's configuration overrides, which must already be valid for this broker.
    pub overrides: BTreeMap<String, String>,
}

/// The leader epoch of a shadow partition's source.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SourceEpoch {
    /// The shadow topic's ID in this cluster.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch in the source cluster.
    pub leader_epoch: i32,
}

/// Shadow topic changes. Each method returns the metadata records to apply, or none if the topic has been deleted or
/// has left the expected phase.
impl Controller {
    /// Deletes a shadow topic whose source topic was deleted.
    pub(super) fn delete_shadow(&self, id: Uuid) -> Vec<MetadataRecord> {
        Vec::from_iter(
            self.followed(id)
                .map(|_| MetadataRecord::DeleteTopic { id }),
        )
    }

    pub(super) fn begin_promotion(&self, id: Uuid) -> Vec<MetadataRecord> {
        let generation = self.generation;
        let promoting = |origin| in_phase(id, origin, Phase::Promoting { generation });
        Vec::from_iter(self.followed(id).map(promoting))
    }

    fn followed(&self, id: Uuid) -> Option<&Origin> {
        self.state.image().topic_by_id(id)?.followed()
    }

    /// Creates the shadow topic, or updates it to match its source.
    pub(super) fn sync_shadow(
        &self,
        source: SourceTopic,
        new_topic_id: Uuid,
    ) -> Result<Vec<MetadataRecord>, MetadataError> {
        let SourceTopic {
            name,
            mut origin,
            overrides,
        } = source;
        if self.state.image().cluster().is_some() {
            let message = "A cluster cannot have shadow topics.";
            return Err(MetadataError::InvalidRequest(message.to_owned()));
        }
        check_topic_name(&name)?;
        let already_exists = || MetadataError::TopicAlreadyExists(name.to_string());
        if matches!(&*name, OFFSETS_TOPIC | TRANSACTIONS_TOPIC) {
            return Err(already_exists());
        }
        let partitions = origin.epochs.len();
        let Some(topic) = self.state.image().topic(&name) else {
            self.check_partition_limits(partitions, partitions)?;
            self.check_topic_config_size(&BTreeMap::new(), &overrides)?;
            check_name("source cluster ID", &origin.cluster_id)?;
            return Ok(vec![MetadataRecord::CreateShadow {
                id: new_topic_id,
                name,
                overrides,
                origin: Arc::new(origin),
            }]);
        };
        let is_same = |current: &&Origin| {
            current.cluster_id == origin.cluster_id && current.is_topic(origin.topic_id)
        };
        let current = topic
            .followed()
            .filter(is_same)
            .ok_or_else(already_exists)?;
        let added = origin
            .epochs
            .get(current.epochs.len()..)
            .unwrap_or_default();
        self.check_partition_limits(partitions, added.len())?;
        self.check_topic_config_size(&topic.overrides, &overrides)?;
        origin.epochs = [&current.epochs, added].concat();
        if origin.topic_id.is_nil() {
            origin.topic_id = current.topic_id;
        }
        let (id, mut records) = (topic.id, Vec::new());
        if origin != *current {
            records.push(MetadataRecord::SetOrigin {
                id,
                origin: Arc::new(origin),
            });
        }
        if overrides != topic.overrides {
            records.push(MetadataRecord::SetTopicOverrides { id, overrides });
        }
        Ok(records)
    }

    pub(super) fn raise_epochs(&self, epochs: &[SourceEpoch]) -> Vec<MetadataRecord> {
        let mut origins = BTreeMap::new();
        for source in epochs {
            let Some(current) = self.followed(source.topic_id) else {
                continue;
            };
            let origin = origins
                .entry(source.topic_id)
                .or_insert_with(|| current.clone());
            if let Some(known) = origin.epochs.get_mut(source.partition as usize) {
                *known = (*known).max(source.leader_epoch);
            }
        }
        origins
            .into_iter()
            .map(|(id, origin)| MetadataRecord::SetOrigin {
                id,
                origin: Arc::new(origin),
            })
            .collect()
    }

    pub(super) fn end_promotion(
        &self,
        id: Uuid,
        handovers: Vec<Handover>,
    ) -> Option<MetadataRecord> {
        let origin = self.state.image().topic_by_id(id)?.shadow()?;
        let Phase::Promoting { generation } = origin.phase else {
            return None;
        };
        let promoted = Phase::Promoted {
            generation,
            handovers,
        };
        Some(in_phase(id, origin, promoted))
    }
}

fn in_phase(id: Uuid, origin: &Origin, phase: Phase) -> MetadataRecord {
    MetadataRecord::SetOrigin {
        id,
        origin: Arc::new(Origin {
            phase,
            ..origin.clone()
        }),
    }
}
