//! The broker's configurations: all of Kafka 4.3's, and the defaults of our own topics' configurations, out
//! of the tables beside this file.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::group_keys::GROUP_KEYS;
use super::key::{ANY, Effect, Key, STRING};
use super::server_keys::SERVER_KEYS;
use super::text_tables::text_tables;
use super::topic_keys::TOPIC_KEYS;
use super::transaction_keys::TRANSACTION_KEYS;
use crate::BrokerError;

/// A configuration of the broker.
#[derive(Clone, Copy)]
pub(super) struct BrokerKey {
    /// What it is.
    pub(super) key: Key,
    /// It can be changed while the broker runs.
    pub(super) dynamic: bool,
    /// DescribeConfigs has it. Kafka keeps what is for its own tests to itself.
    pub(super) listed: bool,
}

/// One that cannot be changed while the broker runs.
pub(super) const fn of(key: Key) -> BrokerKey {
    BrokerKey {
        key,
        dynamic: false,
        listed: true,
    }
}

/// One that can.
pub(super) const fn dynamic(key: Key) -> BrokerKey {
    let mut key = of(key);
    key.dynamic = true;
    key
}

static BROKER_KEYS: LazyLock<BTreeMap<&'static str, BrokerKey>> = LazyLock::new(|| {
    let own = SERVER_KEYS.iter().chain(GROUP_KEYS);
    let own = own.chain(TRANSACTION_KEYS).copied();
    let of_topics = TOPIC_KEYS.iter().filter_map(|topic| {
        let broker = topic.broker.as_ref()?;
        let key = Key {
            name: broker.name,
            default: topic.key.default.filter(|_| !broker.null),
            doc: broker.doc,
            ..topic.key
        };
        Some(dynamic(key))
    });
    let all = own.chain(text_tables()).chain(of_topics);
    all.map(|key| (key.key.name, key)).collect()
});

/// All of the broker's keys, in the order of their names.
pub(super) fn broker_keys() -> impl Iterator<Item = &'static BrokerKey> {
    BROKER_KEYS.values()
}

/// The key of that name. What Kafka hands on to a plug-in, whose name its owner chose, has the key of all
/// these; what it sets for one listener only has that of the setting, if listeners can differ in it.
pub(super) fn broker_key(name: &str) -> Option<&'static BrokerKey> {
    static OF_PLUGINS: BrokerKey = BrokerKey {
        listed: false,
        ..of(Key::no_effect("", STRING, "", ANY, ""))
    };
    const PLUGINS: [&str; 3] = ["rsm.config.", "rlmm.config.", "metrics.context."];
    if let Some(key) = BROKER_KEYS.get(name) {
        return Some(key);
    }
    if PLUGINS.iter().any(|prefix| name.starts_with(prefix)) {
        return Some(&OF_PLUGINS);
    }
    if name.starts_with("config.providers.") {
        return BROKER_KEYS.get("config.providers");
    }
    of_one_listener(name).filter(|key| key.key.effect == Effect::Nothing || differs(key.key.name))
}

/// Whether listeners can differ in it.
fn differs(name: &str) -> bool {
    let ours = [
        "ssl.",
        "sasl.",
        "connections.max.reauth.ms",
        "principal.builder.class",
    ];
    ours.iter().any(|prefix| name.starts_with(prefix))
}

/// `listener.name.NAME.KEY` sets KEY for the listener of that name.
fn of_one_listener(name: &str) -> Option<&'static BrokerKey> {
    let (_listener, of_it) = name.strip_prefix("listener.name.")?.split_once('.')?;
    // A mechanism of SASL may stand before it, too.
    let of_mechanism = || BROKER_KEYS.get(of_it.split_once('.')?.1);
    BROKER_KEYS.get(of_it).or_else(of_mechanism)
}

/// What Kafka had until 3.9 and has no more since 4.0; a prefix ends in a point.
const OF_OLD_KAFKA: &[&str] = &[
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

/// Whether Kafka had a key of that name before 4.0.
pub(super) fn is_of_old_kafka(name: &str) -> bool {
    let is = |known: &&str| *known == name || (known.ends_with('.') && name.starts_with(known));
    OF_OLD_KAFKA.iter().any(is)
}

/// The sentence for a name that no key has, with the nearest one that one has.
pub(super) fn unknown_name(name: &str) -> BrokerError {
    let hint = match of_one_listener(name) {
        Some(key) => format!(": it holds for all listeners, so set {}", key.key.name),
        None => nearest(name).map_or_else(String::new, |known| format!(" (did you mean {known}?)")),
    };
    BrokerError::InvalidConfig(format!("Unknown broker config name: {name}{hint}"))
}

fn nearest(name: &str) -> Option<&'static str> {
    let known = BROKER_KEYS.keys();
    known
        .map(|known| (strsim::damerau_levenshtein(known, name), *known))
        .min()
        .filter(|(distance, _)| *distance <= 4)
        .map(|(_, known)| known)
}
