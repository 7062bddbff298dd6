//! Values that Kafka accepts and this broker does not, replaced by the nearest safe value with a warning.
//!
//! Limits that depend on memory, the WAL or open files are clamped where those are known.

use tailwater_broker::BrokerSettings;

use super::listeners::items;
use crate::settings::Settings;

/// Replaces each such value in `settings`. Invalid values stay, to be rejected later.
pub(super) fn clamp_values(settings: &mut Settings) {
    let replacements = settings.broker_pairs().filter_map(|(name, value, source)| {
        let replacement = replacement(BrokerSettings::base_name(name)?, value.trim())?;
        Some((name.to_owned(), replacement, source.clone()))
    });
    for (name, value, source) in replacements.collect::<Vec<_>>() {
        settings.warn(
            &name,
            &format!("the value is not supported as written; using {value}"),
        );
        settings.put(&name, value, source);
    }
}

fn replacement(key: &str, value: &str) -> Option<String> {
    let within = |min: i64, max: i64| {
        let number: i64 = value.parse().ok()?;
        (!(min..=max).contains(&number)).then(|| number.clamp(min, max).to_string())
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
        // Clients that request two-phase commit get an error.
        "transaction.two.phase.commit.enable" if is("true") => Some("false".to_owned()),
        "ssl.enabled.protocols" => without(value, &["SSLv2Hello", "SSLv3", "TLSv1", "TLSv1.1"]),
        "sasl.enabled.mechanisms" => without(value, &["GSSAPI"]),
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

/// Returns the list without its `unsupported` items, if it has some and others remain.
fn without(list: &str, unsupported: &[&str]) -> Option<String> {
    let (dropped, kept): (Vec<_>, Vec<_>) =
        items(list).partition(|item| unsupported.contains(item));
    (!dropped.is_empty() && !kept.is_empty()).then(|| kept.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacements_never_loosen_a_restriction() {
        let range = "org.apache.kafka.coordinator.group.assignor.RangeAssignor";
        for (key, value, expected) in [
            ("connections.max.reauth.ms", "-1", Some("0")),
            ("allow.everyone.if.no.acl.found", "yes", Some("false")),
            ("allow.everyone.if.no.acl.found", "TRUE", None),
            ("sasl.enabled.mechanisms", "GSSAPI, PLAIN", Some("PLAIN")),
            // An empty list would select the defaults.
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
