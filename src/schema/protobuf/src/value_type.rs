//! Derives the [`ValueType`] of the JSON to which a Protobuf message is decoded. The analytics
//! service uses it for the types of a topic's columns.
//!
//! [`value_type`] descends through the message's fields. [`TypeExpansion`] ends the descent at
//! recursive or oversized types, which become [`ValueType::Any`].

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tailwater_schema_format::{TypeExpansion, ValueType};

pub(crate) fn value_type(kind: &Kind, expansion: &mut TypeExpansion<Kind>) -> ValueType {
    expansion.visit(kind.clone(), |expansion| match kind {
        Kind::Bool => ValueType::Boolean,
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => ValueType::Int32,
        Kind::Uint32 | Kind::Fixed32 | Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            ValueType::Int64
        }
        // The largest unsigned 64-bit integer has 20 digits.
        Kind::Uint64 | Kind::Fixed64 => ValueType::Decimal {
            precision: 20,
            scale: 0,
        },
        Kind::Float => ValueType::Float32,
        Kind::Double => ValueType::Float64,
        Kind::String | Kind::Enum(_) => ValueType::String,
        Kind::Bytes => ValueType::Bytes,
        Kind::Message(message) => message_type(message, expansion),
    })
}

fn message_type(message: &MessageDescriptor, expansion: &mut TypeExpansion<Kind>) -> ValueType {
    let mut numbered = |number| {
        message
            .get_field(number)
            .map_or(ValueType::Any, |field| field_type(&field, expansion))
    };

    // The JSON mapping treats maps and the well-known types specially. A map entry's value is field
    // 2, and a wrapper's value is field 1.
    match message.full_name().strip_prefix("google.protobuf.") {
        _ if message.is_map_entry() => ValueType::Map(numbered(2).into()),
        Some("Timestamp") => ValueType::Timestamp,
        Some(
            "BoolValue" | "Int32Value" | "UInt32Value" | "Int64Value" | "UInt64Value"
            | "FloatValue" | "DoubleValue" | "StringValue" | "BytesValue",
        ) => numbered(1),
        Some(_) => ValueType::Any,
        None => {
            let fields: Vec<_> = message.fields().collect();
            ValueType::from_fields(
                fields
                    .iter()
                    .map(|field| (field.name(), field_type(field, expansion))),
            )
        }
    }
}

fn field_type(field: &FieldDescriptor, expansion: &mut TypeExpansion<Kind>) -> ValueType {
    let item = value_type(&field.kind(), expansion);
    if field.is_list() {
        ValueType::List(item.into())
    } else {
        item
    }
}
