//! Topic and broker configuration: key definitions, validation and effective values.
//!
//! The `*_keys` modules are tables that define each key's type, default and allowed values. `alter`
//! validates a change against those tables and produces [`Overrides`] in canonical form.
//! [`BrokerSettings`] and [`TopicConfig`] hold the effective values that result, and `describe`
//! reports them together with their sources.

mod access;
mod alter;
mod balancer;
mod broker_keys;
mod broker_problem;
mod broker_settings;
pub(crate) mod client_match;
mod controller_keys;
mod data_loss;
mod describe;
mod double;
mod group_keys;
mod key;
mod link_keys;
mod plugins;
pub(crate) mod protection;
mod replica_fetch;
mod resource_keys;
mod server_keys;
mod text_tables;
pub(crate) mod tiering;
mod topic_config;
mod topic_keys;
mod transaction_keys;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use alter::{Alteration, ConfigOperation, DELETE, Overrides, SET, alter_topic};
pub(crate) use alter::{check_stored_broker, check_stored_topic, topic_overrides};
pub use balancer::{BalancerConfig, BalancerMode, LEADER_RACK_CONFIG};
pub use broker_problem::BrokerProblem;
pub use broker_settings::{BrokerScope, BrokerSettings, DocumentedKey};
pub use client_match::PlainPattern;
pub use data_loss::{DataLoss, DescribedValue, NewValues};
pub use describe::{Listing, broker_entries, topic_entries};
pub(crate) use link_keys::link_default;
pub use protection::{
    PROTECTION_CONFIG, forbids_trim, is_state_topic, protected_error, releases_user_state,
};
pub use replica_fetch::{ReplicaFetchConfig, ThrottledReplicas};
pub(crate) use resource_keys::check_stored_resource;
pub use resource_keys::{
    CLIENT_SELECTORS, DEAD_LETTER_COPY_CONFIG, DEAD_LETTER_CREATE_CONFIG,
    DEAD_LETTER_ENABLE_CONFIG, DEAD_LETTER_OWNER_CONFIG, DEAD_LETTER_PREFIX_CONFIG,
    DEAD_LETTER_TOPIC_CONFIG, ShareStart,
};
pub use tiering::{
    BUCKET_CONFLICT_CONFIG, BucketConflict, REMOTE_STORAGE_CONFIG, REMOTE_STORAGE_SYSTEM_CONFIG,
    STORAGE_MODE_CONFIG,
};
pub use topic_config::{Compression, SchemaValidation, TopicConfig};

/// The topic key for the size at which a partition rejects records.
pub const PARTITION_LIMIT_CONFIG: &str = "max.partition.bytes";

/// The topic key that fixes the number of shards over which the partitions are spread.
pub const SHARD_WIDTH_CONFIG: &str = "shard.width";

/// A read-only broker config that says whether the responding broker is an optimized build.
/// DescribeConfigs returns it only if it is the only key requested.
pub const OPTIMIZED_CONFIG: &str = "build.optimized";

/// The topic and broker key for the minimum ISR size.
pub(crate) const MIN_ISR_CONFIG: &str = "min.insync.replicas";
/// An entry among the cluster-wide dynamic values. It records that the cluster has had three
/// voters, and that new topics therefore default to three replicas. It is not a key: clients can
/// neither see nor change it.
pub(crate) const REPLICATED_MARKER: &str = "tailwater.replicated.by.default";
/// Another such entry. It records that a client has chosen the cluster-wide [`MIN_ISR_CONFIG`],
/// which then overrides the nodes' static values.
pub(crate) const CHOSEN_MIN_ISR_MARKER: &str = "tailwater.min.insync.replicas.chosen";
/// The number of voters from which topics are replicated by default.
pub(crate) const REPLICATING_VOTERS_MIN: usize = 3;
/// The broker key that, set to `*`, keeps new replicas off a broker (KIP-1066).
pub const CORDON_CONFIG: &str = "cordoned.log.dirs";
/// The broker key that, set to `true`, moves leaderships off a broker.
pub const MAINTENANCE_CONFIG: &str = "broker.maintenance";
/// The keys that can be set only at run time, for one broker of a cluster.
pub(crate) const PER_BROKER_CONFIGS: [&str; 2] = [CORDON_CONFIG, MAINTENANCE_CONFIG];

/// The type of a configuration resource in the Kafka protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ResourceKind {
    /// A topic (type 2).
    Topic,
    /// A broker (type 4).
    Broker,
    /// Any other type, by its number. The constants below name the known ones.
    Other(i8),
}

impl From<i8> for ResourceKind {
    fn from(number: i8) -> Self {
        match number {
            2 => Self::Topic,
            4 => Self::Broker,
            other => Self::Other(other),
        }
    }
}

impl ResourceKind {
    /// A broker's log levels (KIP-412). They are not metadata, so the controller rejects this type
    /// too.
    pub const BROKER_LOGGER: Self = Self::Other(8);
    /// A client metrics subscription (KIP-714).
    pub const CLIENT_METRICS: Self = Self::Other(16);
    /// A group of any kind.
    pub const GROUP: Self = Self::Other(32);
    /// A [link](crate::link). Kafka does not have this type.
    pub const LINK: Self = Self::Other(64);
    /// What a link has [imported](crate::link::ImportKind). Requests treat it as an unknown type.
    pub const LINK_IMPORTS: Self = Self::Other(65);
    /// The read-only list of [owned items](crate::OwnedItems). Kafka does not have this type.
    pub const OWNERS: Self = Self::Other(66);

    /// Returns the resource type's number in the Kafka protocol.
    pub fn number(self) -> i8 {
        match self {
            Self::Topic => 2,
            Self::Broker => 4,
            Self::Other(other) => other,
        }
    }
}

/// A topic by name, or a broker by its id in decimal ("" means every broker).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConfigResource {
    /// The resource type.
    pub kind: ResourceKind,
    /// The topic name or broker ID.
    pub name: String,
}

/// One resource of a DescribeConfigs request.
#[derive(Clone, Debug)]
pub struct ConfigQuery {
    /// The resource to describe.
    pub resource: ConfigResource,
    /// The keys to return; `None` means all.
    pub names: Option<BTreeSet<String>>,
}

/// The value that one source has for a [`ConfigEntry`] (KIP-226).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigSynonym {
    /// The key's name in that source.
    pub name: String,
    /// The value; `None` if it is null or sensitive.
    pub value: Option<String>,
    /// Where the value comes from.
    pub source: ConfigSource,
}

/// One configuration entry in a DescribeConfigs or CreateTopics response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigEntry {
    /// The key name.
    pub name: String,
    /// The effective value; `None` means null.
    pub value: Option<String>,
    /// Whether the key cannot be changed at run time.
    pub read_only: bool,
    /// The source of the effective value.
    pub source: ConfigSource,
    /// Whether the value is secret and therefore omitted.
    pub sensitive: bool,
    /// The value from each source, highest precedence first. Empty unless requested.
    pub synonyms: Vec<ConfigSynonym>,
    /// The type of the value.
    pub kind: ConfigType,
    /// The key's description, if requested.
    pub documentation: Option<String>,
}

/// The source of a configuration value, numbered as in the Kafka protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigSource {
    /// Set on the topic.
    DynamicTopic = 1,
    /// Set for this broker at run time.
    DynamicBroker = 2,
    /// Set at run time as the default for all brokers.
    DynamicDefaultBroker = 3,
    /// From the configuration file, the environment or the flags.
    StaticBroker = 4,
    /// The built-in default.
    Default = 5,
    /// The level of a logger.
    DynamicBrokerLogger = 6,
    /// Set for a client metrics subscription.
    DynamicClientMetrics = 7,
    /// Set for a group.
    DynamicGroup = 8,
}

/// The type of a configuration value, numbered as in the Kafka protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigType {
    /// `true` or `false`.
    Boolean = 1,
    /// A string.
    String = 2,
    /// A 32-bit integer.
    Int = 3,
    /// A 16-bit integer.
    Short = 4,
    /// A 64-bit integer.
    Long = 5,
    /// A floating-point number.
    Double = 6,
    /// A comma-separated list.
    List = 7,
    /// A Java class name.
    Class = 8,
    /// A secret, which is never returned.
    Password = 9,
}

/// One resource of an AlterConfigs or IncrementalAlterConfigs request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConfigChange {
    /// The resource to change.
    pub resource: ConfigResource,
    /// The change to its overrides.
    pub alteration: Alteration,
}

#[cfg(test)]
mod tests;
