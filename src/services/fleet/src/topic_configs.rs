//! Derives the settings of the *upstream* topic (in this cluster) to which an edge *site* (a remote
//! broker) forwards one of its topics.
//!
//! A site can be offline for days, and then forwards its whole backlog. The upstream topic must
//! accept those records and keep them. [`LocalTopic`] reads the local topic's settings from the
//! site's *file*, its configuration in YAML, whenever an administrator enrolls or configures the
//! site.

use serde_json::Value;

use crate::SiteFile;

const RETENTION_MS_DEFAULT: u64 = 7 * 24 * 3_600_000;
const MESSAGE_BYTES_DEFAULT: u64 = 1 << 20;

/// Parses a limit. A negative number, or text that is not a number, counts as unlimited and gives
/// `u64::MAX`.
pub(crate) fn parse_limit(text: &str) -> u64 {
    text.trim().parse().unwrap_or(u64::MAX)
}

/// What a site's file says about one of its topics.
pub(crate) struct LocalTopic<'a> {
    entry: &'a Value,
    brokers: &'a Value,
}

impl<'a> LocalTopic<'a> {
    pub(crate) fn new(file: &'a SiteFile, name: &str) -> Self {
        let section = |key: &str| file.sections.get(key).unwrap_or(&Value::Null);
        Self {
            entry: &section("topics")[name],
            brokers: section("brokers"),
        }
    }

    pub(crate) fn partitions(&self) -> u16 {
        let count = self.entry["partitions"].as_u64();
        count.and_then(|count| count.try_into().ok()).unwrap_or(1)
    }

    /// Returns the topic's value of a key, or else the brokers' values of the key that provides its
    /// default.
    fn values(&self, key: &str, broker_key: &str) -> Vec<String> {
        let text = |value: &Value| match value {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
        let brokers = self.brokers.as_object().into_iter().flatten();
        match text(&self.entry["configs"][key]) {
            Some(own) => vec![own],
            None => brokers
                .filter_map(|(_, configs)| text(&configs[broker_key]))
                .collect(),
        }
    }

    /// Returns the largest of the [`Self::values`] of a limit.
    fn limit(&self, key: &str, broker_key: &str) -> Option<u64> {
        self.values(key, broker_key)
            .iter()
            .map(|value| parse_limit(value))
            .max()
    }

    /// Returns the lowest `retention.ms` and `max.message.bytes` that the upstream topic may have.
    /// `retention_ms` is the upstream cluster's default.
    ///
    /// Records keep their timestamps, so the site's retention is added to that default. Otherwise a
    /// backlog could expire as it arrives.
    pub(crate) fn upstream_minimums(&self, retention_ms: u64) -> [(&'static str, String); 2] {
        // A topic that is only compacted keeps its records for ever.
        let policies = self.values("cleanup.policy", "log.cleanup.policy");
        let local_ms = if policies.iter().all(|policy| policy.contains("delete")) {
            self.limit("retention.ms", "log.retention.ms")
                .unwrap_or(RETENTION_MS_DEFAULT)
        } else {
            u64::MAX
        };

        // An unlimited retention is `u64::MAX` here, and -1 in Kafka.
        let total_ms = i64::try_from(local_ms.saturating_add(retention_ms)).unwrap_or(-1);

        // Double the size limit, so that the largest record still fits with the added headers.
        let bytes = self.limit("max.message.bytes", "message.max.bytes");
        let bytes = bytes.unwrap_or(0).max(MESSAGE_BYTES_DEFAULT);
        let bytes = i32::try_from(bytes.saturating_mul(2)).unwrap_or(i32::MAX);

        [
            ("retention.ms", total_ms.to_string()),
            ("max.message.bytes", bytes.to_string()),
        ]
    }
}
