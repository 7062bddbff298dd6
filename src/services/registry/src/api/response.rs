//! Builds the JSON bodies of the registry's successful responses, in Confluent's format.
//!
//! A handler returns a [`Reply`]. [`SchemaView`] is the body for one schema or version, and
//! [`Page`] serializes a list item by item, applying `offset`, `limit` and a size limit.

use axum::http::{HeaderMap, header};
use serde::Serialize;
use tailwater_schema::{Reference, SchemaType};

use crate::error::ApiError;
use crate::model::{Extra, StoredSchema, Version, to_json};

/// The media types of requests and responses, in order of preference.
pub(super) const MEDIA_TYPES: [&str; 3] = [
    "application/vnd.schemaregistry.v1+json",
    "application/vnd.schemaregistry+json",
    "application/json",
];

/// The maximum size of a list. A longer list is an error, so that no client mistakes a part for the
/// whole.
const LIST_BYTES_MAX: usize = 16 << 20;

/// The body of a successful response, or an error.
pub(super) type Reply = Result<Vec<u8>, ApiError>;

pub(super) fn reply(body: &impl Serialize) -> Reply {
    Ok(to_json(body))
}

/// Chooses the response's media type from the `Accept` header.
pub(super) fn content_type(headers: &HeaderMap) -> &'static str {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok());
    let mut types = MEDIA_TYPES.into_iter();
    let accepted =
        types.find(|media_type| accept.is_some_and(|accept| accept.contains(media_type)));
    accepted.unwrap_or(MEDIA_TYPES[0])
}

/// A schema, alone or as a version of a subject.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SchemaView<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_type: Option<SchemaType>,
    #[serde(skip_serializing_if = "<[Reference]>::is_empty")]
    references: &'a [Reference],
    #[serde(flatten)]
    contract: &'a Extra,
    #[serde(flatten)]
    extra: Option<&'a Extra>,
    pub(super) schema: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max_id: Option<i32>,
}

impl<'a> SchemaView<'a> {
    pub(super) fn of_schema(stored: &'a StoredSchema) -> Self {
        Self {
            subject: None,
            version: None,
            id: None,
            // Confluent's format omits the type of an Avro schema.
            schema_type: Some(stored.source.schema_type)
                .filter(|schema_type| *schema_type != SchemaType::Avro),
            references: &stored.source.references,
            contract: &stored.contract,
            extra: None,
            schema: &stored.source.schema,
            deleted: false,
            max_id: None,
        }
    }

    pub(super) fn of_version(subject: &'a str, version: &'a Version) -> Self {
        Self {
            subject: Some(subject),
            version: Some(version.number),
            id: Some(version.id),
            extra: version.extra.as_deref(),
            deleted: version.is_deleted,
            ..Self::of_schema(&version.schema)
        }
    }
}

/// The part of a list that `offset` and `limit` select, as a JSON array.
pub(super) struct Page {
    /// The number of items still to be skipped.
    to_skip: usize,
    /// The number of items that the page still takes.
    room: usize,
    body: Vec<u8>,
}

impl Page {
    pub(super) fn new(offset: usize, limit: usize) -> Self {
        Self {
            to_skip: offset,
            room: limit,
            body: vec![b'['],
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.room == 0
    }

    /// Adds the list's next item, if it is within the page. Fails once the page is too large.
    pub(super) fn push(&mut self, item: &impl Serialize) -> Result<(), ApiError> {
        if self.to_skip > 0 {
            self.to_skip -= 1;
        } else if self.room > 0 {
            self.room -= 1;
            if self.body.len() > 1 {
                self.body.push(b',');
            }
            self.body.extend(to_json(item));
        }

        if self.body.len() < LIST_BYTES_MAX {
            Ok(())
        } else {
            Err(ApiError::BadRequest(format!(
                "The list exceeds {LIST_BYTES_MAX} bytes. Request it in parts with offset and \
                 limit"
            )))
        }
    }

    pub(super) fn finish(mut self) -> Reply {
        self.body.push(b']');
        Ok(self.body)
    }

    /// Selects the page from a whole list.
    pub(super) fn of<T: Serialize>(mut self, items: impl IntoIterator<Item = T>) -> Reply {
        for item in items {
            self.push(&item)?;
        }
        self.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_a_page_and_rejects_an_oversized_one() {
        assert_eq!(Page::new(1, 2).of(1..9).unwrap(), b"[2,3]");
        assert_eq!(Page::new(9, 2).of(1..9).unwrap(), b"[]");
        let item = "a".repeat(1 << 20);
        let error = Page::new(0, usize::MAX).of([&item; 16]).unwrap_err();
        assert!(error.to_string().contains("offset and limit"));
    }

    #[test]
    fn responds_with_a_media_type_that_the_client_accepts() {
        let mut headers = HeaderMap::new();
        assert_eq!(content_type(&headers), MEDIA_TYPES[0]);
        headers.insert(header::ACCEPT, "application/json".parse().unwrap());
        assert_eq!(content_type(&headers), "application/json");
    }
}
