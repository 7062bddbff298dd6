//! Replaces configuration values that Kafka accepts but this broker does not with the nearest safe
//! value, and records a warning.
//!
//! Limits that depend on the memory budget, the WAL or the open file limit are clamped elsewhere,
//! where those are known.

use tailwater_metadata::config::BrokerSettings;
use tailwater_settings::BrokerPair;
use tailwater_settings::Settings;

use super::listeners::items;

const PER_IP: &str = "max.connections.per.ip";
const PER_IP_OVERRIDES: &str = "max.connections.per.ip.overrides";

/// Replaces unsupported values in `settings`. Invalid values are left for later validation to
/// reject.
pub(super) fn clamp_values(settings: &mut Settings) {
    let mut replacements = Vec::new();
    for BrokerPair {
        name,
        value,
        source,
    } in settings.broker_pairs()
    {
        if let Some(key) = BrokerSettings::base_name(name)
            && let Some(supported) = replacement(key, value.trim())
        {
            replacements.push((name.to_owned(), supported, source.clone()));
        }
    }

    for (name, value, source) in replacements {
        let reason = format!("the value is not supported as written; using {value}");
        settings.warn(&name, &reason);
        settings.put(&name, value, source);
    }

    // Limits for single addresses are unsupported. Drop them if that is safe, and otherwise leave
    // them for validation to reject.
    let text = |name| settings.value(name).map(|(value, _)| value);
    if text(PER_IP_OVERRIDES).is_some_and(|overrides| only_raise(overrides, text(PER_IP))) {
        let reason = format!("ignored: {PER_IP} applies to every address");
        settings.warn(PER_IP_OVERRIDES, &reason);
        settings.remove(PER_IP_OVERRIDES);
    }
}

/// Returns whether `overrides` has at least one `HOST:LIMIT` entry and none is below the default
/// per-IP connection `limit`, so that ignoring them loosens no restriction. Returns `false` if
/// `limit` is 0, because no client could connect without the overrides.
fn only_raise(overrides: &str, limit: Option<&str>) -> bool {
    let number = |text: &str| text.trim().parse::<i32>().ok();
    let Some(limit @ 1..) = limit.map_or(Some(i32::MAX), number) else {
        return false;
    };

    // An entry that cannot be parsed is `None`, which compares as lower than any limit.
    let mut limits = items(overrides)
        .map(|item| number(item.rsplit_once(':')?.1))
        .peekable();
    limits.peek().is_some() && limits.all(|value| value >= Some(limit))
}

/// Returns the value to use instead of `value`, or `None` to leave `value` as it is.
fn replacement(key: &str, value: &str) -> Option<String> {
    let within = |min: i64, max: i64| {
        let number: i64 = value.parse().ok()?;
        let clamped = number.clamp(min, max);
        (clamped != number).then(|| clamped.to_string())
    };
    let is_positive = || value.parse::<i32>().is_ok_and(|number| number > 0);
    let is = |word: &str| value.eq_ignore_ascii_case(word);

    match key {
        "log.retention.ms" => within(-1, i64::MAX),
        "connections.max.reauth.ms"
        | "group.min.session.timeout.ms"
        | "offset.metadata.max.bytes" => within(0, i64::MAX),
        "offsets.topic.num.partitions" | "transaction.state.log.num.partitions"
            if is_positive() =>
        {
            within(1, 10_000)
        }
        "offsets.topic.segment.bytes" | "transaction.state.log.segment.bytes" if is_positive() => {
            within(1 << 20, i64::MAX)
        }
        // Kafka reads anything but "true" as false.
        "allow.everyone.if.no.acl.found" if !is("true") && !is("false") => Some("false".to_owned()),
        // Two-phase commit is unsupported, so turn it off. Clients that request it get an error.
        "transaction.two.phase.commit.enable" if is("true") => Some("false".to_owned()),
        "ssl.enabled.protocols" => without(value, &["SSLv2Hello", "SSLv3", "TLSv1", "TLSv1.1"]),
        "sasl.enabled.mechanisms" => without(value, &["GSSAPI"]),
        // Convert the class names of Kafka's built-in assignors to their short names.
        "group.consumer.assignors" if value.contains('.') => {
            let names = items(value).map(|name| {
                match name.strip_prefix("org.apache.kafka.coordinator.group.assignor.") {
                    Some("UniformAssignor") => "uniform",
                    Some("RangeAssignor") => "range",
                    _ => name,
                }
            });
            Some(names.collect::<Vec<_>>().join(","))
        }
        _ => None,
    }
}

/// Returns `list` without its `unsupported` items. Returns `None` if that would remove no item, or
/// every item.
fn without(list: &str, unsupported: &[&str]) -> Option<String> {
    let (dropped, kept): (Vec<_>, Vec<_>) =
        items(list).partition(|item| unsupported.contains(item));
    if dropped.is_empty() || kept.is_empty() {
        return None;
    }
    Some(kept.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_ip_overrides_are_ignored_only_if_none_restricts() {
        assert!(only_raise("a:10, ::1:200", Some("10")));
        assert!(!only_raise("a:9,b:200", Some("10")));
        assert!(!only_raise("a:200", None) && !only_raise("a:200", Some("0")));
    }

    #[test]
    fn replacements_never_loosen_a_restriction() {
        let range = "org.apache.kafka.coordinator.group.assignor.RangeAssignor";
        for (key, value, expected) in [
            ("connections.max.reauth.ms", "-1", Some("0")),
            ("allow.everyone.if.no.acl.found", "yes", Some("false")),
            ("allow.everyone.if.no.acl.found", "TRUE", None),
            ("sasl.enabled.mechanisms", "GSSAPI, PLAIN", Some("PLAIN")),
            // The only mechanism is kept, because an empty list would enable the default
            // mechanisms.
            ("sasl.enabled.mechanisms", "GSSAPI", None),
            ("ssl.enabled.protocols", "TLSv1.1", None),
            ("offsets.topic.num.partitions", "0", None),
            ("group.consumer.assignors", range, Some("range")),
        ] {
            assert_eq!(
                replacement(key, value).as_deref(),
                expected,
                "{key}={value}"
            );
        }
    }
}
