//! Conversion of produce requests to records.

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
use tailwater_schema::{EncodeOptions, RegistryClient, subject_name};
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
    /// Encodes the value, which must be JSON, with the latest schema of `{topic}-value` or the one with this ID.
    #[param(pattern = "^(latest|[0-9]{1,9})$")]
    schema: Option<String>,
    /// Like `schema`, for the key.
    #[param(pattern = "^(latest|[0-9]{1,9})$")]
    key_schema: Option<String>,
    /// The Protobuf message of the value. The default is the schema's first.
    message: Option<String>,
}

impl RecordParams {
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

    /// Replaces the JSON in keys and values with its encoding by the requested schemas. Nulls stay null.
    pub(crate) async fn encode(
        self,
        principal: String,
        registry: Option<Arc<RegistryClient>>,
        topic: Arc<str>,
        mut records: Vec<Outgoing>,
    ) -> Result<Vec<Outgoing>, ApiError> {
        let key_id = self.key_schema.as_deref().map(schema_id).transpose()?;
        let value_id = self.schema.as_deref().map(schema_id).transpose()?;
        let registry = registry
            .ok_or_else(|| ApiError::new(SCHEMA_MISMATCH, "no schema registry is configured"))?;
        let look_up = move |_: &_| {
            let schema = |is_key, id| match id {
                None => Ok(None),
                Some(None) => registry.latest(&subject_name(&topic, is_key)).map(Some),
                Some(Some(id)) => registry.schema(id).map(Some),
            };
            Ok::<_, ApiError>((schema(true, key_id)?, schema(false, value_id)?))
        };
        let (keys, values) = WorkerPool::Calls.run(&principal, look_up).await??;
        let encode = move |cancellation: &Cancellation| {
            let mut total_bytes = 0;
            for (is_key, schema, message) in [(true, keys, None), (false, values, self.message)] {
                let Some(schema) = schema else { continue };
                let options = EncodeOptions {
                    message,
                    ..EncodeOptions::default()
                };
                for (index, Outgoing { record, .. }) in records.iter_mut().enumerate() {
                    let (name, Some(bytes)) = (if is_key {
                        ("key", &mut record.key)
                    } else {
                        ("value", &mut record.value)
                    }) else {
                        continue;
                    };
                    cancellation.check()?;
                    let mismatch = |reason: String| {
                        let id = schema.id;
                        let what =
                            format!("the {name} of record {index} does not match schema {id}");
                        ApiError::new(SCHEMA_MISMATCH, format!("{what}: {reason}"))
                    };
                    let json = str::from_utf8(bytes).map_err(|it| mismatch(it.to_string()))?;
                    let encoded = schema.encode(json, &options);
                    *bytes = encoded.map_err(|it| mismatch(it.to_string()))?.into();
                    // Defaults can make the encoding far larger than the JSON.
                    total_bytes += bytes.len();
                    if total_bytes > BODY_BYTES_MAX {
                        return Err(ApiError::new(TOO_LARGE, "the encoded records exceed 8 MiB"));
                    }
                }
            }
            Ok(records)
        };
        WorkerPool::Compute.run(&principal, encode).await?
    }
}

/// Parses a schema ID, or `latest` as `None`.
fn schema_id(text: &str) -> Result<Option<i32>, ApiError> {
    match text.parse() {
        Ok(id) if text.len() <= 9 && text.bytes().all(|byte| byte.is_ascii_digit()) => Ok(Some(id)),
        _ if text == "latest" => Ok(None),
        _ => Err(ApiError::bad_request("a schema is 'latest' or an ID")),
    }
}

/// The conversion of a field to bytes. By default a string is stored as its text, and other JSON as written.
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

pub(crate) fn parse_batch(
    body: &RawBody,
    schemas: &SchemaParams,
) -> Result<Vec<Outgoing>, ApiError> {
    // Counted first, without allocating: a parsed record is many times larger than its shortest JSON.
    let count = body.json_records::<serde::de::IgnoredAny>()?.len();
    check_range("the number of records", count, 1..=BATCH_RECORDS_MAX)?;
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
