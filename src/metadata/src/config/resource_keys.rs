//! The configurations of groups (KIP-848, KIP-932, KIP-1071, KIP-1191) and of client metrics
//! subscriptions (KIP-714): their keys, the validation of changes, and their description. Links to
//! other clusters use the same code, with the keys in `link_keys`.
//!
//! A group key `KIND.NAME` takes its default from the broker's `group.KIND.NAME`, if there is one,
//! and must lie between `group.KIND.min.NAME` and `group.KIND.max.NAME`. For example,
//! `consumer.session.timeout.ms` defaults to `group.consumer.session.timeout.ms`.

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_group::Matcher;

use super::alter::{check_operations, merged_list};
use super::broker_keys::broker_key;
use super::key::{ANY, BOOLEAN, Check, INT, Key, LIST, LONG, STRING, at_least, between};
use super::{
    Alteration, BrokerSettings, ConfigEntry, ConfigOperation, ConfigResource, ConfigSource,
    ConfigSynonym, DELETE, Listing, Overrides, ResourceKind, SET, describe,
};
use crate::{MetadataError, MetadataImage, check_topic_name};

/// The group configuration that names the dead-letter topic.
pub const DEAD_LETTER_TOPIC_CONFIG: &str = "errors.deadletterqueue.topic.name";
/// The group configuration that says whether a dead letter includes the contents of its record.
pub const DEAD_LETTER_COPY_CONFIG: &str = "errors.deadletterqueue.copy.record.enable";
/// The hidden group configuration in which the broker records who has set the dead-letter topic.
pub const DEAD_LETTER_OWNER_CONFIG: &str = "errors.deadletterqueue.owner";
/// The topic configuration that allows share groups to write dead letters to the topic.
pub const DEAD_LETTER_ENABLE_CONFIG: &str = "errors.deadletterqueue.group.enable";
/// The broker configuration with the prefix that the name of a dead-letter topic must have.
pub const DEAD_LETTER_PREFIX_CONFIG: &str = "errors.deadletterqueue.topic.name.prefix";
/// The broker configuration that says whether a missing dead-letter topic is created.
pub const DEAD_LETTER_CREATE_CONFIG: &str = "errors.deadletterqueue.auto.create.topics.enable";
/// The properties of a client by which a subscription can select it.
pub const CLIENT_SELECTORS: [&str; 6] = [
    "client_instance_id",
    "client_id",
    "client_software_name",
    "client_software_version",
    "client_source_address",
    "client_source_port",
];

const STREAMS_TAGS_CONFIG: &str = "streams.rack.aware.assignment.tags";

const SESSION: &str = "A member is removed after this many milliseconds without a heartbeat.";
const HEARTBEAT: &str = "Milliseconds between a member's heartbeats.";
const IMMEDIATE: &str = "Has no effect: assignments are computed without a delay.";
const INLINE: &str = "Has no effect: assignments are computed on the coordinator's own thread.";

const GROUP_KEYS: &[Key] = &[
    Key::no_effect(
        "consumer.assignment.interval.ms",
        INT,
        "1000",
        at_least(0),
        IMMEDIATE,
    ),
    Key::no_effect(
        "consumer.assignor.offload.enable",
        BOOLEAN,
        "true",
        ANY,
        INLINE,
    ),
    Key::works_null(
        "consumer.heartbeat.interval.ms",
        INT,
        at_least(1),
        HEARTBEAT,
    ),
    Key::works_null("consumer.session.timeout.ms", INT, at_least(1), SESSION),
    Key::works(
        DEAD_LETTER_COPY_CONFIG,
        BOOLEAN,
        "false",
        ANY,
        "Whether a dead letter has the record's key, value and headers, or only its origin.",
    ),
    Key::works(DEAD_LETTER_OWNER_CONFIG, STRING, "", ANY, ""),
    Key::works(
        DEAD_LETTER_TOPIC_CONFIG,
        STRING,
        "",
        ANY,
        "The topic for a share group's records that are rejected or reach the delivery limit. \
         Without one they are skipped.",
    ),
    Key::no_effect(
        "share.assignment.interval.ms",
        INT,
        "1000",
        at_least(0),
        IMMEDIATE,
    ),
    Key::no_effect(
        "share.assignor.offload.enable",
        BOOLEAN,
        "true",
        ANY,
        INLINE,
    ),
    Key::works(
        "share.auto.offset.reset",
        STRING,
        "latest",
        ANY,
        "Where a share group starts in a topic: earliest, latest, or by_duration: and an ISO 8601 \
         duration such as PT1H.",
    ),
    Key::works_null(
        "share.delivery.count.limit",
        INT,
        between(2, 25),
        "The number of times that a record is delivered before it is archived.",
    ),
    Key::works_null("share.heartbeat.interval.ms", INT, at_least(1), HEARTBEAT),
    Key::works(
        "share.isolation.level",
        STRING,
        "read_uncommitted",
        Check::OneOf(&["read_committed", "read_uncommitted"]),
        "Whether the records of open and aborted transactions are delivered.",
    ),
    Key::works_null(
        "share.partition.max.record.locks",
        INT,
        between(100, 10_000),
        "The most records of a partition that have been delivered and are not finished.",
    ),
    Key::works_null(
        "share.record.lock.duration.ms",
        INT,
        at_least(1000),
        "A record is delivered again if it is not acknowledged within this many milliseconds.",
    ),
    Key::works(
        "share.renew.acknowledge.enable",
        BOOLEAN,
        "true",
        ANY,
        "Whether members can renew their locks.",
    ),
    Key::works_null("share.session.timeout.ms", INT, at_least(1), SESSION),
    Key::works_null(
        "streams.acceptable.recovery.lag",
        LONG,
        at_least(0),
        "The lag in offsets up to which a member regards its copy of a task as caught up.",
    ),
    Key::no_effect(
        "streams.assignment.interval.ms",
        INT,
        "1000",
        at_least(0),
        IMMEDIATE,
    ),
    Key::works(
        "streams.assignor.name",
        STRING,
        tailwater_group::STREAMS_ASSIGNOR,
        Check::OneOf(&[tailwater_group::STREAMS_ASSIGNOR]),
        "The assignor of a streams group's tasks.",
    ),
    Key::no_effect(
        "streams.assignor.offload.enable",
        BOOLEAN,
        "true",
        ANY,
        INLINE,
    ),
    Key::works_null("streams.heartbeat.interval.ms", INT, at_least(1), HEARTBEAT),
    Key::works_null(
        "streams.initial.rebalance.delay.ms",
        INT,
        at_least(0),
        "Milliseconds for which an empty streams group waits for more members after the first.",
    ),
    Key::works_null(
        "streams.num.standby.replicas",
        INT,
        at_least(0),
        "The number of standby copies of each task with state.",
    ),
    Key::no_effect(
        "streams.num.warmup.replicas",
        INT,
        "2",
        at_least(0),
        "Has no effect: tasks move without being warmed up first.",
    ),
    Key::works_null(
        STREAMS_TAGS_CONFIG,
        LIST,
        ANY,
        "The client tags that every member should have. A member that lacks some is told so.",
    ),
    Key::works_null("streams.session.timeout.ms", INT, at_least(1), SESSION),
    Key::works_null(
        "streams.task.offset.interval.ms",
        INT,
        at_least(1),
        "Milliseconds between a member's reports of the offsets of its local state.",
    ),
];

/// The group keys that are described only if they are set, because Kafka treats them as internal.
const UNLISTED_GROUP_KEYS: [&str; 3] = [
    "streams.acceptable.recovery.lag",
    "streams.num.warmup.replicas",
    "streams.task.offset.interval.ms",
];

const SUBSCRIPTION_KEYS: &[Key] = &[
    Key::works(
        "interval.ms",
        INT,
        "300000",
        between(100, 3_600_000),
        "Milliseconds between a client's reports.",
    ),
    Key::works(
        "match",
        LIST,
        "",
        ANY,
        "Conditions that a client must meet, such as client_id=orders-.*",
    ),
    Key::works(
        "metrics",
        LIST,
        "",
        ANY,
        "Prefixes of the metrics that clients report, or * for all.",
    ),
];

fn keys_of(kind: ResourceKind) -> &'static [Key] {
    match kind {
        ResourceKind::GROUP => GROUP_KEYS,
        ResourceKind::LINK => super::link_keys::LINK_KEYS,
        _ => SUBSCRIPTION_KEYS,
    }
}

/// Returns the value of the broker key `group.NAME`, if there is such a key.
fn broker_value<'a>(settings: &'a BrokerSettings, name: &str) -> Option<&'a str> {
    settings.value(broker_key(&format!("group.{name}"))?.key.name)
}

/// Returns a key's value from the resource's own `values`, or else from the broker, or else its
/// default.
fn effective<'a>(
    settings: &'a BrokerSettings,
    kind: ResourceKind,
    values: Option<&'a Overrides>,
    name: &str,
) -> Option<&'a str> {
    let own = values
        .and_then(|values| values.get(name))
        .map(String::as_str);
    own.or_else(|| broker_value(settings, name))
        .or_else(|| keys_of(kind).iter().find(|key| key.name == name)?.default)
}

/// The value of `share.auto.offset.reset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareStart {
    /// The log start offset.
    Earliest,
    /// The end of the log at the group's first fetch.
    Latest,
    /// The first record that is at most this old (KIP-1106).
    Age(Duration),
}

impl std::str::FromStr for ShareStart {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let duration = match text {
            "earliest" => return Ok(Self::Earliest),
            "latest" => return Ok(Self::Latest),
            _ => text.strip_prefix("by_duration:").ok_or(())?,
        };

        let span = jiff::fmt::temporal::SpanParser::new()
            .parse_span(duration)
            .map_err(drop)?;
        let age = span
            .to_duration(jiff::SpanRelativeTo::days_are_24_hours())
            .map_err(drop)?;
        age.try_into().map(Self::Age).map_err(drop)
    }
}

impl MetadataImage {
    /// Returns the effective value of a configuration of a group or a subscription, or `None` for
    /// an unknown key.
    pub fn resource_value<T: std::str::FromStr>(
        &self,
        kind: ResourceKind,
        name: &str,
        key: &str,
    ) -> Option<T> {
        let values = self.resource_overrides(&ConfigResource {
            kind,
            name: name.to_owned(),
        });
        effective(self.settings(), kind, values, key)?.parse().ok()
    }

    /// Describes the configurations of a group or a subscription, which need not exist.
    ///
    /// # Errors
    /// `InvalidRequest` for an empty or overlong name.
    pub fn resource_entries(
        &self,
        resource: &ConfigResource,
        listing: Listing<'_>,
    ) -> Result<Vec<ConfigEntry>, MetadataError> {
        check_resource_name(resource)?;
        let values = self.resource_overrides(resource);

        let mut entries = Vec::new();
        for key in keys_of(resource.kind) {
            if !listing.wants(key.name) || key.name == DEAD_LETTER_OWNER_CONFIG {
                continue;
            }
            let is_set = values.is_some_and(|values| values.contains_key(key.name));
            if !is_set && UNLISTED_GROUP_KEYS.contains(&key.name) {
                continue;
            }

            let source = if !is_set {
                ConfigSource::Default
            } else if resource.kind == ResourceKind::GROUP {
                ConfigSource::DynamicGroup
            } else {
                ConfigSource::DynamicClientMetrics
            };
            let value =
                effective(self.settings(), resource.kind, values, key.name).map(str::to_owned);
            let synonyms = vec![ConfigSynonym {
                name: key.name.to_owned(),
                value: value.clone(),
                source,
            }];
            entries.push(describe::entry(
                key, value, source, false, synonyms, listing,
            ));
        }
        Ok(entries)
    }
}

fn check_resource_name(resource: &ConfigResource) -> Result<(), MetadataError> {
    match resource.name.len() {
        1..=crate::limits::NAME_BYTES_MAX => Ok(()),
        _ => Err(MetadataError::InvalidRequest(
            "The name of a group or subscription must have 1 to 1024 bytes.".to_owned(),
        )),
    }
}

/// Checks values that come from another node or a backup.
pub(crate) fn check_stored_resource(
    kind: ResourceKind,
    values: &Overrides,
) -> Result<(), MetadataError> {
    for key in keys_of(kind) {
        let Some(text) = values.get(key.name) else {
            continue;
        };
        let is_canonical = key.parse(text).as_ref() == Ok(text);
        let is_bad_start =
            key.name == "share.auto.offset.reset" && text.parse::<ShareStart>().is_err();
        if !is_canonical || is_bad_start {
            return Err(MetadataError::StoredMetadata(format!(
                "invalid value of {}",
                key.name
            )));
        }
    }
    Ok(())
}

impl Alteration {
    /// Returns the values of a group or a subscription after this change.
    pub(crate) fn applied_to_resource(
        &self,
        resource: &ConfigResource,
        image: &MetadataImage,
    ) -> Result<Overrides, MetadataError> {
        check_resource_name(resource)?;

        // A replacement is the same as setting each entry on an empty configuration.
        let (mut values, operations) = match self {
            Self::Replace(entries) => (
                Overrides::new(),
                entries
                    .iter()
                    .cloned()
                    .map(|(name, value)| ConfigOperation {
                        name,
                        operation: SET,
                        value,
                    })
                    .collect(),
            ),
            Self::Operations(operations) => (
                image
                    .resource_overrides(resource)
                    .cloned()
                    .unwrap_or_default(),
                operations.clone(),
            ),
        };
        check_operations(&operations)?;

        for ConfigOperation {
            name,
            operation,
            value,
        } in operations
        {
            let current = values.remove(&name).unwrap_or_default();
            let mut text = value.unwrap_or_default();
            if operation == DELETE {
                continue;
            }

            let key = keys_of(resource.kind).iter().find(|key| key.name == name);
            let key = key.ok_or_else(|| {
                MetadataError::InvalidConfig(format!("Unknown config name: {name}"))
            })?;
            if operation != SET {
                text = merged_list(&name, Some(key.kind), operation, &current, &text)?;
            }

            // Kafka's error code for an invalid value depends on the kind of resource.
            let value = key.parse_stored(&text).map_err(|error| {
                if resource.kind == ResourceKind::CLIENT_METRICS {
                    MetadataError::InvalidRequest(error.to_string())
                } else {
                    error
                }
            })?;
            check_value(&name, &value, image.settings()).map_err(|why| key.invalid(&value, why))?;
            values.insert(name, value);
        }

        check_heartbeat_intervals(resource.kind, &values, image.settings())?;
        Ok(values)
    }
}

/// Checks that the heartbeat interval is below the session timeout, for each group protocol for
/// which `values` sets either of them.
fn check_heartbeat_intervals(
    kind: ResourceKind,
    values: &Overrides,
    settings: &BrokerSettings,
) -> Result<(), MetadataError> {
    let number = |name: &str| {
        effective(settings, kind, Some(values), name)?
            .parse::<i32>()
            .ok()
    };
    for protocol in ["consumer", "share", "streams"] {
        let heartbeat = format!("{protocol}.heartbeat.interval.ms");
        let session = format!("{protocol}.session.timeout.ms");
        let is_set = values.contains_key(&heartbeat) || values.contains_key(&session);
        if is_set && number(&heartbeat) >= number(&session) {
            return Err(MetadataError::InvalidConfig(format!(
                "{heartbeat} must be less than {session}"
            )));
        }
    }
    Ok(())
}

/// The reason why [`check_value`] rejects a value.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("Expected earliest, latest, or a value such as by_duration:PT1H")]
    OffsetReset,
    #[error("Expected the name of a topic that does not start with _")]
    DeadLetterTopic,
    #[error("Expected NAME=REGEX for some of {}", CLIENT_SELECTORS.join(", "))]
    ClientMatch,
    #[error("Expected tag keys that are not empty and differ from each other")]
    ClientTags,
    #[error("Value must be at least {min}, the broker's group.{min_key}")]
    BelowMinimum { min: i64, min_key: String },
    #[error("Value must be at most {max}, the broker's group.{max_key}")]
    AboveMaximum { max: i64, max_key: String },
}

/// Checks the rules that a key's definition cannot express.
fn check_value(name: &str, value: &str, settings: &BrokerSettings) -> Result<(), ValueError> {
    match name {
        "share.auto.offset.reset" if value.parse::<ShareStart>().is_err() => {
            return Err(ValueError::OffsetReset);
        }
        DEAD_LETTER_TOPIC_CONFIG
            if value.starts_with('_') || !value.is_empty() && check_topic_name(value).is_err() =>
        {
            return Err(ValueError::DeadLetterTopic);
        }
        STREAMS_TAGS_CONFIG if !value.is_empty() => {
            let mut seen = BTreeSet::new();
            if !value
                .split(',')
                .all(|tag| !tag.is_empty() && seen.insert(tag))
            {
                return Err(ValueError::ClientTags);
            }
        }
        "match" => {
            let is_valid = |condition: &str| {
                condition.split_once('=').is_some_and(|(name, pattern)| {
                    CLIENT_SELECTORS.contains(&name) && Matcher::compile(pattern).is_ok()
                })
            };
            let mut conditions = value.split_terminator(',');
            if conditions.clone().count() > CLIENT_SELECTORS.len() || !conditions.all(is_valid) {
                return Err(ValueError::ClientMatch);
            }
        }
        _ => {}
    }
    check_broker_bounds(name, value, settings)
}

/// Checks the number in `KIND.NAME` against the broker's `group.KIND.min.NAME` and
/// `group.KIND.max.NAME`, where those keys exist.
fn check_broker_bounds(
    name: &str,
    value: &str,
    settings: &BrokerSettings,
) -> Result<(), ValueError> {
    let Some((kind, rest)) = name.split_once('.') else {
        return Ok(());
    };
    let Ok(number) = value.parse::<i64>() else {
        return Ok(());
    };

    // The bound of `streams.num.standby.replicas` is `group.streams.max.standby.replicas`.
    let rest = rest.trim_start_matches("num.");
    let limit_of = |key: &str| broker_value(settings, key)?.parse::<i64>().ok();

    let min_key = format!("{kind}.min.{rest}");
    if let Some(min) = limit_of(&min_key)
        && number < min
    {
        return Err(ValueError::BelowMinimum { min, min_key });
    }
    let max_key = format!("{kind}.max.{rest}");
    if let Some(max) = limit_of(&max_key)
        && number > max
    {
        return Err(ValueError::AboveMaximum { max, max_key });
    }
    Ok(())
}
