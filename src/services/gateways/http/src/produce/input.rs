//! The conversion of produce requests to records.
//!
//! [`RecordParams::parse`] builds a single record from a request's query, headers and body, and
//! [`parse_batch`] builds records from a JSON array. If the request names schemas,
//! [`SchemaParams::encode`] then replaces the JSON in the keys and values with its binary encoding.

use std::sync::Arc;

use axum::http::HeaderMap;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use tailwater_client::{Header, Record};
use tailwater_feed::Outgoing;
use tailwater_feed::api::check::check_range;
use tailwater_feed::api::error::{ApiError, SCHEMA_MISMATCH, TOO_LARGE};
use tailwater_feed::api::write::{BATCH_RECORDS_MAX, RECORD_HEADERS_MAX, outgoing};
use tailwater_schema::{EncodeOptions, RegisteredSchema, RegistryClient, subject_name};
use tailwater_service::{Cancellation, WorkerPool};
use utoipa::{IntoParams, ToSchema};

use crate::BODY_BYTES_MAX;
use crate::request::RawBody;

const HEADER_PREFIX: &str = "kafka-header-";

/// The encoding of a key in the query.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum KeyEncoding {
    Text,
    Base64,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RecordParams {
    /// The record's key.
    key: Option<String>,
    #[param(inline)]
    key_encoding: Option<KeyEncoding>,
    /// The partition. By default it is chosen from the key.
    #[param(minimum = 0, maximum = 2147483647)]
    partition: Option<i32>,
    /// The record's time in Unix milliseconds. The default is now.
    #[param(minimum = 1)]
    timestamp: Option<i64>,
    /// Encodes the value, which must be JSON, with the latest schema of `{topic}-value` or the one
    /// with this ID.
    #[param(pattern = "^(latest|[0-9]{1,9})$")]
    schema: Option<String>,
    /// Like `schema`, for the key.
    #[param(pattern = "^(latest|[0-9]{1,9})$")]
    key_schema: Option<String>,
    /// The Protobuf message of the value. The default is the schema's first.
    message: Option<String>,
}

impl RecordParams {
    /// Returns the request's record, and the schemas with which it has yet to be encoded.
    pub(crate) fn parse(
        self,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<(Outgoing, SchemaParams), ApiError> {
        let key = match (self.key, self.key_encoding) {
            (Some(key), Some(KeyEncoding::Base64)) => Some(from_base64(&key)?),
            (key, _) => key.map(Bytes::from),
        };
        let headers = record_headers(headers).map(|(name, value)| Header {
            key: Bytes::copy_from_slice(name.as_bytes()),
            value: Some(Bytes::copy_from_slice(value)),
        });
        let record = Record {
            key,
            headers: headers.collect(),
            ..Record::new(body)
        };

        let schemas = SchemaParams {
            schema: self.schema,
            key_schema: self.key_schema,
            message: self.message,
        };
        let outgoing = outgoing(self.partition, self.timestamp, record)?;
        Ok((outgoing, schemas))
    }
}

/// Returns the record headers among a request's headers.
pub(crate) fn record_headers(headers: &HeaderMap) -> impl Iterator<Item = (&str, &[u8])> {
    headers.iter().filter_map(|(name, value)| {
        Some((name.as_str().strip_prefix(HEADER_PREFIX)?, value.as_bytes()))
    })
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct SchemaParams {
    /// Encodes the values with the latest schema of `{topic}-value` or the one with this ID.
    #[param(pattern = "^(latest|[0-9]{1,9})$")]
    schema: Option<String>,
    /// Like `schema`, for the keys.
    #[param(pattern = "^(latest|[0-9]{1,9})$")]
    key_schema: Option<String>,
    /// The Protobuf message of the values. The default is the schema's first.
    message: Option<String>,
}

impl SchemaParams {
    pub(crate) fn is_empty(&self) -> bool {
        self.schema.is_none() && self.key_schema.is_none()
    }

    /// Replaces the JSON in keys and values with its encoding by the requested schemas. Nulls stay
    /// null.
    pub(crate) async fn encode(
        self,
        principal: String,
        registry: Option<Arc<RegistryClient>>,
        topic: Arc<str>,
        mut records: Vec<Outgoing>,
    ) -> Result<Vec<Outgoing>, ApiError> {
        let key_choice = self
            .key_schema
            .as_deref()
            .map(SchemaChoice::parse)
            .transpose()?;
        let value_choice = self
            .schema
            .as_deref()
            .map(SchemaChoice::parse)
            .transpose()?;
        let registry = registry
            .ok_or_else(|| ApiError::new(SCHEMA_MISMATCH, "no schema registry is configured"))?;

        // The registry client blocks, so look the schemas up in the pool for calls.
        let look_up = move |_: &_| {
            let schema = |is_key, choice| match choice {
                None => Ok(None),
                Some(SchemaChoice::Latest) => {
                    registry.latest(&subject_name(&topic, is_key)).map(Some)
                }
                Some(SchemaChoice::Id(id)) => registry.schema(id).map(Some),
            };
            Ok::<_, ApiError>((schema(true, key_choice)?, schema(false, value_choice)?))
        };
        let (key_schema, value_schema) = WorkerPool::Calls.run(&principal, look_up).await??;

        let encode = move |cancellation: &Cancellation| {
            let mut encoder = FieldEncoder {
                cancellation,
                total_bytes: 0,
            };
            if let Some(schema) = key_schema {
                let keys = records.iter_mut().map(|outgoing| &mut outgoing.record.key);
                encoder.encode_all("key", keys, &schema, None)?;
            }
            if let Some(schema) = value_schema {
                let values = records
                    .iter_mut()
                    .map(|outgoing| &mut outgoing.record.value);
                encoder.encode_all("value", values, &schema, self.message)?;
            }
            Ok(records)
        };
        WorkerPool::Compute.run(&principal, encode).await?
    }
}

/// Encodes the keys and values of one request, within a limit on their total size.
struct FieldEncoder<'a> {
    cancellation: &'a Cancellation,
    total_bytes: usize,
}

impl FieldEncoder<'_> {
    /// Encodes one field of each record in place. `name` is the field's name for errors, and
    /// `message` selects a Protobuf message.
    fn encode_all<'a>(
        &mut self,
        name: &str,
        fields: impl Iterator<Item = &'a mut Option<Bytes>>,
        schema: &RegisteredSchema,
        message: Option<String>,
    ) -> Result<(), ApiError> {
        let options = EncodeOptions {
            message,
            ..EncodeOptions::default()
        };
        for (index, field) in fields.enumerate() {
            let Some(bytes) = field else { continue };
            self.cancellation.check()?;

            let mismatch = |reason: String| {
                let id = schema.id;
                let what = format!("the {name} of record {index} does not match schema {id}");
                ApiError::new(SCHEMA_MISMATCH, format!("{what}: {reason}"))
            };
            let json = str::from_utf8(bytes).map_err(|error| mismatch(error.to_string()))?;
            let encoded = schema.encode(json, &options);
            *bytes = encoded.map_err(|error| mismatch(error.to_string()))?.into();

            // A schema's defaults can make the encoding far larger than the JSON.
            self.total_bytes += bytes.len();
            if self.total_bytes > BODY_BYTES_MAX {
                return Err(ApiError::new(TOO_LARGE, "the encoded records exceed 8 MiB"));
            }
        }
        Ok(())
    }
}

/// The schema that a parameter names.
#[derive(Clone, Copy)]
enum SchemaChoice {
    /// The latest version of the topic's subject.
    Latest,
    Id(i32),
}

impl SchemaChoice {
    /// Parses `latest`, or an ID of up to nine digits.
    fn parse(text: &str) -> Result<Self, ApiError> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let is_plain_number = text.len() <= 9 && text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse() {
            Ok(id) if is_plain_number => Ok(Self::Id(id)),
            _ => Err(ApiError::bad_request("a schema is 'latest' or an ID")),
        }
    }
}

/// The conversion of a field to bytes. By default a string is stored as its text, and other JSON as
/// written.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum InputEncoding {
    Json,
    Text,
    Base64,
}

/// A record of a batch.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchRecord {
    #[schema(value_type = Value, required = false)]
    key: Option<Box<RawValue>>,
    key_encoding: Option<InputEncoding>,
    #[schema(value_type = Value, required = false)]
    value: Option<Box<RawValue>>,
    value_encoding: Option<InputEncoding>,
    #[schema(minimum = 0, maximum = 2147483647)]
    partition: Option<i32>,
    /// Unix milliseconds.
    #[schema(minimum = 1)]
    timestamp: Option<i64>,
    #[serde(default)]
    #[schema(max_items = 100)]
    headers: Vec<BatchHeader>,
}

/// A header of a record of a batch.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BatchHeader {
    key: String,
    #[schema(value_type = Value, required = false)]
    value: Option<Box<RawValue>>,
    encoding: Option<InputEncoding>,
}

/// Converts the JSON array of a batch request to records.
pub(crate) fn parse_batch(
    body: &RawBody,
    schemas: &SchemaParams,
) -> Result<Vec<Outgoing>, ApiError> {
    // Count the records first, without allocating. A parsed record is many times larger than its
    // shortest JSON.
    let count = body.json_records::<serde::de::IgnoredAny>()?.len();
    check_range("the number of records", count, 1..=BATCH_RECORDS_MAX)?;

    // A field that is going to be encoded with a schema must stay JSON, even if it is a string.
    let default_for = |schema: &Option<String>| schema.as_ref().map(|_| InputEncoding::Json);
    let convert = |input: BatchRecord| {
        let count = input.headers.len();
        check_range("the number of headers", count, 0..=RECORD_HEADERS_MAX)?;
        let headers = input.headers.into_iter().map(|header| {
            let value = to_bytes(header.value, header.encoding)?;
            let key = header.key.into();
            Ok(Header { key, value })
        });

        let key_encoding = input.key_encoding.or(default_for(&schemas.key_schema));
        let value_encoding = input.value_encoding.or(default_for(&schemas.schema));
        let record = Record {
            key: to_bytes(input.key, key_encoding)?,
            value: to_bytes(input.value, value_encoding)?,
            headers: headers.collect::<Result<_, ApiError>>()?,
            ..Record::default()
        };
        outgoing(input.partition, input.timestamp, record)
    };

    let inputs = body.json::<Vec<BatchRecord>>()?.into_iter().enumerate();
    let records = inputs.map(|(index, input)| {
        convert(input).map_err(|error| ApiError::bad_request(format!("record {index}: {error}")))
    });
    records.collect()
}

/// Converts a key, a value or a header's value. Null stays null.
fn to_bytes(
    json: Option<Box<RawValue>>,
    encoding: Option<InputEncoding>,
) -> Result<Option<Bytes>, ApiError> {
    let Some(json) = json else {
        return Ok(None);
    };
    let text = || {
        serde_json::from_str::<String>(json.get())
            .map_err(|_| ApiError::bad_request("text and base64 require a valid JSON string"))
    };
    Ok(Some(match encoding {
        Some(InputEncoding::Base64) => from_base64(&text()?)?,
        Some(InputEncoding::Text) => text()?.into(),
        None if json.get().starts_with('"') => text()?.into(),
        Some(InputEncoding::Json) | None => Bytes::copy_from_slice(json.get().as_bytes()),
    }))
}

fn from_base64(text: &str) -> Result<Bytes, ApiError> {
    let bytes = BASE64_STANDARD.decode(text).map(Bytes::from);
    bytes.map_err(|error| ApiError::bad_request(format!("invalid Base64: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(body: &str, schema: Option<&str>) -> Result<Vec<Option<Bytes>>, ApiError> {
        let schemas = SchemaParams {
            schema: schema.map(str::to_owned),
            key_schema: None,
            message: None,
        };
        let records = parse_batch(&RawBody(body.to_owned().into()), &schemas)?;
        Ok(records.into_iter().map(|it| it.record.value).collect())
    }

    #[test]
    fn batch_values_follow_their_encodings() {
        let body = r#"[{"value":"a"},{"value":"a","value_encoding":"json"},{"value":{"b": 1.0}},
            {"value":"YQ==","value_encoding":"base64"},{"value":null},{}]"#;
        let expected = [
            Some("a"),
            Some("\"a\""),
            Some("{\"b\": 1.0}"),
            Some("a"),
            None,
            None,
        ];
        let expected = expected.map(|value| value.map(Bytes::from));
        assert_eq!(values(body, None), Ok(expected.to_vec()));
    }

    #[test]
    fn string_stays_json_for_a_schema() {
        let parsed = values(r#"[{"value":"a"}]"#, Some("latest"));
        assert_eq!(parsed, Ok(vec![Some("\"a\"".into())]));
    }

    #[test]
    fn rejects_invalid_batches() {
        let too_many = format!("[{}{{}}]", "{},".repeat(BATCH_RECORDS_MAX));
        for body in [
            "[]",
            "{}",
            &too_many,
            r#"[{"vaule":1}]"#,
            r#"[{"partition":-1}]"#,
            r#"[{"value":1,"value_encoding":"text"}]"#,
            r#"[{"value":"!","value_encoding":"base64"}]"#,
        ] {
            assert!(values(body, None).is_err(), "{body}");
        }
    }
}
