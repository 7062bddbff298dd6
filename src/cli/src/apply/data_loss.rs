//! Recognizes configuration changes that make a broker delete records: lower retention, a lower
//! compaction lag, or another cleanup policy.
//!
//! `tailwater apply` calls [`data_loss`] for each value that it would change, and makes such a
//! change only with `--allow-destructive`.

use std::collections::BTreeSet;

use tailwater_client::DescribedConfigs;

/// Returns why setting `key` to `new`, or removing the key, may delete records. `entries` is the
/// current configuration of the topic or broker.
pub(super) fn data_loss(
    entries: &DescribedConfigs,
    key: &str,
    new: Option<&str>,
) -> Option<&'static str> {
    // Map a broker's key, such as `log.retention.ms`, to the topic's key.
    let topic_key = key
        .trim_start_matches("log.")
        .trim_start_matches("cleaner.");
    let is_retention = matches!(
        topic_key,
        "retention.ms" | "retention.bytes" | "delete.retention.ms"
    );
    let is_compaction_lag = topic_key == "min.compaction.lag.ms";
    let is_lower = |new: &str| {
        // The cluster's validation rejects a value that is not a number.
        limit(new).is_some_and(|new| new < current_limit(entries, key).unwrap_or(i64::MAX))
    };

    // When a key is removed, the default that replaces it is unknown, so assume the worst.
    match new {
        None if is_compaction_lag => {
            Some("the default compaction lag may be lower, which deletes records")
        }
        None if is_retention => Some("the default retention may be lower, which deletes records"),
        None if topic_key == "cleanup.policy" => {
            Some("the default cleanup policy may differ, which deletes records")
        }
        Some(new) if is_retention && is_lower(new) => Some("lower retention deletes records"),
        Some(new) if is_compaction_lag && is_lower(new) => {
            Some("a lower compaction lag deletes records")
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

/// Parses a retention limit. A negative limit means unlimited.
fn limit(text: &str) -> Option<i64> {
    let number: i64 = text.trim().parse().ok()?;
    Some(if number < 0 { i64::MAX } else { number })
}

/// Returns the effective limit of `key`. A broker's retention time may also be set in minutes or
/// hours.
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

    fn entries(key: &str, value: &str) -> DescribedConfigs {
        let entry = DescribedConfig {
            value: Some(value.to_owned()),
            source: ConfigSource::Default,
            is_override: false,
            override_value: None,
            is_read_only: false,
            is_sensitive: false,
            documentation: None,
        };
        DescribedConfigs::from([(key.to_owned(), entry)])
    }

    #[test]
    fn a_lower_or_removed_compaction_lag_loses_data() {
        for key in ["min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"] {
            let is_loss = |new| data_loss(&entries(key, "1000"), key, new).is_some();
            assert!(is_loss(Some("999")) && is_loss(None), "{key}");
            assert!(!is_loss(Some("1000")) && !is_loss(Some("1001")), "{key}");
        }
    }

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
            let entries = entries(old_key, old);
            assert_eq!(
                data_loss(&entries, key, new).is_some(),
                is_loss,
                "{key}: {old} -> {new:?}"
            );
        }
    }
}
