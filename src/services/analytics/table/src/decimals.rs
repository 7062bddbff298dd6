//! Makes the decimals in Debezium's change events readable for SQL queries.
//!
//! Kafka Connect's JSON converter puts an event in a *wrapper* with `schema` and `payload`. The
//! payload is an *envelope*, which has the old and the new row (the *row images*) in `before` and
//! `after`. A decimal there is its unscaled value in Base64, and its scale is only in the schema.
//! [`DecimalDecoder`] replaces each with a JSON number: `"BNI="` with the scale 2 becomes `12.34`.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use tailwater_schema::ValueType;

use crate::change::{members, unquote};
use crate::connect::{self, LogicalTypes};

const WRAPPER_START: &[u8] = br#"{"schema":"#;
const ROWS: [&str; 2] = ["before", "after"];

/// A converter of the decimals in `payload.before` and `payload.after`, which caches what the last
/// value's schema declares.
#[derive(Debug, Default)]
pub(crate) struct DecimalDecoder {
    schema: Option<String>,
    decimals: LogicalTypes,
    /// The type that the schema declares for the whole value, until the caller takes it. Unlike a
    /// type inferred from values, it also covers fields that are always null, such as `before` in a
    /// snapshot.
    pub(crate) value_type: ValueType,
}

impl DecimalDecoder {
    /// Returns a value with readable decimals, or `None` if it has none.
    #[inline]
    pub(crate) fn decode(&mut self, json: &[u8]) -> Option<Vec<u8>> {
        self.replace(json, LogicalTypes::convert)
    }

    /// Like [`Self::decode`], but replaces decimals with nulls, from which no type is inferred.
    pub(crate) fn erase(&mut self, json: &[u8]) -> Option<Vec<u8>> {
        self.replace(json, |decimals, field, json| {
            decimals.convert(field, json).map(|_| "null".to_owned())
        })
    }

    /// Replaces each field of the row images for which `convert` returns text. Returns `None`
    /// unless the value is a Connect wrapper whose schema has decimals.
    fn replace(
        &mut self,
        json: &[u8],
        convert: fn(&LogicalTypes, &str, &str) -> Option<String>,
    ) -> Option<Vec<u8>> {
        let rest = json.strip_prefix(WRAPPER_START)?.trim_ascii_start();
        let is_cached = self
            .schema
            .as_ref()
            .is_some_and(|schema| rest.starts_with(schema.as_bytes()));

        // Skip parsing if the value starts with the cached schema, and that schema has no decimals.
        if is_cached && self.decimals.is_empty() {
            return None;
        }
        let wrapper: BTreeMap<&str, &RawValue> = serde_json::from_slice(json).ok()?;
        if !is_cached {
            *self = Self::new(wrapper.get("schema")?.get());
        }
        let payload = wrapper.get("payload")?;
        if self.decimals.is_empty() {
            return None;
        }
        let rows = members(payload.get().as_bytes())
            .into_iter()
            .filter(|(name, _)| ROWS.contains(&unquote(name).as_str()));

        // Copy the JSON piece by piece, with the replacements in between. Each value is a slice of
        // `json`, so its address gives its position.
        let mut replaced = Vec::with_capacity(json.len());
        let mut copied = 0;
        for (name, value) in rows.flat_map(|(_, row)| members(row.get().as_bytes())) {
            if let Some(text) = convert(&self.decimals, &unquote(name), value.get()) {
                let start = value.get().as_ptr().addr() - json.as_ptr().addr();
                replaced.extend_from_slice(&json[copied..start]);
                replaced.extend_from_slice(text.as_bytes());
                copied = start + value.get().len();
            }
        }
        replaced.extend_from_slice(&json[copied..]);
        Some(replaced)
    }

    /// Creates a decoder for the Connect schema in `text`. Only an envelope's schema declares
    /// anything.
    fn new(text: &str) -> Self {
        let schema = text.parse().unwrap_or_default();
        let mut decoder = Self {
            schema: Some(text.to_owned()),
            ..Self::default()
        };

        if let ValueType::Struct(mut envelope) = as_json(connect::value_type(&schema))
            && envelope.iter().any(|(name, _)| name == "after")
        {
            decoder.decimals = LogicalTypes::of_connect(&schema, true).into_decimals();
            for (_, row) in envelope
                .iter_mut()
                .filter(|(name, _)| ROWS.contains(&name.as_str()))
            {
                decoder.decimals.declare(row);
            }
            decoder.value_type =
                ValueType::Struct(vec![("payload".to_owned(), ValueType::Struct(envelope))]);
        }
        decoder
    }
}

/// Converts a declared type to the type that its values have in JSON. For example, bytes are
/// strings there.
fn as_json(declared: ValueType) -> ValueType {
    match declared {
        ValueType::Bytes => ValueType::String,
        ValueType::Float32 => ValueType::Float64,
        ValueType::Map(_) => ValueType::Any,
        ValueType::List(item) => ValueType::List(as_json(*item).into()),
        ValueType::Struct(fields) => ValueType::Struct(
            fields
                .into_iter()
                .map(|(name, field)| (name, as_json(field)))
                .collect(),
        ),
        other => other,
    }
}
