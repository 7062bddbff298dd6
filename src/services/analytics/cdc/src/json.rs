//! Schemas and values as Kafka Connect's `JsonConverter` writes them.

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde::ser::{Serialize, SerializeMap as _, Serializer};

use crate::schema::{Datum, Schema, Type};

/// A schema, with its name in the enclosing struct.
pub(crate) struct JsonSchema<'a>(pub(crate) &'a Schema, pub(crate) Option<&'a str>);

fn type_name(kind: &Type) -> &'static str {
    match kind {
        Type::Boolean => "boolean",
        Type::Int8 => "int8",
        Type::Int16 => "int16",
        Type::Int32 => "int32",
        Type::Int64 => "int64",
        Type::Float => "float",
        Type::Double => "double",
        Type::String => "string",
        Type::Bytes => "bytes",
        Type::Array(_) => "array",
        Type::StringMap => "map",
        Type::Struct(_) => "struct",
    }
}

impl Serialize for JsonSchema<'_> {
    // The members have the converter's order, because the bytes of a key decide its partition.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(schema, field) = self;
        let mut map = serializer.serialize_map(None)?;

        map.serialize_entry("type", type_name(&schema.kind))?;
        match &schema.kind {
            Type::Array(item) => map.serialize_entry("items", &JsonSchema(item, None))?,
            Type::Struct(fields) => {
                let fields = fields
                    .iter()
                    .map(|(name, schema)| JsonSchema(schema, Some(name)));
                map.serialize_entry("fields", &Vec::from_iter(fields))?;
            }
            Type::StringMap => {
                for part in ["keys", "values"] {
                    map.serialize_entry(part, &JsonSchema(&Type::String.required(), None))?;
                }
            }
            _ => {}
        }

        map.serialize_entry("optional", &schema.is_optional)?;
        if let Some(name) = &schema.name {
            map.serialize_entry("name", name)?;
        }
        if let Some(version) = &schema.version {
            map.serialize_entry("version", version)?;
        }
        if !schema.parameters.is_empty() {
            map.serialize_entry("parameters", &schema.parameters)?;
        }
        if let Some(field) = field {
            map.serialize_entry("field", field)?;
        }
        map.end()
    }
}

/// A value with its schema, which has the names of a struct's fields.
struct Payload<'a>(&'a Schema, &'a Datum<'a>);

impl Serialize for Payload<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(schema, datum) = self;
        let non_finite = |number: f64| number.to_string().replace("inf", "Infinity");

        match datum {
            Datum::Null => serializer.serialize_none(),
            Datum::Boolean(value) => value.serialize(serializer),
            Datum::Integer(value) => value.serialize(serializer),
            Datum::Float(value) if value.is_finite() => value.serialize(serializer),
            Datum::Double(value) if value.is_finite() => value.serialize(serializer),
            Datum::Float(value) => non_finite((*value).into()).serialize(serializer),
            Datum::Double(value) => non_finite(*value).serialize(serializer),
            Datum::Text(value) => value.serialize(serializer),
            Datum::Bytes(value) => {
                serializer.collect_str(&Base64Display::new(value, &BASE64_STANDARD))
            }
            Datum::List(values) => match &schema.kind {
                Type::Array(item) => {
                    serializer.collect_seq(values.iter().map(|value| Payload(item, value)))
                }
                Type::Struct(fields) => serializer.collect_map(
                    fields
                        .iter()
                        .zip(values)
                        .map(|((name, schema), value)| (name, Payload(schema, value))),
                ),
                _ => unreachable!("a value has the shape of its schema"),
            },
        }
    }
}

pub(crate) fn write(schema: &Schema, value: &Datum<'_>, out: &mut Vec<u8>) {
    serde_json::to_writer(out, &Payload(schema, value)).expect("all keys are strings");
}
