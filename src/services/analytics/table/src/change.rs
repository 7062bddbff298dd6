//! Records as changes to the row with their key: Debezium's envelopes, or plain values and tombstones.
//!
//! See "Data change events" in <https://debezium.io/documentation/reference/stable/connectors/postgresql.html>.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::Deserializer as _;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tailwater_schema::{ValueType, schema_id_header, split_schema_id, subject_name};
use tailwater_source::{DecodedValue, Record, RegistryClient, SourceError, ValueDecoder};

use crate::connect::{self, LogicalTypes};
use crate::error::excerpt;
use crate::inference::latest_schema;
use crate::rules::RawMembers;
use crate::scalar;

const PLACEHOLDER: &str = "__debezium_unavailable_value";
/// The header of the insert that follows the delete when a primary key changes.
const OLD_KEY_HEADER: &str = "__debezium.oldkey";

/// The header with the names of the unchanged fields, which a capture adds if a real value looks like the placeholder.
const UNCHANGED_HEADER: &str = "__tailwater.unchanged";

/// The forms of an unchanged TOAST value: text, bytes, arrays of text, bytes, integers and UUIDs, and `hstore`.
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

fn is_placeholder(json: &RawValue) -> bool {
    (PLACEHOLDER.len()..256).contains(&json.get().len())
        && json
            .get()
            .parse()
            .is_ok_and(|value| PLACEHOLDERS.contains(&value))
}

/// Returns the strings in JSON that are valid Base64.
fn base64_strings(json: &RawValue) -> impl Iterator<Item = &str> {
    let strings = json.get().split('"').skip(1).step_by(2);
    strings.filter(|it| !it.is_empty() && BASE64_STANDARD.decode(it).is_ok())
}

fn resembles_decimal(json: &RawValue) -> bool {
    /// The length of 38 digits in Base64.
    const CHARS_MAX: usize = 24;
    json.get().contains("=\"")
        && base64_strings(json).any(|it| it.ends_with('=') && it.len() <= CHARS_MAX)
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
    /// Returns whether a record is the delete or the tombstone that precedes the insert when a primary key changes.
    #[must_use]
    pub fn moves_row(record: &Record) -> bool {
        header(record, "__debezium.newkey").is_some()
    }
}

/// The parts of a key or value.
struct Parts<'a> {
    /// The schema in the wrapper of Connect's JSON converter.
    schema: Option<&'a str>,
    /// The content of that wrapper, or everything.
    payload: &'a [u8],
    /// The operation, if the payload is an envelope.
    operation: Option<&'a str>,
    /// The envelope's `source`.
    source: Option<&'a str>,
    /// The new row, if there is one.
    row: Option<&'a [u8]>,
}

impl<'a> Parts<'a> {
    /// Returns the positions of the row's fields that stand for their previous values. A new row has none, and MySQL logs all values,
    /// so there the placeholder is real text.
    fn unchanged(&self, row: &[(&RawValue, &RawValue)], record: &Record) -> BTreeSet<usize> {
        let found = BTreeSet::from_iter((0..row.len()).filter(|it| is_placeholder(row[*it].1)));
        let is_new =
            matches!(self.operation, Some("r" | "c")) && header(record, OLD_KEY_HEADER).is_none();
        let is_mysql = |source: &str| {
            source
                .parse::<Value>()
                .is_ok_and(|it| matches!(it["connector"].as_str(), Some("mysql" | "mariadb")))
        };
        if found.is_empty() || is_new || self.source.is_some_and(is_mysql) {
            return BTreeSet::new();
        }
        let Some(listed) = listed_unchanged(record) else {
            return found;
        };
        let named = BTreeSet::from_iter(
            found
                .iter()
                .copied()
                .filter(|it| listed.contains(&unquote(row[*it].0))),
        );
        // A listed field that is missing may have been renamed.
        if named.len() < listed.len() {
            found
        } else {
            named
        }
    }

    fn new(mut payload: &'a [u8]) -> Self {
        let parse =
            |json| serde_json::from_slice::<BTreeMap<&str, &RawValue>>(json).unwrap_or_default();
        let mut members = parse(payload);
        let mut schema = None;
        if let (2, Some(&declared), Some(&content)) =
            (members.len(), members.get("schema"), members.get("payload"))
            && (declared.get() == "null"
                || declared.get().starts_with('{') && declared.get().contains("\"type\""))
        {
            schema = Some(declared.get());
            payload = content.get().as_bytes();
            members = parse(payload);
        }
        let member = |name| members.get(name).map(|&it| it.get());
        let has_source = member("source").is_some_and(|it| it.starts_with('{'));
        let operation = member("op").and_then(|it| serde_json::from_str::<&str>(it).ok());
        let operation = operation.filter(|&it| {
            has_source && (it == "t" || member("after").or(member("before")).is_some())
        });
        let row = match operation {
            Some(_) => member("after")
                .filter(|it| it.starts_with('{'))
                .map(str::as_bytes),
            None => Some(payload).filter(|it| schema.is_none() || *it != b"null"),
        };
        Self {
            schema: schema.filter(|it| *it != "null"),
            payload,
            operation,
            source: operation.and(member("source")),
            row,
        }
    }
}

fn listed_unchanged(record: &Record) -> Option<BTreeSet<String>> {
    serde_json::from_slice(header(record, UNCHANGED_HEADER)?).ok()
}

/// Rejects a record if some of its `unchanged` fields may have a real value that looks like the placeholder.
pub fn check_unchanged<'a>(
    record: &Record,
    unchanged: impl IntoIterator<Item = &'a String>,
) -> Result<(), SourceError> {
    match listed_unchanged(record)
        .and_then(|listed| unchanged.into_iter().find(|it| !listed.contains(*it)))
    {
        Some(name) => undecodable(&format!(
            "cannot tell whether field {name:.100} is unchanged: a step that renames or removes a field must also do so in the header {UNCHANGED_HEADER}"
        )),
        None => Ok(()),
    }
}

pub(crate) fn members(json: &[u8]) -> Vec<(&RawValue, &RawValue)> {
    serde_json::Deserializer::from_slice(json)
        .deserialize_map(RawMembers)
        .unwrap_or_default()
}

pub(crate) fn unquote(name: &RawValue) -> String {
    serde_json::from_str(name.get()).unwrap_or_default()
}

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
    /// Whether keys have schemas, once that is known. A binary key can look as if it had a schema ID.
    decodes_keys: Option<bool>,
    keys: ValueDecoder,
    values: ValueDecoder,
    suspected_decimal: Option<String>,
    /// Whether the last decoded record was an envelope.
    was_envelope: bool,
}

impl ChangeDecoder {
    /// Creates a decoder. Keys are decoded with their schemas if `decodes_keys` is set or the subject `TOPIC-key` exists, so
    /// that a new schema ID does not change a row's identity.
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
        }
    }

    /// Returns the first field with short, padded Base64 in a change event without a schema. Only that could tell its scale.
    #[must_use]
    pub fn suspected_decimal(&self) -> Option<&str> {
        self.suspected_decimal.as_deref()
    }

    /// Returns what a record does.
    ///
    /// # Errors
    /// [`SourceError::Undecodable`] if the record is malformed or has no key, and otherwise [`SourceError::Registry`].
    pub fn decode(&mut self, record: &Record) -> Result<Change, SourceError> {
        self.was_envelope = false;
        let Some(value) = self.values.value(record)? else {
            return self.key(record).map(Change::Delete);
        };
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
            let found = row.iter().find(|it| resembles_decimal(it.1));
            self.suspected_decimal = found.map(|it| unquote(it.0));
        }
        let unchanged = Vec::from_iter(
            parts
                .unchanged(&row, record)
                .into_iter()
                .map(|it| unquote(row[it].0)),
        );
        check_unchanged(record, &unchanged)?;
        Ok(Change::Upsert {
            key: self.key(record)?,
            unchanged,
            old_key: header(record, OLD_KEY_HEADER).map(key_text),
        })
    }

    /// Returns whether a record of any topic is a [`Change::Truncate`].
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn is_truncate(&mut self, record: &Record) -> Result<bool, SourceError> {
        match record.key.is_none().then(|| self.decode(record)) {
            None | Some(Err(SourceError::Undecodable(_))) => Ok(false),
            Some(change) => Ok(change? == Change::Truncate),
        }
    }

    /// Returns the fields in which a record of any topic has the placeholder for an unchanged value.
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn unchanged_fields(&mut self, record: &Record) -> Result<Vec<String>, SourceError> {
        /// The start of each form, so that other records need not be decoded. The last is that of integers in Avro.
        const STARTS: [&[u8; 4]; 5] = [b"__de", b"X19k", b"b68a", b"[95,", b"\xbe\x01\xbe\x01"];
        let bytes = record.value.as_deref().unwrap_or_default();
        let is_likely = bytes
            .windows(4)
            .any(|it| STARTS.iter().any(|start| it == *start));
        let value = match is_likely.then(|| self.values.value(record)) {
            None | Some(Ok(None) | Err(SourceError::Undecodable(_))) => return Ok(Vec::new()),
            Some(Ok(Some(value))) => value,
            Some(Err(error)) => return Err(error),
        };
        let parts = Parts::new(&value.bytes);
        let row = members(parts.row.unwrap_or_default());
        Ok(parts
            .unchanged(&row, record)
            .into_iter()
            .map(|it| unquote(row[it].0))
            .collect())
    }

    /// Returns the names of the key's fields, up to 1,000 characters, if the last result of [`Self::decode`] is from an envelope.
    #[must_use]
    pub fn primary_key_columns(&self, last: &Change) -> Option<String> {
        let (true, Change::Upsert { key, .. } | Change::Delete(key)) = (self.was_envelope, last)
        else {
            return None;
        };
        let names = Vec::from_iter(members(key.as_bytes()).iter().map(|it| it.0.get()));
        Some(format!("{:.1000}", names.join(", ")))
    }

    /// Returns the bytes of a record's key that are not part of its row's identity: a schema ID, or Connect's wrapper.
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn key_framing(&mut self, record: &Record) -> Result<Vec<u8>, SourceError> {
        let key = record.key.as_deref().unwrap_or_default();
        if self.decodes_key(key, record)?
            && let Some((id, _)) = split_schema_id(key, header(record, schema_id_header(true)))
        {
            return Ok(id.to_be_bytes().into());
        }
        // The payload is a slice of the key.
        let payload = Parts::new(key).payload;
        let (before, rest) = key.split_at(payload.as_ptr().addr() - key.as_ptr().addr());
        Ok([before, &rest[payload.len()..]].concat())
    }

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
                "the record has no key, which --mode merge needs (give its table a primary key, or use --mode append)",
            );
        };
        let decoded = if self.decodes_key(key, record)? {
            self.keys.key(record)?
        } else {
            None
        };
        Ok(key_text(decoded.as_ref().map_or(key, |it| &it.bytes)))
    }
}

pub(crate) fn header<'a>(record: &'a Record, name: &str) -> Option<&'a [u8]> {
    record
        .headers
        .iter()
        .rfind(|it| it.key == name)?
        .value
        .as_deref()
}

/// The top-level fields of a key, or of the new row in a value.
#[derive(Debug, Default)]
pub struct RowFields {
    /// The `op` of a change event, or `d` for a tombstone.
    pub operation: Option<String>,
    /// The JSON of each field, with readable decimals and times, or `None` if a change event leaves it unchanged.
    pub fields: BTreeMap<String, Option<String>>,
    /// The JSON of the whole, if it is text but no object. Without a schema, it is a string of exactly that text.
    pub scalar: Option<String>,
    /// Whether it has a schema or is a change event, in which a JSON column is a string.
    pub is_typed: bool,
    /// The fields that no schema describes.
    pub undeclared: BTreeSet<String>,
    /// The fields that are bit strings in Base64.
    pub bits: BTreeSet<String>,
    /// The Base64 in which the record has its declared decimals.
    pub encoded_decimals: BTreeSet<String>,
}

/// A reader of [`RowFields`]. It blocks while it requests a schema, and fails like [`ChangeDecoder::decode`].
#[derive(Debug)]
pub struct RowReader {
    keys: (ValueDecoder, RowExtractor),
    values: (ValueDecoder, RowExtractor),
}

impl RowReader {
    /// Creates a reader.
    #[must_use]
    pub fn new(registry: Option<RegistryClient>) -> Self {
        let part = || (ValueDecoder::new(registry.clone()), RowExtractor::default());
        Self {
            keys: part(),
            values: part(),
        }
    }

    /// Reads a record's key.
    pub fn key(&mut self, record: &Record) -> Result<RowFields, SourceError> {
        Ok(self
            .keys
            .1
            .fields(record, self.keys.0.key(record)?.as_ref()))
    }

    /// Reads a record's value.
    pub fn value(&mut self, record: &Record) -> Result<RowFields, SourceError> {
        Ok(self
            .values
            .1
            .fields(record, self.values.0.value(record)?.as_ref()))
    }
}

/// A converter of values to the rows in them, which caches what the last value's schema declares.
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
}

impl RowExtractor {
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
        let is_plain = members.is_empty() || self.logical.is_empty() && unchanged.is_empty();
        let convert = |(index, (name, json)): (usize, (&RawValue, &RawValue))| {
            if unchanged.contains(&index) {
                format!("{name}:null")
            } else {
                format!(
                    "{name}:{}",
                    self.logical
                        .convert(&unquote(name), json.get())
                        .as_deref()
                        .unwrap_or(json.get())
                )
            }
        };
        value.bytes = Cow::Owned(if is_plain {
            row.to_vec()
        } else {
            format!(
                "{{{}}}",
                Vec::from_iter(members.into_iter().enumerate().map(convert)).join(",")
            )
            .into_bytes()
        });
        Some(value)
    }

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
        let fields = members.iter().enumerate().map(|(index, (name, json))| {
            let name = unquote(name);
            let json = self
                .logical
                .convert_with_times(&name, json.get())
                .unwrap_or_else(|| json.get().to_owned());
            (name, (!unchanged.contains(&index)).then_some(json))
        });
        let text = parts
            .row
            .filter(|_| members.is_empty())
            .and_then(|it| str::from_utf8(it).ok());
        let names = || members.iter().map(|it| unquote(it.0));
        let declared = match &self.connect_type {
            Some(ValueType::Struct(fields)) => fields.iter().map(|it| it.0.as_str()).collect(),
            _ => BTreeSet::new(),
        };
        let is_json = value.schema.is_some() || parts.payload.len() < value.bytes.len();
        RowFields {
            undeclared: names()
                .filter(|it| value.schema.is_none() && !declared.contains(it.as_str()))
                .collect(),
            encoded_decimals: members
                .iter()
                .filter(|it| self.logical.is_decimal(&unquote(it.0)))
                .flat_map(|it| base64_strings(it.1))
                .map(str::to_owned)
                .collect(),
            bits: names().filter(|it| self.logical.is_bits(it)).collect(),
            operation: parts
                .operation
                .or(parts.row.is_none().then_some("d"))
                .map(str::to_owned),
            fields: fields.collect(),
            scalar: text.map(|it| {
                if is_json {
                    it.to_owned()
                } else {
                    json!(it).to_string()
                }
            }),
            is_typed: value.schema.is_some() || parts.schema.or(parts.operation).is_some(),
        }
    }

    fn use_schema(&mut self, value: &DecodedValue<'_>, parts: &Parts<'_>) {
        let schema_id = value.schema.as_ref().map(|it| it.id);
        let is_envelope = parts.operation.is_some();
        if (schema_id, parts.schema, is_envelope)
            == (
                self.schema_id,
                self.connect_schema.as_deref(),
                self.is_envelope,
            )
        {
            return;
        }
        *self = Self {
            schema_id,
            connect_schema: parts.schema.map(str::to_owned),
            is_envelope,
            ..Self::default()
        };
        if let Some(Ok(schema)) = parts.schema.map(str::parse) {
            self.logical = LogicalTypes::of_connect(&schema, is_envelope);
            self.connect_type = Some(self.row_type(connect::value_type(&schema)))
                .filter(|it| matches!(it, ValueType::Struct(_)));
        } else if let Some(Ok(schema)) = value
            .schema
            .as_ref()
            .map(|it| it.schema.canonical().parse())
        {
            self.logical = LogicalTypes::of_avro(&schema, is_envelope);
        }
    }

    /// Converts the declared type of the last value to that of its row.
    pub(crate) fn row_type(&self, declared: ValueType) -> ValueType {
        let mut row = match declared {
            ValueType::Struct(fields) if self.is_envelope => {
                fields
                    .into_iter()
                    .find(|it| it.0 == "after")
                    .unwrap_or_default()
                    .1
            }
            other => other,
        };
        self.logical.declare(&mut row);
        row
    }
}
