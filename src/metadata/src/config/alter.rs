//! Validates the configuration changes of CreateTopics, AlterConfigs and IncrementalAlterConfigs,
//! for the controller.
//!
//! The functions are pure. Each returns the new *overrides*: the values that are set on the topic
//! or broker itself. Values are stored in *canonical form*, one spelling for each value, so `"
//! TRUE"` becomes `"true"`. Only the values that a change sets are validated; existing overrides
//! are not checked again.

use super::broker_keys::broker_key;
use super::broker_settings::dynamic_key;
use super::key::Key;
use super::topic_keys::topic_key;
use super::{BrokerSettings, ConfigType, TopicConfig};
use crate::MetadataError;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Configuration values by name, in canonical form.
pub type Overrides = BTreeMap<String, String>;

/// One IncrementalAlterConfigs entry. Between nodes it is encoded as an array of its fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigOperation {
    /// The configuration key.
    pub name: String,
    /// 0 to set, 1 to delete, 2 to append to a list and 3 to subtract from a list.
    pub operation: i8,
    /// The operand. Only a deletion may have none.
    pub value: Option<String>,
}

impl ConfigOperation {
    /// Creates the operation that sets the key `name` to `value`.
    pub fn set(name: impl Into<String>, value: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            operation: SET,
            value: Some(value.into()),
        }
    }
}

impl Serialize for ConfigOperation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.name, self.operation, &self.value).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ConfigOperation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (name, operation, value) = Deserialize::deserialize(deserializer)?;
        Ok(Self {
            name,
            operation,
            value,
        })
    }
}

/// The IncrementalAlterConfigs operation that sets a value.
pub const SET: i8 = 0;
/// The IncrementalAlterConfigs operation that removes an override.
pub const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A change to the configuration overrides of a topic or broker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Alteration {
    /// AlterConfigs: names and values that replace all existing overrides.
    Replace(Vec<(String, Option<String>)>),
    /// IncrementalAlterConfigs: operations on single keys.
    Operations(Vec<ConfigOperation>),
}

impl Alteration {
    /// Returns the names in the change, each with its value.
    pub fn values(&self) -> Vec<(&String, &Option<String>)> {
        match self {
            Self::Replace(entries) => entries.iter().map(|(name, value)| (name, value)).collect(),
            Self::Operations(all) => all
                .iter()
                .map(|entry| (&entry.name, &entry.value))
                .collect(),
        }
    }

    /// Returns the number of entries in the change.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Replace(entries) => entries.len(),
            Self::Operations(operations) => operations.len(),
        }
    }

    /// Returns a topic's overrides after the change.
    pub(crate) fn of_topic(
        &self,
        current: &Overrides,
        settings: &BrokerSettings,
    ) -> Result<Overrides, MetadataError> {
        match self {
            Self::Replace(entries) => match nulls(entries) {
                Some(names) => Err(MetadataError::InvalidRequest(format!(
                    "Null value not supported for : {names}"
                ))),
                None => topic_overrides(entries, settings),
            },
            Self::Operations(operations) => alter_topic(current, operations, settings),
        }
    }

    /// Returns the broker's dynamic configuration after the change.
    pub(crate) fn of_broker(&self, current: &Overrides) -> Result<Overrides, MetadataError> {
        match self {
            Self::Replace(entries) => broker_values(entries),
            Self::Operations(operations) => alter_broker(current, operations),
        }
    }
}

/// Validates a complete set of topic overrides from CreateTopics or AlterConfigs.
pub(crate) fn topic_overrides(
    entries: &[(String, Option<String>)],
    settings: &BrokerSettings,
) -> Result<Overrides, MetadataError> {
    if let Some(names) = nulls(entries) {
        return Err(MetadataError::InvalidConfig(format!(
            "Null value not supported for topic configs: {names}"
        )));
    }

    let mut overrides = Overrides::new();
    for (name, value) in entries {
        let Some(key) = topic_key(name) else {
            return Err(unknown_topic_config(name));
        };
        let text = value.as_deref().unwrap_or_default();
        let value = key.key.parse_stored(text)?;
        overrides.insert(name.clone(), value);
    }
    check_lags(&overrides, settings)?;
    Ok(overrides)
}

/// Checks that `min.compaction.lag.ms` does not exceed `max.compaction.lag.ms`.
fn check_lags(overrides: &Overrides, settings: &BrokerSettings) -> Result<(), MetadataError> {
    const MIN_LAG: &str = "min.compaction.lag.ms";
    const MAX_LAG: &str = "max.compaction.lag.ms";
    if !overrides.contains_key(MIN_LAG) && !overrides.contains_key(MAX_LAG) {
        return Ok(());
    }

    let config = TopicConfig::resolve(settings, overrides);
    let min_ms = config.compaction_lag_min_ms;
    let max_ms = config.compaction_lag_max_ms;
    if min_ms > max_ms {
        return Err(MetadataError::InvalidConfig(format!(
            "conflict topic config setting {MIN_LAG} ({min_ms}) > {MAX_LAG} ({max_ms})"
        )));
    }
    Ok(())
}

/// Returns the comma-separated names that have a null value, if any.
fn nulls(entries: &[(String, Option<String>)]) -> Option<String> {
    let nulls = entries.iter().filter(|(_, value)| value.is_none());
    let names: Vec<&str> = nulls.map(|(name, _)| name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(","))
}

/// Applies operations to a topic's overrides.
pub fn alter_topic(
    current: &Overrides,
    operations: &[ConfigOperation],
    settings: &BrokerSettings,
) -> Result<Overrides, MetadataError> {
    check_operations(operations)?;

    let mut overrides = current.clone();
    for ConfigOperation {
        name,
        operation,
        value,
    } in operations
    {
        let key = topic_key(name);
        let text = value.as_deref().unwrap_or_default();
        match *operation {
            // As in Kafka, deleting a key that is unset or unknown is not an error.
            DELETE => {
                overrides.remove(name);
            }
            SET => {
                let key = key.ok_or_else(|| unknown_topic_config(name))?;
                overrides.insert(name.clone(), key.key.parse_stored(text)?);
            }
            // APPEND or SUBTRACT. Without an override, the list starts as the broker's default.
            operation => {
                let kind = key.map(|key| key.key.kind);
                let list = overrides
                    .get(name)
                    .cloned()
                    .or_else(|| settings.topic_value(name))
                    .unwrap_or_default();
                let list = merged_list(name, kind, operation, &list, text)?;
                let key = key.ok_or_else(|| unknown_topic_config(name))?;
                overrides.insert(name.clone(), key.key.parse_stored(&list)?);
            }
        }
    }

    check_lags(&overrides, settings)?;
    Ok(overrides)
}

/// Applies operations to the broker's dynamic configuration.
fn alter_broker(
    current: &Overrides,
    operations: &[ConfigOperation],
) -> Result<Overrides, MetadataError> {
    check_operations(operations)?;

    let mut values = current.clone();
    for ConfigOperation {
        name,
        operation,
        value,
    } in operations
    {
        let text = value.as_deref().unwrap_or_default();
        match *operation {
            DELETE => {
                values.remove(name);
            }
            SET => {
                values.insert(name.clone(), broker_value(name, text)?);
            }
            // APPEND or SUBTRACT.
            operation => {
                let kind = dynamic_key(name).map(|key| key.kind);
                let list = values.get(name).cloned().unwrap_or_default();
                let list = merged_list(name, kind, operation, &list, text)?;
                values.insert(name.clone(), broker_value(name, &list)?);
            }
        }
    }
    Ok(values)
}

/// Validates a complete dynamic broker configuration from AlterConfigs.
fn broker_values(entries: &[(String, Option<String>)]) -> Result<Overrides, MetadataError> {
    let mut values = Overrides::new();
    for (name, value) in entries {
        let Some(text) = value else {
            return Err(MetadataError::InvalidRequest(format!(
                "Null value not supported for broker configs: {name}"
            )));
        };
        values.insert(name.clone(), broker_value(name, text)?);
    }
    Ok(values)
}

/// Checks that a topic's overrides from another node are in canonical form, so that resolving them
/// cannot fail.
pub(crate) fn check_stored_topic(overrides: &Overrides) -> Result<(), MetadataError> {
    check_stored(overrides, |name| topic_key(name).map(|key| &key.key))
}

/// Like [`check_stored_topic`], for dynamic broker configuration.
pub(crate) fn check_stored_broker(values: &Overrides) -> Result<(), MetadataError> {
    check_stored(values, |name| broker_key(name).map(|key| &key.key))
}

/// Checks that each value is in canonical form. Unknown keys are skipped, because a newer version
/// may have set them. Lists are skipped too, because any text can be read as a list.
fn check_stored(
    values: &Overrides,
    key_of: fn(&str) -> Option<&'static Key>,
) -> Result<(), MetadataError> {
    let is_invalid = |(name, text): &(&String, &String)| {
        let key = key_of(name).filter(|key| key.kind != ConfigType::List);
        key.is_some_and(|key| key.parse(text).as_ref() != Ok(text))
    };
    match values.iter().find(is_invalid) {
        Some((name, _)) => Err(MetadataError::StoredMetadata(format!(
            "invalid value of {name}"
        ))),
        None => Ok(()),
    }
}

/// Validates one dynamic broker value, and returns it in canonical form.
fn broker_value(name: &str, text: &str) -> Result<String, MetadataError> {
    let Some(key) = dynamic_key(name) else {
        return Err(MetadataError::InvalidRequest(format!(
            "Cannot update these configs dynamically: [{name}]"
        )));
    };
    // Kafka returns INVALID_REQUEST for an invalid broker value and INVALID_CONFIG for an invalid
    // topic value.
    key.parse_stored(text)
        .map_err(|error| MetadataError::InvalidRequest(error.to_string()))
}

/// Rejects duplicate keys, unknown operations and missing values, with Kafka's messages.
pub(super) fn check_operations(operations: &[ConfigOperation]) -> Result<(), MetadataError> {
    let mut names = BTreeSet::new();
    for ConfigOperation {
        name,
        operation,
        value,
    } in operations
    {
        if !names.insert(name.as_str()) {
            return Err(MetadataError::InvalidRequest(
                "Error due to duplicate config keys".to_owned(),
            ));
        }
        if !(SET..=SUBTRACT).contains(operation) {
            return Err(MetadataError::InvalidRequest(format!(
                "Unknown operation type {operation} is used for {name}"
            )));
        }
        if value.is_none() && *operation != DELETE {
            return Err(MetadataError::InvalidRequest(format!(
                "Null value not supported for : {name}"
            )));
        }
    }
    Ok(())
}

/// Applies an APPEND or SUBTRACT operation to a list value.
pub(super) fn merged_list(
    name: &str,
    kind: Option<ConfigType>,
    operation: i8,
    current: &str,
    change: &str,
) -> Result<String, MetadataError> {
    if kind != Some(ConfigType::List) {
        let word = if operation == APPEND {
            "APPEND"
        } else {
            "SUBTRACT"
        };
        return Err(MetadataError::InvalidConfig(format!(
            "Can't {word} to key {name} because its type is not LIST."
        )));
    }

    let mut words: Vec<&str> = current.split(',').filter(|word| !word.is_empty()).collect();
    let changes = change
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty());
    if operation == APPEND {
        let mut present: BTreeSet<&str> = words.iter().copied().collect();
        words.extend(changes.filter(|word| present.insert(word)));
    } else {
        let removed: BTreeSet<&str> = changes.collect();
        words.retain(|word| !removed.contains(word));
    }
    Ok(words.join(","))
}

fn unknown_topic_config(name: &str) -> MetadataError {
    MetadataError::InvalidConfig(format!("Unknown topic config name: {name}"))
}
