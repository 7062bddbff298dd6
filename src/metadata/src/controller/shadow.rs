//! Metadata changes for shadow topics, which mirror topics of another cluster. Until it is promoted, a shadow topic is
//! created, altered and deleted along with its source topic.
//!
//! Invariant: no change in the source cluster affects a topic that has left [`Phase::Following`].

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::Controller;
use crate::BrokerError;
use crate::metadata::limits::check_name;
use crate::metadata::record::MetadataRecord;
use crate::metadata::{
    Handover, OFFSETS_TOPIC, Origin, Phase, TRANSACTIONS_TOPIC, check_topic_name,
};

/// A topic's metadata in the source cluster.
#[derive(Clone, Debug)]
pub struct SourceTopic {
    /// The topic's name, which is the same in both clusters.
    pub name: Arc<str>,
    /// The source topic's identity, with one leader epoch per partition. The epochs of partitions that already exist
    /// locally are ignored.
    pub origin: Origin,
    /// The topic's configuration, from [`crate::Broker::usable_overrides`].
    pub overrides: BTreeMap<String, String>,
}

/// Shadow topic changes. Each method returns the metadata records to apply, or none if the topic has been deleted or
/// has left the expected phase.
impl Controller {
    /// Deletes a shadow topic whose source topic was deleted.
    pub(crate) fn delete_shadow(&self, id: Uuid) -> Vec<MetadataRecord> {
        Vec::from_iter(
            self.followed(id)
                .map(|_| MetadataRecord::DeleteTopic { id }),
        )
    }

    pub(crate) fn begin_promotion(&self, id: Uuid) -> Vec<MetadataRecord> {
        let generation = self.generation;
        let promoting = |origin| in_phase(id, origin, Phase::Promoting { generation });
        Vec::from_iter(self.followed(id).map(promoting))
    }

    fn followed(&self, id: Uuid) -> Option<&Origin> {
        self.state.image().topic_by_id(id)?.followed()
    }

    /// Creates the shadow topic, or updates it to match its source.
    pub(crate) fn follow(
        &self,
        wanted: SourceTopic,
        fresh_id: fn() -> Uuid,
    ) -> Result<Vec<MetadataRecord>, BrokerError> {
        let SourceTopic {
            name,
            mut origin,
            overrides,
        } = wanted;
        check_topic_name(&name)?;
        let taken = || BrokerError::TopicAlreadyExists(name.to_string());
        if matches!(&*name, OFFSETS_TOPIC | TRANSACTIONS_TOPIC) {
            return Err(taken());
        }
        let partitions = origin.epochs.len();
        let Some(topic) = self.state.image().topic(&name) else {
            self.check_partition_limits(partitions, partitions)?;
            self.check_topic_config_size(&BTreeMap::new(), &overrides)?;
            check_name("source cluster ID", &origin.cluster_id)?;
            return Ok(vec![MetadataRecord::CreateShadow {
                id: fresh_id(),
                name,
                overrides,
                origin: Arc::new(origin),
            }]);
        };
        let is_same =
            |had: &&Origin| had.cluster_id == origin.cluster_id && had.is_topic(origin.topic_id);
        let had = topic.followed().filter(is_same).ok_or_else(taken)?;
        let added = origin.epochs.get(had.epochs.len()..).unwrap_or_default();
        self.check_partition_limits(partitions, added.len())?;
        self.check_topic_config_size(&topic.overrides, &overrides)?;
        origin.epochs = [&had.epochs, added].concat();
        if origin.topic_id.is_nil() {
            origin.topic_id = had.topic_id;
        }
        let (id, mut changes) = (topic.id, Vec::new());
        if origin != *had {
            changes.push(MetadataRecord::SetOrigin {
                id,
                origin: Arc::new(origin),
            });
        }
        if overrides != topic.overrides {
            changes.push(MetadataRecord::SetTopicOverrides { id, overrides });
        }
        Ok(changes)
    }

    pub(crate) fn raise_epochs(&self, epochs: &[(TopicPartition, i32)]) -> Vec<MetadataRecord> {
        let mut origins = BTreeMap::new();
        for (tp, epoch) in epochs {
            let Some(had) = self.followed(tp.topic) else {
                continue;
            };
            let origin = origins.entry(tp.topic).or_insert_with(|| had.clone());
            if let Some(known) = origin.epochs.get_mut(tp.partition as usize) {
                *known = (*known).max(*epoch);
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

    pub(crate) fn end_promotion(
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
