//! The controller's part of tiered storage: which topics may be tiered, which deleted topics may
//! still have objects, and what diskless partitions have committed.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::Controller;
use crate::config::{BrokerScope, Overrides, TopicConfig, tiering};
use crate::{
    JournalMark, JournalMarkUpdate, MetadataError, MetadataRecord, OFFSETS_TOPIC,
    TRANSACTIONS_TOPIC, Topic,
};

/// The maximum number of pending remote deletions. At the limit, a topic cannot be deleted if its
/// configuration shows that it has objects. Any other topic is then deleted without a pending
/// deletion.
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
        self.check_conflict_resolution(scope, values)?;
        let image = self.state.image();
        if !image.settings().has_remote_storage() {
            return Ok(());
        }

        // Check cluster-wide values without the active controller's own values, which do not apply
        // to other nodes.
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

    /// Records that the objects of `topic`, which is about to be deleted, must be removed from the
    /// bucket. Any topic may have objects, because it may have been tiered or compacted earlier.
    pub(super) fn begin_remote_deletion(
        &mut self,
        topic: &Topic,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let image = self.state.image();
        let config = &topic.config;
        let has_bucket = config.remote_storage_enable || image.settings().has_remote_storage();
        if !has_bucket {
            return Ok(());
        }

        if image.remote_deletions().len() < REMOTE_DELETIONS_MAX {
            self.write(
                MetadataRecord::SetRemoteDeletion {
                    id: topic.id,
                    is_pending: true,
                },
                records,
            );
        } else if config.remote_storage_enable || config.remote_delete_on_disable || config.compact
        {
            return Err(MetadataError::PolicyViolation(format!(
                "{REMOTE_DELETIONS_MAX} deleted topics are waiting to be removed from remote \
                 storage. Check that the bucket is reachable and that no broker is fenced."
            )));
        }
        Ok(())
    }

    /// Records the acceptable marks. Returns, for each update in order, whether it was accepted.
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

    fn accepts_journal_mark(&self, update: &JournalMarkUpdate) -> bool {
        let image = self.state.image();
        // Only the current leader may set a mark, so that the metadata that elects a new leader
        // already contains the last mark of its predecessor.
        let is_from_leader = image.topic_by_id(update.topic_id).is_some_and(|topic| {
            let state = topic.state(update.partition);
            topic.config.is_diskless
                && (0..topic.partitions).contains(&update.partition)
                && state.is_none_or(|state| state.leader_epoch == update.leader_epoch)
        });

        // A mark only rises, unless the leader has explicitly given up the records of the current
        // mark.
        let current = image.journal_mark(update.topic_id, update.partition);
        is_from_leader
            && update.mark.is_valid()
            && (update.mark.covers(current) || update.lost == Some(current))
    }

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
