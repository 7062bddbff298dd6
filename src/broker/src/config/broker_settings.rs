//! The broker's own settings: Kafka's broker keys.

use super::ConfigSource;
use super::broker_keys::{broker_key, broker_keys, is_of_old_kafka, unknown_name};
use super::key::{ConfigType, Effect, Key};
use super::plugins;
use super::topic_keys::topic_key;
use crate::BrokerError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::{Assignor, GroupConfig, MigrationPolicy};
use tailwater_security::Rules;
use tailwater_transaction::TransactionConfig;

/// The broker's settings: what the configuration file, the environment and the flags said, and
/// what was changed while it ran. Immutable once made; a change makes a new one.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerSettings {
    statics: BTreeMap<String, String>,
    /// Set while it ran: for all brokers (resource name "") and for this one.
    dynamic_default: BTreeMap<String, String>,
    dynamic_broker: BTreeMap<String, String>,
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
    /// `delete.topic.enable`.
    pub delete_topics: bool,
    /// `num.partitions`.
    pub num_partitions: i32,
    /// `fetch.max.bytes`: no answer to a fetch holds more, but for its first batch.
    pub fetch_bytes_max: usize,
    /// `max.incremental.fetch.session.cache.slots`, over all shards.
    pub fetch_sessions_max: usize,
    /// `max.request.partition.size.limit`: of DescribeTopicPartitions.
    pub described_partitions_max: i32,
    /// `producer.id.expiration.ms`.
    pub producer_id_expiration_ms: i64,
    /// `log.retention.check.interval.ms`.
    pub retention_check_interval_ms: u64,
    /// `socket.request.max.bytes`.
    pub request_bytes_max: usize,
    /// `max.connections`.
    pub connections_max: usize,
    /// `max.connections.per.ip`.
    pub connections_per_ip_max: usize,
    /// `connections.max.idle.ms`; negative: never.
    pub connections_max_idle_ms: i64,
    /// Super users, roles and the like; none if nobody's access is checked.
    pub access: Option<Arc<Rules>>,
    /// `connection.failed.authentication.delay.ms`.
    pub failed_login_delay: Duration,
    /// `sasl.server.max.receive.size`.
    pub login_bytes_max: usize,
    /// `delegation.token.expiry.time.ms`, `.max.lifetime.ms` and `.expiry.check.interval.ms`.
    pub token_times_ms: [i64; 3],
    /// `max.connection.creation.rate`.
    pub connection_rate_max: u32,
    /// `quota.window.*`: what a client may use at once, in time at its quota.
    pub quota_window: Duration,
    /// `controller.quota.window.*`: the same of partitions made and deleted.
    pub mutation_window: Duration,
    /// `group.*`, `offset.metadata.max.bytes` and `offsets.retention.*`.
    pub groups: GroupConfig,
    /// The largest batch that storage can hold, in bytes. A larger `max.message.bytes` is stored as
    /// it was set and clamped to this, so it takes effect once the WAL is large enough.
    pub batch_bytes_max: i32,
}

/// Whose settings a change while running is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerScope {
    /// All brokers: the resource's name is "".
    AllBrokers,
    /// This one.
    ThisBroker,
}

impl BrokerSettings {
    /// Checks Kafka's broker keys. An unknown name, or a value that cannot be kept, is
    /// `InvalidConfig` with a sentence that names it (and the nearest known name).
    pub fn from_pairs(pairs: &BTreeMap<String, String>) -> Result<Self, BrokerError> {
        let mut statics = BTreeMap::new();
        for (name, raw) in pairs {
            let Some(key) = broker_key(name) else {
                return Err(unknown_name(name));
            };
            let value = key.key.parse(raw)?;
            plugins::check(name, key.key.name, &value)?;
            statics.insert(name.clone(), value);
        }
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
        let mut settings = Self {
            batch_bytes_max: i32::try_from(bytes_max).unwrap_or(i32::MAX),
            ..self
        };
        settings.groups = settings.group_config();
        settings
    }

    /// Returns the entries of `values` that exceed the largest batch and are clamped to it.
    pub(crate) fn clamped<'a>(
        &self,
        values: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = (&'a String, &'a String)> {
        let bytes_max = self.batch_bytes_max;
        values.iter().filter(move |(name, value)| {
            let key = topic_key(name).map(|key| &key.key);
            let key = key.or_else(|| dynamic_key(name));
            key.is_some_and(|key| key.is_over(value, bytes_max))
        })
    }

    /// Returns the key that `name` sets, without listener and mechanism prefixes. `None` for unknown
    /// names and for the free-form keys of plug-ins (`rsm.config.*`).
    pub fn base_name(name: &str) -> Option<&'static str> {
        Some(broker_key(name)?.key.name).filter(|name| !name.is_empty())
    }

    /// Returns whether the key exists and changes this broker's behaviour.
    pub fn has_effect(name: &str) -> bool {
        broker_key(name).is_some_and(|key| key.key.effect == Effect::Works)
    }

    /// Whether there is a key of that name.
    pub fn knows(name: &str) -> bool {
        broker_key(name).is_some()
    }

    /// Whether Kafka had a key of that name before 4.0, and has it no more.
    pub fn knew(name: &str) -> bool {
        is_of_old_kafka(name)
    }

    /// Whether what is set there is shown to nobody.
    pub fn is_secret(name: &str) -> bool {
        broker_key(name).is_some_and(|key| key.key.kind == ConfigType::Password)
    }

    /// The names of all keys.
    pub fn names() -> impl Iterator<Item = &'static str> {
        broker_keys().map(|key| key.key.name)
    }

    /// Name, default and text of every key that does something; a default of `None` is null.
    pub fn documented() -> impl Iterator<Item = (&'static str, Option<&'static str>, &'static str)>
    {
        let works = broker_keys().filter(|key| key.key.effect == Effect::Works);
        works.map(|key| (key.key.name, key.key.default, key.key.doc))
    }

    /// What was set at the start and has no effect, in the order of the names.
    pub fn without_effect(&self) -> impl Iterator<Item = &str> {
        let names = self.statics.keys().map(String::as_str);
        names.filter(|name| broker_key(name).is_some_and(|key| key.key.effect == Effect::Nothing))
    }

    /// The value that holds, in canonical form; `None` is null or an unknown name.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.sources(name).first().and_then(|(value, _)| *value)
    }

    /// What was set while running.
    pub(crate) fn dynamic(&self, scope: BrokerScope) -> &BTreeMap<String, String> {
        match scope {
            BrokerScope::AllBrokers => &self.dynamic_default,
            BrokerScope::ThisBroker => &self.dynamic_broker,
        }
    }

    /// The same settings with other values set while running; all checked before.
    pub(crate) fn with_dynamic(
        &self,
        scope: BrokerScope,
        values: BTreeMap<String, String>,
    ) -> Self {
        let (mut all, mut this) = (self.dynamic_default.clone(), self.dynamic_broker.clone());
        match scope {
            BrokerScope::AllBrokers => all = values,
            BrokerScope::ThisBroker => this = values,
        }
        Self::new(self.statics.clone(), all, this, self.batch_bytes_max)
    }

    /// What a value that was set comes to: a size of batches that storage cannot hold (any more)
    /// counts as what it can.
    pub(super) fn in_force(&self, key: &Key, value: String) -> String {
        if key.is_over(&value, self.batch_bytes_max) {
            self.batch_bytes_max.to_string()
        } else {
            value
        }
    }

    /// All places that give a value, the winning one first.
    pub(super) fn sources(&self, name: &str) -> Vec<(Option<&str>, ConfigSource)> {
        let set = [
            (&self.dynamic_broker, ConfigSource::DynamicBroker),
            (&self.dynamic_default, ConfigSource::DynamicDefaultBroker),
            (&self.statics, ConfigSource::StaticBroker),
        ];
        let mut found: Vec<_> = set
            .iter()
            .filter_map(|(values, source)| {
                values
                    .get(name)
                    .map(|value| (Some(value.as_str()), *source))
            })
            .collect();
        if let Some(default) = broker_key(name).and_then(|key| key.key.default) {
            found.push((Some(default), ConfigSource::Default));
        }
        found
    }

    /// What a topic without an override lives by. Kafka's older spellings in hours and minutes
    /// count where the one in milliseconds is not set.
    pub(crate) fn topic_value(&self, name: &str) -> Option<String> {
        let key = topic_key(name)?;
        let broker = key.broker.as_ref();
        if let Some(value) = broker.and_then(|broker| self.value(broker.name)) {
            return Some(value.to_owned());
        }
        let hour = 3_600_000;
        let longer = match name {
            "retention.ms" => self
                .in_ms("log.retention.minutes", 60_000)
                .or_else(|| self.in_ms("log.retention.hours", hour)),
            "segment.ms" => self.in_ms("log.roll.hours", hour),
            _ => None,
        };
        longer
            .map(|ms| ms.to_string())
            .or_else(|| key.key.default.map(str::to_owned))
    }

    fn in_ms(&self, name: &str, unit: i64) -> Option<i64> {
        let number: i64 = self.value(name)?.parse().expect("checked when it was set");
        Some(if number < 0 {
            -1
        } else {
            number.saturating_mul(unit)
        })
    }

    fn new(
        statics: BTreeMap<String, String>,
        dynamic_default: BTreeMap<String, String>,
        dynamic_broker: BTreeMap<String, String>,
        batch_bytes_max: i32,
    ) -> Self {
        let mut settings = Self {
            statics,
            dynamic_default,
            dynamic_broker,
            auto_create_topics: false,
            delete_topics: false,
            num_partitions: 0,
            fetch_bytes_max: 0,
            fetch_sessions_max: 0,
            described_partitions_max: 0,
            producer_id_expiration_ms: 0,
            retention_check_interval_ms: 0,
            request_bytes_max: 0,
            connections_max: 0,
            connections_per_ip_max: 0,
            connections_max_idle_ms: 0,
            access: None,
            failed_login_delay: Duration::ZERO,
            login_bytes_max: 0,
            token_times_ms: [0; 3],
            connection_rate_max: 0,
            quota_window: Duration::ZERO,
            mutation_window: Duration::ZERO,
            groups: GroupConfig::default(),
            batch_bytes_max,
        };
        settings.auto_create_topics = settings.value("auto.create.topics.enable") == Some("true");
        settings.delete_topics = settings.value("delete.topic.enable") == Some("true");
        settings.num_partitions = settings.number("num.partitions");
        settings.fetch_bytes_max = settings.number("fetch.max.bytes");
        settings.fetch_sessions_max = settings.number("max.incremental.fetch.session.cache.slots");
        settings.described_partitions_max = settings.number("max.request.partition.size.limit");
        settings.producer_id_expiration_ms = settings.number("producer.id.expiration.ms");
        settings.retention_check_interval_ms = settings.number("log.retention.check.interval.ms");
        settings.request_bytes_max = settings.number("socket.request.max.bytes");
        settings.connections_max = settings.number("max.connections");
        settings.connections_per_ip_max = settings.number("max.connections.per.ip");
        settings.connections_max_idle_ms = settings.number("connections.max.idle.ms");
        settings.access = settings.access_rules();
        let delay_ms = settings.number("connection.failed.authentication.delay.ms");
        settings.failed_login_delay = Duration::from_millis(delay_ms);
        settings.login_bytes_max = settings.number("sasl.server.max.receive.size");
        settings.token_times_ms = [
            "expiry.time.ms",
            "max.lifetime.ms",
            "expiry.check.interval.ms",
        ]
        .map(|name| settings.number(&format!("delegation.token.{name}")));
        settings.connection_rate_max = settings.number("max.connection.creation.rate");
        settings.quota_window = settings.window("quota.window");
        settings.mutation_window = settings.window("controller.quota.window");
        settings.groups = settings.group_config();
        settings
    }

    /// All samples but the one that is being taken, as in Kafka.
    fn window(&self, name: &str) -> Duration {
        let samples: u32 = self.number(&format!("{name}.num"));
        let seconds: u64 = self.number(&format!("{name}.size.seconds"));
        Duration::from_secs(seconds) * samples.saturating_sub(1).max(1)
    }

    fn group_config(&self) -> GroupConfig {
        let retention_minutes: i64 = self.number("offsets.retention.minutes");
        let defaults = GroupConfig::default();
        // Batches of twice as much are written: they and their headers have to fit the log.
        let batch_bytes_max = u64::try_from(self.batch_bytes_max).unwrap_or(0) / 3;
        GroupConfig {
            batch_bytes_max: defaults.batch_bytes_max.min(batch_bytes_max),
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
                .expect("the table has a policy"),
            offset_metadata_max: self.number("offset.metadata.max.bytes"),
            offsets_retention_ms: retention_minutes * 60_000,
            offsets_retention_check_ms: self.number("offsets.retention.check.interval.ms"),
            ..defaults
        }
    }

    /// What coordinators of transactions live by.
    pub(crate) fn transaction_config(&self) -> TransactionConfig {
        TransactionConfig {
            timeout_max_ms: self.number("transaction.max.timeout.ms"),
            expiration_ms: self.number("transactional.id.expiration.ms"),
            expiration_check_ms: self
                .number("transaction.remove.expired.transaction.cleanup.interval.ms"),
            batch_bytes_max: self.groups.batch_bytes_max,
            snapshot_bytes_min: self.groups.snapshot_bytes_min,
        }
    }

    fn assignors(&self) -> Vec<Assignor> {
        let names = self.value("group.consumer.assignors").unwrap_or_default();
        names
            .split(',')
            .filter_map(|name| Assignor::by_name(name.trim()))
            .collect()
    }

    pub(crate) fn number<T: TryFrom<i64>>(&self, name: &str) -> T {
        let number: i64 = self
            .value(name)
            .and_then(|value| value.parse().ok())
            .expect("the table has a number");
        T::try_from(number)
            .ok()
            .expect("the table's bounds fit the type")
    }
}

impl Default for BrokerSettings {
    fn default() -> Self {
        Self::new(BTreeMap::new(), BTreeMap::new(), BTreeMap::new(), i32::MAX)
    }
}

/// The key, if it can be changed while the broker runs.
pub(super) fn dynamic_key(name: &str) -> Option<&'static Key> {
    broker_key(name)
        .filter(|key| key.dynamic)
        .map(|key| &key.key)
}
