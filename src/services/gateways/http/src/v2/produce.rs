//! The produce requests of Confluent's REST Proxy v2.
//!
//! The request's media type selects the *format* of its keys and values: Base64, JSON, or JSON that
//! is encoded with a schema. [`produce`] encodes all records first, then registers the schemas that
//! the request contains, and only then sends the records. A request with an invalid record
//! therefore changes nothing. Encoding runs in the thread pool `WorkerPool::Compute`, and blocking
//! calls to the schema registry in `WorkerPool::Calls`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tailwater_client::{Error as KafkaError, ErrorCode, Record};
use tailwater_feed::api::metadata::prepare_write;
use tailwater_feed::{Outcome, Outgoing, send_records};
use tailwater_schema::{
    EncodeOptions, RegisteredSchema, RegistryClient, Schema, SchemaSource, SchemaType, UnionStyle,
    subject_name,
};
use tailwater_security::Operation;
use tailwater_service::{Caller, Cancellation, WorkerPool};

use super::error::{ProxyError, kafka_error_code, status_of};
use super::format::Format;
use super::json_response;
use super::metadata::{check_topic_name, find_topic};
use super::request::{List, PathParams, RequestBody, parse};
use crate::state::HttpState;

/// The maximum size of a request's encoded records. A schema's defaults can make them far larger
/// than the body.
const ENCODED_BYTES_MAX: usize = 16 << 20;
/// The first byte of a payload that starts with a schema id.
const MAGIC_BYTE: u8 = 0;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProduceRequest {
    key_schema: Option<String>,
    key_schema_id: Option<i32>,
    value_schema: Option<String>,
    value_schema_id: Option<i32>,
    records: List<RequestRecord>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestRecord {
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
    partition: Option<i32>,
}

/// A pair of things, of which one is for a request's keys and the other for its values.
#[derive(Default)]
struct KeyAndValue<T> {
    key: T,
    value: T,
}

/// The encoding of a request's keys, or of its values.
enum Encoder {
    Binary,
    Json,
    /// A format with schemas, for which the request names none. Only null can be encoded.
    SchemaMissing {
        is_key: bool,
    },
    Schema {
        schema: Arc<Schema>,
        origin: SchemaOrigin,
    },
}

/// The way in which a request gives a schema: as the id of a registered schema, or as text.
enum SchemaOrigin {
    Id(i32),
    Request(SchemaSource),
}

impl Encoder {
    /// Creates the encoder for the schema that the request names by its id, or else for the one
    /// that it contains.
    fn new(
        format: Format,
        is_key: bool,
        registered: Option<RegisteredSchema>,
        text: Option<String>,
    ) -> Result<Self, ProxyError> {
        match (format, registered, text) {
            (Format::Binary, ..) => Ok(Self::Binary),
            (Format::Json, ..) => Ok(Self::Json),
            (Format::Schema(_), Some(RegisteredSchema { id, schema }), _) => {
                let origin = SchemaOrigin::Id(id);
                Ok(Self::Schema { schema, origin })
            }
            (Format::Schema(schema_type), None, Some(text)) => Self::from_text(schema_type, text),
            (Format::Schema(_), None, None) => Ok(Self::SchemaMissing { is_key }),
        }
    }

    fn from_text(schema_type: SchemaType, text: String) -> Result<Self, ProxyError> {
        let parsed = Schema::parse(schema_type, &text, &[]);
        let parsed = parsed.map_err(|error| ProxyError::InvalidSchema(error.to_string()))?;
        Ok(Self::Schema {
            schema: Arc::new(parsed),
            origin: SchemaOrigin::Request(SchemaSource {
                schema_type,
                schema: text,
                references: Vec::new(),
            }),
        })
    }

    /// Encodes a key or value, without the schema id. `place` names it in an error.
    fn encode(&self, json: &str, place: impl Fn() -> String) -> Result<Vec<u8>, ProxyError> {
        match self {
            Self::Binary => {
                let invalid =
                    || ProxyError::Invalid(format!("{} is not a string in Base64", place()));
                let text = serde_json::from_str::<String>(json).map_err(|_| invalid())?;
                let decoded = STANDARD
                    .decode(&text)
                    .or_else(|_| STANDARD_NO_PAD.decode(&text));
                decoded.map_err(|_| invalid())
            }
            Self::Json => Ok(compact(json).into_bytes()),
            Self::SchemaMissing { is_key: true } => Err(ProxyError::KeySchemaMissing),
            Self::SchemaMissing { is_key: false } => Err(ProxyError::ValueSchemaMissing),
            Self::Schema { schema, .. } => {
                let options = EncodeOptions {
                    unions: UnionStyle::Tagged,
                    message: None,
                };
                let encoded = schema.encode(json, &options);
                encoded.map_err(|error| ProxyError::Conversion(format!("{}: {error}", place())))
            }
        }
    }

    /// Returns the schema's id, after registering a schema that the request contains.
    fn schema_id(
        &self,
        subject: &str,
        registry: Option<&RegistryClient>,
    ) -> Result<Option<i32>, ProxyError> {
        let Self::Schema { origin, .. } = self else {
            return Ok(None);
        };
        match origin {
            SchemaOrigin::Id(id) => Ok(Some(*id)),
            SchemaOrigin::Request(source) => {
                let registry = registry.ok_or(ProxyError::NoRegistry)?;
                let registered = registry.register(subject, source);
                registered.map(Some).map_err(ProxyError::Registry)
            }
        }
    }
}

/// Returns the schema with this id, which must be a version of `subject`. Blocks on the registry.
fn registered_schema(
    registry: Option<&RegistryClient>,
    subject: &str,
    id: i32,
    expected: SchemaType,
) -> Result<RegisteredSchema, ProxyError> {
    let registry = registry.ok_or(ProxyError::NoRegistry)?;
    let registered = registry.schema(id).map_err(ProxyError::Registry)?;
    let invalid = |problem: String| ProxyError::InvalidSchema(format!("schema {id} {problem}"));

    let actual = registered.schema.schema_type();
    if actual != expected {
        return Err(invalid(format!(
            "has the type {actual}, but the Content-Type asks for {expected}"
        )));
    }
    if !registry
        .has_schema(subject, id)
        .map_err(ProxyError::Registry)?
    {
        return Err(invalid(format!(
            "is not registered under the subject {subject}"
        )));
    }
    Ok(registered)
}

/// Removes the white space between the tokens of valid JSON, so that equal keys select the same
/// partition.
fn compact(json: &str) -> String {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut compact = json.to_owned();
    compact.retain(|character| {
        if character == '"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = character == '\\' && !is_escaped;
        is_in_string || !character.is_ascii_whitespace()
    });
    compact
}

/// A request whose records have been encoded, except for the schema ids.
struct EncodedRequest {
    keys: Encoder,
    values: Encoder,
    records: Vec<Outgoing>,
}

impl EncodedRequest {
    /// Encodes a request's records. `registered` has the schemas that the request names by id.
    fn new(
        request: ProduceRequest,
        format: Format,
        registered: KeyAndValue<Option<RegisteredSchema>>,
        cancellation: &Cancellation,
    ) -> Result<Self, ProxyError> {
        if request.records.0.is_empty() {
            return Err(ProxyError::Invalid("records must not be empty".to_owned()));
        }
        let keys = Encoder::new(format, true, registered.key, request.key_schema)?;
        let values = Encoder::new(format, false, registered.value, request.value_schema)?;

        let mut total_bytes = 0;
        let mut records = Vec::new();
        for (index, record) in request.records.0.into_iter().enumerate() {
            cancellation.check()?;
            let mut encode = |encoder: &Encoder, json: Option<Box<RawValue>>, field: &str| {
                let Some(json) = json else { return Ok(None) };
                let bytes = encoder.encode(json.get(), || format!("records[{index}].{field}"))?;
                total_bytes += bytes.len();
                if total_bytes <= ENCODED_BYTES_MAX {
                    Ok(Some(Bytes::from(bytes)))
                } else {
                    Err(ProxyError::TooLarge(format!(
                        "the encoded records exceed {ENCODED_BYTES_MAX} bytes"
                    )))
                }
            };

            let encoded = Record {
                key: encode(&keys, record.key, "key")?,
                value: encode(&values, record.value, "value")?,
                ..Record::default()
            };
            records.push(Outgoing {
                partition: record.partition,
                record: encoded,
            });
        }
        Ok(Self {
            keys,
            values,
            records,
        })
    }

    /// Registers the schemas, puts their ids before the keys and values, and returns both ids. May
    /// block.
    fn add_schema_ids(
        &mut self,
        topic: &str,
        registry: Option<&RegistryClient>,
    ) -> Result<KeyAndValue<Option<i32>>, ProxyError> {
        let key_id = self.keys.schema_id(&subject_name(topic, true), registry)?;
        let value_id = self
            .values
            .schema_id(&subject_name(topic, false), registry)?;

        let add_id = |id: Option<i32>, payload: &mut Option<Bytes>| {
            if let Some(id) = id
                && let Some(payload) = payload
            {
                *payload = [&[MAGIC_BYTE][..], &id.to_be_bytes(), payload]
                    .concat()
                    .into();
            }
        };
        for Outgoing { record, .. } in &mut self.records {
            add_id(key_id, &mut record.key);
            add_id(value_id, &mut record.value);
        }
        Ok(KeyAndValue {
            key: key_id,
            value: value_id,
        })
    }
}

pub(super) async fn to_topic(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    PathParams(topic): PathParams<String>,
    body: RequestBody,
) -> Result<Response, ProxyError> {
    Box::pin(produce(&state, &caller, &topic, None, body)).await
}

pub(super) async fn to_partition(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    PathParams((topic, partition)): PathParams<(String, i32)>,
    body: RequestBody,
) -> Result<Response, ProxyError> {
    // Unlike a request for a topic, a request for a partition never creates the topic.
    find_topic(&mut *caller.client().await?, &topic).await?;
    Box::pin(produce(&state, &caller, &topic, Some(partition), body)).await
}

/// Writes a request's records to the topic `name`. `partition` overrides the records' own
/// partitions.
async fn produce(
    state: &HttpState,
    caller: &Caller,
    name: &str,
    partition: Option<i32>,
    body: RequestBody,
) -> Result<Response, ProxyError> {
    let expected = "application/vnd.kafka.FORMAT.v2+json, where FORMAT is binary, json, avro, \
                    protobuf or jsonschema";
    let format = Format::from_media_type(&body.media_type);
    let format = format.ok_or(ProxyError::UnsupportedMediaType(expected))?;
    check_topic_name(name)?;
    let topic = Arc::from(name);
    let registry = state.registry(caller);

    if let Format::Schema(_) = format {
        check_write_permission(caller, name).await?;
    }
    let mut request = encode(caller, &topic, format, body.bytes, registry.clone()).await?;

    // Check every partition that a record names. For a record that names none, check partition 0,
    // which every topic has.
    let mut partitions = BTreeSet::new();
    for outgoing in &mut request.records {
        outgoing.partition = partition.or(outgoing.partition);
        partitions.insert(outgoing.partition.unwrap_or(0));
    }
    for index in partitions {
        prepare_write(caller, &topic, index).await?;
    }

    // The request is valid, so its schemas can be registered. That blocks on the registry.
    let mut schema_ids = KeyAndValue::default();
    if let Format::Schema(_) = format {
        let name = Arc::clone(&topic);
        let register = move |_: &_| {
            let ids = request.add_schema_ids(&name, registry.as_deref());
            ids.map(|ids| (ids, request))
        };
        (schema_ids, request) = WorkerPool::Calls
            .run(&caller.principal(), register)
            .await??;
    }

    let outcomes = send_records(&state.readers, caller, &topic, &request.records).await?;
    let response = response(schema_ids, &outcomes);
    if response.status() == StatusCode::FORBIDDEN {
        caller.audit_denial("Write", "Topic", name);
    }
    Ok(response)
}

/// Rejects a caller that may not write to the topic, before its schemas cost anything.
async fn check_write_permission(caller: &Caller, topic: &str) -> Result<(), ProxyError> {
    let operations = Box::pin(caller.topic_operations(&[topic])).await?;
    if operations.concat().contains(&Operation::Write) {
        return Ok(());
    }

    // Fail with the error that the broker would return.
    caller.audit_denial("Write", "Topic", topic);
    let code = ErrorCode::TopicAuthorizationFailed.code();
    Ok(KafkaError::check(code, None, || {
        format!("producing to {topic}")
    })?)
}

/// Parses a request's body, looks up the schemas that it names by id, and encodes its records.
async fn encode(
    caller: &Caller,
    topic: &Arc<str>,
    format: Format,
    body: Bytes,
    registry: Option<Arc<RegistryClient>>,
) -> Result<EncodedRequest, ProxyError> {
    let principal = caller.principal();
    let parsing = WorkerPool::Compute.run(&principal, move |_| parse(&body));
    let request: ProduceRequest = parsing.await??;

    let names_ids = request.key_schema_id.is_some() || request.value_schema_id.is_some();
    let mut registered = KeyAndValue::default();
    if names_ids && let Format::Schema(expected) = format {
        let key_id = request.key_schema_id;
        let value_id = request.value_schema_id;
        let topic = Arc::clone(topic);
        let look_up = move |_: &_| {
            let schema = |id: Option<i32>, is_key| {
                let Some(id) = id else { return Ok(None) };
                let subject = subject_name(&topic, is_key);
                registered_schema(registry.as_deref(), &subject, id, expected).map(Some)
            };
            Ok::<_, ProxyError>(KeyAndValue {
                key: schema(key_id, true)?,
                value: schema(value_id, false)?,
            })
        };
        registered = WorkerPool::Calls.run(&principal, look_up).await??;
    }

    let encode =
        move |cancellation: &_| EncodedRequest::new(request, format, registered, cancellation);
    WorkerPool::Compute.run(&principal, encode).await?
}

/// Builds the response. Its status is 200 even if records have failed, unless that was for lack of
/// permission.
fn response(schema_ids: KeyAndValue<Option<i32>>, outcomes: &[Outcome]) -> Response {
    let offset = |outcome: &Outcome| {
        let written = outcome.as_ref().ok();
        let error = outcome.as_ref().err();
        json!({
            "partition": written.map(|written| written.partition),
            "offset": written.and_then(|written| written.offset),
            "error_code": error.map(kafka_error_code),
            "error": error.map(KafkaError::to_string),
        })
    };
    let mut response = json_response(&json!({
        "key_schema_id": schema_ids.key,
        "value_schema_id": schema_ids.value,
        "offsets": outcomes.iter().map(offset).collect::<Value>(),
    }));

    let errors = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
    let mut statuses = errors.map(|error| status_of(kafka_error_code(error)));
    if let Some(denied) = statuses.find(|status| status.is_client_error()) {
        *response.status_mut() = denied;
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const AVRO: Format = Format::Schema(SchemaType::Avro);

    fn encode(format: Format, body: Value) -> Result<Vec<Option<Bytes>>, ProxyError> {
        let request = parse(body.to_string().as_bytes())?;
        let request = EncodedRequest::new(
            request,
            format,
            KeyAndValue::default(),
            &Cancellation::default(),
        )?;
        Ok(request
            .records
            .into_iter()
            .map(|outgoing| outgoing.record.value)
            .collect())
    }

    #[test]
    fn compacting_keeps_strings_and_numbers() {
        let json = "{ \"a \\\" b\" :\n[1.10, \"\\\\\" , \" \"] }";
        assert_eq!(compact(json), r#"{"a \" b":[1.10,"\\"," "]}"#);
    }

    #[test]
    fn null_is_a_tombstone_in_every_format() {
        for format in [Format::Binary, Format::Json, AVRO] {
            let body = json!({ "records": [{ "value": null }, {}] });
            assert_eq!(encode(format, body).unwrap(), [None, None]);
        }
    }

    #[test]
    fn error_names_the_invalid_record() {
        let body = json!({ "records": [{ "value": "YQ" }, { "value": "?" }] });
        let error = encode(Format::Binary, body).unwrap_err();
        assert!(error.to_string().contains("records[1].value"), "{error}");
    }

    #[test]
    fn encoded_size_is_limited() {
        let field = json!({ "name": "a", "type": "string", "default": "x".repeat(1 << 19) });
        let schema = json!({ "type": "record", "name": "R", "fields": [field] });
        let records = vec![json!({ "value": {} }); (ENCODED_BYTES_MAX >> 19) + 1];
        let body = json!({ "value_schema": schema.to_string(), "records": records });
        assert!(matches!(encode(AVRO, body), Err(ProxyError::TooLarge(_))));
    }

    #[test]
    fn denied_record_changes_the_status() {
        let status = |code| {
            let error = KafkaError::check(code, None, String::new).unwrap_err();
            response(KeyAndValue::default(), &[Err(error)])
                .status()
                .as_u16()
        };
        use tailwater_client::ErrorCode::{MessageTooLarge, TopicAuthorizationFailed};
        assert_eq!(status(MessageTooLarge.code()), 200);
        assert_eq!(status(TopicAuthorizationFailed.code()), 403);
    }
}
