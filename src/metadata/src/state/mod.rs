//! The authoritative metadata, which one thread (shard 0) replays at startup and the controller
//! then changes.
//!
//! [`MetadataState::apply`] turns each record into a change of the *image*, the immutable view that
//! all threads read. [`MetadataState::snapshot`] encodes the whole image, and
//! [`MetadataState::replay`] rebuilds it from such a snapshot and the records after it.

mod backup;
mod cluster;
mod recovery;

use super::Origin;
use super::image::{MetadataImage, Topic};
use super::record::MetadataRecord;
use super::security::SecurityRecord;
use crate::config::{
    BrokerScope, BrokerSettings, Overrides, TopicConfig, check_stored_broker, check_stored_topic,
};
use crate::placement::{self, SlotUsage};
use crate::{Item, MetadataError, Placement, PlacementCause, RestorableTopic};
use bytes::Bytes;
use std::sync::Arc;
use tailwater_codec::StoredFormat;
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

/// The oldest format version of a snapshot.
const FIRST_SNAPSHOT_VERSION: u8 = 1;
/// The format version that adds the owners of items.
const OWNERS_SNAPSHOT_VERSION: u8 = 2;
/// The format version that adds the topics' placements and the brokers' log shards.
const PLACEMENT_SNAPSHOT_VERSION: u8 = 3;
/// The format version that adds the restorable topics. A snapshot without any has the previous
/// version, which the nodes of release 0.1.0 can read.
const RESTORABLE_SNAPSHOT_VERSION: u8 = 4;

/// The encoded size of a topic with an empty name and no overrides.
const TOPIC_BYTES_MIN: usize = 16 + 4 + 4 + 8 + 4;

/// The persistent cluster metadata.
#[derive(Clone, Debug)]
pub struct MetadataState {
    image: MetadataImage,
}

impl MetadataState {
    /// Creates the state of a new data directory.
    pub fn new(settings: Arc<BrokerSettings>) -> Self {
        Self {
            image: MetadataImage::new(settings),
        }
    }

    /// Rebuilds the state from a snapshot and the log entries after it.
    ///
    /// # Errors
    /// `StoredMetadata` if they cannot be decoded.
    pub fn replay(
        settings: Arc<BrokerSettings>,
        snapshot: Option<&[u8]>,
        entries: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Self, MetadataError> {
        let mut state = match snapshot {
            Some(bytes) => Self::decode(settings, bytes)?,
            None => Self::new(settings),
        };
        for entry in entries {
            state.apply(&MetadataRecord::decode(entry.as_ref())?)?;
        }
        Ok(state)
    }

    /// Returns the current image.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Returns the [version](MetadataImage::version) of the current image.
    pub fn version(&self) -> u64 {
        self.image.version()
    }

    /// Applies a record. Fails only for records that the controller never writes. Idempotent,
    /// because checkpoints are taken concurrently with changes and replay may repeat records that
    /// the snapshot already includes.
    ///
    /// # Errors
    /// `StoredMetadata` if the record contradicts the state.
    pub fn apply(&mut self, change: &MetadataRecord) -> Result<(), MetadataError> {
        match change {
            MetadataRecord::CreateTopic {
                id,
                name,
                partitions,
                created_generation,
                overrides,
            } => {
                self.create(*id, name, *partitions, *created_generation, overrides)?;
            }
            MetadataRecord::DeleteTopic { id } => {
                self.image.remove(*id);
            }
            MetadataRecord::SetRemoteDeletion { id, is_pending } => {
                self.image.set_remote_deletion(*id, *is_pending);
            }
            MetadataRecord::KeepDeletedTopic(topic) => self.image.keep_deleted_topic(topic.clone()),
            MetadataRecord::SetGracePeriods(periods) => {
                for (id, remaining_ms) in periods {
                    self.image.set_grace_period(*id, *remaining_ms);
                }
            }
            MetadataRecord::SetPartitions { id, partitions } => {
                if let Some(topic) = self.image.topic_by_id(*id) {
                    let partitions = (*partitions).max(topic.partitions);
                    self.image.insert(Topic {
                        partitions,
                        ..Topic::clone(topic)
                    });
                }
            }
            MetadataRecord::SetTopicOverrides { id, overrides } => {
                if let Some(topic) = self.image.topic_by_id(*id) {
                    let config =
                        TopicConfig::of_topic(&topic.name, self.image.settings(), overrides);
                    let overrides = overrides.clone();
                    self.image.insert(Topic {
                        overrides,
                        config,
                        ..Topic::clone(topic)
                    });
                }
            }
            MetadataRecord::SetBrokerValues { scope, values } => {
                let settings = self.image.settings().with_dynamic(*scope, values.clone());
                self.image.set_settings(Arc::new(settings));
            }
            MetadataRecord::GrantProducerIds { end } => {
                self.image.raise_next_producer_id(*end);
            }
            MetadataRecord::SetResourceConfigs { resource, values } => {
                self.image.set_resource(resource.clone(), values.clone())?
            }
            MetadataRecord::SetJournalMarks { id, marks } => {
                self.image.set_journal_marks(*id, marks)
            }
            MetadataRecord::SetOwner { item, owner } => self.image.set_owner(item, owner),
            MetadataRecord::SetPlacement {
                id,
                placement,
                cause,
            } => self.set_placement(*id, *placement, *cause),
            MetadataRecord::Secure(change) => self.image.apply_security_record(change),
            MetadataRecord::CreateMirror {
                id,
                name,
                overrides,
                origin,
            } => {
                // Start with one partition and generation 0. The origin, which describes the
                // mirrored topic in the other cluster, then sets the real partition count and
                // decides the leader epochs.
                self.create(*id, name, 1, 0, overrides)?;
                self.set_origin(*id, origin.clone());
            }
            MetadataRecord::SetOrigin { id, origin } => self.set_origin(*id, origin.clone()),
            MetadataRecord::SetBroker(registration) => {
                let brokers = &mut self.image.cluster_mut()?.brokers;
                brokers.insert_mut(registration.identity.id, registration.clone());
            }
            MetadataRecord::RemoveBroker { id } => {
                let cluster = self.image.cluster_mut()?;
                cluster.brokers.remove_mut(id);
                cluster.broker_configs.remove_mut(id);
                self.apply_own_configs();
            }
            MetadataRecord::SetBrokerConfigs { id, values } => {
                let configs = &mut self.image.cluster_mut()?.broker_configs;
                configs.insert_mut(*id, values.clone());
                self.apply_own_configs();
            }
            MetadataRecord::SetPartitionStates { id, states } => self.set_states(*id, states)?,
            MetadataRecord::SetFeatureLevel { name, level } => {
                let features = &mut self.image.cluster_mut()?.features;
                features.insert(name.clone(), *level);
            }
        }
        self.image.raise_version(change);
        Ok(())
    }

    /// Returns the number of topics in each of `slots`.
    pub(crate) fn slot_usage(&mut self, slots: u16) -> &SlotUsage {
        self.image.slot_usage(slots)
    }

    /// Sets a topic's placement. Does nothing if the topic does not exist.
    fn set_placement(&mut self, id: Uuid, placement: Placement, cause: PlacementCause) {
        if let Some(topic) = self.image.topic_by_id(id) {
            self.image.insert(Topic {
                placement,
                placement_cause: cause,
                ..Topic::clone(topic)
            });
        }
    }

    /// Sets a topic's origin, and adds partitions if the origin has more. Does nothing if the topic
    /// does not exist.
    fn set_origin(&mut self, id: Uuid, origin: Arc<Origin>) {
        if let Some(topic) = self.image.topic_by_id(id) {
            let mirrored = i32::try_from(origin.epochs.len()).expect("partition count fits in i32");
            self.image.insert(Topic {
                partitions: topic.partitions.max(mirrored),
                origin: Some(origin),
                ..Topic::clone(topic)
            });
        }
    }

    /// Adds a topic. A replay may repeat a creation, so a topic with the same name and ID is
    /// replaced.
    fn create(
        &mut self,
        id: Uuid,
        name: &Arc<str>,
        partitions: i32,
        created_generation: u64,
        overrides: &Overrides,
    ) -> Result<(), MetadataError> {
        if partitions < 1 {
            return Err(MetadataError::StoredMetadata(format!(
                "topic {name} has {partitions} partitions"
            )));
        }
        if let Some(other) = self.image.topic(name)
            && other.id != id
        {
            return Err(MetadataError::StoredMetadata(format!(
                "duplicate topic name {name}"
            )));
        }
        if self
            .image
            .topic_by_id(id)
            .is_some_and(|other| other.name != *name)
        {
            return Err(MetadataError::StoredMetadata(format!(
                "duplicate topic ID {id}"
            )));
        }

        self.image.insert(Topic {
            name: name.clone(),
            id,
            partitions,
            created_generation,
            config: TopicConfig::of_topic(name, self.image.settings(), overrides),
            overrides: overrides.clone(),
            origin: None,
            states: rpds::VectorSync::new_sync(),
            placement: Placement::unrecorded(id, partitions),
            placement_cause: PlacementCause::default(),
        });
        Ok(())
    }

    /// Encodes the whole state for a checkpoint. In a cluster, every node encodes the same bytes
    /// for a given version.
    pub fn snapshot(&self) -> Bytes {
        let mut out = Writer::default();
        let cluster = self.image.cluster();
        let kept_topics = &self.image.kept_topics;
        out.u8(if kept_topics.is_empty() {
            PLACEMENT_SNAPSHOT_VERSION
        } else {
            RESTORABLE_SNAPSHOT_VERSION
        });
        out.u8(cluster.is_some().into());
        out.i64(self.image.next_producer_id());

        // Dynamic broker configuration. A cluster keeps each broker's own values in its cluster
        // image instead.
        out.string_map(self.image.settings().dynamic(BrokerScope::AllBrokers));
        match cluster {
            Some(_) => out.string_map(&Overrides::new()),
            None => out.string_map(self.image.settings().dynamic(BrokerScope::ThisBroker)),
        }

        out.count(self.image.topic_count());
        for topic in self.image.topics() {
            out.uuid(topic.id);
            out.str(&topic.name);
            out.i32(topic.partitions);
            out.u64(topic.created_generation);
            out.string_map(&topic.overrides);
        }

        let security_records = self.image.security().changes();
        out.count(security_records.len());
        for record in &security_records {
            record.encode(&mut out);
        }

        let origins = self
            .image
            .topics()
            .filter_map(|topic| Some((topic.id, topic.origin.as_ref()?)));
        let origins: Vec<_> = origins.collect();
        out.count(origins.len());
        for (id, origin) in origins {
            out.uuid(id);
            origin.encode(&mut out);
        }

        if let Some(cluster) = cluster {
            self.encode_cluster(cluster, &mut out);
        }

        let deletions = self.image.remote_deletions();
        out.count(deletions.len());
        for id in deletions {
            out.uuid(id);
        }

        let resources = self.image.configured_resources();
        out.count(resources.len());
        for (resource, values) in resources {
            crate::record::encode_resource(resource, values, &mut out);
        }

        self.image.encode_journal_marks(&mut out);

        if !kept_topics.is_empty() {
            out.count(kept_topics.size());
            for topic in kept_topics.values() {
                topic.encode(&mut out);
            }
        }

        let owners = self.image.ledger.owners();
        out.count(owners.len());
        for (item, owner) in owners {
            item.encode(&mut out);
            out.str(owner);
        }

        for topic in self.image.topics() {
            placement::encode(topic.placement, topic.placement_cause, &mut out);
        }
        out.into_vec().into()
    }

    /// Decodes a [snapshot](Self::snapshot). A cluster's snapshot may come from another node, so
    /// its configuration values are validated.
    fn decode(settings: Arc<BrokerSettings>, bytes: &[u8]) -> Result<Self, MetadataError> {
        let mut from = Reader::new(bytes);
        let version = from.u8()?;
        StoredFormat::new("the metadata snapshot", RESTORABLE_SNAPSHOT_VERSION.into())
            .check(version.into())?;
        if version < FIRST_SNAPSHOT_VERSION {
            return Err(MetadataError::StoredMetadata(format!(
                "unknown metadata snapshot version {version}"
            )));
        }
        let is_cluster = from.u8()? != 0;
        let next_producer_id = from.i64()?;

        // The settings come first, because each topic's effective configuration depends on them.
        let cluster_values = from.string_map()?;
        let own_values = from.string_map()?;
        if is_cluster {
            check_stored_broker(&cluster_values)?;
            check_stored_broker(&own_values)?;
        }
        let mut settings = settings
            .with_dynamic(BrokerScope::AllBrokers, cluster_values)
            .with_dynamic(BrokerScope::ThisBroker, own_values);
        if is_cluster {
            settings = settings.for_cluster();
        }
        let mut state = Self::new(Arc::new(settings));
        state.image.raise_next_producer_id(next_producer_id);

        // The argument of each `count` is the smallest encoded size of an element, in bytes.
        for _ in 0..from.count(TOPIC_BYTES_MIN)? {
            let id = from.uuid()?;
            let name = Arc::from(from.str()?);
            let partitions = from.i32()?;
            let created_generation = from.u64()?;
            let overrides = from.string_map()?;
            if is_cluster {
                check_stored_topic(&overrides)?;
            }
            state.create(id, &name, partitions, created_generation, &overrides)?;
        }

        for _ in 0..from.count(1)? {
            state
                .image
                .apply_security_record(&SecurityRecord::decode(&mut from)?);
        }
        for _ in 0..from.count(16)? {
            state.set_origin(from.uuid()?, Origin::decode(&mut from)?);
        }

        if is_cluster {
            state.decode_cluster(&mut from, version >= PLACEMENT_SNAPSHOT_VERSION)?;
        }

        for _ in 0..from.count(16)? {
            state.image.set_remote_deletion(from.uuid()?, true);
        }
        for _ in 0..from.count(1)? {
            let (resource, values) = crate::record::decode_resource(&mut from)?;
            state.image.set_resource(resource, values)?;
        }
        state.image.decode_journal_marks(&mut from)?;

        if version >= RESTORABLE_SNAPSHOT_VERSION {
            for _ in 0..from.count(16)? {
                let topic = RestorableTopic::decode(&mut from)?;
                state.image.keep_deleted_topic(Arc::new(topic));
            }
        }

        if version >= OWNERS_SNAPSHOT_VERSION {
            for _ in 0..from.count(1)? {
                let item = Item::decode(&mut from)?;
                state.image.set_owner(&item, &from.str()?.into());
            }
        }

        if version >= PLACEMENT_SNAPSHOT_VERSION {
            state.decode_placements(&mut from)?;
        }

        from.finish()?;
        state.image.reset_access_history();
        Ok(state)
    }

    /// Decodes the placement of every topic, in name order.
    fn decode_placements(&mut self, from: &mut Reader<'_>) -> Result<(), MetadataError> {
        let ids: Vec<Uuid> = self.image.topics().map(|topic| topic.id).collect();
        for id in ids {
            let (placement, cause) = placement::decode(from)?;
            self.set_placement(id, placement, cause);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_change_after_a_snapshot_invalidates_cached_authorizations() {
        let snapshot = MetadataState::new(Arc::default()).snapshot();
        let mut state = MetadataState::decode(Arc::default(), &snapshot).unwrap();
        let before = state.image().access_version();
        let change = MetadataRecord::SetBrokerValues {
            scope: BrokerScope::AllBrokers,
            values: Overrides::new(),
        };
        state.apply(&change).unwrap();
        assert!(state.image().access_version() > before);
    }

    #[test]
    fn snapshot_of_a_newer_format_is_rejected() {
        let newer = MetadataState::decode(Arc::default(), &[RESTORABLE_SNAPSHOT_VERSION + 1]);
        assert!(newer.is_err_and(|error| error.to_string().contains("use a newer version")));
    }
}
