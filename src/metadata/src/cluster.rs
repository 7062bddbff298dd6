//! The metadata that only a cluster has: its ID, its brokers and its feature levels. A *standalone*
//! broker, which runs without a cluster, has none of it.
//!
//! A *recovery* is an operator's last resort after the metadata quorum is lost: one surviving node
//! forms a new quorum from its own copy of the metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

use crate::config::{BrokerSettings, CORDON_CONFIG, MAINTENANCE_CONFIG, Overrides};

/// The feature whose level is the version of the metadata format. A new kind of record may be
/// written only once the level that introduces it is finalized, which requires that every
/// registered broker supports it.
pub const METADATA_FORMAT_FEATURE: &str = "tailwater.metadata.version";

/// Kafka's `metadata.version` and its fixed level, 4.0-IV3. Tools such as kafka-ui derive the
/// broker's capabilities from it, and treat a level that is newer than they are as unknown. It is
/// only reported, and never stored.
pub const KAFKA_METADATA_VERSION: (&str, i16) = ("metadata.version", 25);

/// The level of [`METADATA_FORMAT_FEATURE`] of release 0.1.0.
pub(crate) const FIRST_LEVEL: i16 = 1;

/// The highest level of [`METADATA_FORMAT_FEATURE`] that this release supports. A node that
/// supports it reports its logs for elections, and hands its leaderships over.
pub const SECOND_LEVEL: i16 = 2;

/// The level that stands in for a future one in the tests of rolling upgrades. A node supports it
/// only with [`TEST_LEVEL_CONFIG`], so one binary can act as both the old and the new release.
pub(crate) const TEST_LEVEL: i16 = SECOND_LEVEL + 1;

/// The static broker key that makes a node support [`TEST_LEVEL`].
pub(crate) const TEST_LEVEL_CONFIG: &str = "unsafe.test.metadata.level.enable";

/// The topic whose creation requires [`TEST_LEVEL`], as a new kind of record would.
pub(crate) const TEST_LEVEL_TOPIC: &str = "__test_metadata_level";

/// The feature that enables share groups. In Kafka, level 2 adds dead letters (KIP-1191). Here they
/// work at either level, and level 2 lets leaders store their delivery state as deltas.
pub const SHARE_FEATURE: &str = "share.version";

/// The feature that enables streams groups.
pub const STREAMS_FEATURE: &str = "streams.version";

/// The amount by which a recovery raises leader epochs. The lost quorum, or another copy of the
/// cluster, may have used epochs that this node has not seen, and the jump skips them.
pub const LEADER_EPOCH_GAP: i32 = 10_000;

/// The amount by which a recovery raises producer IDs, for the same reason as [`LEADER_EPOCH_GAP`].
pub const PRODUCER_ID_GAP: i64 = 10 * crate::PRODUCER_IDS_PER_GENERATION;

// The bits in the last byte of an encoded `BrokerRegistration`.
const SHUTTING_DOWN_FLAG: u8 = 1;
const UNFIT_BUCKET_READER_FLAG: u8 = 2;

/// Returns the lowest and highest level of each feature that a node with these settings supports,
/// by name (KIP-584). The consumer group protocol (KIP-848) and implicit partition registration in
/// transactions (KIP-890) cannot be disabled.
pub fn supported_features(settings: &BrokerSettings) -> BTreeMap<String, (i16, i16)> {
    let features = [
        ("group.version", (1, 1)),
        (
            METADATA_FORMAT_FEATURE,
            (FIRST_LEVEL, settings.metadata_level_max()),
        ),
        (SHARE_FEATURE, (1, 2)),
        (STREAMS_FEATURE, (1, 1)),
        ("transaction.version", (2, 2)),
    ];
    features
        .map(|(name, levels)| (name.to_owned(), levels))
        .into()
}

/// The advertised address of one of a broker's listeners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The listener's name, in upper case.
    pub listener: String,
    /// A host name or IP address. IPv6 addresses have no brackets.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// What a broker process reports about itself when it registers (KIP-631). It does not change while
/// the process runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerIdentity {
    /// The node ID.
    pub id: i32,
    /// A random ID for this run of the process.
    pub incarnation: Uuid,
    /// The ID of the data directory. It changes when the node gets an empty disk.
    pub directory: Uuid,
    /// The number of startups on that directory, including this one.
    pub generation: u64,
    /// The ID of the node's copy of the metadata log, which identifies it as a Raft member
    /// (KIP-853). It changes whenever that copy is lost, even if the rest of the data directory is
    /// intact.
    pub metadata_directory: Uuid,
    /// The address at which the other nodes reach this one.
    pub cluster_endpoint: Endpoint,
    /// The addresses at which clients reach this broker.
    pub listeners: Vec<Endpoint>,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// The number of shards.
    pub shards: u16,
    /// The number of shards that have a WAL and partitions, from 1 to `shards`.
    pub log_shards: u16,
    /// The lowest and highest supported level of each feature, by name (KIP-584).
    pub features: BTreeMap<String, (i16, i16)>,
}

impl BrokerIdentity {
    /// Returns whether the broker supports this level of a feature.
    pub(crate) fn supports(&self, feature: &str, level: i16) -> bool {
        let (min, max) = self.features.get(feature).copied().unwrap_or_default();
        (min..=max).contains(&level)
    }

    /// Returns the identity of a broker in its first run, whose `shards` are all log shards.
    #[cfg(test)]
    pub(crate) fn for_tests(id: i32, shards: u16) -> Self {
        Self {
            id,
            incarnation: Uuid::from_u128(1),
            directory: Uuid::from_u128(1),
            generation: 1,
            metadata_directory: Uuid::from_u128(1),
            cluster_endpoint: Endpoint {
                listener: "CLUSTER".to_owned(),
                host: format!("node{id}"),
                port: 9093,
            },
            listeners: Vec::new(),
            rack: None,
            shards,
            log_shards: shards,
            features: supported_features(&crate::config::BrokerSettings::default()),
        }
    }
}

/// A registered broker, like Kafka's class of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerRegistration {
    /// What the broker reported.
    pub identity: Arc<BrokerIdentity>,
    /// The broker epoch: the metadata version at which this incarnation registered.
    pub epoch: i64,
    /// Whether the broker is fenced. A fenced broker leads nothing, is in no ISR and is hidden from
    /// clients.
    pub is_fenced: bool,
    /// Whether the broker has begun a controlled shutdown.
    pub is_shutting_down: bool,
    /// Whether the broker cannot keep [bucket replicas](crate::BucketReaders), because it cannot
    /// reach the bucket or its disk is full or stalled.
    pub is_unfit_bucket_reader: bool,
}

impl BrokerRegistration {
    /// Returns whether the broker may lead partitions and join ISRs (KIP-841).
    pub fn is_active(&self) -> bool {
        !self.is_fenced && !self.is_shutting_down
    }

    /// Returns the advertised address of the named listener.
    pub fn endpoint(&self, listener: &str) -> Option<&Endpoint> {
        let mut endpoints = self.identity.listeners.iter();
        endpoints.find(|endpoint| endpoint.listener == listener)
    }
}

/// The part of a [`MetadataImage`](crate::MetadataImage) that a standalone broker does not have.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterImage {
    pub(crate) id: Uuid,
    pub(crate) brokers: RedBlackTreeMapSync<i32, BrokerRegistration>,
    pub(crate) broker_configs: RedBlackTreeMapSync<i32, Overrides>,
    pub(crate) features: BTreeMap<String, i16>,
    /// The ID of each quorum that a recovery has formed, oldest first.
    pub(crate) recovered_quorums: Vec<Uuid>,
}

impl ClusterImage {
    pub(crate) fn new(id: Uuid) -> Self {
        Self {
            id,
            brokers: RedBlackTreeMapSync::new_sync(),
            broker_configs: RedBlackTreeMapSync::new_sync(),
            features: BTreeMap::new(),
            recovered_quorums: Vec::new(),
        }
    }

    /// Returns the cluster ID.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Returns the ID by which the nodes recognize each other. It is the cluster ID until a lost
    /// quorum is recovered.
    pub fn quorum_id(&self) -> Uuid {
        self.recovered_quorums.last().copied().unwrap_or(self.id)
    }

    /// Returns the IDs of the quorums that recoveries have replaced.
    pub fn former_quorum_ids(&self) -> Vec<Uuid> {
        // The cluster ID was the first quorum ID, and the last ID in the list is the current one.
        let all = std::iter::once(self.id).chain(self.recovered_quorums.iter().copied());
        all.take(self.recovered_quorums.len()).collect()
    }

    /// Returns a broker's registration.
    pub fn broker(&self, id: i32) -> Option<&BrokerRegistration> {
        self.brokers.get(&id)
    }

    /// Returns all registered brokers, including fenced ones, sorted by ID.
    pub fn brokers(&self) -> impl Iterator<Item = &BrokerRegistration> {
        self.brokers.values()
    }

    /// Returns the dynamic configuration that is set for one broker.
    pub fn broker_configs(&self, id: i32) -> Option<&Overrides> {
        self.broker_configs.get(&id)
    }

    /// Returns whether an operator has put the broker into maintenance, in which it gives up its
    /// leaderships.
    pub(crate) fn is_in_maintenance(&self, id: i32) -> bool {
        let value = self
            .broker_configs(id)
            .and_then(|configs| configs.get(MAINTENANCE_CONFIG));
        value.is_some_and(|value| value == "true")
    }

    /// Returns whether an operator has cordoned the broker, so that it gets no new replicas.
    pub(crate) fn is_cordoned(&self, id: i32) -> bool {
        let dirs = self
            .broker_configs(id)
            .and_then(|configs| configs.get(CORDON_CONFIG));
        dirs.is_some_and(|dirs| !dirs.is_empty())
    }

    /// Returns the finalized level of each feature, by name (KIP-584).
    pub fn features(&self) -> &BTreeMap<String, i16> {
        &self.features
    }
}

impl ClusterImage {
    pub(crate) fn encode(&self, out: &mut Writer) {
        out.uuid(self.id);

        out.count(self.brokers.size());
        for broker in self.brokers() {
            broker.encode(out);
        }

        out.count(self.broker_configs.size());
        for (id, values) in &self.broker_configs {
            out.i32(*id);
            out.string_map(values);
        }

        out.count(self.features.len());
        for (name, level) in &self.features {
            out.str(name);
            out.i16(*level);
        }

        out.count(self.recovered_quorums.len());
        for id in &self.recovered_quorums {
            out.uuid(*id);
        }
    }

    /// Decodes the image. See [`BrokerRegistration::decode`] for `has_log_shards`.
    pub(crate) fn decode(from: &mut Reader<'_>, has_log_shards: bool) -> Result<Self, DecodeError> {
        let mut cluster = Self::new(from.uuid()?);

        // The argument of each `count` is the smallest encoded size of an element, in bytes.
        for _ in 0..from.count(1)? {
            let broker = BrokerRegistration::decode(from, has_log_shards)?;
            cluster.brokers.insert_mut(broker.identity.id, broker);
        }

        for _ in 0..from.count(8)? {
            let id = from.i32()?;
            let values = from.string_map()?;
            cluster.broker_configs.insert_mut(id, values);
        }

        for _ in 0..from.count(6)? {
            cluster.features.insert(from.str()?.to_owned(), from.i16()?);
        }

        for _ in 0..from.count(16)? {
            cluster.recovered_quorums.push(from.uuid()?);
        }
        Ok(cluster)
    }
}

impl Endpoint {
    fn encode(&self, out: &mut Writer) {
        out.str(&self.listener);
        out.str(&self.host);
        out.u16(self.port);
    }

    fn decode(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            listener: from.str()?.to_owned(),
            host: from.str()?.to_owned(),
            port: from.u16()?,
        })
    }
}

impl BrokerRegistration {
    pub(crate) fn encode(&self, out: &mut Writer) {
        let identity = &self.identity;
        out.i32(identity.id);
        out.uuid(identity.incarnation);
        out.uuid(identity.directory);
        out.u64(identity.generation);
        out.uuid(identity.metadata_directory);
        identity.cluster_endpoint.encode(out);

        out.count(identity.listeners.len());
        for listener in &identity.listeners {
            listener.encode(out);
        }

        out.str(identity.rack.as_deref().unwrap_or_default());
        out.u16(identity.shards);

        out.count(identity.features.len());
        for (name, (min, max)) in &identity.features {
            out.str(name);
            out.i16(*min);
            out.i16(*max);
        }
        out.u16(identity.log_shards);

        out.i64(self.epoch);
        out.u8(self.is_fenced.into());
        out.u8(u8::from(self.is_shutting_down) * SHUTTING_DOWN_FLAG
            + u8::from(self.is_unfit_bucket_reader) * UNFIT_BUCKET_READER_FLAG);
    }

    /// Decodes a registration. Without `has_log_shards`, it is in the format of the builds in which
    /// every shard had a WAL.
    pub(crate) fn decode(from: &mut Reader<'_>, has_log_shards: bool) -> Result<Self, DecodeError> {
        let mut identity = BrokerIdentity {
            id: from.i32()?,
            incarnation: from.uuid()?,
            directory: from.uuid()?,
            generation: from.u64()?,
            metadata_directory: from.uuid()?,
            cluster_endpoint: Endpoint::decode(from)?,
            listeners: (0..from.count(10)?)
                .map(|_| Endpoint::decode(from))
                .collect::<Result<_, _>>()?,
            rack: Some(from.str()?.to_owned()).filter(|rack| !rack.is_empty()),
            shards: from.u16()?,
            features: (0..from.count(8)?)
                .map(|_| Ok((from.str()?.to_owned(), (from.i16()?, from.i16()?))))
                .collect::<Result<_, DecodeError>>()?,
            log_shards: 0,
        };
        identity.log_shards = if has_log_shards {
            from.u16()?
        } else {
            identity.shards
        };

        let epoch = from.i64()?;
        let is_fenced = from.u8()? != 0;
        let flags = from.u8()?;
        Ok(Self {
            identity: Arc::new(identity),
            epoch,
            is_fenced,
            is_shutting_down: flags & SHUTTING_DOWN_FLAG != 0,
            is_unfit_bucket_reader: flags & UNFIT_BUCKET_READER_FLAG != 0,
        })
    }
}
