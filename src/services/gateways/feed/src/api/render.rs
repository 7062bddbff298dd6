//! *Rendering*, the conversion of records to single lines of JSON, for the HTTP, gRPC and GraphQL
//! gateways.
//!
//! [`Renderer::render`] converts a fetch to a *page*, one buffer of [`RenderedRecord`]s. Each key
//! and value gets the first encoding that fits its bytes: decoded with its schema, JSON, text, or
//! Base64. The record states which encoding that is.

use std::collections::HashSet;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use tailwater_client::{Fetched, Header, Record, Undecodable};
use tailwater_schema::{
    Decoded, RegistryClient, RegistryError, SchemaIdCheck, SchemaIdPrefix, schema_id_header,
    split_schema_id, subject_name,
};
use tailwater_service::WorkerPool;
use utoipa::ToSchema;

use super::error::ApiError;
use crate::decoding::offset_of;
use crate::{FeedError, Page, Render};

/// The size above which a record's contents are omitted.
const RECORD_BYTES_MAX: usize = 4 << 20;
/// The size after which a page takes no more records.
const PAGE_BYTES: usize = 1 << 20;
/// The size up to which a page without schemas is rendered on the calling task.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The nesting above which JSON is rendered as text, so that one record cannot break a client's
/// parser.
const JSON_DEPTH_MAX: usize = 64;
/// The number of unknown schema IDs after which a page ends. Each costs a request to the registry.
const UNKNOWN_SCHEMAS_MAX: usize = 16;
/// The first byte of a key or value that begins with a schema ID.
const SCHEMA_MAGIC: u8 = 0;
/// The length of that byte and the ID.
const SCHEMA_PREFIX_BYTES: usize = 5;

/// The requested format of keys or values. `auto` tries the registry, JSON, text and Base64; `text`
/// tries the last two.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RequestedEncoding {
    /// Decoded with its schema, or else JSON, text or Base64.
    #[default]
    Auto,
    /// Text, or else Base64.
    Text,
    /// Always Base64.
    Base64,
}

/// The format of a rendered key or value. `none` is a null, and `omitted` belongs to a record over
/// 4 MiB.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Encoding {
    /// Null.
    None,
    /// Left out.
    Omitted,
    /// Converted to JSON with its schema.
    Schema,
    /// JSON without white space.
    Json,
    /// A string.
    Text,
    /// A string in Base64.
    Base64,
}

/// A record.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct RenderedRecord {
    /// The partition's index.
    pub partition: i32,
    /// The offset.
    pub offset: i64,
    /// Unix milliseconds, or -1.
    pub timestamp: i64,
    /// The key.
    #[schema(value_type = Value)]
    pub key: Box<RawValue>,
    /// The key's format.
    pub key_encoding: Encoding,
    /// The schema with which the key was decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_schema_id: Option<i32>,
    /// The value.
    #[schema(value_type = Value)]
    pub value: Box<RawValue>,
    /// The value's format.
    pub value_encoding: Encoding,
    /// The schema with which the value was decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_schema_id: Option<i32>,
    /// The headers, in order.
    pub headers: Vec<RenderedHeader>,
}

/// A record header.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct RenderedHeader {
    /// The key.
    pub key: String,
    /// The value.
    #[schema(value_type = Option<String>)]
    pub value: Box<RawValue>,
    /// The value's format.
    pub encoding: Encoding,
}

/// The part of a record that can have a schema.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Key,
    Value,
}

impl Part {
    fn of(self, record: &Record) -> Option<&[u8]> {
        match self {
            Self::Key => record.key.as_deref(),
            Self::Value => record.value.as_deref(),
        }
    }
}

/// A rendered key or value.
struct Field {
    json: Box<RawValue>,
    encoding: Encoding,
    schema_id: Option<i32>,
}

impl Field {
    fn new(value: Option<&str>, encoding: Encoding) -> Self {
        Self {
            json: to_raw_value(&value).expect("a string is serializable"),
            encoding,
            schema_id: None,
        }
    }

    /// Renders a text as JSON. Returns `None` if it is not valid JSON, or is too deep and has no
    /// schema.
    fn json(text: &str, schema_id: Option<i32>) -> Option<Self> {
        serde_json::from_str::<&RawValue>(text).ok()?;
        let (encoding, depth_max) = match schema_id {
            Some(_) => (Encoding::Schema, usize::MAX),
            None => (Encoding::Json, JSON_DEPTH_MAX),
        };
        Some(Self {
            json: RawValue::from_string(compact(text, depth_max)?).ok()?,
            encoding,
            schema_id,
        })
    }

    /// Renders bytes without the registry.
    fn plain(bytes: Option<&[u8]>, requested: RequestedEncoding) -> Self {
        let Some(bytes) = bytes else {
            return Self::new(None, Encoding::None);
        };
        let is_binary =
            |character: char| character.is_control() && !matches!(character, '\t' | '\n' | '\r');
        match (requested, str::from_utf8(bytes)) {
            (RequestedEncoding::Text, Ok(text)) => return Self::new(Some(text), Encoding::Text),
            (RequestedEncoding::Auto, Ok(text)) => {
                if let Some(json) = Self::json(text, None) {
                    return json;
                }
                if !text.contains(is_binary) {
                    return Self::new(Some(text), Encoding::Text);
                }
            }
            _ => {}
        }

        Self::new(Some(&BASE64_STANDARD.encode(bytes)), Encoding::Base64)
    }
}

/// Removes the white space from valid JSON, and leaves its numbers as written. Returns `None` if it
/// is too deep.
fn compact(json: &str, depth_max: usize) -> Option<String> {
    let mut compacted = String::with_capacity(json.len());
    let mut depth = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for character in json.chars() {
        match character {
            // Keep everything inside a string.
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => in_string = !in_string,
            _ if in_string => {}
            // Outside of strings, track the depth and drop white space.
            '[' | '{' if depth == depth_max => return None,
            '[' | '{' => depth += 1,
            ']' | '}' => depth -= 1,
            ' ' | '\t' | '\n' | '\r' => continue,
            _ => {}
        }
        compacted.push(character);
    }
    Some(compacted)
}

/// What one page has learned about the schemas of its topic.
struct PageSchemas<'a> {
    topic: &'a str,
    /// The schema IDs, as their bytes, that the registry has rejected.
    rejected: HashSet<Vec<u8>>,
    id_check: SchemaIdCheck,
}

impl PageSchemas<'_> {
    /// Returns the number of requests to the registry that have found no usable schema.
    fn unknown_count(&self) -> usize {
        self.rejected.len() + self.id_check.unconfirmed_count()
    }

    /// Decodes a key or value. Returns `None` if it has no schema ID, or only seems to have one.
    fn decode(
        &mut self,
        registry: &RegistryClient,
        record: &Record,
        part: Part,
    ) -> Result<Option<Decoded>, RegistryError> {
        let bytes = part.of(record).unwrap_or_default();
        let header = id_header(record, part);
        if header.is_none()
            && let Some(split) = split_schema_id(bytes, None)
        {
            let is_key = part == Part::Key;
            let prefix = SchemaIdPrefix {
                subject: &subject_name(self.topic, is_key),
                id: split.id,
                is_key,
                size_bytes: bytes.len(),
            };
            if !self.id_check.is_schema_id(registry, prefix)? {
                return Ok(None);
            }
        }
        registry.decode(bytes, header)
    }
}

/// The settings with which one caller's records are rendered.
#[derive(Clone)]
pub struct Renderer {
    /// The principal whose worker threads are used.
    pub principal: String,
    /// The registry client with the caller's credentials.
    pub registry: Option<Arc<RegistryClient>>,
    /// The format of keys.
    pub keys: RequestedEncoding,
    /// The format of values.
    pub values: RequestedEncoding,
}

impl Render for Renderer {
    fn format_id(&self) -> u32 {
        u32::from_be_bytes([0, 0, self.keys as u8, self.values as u8])
    }

    fn render_fetched(&self, fetched: Fetched) -> BoxFuture<'_, Result<Page, FeedError>> {
        let page = self.render(fetched);
        Box::pin(async {
            page.await.map_err(|error| FeedError::Render {
                is_transient: error.is_transient(),
                code: error.error_code,
                message: error.message,
            })
        })
    }
}

impl Renderer {
    /// Renders at least the first record. The page separates the records with commas. An
    /// undecodable record is rendered with the encoding `omitted`.
    ///
    /// # Errors
    /// Fails while the registry is needed and unavailable, so that an outage does not change a
    /// record's encoding.
    pub async fn render(&self, fetched: Fetched) -> Result<Page, ApiError> {
        let topic = Arc::clone(&fetched.topic);
        let partition = fetched.partition;
        let next_offset = fetched.next_offset;

        // Render a small page here, unless it needs the registry, whose calls block.
        let has_schema = |record| {
            self.schema_id(record, Part::Key).is_some()
                || self.schema_id(record, Part::Value).is_some()
        };
        let may_block = fetched.records.iter().any(has_schema);
        let bytes: usize = fetched.records.iter().map(record_bytes).sum();
        if !may_block && bytes <= INLINE_BYTES_MAX && fetched.undecodable.is_empty() {
            return self.page(&topic, partition, fetched.into_entries(), next_offset);
        }

        // Otherwise use a worker thread, from the pool for blocking calls or from the pool for CPU
        // work.
        let renderer = self.clone();
        let pool = if may_block {
            WorkerPool::Calls
        } else {
            WorkerPool::Compute
        };
        let render =
            move |_: &_| renderer.page(&topic, partition, fetched.into_entries(), next_offset);
        pool.run(&self.principal, render).await?
    }

    /// Renders entries until the page is full. `next_offset` is the offset after all entries.
    fn page(
        &self,
        topic: &str,
        partition: i32,
        entries: impl IntoIterator<Item = Result<Record, Undecodable>>,
        next_offset: i64,
    ) -> Result<Page, ApiError> {
        let mut page = Page {
            bytes: Vec::new(),
            records: Vec::new(),
            next_offset,
        };
        let mut schemas = PageSchemas {
            topic,
            rejected: HashSet::new(),
            id_check: SchemaIdCheck::default(),
        };
        for entry in entries {
            if page.bytes.len() >= PAGE_BYTES || schemas.unknown_count() >= UNKNOWN_SCHEMAS_MAX {
                page.next_offset = offset_of(&entry);
                break;
            }

            if !page.records.is_empty() {
                page.bytes.push(b',');
            }
            let start = page.bytes.len();
            let rendered = self.record(partition, &entry, &mut schemas)?;
            serde_json::to_writer(&mut page.bytes, &rendered).expect("a record is serializable");
            page.records
                .push((rendered.offset, start..page.bytes.len()));
        }
        Ok(page)
    }

    fn record(
        &self,
        partition: i32,
        entry: &Result<Record, Undecodable>,
        schemas: &mut PageSchemas<'_>,
    ) -> Result<RenderedRecord, ApiError> {
        let omitted = || Field::new(None, Encoding::Omitted);
        let (key, value, headers) = match entry {
            Ok(record) if record_bytes(record) <= RECORD_BYTES_MAX => (
                self.field(record, Part::Key, schemas)?,
                self.field(record, Part::Value, schemas)?,
                record.headers.iter().map(render_header).collect(),
            ),
            _ => (omitted(), omitted(), Vec::new()),
        };
        Ok(RenderedRecord {
            partition,
            offset: offset_of(entry),
            timestamp: match entry {
                Ok(record) => record.timestamp,
                Err(undecodable) => undecodable.timestamp,
            },
            key: key.json,
            key_encoding: key.encoding,
            key_schema_id: key.schema_id,
            value: value.json,
            value_encoding: value.encoding,
            value_schema_id: value.schema_id,
            headers,
        })
    }

    fn requested_encoding(&self, part: Part) -> RequestedEncoding {
        match part {
            Part::Key => self.keys,
            Part::Value => self.values,
        }
    }

    /// Returns the bytes that may name the schema of a key or value, from a header or from its
    /// prefix. Returns `None` if the part is not to be decoded with a schema.
    fn schema_id<'a>(&self, record: &'a Record, part: Part) -> Option<&'a [u8]> {
        if self.registry.is_none() || self.requested_encoding(part) != RequestedEncoding::Auto {
            return None;
        }
        let bytes = part.of(record)?;
        let prefix = bytes
            .get(..SCHEMA_PREFIX_BYTES)
            .filter(|prefix| prefix[0] == SCHEMA_MAGIC);
        id_header(record, part).or(prefix)
    }

    /// Renders a key or value with its schema if that is possible, and otherwise without.
    fn field(
        &self,
        record: &Record,
        part: Part,
        schemas: &mut PageSchemas<'_>,
    ) -> Result<Field, ApiError> {
        let bytes = part.of(record);
        if let Some(registry) = &self.registry
            && let Some(id) = self.schema_id(record, part)
            && !schemas.rejected.contains(id)
        {
            match schemas.decode(registry, record, part) {
                Ok(Some(decoded)) => {
                    if let Some(field) = Field::json(&decoded.json, Some(decoded.id)) {
                        return Ok(field);
                    }
                }
                // The bytes only looked as if they had a schema, or do not match it.
                Ok(None) | Err(RegistryError::Schema(_)) => {}
                // Fail during an outage. After a rejection, do not ask for this ID again in this
                // page.
                Err(error) => {
                    let error = ApiError::from(error);
                    if error.is_transient() {
                        return Err(error);
                    }
                    schemas.rejected.insert(id.to_vec());
                }
            }
        }

        Ok(Field::plain(bytes, self.requested_encoding(part)))
    }
}

/// Returns the value of the last header that names the schema of a key or value.
fn id_header(record: &Record, part: Part) -> Option<&[u8]> {
    let name = schema_id_header(part == Part::Key).as_bytes();
    let header = record.headers.iter().rfind(|header| header.key == name)?;
    header.value.as_deref()
}

fn render_header(header: &Header) -> RenderedHeader {
    let value = Field::plain(header.value.as_deref(), RequestedEncoding::Text);
    RenderedHeader {
        key: String::from_utf8_lossy(&header.key).into_owned(),
        value: value.json,
        encoding: value.encoding,
    }
}

/// Returns the memory that a record occupies.
pub fn record_bytes(record: &Record) -> usize {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let header_bytes =
        |header: &Header| size_of::<Header>() + header.key.len() + len(&header.value);
    let headers: usize = record.headers.iter().map(header_bytes).sum();
    size_of::<Record>() + len(&record.key) + len(&record.value) + headers
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::RequestedEncoding::{Auto, Base64, Text};
    use super::*;

    fn renderer(values: RequestedEncoding) -> Renderer {
        Renderer {
            principal: String::new(),
            registry: None,
            keys: Auto,
            values,
        }
    }

    fn line(value: &[u8], requested: RequestedEncoding) -> String {
        let page = renderer(requested).page("t", 0, [Ok(Record::new(value.to_vec()))], 1);
        String::from_utf8(page.expect("no registry is needed").bytes).expect("JSON is UTF-8")
    }

    #[test]
    fn states_the_encoding_of_each_value() {
        let deep = "[".repeat(65) + &"]".repeat(65);
        for (bytes, requested, value, encoding) in [
            (&b"{\"a\": 1}"[..], Auto, json!({"a": 1}), "json"),
            (b"null", Auto, json!(null), "json"),
            (b"\"a\"", Auto, json!("a"), "json"),
            (b"1 2", Auto, json!("1 2"), "text"),
            (b"", Auto, json!(""), "text"),
            (deep.as_bytes(), Auto, json!(deep), "text"),
            (b"\0a", Auto, json!("AGE="), "base64"),
            (b"12", Text, json!("12"), "text"),
            (b"\xff", Text, json!("/w=="), "base64"),
            (b"12", Base64, json!("MTI="), "base64"),
            (&vec![b'a'; RECORD_BYTES_MAX], Auto, json!(null), "omitted"),
        ] {
            let record: Value = serde_json::from_str(&line(bytes, requested)).expect("valid JSON");
            assert_eq!(record["value"], value);
            assert_eq!(record["value_encoding"], encoding);
        }
    }

    #[test]
    fn json_becomes_one_line_with_exact_numbers_and_strings() {
        let line = line(
            b"{\r\n \"a \\\" b\\\\\" : 12345678901234567890123.10\n}\n",
            Auto,
        );
        assert!(line.contains(r#""value":{"a \" b\\":12345678901234567890123.10},"#));
    }

    #[test]
    fn full_page_continues_at_first_unrendered_record() {
        let record = |offset| Record {
            offset,
            ..Record::new(vec![b'a'; PAGE_BYTES / 2])
        };
        let page = renderer(Text).page("t", 0, [3, 5, 8].map(record).map(Ok), 10);
        let page = page.expect("no registry is needed");
        assert_eq!((page.records.len(), page.next_offset), (2, 8));
    }
}
