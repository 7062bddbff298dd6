//! The broker's effective settings, resolved from Kafka's broker keys.
//!
//! A key's value comes from the first of these sources that has one: this broker's dynamic values,
//! the cluster-wide dynamic values, the static configuration, and the built-in default.
//! [`BrokerSettings`] keeps the text from each source, and parses the values that are read often
//! into typed fields.

use super::balancer::BalancerConfig;
use super::broker_keys::{broker_key, broker_keys, is_removed_in_kafka_4, unknown_name};
use super::key::{ConfigType, Effect, Key};
use super::replica_fetch::ReplicaFetchConfig;
use super::topic_keys::topic_key;
use super::{BUCKET_CONFLICT_CONFIG, BucketConflict, plugins};
use super::{ConfigSource, MIN_ISR_CONFIG, PER_BROKER_CONFIGS, REPLICATED_MARKER};
use crate::MetadataError;
use crate::cluster::{SECOND_LEVEL, TEST_LEVEL, TEST_LEVEL_CONFIG};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::{Assignor, GroupConfig, MigrationPolicy};
use tailwater_security::Rules;
use tailwater_shards_api::PollMode;
use tailwater_transaction::TransactionConfig;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// The documentation of a broker key.
#[derive(Clone, Copy, Debug)]
pub struct DocumentedKey {
    /// The key's name.
    pub name: &'static str,
    /// The default value, or `None` for null.
    pub default: Option<&'static str>,
    /// The description.
    pub doc: &'static str,
}

/// The broker's settings: static values from the configuration file, environment and flags, plus
/// dynamic values set at run time. Immutable; a change creates a new instance.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerSettings {
    /// The values from the configuration file, the environment and the flags.
    statics: BTreeMap<String, String>,
    /// The dynamic cluster-wide defaults (resource name "").
    dynamic_default: BTreeMap<String, String>,
    /// This broker's own dynamic values.
    dynamic_broker: BTreeMap<String, String>,
    /// Whether these are the settings of a cluster's node, whose static [`MIN_ISR_CONFIG`] takes
    /// effect only through the cluster-wide value.
    is_clustered: bool,
    /// Whether all topics are pinned. See [`Self::with_pinned_topics`].
    pub(super) pins_topics: bool,
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
    /// `delete.topic.enable`.
    pub delete_topics: bool,
    /// `num.partitions`.
    pub num_partitions: i32,
    /// `fetch.max.bytes`: the size limit of a Fetch response, which only its first batch may
    /// exceed.
    pub fetch_bytes_max: usize,
    /// `remote.list.offsets.request.timeout.ms`: the time limit of a timestamp lookup in tiered
    /// storage.
    pub remote_list_offsets_timeout_ms: u64,
    /// `remote.storage.conflict`.
    pub bucket_conflict: BucketConflict,
    /// `max.incremental.fetch.session.cache.slots`, over all shards.
    pub fetch_sessions_max: usize,
    /// `replica.fetch.*`, `replica.selector.class` and `*.replication.throttled.rate`.
    pub replica_fetch: ReplicaFetchConfig,
    /// `balancer.*`.
    pub balancer: BalancerConfig,
    /// `shard.balancer.enable`.
    pub balances_shards: bool,
    /// `shard.poll.mode` and `shard.spin.us`.
    pub poll: PollMode,
    /// `max.request.partition.size.limit`: the page size limit of DescribeTopicPartitions.
    pub described_partitions_max: i32,
    /// `producer.id.expiration.ms`.
    pub producer_id_expiration_ms: i64,
    /// `replica.lag.time.max.ms`.
    pub replica_lag_max: Duration,
    /// `replica.stall.time.max.ms`; zero disables fast removal from the ISR.
    pub replica_stall_max: Duration,
    /// `log.retention.check.interval.ms`.
    pub retention_check_interval_ms: u64,
    /// `socket.request.max.bytes`.
    pub request_bytes_max: usize,
    /// `max.connections`.
    pub connections_max: usize,
    /// `max.connections.per.ip`.
    pub connections_per_ip_max: usize,
    /// `connections.max.idle.ms`; a negative value disables the timeout.
    pub connections_max_idle_ms: i64,
    /// Authorization rules such as super users and roles; `None` if no authorizer is configured.
    pub access: Option<Arc<Rules>>,
    /// `connection.failed.authentication.delay.ms`.
    pub failed_authentication_delay: Duration,
    /// `sasl.server.max.receive.size`.
    pub sasl_message_bytes_max: usize,
    /// `delegation.token.expiry.time.ms`.
    pub token_expiry_ms: i64,
    /// `delegation.token.max.lifetime.ms`.
    pub token_lifetime_max_ms: i64,
    /// `delegation.token.expiry.check.interval.ms`.
    pub token_expiry_check_interval_ms: i64,
    /// `max.connection.creation.rate`.
    pub connection_rate_max: u32,
    /// `quota.window.*`: a client may burst up to its quota multiplied by this duration.
    pub quota_window: Duration,
    /// `controller.quota.window.*`: the burst window of the quota on partition creations and
    /// deletions.
    pub mutation_window: Duration,
    /// `group.*`, `offset.metadata.max.bytes` and `offsets.retention.*`.
    pub groups: GroupConfig,
    /// The largest batch that a producer can send to this broker, in bytes. A larger
    /// `max.message.bytes` is stored unchanged but clamped to this size when used, so the full
    /// value takes effect once there is enough memory.
    pub batch_bytes_max: i32,
}

/// The scope of a dynamic broker configuration change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerScope {
    /// The cluster-wide default, whose resource name is "".
    AllBrokers,
    /// This broker only.
    ThisBroker,
}

impl BrokerSettings {
    /// Validates static broker configuration. An unknown name or unsupported value gives
    /// `InvalidConfig`, whose message names the key (and the closest known name).
    pub fn from_pairs(pairs: &BTreeMap<String, String>) -> Result<Self, MetadataError> {
        let mut statics = BTreeMap::new();
        for (name, raw) in pairs {
            let Some(key) = broker_key(name) else {
                return Err(unknown_name(name));
            };
            let value = key.key.parse(raw)?;
            plugins::check(name, key.key.name, &value)?;
            if PER_BROKER_CONFIGS.contains(&name.as_str()) && key.key.default != Some(&value) {
                return Err(MetadataError::InvalidConfig(format!(
                    "Invalid value {value} for configuration {name}: at startup, this broker \
                     supports only the default. {}",
                    key.key.doc
                )));
            }
            statics.insert(name.clone(), value);
        }

        // Reject `adopt` and `overwrite`. Those values are one-time commands to a running cluster,
        // and not settings.
        BucketConflict::of(statics.get(BUCKET_CONFLICT_CONFIG).map(String::as_str))?;
        Ok(Self::new(
            statics,
            BTreeMap::new(),
            BTreeMap::new(),
            i32::MAX,
        ))
    }

    /// Returns the same settings with batch size limits clamped to `bytes_max`.
    #[must_use]
    pub fn with_batches_up_to(self, bytes_max: usize) -> Self {
        Self {
            batch_bytes_max: i32::try_from(bytes_max).unwrap_or(i32::MAX),
            ..self
        }
    }

    /// Returns the same settings for a broker that advertises each shard as a broker. Its clients
    /// connect to the shards of their partitions, so all topics are
    /// [pinned](crate::Topic::is_pinned).
    #[must_use]
    pub fn with_pinned_topics(self) -> Self {
        Self {
            pins_topics: true,
            ..self
        }
    }

    /// Returns the entries of `values` that set a batch size limit above [`Self::batch_bytes_max`],
    /// and are therefore clamped.
    pub fn clamped<'a>(
        &self,
        values: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = (&'a String, &'a String)> {
        let bytes_max = self.batch_bytes_max;
        values.iter().filter(move |(name, value)| {
            let key = topic_key(name).map(|key| &key.key);
            let key = key.or_else(|| dynamic_key(name));
            key.is_some_and(|key| key.exceeds_batch_limit(value, bytes_max))
        })
    }

    /// Returns the key that `name` sets, without listener and mechanism prefixes. `None` for
    /// unknown names and for the free-form keys of plug-ins (`rsm.config.*`).
    pub fn base_name(name: &str) -> Option<&'static str> {
        Some(broker_key(name)?.key.name).filter(|name| !name.is_empty())
    }

    /// Returns whether the key exists and changes this broker's behaviour.
    pub fn has_effect(name: &str) -> bool {
        broker_key(name).is_some_and(|key| key.key.effect == Effect::Works)
    }

    /// Returns whether `name` is a known key.
    pub fn is_known_key(name: &str) -> bool {
        broker_key(name).is_some()
    }

    /// Returns whether `name` is a key that Kafka removed in 4.0.
    pub fn is_removed_key(name: &str) -> bool {
        is_removed_in_kafka_4(name)
    }

    /// Returns whether the key's value is sensitive and must never be shown.
    pub fn is_secret(name: &str) -> bool {
        broker_key(name).is_some_and(|key| key.key.kind == ConfigType::Password)
    }

    /// Returns the names of all keys.
    pub fn names() -> impl Iterator<Item = &'static str> {
        broker_keys().map(|key| key.key.name)
    }

    /// Returns every key that has an effect, except the key that exists only for tests.
    pub fn documented() -> impl Iterator<Item = DocumentedKey> {
        let works = broker_keys().filter(|key| key.key.effect == Effect::Works);
        let for_operators = works.filter(|key| key.key.name != TEST_LEVEL_CONFIG);
        for_operators.map(|key| DocumentedKey {
            name: key.key.name,
            default: key.key.default,
            doc: key.key.doc,
        })
    }

    /// Returns the statically configured keys that have no effect, sorted by name.
    pub fn without_effect(&self) -> impl Iterator<Item = &str> {
        let names = self.statics.keys().map(String::as_str);
        names.filter(|name| broker_key(name).is_some_and(|key| key.key.effect == Effect::Nothing))
    }

    /// Returns the effective value in canonical form, or `None` for null or an unknown name.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.sources(name).first().and_then(|(value, _)| *value)
    }

    /// Checks that the static configuration does not ask a standalone broker for replication.
    ///
    /// # Errors
    /// `InvalidConfig` if a replication factor or a minimum ISR size is above 1.
    pub fn check_standalone(&self) -> Result<(), MetadataError> {
        for name in [
            "default.replication.factor",
            MIN_ISR_CONFIG,
            "offsets.topic.replication.factor",
            "transaction.state.log.min.isr",
            "transaction.state.log.replication.factor",
        ] {
            if let Some(value) = self.static_value(name).filter(|value| *value != "1") {
                return Err(MetadataError::InvalidConfig(format!(
                    "Invalid value {value} for configuration {name}: this broker supports only 1. \
                     A standalone broker has one replica of each partition; use --voters to run a \
                     cluster."
                )));
            }
        }
        Ok(())
    }

    /// Returns the static `min.insync.replicas`, which a cluster's node reports when it registers.
    pub fn static_min_isr(&self) -> Option<i32> {
        self.static_value(MIN_ISR_CONFIG)?.parse().ok()
    }

    /// Returns a warning if a cluster does not give its topics this node's static
    /// `min.insync.replicas`.
    pub fn min_isr_warning(&self) -> Option<String> {
        let configured = self.static_min_isr()?;
        let in_effect: i32 = self.number(MIN_ISR_CONFIG);
        let replicas: i32 = self.number("default.replication.factor");
        if configured != in_effect {
            Some(format!(
                "{MIN_ISR_CONFIG}={configured} is overridden by the cluster default of \
                 {in_effect}; to change that, run `tailwater configs set \
                 {MIN_ISR_CONFIG}={configured}`"
            ))
        } else if configured > replicas {
            Some(format!(
                "{MIN_ISR_CONFIG}={configured} is capped at each topic's replication factor, and \
                 default.replication.factor is {replicas}"
            ))
        } else {
            None
        }
    }

    /// Returns the highest level of `tailwater.metadata.version` that this node supports.
    pub fn metadata_level_max(&self) -> i16 {
        if self.static_value(TEST_LEVEL_CONFIG) == Some("true") {
            TEST_LEVEL
        } else {
            SECOND_LEVEL
        }
    }

    /// Returns the value from the configuration file, the environment or the flags, if there is
    /// one.
    pub(crate) fn static_value(&self, name: &str) -> Option<&str> {
        self.statics.get(name).map(String::as_str)
    }

    /// Returns the dynamic values of `scope`.
    pub(crate) fn dynamic(&self, scope: BrokerScope) -> &BTreeMap<String, String> {
        match scope {
            BrokerScope::AllBrokers => &self.dynamic_default,
            BrokerScope::ThisBroker => &self.dynamic_broker,
        }
    }

    /// Returns a copy with the dynamic values of `scope` replaced. `values` must already be
    /// validated.
    pub(crate) fn with_dynamic(
        &self,
        scope: BrokerScope,
        values: BTreeMap<String, String>,
    ) -> Self {
        let mut all = self.dynamic_default.clone();
        let mut this = self.dynamic_broker.clone();
        match scope {
            BrokerScope::AllBrokers => all = values,
            BrokerScope::ThisBroker => this = values,
        }
        Self {
            is_clustered: self.is_clustered,
            pins_topics: self.pins_topics,
            ..Self::new(self.statics.clone(), all, this, self.batch_bytes_max)
        }
    }

    /// Returns a copy for a node of a cluster. The controller and the leaders must agree on
    /// [`MIN_ISR_CONFIG`] (KIP-966), so only its dynamic cluster-wide value takes effect.
    pub(crate) fn for_cluster(&self) -> Self {
        Self {
            is_clustered: true,
            ..self.clone()
        }
    }

    /// Returns the effective form of a configured value: batch size limits are clamped to
    /// [`Self::batch_bytes_max`].
    pub(super) fn effective_value(&self, key: &Key, value: String) -> String {
        if key.exceeds_batch_limit(&value, self.batch_bytes_max) {
            self.batch_bytes_max.to_string()
        } else {
            value
        }
    }

    /// Returns the value from each configuration source, highest precedence first.
    pub(super) fn sources(&self, name: &str) -> Vec<(Option<&str>, ConfigSource)> {
        let by_precedence = [
            (&self.dynamic_broker, ConfigSource::DynamicBroker),
            (&self.dynamic_default, ConfigSource::DynamicDefaultBroker),
            (&self.statics, ConfigSource::StaticBroker),
        ];
        let mut found = Vec::new();
        for (values, source) in by_precedence {
            if let Some(value) = values.get(name) {
                found.push((Some(value.as_str()), source));
            }
        }

        // All nodes of a cluster must agree on this key, so only its cluster-wide value counts.
        if self.is_clustered && name == MIN_ISR_CONFIG {
            found.retain(|(_, source)| *source == ConfigSource::DynamicDefaultBroker);
        }
        if let Some(default) = self.default_value(name) {
            found.push((Some(default), ConfigSource::Default));
        }
        found
    }

    /// Returns whether these are the settings of a cluster that has, or once had, three voters.
    pub(crate) fn replicates_by_default(&self) -> bool {
        self.is_clustered && self.dynamic_default.contains_key(REPLICATED_MARKER)
    }

    /// Returns a key's built-in default. The defaults for replication are higher in a cluster that
    /// has had three voters.
    fn default_value(&self, name: &str) -> Option<&'static str> {
        let replicated = match name {
            "default.replication.factor"
            | "offsets.topic.replication.factor"
            | "transaction.state.log.replication.factor" => Some("3"),
            "transaction.state.log.min.isr" => Some("2"),
            _ => None,
        };
        if replicated.is_some() && self.replicates_by_default() {
            return replicated;
        }
        broker_key(name)?.key.default
    }

    /// Returns the value of a topic key for topics without an override. Kafka's older keys in hours
    /// and minutes apply if the key in milliseconds is not set.
    pub(crate) fn topic_value(&self, name: &str) -> Option<String> {
        let key = topic_key(name)?;
        let broker = key.broker.as_ref();
        if let Some(value) = broker.and_then(|broker| self.value(broker.name)) {
            return Some(value.to_owned());
        }

        let from_older_key_ms = match name {
            "retention.ms" => self
                .in_ms("log.retention.minutes", MINUTE_MS)
                .or_else(|| self.in_ms("log.retention.hours", HOUR_MS)),
            "segment.ms" => self.in_ms("log.roll.hours", HOUR_MS),
            _ => None,
        };
        match from_older_key_ms {
            Some(ms) => Some(ms.to_string()),
            None => key.key.default.map(str::to_owned),
        }
    }

    /// Converts the value of a key whose unit is `unit_ms` to milliseconds. Any negative value
    /// becomes -1 (unlimited).
    fn in_ms(&self, name: &str, unit_ms: i64) -> Option<i64> {
        let number: i64 = self
            .value(name)?
            .parse()
            .expect("value was validated when it was set");
        Some(if number < 0 {
            -1
        } else {
            number.saturating_mul(unit_ms)
        })
    }

    fn new(
        statics: BTreeMap<String, String>,
        dynamic_default: BTreeMap<String, String>,
        dynamic_broker: BTreeMap<String, String>,
        batch_bytes_max: i32,
    ) -> Self {
        // The typed fields start as placeholders, because resolving them needs the lookup methods
        // of a complete value.
        let mut settings = Self {
            statics,
            dynamic_default,
            dynamic_broker,
            is_clustered: false,
            pins_topics: false,
            auto_create_topics: false,
            delete_topics: false,
            num_partitions: 0,
            fetch_bytes_max: 0,
            remote_list_offsets_timeout_ms: 0,
            bucket_conflict: BucketConflict::None,
            fetch_sessions_max: 0,
            replica_fetch: ReplicaFetchConfig::default(),
            balancer: BalancerConfig::default(),
            balances_shards: false,
            poll: PollMode::Park,
            described_partitions_max: 0,
            producer_id_expiration_ms: 0,
            replica_lag_max: Duration::ZERO,
            replica_stall_max: Duration::ZERO,
            retention_check_interval_ms: 0,
            request_bytes_max: 0,
            connections_max: 0,
            connections_per_ip_max: 0,
            connections_max_idle_ms: 0,
            access: None,
            failed_authentication_delay: Duration::ZERO,
            sasl_message_bytes_max: 0,
            token_expiry_ms: 0,
            token_lifetime_max_ms: 0,
            token_expiry_check_interval_ms: 0,
            connection_rate_max: 0,
            quota_window: Duration::ZERO,
            mutation_window: Duration::ZERO,
            groups: GroupConfig::default(),
            batch_bytes_max,
        };

        // Topics, fetching and storage.
        settings.auto_create_topics = settings.value("auto.create.topics.enable") == Some("true");
        settings.delete_topics = settings.value("delete.topic.enable") == Some("true");
        settings.num_partitions = settings.number("num.partitions");
        settings.fetch_bytes_max = settings.number("fetch.max.bytes");
        settings.remote_list_offsets_timeout_ms =
            settings.number("remote.list.offsets.request.timeout.ms");
        settings.bucket_conflict = BucketConflict::of(settings.value(BUCKET_CONFLICT_CONFIG))
            .unwrap_or(BucketConflict::Detected);
        settings.fetch_sessions_max = settings.number("max.incremental.fetch.session.cache.slots");
        settings.replica_fetch = ReplicaFetchConfig::resolve(&settings);
        settings.balancer = BalancerConfig::resolve(&settings);
        settings.balances_shards = settings.value("shard.balancer.enable") == Some("true");
        settings.poll = settings.poll_mode();
        settings.described_partitions_max = settings.number("max.request.partition.size.limit");
        settings.producer_id_expiration_ms = settings.number("producer.id.expiration.ms");

        // Replication and retention.
        settings.replica_lag_max =
            Duration::from_millis(settings.number("replica.lag.time.max.ms"));
        settings.replica_stall_max =
            Duration::from_millis(settings.number("replica.stall.time.max.ms"));
        settings.retention_check_interval_ms = settings.number("log.retention.check.interval.ms");

        // Connections.
        settings.request_bytes_max = settings.number("socket.request.max.bytes");
        settings.connections_max = settings.number("max.connections");
        settings.connections_per_ip_max = settings.number("max.connections.per.ip");
        settings.connections_max_idle_ms = settings.number("connections.max.idle.ms");

        // Security.
        settings.access = settings.access_rules();
        let delay_ms = settings.number("connection.failed.authentication.delay.ms");
        settings.failed_authentication_delay = Duration::from_millis(delay_ms);
        settings.sasl_message_bytes_max = settings.number("sasl.server.max.receive.size");
        settings.token_expiry_ms = settings.number("delegation.token.expiry.time.ms");
        settings.token_lifetime_max_ms = settings.number("delegation.token.max.lifetime.ms");
        settings.token_expiry_check_interval_ms =
            settings.number("delegation.token.expiry.check.interval.ms");

        // Quotas and groups.
        settings.connection_rate_max = settings.number("max.connection.creation.rate");
        settings.quota_window = settings.window("quota.window");
        settings.mutation_window = settings.window("controller.quota.window");
        settings.groups = settings.group_config();
        settings
    }

    /// Returns the length of a quota window: all samples except the current one, as in Kafka.
    fn window(&self, name: &str) -> Duration {
        let samples: u32 = self.number(&format!("{name}.num"));
        let seconds: u64 = self.number(&format!("{name}.size.seconds"));
        Duration::from_secs(seconds) * samples.saturating_sub(1).max(1)
    }

    fn poll_mode(&self) -> PollMode {
        let spin = Duration::from_micros(self.number("shard.spin.us"));
        let name = self.value("shard.poll.mode").unwrap_or_default();
        PollMode::by_name(name, spin).expect("key has a valid poll mode")
    }

    fn group_config(&self) -> GroupConfig {
        let retention_minutes: i64 = self.number("offsets.retention.minutes");
        GroupConfig {
            session_timeout_min_ms: self.number("group.min.session.timeout.ms"),
            session_timeout_max_ms: self.number("group.max.session.timeout.ms"),
            initial_rebalance_delay_ms: self.number("group.initial.rebalance.delay.ms"),
            classic_members_max: self.number("group.max.size"),
            consumer_members_max: self.number("group.consumer.max.size"),
            consumer_session_timeout_ms: self.number("group.consumer.session.timeout.ms"),
            consumer_heartbeat_interval_ms: self.number("group.consumer.heartbeat.interval.ms"),
            consumer_assignors: self.assignors(),
            consumer_migration: self
                .value("group.consumer.migration.policy")
                .and_then(MigrationPolicy::by_name)
                .expect("key has a valid migration policy"),
            offset_metadata_max: self.number("offset.metadata.max.bytes"),
            offsets_retention_ms: retention_minutes * MINUTE_MS,
            offsets_retention_check_ms: self.number("offsets.retention.check.interval.ms"),
            ..GroupConfig::default()
        }
    }

    /// Returns the configuration of the transaction coordinators.
    pub fn transaction_config(&self) -> TransactionConfig {
        TransactionConfig {
            timeout_max_ms: self.number("transaction.max.timeout.ms"),
            expiration_ms: self.number("transactional.id.expiration.ms"),
            expiration_check_ms: self
                .number("transaction.remove.expired.transaction.cleanup.interval.ms"),
            batch_bytes_max: self.groups.batch_bytes_max,
            snapshot_bytes_min: self.groups.snapshot_bytes_min,
            restarts_timeouts: false,
        }
    }

    fn assignors(&self) -> Vec<Assignor> {
        let names = self.value("group.consumer.assignors").unwrap_or_default();
        names
            .split(',')
            .filter_map(|name| Assignor::by_name(name.trim()))
            .collect()
    }

    /// Returns the effective value of a numeric key.
    ///
    /// # Panics
    /// If the key has no numeric value that fits in `T`.
    pub fn number<T: TryFrom<i64>>(&self, name: &str) -> T {
        let number: i64 = self
            .value(name)
            .and_then(|value| value.parse().ok())
            .expect("key has a numeric value");
        T::try_from(number)
            .ok()
            .expect("key's valid range fits the type")
    }
}

impl Default for BrokerSettings {
    fn default() -> Self {
        Self::new(BTreeMap::new(), BTreeMap::new(), BTreeMap::new(), i32::MAX)
    }
}

/// Looks up a key that can be changed at run time.
pub(super) fn dynamic_key(name: &str) -> Option<&'static Key> {
    broker_key(name)
        .filter(|key| key.dynamic)
        .map(|key| &key.key)
}
