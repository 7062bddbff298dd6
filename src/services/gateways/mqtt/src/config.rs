//! The MQTT gateway's settings, parsed from the keys that `keys.rs` declares.
//!
//! The settings are validated before the service starts, and are handed to the service as JSON.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use tailwater_feed::Routes;
use tailwater_settings::{Settings, SettingsError, size};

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
