//! Interprets records as changes to the row with their key, for tables that keep one row for each
//! key.
//!
//! [`ChangeDecoder::decode`] classifies a record as an upsert, a delete or a truncate. The value is
//! a plain row, a tombstone, or an *envelope*: Debezium's change event with `op`, `source`,
//! `before` and `after`. Kafka Connect's JSON converter may put any of them in a *wrapper* with
//! `schema` and `payload`:
//!
//! ```text
//!   {"schema": {...}, "payload": {"op": "u", "source": {...}, "after": {"id": 7}}}
//!   ^ wrapper                    ^ envelope                            ^ row
//! ```
//!
//! The operations are `r` (read in a snapshot), `c` (create), `u` (update), `d` (delete) and `t`
//! (truncate). [`RowReader`] returns the fields of the row itself.
//!
//! PostgreSQL does not log a large (TOAST) value that an update leaves unchanged. The event then
//! has a *placeholder* in that field, and the row keeps its previous value.
//!
//! See "Data change events" in
//! <https://debezium.io/documentation/reference/stable/connectors/postgresql.html>.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::Deserializer as _;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tailwater_schema::{ValueType, schema_id_header, split_schema_id, subject_name};
use tailwater_source::{DecodedValue, Record, RegistryClient, SourceError, ValueDecoder};

use crate::connect::{self, LogicalTypes, ZonelessType};
use crate::error::excerpt;
use crate::inference::latest_schema;
use crate::rules::RawMembers;
use crate::scalar;

const PLACEHOLDER: &str = "__debezium_unavailable_value";
/// The header of the insert that follows the delete when a primary key changes.
const OLD_KEY_HEADER: &str = "__debezium.oldkey";

/// The header that lists the unchanged fields. This project's own change data capture adds it if a
/// real value in the row happens to look like the placeholder.
const UNCHANGED_HEADER: &str = "__tailwater.unchanged";

/// The forms of an unchanged TOAST value: text, bytes, arrays of text, bytes, integers and UUIDs,
/// and `hstore`.
static PLACEHOLDERS: LazyLock<[Value; 8]> = LazyLock::new(|| {
    let bytes = BASE64_STANDARD.encode(PLACEHOLDER);
    let map = json!({PLACEHOLDER: PLACEHOLDER});
    // The name-based UUID (version 3) of the placeholder.
    let uuid = "b68a35a7-17ad-35b3-af2a-ae46edb4545a";
    [
        json!(PLACEHOLDER),
        json!(bytes),
        json!([PLACEHOLDER]),
        json!([bytes]),
        json!(PLACEHOLDER.as_bytes()),
        json!([uuid]),
        json!(map.to_string()),
        map,
    ]
});

/// Returns whether a field's value is one of the [`PLACEHOLDERS`].
fn is_placeholder(json: &RawValue) -> bool {
    /// Every form of the placeholder is shorter than this.
    const BYTES_LIMIT: usize = 256;

    let text = json.get();
    (PLACEHOLDER.len()..BYTES_LIMIT).contains(&text.len())
        && text
            .parse()
            .is_ok_and(|value| PLACEHOLDERS.contains(&value))
}

/// Returns the strings in JSON that are valid Base64. Splitting at the quotes leaves the strings at
/// every second position.
fn base64_strings(json: &RawValue) -> impl Iterator<Item = &str> {
    let strings = json.get().split('"').skip(1).step_by(2);
    strings.filter(|text| !text.is_empty() && BASE64_STANDARD.decode(text).is_ok())
}

/// Returns whether JSON contains short, padded Base64, which is how Connect encodes a decimal.
fn resembles_decimal(json: &RawValue) -> bool {
    /// The length of 38 digits in Base64.
    const CHARS_MAX: usize = 24;
    json.get().contains("=\"")
        && base64_strings(json).any(|text| text.ends_with('=') && text.len() <= CHARS_MAX)
}

/// The effect of a record on a table. A key is the text of the column [`KEY`](crate::KEY).
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// Inserts or replaces a row.
    Upsert {
        /// The row's key.
        key: String,
        /// The top-level fields whose values are not in the record, because they have not changed.
        unchanged: Vec<String>,
        /// The row's previous key, if that has changed.
        old_key: Option<String>,
    },
    /// Deletes the row with this key, if there is one.
    Delete(String),
    /// Deletes all rows.
    Truncate,
}

impl Change {
    /// Returns whether a record is the delete or the tombstone that precedes the insert when a
    /// primary key changes.
    #[must_use]
    pub fn moves_row(record: &Record) -> bool {
        header(record, "__debezium.newkey").is_some()
    }
}

/// The parts of a key or value.
pub(crate) struct Parts<'a> {
    /// The schema in the wrapper of Connect's JSON converter.
    pub(crate) schema: Option<&'a str>,
    /// The content of that wrapper, or everything.
    pub(crate) payload: &'a [u8],
    /// The operation, if the payload is an envelope.
    pub(crate) operation: Option<&'a str>,
    /// The envelope's `source`.
    source: Option<&'a str>,
    /// The new row, if there is one.
    pub(crate) row: Option<&'a [u8]>,
}

impl<'a> Parts<'a> {
    /// Returns the positions of the row's fields that have a placeholder for an unchanged value, as
    /// opposed to real data that looks like a placeholder.
    fn unchanged(&self, row: &[(&RawValue, &RawValue)], record: &Record) -> BTreeSet<usize> {
        let mut placeholders = BTreeSet::new();
        for (position, (_, json)) in row.iter().enumerate() {
            if is_placeholder(json) {
                placeholders.insert(position);
            }
        }

        // A new row has no previous values, and MySQL logs all values. In both cases, what looks
        // like a placeholder is real data. The insert after a change of the primary key does not
        // count as a new row.
        let is_new =
            matches!(self.operation, Some("r" | "c")) && header(record, OLD_KEY_HEADER).is_none();
        let is_mysql = |source: &str| {
            source.parse::<Value>().is_ok_and(|source| {
                matches!(source["connector"].as_str(), Some("mysql" | "mariadb"))
            })
        };
        if placeholders.is_empty() || is_new || self.source.is_some_and(is_mysql) {
            return BTreeSet::new();
        }

        // If a header lists the unchanged fields, the other placeholders are real values.
        let Some(listed) = listed_unchanged(record) else {
            return placeholders;
        };
        let mut named = BTreeSet::new();
        for &position in &placeholders {
            let (name, _) = row[position];
            if listed.contains(&unquote(name)) {
                named.insert(position);
            }
        }

        // If a listed field was not found, a transform may have renamed it. The list is not
        // reliable then, so fall back to all placeholders.
        if named.len() < listed.len() {
            placeholders
        } else {
            named
        }
    }

    /// Returns the names of the fields that [`Self::unchanged`] finds.
    fn unchanged_names(&self, row: &[(&RawValue, &RawValue)], record: &Record) -> Vec<String> {
        let positions = self.unchanged(row, record);
        positions
            .into_iter()
            .map(|position| unquote(row[position].0))
            .collect()
    }

    /// Splits a key or value. Anything that is neither a wrapper nor an envelope is the row itself.
    pub(crate) fn new(mut payload: &'a [u8]) -> Self {
        let parse =
            |json| serde_json::from_slice::<BTreeMap<&str, &RawValue>>(json).unwrap_or_default();
        let mut members = parse(payload);

        // Remove Connect's wrapper, which has exactly the members `schema` and `payload`.
        let mut schema = None;
        if members.len() == 2
            && let Some(&declared) = members.get("schema")
            && let Some(&content) = members.get("payload")
            && (declared.get() == "null"
                || declared.get().starts_with('{') && declared.get().contains("\"type\""))
        {
            schema = Some(declared.get());
            payload = content.get().as_bytes();
            members = parse(payload);
        }

        // An envelope has `op` and `source`, and a row image unless it is a truncate.
        let member = |name| members.get(name).map(|&json| json.get());
        let has_source = member("source").is_some_and(|json| json.starts_with('{'));
        let has_image = member("after").is_some() || member("before").is_some();
        let operation = member("op")
            .and_then(|json| serde_json::from_str::<&str>(json).ok())
            .filter(|&operation| has_source && (operation == "t" || has_image));

        let row = if operation.is_some() {
            member("after")
                .filter(|json| json.starts_with('{'))
                .map(str::as_bytes)
        } else if schema.is_some() && payload == b"null" {
            // A wrapper around null is a tombstone.
            None
        } else {
            Some(payload)
        };
        Self {
            schema: schema.filter(|json| *json != "null"),
            payload,
            operation,
            source: operation.and(member("source")),
            row,
        }
    }
}

/// Returns the field names in the record's [`UNCHANGED_HEADER`], if it has that header.
fn listed_unchanged(record: &Record) -> Option<BTreeSet<String>> {
    serde_json::from_slice(header(record, UNCHANGED_HEADER)?).ok()
}

/// Rejects a record if one of its `unchanged` fields is missing from the record's header of
/// unchanged fields. Such a field may have a real value that looks like the placeholder. A record
/// without the header always passes.
pub fn check_unchanged<'a>(
    record: &Record,
    unchanged: impl IntoIterator<Item = &'a String>,
) -> Result<(), SourceError> {
    let Some(listed) = listed_unchanged(record) else {
        return Ok(());
    };
    match unchanged.into_iter().find(|name| !listed.contains(*name)) {
        Some(name) => undecodable(&format!(
            "cannot tell whether field {name:.100} is unchanged: a step that renames or removes a \
             field must also do so in the header {UNCHANGED_HEADER}"
        )),
        None => Ok(()),
    }
}

/// Returns the JSON of an object's names and values, in order. Other JSON has no members.
pub(crate) fn members(json: &[u8]) -> Vec<(&RawValue, &RawValue)> {
    serde_json::Deserializer::from_slice(json)
        .deserialize_map(RawMembers)
        .unwrap_or_default()
}

pub(crate) fn unquote(name: &RawValue) -> String {
    serde_json::from_str(name.get()).unwrap_or_default()
}

/// Returns a row's identity: the key without Connect's wrapper, as text.
fn key_text(key: &[u8]) -> String {
    let mut text = Vec::new();
    scalar::write_as_text(Parts::new(key).payload, &mut text);
    String::from_utf8(text).expect("other bytes are written in hexadecimal")
}

fn undecodable<T>(reason: &str) -> Result<T, SourceError> {
    Err(SourceError::Undecodable(reason.to_owned()))
}

/// A classifier of one topic's records. It blocks while it requests a schema.
///
/// ```
/// use tailwater_source::Record;
/// use tailwater_table::{Change, ChangeDecoder};
///
/// let record = Record::new(r#"{"op": "d", "source": {}, "after": null}"#).with_key("7");
/// let change = ChangeDecoder::new("orders", None, false).decode(&record)?;
/// assert_eq!(change, Change::Delete("7".to_owned()));
/// # Ok::<(), tailwater_source::SourceError>(())
/// ```
#[derive(Debug)]
pub struct ChangeDecoder {
    registry: Option<RegistryClient>,
    key_subject: String,
    /// Whether keys have schemas, once that is known. A binary key can look as if it had a schema
    /// ID.
    decodes_keys: Option<bool>,
    keys: ValueDecoder,
    values: ValueDecoder,
    suspected_decimal: Option<String>,
    /// Whether the last decoded record was an envelope.
    was_envelope: bool,
    /// Whether the snapshot rows and inserts of a table without a key get their offset as the key.
    /// The updates and deletes of such a table are still rejected.
    pub appends_keyless_rows: bool,
}

impl ChangeDecoder {
    /// Creates a decoder. Keys are decoded with their schemas if `decodes_keys` is set or the
    /// subject `TOPIC-key` exists, so that a new schema ID does not change a row's identity.
    #[must_use]
    pub fn new(topic: &str, registry: Option<RegistryClient>, decodes_keys: bool) -> Self {
        Self {
            key_subject: subject_name(topic, true),
            decodes_keys: decodes_keys.then_some(true),
            keys: ValueDecoder::new(registry.clone()),
            values: ValueDecoder::new(registry.clone()),
            registry,
            suspected_decimal: None,
            was_envelope: false,
            appends_keyless_rows: false,
        }
    }

    /// Returns the first field that had short, padded Base64 in a change event without a schema.
    /// The field is probably a decimal, whose scale only a schema could tell.
    #[must_use]
    pub fn suspected_decimal(&self) -> Option<&str> {
        self.suspected_decimal.as_deref()
    }

    /// Returns what a record does.
    ///
    /// # Errors
    /// [`SourceError::Undecodable`] if the record is malformed or has no key, and otherwise
    /// [`SourceError::Registry`].
    pub fn decode(&mut self, record: &Record) -> Result<Change, SourceError> {
        self.was_envelope = false;
        let Some(value) = self.values.value(record)? else {
            return self.key(record).map(Change::Delete);
        };

        // Debezium's operations are truncate, delete, snapshot read, create and update.
        let parts = Parts::new(&value.bytes);
        self.was_envelope = parts.operation.is_some();
        let row = match (parts.operation, parts.row) {
            (Some("t"), _) if record.key.is_none() => return Ok(Change::Truncate),
            (Some("d"), _) | (None, None) => return self.key(record).map(Change::Delete),
            (Some("r" | "c" | "u") | None, Some(row)) => members(row),
            (Some("r" | "c" | "u"), None) => {
                return undecodable("the change event has no object in `after`");
            }
            (Some(other), _) => {
                return undecodable(&format!(
                    "cannot merge a change event with the operation {:?}",
                    excerpt(other.as_bytes())
                ));
            }
        };

        let has_schema = value.schema.is_some() || parts.schema.is_some();
        if parts.operation.is_some() && !has_schema && self.suspected_decimal.is_none() {
            let found = row.iter().find(|(_, json)| resembles_decimal(json));
            self.suspected_decimal = found.map(|(name, _)| unquote(name));
        }

        let unchanged = parts.unchanged_names(&row, record);
        check_unchanged(record, &unchanged)?;

        let is_insert = matches!(parts.operation, Some("r" | "c"));
        let key = if self.appends_keyless_rows && is_insert && record.key.is_none() {
            format!("offset {}", record.offset)
        } else {
            self.key(record)?
        };
        Ok(Change::Upsert {
            key,
            unchanged,
            old_key: header(record, OLD_KEY_HEADER).map(key_text),
        })
    }

    /// Returns whether a record of any topic is a [`Change::Truncate`].
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn is_truncate(&mut self, record: &Record) -> Result<bool, SourceError> {
        if record.key.is_some() || record.value.is_none() {
            return Ok(false);
        }
        match self.decode(record) {
            Ok(change) => Ok(change == Change::Truncate),
            Err(SourceError::Undecodable(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the fields in which a record of any topic has the placeholder for an unchanged
    /// value.
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn unchanged_fields(&mut self, record: &Record) -> Result<Vec<String>, SourceError> {
        /// The first bytes of each form of the placeholder: as text, in Base64, as a UUID, as a
        /// JSON array of integers, and as an Avro array of integers. A record that has none of them
        /// need not be decoded.
        const STARTS: [&[u8; 4]; 5] = [b"__de", b"X19k", b"b68a", b"[95,", b"\xbe\x01\xbe\x01"];
        let bytes = record.value.as_deref().unwrap_or_default();
        let is_likely = bytes
            .windows(4)
            .any(|window| STARTS.iter().any(|start| window == *start));
        if !is_likely {
            return Ok(Vec::new());
        }

        let value = match self.values.value(record) {
            Ok(Some(value)) => value,
            Ok(None) | Err(SourceError::Undecodable(_)) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let parts = Parts::new(&value.bytes);
        let row = members(parts.row.unwrap_or_default());
        Ok(parts.unchanged_names(&row, record))
    }

    /// Returns the names of the fields in the key of `last`, separated by commas and cut at 1,000
    /// characters. `last` is the latest result of [`Self::decode`]. Returns `None` unless that
    /// change came from an envelope and has a key.
    #[must_use]
    pub fn primary_key_columns(&self, last: &Change) -> Option<String> {
        if !self.was_envelope {
            return None;
        }
        let (Change::Upsert { key, .. } | Change::Delete(key)) = last else {
            return None;
        };
        let names = Vec::from_iter(members(key.as_bytes()).iter().map(|(name, _)| name.get()));
        Some(format!("{:.1000}", names.join(", ")))
    }

    /// Returns the bytes of a record's key that are not part of its row's identity: a schema ID, or
    /// Connect's wrapper.
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn key_framing(&mut self, record: &Record) -> Result<Vec<u8>, SourceError> {
        let key = record.key.as_deref().unwrap_or_default();
        if self.decodes_key(key, record)?
            && let Some(split) = split_schema_id(key, header(record, schema_id_header(true)))
        {
            return Ok(split.id.to_be_bytes().into());
        }

        // The payload is a slice of the key, so the wrapper is the bytes before and after it.
        let payload = Parts::new(key).payload;
        let (before, rest) = key.split_at(payload.as_ptr().addr() - key.as_ptr().addr());
        Ok([before, &rest[payload.len()..]].concat())
    }

    /// Returns whether keys are decoded with schemas. Asks the registry once, at the first key that
    /// seems to have a schema ID.
    fn decodes_key(&mut self, key: &[u8], record: &Record) -> Result<bool, SourceError> {
        if self.decodes_keys.is_none()
            && split_schema_id(key, header(record, schema_id_header(true))).is_some()
        {
            self.decodes_keys =
                Some(latest_schema(self.registry.as_ref(), &self.key_subject)?.is_some());
        }
        Ok(self.decodes_keys == Some(true))
    }

    fn key(&mut self, record: &Record) -> Result<String, SourceError> {
        let Some(key) = &record.key else {
            return undecodable(
                "the record has no key, which --mode merge needs (give its table a primary key, \
                 or copy its topic with a sink that has --mode append)",
            );
        };
        let decoded = if self.decodes_key(key, record)? {
            self.keys.key(record)?
        } else {
            None
        };
        Ok(key_text(
            decoded.as_ref().map_or(key, |decoded| &decoded.bytes),
        ))
    }
}

/// Returns the value of the record's last header with this name.
pub(crate) fn header<'a>(record: &'a Record, name: &str) -> Option<&'a [u8]> {
    record
        .headers
        .iter()
        .rfind(|header| header.key == name)?
        .value
        .as_deref()
}

/// The top-level fields of a key, or of the new row in a value.
#[derive(Debug, Default)]
pub struct RowFields {
    /// The `op` of a change event, or `d` for a tombstone.
    pub operation: Option<String>,
    /// The JSON of each field, with readable decimals and times, or `None` if a change event leaves
    /// it unchanged.
    pub fields: BTreeMap<String, Option<String>>,
    /// The whole key or value as JSON, if it has no fields and is valid UTF-8. Plain text without a
    /// schema or wrapper becomes a JSON string.
    pub scalar: Option<String>,
    /// Whether the key or value has a schema or is a change event. If so, a database's JSON column
    /// appears in it as a string.
    pub is_typed: bool,
    /// The fields that no schema describes.
    pub undeclared: BTreeSet<String>,
    /// The fields that are bit strings in Base64.
    pub bits: BTreeSet<String>,
    /// The original Base64 text of each value that the schema declares as a decimal.
    pub encoded_decimals: BTreeSet<String>,
}

/// A reader of [`RowFields`]. It blocks while it requests a schema, and fails like
/// [`ChangeDecoder::decode`].
#[derive(Debug)]
pub struct RowReader {
    keys: ValueDecoder,
    key_rows: RowExtractor,
    values: ValueDecoder,
    value_rows: RowExtractor,
}

impl RowReader {
    /// Creates a reader.
    #[must_use]
    pub fn new(registry: Option<RegistryClient>) -> Self {
        Self {
            keys: ValueDecoder::new(registry.clone()),
            key_rows: RowExtractor::default(),
            values: ValueDecoder::new(registry),
            value_rows: RowExtractor::default(),
        }
    }

    /// Reads a record's key.
    pub fn key(&mut self, record: &Record) -> Result<RowFields, SourceError> {
        let key = self.keys.key(record)?;
        Ok(self.key_rows.fields(record, key.as_ref()))
    }

    /// Reads a record's value.
    pub fn value(&mut self, record: &Record) -> Result<RowFields, SourceError> {
        let value = self.values.value(record)?;
        Ok(self.value_rows.fields(record, value.as_ref()))
    }
}

/// An extractor of the row inside a value's wrapper and envelope. It also converts Connect's
/// *logical types*, such as a decimal in Base64 or a date as a number of days, to readable JSON. It
/// caches what the last value's schema declares.
#[derive(Debug, Default)]
pub(crate) struct RowExtractor {
    schema_id: Option<i32>,
    connect_schema: Option<String>,
    is_envelope: bool,
    logical: LogicalTypes,
    /// The type of the last row, if it had a Connect schema.
    pub(crate) connect_type: Option<ValueType>,
    /// Whether the caller has accepted the last schema.
    pub(crate) is_checked: bool,
    /// The fields whose times and intervals stay numbers.
    numeric_fields: Vec<String>,
}

impl RowExtractor {
    /// Creates an extractor that leaves the times and intervals in `numeric_fields` as numbers.
    pub(crate) fn new(numeric_fields: Vec<String>) -> Self {
        Self {
            numeric_fields,
            ..Self::default()
        }
    }

    /// Returns the fields of the last row that have a [`ZonelessType`].
    pub(crate) fn zoneless(&self) -> impl Iterator<Item = (&str, ZonelessType)> {
        self.logical.zoneless(self.is_envelope)
    }

    /// Returns the new row, in which unchanged fields are null, or `None` if the value has none.
    pub(crate) fn extract<'a>(
        &mut self,
        record: &Record,
        mut value: DecodedValue<'a>,
    ) -> Option<DecodedValue<'a>> {
        let parts = Parts::new(&value.bytes);
        let row = parts.row?;
        self.use_schema(&value, &parts);
        let members = members(row);
        let unchanged = parts.unchanged(&members, record);

        let is_plain = members.is_empty() || (self.logical.is_empty() && unchanged.is_empty());
        if is_plain {
            value.bytes = Cow::Owned(row.to_vec());
            return Some(value);
        }

        // Rebuild the object with nulls for placeholders, and with logical types converted.
        let mut rewritten = Vec::with_capacity(members.len());
        for (position, (name, json)) in members.into_iter().enumerate() {
            if unchanged.contains(&position) {
                rewritten.push(format!("{name}:null"));
            } else {
                let converted = self.logical.convert(&unquote(name), json.get());
                let json = converted.as_deref().unwrap_or(json.get());
                rewritten.push(format!("{name}:{json}"));
            }
        }
        value.bytes = Cow::Owned(format!("{{{}}}", rewritten.join(",")).into_bytes());
        Some(value)
    }

    /// Describes the fields of a decoded key or value. `None` is a tombstone.
    fn fields(&mut self, record: &Record, value: Option<&DecodedValue<'_>>) -> RowFields {
        let Some(value) = value else {
            return RowFields {
                operation: Some("d".to_owned()),
                ..RowFields::default()
            };
        };

        let parts = Parts::new(&value.bytes);
        self.use_schema(value, &parts);
        let members = members(parts.row.unwrap_or_default());
        let unchanged = parts.unchanged(&members, record);
        let declared = match &self.connect_type {
            Some(ValueType::Struct(fields)) => {
                fields.iter().map(|(name, _)| name.as_str()).collect()
            }
            _ => BTreeSet::new(),
        };

        // A value that has neither an operation nor a row is a wrapped tombstone.
        let operation = match (parts.operation, parts.row) {
            (None, None) => Some("d"),
            (operation, _) => operation,
        };
        let mut row = RowFields {
            operation: operation.map(str::to_owned),
            is_typed: value.schema.is_some() || parts.schema.is_some() || parts.operation.is_some(),
            ..RowFields::default()
        };

        for (position, (name, json)) in members.iter().enumerate() {
            let name = unquote(name);
            if value.schema.is_none() && !declared.contains(name.as_str()) {
                row.undeclared.insert(name.clone());
            }
            if self.logical.is_decimal(&name) {
                row.encoded_decimals
                    .extend(base64_strings(json).map(str::to_owned));
            }
            if self.logical.is_bits(&name) {
                row.bits.insert(name.clone());
            }

            if unchanged.contains(&position) {
                row.fields.insert(name, None);
            } else {
                let converted = self.logical.convert_except_intervals(&name, json.get());
                row.fields.insert(
                    name,
                    Some(converted.unwrap_or_else(|| json.get().to_owned())),
                );
            }
        }

        // A scalar is already JSON if a schema decoded it or it was in a wrapper. Quote other text.
        if members.is_empty()
            && let Some(bytes) = parts.row
            && let Ok(text) = str::from_utf8(bytes)
        {
            let is_json = value.schema.is_some() || parts.payload.len() < value.bytes.len();
            row.scalar = Some(if is_json {
                text.to_owned()
            } else {
                json!(text).to_string()
            });
        }
        row
    }

    /// Reads the logical types of a value's schema, unless the previous value had the same schema.
    fn use_schema(&mut self, value: &DecodedValue<'_>, parts: &Parts<'_>) {
        let schema_id = value.schema.as_ref().map(|writer| writer.id);
        let is_envelope = parts.operation.is_some();
        let is_cached = schema_id == self.schema_id
            && parts.schema == self.connect_schema.as_deref()
            && is_envelope == self.is_envelope;
        if is_cached {
            return;
        }

        *self = Self {
            schema_id,
            connect_schema: parts.schema.map(str::to_owned),
            is_envelope,
            ..Self::new(std::mem::take(&mut self.numeric_fields))
        };
        if let Some(Ok(schema)) = parts.schema.map(str::parse) {
            self.logical = LogicalTypes::of_connect(&schema, is_envelope);
            self.logical.keep_numbers(&self.numeric_fields);
            self.connect_type = Some(self.row_type(connect::value_type(&schema)))
                .filter(|row_type| matches!(row_type, ValueType::Struct(_)));
        } else if let Some(Ok(schema)) = value
            .schema
            .as_ref()
            .map(|writer| writer.schema.canonical().parse())
        {
            self.logical = LogicalTypes::of_avro(&schema, is_envelope);
            self.logical.keep_numbers(&self.numeric_fields);
        }
    }

    /// Converts the declared type of the last value to that of its row.
    pub(crate) fn row_type(&self, declared: ValueType) -> ValueType {
        let mut row = match declared {
            ValueType::Struct(fields) if self.is_envelope => {
                let after = fields.into_iter().find(|(name, _)| name == "after");
                after.map(|(_, row)| row).unwrap_or_default()
            }
            other => other,
        };
        self.logical.declare(&mut row);
        row
    }
}
