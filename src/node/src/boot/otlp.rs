//! Converts the `otlp-*` settings to the configuration of the OpenTelemetry exporter, at startup.
//!
//! The exporter sends metrics and traces to a collector. A request is traced if it is slower than
//! `otlp-slow-threshold`, and `otlp-sample-rate` further requests per second are traced as samples.

use std::time::Duration;

use tailwater_admin::OtlpConfig;
use tailwater_security::http::JsonClient;
use tailwater_security::tls::{Keystore, Secret};
use tailwater_server::ServerConfig;
use tailwater_settings::{Settings, SettingsError, duration, number};
use tailwater_shards::TracePolicy;

use super::{InvalidValue, required};
use crate::machine;

/// The timeout of one request to the collector, which is OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The highest sample rate. Each shard (broker thread) has a bounded queue of traced requests, and
/// this rate leaves more than half of that queue for slow requests.
const SAMPLES_PER_SECOND_MAX: u32 = 100;

/// Builds the exporter's configuration, if `otlp-endpoint` is set.
///
/// # Errors
/// A setting is invalid. The error names the key, its value and its source.
pub(crate) fn otlp_config(
    settings: &Settings,
    config: &ServerConfig,
) -> Result<Option<OtlpConfig>, SettingsError> {
    let Some((url, _)) = settings.value("otlp-endpoint") else {
        return Ok(None);
    };

    // Build the client three times, each time with one more setting, so that an error names the key
    // at fault.
    let client = |key: &str, headers: &[Secret], trust: Option<&Keystore>| {
        JsonClient::new(url, headers, trust, EXPORT_TIMEOUT)
            .map_err(|reason| settings.reject(key, reason))
    };
    client("otlp-endpoint", &[], None)?;
    if ["/v1/metrics", "/v1/traces"]
        .iter()
        .any(|path| url.trim_end_matches('/').ends_with(path))
    {
        let reason = "expected the collector's base URL, without /v1/metrics or /v1/traces";
        return Err(settings.reject("otlp-endpoint", reason));
    }

    let headers = settings
        .parse("otlp-headers", header_lines)?
        .unwrap_or_default();
    client("otlp-headers", &headers, None)?;
    let trust = settings
        .value("otlp-ca")
        .map(|(file, _)| Keystore::file(file));

    // Over plain HTTP a CA is a mistake, and the headers may expose credentials.
    if !url.to_ascii_lowercase().starts_with("https:") {
        if trust.is_some() {
            return Err(settings.reject("otlp-ca", "requires an https:// otlp-endpoint"));
        }
        if !headers.is_empty() {
            settings.warn(
                "otlp-headers",
                "sent unencrypted, because otlp-endpoint is not https://",
            );
        }
    }

    let hour = Duration::from_hours(1);
    let samples = required(settings, "otlp-sample-rate", |text| {
        number(text, 0, SAMPLES_PER_SECOND_MAX)
    })?;
    Ok(Some(OtlpConfig {
        collector: client("otlp-ca", &headers, trust.as_ref())?,
        metrics_interval: required(settings, "otlp-interval", |text| {
            duration(text, Duration::from_secs(1), hour)
        })?,
        trace_policy: TracePolicy {
            threshold: required(settings, "otlp-slow-threshold", |text| {
                duration(text, Duration::from_micros(1), hour)
            })?,
            // A sample rate of 0 gives no interval, which turns sampling off.
            sample_interval: Duration::from_secs(1).checked_div(samples),
        },
        resource: vec![
            (
                "service.instance.id",
                format!("{}-{}", machine::host_name(), config.node_id),
            ),
            ("host.name", machine::host_name()),
            ("tailwater.node.id", config.node_id.to_string()),
        ],
    }))
}

/// Reads a file's non-empty lines. Errors omit the path, in case a header was given in its place.
fn header_lines(file: &str) -> Result<Vec<Secret>, InvalidValue> {
    let text = std::fs::read_to_string(file).map_err(InvalidValue::UnreadableHeaders)?;
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    Ok(lines.map(|line| Secret(line.to_owned())).collect())
}
