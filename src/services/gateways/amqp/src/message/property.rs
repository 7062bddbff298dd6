//! The conversion between typed AMQP properties and the values of record headers.
//!
//! Header values are text where possible, so that clients of other protocols can read them: the
//! `int` 7 becomes `7`, with the type name `int`. A value without a text form, such as a list,
//! keeps its AMQP encoding and has the type name `encoded`.

use bytes::{Buf, Bytes};
use uuid::Uuid;

use crate::codec::value::{
    BINARY, DOUBLE, FALSE, FLOAT, INTEGER_TYPES, STRING, SYMBOL, TRUE, UUID, Value, put_fixed,
    put_variable,
};

/// An AMQP value in the form of a header's value.
pub(super) struct TypedBytes {
    /// The name of the AMQP type, such as `symbol`.
    pub(super) type_name: &'static str,
    pub(super) bytes: Bytes,
}

/// Returns the type name and the header value of a value that is valid and not null.
pub(super) fn to_header(value: Value<'_>) -> TypedBytes {
    if let Some(integer) = value.typed_integer() {
        return TypedBytes {
            type_name: integer.type_name,
            bytes: integer.number.to_string().into(),
        };
    }

    let mut data = value.data;
    let (type_name, bytes) = match value.kind() {
        STRING => ("string", Bytes::copy_from_slice(data)),
        SYMBOL => ("symbol", Bytes::copy_from_slice(data)),
        BINARY => ("binary", Bytes::copy_from_slice(data)),
        FLOAT => ("float", format!("{:?}", data.get_f32()).into()),
        DOUBLE => ("double", format!("{:?}", data.get_f64()).into()),
        UUID => ("uuid", Uuid::from_u128(data.get_u128()).to_string().into()),
        _ => match value.flag() {
            Ok(flag) => ("boolean", flag.to_string().into()),
            Err(_) => ("encoded", Bytes::copy_from_slice(value.encoded)),
        },
    };
    TypedBytes { type_name, bytes }
}

/// Appends a header value as the named type. Returns `None`, and appends nothing, if it is not of
/// that type.
pub(super) fn put_typed(out: &mut Vec<u8>, type_name: &str, bytes: &[u8]) -> Option<()> {
    let text = || str::from_utf8(bytes).ok();
    match type_name {
        "string" => put_variable(out, STRING, text()?.as_bytes()),
        "symbol" if bytes.is_ascii() => put_variable(out, SYMBOL, bytes),
        "symbol" => return None,
        "binary" => put_variable(out, BINARY, bytes),
        "float" => put_fixed(out, FLOAT, &text()?.parse::<f32>().ok()?.to_be_bytes()),
        "double" => put_fixed(out, DOUBLE, &text()?.parse::<f64>().ok()?.to_be_bytes()),
        "uuid" => put_fixed(out, UUID, text()?.parse::<Uuid>().ok()?.as_bytes()),
        "boolean" => {
            let flag = text()?.parse::<bool>().ok()?;
            out.push(if flag { TRUE } else { FALSE });
        }
        // The value will be inside a map, which is one level of nesting.
        "encoded" => out.extend_from_slice(Value::parse(bytes, 1)?.encoded),
        _ => {
            let integer_type = INTEGER_TYPES
                .iter()
                .find(|candidate| candidate.name == type_name)?;
            let number = text()?.parse::<i128>().ok()?;

            // Check the type's range, so that dropping the high bytes loses nothing.
            let value_count = 1_i128 << (8 * integer_type.bytes);
            let least = if integer_type.is_signed {
                -value_count / 2
            } else {
                0
            };
            if !(least..least + value_count).contains(&number) {
                return None;
            }
            let low_bytes = &number.to_be_bytes()[size_of::<i128>() - integer_type.bytes..];
            put_fixed(out, integer_type.codes[0], low_bytes);
        }
    }
    Some(())
}
