//! The changes that operators make to links: their configuration, and the steps of a switchover or
//! failover.
//!
//! A *link* copies topics from another cluster into read-only *mirrors*. A *switchover* moves a
//! topic's producers from cluster A to cluster B, which mirrors A. Each step is one [`LinkAction`]
//! in one of the clusters, and [`Controller::apply_link_action`] records it:
//!
//! ```text
//!   action    cluster   the topic in A        the topic in B
//!   (start)             writable              mirror
//!   Freeze    A         frozen (read-only)    mirror
//!   Promote   B         frozen                writable, once its promotion has ended
//!   Reverse   A         mirror of B           writable
//! ```
//!
//! A *failover* promotes the mirror without the steps in A. The state of these steps is kept in
//! hidden topic overrides, whose keys start with `link.`. One of them is a *revision* number, which
//! lets a conditional action fail if another command has touched the topic in the meantime. A
//! mirror's *origin* names its link and its source topic.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_mutant::{self as mutant, Mutant};

use super::Controller;
use crate::config::{ConfigChange, Overrides, ResourceKind};
use crate::limits::check_name;
use crate::link::{
    FAILOVER_CONFIG, FROZEN_CONFIG, IMPORTS_MAX, ImportKind, LinkAction, LinkConfig, MirrorStorage,
    PromotedTopic, REVISION_CONFIG, TopicRevision, imports_resource, revision_of,
};
use crate::{
    MetadataError, MetadataRecord, Origin, PartitionState, Phase, Topic, check_topic_name,
};

/// The most links. Each has connections from every shard to its source.
const LINKS_MAX: usize = 32;

impl Controller {
    /// Validates the creation, change or deletion of a link. A change that leaves no values deletes
    /// the link.
    pub(super) fn check_link_alteration(&self, change: &ConfigChange) -> Result<(), MetadataError> {
        let image = self.state.image();
        let name = &change.resource.name;
        let reject = |message| Err(MetadataError::InvalidConfig(message));
        if check_topic_name(name).is_err() {
            return reject(
                "The name of a link must have 1 to 249 letters, digits, '.', '_' or '-'."
                    .to_owned(),
            );
        }

        let values = change
            .alteration
            .applied_to_resource(&change.resource, image)?;
        if values.is_empty() {
            if let Some(topic) = image
                .topics_of_link(name)
                .find(|topic| topic.is_read_only())
            {
                return reject(format!(
                    "Link {name} still has the read-only topic {}. Complete a switchover or \
                     failover, or pause the link and delete its topics.",
                    topic.name
                ));
            }
            return Ok(());
        }

        let config = LinkConfig::parse(&values)?;
        if config.storage != MirrorStorage::Local && !image.settings().has_remote_storage() {
            return reject(
                "Tiered and diskless mirrors need a broker with --remote-storage.".to_owned(),
            );
        }

        // The prefixes are all that tells which source topic a mirror has.
        if image
            .link(name)
            .is_ok_and(|old| old.prefixes != config.prefixes)
        {
            return reject(format!(
                "The topic prefixes of link {name} cannot change. Create another link instead."
            ));
        }
        if image.link(name).is_err() && image.links().count() >= LINKS_MAX {
            return reject(format!("There can be at most {LINKS_MAX} links."));
        }
        Ok(())
    }

    /// Updates the topics that are affected if `record` changes a link.
    ///
    /// A mirror is *held*, that is, stopped, when its source has lost records. When
    /// `on.source.loss` changes from `hold` to `follow`, the link's held topics resume mirroring.
    ///
    /// When the link is deleted, its topics lose their reference to it. The link's *imports*, the
    /// list of the ACLs and quotas that it has copied, are removed too.
    pub(super) fn prepare_link_change(
        &mut self,
        record: &MetadataRecord,
        records: &mut Vec<MetadataRecord>,
    ) {
        let MetadataRecord::SetResourceConfigs { resource, values } = record else {
            return;
        };
        if resource.kind != ResourceKind::LINK {
            return;
        }
        let name = &*resource.name;
        // The values have been validated, so parsing fails only if they are empty, which deletes
        // the link.
        let new_config = LinkConfig::parse(values).ok();
        let image = self.state.image().clone();

        let imports = imports_resource(name);
        if new_config.is_none() && image.resource_overrides(&imports).is_some() {
            let removal = MetadataRecord::SetResourceConfigs {
                resource: imports,
                values: Overrides::new(),
            };
            self.write(removal, records);
        }

        let was_holding = image.link(name).is_ok_and(|old| !old.follows_loss);
        for topic in image.topics().filter(|topic| !topic.is_bucket_view()) {
            self.edit_origin(topic.id, records, |origin| {
                if *origin.link != *name {
                    return;
                }
                match &new_config {
                    Some(config) if was_holding && config.follows_loss => origin.held = None,
                    Some(_) => {}
                    None => {
                        origin.link = Arc::default();
                        origin.marks.clear();
                    }
                }
            });
        }
    }

    /// Replaces the fingerprints (hashes) of the ACLs or the quotas that a link has copied from its
    /// source.
    pub(super) fn set_imports(
        &mut self,
        link: &str,
        kind: ImportKind,
        fingerprints: &BTreeSet<u64>,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let image = self.state.image();
        let resource = imports_resource(link);
        image.link(link)?;
        if fingerprints.len() > IMPORTS_MAX {
            return Err(MetadataError::InvalidRequest(format!(
                "A link can copy at most {IMPORTS_MAX} {}.",
                kind.name()
            )));
        }

        let mut values = image
            .resource_overrides(&resource)
            .cloned()
            .unwrap_or_default();
        kind.store(fingerprints, &mut values);

        self.write(
            MetadataRecord::SetResourceConfigs { resource, values },
            records,
        );
        Ok(())
    }

    /// Validates an action for all of its topics, and then records it.
    pub(super) fn apply_link_action(
        &mut self,
        link: &str,
        action: &LinkAction,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        self.state.image().link(link)?;
        match action {
            // The brokers run a sync themselves, so there is nothing to record.
            LinkAction::Sync | LinkAction::ResumableSync { .. } => {}
            LinkAction::Freeze(names) => {
                for topic in self.freezable_topics(link, names)? {
                    self.raise_revision(&topic, records);
                    self.set_hidden_override(&topic, FROZEN_CONFIG, Some(link), records);
                }
            }
            LinkAction::Unfreeze(names) => {
                for topic in self.freezable_topics(link, names)? {
                    self.set_hidden_override(&topic, FROZEN_CONFIG, None, records);
                }
            }
            LinkAction::Promote(names) | LinkAction::Failover(names) => {
                let topics = self.named_topics(names.iter())?;
                for topic in &topics {
                    if topic.link() != Some(link) || topic.config.is_frozen {
                        return Err(rejected(topic, "is not a mirror of this link"));
                    }
                }

                // Skip the topics whose promotion has already begun, so that the action can be
                // repeated.
                let failover_link = matches!(action, LinkAction::Failover(_)).then_some(link);
                for topic in topics.iter().filter(|topic| topic.followed().is_some()) {
                    self.set_hidden_override(topic, FAILOVER_CONFIG, failover_link, records);
                    self.begin_promotion(topic, records);
                }
            }
            LinkAction::Reverse { cluster_id, topics } => {
                self.reverse(link, cluster_id, topics, records)?;
            }
            LinkAction::Fence(names) => {
                let topics = self.named_topics(names.iter())?;
                if let Some(promoted) = topics.iter().find(|topic| topic.followed().is_none()) {
                    let why = "is already promoted: complete the switchover, and then switch back";
                    return Err(rejected(promoted, why));
                }

                // A new revision makes any `PromoteIf` that is still in flight fail.
                for topic in topics {
                    self.raise_revision(&topic, records);
                }
            }
            LinkAction::PromoteIf(expected) => {
                let names = self.check_revisions(expected)?;
                self.apply_link_action(link, &LinkAction::Promote(names), records)?;
            }
            LinkAction::UnfreezeIf(expected) => {
                let names = self.check_revisions(expected)?;
                self.apply_link_action(link, &LinkAction::Unfreeze(names), records)?;
            }
            LinkAction::ClearWarningsIf(expected) => {
                self.check_revisions(expected)?;
                for topic in expected {
                    self.edit_origin(topic.topic_id, records, Origin::clear_warnings);
                }
            }
        }
        Ok(())
    }

    /// Looks up the named topics, and checks that `link` may freeze or unfreeze each of them.
    fn freezable_topics(
        &self,
        link: &str,
        names: &[String],
    ) -> Result<Vec<Arc<Topic>>, MetadataError> {
        let topics = self.named_topics(names.iter())?;
        for topic in &topics {
            check_freezable(topic, link)?;
        }
        Ok(topics)
    }

    /// Turns frozen topics into mirrors of their promoted copies in the cluster `cluster_id`.
    fn reverse(
        &mut self,
        link: &str,
        cluster_id: &str,
        copies: &[PromotedTopic],
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let config = Arc::clone(self.state.image().link(link)?);
        check_name("source cluster ID", cluster_id)?;
        let topics = self.named_topics(copies.iter().map(|copy| &copy.topic))?;
        for (topic, copy) in topics.iter().zip(copies) {
            check_reversible(topic, link, copy)?;
        }

        for (topic, copy) in topics.iter().zip(copies) {
            // A topic that is no longer frozen was reversed by an earlier attempt.
            if !topic.config.is_frozen {
                continue;
            }
            let origin = Arc::new(Origin {
                link: link.into(),
                source: config.bootstrap.as_str().into(),
                cluster_id: cluster_id.into(),
                topic_id: copy.topic_id,
                epochs: vec![0; copy.ends.len()],
                epoch_floor: self.leader_epochs(topic).into_iter().max().unwrap_or(0),
                ..Origin::default()
            });

            // Make the topic a mirror before unfreezing it, so that it stays read-only even if only
            // the first record becomes durable.
            if topic.followed().is_none() {
                self.write(
                    MetadataRecord::SetOrigin {
                        id: topic.id,
                        origin,
                    },
                    records,
                );
            }
            self.set_hidden_override(topic, FROZEN_CONFIG, None, records);
        }
        Ok(())
    }

    /// Returns the topics' names, if all have the expected revisions.
    fn check_revisions(&self, expected: &[TopicRevision]) -> Result<Vec<String>, MetadataError> {
        let names = Vec::from_iter(expected.iter().map(|revision| revision.topic.clone()));
        for (topic, expected) in self.named_topics(names.iter())?.iter().zip(expected) {
            if topic.id != expected.topic_id || revision_of(topic) != expected.revision {
                return Err(rejected(
                    topic,
                    "was changed by another command, or has a new warning",
                ));
            }
        }
        Ok(names)
    }

    /// Increments a topic's revision, so that conditional actions that expect the old revision
    /// fail.
    pub(super) fn raise_revision(&mut self, topic: &Topic, records: &mut Vec<MetadataRecord>) {
        let next = revision_of(topic).wrapping_add(1).to_string();
        self.set_hidden_override(topic, REVISION_CONFIG, Some(&next), records);
    }

    /// Looks up topics by name, in order. Fails if a topic does not exist or is named twice.
    fn named_topics<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
    ) -> Result<Vec<Arc<Topic>>, MetadataError> {
        let mut seen = BTreeSet::new();
        let topics = names.map(|name| match self.state.image().topic(name) {
            Some(topic) if seen.insert(topic.id) => Ok(Arc::clone(topic)),
            Some(topic) => Err(rejected(topic, "is named twice")),
            None => Err(MetadataError::NoSuchTopic(name.clone())),
        });
        topics.collect()
    }

    /// Sets or removes a hidden override in the current version of `topic`.
    fn set_hidden_override(
        &mut self,
        topic: &Topic,
        key: &str,
        value: Option<&str>,
        records: &mut Vec<MetadataRecord>,
    ) {
        let Some(topic) = self.state.image().topic_by_id(topic.id).cloned() else {
            return;
        };

        let mut overrides = topic.overrides.clone();
        match value {
            Some(value) => overrides.insert(key.to_owned(), value.to_owned()),
            None => overrides.remove(key),
        };
        if overrides != topic.overrides {
            self.write(
                MetadataRecord::SetTopicOverrides {
                    id: topic.id,
                    overrides,
                },
                records,
            );
        }
    }

    /// Returns the current leader epoch of each partition.
    fn leader_epochs(&self, topic: &Topic) -> Vec<i32> {
        let epoch = |index| match topic.state(index) {
            Some(state) => state.leader_epoch,
            // A standalone broker derives the epoch. The broker ID, here 0, does not affect it.
            None => PartitionState::unreplicated(topic, index, self.generation, 0).leader_epoch,
        };
        (0..topic.partitions).map(epoch).collect()
    }

    /// Stops mirroring a topic, and moves its partitions to leader epochs above those of all
    /// mirrored batches.
    fn begin_promotion(&mut self, topic: &Topic, records: &mut Vec<MetadataRecord>) {
        let epochs = self.leader_epochs(topic);
        let generation = self.generation;

        // The mutant is a deliberate bug, which only the simulator's self-test enables.
        if !mutant::is_injected(Mutant::PromotionKeepsEpoch) {
            let next = (0..).zip(epochs.iter().map(|epoch| epoch.saturating_add(1)));
            self.raise_leader_epochs(topic, next, records);
        }

        self.edit_origin(topic.id, records, |origin| {
            origin.epochs = epochs;
            origin.epoch_floor = 0;
            origin.held = None;
            origin.phase = Phase::Promoting { generation };
        });
    }
}

/// Checks that `link` may freeze or unfreeze `topic`. The topic must be writable, or already frozen
/// for this link.
fn check_freezable(topic: &Topic, link: &str) -> Result<(), MetadataError> {
    if topic.is_internal() {
        Err(rejected(topic, "is internal"))
    } else if topic.mirror().is_none() && topic.link() == Some(link) {
        Ok(())
    } else {
        topic.check_writable()
    }
}

/// Checks that `topic` can become a mirror of `copy`, or already is one.
fn check_reversible(topic: &Topic, link: &str, copy: &PromotedTopic) -> Result<(), MetadataError> {
    let is_reversed = topic
        .followed()
        .is_some_and(|origin| origin.topic_id == copy.topic_id);
    if topic.link() != Some(link) || !(is_reversed || topic.config.is_frozen) {
        Err(rejected(topic, "is not frozen for this link"))
    } else if copy.source_topic_id != topic.id
        || copy.topic_id == topic.id
        || copy.topic_id.is_nil()
    {
        Err(rejected(topic, "is not the source of the promoted topic"))
    } else if !is_reversed && i32::try_from(copy.ends.len()) != Ok(topic.partitions) {
        Err(rejected(topic, "has partitions that were not mirrored"))
    } else {
        Ok(())
    }
}

fn rejected(topic: &Topic, why: &str) -> MetadataError {
    MetadataError::InvalidRequest(format!("Topic {} {why}.", topic.name))
}
