//! Builds the configuration entries of DescribeConfigs and CreateTopics responses.

use super::broker_keys::{broker_key, broker_keys};
use super::key::Key;
use super::protection::{PROTECTION_CONFIG, is_state_topic};
use super::topic_keys::{TOPIC_KEYS, TopicKey};
use super::{BrokerScope, BrokerSettings, ConfigEntry, ConfigSource, ConfigSynonym, ConfigType};
use std::collections::{BTreeMap, BTreeSet};

/// Options that select which entries and fields to return.
#[derive(Clone, Copy, Debug)]
pub struct Listing<'a> {
    /// The keys to return; `None` means all.
    pub names: Option<&'a BTreeSet<String>>,
    /// Whether to include synonyms.
    pub synonyms: bool,
    /// Whether to include descriptions.
    pub documentation: bool,
}

impl Listing<'_> {
    /// Returns whether the key `name` is selected.
    pub fn wants(&self, name: &str) -> bool {
        self.names.is_none_or(|names| names.contains(name))
    }
}

/// Returns a topic's configuration entries, sorted by name.
pub fn topic_entries(
    topic: &str,
    settings: &BrokerSettings,
    overrides: &BTreeMap<String, String>,
    listing: Listing<'_>,
) -> Vec<ConfigEntry> {
    let wanted = TOPIC_KEYS.iter().filter(|key| listing.wants(key.key.name));
    wanted
        .map(|key| topic_entry(topic, key, settings, overrides, listing))
        .collect()
}

fn topic_entry(
    topic: &str,
    key: &TopicKey,
    settings: &BrokerSettings,
    overrides: &BTreeMap<String, String>,
    listing: Listing<'_>,
) -> ConfigEntry {
    let name = key.key.name;

    // The synonyms are the values from each source, highest precedence first.
    let mut synonyms = Vec::new();
    if let Some(value) = overrides.get(name) {
        synonyms.push(ConfigSynonym {
            name: name.to_owned(),
            value: Some(value.clone()),
            source: ConfigSource::DynamicTopic,
        });
    }
    if let Some(broker) = &key.broker {
        for (value, source) in settings.sources(broker.name) {
            synonyms.push(ConfigSynonym {
                name: broker.name.to_owned(),
                value: value.map(str::to_owned),
                source,
            });
        }
    }

    // `storage.mode` and `remote.storage.enable` imply each other's value, which comes before the
    // broker's default. The default of `deletion.protection` depends on the topic's name.
    let value = overrides
        .get(name)
        .cloned()
        .or_else(|| super::tiering::implied_value(overrides, name))
        .or_else(|| (name == PROTECTION_CONFIG).then(|| is_state_topic(topic).to_string()))
        .or_else(|| settings.topic_value(name))
        .map(|value| settings.effective_value(&key.key, value));
    let source = synonyms
        .first()
        .map_or(ConfigSource::Default, |synonym| synonym.source);

    // The `false` is `read_only`: every topic key can be changed.
    entry(&key.key, value, source, false, synonyms, listing)
}

/// Returns all entries of this broker, or only the cluster-wide dynamic defaults, depending on
/// `scope`.
pub fn broker_entries(
    settings: &BrokerSettings,
    scope: BrokerScope,
    listing: Listing<'_>,
) -> Vec<ConfigEntry> {
    let scopes = [BrokerScope::ThisBroker, BrokerScope::AllBrokers];
    let is_set = |name| {
        scopes
            .iter()
            .any(|scope| settings.dynamic(*scope).contains_key(name))
    };
    // Tools ask for these keys by name, also to find out whether the broker supports a feature.
    let probed = [super::MAINTENANCE_CONFIG, "allow.everyone.if.no.acl.found"];
    let is_probed = |name| probed.contains(&name) && listing.names.is_some();

    // List an internal key only if it has a dynamic value, or if a tool probes for it.
    let mut keys: Vec<_> = broker_keys()
        .filter(|key| key.listed || is_set(key.key.name) || is_probed(key.key.name))
        .filter(|key| listing.wants(key.key.name))
        .collect();

    // The cluster-wide scope lists only the keys that are set in it.
    if scope == BrokerScope::AllBrokers {
        let set = settings.dynamic(scope);
        keys.retain(|key| set.contains_key(key.key.name));
    }
    keys.into_iter()
        .map(|key| broker_entry(key.key.name, settings, scope, listing))
        .collect()
}

fn broker_entry(
    name: &str,
    settings: &BrokerSettings,
    scope: BrokerScope,
    listing: Listing<'_>,
) -> ConfigEntry {
    let key = broker_key(name).expect("name comes from the key table");

    let mut sources = settings.sources(name);
    if scope == BrokerScope::AllBrokers {
        sources.retain(|(_, source)| *source == ConfigSource::DynamicDefaultBroker);
    }
    let value = sources
        .first()
        .and_then(|(value, _)| value.map(str::to_owned))
        .map(|value| settings.effective_value(&key.key, value));
    let source = sources
        .first()
        .map_or(ConfigSource::Default, |(_, source)| *source);

    let synonyms = sources
        .into_iter()
        .map(|(value, source)| ConfigSynonym {
            name: name.to_owned(),
            value: value.map(str::to_owned),
            source,
        })
        .collect();
    entry(&key.key, value, source, !key.dynamic, synonyms, listing)
}

/// Builds an entry. Hides the values of a password, and leaves out what `listing` does not ask for.
pub(super) fn entry(
    key: &Key,
    mut value: Option<String>,
    source: ConfigSource,
    read_only: bool,
    mut synonyms: Vec<ConfigSynonym>,
    listing: Listing<'_>,
) -> ConfigEntry {
    let sensitive = key.kind == ConfigType::Password;
    if sensitive {
        value = None;
        for synonym in &mut synonyms {
            synonym.value = None;
        }
    }

    ConfigEntry {
        name: key.name.to_owned(),
        value,
        read_only,
        source,
        sensitive,
        synonyms: if listing.synonyms {
            synonyms
        } else {
            Vec::new()
        },
        kind: key.kind,
        documentation: listing.documentation.then(|| key.doc.to_owned()),
    }
}
