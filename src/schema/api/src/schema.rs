//! One type for Avro, Protobuf and JSON schemas, so that callers need not know the format.
//!
//! A [`SchemaSource`] is the unparsed text that the registry's REST API exchanges.
//! [`Schema::parse`] turns such text into a [`Schema`], whose methods dispatch to the crate of its
//! format. A *payload* is the part of a record's key or value that follows the schema id.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tailwater_schema_avro::{AvroSchema, UnionStyle};
use tailwater_schema_format::{Dependency, Incompatibility, SchemaError, ValueType};
use tailwater_schema_json::JsonSchema;
use tailwater_schema_protobuf::ProtobufSchema;

/// The typical size of a parsed schema, as a multiple of the size of its text.
const PARSED_BYTES_PER_TEXT_BYTE: usize = 16;

/// A schema format. Its names are the REST API's: `AVRO`, `PROTOBUF` and `JSON`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "UPPERCASE")]
pub enum SchemaType {
    /// Apache Avro.
    #[default]
    Avro,
    /// Protocol Buffers.
    Protobuf,
    /// JSON Schema.
    Json,
}

impl SchemaType {
    /// All formats.
    pub const ALL: [Self; 3] = [Self::Avro, Self::Protobuf, Self::Json];

    /// Returns the name in the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Avro => "AVRO",
            Self::Protobuf => "PROTOBUF",
            Self::Json => "JSON",
        }
    }
}

impl fmt::Display for SchemaType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The error for text that is not the name of a [`SchemaType`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected AVRO, PROTOBUF or JSON")]
pub struct UnknownSchemaType;

impl FromStr for SchemaType {
    type Err = UnknownSchemaType;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::ALL.into_iter();
        all.find(|schema_type| schema_type.name().eq_ignore_ascii_case(text))
            .ok_or(UnknownSchemaType)
    }
}

/// A schema's reference to a version of another subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Reference {
    /// The name that the schema uses: an Avro type's full name, a Protobuf import path, or a JSON
    /// Schema URI.
    pub name: String,
    /// The subject of the referenced schema.
    pub subject: String,
    /// Its version. In a request, -1 is the latest.
    pub version: i32,
}

/// An unparsed schema, as in the requests and responses of the REST API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SchemaSource {
    /// The format.
    #[serde(default)]
    pub schema_type: SchemaType,
    /// The text.
    pub schema: String,
    /// The schemas that it references directly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<Reference>,
}

/// The way in which JSON is converted to a record.
#[derive(Debug, Clone)]
pub struct EncodeOptions {
    /// For Avro, how the values of unions are written.
    pub unions: UnionStyle,
    /// For Protobuf, the name of the message. The default is the first one.
    pub message: Option<String>,
}

impl Default for EncodeOptions {
    fn default() -> Self {
        Self {
            unions: UnionStyle::Plain,
            message: None,
        }
    }
}

/// A parsed schema, with its references resolved.
#[derive(Debug)]
pub enum Schema {
    /// An Avro schema.
    Avro(Box<AvroSchema>),
    /// A Protobuf file.
    Protobuf(Box<ProtobufSchema>),
    /// A JSON Schema.
    Json(Box<JsonSchema>),
}

impl Schema {
    /// Parses a schema. `dependencies` must list every schema that it references, directly or
    /// indirectly, each after its own references.
    ///
    /// # Errors
    /// The schema or a dependency is invalid, or exceeds a limit.
    pub fn parse(
        schema_type: SchemaType,
        text: &str,
        dependencies: &[Dependency<'_>],
    ) -> Result<Self, SchemaError> {
        Ok(match schema_type {
            SchemaType::Avro => Self::Avro(AvroSchema::parse(text, dependencies)?.into()),
            SchemaType::Protobuf => {
                Self::Protobuf(ProtobufSchema::parse(text, dependencies)?.into())
            }
            SchemaType::Json => Self::Json(JsonSchema::parse(text, dependencies)?.into()),
        })
    }

    /// Runs the checks that a registry applies to a new schema but not to a stored one. The only
    /// such check is that the defaults of Avro fields are valid.
    ///
    /// # Errors
    /// The schema must not be registered.
    pub fn check_new(&self) -> Result<(), SchemaError> {
        match self {
            Self::Avro(schema) => schema.check_defaults(),
            Self::Protobuf(_) | Self::Json(_) => Ok(()),
        }
    }

    /// Returns an estimate of the schema's memory, for a cache. `text_bytes` includes the texts of
    /// its dependencies.
    pub fn memory_bytes(&self, text_bytes: usize) -> usize {
        let compiled = match self {
            Self::Json(schema) => schema.memory_bytes(),
            Self::Avro(_) | Self::Protobuf(_) => 0,
        };
        PARSED_BYTES_PER_TEXT_BYTE * text_bytes + compiled
    }

    /// Returns the format.
    pub fn schema_type(&self) -> SchemaType {
        match self {
            Self::Avro(_) => SchemaType::Avro,
            Self::Protobuf(_) => SchemaType::Protobuf,
            Self::Json(_) => SchemaType::Json,
        }
    }

    /// Returns the *canonical* text, which is the form that a registry stores. Two schemas are the
    /// same if their canonical texts and their references are equal.
    pub fn canonical(&self) -> &str {
        match self {
            Self::Avro(schema) => schema.canonical(),
            Self::Protobuf(schema) => schema.canonical(),
            Self::Json(schema) => schema.canonical(),
        }
    }

    /// Returns the text that a registry stores with `normalize=true`.
    pub fn normalized(&self) -> String {
        match self {
            Self::Avro(schema) => schema.normalized(),
            Self::Protobuf(schema) => schema.normalized(),
            Self::Json(schema) => schema.normalized(),
        }
    }

    /// Returns a Protobuf schema's `FileDescriptorProto` in Base64.
    pub fn serialized(&self) -> Option<String> {
        match self {
            Self::Protobuf(schema) => Some(schema.serialized()),
            Self::Avro(_) | Self::Json(_) => None,
        }
    }

    /// Returns why this schema cannot read all data of `writer`, or nothing if it can.
    ///
    /// # Errors
    /// The comparison exceeds a limit.
    pub fn incompatibilities(&self, writer: &Self) -> Result<Vec<Incompatibility>, SchemaError> {
        match (self, writer) {
            (Self::Avro(reader), Self::Avro(writer)) => reader.incompatibilities(writer),
            (Self::Protobuf(reader), Self::Protobuf(writer)) => reader.incompatibilities(writer),
            (Self::Json(reader), Self::Json(writer)) => reader.incompatibilities(writer),
            _ => Ok(vec![Incompatibility {
                kind: "SCHEMA_TYPE_CHANGED",
                path: "/".to_owned(),
                description: format!(
                    "the reader's format is {}, but the writer's is {}",
                    self.schema_type(),
                    writer.schema_type()
                ),
            }]),
        }
    }

    /// Converts JSON text to the payload that follows the schema id.
    ///
    /// # Errors
    /// The text is not a value of this schema, or exceeds a limit.
    pub fn encode(&self, json: &str, options: &EncodeOptions) -> Result<Vec<u8>, SchemaError> {
        match self {
            Self::Avro(schema) => schema.encode(json, options.unions),
            Self::Protobuf(schema) => schema.encode(json, options.message.as_deref()),
            Self::Json(schema) => schema.encode(json),
        }
    }

    /// Converts the payload that follows the schema id to compact JSON text.
    ///
    /// # Errors
    /// The payload is malformed, or exceeds a limit.
    pub fn decode(&self, payload: &[u8], unions: UnionStyle) -> Result<String, SchemaError> {
        match self {
            Self::Avro(schema) => schema.decode(payload, unions),
            Self::Protobuf(schema) => schema.decode(payload),
            Self::Json(schema) => schema.decode(payload),
        }
    }

    /// Converts a payload to the JSON that its format specifies: Avro's unions are tagged, and
    /// Protobuf's fields have their JSON names.
    ///
    /// # Errors
    /// The payload is malformed, or exceeds a limit.
    pub fn decode_standard(&self, payload: &[u8]) -> Result<String, SchemaError> {
        match self {
            Self::Protobuf(schema) => schema.decode_with_json_names(payload),
            Self::Avro(_) | Self::Json(_) => self.decode(payload, UnionStyle::Tagged),
        }
    }

    /// Converts a payload to JSON with Avro's logical types applied: a timestamp, for example,
    /// becomes an ISO 8601 string. [`Schema::encode_logical`] is the inverse.
    ///
    /// # Errors
    /// The payload is malformed, or exceeds a limit.
    pub fn decode_logical(&self, payload: &[u8]) -> Result<String, SchemaError> {
        match self {
            Self::Avro(schema) => schema.decode_logical(payload),
            Self::Protobuf(_) | Self::Json(_) => self.decode(payload, UnionStyle::Plain),
        }
    }

    /// Converts the JSON of [`Schema::decode_logical`] back to a payload. For Protobuf, `message`
    /// is the name of the message, and the default is the first one.
    ///
    /// # Errors
    /// The text is not a value of this schema, or exceeds a limit.
    pub fn encode_logical(
        &self,
        json: &str,
        message: Option<&str>,
    ) -> Result<Vec<u8>, SchemaError> {
        match self {
            Self::Avro(schema) => schema.encode_logical(json),
            Self::Protobuf(schema) => schema.encode(json, message),
            Self::Json(schema) => schema.encode(json),
        }
    }

    /// Returns the name of the Protobuf message that a payload has.
    pub fn message_name(&self, payload: &[u8]) -> Option<String> {
        match self {
            Self::Protobuf(schema) => schema.message_name(payload),
            Self::Avro(_) | Self::Json(_) => None,
        }
    }

    /// Returns the type of the JSON from [`Schema::decode_logical`]. For Protobuf, `payload`
    /// selects the message.
    pub fn value_type(&self, payload: Option<&[u8]>) -> ValueType {
        match self {
            Self::Avro(schema) => schema.value_type(),
            Self::Protobuf(schema) => schema.value_type(payload),
            Self::Json(schema) => schema.value_type(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(schema_type: SchemaType, text: &str) -> Schema {
        Schema::parse(schema_type, text, &[]).expect("a valid schema")
    }

    #[test]
    fn applies_valid_avro_logical_types() {
        let decimal = r#""decimal","precision":4,"scale":2"#;
        for (base, logical, json, expected) in [
            ("bytes", decimal, r#""\u00fb""#, "-0.05"),
            ("bytes", decimal, r#""\u0000\u00fb""#, "2.51"),
            (
                "bytes",
                r#""decimal","precision":1,"scale":2"#,
                r#""a""#,
                r#""YQ==""#,
            ),
            ("int", r#""date""#, "-1", r#""1969-12-31""#),
            ("int", r#""date""#, "2147483647", "2147483647"),
            (
                "long",
                r#""timestamp-millis""#,
                "253402300799999",
                r#""9999-12-31T23:59:59.999Z""#,
            ),
            (
                "long",
                r#""timestamp-millis""#,
                "-9223372036854775808",
                "-9223372036854775808",
            ),
            (
                "long",
                r#""local-timestamp-micros""#,
                "-1",
                r#""1969-12-31T23:59:59.999999""#,
            ),
        ] {
            let schema = parse(
                SchemaType::Avro,
                &format!(r#"{{"type":"{base}","logicalType":{logical}}}"#),
            );
            let payload = schema.encode(json, &EncodeOptions::default()).expect(json);
            assert_eq!(schema.decode_logical(&payload).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn limits_the_type_of_an_exponentially_large_schema() {
        fn size(value: &ValueType) -> usize {
            match value {
                ValueType::Struct(fields) => fields.iter().map(|field| size(&field.1)).sum(),
                _ => 1,
            }
        }
        let message = |n| format!("message M{n} {{ M{0} a = 1; M{0} b = 2; }}", (n + 1) % 200);
        let text = format!(
            r#"syntax = "proto3"; {}"#,
            (0..200).map(message).collect::<String>()
        );
        assert!((2..20_000).contains(&size(&parse(SchemaType::Protobuf, &text).value_type(None))));
    }
}
