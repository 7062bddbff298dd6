//! jq expressions over records, for `tailwater consume --jq` and transforms.
//!
//! A record is `{topic, partition, offset, timestamp, key, value, headers: [{key, value}]}`. A key
//! or value that is JSON is parsed. Otherwise UTF-8 becomes a string, and other bytes become
//! `{"base64": "..."}`.
//!
//! ```
//! let program = tailwater_jq::Program::new(".value.n + 1", None)?;
//! let input = tailwater_jq::from_record("numbers", 0, &tailwater_client::Record::new(r#"{"n": 1}"#));
//! assert_eq!(tailwater_jq::to_json(&program.run(input).next().unwrap()?), b"2");
//! # Ok::<(), tailwater_jq::JqError>(())
//! ```

mod compiler;
mod error;
mod fields;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use jaq_core::{Ctx, Vars, data};
use jaq_json::{Map, Num, read, write};
use serde::de::IgnoredAny;
use tailwater_client::{Header, Record};

pub use error::JqError;
pub use fields::{Field, FieldSet};
pub use jaq_json::Val;

/// A compiled expression.
pub struct Program {
    filter: compiler::Filter,
    /// The value of `$ENV`.
    variables: Val,
    touched_fields: FieldSet,
}

impl Program {
    /// Compiles an expression whose `$ENV` has `variables`. If `variables` is `None`, the
    /// expression reads the process's environment instead.
    ///
    /// # Errors
    /// The expression is invalid.
    pub fn new(code: &str, variables: Option<Vec<(String, String)>>) -> Result<Self, JqError> {
        let filter = compiler::compile(code, variables.is_none())?;
        let variables = variables.unwrap_or_else(environment).into_iter();
        Ok(Self {
            filter,
            variables: object(variables.map(|(name, value)| (name, value.into()))),
            touched_fields: fields::touched_fields(code),
        })
    }

    /// Returns the fields of a record that the expression can read or change. It behaves the same
    /// for a [`partial_record`] with these fields as for the whole record.
    #[must_use]
    pub fn touched_fields(&self) -> FieldSet {
        self.touched_fields
    }

    /// Returns the results for one input. Nothing limits their number, time or memory.
    pub fn run(&self, input: Val) -> impl Iterator<Item = Result<Val, JqError>> {
        let variables = Vars::new([self.variables.clone()]);
        let context = Ctx::<data::JustLut<Val>>::new(&self.filter.lut, variables);
        self.filter.id.run((context, input)).map(|result| {
            result.map_err(|exception| {
                exception.get_err().map_or_else(
                    |_| JqError::Halted,
                    |error| JqError::Raised(error.to_string()),
                )
            })
        })
    }
}

/// Returns the process's environment variables, except those that are not valid Unicode.
fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn object(members: impl IntoIterator<Item = (impl Into<Bytes>, Val)>) -> Val {
    Val::obj(
        members
            .into_iter()
            .map(|(name, value)| (Val::utf8_str(name), value))
            .collect(),
    )
}

/// Returns a member of an object.
#[must_use]
pub fn member<'a>(object: &'a Val, name: &'static str) -> Option<&'a Val> {
    match object {
        Val::Obj(members) => members.get(&Val::utf8_str(name)),
        _ => None,
    }
}

/// Returns whether bytes are JSON that is not nested so deeply that parsing it could overflow the
/// stack.
fn is_json(bytes: &[u8]) -> bool {
    const DEPTH_MAX: usize = 128;
    // The number of opening brackets is an upper bound on the depth.
    let brackets = bytes
        .iter()
        .filter(|byte| matches!(byte, b'[' | b'{'))
        .count();
    if brackets < DEPTH_MAX {
        serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
    } else {
        // Parsing into a `Value` is slower, but applies serde_json's depth limit.
        serde_json::from_slice::<serde_json::Value>(bytes).is_ok()
    }
}

/// Converts a key, value or header. With `parses_json`, valid JSON is parsed instead of becoming a
/// string.
fn from_bytes(bytes: Option<&Bytes>, parses_json: bool) -> Val {
    let Some(bytes) = bytes else { return Val::Null };
    if str::from_utf8(bytes).is_err() {
        return object([("base64", BASE64_STANDARD.encode(bytes).into())]);
    }
    if parses_json
        && is_json(bytes)
        && let Ok(parsed) = read::parse_single(bytes)
    {
        return parsed;
    }
    Val::utf8_str(bytes.clone())
}

/// Returns the input of an expression for a record.
#[must_use]
pub fn from_record(topic: &str, partition: i32, record: &Record) -> Val {
    partial_record(topic, partition, record, FieldSet::ALL)
}

/// Returns the input of an expression with only some `fields` of a record. If any is left out, the
/// object also has a member whose key is null, which stands for the rest of the record.
#[must_use]
pub fn partial_record(topic: &str, partition: i32, record: &Record, fields: FieldSet) -> Val {
    let number = |value: i64| Val::Num(Num::from_integral(value));
    let header = |header: &Header| {
        object([
            ("key", from_bytes(Some(&header.key), false)),
            ("value", from_bytes(header.value.as_ref(), false)),
        ])
    };

    let mut members = Map::default();
    for field in Field::ALL {
        if !fields.contains(field) {
            continue;
        }
        let value = match field {
            Field::Topic => topic.to_owned().into(),
            Field::Partition => number(partition.into()),
            Field::Offset => number(record.offset),
            Field::Timestamp => number(record.timestamp),
            Field::Key => from_bytes(record.key.as_ref(), true),
            Field::Value => from_bytes(record.value.as_ref(), true),
            Field::Headers => record.headers.iter().map(header).collect(),
        };
        members.insert(Val::utf8_str(field.name()), value);
    }

    if fields != FieldSet::ALL {
        members.insert(Val::Null, Val::Null);
    }
    Val::obj(members)
}

/// The members of an object that stands for a record.
#[derive(Default)]
pub struct RecordMembers<'a> {
    values: [Option<&'a Val>; Field::ALL.len()],
    /// Whether the object stems from a [`partial_record`], and so has all fields that were left out
    /// of that.
    pub is_partial: bool,
}

impl<'a> RecordMembers<'a> {
    /// Returns the members of `value`, or `None` unless it is an object with only a record's fields.
    #[must_use]
    pub fn of(value: &'a Val) -> Option<Self> {
        let Val::Obj(object) = value else {
            return None;
        };

        let mut members = Self::default();
        for (key, value) in object.iter() {
            match key {
                Val::Null => members.is_partial = true,
                Val::TStr(name) => members.values[Field::named(name)? as usize] = Some(value),
                _ => return None,
            }
        }
        Some(members)
    }

    /// Returns a member, if the object has it.
    #[must_use]
    pub fn get(&self, field: Field) -> Option<&'a Val> {
        self.values[field as usize]
    }
}

/// Returns a value as compact JSON, which jq extends with `NaN` and `Infinity`.
#[must_use]
pub fn to_json(value: &Val) -> Vec<u8> {
    let mut json = Vec::new();
    write::write(&mut json, &write::Pp::default(), 0, value).expect("writing to a vector succeeds");
    json
}

/// Returns the bytes of a key, value or header: none for null, the content of a string or of
/// `{"base64": ..}`, or else JSON.
///
/// # Errors
/// The value has invalid Base64, or something that JSON lacks.
pub fn to_bytes(value: &Val) -> Result<Option<Bytes>, JqError> {
    let bytes = match (value, member(value, "base64")) {
        (Val::Null, _) => return Ok(None),
        (Val::TStr(text) | Val::BStr(text), _) => Bytes::clone(text),
        (Val::Obj(members), Some(Val::TStr(text))) if members.len() == 1 => BASE64_STANDARD
            .decode(&**text)
            .map_err(JqError::InvalidBase64)?
            .into(),
        _ => {
            let json = to_json(value);
            if !is_json(&json) {
                return Err(JqError::NotJson);
            }
            json.into()
        }
    };
    Ok(Some(bytes))
}
