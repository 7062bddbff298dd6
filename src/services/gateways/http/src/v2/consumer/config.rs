//! Validates the settings in a REST Proxy v2 request to create a consumer *instance*, which is a
//! Kafka consumer that a client operates through HTTP requests.

use std::str::FromStr;
use std::time::Duration;

use serde::Deserialize;
use serde_json::value::RawValue;
use tailwater_client::OffsetQuery;

use crate::v2::error::ProxyError;
use crate::v2::format::Format;

const NAME_BYTES_MAX: usize = 255;

/// The body of a request to create an instance. Clients send numbers and booleans with or without
/// quotes.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateRequest {
    pub(super) name: Option<String>,
    /// An older field for the name, which takes precedence.
    pub(super) id: Option<String>,
    format: Option<String>,
    #[serde(rename = "auto.offset.reset")]
    offset_reset: Option<String>,
    #[serde(rename = "auto.commit.enable")]
    auto_commit: Option<Box<RawValue>>,
    #[serde(rename = "fetch.min.bytes")]
    min_bytes: Option<Box<RawValue>>,
    #[serde(rename = "consumer.request.timeout.ms")]
    request_timeout_ms: Option<Box<RawValue>>,
}

/// The validated settings of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InstanceConfig {
    pub(super) group: String,
    pub(super) format: Format,
    /// The position in a partition whose committed offset is missing or out of range.
    pub(super) start: OffsetQuery,
    pub(super) auto_commit: bool,
    /// The size of keys and values at which a read returns before its timeout.
    pub(super) min_bytes: usize,
    /// The default and the maximum of a read's timeout.
    pub(super) request_timeout: Option<Duration>,
}

impl InstanceConfig {
    pub(super) fn new(group: String, request: &CreateRequest) -> Result<Self, ProxyError> {
        check_name("the group name", &group)?;
        let format = Format::from_name(request.format.as_deref().unwrap_or("binary"));
        let formats = "binary, json, avro, protobuf or jsonschema";
        let start = match request.offset_reset.as_deref() {
            Some("earliest") => OffsetQuery::Earliest,
            Some("latest") | None => OffsetQuery::Latest,
            Some(_) => return Err(invalid("auto.offset.reset", "earliest or latest")),
        };
        let auto_commit = scalar(request.auto_commit.as_deref())
            .map_err(|_| invalid("auto.commit.enable", "true or false"))?;
        let min_bytes = match scalar::<i32>(request.min_bytes.as_deref()) {
            Ok(None) => 0,
            // -1 disables the early return.
            Ok(Some(bytes @ -1..)) => usize::try_from(bytes).unwrap_or(usize::MAX),
            _ => return Err(invalid("fetch.min.bytes", "an integer from -1")),
        };
        let timeout_ms = scalar::<u32>(request.request_timeout_ms.as_deref())
            .map_err(|_| invalid("consumer.request.timeout.ms", "an integer from 0"))?;

        Ok(Self {
            group,
            format: format.ok_or_else(|| invalid("format", formats))?,
            start,
            auto_commit: auto_commit.unwrap_or(true),
            min_bytes,
            request_timeout: timeout_ms.map(|ms| Duration::from_millis(ms.into())),
        })
    }
}

/// Checks the name of a group or an instance, which becomes a segment of a URL.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), ProxyError> {
    if matches!(name, "" | "." | "..") || name.len() > NAME_BYTES_MAX {
        let expected = format!("1 to {NAME_BYTES_MAX} bytes long, and not \".\" or \"..\"");
        return Err(invalid(what, &expected));
    }
    Ok(())
}

fn invalid(setting: &str, expected: &str) -> ProxyError {
    ProxyError::InvalidConsumerConfig(format!("{setting} must be {expected}"))
}

/// Parses a number or a boolean, with or without quotes.
fn scalar<T: FromStr>(value: Option<&RawValue>) -> Result<Option<T>, T::Err> {
    let text = value.map(|value| value.get().trim_matches('"').to_ascii_lowercase());
    text.map(|text| text.parse()).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(json: &str) -> Result<InstanceConfig, ProxyError> {
        InstanceConfig::new("g".to_owned(), &serde_json::from_str(json).unwrap())
    }

    #[test]
    fn settings_may_be_quoted() {
        let plain = config(r#"{"auto.commit.enable": false, "fetch.min.bytes": 5}"#).unwrap();
        let quoted = config(r#"{"auto.commit.enable": "False", "fetch.min.bytes": "5"}"#);
        assert_eq!(plain, quoted.unwrap());
        assert_eq!((plain.auto_commit, plain.min_bytes), (false, 5));
    }

    #[test]
    fn invalid_settings_are_named() {
        for (setting, value) in [
            ("format", r#""xml""#),
            ("auto.offset.reset", r#""none""#),
            ("auto.commit.enable", "1"),
            ("fetch.min.bytes", "-2"),
            ("consumer.request.timeout.ms", "[]"),
        ] {
            let error = config(&format!(r#"{{"{setting}": {value}}}"#)).unwrap_err();
            assert!(error.to_string().contains(setting), "{error}");
        }
    }
}
