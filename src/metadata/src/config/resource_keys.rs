//! The configurations of groups (KIP-848, KIP-932, KIP-1071, KIP-1191) and of client metrics subscriptions (KIP-714).
//!
//! A group key `KIND.NAME` takes its default from the broker's `group.KIND.NAME`, if there is one, and must lie between
//! `group.KIND.min.NAME` and `group.KIND.max.NAME`.

use std::time::Duration;

use tailwater_group::Matcher;

use super::alter::{check_operations, merged_list};
use super::broker_keys::broker_key;
use super::key::{ANY, BOOLEAN, Check, INT, Key, LIST, STRING, at_least, between};
use super::{
    Alteration, BrokerSettings, ConfigEntry, ConfigResource, ConfigSource, DELETE, Listing,
    Overrides, ResourceKind, SET, describe,
};
use crate::{MetadataError, MetadataImage, check_topic_name};

/// The group configuration that names the dead-letter topic.
pub const DEAD_LETTER_TOPIC_CONFIG: &str = "errors.deadletterqueue.topic.name";
/// Whether dead letters have the contents of their records.
pub const DEAD_LETTER_COPY_CONFIG: &str = "errors.deadletterqueue.copy.record.enable";
/// The hidden group configuration in which the broker records who has set the dead-letter topic.
pub const DEAD_LETTER_OWNER_CONFIG: &str = "errors.deadletterqueue.owner";
/// The properties of a client by which a subscription can select it.
pub const CLIENT_SELECTORS: [&str; 6] = [
    "client_instance_id",
    "client_id",
    "client_software_name",
    "client_software_version",
    "client_source_address",
    "client_source_port",
];

const SESSION: &str = "A member is removed after this many milliseconds without a heartbeat.";
const HEARTBEAT: &str = "Milliseconds between a member's heartbeats.";
const IMMEDIATE: &str = "Has no effect: assignments are computed without a delay.";

const GROUP_KEYS: &[Key] = &[
    Key::no_effect(
        "consumer.assignment.interval.ms",
        INT,
        "1000",
        at_least(0),
        IMMEDIATE,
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
        "true",
        ANY,
        "Whether a dead letter has the record's key, value and headers, or only its origin.",
    ),
    Key::works(DEAD_LETTER_OWNER_CONFIG, STRING, "", ANY, ""),
    Key::works(
        DEAD_LETTER_TOPIC_CONFIG,
        STRING,
        "",
        ANY,
        "The topic for a share group's records that are rejected or reach the delivery limit. Without one they are skipped.",
    ),
    Key::no_effect(
        "share.assignment.interval.ms",
        INT,
        "1000",
        at_least(0),
        IMMEDIATE,
    ),
    Key::works(
        "share.auto.offset.reset",
        STRING,
        "latest",
        ANY,
        "Where a share group starts in a topic: earliest, latest, or by_duration: and an ISO 8601 duration such as PT1H.",
    ),
    Key::works_null(
        "share.delivery.count.limit",
        INT,
        between(2, 25),
        "How often a record is delivered before it is archived.",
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
    Key::no_effect(
        "streams.assignment.interval.ms",
        INT,
        "1000",
        at_least(0),
        IMMEDIATE,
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
    Key::works_null("streams.session.timeout.ms", INT, at_least(1), SESSION),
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

fn broker_value<'a>(settings: &'a BrokerSettings, name: &str) -> Option<&'a str> {
    settings.value(broker_key(&format!("group.{name}"))?.key.name)
}

fn effective<'a>(
    settings: &'a BrokerSettings,
    kind: ResourceKind,
    values: Option<&'a Overrides>,
    name: &str,
) -> Option<&'a str> {
    let own = values.and_then(|it| it.get(name)).map(String::as_str);
    own.or_else(|| broker_value(settings, name))
        .or_else(|| keys_of(kind).iter().find(|it| it.name == name)?.default)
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
    /// Returns the effective value of a configuration of a group or a subscription, or `None` for an unknown key.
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
        let keys = keys_of(resource.kind)
            .iter()
            .filter(|it| listing.wants(it.name) && it.name != DEAD_LETTER_OWNER_CONFIG);
        Ok(keys
            .map(|key| {
                let source = match values.is_some_and(|it| it.contains_key(key.name)) {
                    true if resource.kind == ResourceKind::GROUP => ConfigSource::DynamicGroup,
                    true => ConfigSource::DynamicClientMetrics,
                    false => ConfigSource::Default,
                };
                let value =
                    effective(self.settings(), resource.kind, values, key.name).map(str::to_owned);
                describe::entry(
                    key,
                    value.clone(),
                    source,
                    false,
                    vec![(key.name.to_owned(), value, source)],
                    listing,
                )
            })
            .collect())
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
    let is_invalid = |key: &&Key| {
        values.get(key.name).is_some_and(|text| {
            key.parse(text).as_ref() != Ok(text)
                || key.name == "share.auto.offset.reset" && text.parse::<ShareStart>().is_err()
        })
    };
    keys_of(kind).iter().find(is_invalid).map_or(Ok(()), |key| {
        Err(MetadataError::StoredMetadata(format!(
            "invalid value of {}",
            key.name
        )))
    })
}

impl Alteration {
    /// Returns the values of a group or a subscription after this change.
    pub(crate) fn of_resource(
        &self,
        resource: &ConfigResource,
        image: &MetadataImage,
    ) -> Result<Overrides, MetadataError> {
        check_resource_name(resource)?;
        let (mut values, operations) = match self {
            Self::Replace(entries) => (
                Overrides::new(),
                entries
                    .iter()
                    .cloned()
                    .map(|(name, value)| (name, SET, value))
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
        for (name, operation, value) in operations {
            let current = values.remove(&name).unwrap_or_default();
            let mut text = value.unwrap_or_default();
            if operation == DELETE {
                continue;
            }
            let key = keys_of(resource.kind).iter().find(|it| it.name == name);
            let key = key.ok_or_else(|| {
                MetadataError::InvalidConfig(format!("Unknown config name: {name}"))
            })?;
            if operation != SET {
                text = merged_list(&name, Some(key.kind), operation, &current, &text)?;
            }
            let value = key.parse_stored(&text).map_err(|error| {
                if resource.kind != ResourceKind::CLIENT_METRICS {
                    error
                } else {
                    MetadataError::InvalidRequest(error.to_string())
                }
            })?;
            check_value(&name, &value, image.settings())
                .map_err(|why| key.invalid(&value, &why))?;
            values.insert(name, value);
        }
        for kind in ["consumer", "share", "streams"] {
            let names =
                ["heartbeat.interval.ms", "session.timeout.ms"].map(|it| format!("{kind}.{it}"));
            let number = |name| {
                effective(image.settings(), resource.kind, Some(&values), name)?
                    .parse::<i32>()
                    .ok()
            };
            if names.iter().any(|it| values.contains_key(it))
                && number(&names[0]) >= number(&names[1])
            {
                return Err(MetadataError::InvalidConfig(format!(
                    "{} must be less than {}",
                    names[0], names[1]
                )));
            }
        }
        Ok(values)
    }
}

fn check_value(name: &str, value: &str, settings: &BrokerSettings) -> Result<(), String> {
    match name {
        "share.auto.offset.reset" if value.parse::<ShareStart>().is_err() => {
            return Err(
                "Expected earliest, latest, or a value such as by_duration:PT1H".to_owned(),
            );
        }
        DEAD_LETTER_TOPIC_CONFIG
            if value.starts_with('_') || !value.is_empty() && check_topic_name(value).is_err() =>
        {
            return Err("Expected the name of a topic that does not start with _".to_owned());
        }
        "match" => {
            let is_valid = |condition: &str| {
                condition.split_once('=').is_some_and(|(name, pattern)| {
                    CLIENT_SELECTORS.contains(&name) && Matcher::compile(pattern).is_ok()
                })
            };
            let mut conditions = value.split_terminator(',');
            if conditions.clone().count() > CLIENT_SELECTORS.len() || !conditions.all(is_valid) {
                return Err(format!(
                    "Expected NAME=REGEX for some of {}",
                    CLIENT_SELECTORS.join(", ")
                ));
            }
        }
        _ => {}
    }
    if let (Some((kind, rest)), Ok(number)) = (name.split_once('.'), value.parse::<i64>()) {
        for (bound, words, sign) in [("min", "at least", -1), ("max", "at most", 1)] {
            let key = format!("{kind}.{bound}.{}", rest.trim_start_matches("num."));
            if let Some(limit) = broker_value(settings, &key).and_then(|it| it.parse::<i64>().ok())
                && (number - limit).signum() == sign
            {
                return Err(format!(
                    "Value must be {words} {limit}, the broker's group.{key}"
                ));
            }
        }
    }
    Ok(())
}
