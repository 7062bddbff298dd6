//! Converts between the metadata and a backup of it, which brokers write to object storage for
//! disaster recovery.
//!
//! A backup is a list of metadata records with everything that does not describe particular nodes:
//! topics, configuration and security, but no brokers or replicas.
//! [`MetadataImage::backup_records`] produces the list, and a restore replays it with
//! [`MetadataState::from_backup`].

use std::sync::Arc;

use super::MetadataState;
use crate::config::{
    BrokerScope, BrokerSettings, Overrides, check_stored_broker, check_stored_topic,
};
use crate::limits::PARTITIONS;
use crate::{Item, MetadataError, MetadataImage, MetadataRecord, TRANSACTIONS_TOPIC, Topic};
use crate::{Placement, PlacementCause, RestorableTopic};

/// The topic keys that decide which records are deleted, each with the broker key of its default.
const RETENTION_KEYS: [(&str, &str); 5] = [
    ("cleanup.policy", "log.cleanup.policy"),
    ("delete.retention.ms", "log.cleaner.delete.retention.ms"),
    ("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"),
    ("retention.bytes", "log.retention.bytes"),
    ("retention.ms", "log.retention.ms"),
];

/// Returns the dynamic cluster-wide defaults, plus the static values of [`RETENTION_KEYS`] that
/// differ from the built-in defaults. Without those static values, a restored broker that lacks the
/// old configuration file would delete records.
fn cluster_defaults(settings: &BrokerSettings) -> Overrides {
    let settings = settings.with_dynamic(BrokerScope::ThisBroker, Overrides::new());
    let built_in = BrokerSettings::default();
    let mut values = settings.dynamic(BrokerScope::AllBrokers).clone();
    for (topic_key, broker_key) in RETENTION_KEYS {
        if let Some(value) = settings.topic_value(topic_key)
            && built_in.topic_value(topic_key).as_ref() != Some(&value)
        {
            values.insert(broker_key.to_owned(), value);
        }
    }
    values
}

impl MetadataImage {
    /// Returns the topics that a backup includes. It omits the transaction state, because a restore
    /// aborts all transactions. It also omits mirrors that are not tiered, because they are
    /// mirrored again from their source.
    pub fn backup_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics().filter(|topic| {
            &*topic.name != TRANSACTIONS_TOPIC
                && (topic.mirror().is_none() || topic.config.remote_storage_enable)
        })
    }

    /// Returns a topic's overrides with its inherited retention and cleanup policy, so that a copy
    /// in a cluster with other defaults keeps the same records.
    pub fn overrides_with_retention(&self, topic: &Topic) -> Overrides {
        let inherited = RETENTION_KEYS
            .into_iter()
            .filter_map(|(key, _)| Some((key.to_owned(), self.settings().topic_value(key)?)));
        let mut values: Overrides = inherited.collect();
        values.extend(topic.overrides.clone());
        values
    }

    /// Returns the records that recreate the topics, dynamic configuration and security metadata on
    /// a standalone broker. This node's static retention and cleanup policy become dynamic
    /// cluster-wide defaults. The last records list the deleted topics whose objects still have to
    /// be removed, by topic ID.
    pub fn backup_records(&self) -> Vec<MetadataRecord> {
        let mut records = vec![MetadataRecord::SetBrokerValues {
            scope: BrokerScope::AllBrokers,
            values: cluster_defaults(self.settings()),
        }];
        if self.cluster().is_none() {
            let scope = BrokerScope::ThisBroker;
            let values = self.settings().dynamic(scope).clone();
            records.push(MetadataRecord::SetBrokerValues { scope, values });
        }
        for (resource, values) in self.configured_resources() {
            records.push(MetadataRecord::SetResourceConfigs {
                resource: resource.clone(),
                values: values.clone(),
            });
        }

        // A standalone broker's leader epoch is its generation (process run) minus the topic's
        // `created_generation`. With 0 there, a restore raises all epochs by starting at a high
        // generation.
        for topic in self.backup_topics() {
            records.push(MetadataRecord::CreateTopic {
                id: topic.id,
                name: topic.name.clone(),
                partitions: topic.partitions,
                created_generation: 0,
                overrides: topic.overrides.clone(),
            });
        }

        // The restored topics start narrow, and take the slots in turn. The current placements
        // reflect the load of other nodes, and each of their changes would need a new backup.
        let placed_topics = self.backup_topics().filter(|topic| !topic.is_internal());
        for (topic, first) in placed_topics.zip((0..=u16::MAX).cycle()) {
            records.push(MetadataRecord::SetPlacement {
                id: topic.id,
                placement: Placement {
                    first,
                    width: Placement::initial_width(topic.partitions),
                },
                cause: PlacementCause::default(),
            });
        }

        records.extend(
            self.security()
                .changes()
                .into_iter()
                .map(MetadataRecord::Secure),
        );

        let restorable = self.restorable_topics().cloned();
        records.extend(restorable.map(MetadataRecord::KeepDeletedTopic));

        // The deletions must come last, so they are restored without their owners.
        for (item, owner) in self.ledger.owners() {
            if !matches!(item, Item::RemoteDeletion(id) if self.has_remote_deletion(*id)) {
                records.push(MetadataRecord::SetOwner {
                    item: item.clone(),
                    owner: Arc::clone(owner),
                });
            }
        }
        for id in self.remote_deletions() {
            records.push(MetadataRecord::SetRemoteDeletion {
                id,
                is_pending: true,
            });
        }
        records
    }
}

impl MetadataState {
    /// Builds a standalone broker's state from encoded
    /// [backup records](MetadataImage::backup_records), which it does not trust.
    ///
    /// # Errors
    /// `StoredMetadata` if no broker would have written them.
    pub fn from_backup(
        settings: Arc<BrokerSettings>,
        records: &[impl AsRef<[u8]>],
    ) -> Result<Self, MetadataError> {
        let invalid = |what: &str| Err(MetadataError::StoredMetadata(what.to_owned()));
        let mut state = Self::new(settings);
        for record in records {
            let record = MetadataRecord::decode(record.as_ref())?;
            match &record {
                MetadataRecord::CreateTopic { overrides, .. } => check_stored_topic(overrides)?,
                MetadataRecord::SetBrokerValues { values, .. } => check_stored_broker(values)?,
                MetadataRecord::KeepDeletedTopic(topic) => topic.check_stored()?,
                MetadataRecord::Secure(_)
                | MetadataRecord::SetResourceConfigs { .. }
                | MetadataRecord::SetOwner { .. }
                | MetadataRecord::SetPlacement { .. }
                | MetadataRecord::SetRemoteDeletion { .. } => {}
                _ => return invalid("unexpected record type in a backup"),
            }

            state.apply(&record)?;
            if state.image.partition_count() > PARTITIONS.max.count {
                return invalid("too many partitions in a backup");
            }
        }
        Ok(state)
    }

    /// Returns a backup's state with `topic` in place of all its topics, so that a restore can read
    /// the deleted topic like any other. The committed offsets go too, because those under the
    /// topic's name belong to a later topic.
    ///
    /// # Panics
    /// If the topic has no partitions, which [`Self::from_backup`] rules out.
    #[must_use]
    pub fn with_only_deleted_topic(mut self, topic: &RestorableTopic) -> Self {
        let ids = Vec::from_iter(self.image.topics().map(|other| other.id));
        for id in ids {
            self.image.remove(id);
        }
        self.create(topic.id, &topic.name, topic.partitions, 0, &topic.configs)
            .expect("the topic has partitions, and conflicts with no other");
        self
    }
}
