//! The configuration with which an upstream topic accepts and keeps the backlog of a site's topic.

use serde_json::Value;

use crate::SiteFile;

const RETENTION_MS_DEFAULT: u64 = 7 * 24 * 3_600_000;
const MESSAGE_BYTES_DEFAULT: u64 = 1 << 20;

/// Parses a limit. One that is negative or no number counts as unlimited, which is `u64::MAX`.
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
        count.and_then(|it| it.try_into().ok()).unwrap_or(1)
    }

    /// Returns the topic's value of a key, or else the brokers' values of the key that provides its default.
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
                .filter_map(|(_, it)| text(&it[broker_key]))
                .collect(),
        }
    }

    fn limit(&self, key: &str, broker_key: &str) -> Option<u64> {
        self.values(key, broker_key)
            .iter()
            .map(|it| parse_limit(it))
            .max()
    }

    /// Returns the least values of the upstream topic, given the cluster's default retention.
    ///
    /// Records keep their timestamps, so the retentions add up. Otherwise a backlog could expire as it arrives.
    pub(crate) fn upstream_minimums(&self, retention_ms: u64) -> [(&'static str, String); 2] {
        let policies = self.values("cleanup.policy", "log.cleanup.policy");
        let local_ms = if policies.iter().all(|it| it.contains("delete")) {
            self.limit("retention.ms", "log.retention.ms")
                .unwrap_or(RETENTION_MS_DEFAULT)
        } else {
            u64::MAX
        };
        let total_ms = i64::try_from(local_ms.saturating_add(retention_ms)).unwrap_or(-1);
        // The largest record must still fit with the added headers.
        let bytes = self.limit("max.message.bytes", "message.max.bytes");
        let bytes = bytes.unwrap_or(0).max(MESSAGE_BYTES_DEFAULT);
        let bytes = i32::try_from(bytes.saturating_mul(2)).unwrap_or(i32::MAX);
        [
            ("retention.ms", total_ms.to_string()),
            ("max.message.bytes", bytes.to_string()),
        ]
    }
}
