//! Parses the paths, query parameters and JSON bodies of the registry's requests, for the handlers.
//!
//! The functions accept the variations that existing clients send, and return Confluent's error for
//! the endpoint if the input is invalid. A body that asks for a feature that this registry lacks is
//! rejected. The schema text itself is not parsed here.

use std::collections::HashMap;

use axum::extract::Query;
use axum::http::{HeaderMap, Uri, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tailwater_schema::{
    CompatibilityLevel, DEPENDENCIES_MAX, Reference, SchemaSource, SchemaType, check_limit,
};

use super::response::{MEDIA_TYPES, Page};
use crate::catalog::Placement;
use crate::error::ApiError;
use crate::model::{Extra, Mode, VersionSelector, is_blank};
use crate::subject;

/// Splits a path and then percent-decodes it, so that a subject can contain slashes.
pub(super) fn path_segments(path: &str) -> Result<Vec<String>, ApiError> {
    let path = path.strip_prefix('/').unwrap_or(path);
    let segments = path.split_terminator('/').map(percent_decode);
    let malformed = || ApiError::BadRequest("The path is not percent-encoded UTF-8".to_owned());
    segments.collect::<Option<_>>().ok_or_else(malformed)
}

fn percent_decode(segment: &str) -> Option<String> {
    let mut bytes = segment.bytes();
    let mut decoded = Vec::with_capacity(segment.len());
    while let Some(byte) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        decoded.push(match byte {
            b'%' => (digit()? * 16 + digit()?) as u8,
            _ => byte,
        });
    }
    String::from_utf8(decoded).ok()
}

pub(super) fn parse_id(text: &str) -> Result<i32, ApiError> {
    text.parse().map_err(|_| ApiError::SchemaNotFound)
}

/// Parses a version in a path: a number from 1, or `latest` or its synonym -1.
pub(super) fn parse_version(text: &str) -> Result<VersionSelector, ApiError> {
    match text.parse() {
        Ok(number @ (-1 | 1..)) => Ok(VersionSelector::from(number)),
        _ if text.eq_ignore_ascii_case("latest") => Ok(VersionSelector::Latest),
        _ => Err(ApiError::InvalidVersion(format!("{text:.40}"))),
    }
}

/// The query parameters of a request.
pub(super) struct Params(HashMap<String, String>);

impl Params {
    pub(super) fn parse(uri: &Uri) -> Result<Self, ApiError> {
        let query = Query::try_from_uri(uri)
            .map_err(|rejection| ApiError::BadRequest(rejection.body_text()))?;
        Ok(Self(query.0))
    }

    /// Returns a parameter, or an empty string.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns a boolean parameter. Python's client writes `True`.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.text(name).eq_ignore_ascii_case("true")
    }

    /// Returns an empty page for the parameters `offset` and `limit`. A missing or negative value
    /// means no offset or no limit.
    pub(super) fn page(&self) -> Result<Page, ApiError> {
        let number = |name| match self.text(name) {
            "" => Ok(None),
            text => match text.parse::<i64>() {
                Ok(number) => Ok(usize::try_from(number).ok()),
                Err(_) => Err(ApiError::BadRequest(format!("{name} must be an integer"))),
            },
        };
        let offset = number("offset")?;
        let limit = number("limit")?;
        Ok(Page::new(offset.unwrap_or(0), limit.unwrap_or(usize::MAX)))
    }

    /// Returns whether Protobuf schemas are requested as descriptors.
    pub(super) fn is_serialized(&self) -> Result<bool, ApiError> {
        match self.text("format") {
            "" => Ok(false),
            format if format.eq_ignore_ascii_case("serialized") => Ok(true),
            format => Err(ApiError::BadRequest(format!(
                "format={format:.40} is not supported; the only format is serialized"
            ))),
        }
    }
}

/// Parses a JSON body. `invalid` makes the error for JSON of the wrong shape.
fn parse_body<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: &[u8],
    invalid: fn(String) -> ApiError,
) -> Result<T, ApiError> {
    if let Some(value) = headers.get(header::CONTENT_TYPE) {
        let media_type = value.to_str().unwrap_or_default().split(';').next();
        let media_type = media_type.unwrap_or_default().trim();
        let mut accepted = MEDIA_TYPES.into_iter().chain(["application/octet-stream"]);
        if !accepted.any(|known| known.eq_ignore_ascii_case(media_type)) {
            return Err(ApiError::UnsupportedMediaType);
        }
    }

    serde_json::from_slice(body).map_err(|error| {
        let message = error.to_string();
        if error.is_data() {
            invalid(format!("{message:.300}"))
        } else {
            ApiError::BadRequest(format!("The body is not valid JSON: {message}"))
        }
    })
}

/// Returns an error message for the first member that asks for a feature that this registry lacks.
fn unsupported(extra: &Extra, is_feature: impl Fn(&str) -> bool) -> Option<String> {
    let mut members = extra.iter();
    let (name, _) = members.find(|(name, value)| is_feature(name) && !is_blank(value))?;
    Some(format!("{name:.40} is not supported by this registry"))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaBody {
    schema: Value,
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    id: Option<i32>,
    version: Option<i32>,
    #[serde(flatten)]
    extra: Extra,
}

/// The schema in a request.
#[derive(Debug)]
pub(super) struct Submitted {
    pub(super) source: SchemaSource,
    /// Whether the request has no `schemaType`.
    pub(super) is_type_omitted: bool,
}

/// Parses the body of a registration, lookup or compatibility check. The [`Placement`] has the id
/// and the version number that the request asks for, if any.
pub(super) fn parse_schema(
    headers: &HeaderMap,
    body: &[u8],
) -> Result<(Submitted, Placement), ApiError> {
    const FEATURES: [&str; 4] = [
        "metadata",
        "ruleSet",
        "schemaTagsToAdd",
        "schemaTagsToRemove",
    ];
    let body: SchemaBody = parse_body(headers, body, ApiError::InvalidSchema)?;

    // Reject Confluent's data contracts (`metadata`, `ruleSet`) and tags instead of silently
    // dropping them.
    if let Some(problem) = unsupported(&body.extra, |name| FEATURES.contains(&name)) {
        return Err(ApiError::InvalidSchema(problem));
    }
    let Value::String(schema) = body.schema else {
        let problem = "`schema` must be a string; escape the JSON";
        return Err(ApiError::InvalidSchema(problem.to_owned()));
    };

    let is_type_omitted = matches!(body.schema_type.as_deref(), None | Some(""));
    let schema_type = match body.schema_type.as_deref() {
        None | Some("") => SchemaType::Avro,
        Some(name) => name.parse().map_err(|problem| {
            ApiError::InvalidSchema(format!("unknown schemaType {name:.40}: {problem}"))
        })?,
    };

    let mut references = body.references.unwrap_or_default();
    check_limit(
        "the number of references",
        references.len(),
        DEPENDENCIES_MAX,
    )?;
    for reference in &mut references {
        reference.subject = subject::parse(&reference.subject)?.to_owned();
    }

    let source = SchemaSource {
        schema_type,
        schema,
        references,
    };
    // Clients send 0 or -1 for a value that is not set.
    let placement = Placement {
        id: body.id.filter(|id| *id > 0),
        version: body.version.filter(|version| *version > 0),
    };
    Ok((
        Submitted {
            source,
            is_type_omitted,
        },
        placement,
    ))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConfigBody {
    compatibility: Option<String>,
    /// The name in responses, which some clients send back.
    compatibility_level: Option<String>,
    normalize: Option<bool>,
    #[serde(flatten)]
    extra: Extra,
}

/// The settings that a request changes. A setting that is `None` stays as it is.
#[derive(Debug)]
pub(super) struct ConfigUpdate {
    pub(super) level: Option<CompatibilityLevel>,
    pub(super) normalize: Option<bool>,
}

/// Parses a configuration change.
pub(super) fn parse_config(headers: &HeaderMap, body: &[u8]) -> Result<ConfigUpdate, ApiError> {
    let body: ConfigBody = parse_body(headers, body, ApiError::InvalidConfig)?;
    if let Some(problem) = unsupported(&body.extra, |_| true) {
        return Err(ApiError::InvalidConfig(problem));
    }
    let name = body.compatibility.or(body.compatibility_level);
    let level = name.map(|name| {
        let invalid = |problem| format!("unknown compatibility level '{name:.40}': {problem}");
        name.parse()
            .map_err(invalid)
            .map_err(ApiError::InvalidConfig)
    });
    Ok(ConfigUpdate {
        level: level.transpose()?,
        normalize: body.normalize,
    })
}

pub(super) fn parse_mode(headers: &HeaderMap, body: &[u8]) -> Result<Mode, ApiError> {
    let body: Extra = parse_body(headers, body, |_| ApiError::InvalidMode)?;
    let name = body.get("mode").and_then(Value::as_str).unwrap_or_default();
    serde_json::from_value(name.to_ascii_uppercase().into()).map_err(|_| ApiError::InvalidMode)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema_error(body: &str) -> ApiError {
        parse_schema(&HeaderMap::new(), body.as_bytes()).unwrap_err()
    }

    #[test]
    fn decodes_each_path_segment_once() {
        let segments = path_segments("/subjects/a%2Fb%252F+c/").unwrap();
        assert_eq!(segments, ["subjects", "a/b%2F+c"]);
        assert!(path_segments("/").unwrap().is_empty());
        assert!(path_segments("/%f").is_err() && path_segments("/%ff").is_err());
    }

    #[test]
    fn accepts_positive_and_latest_versions() {
        assert_eq!(parse_version("-1"), Ok(VersionSelector::Latest));
        assert_eq!(parse_version("latest"), Ok(VersionSelector::Latest));
        for text in ["0", "-2", "2147483648", "first"] {
            assert_eq!(parse_version(text).unwrap_err().error_code(), 42202);
        }
    }

    #[test]
    fn rejects_unsupported_features_by_name_unless_they_are_empty() {
        let empty =
            br#"{"schema":"x","id":-1,"metadata":{"tags":{}},"ruleSet":null,"references":null}"#;
        assert_eq!(parse_schema(&HeaderMap::new(), empty).unwrap().1.id, None);
        let error = schema_error(r#"{"schema":"x","ruleSet":{"domainRules":[{}]}}"#);
        assert!(error.to_string().contains("ruleSet is not supported"));
        let error = parse_config(&HeaderMap::new(), br#"{"alias":"b"}"#).unwrap_err();
        assert!(error.to_string().contains("alias is not supported"));
    }

    #[test]
    fn distinguishes_malformed_json_from_invalid_values() {
        assert_eq!(schema_error("{").error_code(), 400);
        assert_eq!(schema_error("{}").error_code(), 42201);
        let error = schema_error(r#"{"schema":{"type":"int"}}"#);
        assert!(error.to_string().contains("escape the JSON"));
        let error = schema_error(r#"{"schema":"x","schemaType":"XML"}"#);
        assert_eq!((error.status().as_u16(), error.error_code()), (422, 42201));
        let mut headers = HeaderMap::new();
        let error = parse_config(&headers, br#"{"compatibility":"SIDEWAYS"}"#).unwrap_err();
        assert_eq!(error.error_code(), 42203);
        assert_eq!(parse_mode(&headers, b"{}"), Err(ApiError::InvalidMode));
        assert_eq!(
            parse_mode(&headers, br#"{"mode":"import"}"#),
            Ok(Mode::Import)
        );
        headers.insert(header::CONTENT_TYPE, "text/plain".parse().unwrap());
        assert_eq!(
            parse_mode(&headers, b"{}"),
            Err(ApiError::UnsupportedMediaType)
        );
    }
}
