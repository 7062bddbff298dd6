//! Helpers for untrusted JSON text and values, which the rest of the crate shares.
//!
//! [`compact`] limits the nesting of a schema or record before a recursive parser sees it.
//! [`equality_key`] lets `enum`, `const` and `uniqueItems` compare values as strings. [`excerpt`]
//! and the functions after it shorten input that is quoted in error messages.

use serde_json::Value;
use tailwater_schema_format::{DEPTH_MAX, Json, SchemaError, check_limit};

const EXCERPT_BYTES_MAX: usize = 200;

/// JSON text without insignificant whitespace.
pub(crate) struct Compact {
    pub(crate) text: String,
    /// The number of members in all objects, including duplicates.
    pub(crate) members: usize,
}

/// Removes whitespace and limits nesting, without checking the syntax. `depth_name` names the limit
/// in the error.
pub(crate) fn compact(json: &str, depth_name: &'static str) -> Result<Compact, SchemaError> {
    let mut text = String::with_capacity(json.len());
    let mut members = 0;
    let mut depth = 0_usize;
    let mut copied = 0;
    let mut in_string = false;
    let mut escaped = false;

    // Copy the text in runs between whitespace. `copied` is the start of the current run.
    for (position, byte) in json.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'"' => in_string = !in_string,
            _ if in_string => escaped = byte == b'\\',
            // Outside strings, each colon belongs to one member.
            b':' => members += 1,
            b'[' | b'{' => {
                depth += 1;
                check_limit(depth_name, depth, DEPTH_MAX)?;
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            b' ' | b'\t' | b'\r' | b'\n' => {
                text.push_str(&json[copied..position]);
                copied = position + 1;
            }
            _ => {}
        }
    }
    text.push_str(&json[copied..]);
    Ok(Compact { text, members })
}

/// Converts parsed JSON to a `Value`. `Value`'s own parser is avoided because it gives a special
/// meaning to member names such as `$serde_json::private::RawValue`.
pub(crate) fn to_value(json: Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(value),
        Json::Number(value) => Value::Number(value),
        Json::String(value) => Value::String(value),
        Json::Array(items) => items.into_iter().map(to_value).collect(),
        Json::Object(members) => members
            .into_iter()
            .map(|(name, value)| (name, to_value(value)))
            .collect(),
    }
}

/// Counts the members of all objects in a value.
pub(crate) fn count_members(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(count_members).sum(),
        Value::Object(members) => {
            members.len() + members.values().map(count_members).sum::<usize>()
        }
        _ => 0,
    }
}

/// Returns JSON text that is equal for values that JSON Schema considers equal, such as `1` and
/// `1.0`.
pub(crate) fn equality_key(value: &Value) -> String {
    fn normalize(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(normalize),
            Value::Object(members) => members.values_mut().for_each(normalize),
            Value::Number(number) if number.is_f64() => {
                let whole = number.as_f64().filter(|float| float.fract() == 0.0);
                if let Some(integer) =
                    whole.and_then(|float| serde_json::Number::from_i128(float as i128))
                {
                    *number = integer;
                }
            }
            _ => {}
        }
    }

    let mut value = value.clone();
    normalize(&mut value);
    value.sort_all_objects();
    value.to_string()
}

/// Shortens untrusted text for a message.
pub(crate) fn excerpt(text: &str) -> String {
    if text.len() <= EXCERPT_BYTES_MAX {
        text.to_owned()
    } else {
        format!(
            "{}...",
            &text[..text.floor_char_boundary(EXCERPT_BYTES_MAX)]
        )
    }
}

/// Shortens and quotes a name.
pub(crate) fn quote(name: &str) -> String {
    format!("{:?}", excerpt(name))
}

/// Returns a name as one step of a JSON Pointer, with its leading slash.
pub(crate) fn segment(name: &str) -> String {
    format!("/{}", excerpt(name).replace('~', "~0").replace('/', "~1"))
}
