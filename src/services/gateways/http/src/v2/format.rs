//! The *embedded formats* of Confluent's REST Proxy v2, which say how keys and values appear in
//! JSON. A request chooses a format by its media type, such as
//! `application/vnd.kafka.avro.v2+json`.

use axum::http::{HeaderMap, header};
use tailwater_schema::SchemaType;

use super::MEDIA_TYPE;

/// The representation of keys and values in a request or response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Any bytes, in Base64.
    Binary,
    /// JSON text without a schema.
    Json,
    /// A value with a schema id, converted to and from JSON.
    Schema(SchemaType),
}

impl Format {
    const ALL: [Self; 5] = [
        Self::Binary,
        Self::Json,
        Self::Schema(SchemaType::Avro),
        Self::Schema(SchemaType::Protobuf),
        Self::Schema(SchemaType::Json),
    ];

    pub(super) fn media_type(self) -> &'static str {
        match self {
            Self::Binary => "application/vnd.kafka.binary.v2+json",
            Self::Json => "application/vnd.kafka.json.v2+json",
            Self::Schema(SchemaType::Avro) => "application/vnd.kafka.avro.v2+json",
            Self::Schema(SchemaType::Protobuf) => "application/vnd.kafka.protobuf.v2+json",
            Self::Schema(SchemaType::Json) => "application/vnd.kafka.jsonschema.v2+json",
        }
    }

    /// Returns the format with this name in a consumer's configuration, such as `avro`.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        let media_type = format!("application/vnd.kafka.{name}.v2+json");
        Self::from_media_type(&media_type.to_ascii_lowercase())
    }

    /// Returns the format of a media type in lower case. The v2 type without a format means binary.
    pub(super) fn from_media_type(media_type: &str) -> Option<Self> {
        if media_type == MEDIA_TYPE {
            return Some(Self::Binary);
        }
        Self::ALL
            .into_iter()
            .find(|format| format.media_type() == media_type)
    }

    /// Returns whether the request's `Accept` headers allow records in this format.
    pub(super) fn is_accepted(self, headers: &HeaderMap) -> bool {
        let values = headers.get_all(header::ACCEPT).iter();
        let mut ranges = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
        !headers.contains_key(header::ACCEPT) || ranges.any(|range| self.is_in_range(range))
    }

    /// Returns whether one media range of an `Accept` header allows this format. A quality of 0
    /// forbids it (RFC 9110, section 12.4.2).
    fn is_in_range(self, range: &str) -> bool {
        let mut parameters = range.split(';').skip(1);
        let quality = parameters
            .find_map(|parameter| parameter.trim().strip_prefix("q=")?.parse::<f32>().ok());
        let range = without_parameters(range);
        let is_generic = matches!(&*range, "*/*" | "application/*" | "application/json");
        quality != Some(0.0) && (is_generic || Self::from_media_type(&range) == Some(self))
    }
}

/// Returns the request's `Content-Type` in lower case and without parameters, or an empty string.
pub(super) fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE);
    without_parameters(
        value
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default(),
    )
}

fn without_parameters(media_type: &str) -> String {
    let essence = media_type.split(';').next().unwrap_or_default();
    essence.trim().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(accept: &str) -> Vec<Format> {
        let headers = HeaderMap::from_iter([(header::ACCEPT, accept.parse().unwrap())]);
        let all = Format::ALL.into_iter();
        all.filter(|format| format.is_accepted(&headers)).collect()
    }

    #[test]
    fn accept_header_selects_formats() {
        assert!(Format::Json.is_accepted(&HeaderMap::new()));
        assert_eq!(accepted("text/html, */*; q=.2"), Format::ALL);
        assert_eq!(accepted(MEDIA_TYPE), [Format::Binary]);
        let both = "application/vnd.kafka.avro.v2+json;q=0, Application/vnd.kafka.JSON.v2+json";
        assert_eq!(accepted(both), [Format::Json]);
        assert_eq!(accepted("text/plain"), []);
    }

    #[test]
    fn format_names_ignore_case() {
        let json_schema = Format::Schema(SchemaType::Json);
        assert_eq!(Format::from_name("JSONSCHEMA"), Some(json_schema));
        assert_eq!(Format::from_name(""), None);
    }
}
