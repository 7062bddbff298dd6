//! The controller's decisions about the *bucket*, the object store of `--remote-storage`. A tiered
//! topic keeps its closed segments there. A compacted topic cannot be tiered, but it has objects
//! too, because a broker with a bucket uploads snapshots of it as a backup.
//!
//! There are three separate jobs:
//!
//! - The `check_tiering` functions validate configuration when a topic is created or altered, and
//!   when a broker default changes.
//! - Deleting a topic records a *pending remote deletion*, which permits the brokers to remove the
//!   topic's objects in the background. A broker reports when the objects are gone, and the
//!   controller then drops the entry. A topic that is uploaded first stays
//!   [restorable](RestorableTopic) for a grace period.
//! - A *diskless* topic has no followers. Its leaders write new batches to the *journal*, a
//!   sequence of objects in the bucket, before they acknowledge them. After each object, the leader
//!   sends a *mark*, which says how far the bucket must now reach, such as "up to offset 500". If a
//!   later leader finds only 400 offsets there, the mark tells it that the bucket has lost objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use uuid::Uuid;

use super::Controller;
use crate::config::{BrokerScope, Overrides, TopicConfig, tiering};
use crate::limits::Usage;
use crate::{
    DELETION_GRACE_CONFIG, Item, JournalMark, JournalMarkUpdate, METADATA_FORMAT_FEATURE,
    MetadataError, MetadataRecord, OFFSETS_TOPIC, PartitionState, Requester, RestorableTopic,
    SECOND_LEVEL, TRANSACTIONS_TOPIC, Topic,
};

/// The most pending remote deletions and restorable topics together. See `begin_remote_deletion`
/// for what happens at the limit.
pub const REMOTE_DELETIONS_MAX: usize = 50_000;

impl Controller {
    /// Checks the tiered storage keys when the `old` overrides of the topic `name` are replaced by
    /// `new`.
    pub(super) fn check_tiering(
        &self,
        name: &str,
        old: &Overrides,
        new: &Overrides,
    ) -> Result<(), MetadataError> {
        tiering::check_topic(old, new, self.state.image().settings())?;
        if !tiering::is_tiered(new) {
            return Ok(());
        }
        if matches!(name, OFFSETS_TOPIC | TRANSACTIONS_TOPIC) {
            return Err(MetadataError::InvalidConfig(format!(
                "Remote log storage does not support the internal topic {name}."
            )));
        }
        Ok(())
    }

    /// Checks that new dynamic broker `values` are valid defaults for tiered topics.
    pub(super) fn check_tiering_defaults(
        &self,
        scope: BrokerScope,
        values: &Overrides,
    ) -> Result<(), MetadataError> {
        // `remote.storage.conflict` is checked even if this broker has no bucket.
        self.check_bucket_conflict_setting(scope, values)?;

        let image = self.state.image();
        if !image.settings().has_remote_storage() {
            return Ok(());
        }

        // A cluster-wide value must be valid on every node. Leave out this node's per-broker
        // values, because they could hide an invalid cluster-wide value from the check.
        let mut settings = image.settings().with_dynamic(scope, values.clone());
        if self.is_clustered() && scope == BrokerScope::AllBrokers {
            settings = settings.with_dynamic(BrokerScope::ThisBroker, Overrides::new());
        }
        settings.check_local_retention()?;

        // A tiered topic cannot be compacted, even through the default policy.
        if TopicConfig::resolve(&settings, &Overrides::new()).compact
            && let Some(topic) = image
                .tiered_topics()
                .find(|topic| !topic.overrides.contains_key("cleanup.policy"))
        {
            return Err(MetadataError::InvalidRequest(format!(
                "log.cleanup.policy cannot include compact while the tiered topic {} inherits it. \
                 Set cleanup.policy=delete on that topic first.",
                topic.name
            )));
        }
        Ok(())
    }

    /// Records a grace period or a pending remote deletion for `topic`, which is about to be
    /// deleted. Every topic gets such an entry if there is a bucket, because the topic may have been
    /// tiered or compacted earlier.
    ///
    /// The entries share a budget of [`REMOTE_DELETIONS_MAX`]. If it has no room for the requester,
    /// the deletion fails if the topic's configuration suggests that it has objects in the bucket.
    /// Any other topic is deleted without an entry.
    pub(super) fn begin_remote_deletion(
        &mut self,
        topic: &Topic,
        requester: &Requester,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let image = self.state.image();
        let config = &topic.config;
        let has_bucket = config.remote_storage_enable || image.settings().has_remote_storage();
        if !has_bucket {
            return Ok(());
        }

        // The topic is tiered, may have had tiering disabled, or has snapshots as a compacted
        // topic. Without an entry, nothing would ever remove its objects.
        let needs_entry =
            config.remote_storage_enable || config.remote_delete_on_disable || config.compact;

        let id = topic.id;
        let restorable = self.restorable_topic(topic);
        let size = restorable
            .as_ref()
            .map_or(Usage::entry(0), RestorableTopic::usage);
        match self.check_item(Item::RemoteDeletion(id), size, requester) {
            Ok(owner) => {
                let record = match restorable {
                    Some(topic) => MetadataRecord::KeepDeletedTopic(Arc::new(topic)),
                    None => begin_removal(id),
                };
                self.write(record, records);
                self.write_owner(owner, records);
            }
            Err(error) if needs_entry => {
                self.record_rejection(&error, requester);
                return Err(error.into());
            }
            Err(_) => {}
        }
        Ok(())
    }

    /// Returns what a restore needs to know of `topic` after its deletion, or `None` if the topic
    /// gets no grace period.
    fn restorable_topic(&self, topic: &Topic) -> Option<RestorableTopic> {
        let image = self.state.image();
        let grace_ms: u64 = image.settings().number(DELETION_GRACE_CONFIG);
        // A compacted mirror has no snapshots.
        let has_snapshots = topic.config.compact && topic.mirror().is_none();
        let is_uploaded = topic.config.remote_storage_enable || has_snapshots;
        if grace_ms == 0
            || !is_uploaded
            || topic.is_internal()
            || !image.has_feature(METADATA_FORMAT_FEATURE, SECOND_LEVEL)
        {
            return None;
        }

        let leader_epoch = |partition| match topic.state(partition) {
            Some(state) => state.leader_epoch,
            None => PartitionState::unreplicated(topic, partition, self.generation, 0).leader_epoch,
        };
        Some(RestorableTopic {
            id: topic.id,
            name: Arc::clone(&topic.name),
            partitions: topic.partitions,
            configs: image.overrides_with_retention(topic),
            leader_epoch_max: (0..topic.partitions).map(leader_epoch).max().unwrap_or(0),
            deleted_ms: self.wall_clock_ms,
            grace_ms,
            remaining_ms: grace_ms,
        })
    }

    /// Lowers the time that remains of grace periods, and begins the removal of the topics that
    /// have none left.
    pub(super) fn shorten_grace_periods(
        &mut self,
        periods: &[(Uuid, u64)],
        records: &mut Vec<MetadataRecord>,
    ) {
        let mut shortened = Vec::new();
        for &(id, remaining_ms) in periods {
            let Some(topic) = self.state.image().restorable_topic(id) else {
                continue;
            };
            if remaining_ms == 0 {
                self.write(begin_removal(id), records);
            } else if remaining_ms < topic.remaining_ms {
                shortened.push((id, remaining_ms));
            }
        }

        if !shortened.is_empty() {
            self.write(MetadataRecord::SetGracePeriods(shortened), records);
        }
    }

    /// Stores the marks that leaders send for their diskless partitions, with one record per topic.
    /// Returns, for each update in order, whether it was accepted.
    pub(super) fn set_journal_marks(
        &mut self,
        updates: &[JournalMarkUpdate],
        records: &mut Vec<MetadataRecord>,
    ) -> Vec<bool> {
        let mut accepted = Vec::with_capacity(updates.len());
        let mut topics = BTreeMap::<Uuid, BTreeMap<i32, JournalMark>>::new();
        for update in updates {
            let is_accepted = self.accepts_journal_mark(update);
            if is_accepted {
                let marks = topics.entry(update.topic_id).or_default();
                marks.insert(update.partition, update.mark);
            }
            accepted.push(is_accepted);
        }

        for (id, marks) in topics {
            let marks = Vec::from_iter(marks);
            self.write(MetadataRecord::SetJournalMarks { id, marks }, records);
        }
        accepted
    }

    /// Returns whether an update comes from the partition's current leader and may replace the
    /// stored mark.
    fn accepts_journal_mark(&self, update: &JournalMarkUpdate) -> bool {
        let image = self.state.image();
        // Only the current leader may set a mark. When a new leader is elected, the metadata
        // therefore already has the last mark of the old leader. A standalone broker has no
        // partition state, and is always the leader.
        let is_from_leader = image.topic_by_id(update.topic_id).is_some_and(|topic| {
            let state = topic.state(update.partition);
            topic.config.is_diskless
                && (0..topic.partitions).contains(&update.partition)
                && state.is_none_or(|state| state.leader_epoch == update.leader_epoch)
        });

        // A mark normally only rises. The exception is a new leader that finds less in the bucket
        // than the mark, and may accept that loss because unclean elections are enabled. That
        // leader names the mark that it gives up in `lost`.
        let current = image.journal_mark(update.topic_id, update.partition);
        is_from_leader
            && update.mark.is_valid()
            && (update.mark.covers(current) || update.lost == Some(current))
    }

    /// Drops the pending remote deletions of topics whose objects have all been removed.
    pub(super) fn finish_remote_deletions(
        &mut self,
        topic_ids: &[Uuid],
        records: &mut Vec<MetadataRecord>,
    ) {
        for &id in topic_ids {
            if self.state.image().has_remote_deletion(id) {
                self.write(
                    MetadataRecord::SetRemoteDeletion {
                        id,
                        is_pending: false,
                    },
                    records,
                );
            }
        }
    }
}

/// Returns the record that permits the brokers to remove the objects of the topic `id`.
fn begin_removal(id: Uuid) -> MetadataRecord {
    MetadataRecord::SetRemoteDeletion {
        id,
        is_pending: true,
    }
}
