//! Decodes change records, and hashes their rows in a form that migrations do not change.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash as _, Hasher as _};

use serde_json::{Map, Value};
use tailwater_analytics_api::{ChangeEncoding, ColumnChanges};
use tailwater_client::Record;
use tailwater_schema::{RegisteredSchema, RegistryClient, UnionStyle, split_schema_id};
use twox_hash::XxHash64;

use super::failed;
use super::tally::RowHash;
use crate::Result;

/// The types that count microseconds instead once their column has more digits.
const MILLISECOND_TYPES: [&str; 2] = ["io.debezium.time.Timestamp", "io.debezium.time.Time"];
/// The start of the placeholder for an unchanged value: as text, in Base64, and as numbers.
const PLACEHOLDERS: [&str; 3] = [
    "__debezium_unavailable_value",
    "X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1Z",
    "[95,95,100,101,98,101,122,105,117,109,95",
];

pub(super) type Fields = Map<String, Value>;

/// The content of a record's value.
pub(super) struct Envelope {
    pub(super) op: String,
    pub(super) before: Option<Fields>,
    pub(super) after: Option<Fields>,
    /// Whether it has a placeholder for a value that an update has not changed.
    pub(super) is_partial: bool,
}

/// A `columns` marker.
pub(super) struct ColumnsMarker {
    pub(super) offset: i64,
    pub(super) changes: ColumnChanges,
    pub(super) template: Fields,
}

pub(super) struct RowDecoder {
    encoding: ChangeEncoding,
    registry: Option<RegistryClient>,
    /// The fields that count milliseconds, for each Avro schema.
    millisecond_fields: BTreeMap<i32, Vec<String>>,
    /// The table's current columns, if it has a row.
    columns: Option<BTreeSet<String>>,
}

impl RowDecoder {
    pub(super) fn new(encoding: ChangeEncoding, registry: Option<RegistryClient>) -> Self {
        Self {
            encoding,
            registry,
            millisecond_fields: BTreeMap::new(),
            columns: None,
        }
    }

    /// Decodes a record's value. Returns `None` for a tombstone.
    pub(super) fn envelope(&mut self, record: &Record) -> Result<Option<Envelope>> {
        let Some(bytes) = record.value.as_deref() else {
            return Ok(None);
        };

        let text;
        let mut value: Value;
        let in_milliseconds;
        if self.encoding == ChangeEncoding::Avro {
            let (registered, json) = self.decode_avro(bytes)?;
            let known = self.millisecond_fields.entry(registered.id);
            let find = || avro_millisecond_fields(registered.schema.canonical());
            in_milliseconds = known.or_insert_with(find).clone();
            text = Cow::Owned(json);
            value = serde_json::from_str(&text).map_err(failed)?;
        } else {
            text = String::from_utf8_lossy(bytes);
            value = serde_json::from_str(&text).map_err(failed)?;
            in_milliseconds = json_millisecond_fields(&value["schema"]);
        }
        if self.encoding == ChangeEncoding::Json {
            value = value
                .get_mut("payload")
                .map(Value::take)
                .unwrap_or_default();
        }

        let mut take_row = |name| {
            let Value::Object(mut row) = value.get_mut(name)?.take() else {
                return None;
            };
            for name in &in_milliseconds {
                if let Some(milliseconds) = row.get(name).and_then(Value::as_i64) {
                    row.insert(name.clone(), milliseconds.saturating_mul(1000).into());
                }
            }
            Some(row)
        };
        let before = take_row("before");
        let after = take_row("after");

        let op = value["op"].as_str().unwrap_or_default().to_owned();
        let is_partial = op != "r" && PLACEHOLDERS.iter().any(|start| text.contains(start));
        Ok(Some(Envelope {
            op,
            before,
            after,
            is_partial,
        }))
    }

    /// Returns a value's schema and its JSON. Logical types stay raw, so no decimal is too long.
    fn decode_avro(&self, bytes: &[u8]) -> Result<(RegisteredSchema, String)> {
        let registry = self.registry.as_ref();
        let registry = registry.ok_or_else(|| failed("this instance has no schema registry"))?;
        let split = split_schema_id(bytes, None).ok_or_else(|| failed("a record is not Avro"))?;
        let registered = registry.schema(split.id).map_err(failed)?;
        let json = registered.schema.decode(&split.payload, UnionStyle::Plain);
        Ok((registered, json.map_err(failed)?))
    }

    /// Hashes the record of a row that has been read from the table.
    pub(super) fn source_row(&mut self, record: &Record) -> Result<RowHash> {
        let row = self.envelope(record)?.and_then(|envelope| envelope.after);
        let row = row.ok_or_else(|| failed("a row's record has no `after`"))?;
        self.columns
            .get_or_insert_with(|| row.keys().cloned().collect());
        Ok(self.hash(record, row, &[]))
    }

    /// Hashes a row of `record` as it is after the `markers` that follow the record.
    pub(super) fn hash(
        &self,
        record: &Record,
        mut row: Fields,
        markers: &[ColumnsMarker],
    ) -> RowHash {
        let first_later = markers.partition_point(|marker| marker.offset < record.offset);
        for marker in &markers[first_later..] {
            row = marker.apply(row);
        }

        // A null counts as absent, like a column that was added later. So does a column that was
        // dropped, which a topic without markers does not announce.
        let is_current = |name| self.columns.as_ref().is_none_or(|all| all.contains(name));
        let mut content = 0_u64;
        for (name, value) in &row {
            if !value.is_null() && is_current(name) {
                let mut hasher = XxHash64::default();
                name.hash(&mut hasher);
                hash_value(value, true, &mut hasher);
                content = content.wrapping_add(hasher.finish());
            }
        }

        let key = record.key.as_deref();
        RowHash {
            key: key.map_or(content, |key| XxHash64::oneshot(0, key)),
            content,
        }
    }
}

impl ColumnsMarker {
    fn apply(&self, row: Fields) -> Fields {
        let ColumnChanges {
            dropped,
            renamed,
            filled,
        } = &self.changes;
        let mut migrated = Fields::new();
        for (name, value) in row {
            if !dropped.contains(&name) {
                migrated.insert(renamed.get(&name).cloned().unwrap_or(name), value);
            }
        }
        for name in filled {
            migrated.insert(
                name.clone(),
                self.template.get(name).cloned().unwrap_or_default(),
            );
        }
        migrated
    }
}

fn json_millisecond_fields(schema: &Value) -> Vec<String> {
    let fields = schema["fields"][0]["fields"]
        .as_array()
        .into_iter()
        .flatten();
    let is_in_milliseconds =
        |field: &&Value| MILLISECOND_TYPES.iter().any(|name| field["name"] == *name);
    let names = fields
        .filter(is_in_milliseconds)
        .filter_map(|field| field["field"].as_str());
    names.map(str::to_owned).collect()
}

fn avro_millisecond_fields(schema: &str) -> Vec<String> {
    let schema: Value = serde_json::from_str(schema).unwrap_or_default();
    let fields = schema["fields"][0]["type"][1]["fields"]
        .as_array()
        .into_iter()
        .flatten();
    let is_in_milliseconds = |field: &&Value| {
        let declared = field["type"].to_string();
        MILLISECOND_TYPES
            .iter()
            .any(|name| declared.contains(&format!("\"{name}\"")))
    };
    let names = fields
        .filter(is_in_milliseconds)
        .filter_map(|field| field["name"].as_str());
    names.map(str::to_owned).collect()
}

/// Hashes a value. With `is_column`, a text that holds a JSON document or a time is hashed by its
/// meaning, because the log and a query spell those differently.
fn hash_value(value: &Value, is_column: bool, hasher: &mut XxHash64) {
    match value {
        Value::String(text) if is_column => {
            if text.starts_with(['{', '['])
                && let Ok(document) = serde_json::from_str(text)
            {
                hash_value(&document, false, hasher);
            } else {
                without_trailing_zeros(text).hash(hasher);
            }
        }
        Value::Object(members) => {
            for (name, member) in BTreeMap::from_iter(members) {
                name.hash(hasher);
                hash_value(member, false, hasher);
            }
            members.len().hash(hasher);
        }
        Value::Array(items) => {
            for item in items {
                hash_value(item, false, hasher);
            }
            items.len().hash(hasher);
        }
        Value::Number(number) if number.is_f64() => number.as_f64().map(f64::to_bits).hash(hasher),
        other => other.to_string().hash(hasher),
    }
}

/// Removes the zeros that end the fraction of a time such as `2026-01-02T03:04:05.600Z`, and the
/// `Z`. Returns any other text unchanged.
fn without_trailing_zeros(text: &str) -> &str {
    let is_time = text.as_bytes().get(10) == Some(&b'T') && text.as_bytes().get(16) == Some(&b':');
    match text.strip_suffix('Z').filter(|_| is_time) {
        Some(time) if time.contains('.') => time.trim_end_matches('0').trim_end_matches('.'),
        Some(time) => time,
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(row: Value) -> Fields {
        serde_json::from_value(row).unwrap()
    }

    fn content(row: Value, markers: &[ColumnsMarker]) -> u64 {
        let decoder = RowDecoder::new(ChangeEncoding::Json, None);
        decoder
            .hash(&Record::default(), fields(row), markers)
            .content
    }

    #[test]
    fn old_record_equals_its_row_after_a_migration() {
        let marker = ColumnsMarker {
            offset: 5,
            changes: ColumnChanges {
                dropped: vec!["gone".to_owned()],
                renamed: BTreeMap::from([("a".to_owned(), "b".to_owned())]),
                filled: vec!["flag".to_owned()],
            },
            template: fields(json!({"flag": true})),
        };
        let old = json!({"gone": 1, "a": "2026-01-02T03:04:00Z", "doc": "{\"x\":1}"});
        let new =
            json!({"b": "2026-01-02T03:04:00.000Z", "doc": "{\"x\": 1}", "flag": true, "n": null});

        assert_eq!(content(old, &[marker]), content(new, &[]));
    }

    #[test]
    fn values_that_have_moved_between_columns_differ() {
        assert_ne!(
            content(json!({"a": 1, "b": 2}), &[]),
            content(json!({"a": 2, "b": 1}), &[])
        );
    }
}
