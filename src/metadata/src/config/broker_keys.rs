//! Registry of broker configuration keys, built from the tables in this directory: all keys of
//! Kafka 4.4, and the broker defaults of Tailwater's own topic keys.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::balancer::BALANCER_KEYS;
use super::controller_keys::CONTROLLER_KEYS;
use super::group_keys::GROUP_KEYS;
use super::key::{ANY, Effect, Key, STRING};
use super::replica_fetch::REPLICA_FETCH_KEYS;
use super::server_keys::SERVER_KEYS;
use super::text_tables::text_tables;
use super::topic_keys::TOPIC_KEYS;
use super::transaction_keys::TRANSACTION_KEYS;
use crate::MetadataError;

/// The largest edit distance at which a known key is suggested for an unknown name.
const SUGGESTION_DISTANCE_MAX: usize = 4;

/// A broker configuration key.
#[derive(Clone, Copy)]
pub(super) struct BrokerKey {
    /// The key's definition.
    pub(super) key: Key,
    /// Whether the key can be changed at run time.
    pub(super) dynamic: bool,
    /// Whether DescribeConfigs lists the key. As in Kafka, internal keys are not listed.
    pub(super) listed: bool,
}

/// Defines a read-only broker key.
pub(super) const fn read_only(key: Key) -> BrokerKey {
    BrokerKey {
        key,
        dynamic: false,
        listed: true,
    }
}

/// Defines a broker key that can be changed at run time.
pub(super) const fn dynamic(key: Key) -> BrokerKey {
    let mut key = read_only(key);
    key.dynamic = true;
    key
}

static BROKER_KEYS: LazyLock<BTreeMap<&'static str, BrokerKey>> = LazyLock::new(|| {
    let tables = [
        SERVER_KEYS,
        CONTROLLER_KEYS,
        GROUP_KEYS,
        REPLICA_FETCH_KEYS,
        BALANCER_KEYS,
        TRANSACTION_KEYS,
    ];
    let defined = tables.into_iter().flatten().copied();

    // Most topic keys take their default from a broker key, which has the same type and valid
    // values.
    let topic_defaults = TOPIC_KEYS.iter().filter_map(|topic| {
        let broker = topic.broker.as_ref()?;
        let key = Key {
            name: broker.name,
            default: if broker.null { None } else { topic.key.default },
            doc: broker.doc,
            ..topic.key
        };
        Some(dynamic(key))
    });

    let all = defined.chain(text_tables()).chain(topic_defaults);
    all.map(|key| (key.key.name, key)).collect()
});

/// Returns all broker keys, sorted by name.
pub(super) fn broker_keys() -> impl Iterator<Item = &'static BrokerKey> {
    BROKER_KEYS.values()
}

/// Looks up a key by name. Free-form plug-in settings share one placeholder key. A name with a
/// listener prefix resolves to its base key if that key can be set per listener or has no effect.
pub(super) fn broker_key(name: &str) -> Option<&'static BrokerKey> {
    static PLUGIN_KEY: BrokerKey = BrokerKey {
        listed: false,
        ..read_only(Key::no_effect("", STRING, "", ANY, ""))
    };
    const PLUGINS: [&str; 3] = ["rsm.config.", "rlmm.config.", "metrics.context."];

    if let Some(key) = BROKER_KEYS.get(name) {
        return Some(key);
    }
    if PLUGINS.iter().any(|prefix| name.starts_with(prefix)) {
        return Some(&PLUGIN_KEY);
    }
    if name.starts_with("config.providers.") {
        return BROKER_KEYS.get("config.providers");
    }
    listener_base_key(name)
        .filter(|key| key.key.effect == Effect::Nothing || is_per_listener(key.key.name))
}

/// Returns whether the key can be set per listener.
fn is_per_listener(name: &str) -> bool {
    let prefixes = [
        "ssl.",
        "sasl.",
        "connections.max.reauth.ms",
        "principal.builder.class",
    ];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Resolves a listener-prefixed name (`listener.name.NAME.KEY`) to its base key, `KEY`.
fn listener_base_key(name: &str) -> Option<&'static BrokerKey> {
    let (_listener, rest) = name.strip_prefix("listener.name.")?.split_once('.')?;
    if let Some(key) = BROKER_KEYS.get(rest) {
        return Some(key);
    }

    // KEY may also be prefixed with a SASL mechanism.
    let (_mechanism, base) = rest.split_once('.')?;
    BROKER_KEYS.get(base)
}

/// Keys that Kafka removed in 4.0. An entry that ends in a dot is a prefix.
const REMOVED_KEYS: &[&str] = &[
    "auto.include.jmx.reporter",
    "broker.id.generation.enable",
    "control.plane.listener.name",
    "controlled.shutdown.max.retries",
    "controlled.shutdown.retry.backoff.ms",
    "delegation.token.master.key",
    "group.coordinator.new.enable",
    "inter.broker.protocol.version",
    "leader.imbalance.per.broker.percentage",
    "log.message.downconversion.enable",
    "log.message.format.version",
    "log.message.timestamp.difference.max.ms",
    "offsets.commit.required.acks",
    "password.encoder.",
    "reserved.broker.max.id",
    "zookeeper.",
];

/// Returns whether `name` is a key that Kafka removed in 4.0.
pub(super) fn is_removed_in_kafka_4(name: &str) -> bool {
    let matches_name =
        |known: &&str| *known == name || (known.ends_with('.') && name.starts_with(known));
    REMOVED_KEYS.iter().any(matches_name)
}

/// Returns the error for an unknown key, suggesting the closest known name.
pub(super) fn unknown_name(name: &str) -> MetadataError {
    let hint = match listener_base_key(name) {
        Some(key) => format!(": it cannot be set per listener, so set {}", key.key.name),
        None => nearest(name).map_or_else(String::new, |known| format!(" (did you mean {known}?)")),
    };
    MetadataError::InvalidConfig(format!("Unknown broker config name: {name}{hint}"))
}

/// Returns the known key that is closest to `name`, if it is close enough to be a likely typo.
fn nearest(name: &str) -> Option<&'static str> {
    let known = BROKER_KEYS.keys();
    known
        .map(|known| (strsim::damerau_levenshtein(known, name), *known))
        .min()
        .filter(|(distance, _)| *distance <= SUGGESTION_DISTANCE_MAX)
        .map(|(_, known)| known)
}
