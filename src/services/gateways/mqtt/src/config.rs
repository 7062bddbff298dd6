//! The MQTT gateway's settings, parsed from the keys that `keys.rs` declares.
//!
//! The settings are validated before the service starts, and are handed to the service as JSON.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use tailwater_feed::{Routes, is_valid_name};
use tailwater_settings::{Settings, SettingsError, size};

use crate::error::{MqttError, Result};
use crate::session::SubscriptionLimits;

/// The highest values of the limits on a session, with which it still fits into one record.
const SUBSCRIPTIONS_CEILING: u16 = 20_000;
const PLACEMENTS_CEILING: u16 = 1024;
const IN_FLIGHT_CEILING: u16 = 2048;

/// The value of `--mqtt-partition-by`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PartitionBy {
    /// The publisher's client ID.
    Client,
    /// The MQTT topic name, which is the record's key.
    Name,
}

/// The validated settings.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MqttConfig {
    /// The text of `--services-routes`, which maps MQTT topic names to Kafka topics.
    pub(crate) routes: String,
    pub(crate) prefixes: Prefixes,
    pub(crate) packets_per_s: NonZeroU32,
    pub(crate) session_expiry_max_s: u32,
    /// `--mqtt-state-memory`, if it is set.
    pub(crate) state_bytes_max: Option<u64>,
    pub(crate) index_bytes_max: u64,
    pub(crate) partition_by: PartitionBy,
    pub(crate) subscription_limits: SubscriptionLimits,
    /// The most unacknowledged messages for one client.
    pub(crate) in_flight_max: u16,
}

/// The reason why the value of one of the gateway's keys is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidValue {
    #[error("expected a positive number")]
    NotPositive,
    #[error("expected a number from 1 to {ceiling}")]
    OutOfRange { ceiling: u16 },
    #[error("expected client or name")]
    NotPartitioning,
    #[error("`{rule}` is not USER=PREFIX with a final /, such as *=devices/%u/")]
    MalformedRule { rule: String },
    #[error("`{user}` has two rules")]
    DuplicateUser { user: String },
    #[error("expected a size, such as 512MiB")]
    NotSize,
    #[error(
        "it exceeds a quarter of --services-memory, whose rest connections and requests need; \
         raise that to at least {needed_mib}MiB"
    )]
    TooMuchState { needed_mib: u64 },
}

impl MqttConfig {
    /// Reads the keys.
    pub(crate) fn parse(settings: &Settings) -> Result<Self, SettingsError> {
        const HAS_DEFAULT: &str = "the key has a default";
        let positive = |text: &str| {
            let number = text.parse::<NonZeroU32>();
            number.map_err(|_| InvalidValue::NotPositive)
        };
        let routes = |text: &str| Routes::parse(text).map(|_| text.to_owned());
        let expiry = settings.parse("mqtt-session-expiry", positive)?;

        let services_bytes = settings.parse("services-memory", size)?.expect(HAS_DEFAULT);
        let state_bytes = |text: &str| {
            let bytes = size(text).map_err(|_| InvalidValue::NotSize)?;
            if bytes > services_bytes / 4 {
                let needed_mib = 4 * bytes.div_ceil(1 << 20);
                return Err(InvalidValue::TooMuchState { needed_mib });
            }
            Ok(bytes)
        };

        let index_bytes = settings.parse("mqtt-index-memory", state_bytes)?;

        let partition_by = |text: &str| match text {
            "client" => Ok(PartitionBy::Client),
            "name" => Ok(PartitionBy::Name),
            _ => Err(InvalidValue::NotPartitioning),
        };
        let limit = |key, ceiling: u16| {
            let parsed = settings.parse(key, |text: &str| match text.parse::<u16>() {
                Ok(number) if (1..=ceiling).contains(&number) => Ok(number),
                _ => Err(InvalidValue::OutOfRange { ceiling }),
            });
            parsed.map(|number| number.expect(HAS_DEFAULT))
        };

        Ok(Self {
            routes: settings
                .parse("services-routes", routes)?
                .expect(HAS_DEFAULT),
            prefixes: settings
                .parse("mqtt-prefixes", Prefixes::parse)?
                .unwrap_or_default(),
            packets_per_s: settings
                .parse("mqtt-rate-limit", positive)?
                .expect(HAS_DEFAULT),
            session_expiry_max_s: expiry.map_or(u32::MAX, NonZeroU32::get),
            state_bytes_max: settings.parse("mqtt-state-memory", state_bytes)?,
            index_bytes_max: index_bytes.unwrap_or(services_bytes / 16),
            partition_by: settings
                .parse("mqtt-partition-by", partition_by)?
                .expect(HAS_DEFAULT),
            subscription_limits: SubscriptionLimits {
                subscriptions_max: limit("mqtt-subscriptions", SUBSCRIPTIONS_CEILING)?.into(),
                placements_max: limit("mqtt-wildcard-placements", PLACEMENTS_CEILING)?.into(),
            },
            in_flight_max: limit("mqtt-in-flight", IN_FLIGHT_CEILING)?,
        })
    }
}

/// The value of `--mqtt-prefixes`, which confines users to the MQTT topic names with a prefix.
///
/// The keys are user names, and `*` stands for all users without a rule. In a prefix, `%u` stands
/// for the user's name: with `*=devices/%u/`, the user `pump7` may use only `devices/pump7/...`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Prefixes(BTreeMap<String, String>);

impl Prefixes {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        // A prefix consists of whole levels, and `%u` is its only placeholder.
        let is_valid = |prefix: &str| {
            let literal = prefix.replace("%u", "u");
            prefix.is_empty()
                || prefix.ends_with('/') && is_valid_name(&literal) && !literal.contains('%')
        };

        let mut rules = BTreeMap::new();
        for rule in text.split(',').map(str::trim) {
            let parts = rule.split_once('=').filter(|(_, prefix)| is_valid(prefix));
            let (user, prefix) = parts.ok_or_else(|| InvalidValue::MalformedRule {
                rule: rule.to_owned(),
            })?;
            let previous = rules.insert(user.trim().to_owned(), prefix.to_owned());
            if previous.is_some() {
                return Err(InvalidValue::DuplicateUser {
                    user: user.to_owned(),
                });
            }
        }
        Ok(Self(rules))
    }

    /// Returns the prefix for all topic names and filters of a user, which is empty if no rule
    /// applies. Fails if the user's name has a slash or a wildcard, because the prefix could then
    /// overlap another user's prefix.
    pub(crate) fn of(&self, user: &str) -> Result<String> {
        let prefix = self
            .0
            .get(user)
            .or(self.0.get("*"))
            .map_or("", String::as_str);
        if prefix.contains("%u") && user.contains(['/', '+', '#']) {
            Err(MqttError::NotAuthorized(
                "the user name cannot be part of a topic",
            ))
        } else {
            Ok(prefix.replace("%u", user))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_of_different_users_cannot_overlap() {
        let prefixes = Prefixes::parse("backend=,*=devices/%u/").unwrap();
        assert_eq!(prefixes.of("backend").unwrap(), "");
        assert_eq!(prefixes.of("a").unwrap(), "devices/a/");
        assert!(
            ["a/b", "+", "#"]
                .iter()
                .all(|user| prefixes.of(user).is_err())
        );
        for invalid in ["*=devices/%u", "*=+/%u/", "*=%c/", "a/", "a=,a=b/"] {
            assert!(Prefixes::parse(invalid).is_err(), "{invalid}");
        }
    }
}
