//! Schemas and values in Avro, with the `connect.*` properties of Confluent's `AvroConverter`.

use std::collections::BTreeSet;

use integer_encoding::VarInt as _;
use serde_json::{Value, json};

use crate::format::{CONNECT_DATE, CONNECT_TIME, CONNECT_TIMESTAMP};
use crate::schema::{DECIMAL, Datum, PRECISION, Schema, Type};

/// The converter's precision of a decimal that declares none.
const DEFAULT_PRECISION: u32 = 64;

/// Replaces the characters that a name cannot have. The characters of other scripts
/// stay distinct.
pub(crate) fn valid_name(name: &str) -> String {
    let mut valid = String::new();
    if name.starts_with(|first: char| first.is_ascii_digit()) {
        valid.push('_');
    }

    for character in name.chars() {
        if character.is_ascii_alphanumeric() {
            valid.push(character);
        } else if character.is_ascii() {
            valid.push('_');
        } else {
            valid += &format!("_u{:04x}", u32::from(character));
        }
    }
    valid
}

/// Translates a schema. The records in `defined` are only named.
pub(crate) fn schema(from: &Schema, defined: &mut BTreeSet<String>) -> Value {
    let mut avro = base_type(from, defined);
    match from.name.as_deref() {
        Some(CONNECT_DATE) => avro["logicalType"] = "date".into(),
        Some(CONNECT_TIME) => avro["logicalType"] = "time-millis".into(),
        Some(CONNECT_TIMESTAMP) => avro["logicalType"] = "timestamp-millis".into(),
        _ => {}
    }

    // A reference to a record is only a string, and has no properties.
    if let Some(properties) = avro.as_object_mut() {
        if let Some(name) = &from.name {
            properties.insert("connect.name".to_owned(), json!(name));
        }
        if let Some(version) = from.version {
            properties.insert("connect.version".to_owned(), json!(version));
        }
        if !from.parameters.is_empty() {
            properties.insert("connect.parameters".to_owned(), json!(from.parameters));
        }

        // A type without other properties is written as its name.
        if properties.len() == 1 {
            avro = avro["type"].take();
        }
    }

    if from.is_optional {
        json!(["null", avro])
    } else {
        avro
    }
}

/// Translates a schema's type, without its name, parameters and nullability.
fn base_type(from: &Schema, defined: &mut BTreeSet<String>) -> Value {
    match &from.kind {
        Type::Boolean => json!({"type": "boolean"}),
        Type::Int8 => json!({"type": "int", "connect.type": "int8"}),
        Type::Int16 => json!({"type": "int", "connect.type": "int16"}),
        Type::Int32 => json!({"type": "int"}),
        Type::Int64 => json!({"type": "long"}),
        Type::Float => json!({"type": "float"}),
        Type::Double => json!({"type": "double"}),
        Type::String => json!({"type": "string"}),
        Type::Bytes if from.name.as_deref() == Some(DECIMAL) => {
            let number = |key| from.parameters.get(key)?.parse::<u32>().ok();
            json!({
                "type": "bytes",
                "logicalType": "decimal",
                "scale": number("scale"),
                "precision": number(PRECISION).unwrap_or(DEFAULT_PRECISION),
            })
        }
        Type::Bytes => json!({"type": "bytes"}),
        Type::Array(item) => json!({"type": "array", "items": schema(item, defined)}),
        Type::StringMap => json!({"type": "map", "values": "string"}),
        Type::Struct(fields) => {
            let name = from.name.as_deref().expect("each struct has a name");
            record(name, fields, defined)
        }
    }
}

fn record(name: &str, fields: &[(String, Schema)], defined: &mut BTreeSet<String>) -> Value {
    let name = Vec::from_iter(name.split('.').map(valid_name)).join(".");
    if !defined.insert(name.clone()) {
        return json!(name);
    }

    let fields = fields.iter().map(|(name, from)| {
        let mut field = json!({"name": valid_name(name), "type": schema(from, defined)});
        if from.is_optional {
            field["default"] = Value::Null;
        }
        field
    });
    json!({"type": "record", "name": name, "fields": Vec::from_iter(fields)})
}

fn write_long(value: i64, out: &mut Vec<u8>) {
    let mut bytes = [0; 10];
    let length = value.encode_var(&mut bytes);
    out.extend_from_slice(&bytes[..length]);
}

fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_long(bytes.len() as i64, out);
    out.extend_from_slice(bytes);
}

/// Appends the binary encoding of a value.
pub(crate) fn write(schema: &Schema, value: &Datum<'_>, out: &mut Vec<u8>) {
    if schema.is_optional {
        write_long((*value != Datum::Null).into(), out);
    }

    match (value, &schema.kind) {
        (Datum::Null, _) => {}
        (Datum::Boolean(value), _) => out.push((*value).into()),
        (Datum::Integer(value), _) => write_long(*value, out),
        (Datum::Float(value), _) => out.extend(value.to_le_bytes()),
        (Datum::Double(value), _) => out.extend(value.to_le_bytes()),
        (Datum::Text(text), _) => write_bytes(text.as_bytes(), out),
        (Datum::Bytes(bytes), _) => write_bytes(bytes, out),
        (Datum::List(values), Type::Struct(fields)) => {
            for ((_, field), value) in fields.iter().zip(values) {
                write(field, value, out);
            }
        }
        // An array is one block of items, followed by an empty block.
        (Datum::List(values), Type::Array(item)) => {
            if !values.is_empty() {
                write_long(values.len() as i64, out);
            }
            for value in values {
                write(item, value, out);
            }
            out.push(0);
        }
        (Datum::List(_), _) => unreachable!("a value has the shape of its schema"),
    }
}
