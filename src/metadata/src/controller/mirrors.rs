//! Handles the requests that keep the local copies of another cluster's topics up to date. A copy
//! is created, altered and deleted along with its original, until it is made writable.
//! [`Controller::change_mirrors`] is the entry point.
//!
//! - A *link* copies topics from another cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic, with the same offsets and leader epochs.
//! - A mirror's [`Origin`] names the source topic and holds the mirroring state.
//! - A *promotion* makes a mirror writable.
//!
//! Invariant: no change in the source cluster affects a topic that has left [`Phase::Following`].

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_mutant::{self as mutant, Mutant};
use uuid::Uuid;

use super::{Controller, REQUEST_PARTITIONS_MAX, too_many_partitions};
use crate::config::{Overrides, TopicConfig, check_stored_topic, tiering};
use crate::limits::check_name;
use crate::link::{
    FAILOVER_CONFIG, FROZEN_CONFIG, HISTORY_CONFIG, LinkConfig, MirrorMarks,
    history_after_failover, is_local_config,
};
use crate::record::MetadataRecord;
use crate::request::{MirrorBatchRequest, MirrorRequest};
use crate::topic_name::{can_collide, collide};
use crate::{
    CreateTopic, Handover, MetadataError, Origin, PartitionState, Phase, Requester, Topic,
    check_topic_name,
};

/// The highest source leader epoch that is accepted. The range above it is left for local leader
/// epochs.
const SOURCE_EPOCH_MAX: i32 = i32::MAX / 2;

/// A topic's metadata in the source cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SourceTopic {
    /// The topic's name in this cluster.
    pub name: Arc<str>,
    /// The source topic's identity, with one leader epoch per partition. The epochs of partitions
    /// that already exist locally are ignored.
    pub origin: Origin,
    /// The topic's configuration overrides, which must already be valid for this broker.
    pub overrides: BTreeMap<String, String>,
}

/// The leader epoch of a mirror partition's source.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SourceEpoch {
    /// The mirror topic's ID in this cluster.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch in the source cluster.
    pub leader_epoch: i32,
    /// The local leader epoch in which the leader has truncated the log, if it has. The controller
    /// then starts a new epoch.
    pub truncated_in: Option<i32>,
}

impl Controller {
    pub(super) fn change_mirrors(
        &mut self,
        request: MirrorRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        match request {
            MirrorRequest::Sync {
                source,
                new_topic_id,
            } => self.sync_mirror(*source, new_topic_id, records)?,
            MirrorRequest::Delete(id) => self.delete_mirror(id, records)?,
            MirrorRequest::Hold(id, reason) => {
                check_name("reason", &reason)?;
                if !reason.is_empty() && self.followed(id).is_some() {
                    // A hold stops the mirroring until an operator decides. A topic that is already
                    // on hold keeps its first reason.
                    self.edit_origin(id, records, |origin| {
                        origin.held.get_or_insert(reason.into());
                    });
                }
            }
            MirrorRequest::RaiseEpochs(mut epochs) => {
                // Group the entries by topic, with at most one entry for each partition.
                epochs.retain(|epoch| epoch.leader_epoch <= SOURCE_EPOCH_MAX);
                epochs.sort_by_key(|epoch| (epoch.topic_id, epoch.partition));
                epochs.dedup_by_key(|epoch| (epoch.topic_id, epoch.partition));
                for topic_epochs in epochs.chunk_by(|a, b| a.topic_id == b.topic_id) {
                    self.raise_source_epochs(topic_epochs, records);
                }
            }
            MirrorRequest::Mark(id, marks) => self.add_marks(id, marks, records)?,
            MirrorRequest::Act { link, action } => {
                self.apply_link_action(&link, &action, records)?
            }
            MirrorRequest::SetImports(link, kind, fingerprints) => {
                self.set_imports(&link, kind, &fingerprints, records)?
            }
            MirrorRequest::EndPromotions(topics) => {
                for (id, handovers) in topics {
                    self.end_promotion(id, handovers, records);
                }
            }
        }
        Ok(())
    }

    /// Handles each request of a batch, and rejects those beyond the batch's limit.
    pub(super) fn change_mirrors_in_batch(
        &mut self,
        batch: MirrorBatchRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> Vec<Result<(), MetadataError>> {
        let capacity = MirrorBatchRequest::capacity_for(batch.requests.iter());
        let mut results = Vec::new();
        for request in batch.requests {
            results.push(if results.len() < capacity {
                self.change_mirrors(request, records)
            } else {
                Err(MetadataError::InvalidRequest(
                    "The batch is too large.".to_owned(),
                ))
            });
        }
        results
    }

    /// Deletes a mirror whose source topic was deleted, but only if its link has
    /// `on.source.loss=follow` and the mirror is not protected.
    fn delete_mirror(
        &mut self,
        id: Uuid,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let Some(topic) = self.followed(id) else {
            return Ok(());
        };
        let link = self.state.image().link(topic.link().unwrap_or_default())?;
        if link.follows_loss && !topic.config.is_protected {
            self.begin_remote_deletion(&topic, &Requester::Administrator, records)?;
            self.cancel_elections(&topic);
            self.write(MetadataRecord::DeleteTopic { id }, records);
        }
        Ok(())
    }

    /// Merges new *marks*, which are progress and warnings from the leaders, into the stored marks
    /// of a mirror's partitions.
    fn add_marks(
        &mut self,
        id: Uuid,
        mut marks: Vec<(i32, MirrorMarks)>,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let Some(topic) = self.followed(id) else {
            return Ok(());
        };
        marks.retain(|(index, _)| (0..topic.partitions).contains(index));

        // A new warning raises the topic's revision. A command that clears warnings names the
        // revision that it has seen, so it cannot clear this warning unseen.
        if marks.iter().any(|(_, new)| *new != new.without_warnings()) {
            self.raise_revision(&topic, records);
        }

        self.edit_origin(id, records, |origin| {
            for (index, new) in marks {
                let stored = origin.marks.entry(index).or_default();
                *stored = new.or(*stored);
            }
        });
        Ok(())
    }

    /// Returns a topic if a link mirrors it and its promotion has not started.
    fn followed(&self, id: Uuid) -> Option<Arc<Topic>> {
        let topic = self.state.image().topic_by_id(id);
        topic
            .filter(|topic| topic.followed().is_some() && topic.link().is_some())
            .cloned()
    }

    /// Records the changes that `edit` makes to a topic's origin, if it has one.
    pub(super) fn edit_origin(
        &mut self,
        id: Uuid,
        records: &mut Vec<MetadataRecord>,
        edit: impl FnOnce(&mut Origin),
    ) {
        let topic = self.state.image().topic_by_id(id);
        let Some(old) = topic.and_then(|topic| topic.origin.as_deref()) else {
            return;
        };

        let mut new = old.clone();
        edit(&mut new);
        if new != *old {
            self.write(
                MetadataRecord::SetOrigin {
                    id,
                    origin: Arc::new(new),
                },
                records,
            );
        }
    }

    /// Creates the mirror of a source topic, or updates the existing mirror to match the source.
    fn sync_mirror(
        &mut self,
        mut source: SourceTopic,
        new_topic_id: Uuid,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let image = self.state.image();
        let origin = &mut source.origin;
        let link = Arc::clone(image.link(&origin.link)?);
        check_topic_name(&source.name)?;
        check_name("source cluster ID", &origin.cluster_id)?;
        check_stored_topic(&source.overrides)?;
        if link.is_paused || !link.selects(&source.name) {
            return Ok(());
        }
        let is_valid_epoch = |epoch: &i32| (0..=SOURCE_EPOCH_MAX).contains(epoch);
        if origin.epochs.is_empty() || !origin.epochs.iter().all(is_valid_epoch) {
            return Err(MetadataError::InvalidRequest(
                "The source topic has invalid leader epochs.".to_owned(),
            ));
        }

        // Reset the fields that this cluster controls, whatever the request says. Also drop the
        // *local* keys, such as tiering and racks, which each cluster sets for itself.
        origin.phase = Phase::Following;
        origin.held = None;
        origin.epoch_floor = 0;
        origin.source = link.bootstrap.as_str().into();
        source.overrides.retain(|name, _| !is_local_config(name));

        let topic = image.topic(&source.name).cloned();
        let existing_partitions = topic.as_ref().map_or(0, |topic| topic.partitions as usize);
        let added = origin.epochs.len().saturating_sub(existing_partitions);
        let id = topic.as_ref().map_or(new_topic_id, |topic| topic.id);
        // Mirrors are the cluster's own, so admitting them changes no owner.
        let _ = self.admit_partitions(id, origin.epochs.len(), &Requester::Administrator)?;
        if self.is_clustered() && added > REQUEST_PARTITIONS_MAX {
            return Err(too_many_partitions());
        }

        match topic {
            Some(topic) => self.update_mirror(&topic, source, records),
            None => self.create_mirror(new_topic_id, source, &link, records),
        }
    }

    fn create_mirror(
        &mut self,
        id: Uuid,
        source: SourceTopic,
        link: &LinkConfig,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let SourceTopic {
            name,
            origin,
            mut overrides,
        } = source;
        let image = self.state.image();
        if id.is_nil() || id == origin.topic_id || image.topic_by_id(id).is_some() {
            return Err(MetadataError::InvalidRequest(format!(
                "The topic ID {id} is reserved or in use."
            )));
        }

        if can_collide(&name)
            && let Some(other) = image.topics().find(|other| collide(&other.name, &name))
        {
            return Err(MetadataError::InvalidTopic(format!(
                "Topic '{name}' collides with existing topic: {}",
                other.name
            )));
        }

        // A compacted topic can be neither tiered nor diskless, so its mirror is always local.
        if !TopicConfig::resolve(image.settings(), &overrides).compact {
            link.storage.add_to(&mut overrides);
        }
        self.check_tiering(&name, &Overrides::new(), &overrides)?;
        let _ = self.admit_topic_configs(id, &overrides, &Requester::Administrator)?;

        // In a cluster, place the replicas with the default replication factor. A diskless
        // partition has one replica.
        let mut states = Vec::new();
        if self.is_clustered() {
            let layout = CreateTopic {
                name: name.to_string(),
                num_partitions: partition_count(&origin),
                replication_factor: if tiering::is_diskless(&overrides) {
                    1
                } else {
                    -1
                },
                assignments: Vec::new(),
                configs: Vec::new(),
            };
            states = in_source_epochs(
                self.place_topic(&layout, id, layout.num_partitions, &overrides)?,
                &origin,
            );
        }

        let placement = self.first_placement(id, partition_count(&origin));
        self.write(
            MetadataRecord::CreateMirror {
                id,
                name,
                overrides,
                origin: Arc::new(origin),
            },
            records,
        );
        self.write_new_states(id, states, records);
        self.write(placement, records);
        Ok(())
    }

    /// Gives an existing mirror its source's new partitions and configuration. Fails if `topic`
    /// mirrors something else, or is not a mirror.
    fn update_mirror(
        &mut self,
        topic: &Topic,
        source: SourceTopic,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let SourceTopic {
            name,
            origin,
            mut overrides,
        } = source;

        let is_same = topic.followed().is_some_and(|current| {
            current.cluster_id == origin.cluster_id && current.is_topic(origin.topic_id)
        });
        if !is_same || topic.link().is_some_and(|link| *link != *origin.link) {
            return Err(MetadataError::TopicAlreadyExists(name.to_string()));
        }

        // Keep the overrides that are local to this cluster, except for the frozen flag. A
        // switchover first makes the old source a mirror and then unfreezes it, so the flag is
        // still here only if a power loss came between those two records.
        let local = topic.overrides.clone().into_iter();
        overrides.extend(local.filter(|(name, _)| is_local_config(name) && name != FROZEN_CONFIG));
        self.check_tiering(&name, &topic.overrides, &overrides)?;
        let _ = self.admit_topic_configs(topic.id, &overrides, &Requester::Administrator)?;

        // Add the source's new partitions. On a standalone broker, the longer list of epochs in the
        // origin adds them.
        let id = topic.id;
        let partitions = partition_count(&origin);
        if self.is_clustered() && partitions > topic.partitions {
            let states = self.place_added_partitions(topic, partitions, None)?;
            self.write(MetadataRecord::SetPartitions { id, partitions }, records);
            self.write_new_states(id, in_source_epochs(states, &origin), records);
        }

        self.edit_origin(id, records, |current| {
            current
                .epochs
                .extend(origin.epochs.iter().skip(current.epochs.len()));
            current.link = origin.link;
            current.source = origin.source;
            if !origin.topic_id.is_nil() && origin.topic_id != id {
                current.topic_id = origin.topic_id;
            }
        });

        if overrides != topic.overrides {
            let before = self.state.image().clone();
            self.write(MetadataRecord::SetTopicOverrides { id, overrides }, records);
            if self.is_clustered() {
                self.apply_config_changes(&before, records);
            }
        }
        Ok(())
    }

    /// Records the source's leader epochs for some partitions of one topic, after raising the local
    /// leader epochs to at least those values.
    fn raise_source_epochs(&mut self, epochs: &[SourceEpoch], records: &mut Vec<MetadataRecord>) {
        let Some(topic) = epochs
            .first()
            .and_then(|first| self.followed(first.topic_id))
        else {
            return;
        };

        // A leader that has truncated its log needs a new epoch, so that its followers' progress is
        // forgotten. For example, a truncation in epoch 5 needs at least epoch 6.
        let next_local = |source: &SourceEpoch| {
            source
                .truncated_in
                .map_or(0, |epoch| epoch.min(SOURCE_EPOCH_MAX) + 1)
        };

        // The mutant is a deliberate bug, which only the simulator's self-test enables.
        if !mutant::is_injected(Mutant::MirrorEpochNotRaised) {
            let local = epochs.iter().map(|source| {
                (
                    source.partition,
                    source.leader_epoch.max(next_local(source)),
                )
            });
            self.raise_leader_epochs(&topic, local, records);
        }

        self.edit_origin(topic.id, records, |origin| {
            for source in epochs {
                if let Some(known) = origin.epochs.get_mut(source.partition as usize) {
                    *known = (*known).max(source.leader_epoch);
                }

                // Only a topic that became a mirror in a switchover has a floor. A standalone
                // broker uses the floor as the leader epoch while it is above the source's, so
                // raise it too.
                if origin.epoch_floor > 0 {
                    origin.epoch_floor = origin.epoch_floor.max(next_local(source));
                }
            }
        });
    }

    /// Raises the leader epochs of a cluster's partitions to at least the given values. `epochs`
    /// yields a partition index and an epoch, in ascending order of index.
    pub(super) fn raise_leader_epochs(
        &mut self,
        topic: &Topic,
        epochs: impl Iterator<Item = (i32, i32)>,
        records: &mut Vec<MetadataRecord>,
    ) {
        let mut states = Vec::new();
        for (index, leader_epoch) in epochs {
            if let Some(old) = topic.state(index)
                && old.leader_epoch < leader_epoch
            {
                let state = PartitionState {
                    leader_epoch,
                    partition_epoch: old.partition_epoch.saturating_add(1),
                    ..old.clone()
                };
                states.push((index, state));
            }
        }
        self.write_new_states(topic.id, states, records);
    }

    /// Makes a topic writable. Does nothing unless the topic is being promoted and every partition
    /// has a *handover*: the offset at which its mirroring ended.
    fn end_promotion(
        &mut self,
        id: Uuid,
        handovers: Vec<Handover>,
        records: &mut Vec<MetadataRecord>,
    ) {
        let Some(topic) = self.state.image().topic_by_id(id).cloned() else {
            return;
        };
        if let Some(origin) = &topic.origin
            && let Phase::Promoting { generation } = origin.phase
            && handovers.len() == origin.epochs.len()
        {
            // A failover is a promotion that did not wait for the source's last records, so the two
            // clusters may differ from the handovers on. Add those offsets to the topic's history,
            // which consumers with external offsets read.
            let mut overrides = topic.overrides.clone();
            if overrides.remove(FAILOVER_CONFIG).is_some() {
                let history = history_after_failover(&topic, &origin.epochs, &handovers);
                overrides.insert(HISTORY_CONFIG.to_owned(), history);
                self.write(MetadataRecord::SetTopicOverrides { id, overrides }, records);
            }

            self.edit_origin(id, records, |origin| {
                origin.phase = Phase::Promoted {
                    generation,
                    handovers,
                }
            });
        }
    }
}

/// Checks that a client may replace the overrides of `topic` by `new`. On a mirror, only local keys
/// may change.
pub(super) fn check_alterable(topic: &Topic, new: &Overrides) -> Result<(), MetadataError> {
    let old_copied = topic
        .overrides
        .iter()
        .filter(|(name, _)| !is_local_config(name));
    let new_copied = new.iter().filter(|(name, _)| !is_local_config(name));
    if old_copied.eq(new_copied) && !topic.config.is_frozen {
        Ok(())
    } else {
        topic.check_writable()
    }
}

fn partition_count(origin: &Origin) -> i32 {
    i32::try_from(origin.epochs.len()).expect("partition count is limited")
}

/// Starts each new partition in the leader epoch of its source.
fn in_source_epochs(
    mut states: Vec<(i32, PartitionState)>,
    origin: &Origin,
) -> Vec<(i32, PartitionState)> {
    for (index, state) in &mut states {
        state.leader_epoch = origin.epoch(*index);
    }
    states
}
