//! Recognizes configuration changes that make a broker delete records.

use std::collections::BTreeSet;

use tailwater_client::DescribedConfigs;

/// Returns why setting `key` to `new`, or removing it, may delete records of a topic or broker with these entries.
pub(super) fn data_loss(
    entries: &DescribedConfigs,
    key: &str,
    new: Option<&str>,
) -> Option<&'static str> {
    let topic_key = key
        .trim_start_matches("log.")
        .trim_start_matches("cleaner.");
    let is_retention = matches!(
        topic_key,
        "retention.ms" | "retention.bytes" | "delete.retention.ms"
    );
    match new {
        None if is_retention => Some("the default retention may be lower, which deletes records"),
        None if topic_key == "cleanup.policy" => {
            Some("the default cleanup policy may differ, which deletes records")
        }
        // The cluster's validation rejects a value that is not a number.
        Some(new)
            if is_retention && limit(new)? < current_limit(entries, key).unwrap_or(i64::MAX) =>
        {
            Some("lower retention deletes records")
        }
        Some(new)
            if topic_key == "cleanup.policy"
                && value(entries, key).map(policies) != Some(policies(new)) =>
        {
            Some("another cleanup policy may delete records")
        }
        _ => None,
    }
}

fn value<'a>(entries: &'a DescribedConfigs, key: &str) -> Option<&'a str> {
    entries.get(key)?.value.as_deref()
}

fn policies(list: &str) -> BTreeSet<&str> {
    list.split(',').map(str::trim).collect()
}

/// Parses a retention limit. A negative one means unlimited.
fn limit(text: &str) -> Option<i64> {
    let number: i64 = text.trim().parse().ok()?;
    Some(if number < 0 { i64::MAX } else { number })
}

fn current_limit(entries: &DescribedConfigs, key: &str) -> Option<i64> {
    let scaled = |key: &str, factor: i64| Some(limit(value(entries, key)?)?.saturating_mul(factor));
    match key {
        "log.retention.ms" => scaled(key, 1)
            .or_else(|| scaled("log.retention.minutes", 60_000))
            .or_else(|| scaled("log.retention.hours", 3_600_000)),
        _ => scaled(key, 1),
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::{ConfigSource, DescribedConfig};

    use super::*;

    #[test]
    fn only_lower_retention_and_other_policies_lose_data() {
        for (old_key, old, key, new, is_loss) in [
            ("retention.ms", "1000", "retention.ms", Some("999"), true),
            ("retention.ms", "1000", "retention.ms", Some("1000"), false),
            ("retention.ms", "1000", "retention.ms", Some("-1"), false),
            ("retention.ms", "1000", "retention.ms", None, true),
            (
                "retention.bytes",
                "-1",
                "retention.bytes",
                Some("5000000000"),
                true,
            ),
            (
                "log.retention.hours",
                "1",
                "log.retention.ms",
                Some("3599999"),
                true,
            ),
            (
                "log.retention.hours",
                "1",
                "log.retention.ms",
                Some("3600000"),
                false,
            ),
            (
                "cleanup.policy",
                "compact",
                "cleanup.policy",
                Some("compact,delete"),
                true,
            ),
            (
                "cleanup.policy",
                "compact,delete",
                "cleanup.policy",
                Some("delete, compact"),
                false,
            ),
            (
                "log.cleanup.policy",
                "delete",
                "log.cleanup.policy",
                Some("compact"),
                true,
            ),
            ("segment.ms", "1000", "segment.ms", Some("1"), false),
        ] {
            let entry = DescribedConfig {
                value: Some(old.to_owned()),
                source: ConfigSource::Default,
                is_override: false,
                override_value: None,
                is_read_only: false,
                is_sensitive: false,
            };
            let entries = DescribedConfigs::from([(old_key.to_owned(), entry)]);
            assert_eq!(
                data_loss(&entries, key, new).is_some(),
                is_loss,
                "{key}: {old} -> {new:?}"
            );
        }
    }
}
