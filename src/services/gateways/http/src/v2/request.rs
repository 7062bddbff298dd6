//! Extractors for paths and JSON bodies, whose rejections are JSON errors.

use std::fmt;
use std::marker::PhantomData;

use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use serde::de::{self, DeserializeOwned, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::MEDIA_TYPE;
use super::error::ProxyError;
use super::format::{Format, content_type};

/// The maximum number of records, topics or partitions in a request.
const ELEMENTS_MAX: usize = 10_000;

/// The parameters in a request's path.
pub(super) struct PathParams<T>(pub(super) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for PathParams<T> {
    type Rejection = ProxyError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ProxyError> {
        match Path::from_request_parts(parts, state).await {
            Ok(Path(params)) => Ok(Self(params)),
            Err(rejection) => Err(ProxyError::Malformed(rejection.body_text())),
        }
    }
}

/// A request's body with its media type.
pub(super) struct RequestBody {
    pub(super) media_type: String,
    pub(super) bytes: Bytes,
}

impl<S: Send + Sync> FromRequest<S> for RequestBody {
    type Rejection = ProxyError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ProxyError> {
        let media_type = content_type(request.headers());
        match Bytes::from_request(request, state).await {
            Ok(bytes) => Ok(Self { media_type, bytes }),
            Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => {
                let limit = crate::BODY_BYTES_MAX;
                Err(ProxyError::TooLarge(format!(
                    "the body exceeds {limit} bytes"
                )))
            }
            Err(rejection) => Err(ProxyError::Malformed(rejection.body_text())),
        }
    }
}

impl RequestBody {
    /// Parses the body, or returns `None` if it is empty or `null`.
    pub(super) fn optional<T: DeserializeOwned>(&self) -> Result<Option<T>, ProxyError> {
        if self.bytes.trim_ascii().is_empty() {
            return Ok(None);
        }
        let media_type = &*self.media_type;
        let is_json = matches!(
            media_type,
            "application/json" | "application/vnd.kafka+json"
        );
        if !is_json && Format::from_media_type(media_type).is_none() {
            return Err(ProxyError::UnsupportedMediaType(MEDIA_TYPE));
        }
        parse(&self.bytes)
    }

    /// Parses a body that must be present.
    pub(super) fn required<T: DeserializeOwned>(&self) -> Result<T, ProxyError> {
        let missing = || ProxyError::Invalid("a JSON body is required".to_owned());
        self.optional()?.ok_or_else(missing)
    }
}

/// Parses JSON, and distinguishes a syntax error from a value of the wrong shape.
pub(super) fn parse<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, ProxyError> {
    serde_json::from_slice(bytes).map_err(|error| {
        if error.is_data() {
            ProxyError::Invalid(error.to_string())
        } else {
            ProxyError::Malformed(error.to_string())
        }
    })
}

/// A JSON array of at most [`ELEMENTS_MAX`] elements. Parsing stops at that limit, because a parsed
/// element takes far more memory than its text.
#[derive(Debug)]
pub(super) struct List<T>(pub(super) Vec<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ListVisitor(PhantomData))
    }
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = List<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<List<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = elements.next_element()? {
            if list.len() == ELEMENTS_MAX {
                let message = format!("an array has more than {ELEMENTS_MAX} elements");
                return Err(de::Error::custom(message));
            }
            list.push(element);
        }
        Ok(List(list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_limited() {
        let list = |length| parse::<List<u8>>(format!("{:?}", vec![0; length]).as_bytes());
        assert_eq!(list(ELEMENTS_MAX).unwrap().0.len(), ELEMENTS_MAX);
        assert!(matches!(
            list(ELEMENTS_MAX + 1),
            Err(ProxyError::Invalid(_))
        ));
    }

    #[test]
    fn only_a_body_that_is_present_needs_a_json_media_type() {
        let body = |media_type: &str, text: &'static str| {
            let media_type = media_type.to_owned();
            let bytes = text.into();
            RequestBody { media_type, bytes }.optional::<u8>()
        };
        assert!(matches!(body("", ""), Ok(None)));
        assert!(matches!(body(MEDIA_TYPE, "1"), Ok(Some(1))));
        assert!(matches!(
            body(MEDIA_TYPE, "x"),
            Err(ProxyError::Malformed(_))
        ));
        let unsupported = body("text/plain", "1");
        assert!(matches!(
            unsupported,
            Err(ProxyError::UnsupportedMediaType(_))
        ));
    }
}
