//! The authoritative metadata on shard 0: replayed at startup and then changed by the controller.

mod backup;
mod cluster;
mod recovery;

use super::Origin;
use super::image::{MetadataImage, Topic};
use super::record::MetadataRecord;
use super::security::SecurityRecord;
use crate::MetadataError;
use crate::config::{
    BrokerScope, BrokerSettings, Overrides, TopicConfig, check_stored_broker, check_stored_topic,
};
use bytes::Bytes;
use std::sync::Arc;
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

/// The flag in a snapshot's version that says that it ends with remote deletions. It is set only if there are any, so
/// a broker without a bucket writes snapshots that older releases can read.
const HAS_REMOTE_DELETIONS: u8 = 0x80;
/// The flag that says that the cluster's part includes partition flags and recovered quorums. It too is set only if needed.
const HAS_RECOVERIES: u8 = 0x40;
/// Set if the configurations of groups and subscriptions follow.
const HAS_RESOURCES: u8 = 0x20;
/// Set if journal marks come last.
const HAS_JOURNAL_MARKS: u8 = 0x10;
/// The snapshot format version of a cluster: a standalone snapshot, followed by the cluster's part.
const WITH_CLUSTER: u8 = 4;
/// The snapshot format version of a standalone broker.
const SNAPSHOT_VERSION: u8 = 3;
/// The last snapshot version without mirror topics.
const WITHOUT_ORIGINS: u8 = 2;
/// The last snapshot version without security metadata.
const WITHOUT_SECURITY: u8 = 1;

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

    /// Applies a record. Fails only for records that the controller never writes. Idempotent, because checkpoints are
    /// taken concurrently with changes and replay may repeat records that the snapshot already includes.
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
                    let config = TopicConfig::resolve(self.image.settings(), overrides);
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
            MetadataRecord::Secure(change) => self.image.secure(change),
            MetadataRecord::CreateMirror {
                id,
                name,
                overrides,
                origin,
            } => {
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
            config: TopicConfig::resolve(self.image.settings(), overrides),
            overrides: overrides.clone(),
            origin: None,
            states: rpds::VectorSync::new_sync(),
        });
        Ok(())
    }

    /// Encodes the whole state for a checkpoint. In a cluster, every node encodes the same bytes for a given version.
    pub fn snapshot(&self) -> Bytes {
        let mut out = Writer::default();
        let cluster = self.image.cluster();
        let deletions = self.image.remote_deletions();
        let with_recoveries = self.has_recoveries() || crate::balancer::has_moves(&self.image);
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let resources = self.image.configured_resources();
        let flags = flag(resources.len() > 0, HAS_RESOURCES)
            | flag(deletions.len() > 0, HAS_REMOTE_DELETIONS)
            | flag(!self.image.journal_marks.is_empty(), HAS_JOURNAL_MARKS)
            | flag(with_recoveries, HAS_RECOVERIES);
        out.u8(cluster.map_or(SNAPSHOT_VERSION, |_| WITH_CLUSTER) | flags);
        out.i64(self.image.next_producer_id());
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
        let users = self.image.security().changes();
        out.count(users.len());
        users.iter().for_each(|change| change.encode(&mut out));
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
            self.encode_cluster(cluster, &mut out, with_recoveries);
        }
        if deletions.len() > 0 {
            out.count(deletions.len());
            deletions.for_each(|id| out.uuid(id));
        }
        if resources.len() > 0 {
            out.count(resources.len());
            resources.for_each(|(resource, values)| {
                crate::record::encode_resource(resource, values, &mut out)
            });
        }
        if flags & HAS_JOURNAL_MARKS != 0 {
            self.image.encode_journal_marks(&mut out);
        }
        out.into_vec().into()
    }

    fn decode(settings: Arc<BrokerSettings>, bytes: &[u8]) -> Result<Self, MetadataError> {
        let mut from = Reader::new(bytes);
        let format = from.u8()?;
        let version =
            format & !(HAS_REMOTE_DELETIONS | HAS_RECOVERIES | HAS_RESOURCES | HAS_JOURNAL_MARKS);
        if !(WITHOUT_SECURITY..=WITH_CLUSTER).contains(&version) {
            return Err(MetadataError::StoredMetadata(format!(
                "unknown metadata snapshot version {version}"
            )));
        }
        let next_producer_id = from.i64()?;
        let all = from.string_map()?;
        let this = from.string_map()?;
        if version == WITH_CLUSTER {
            [&all, &this]
                .into_iter()
                .try_for_each(check_stored_broker)?;
        }
        let mut settings = settings
            .with_dynamic(BrokerScope::AllBrokers, all)
            .with_dynamic(BrokerScope::ThisBroker, this);
        if version == WITH_CLUSTER {
            settings = settings.for_cluster();
        }
        let mut state = Self::new(Arc::new(settings));
        state.image.raise_next_producer_id(next_producer_id);
        for _ in 0..from.count(TOPIC_BYTES_MIN)? {
            let (id, name) = (from.uuid()?, Arc::from(from.str()?));
            let (partitions, created_generation) = (from.i32()?, from.u64()?);
            let overrides = from.string_map()?;
            if version == WITH_CLUSTER {
                check_stored_topic(&overrides)?;
            }
            state.create(id, &name, partitions, created_generation, &overrides)?;
        }
        if version > WITHOUT_SECURITY {
            for _ in 0..from.count(1)? {
                state.image.secure(&SecurityRecord::decode(&mut from)?);
            }
        }
        if version > WITHOUT_ORIGINS {
            for _ in 0..from.count(16)? {
                state.set_origin(from.uuid()?, Origin::decode(&mut from)?);
            }
        }
        if version == WITH_CLUSTER {
            state.decode_cluster(&mut from, format & HAS_RECOVERIES != 0)?;
        }
        if format & HAS_REMOTE_DELETIONS != 0 {
            for _ in 0..from.count(16)? {
                state.image.set_remote_deletion(from.uuid()?, true);
            }
        }
        if format & HAS_RESOURCES != 0 {
            for _ in 0..from.count(1)? {
                let (resource, values) = crate::record::decode_resource(&mut from)?;
                state.image.set_resource(resource, values)?;
            }
        }
        if format & HAS_JOURNAL_MARKS != 0 {
            state.image.decode_journal_marks(&mut from)?;
        }
        from.finish()?;
        Ok(state)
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
}
