//! The user's choices about the columns of a *sink*, a job that copies a topic into a data lake
//! table.
//!
//! [`SinkRules`] holds the choices. A *hint* sets the type of a field, as in `--type
//! price=decimal(9,2)`, and an *excluded* field is not copied. [`FilteringDecoder`] removes the
//! excluded fields from each record's JSON before any column sees it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use arrow::datatypes::TimeUnit;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use tailwater_schema::ValueType;
use tailwater_source::{DecodedValue, Record, RegistryClient, SourceError, ValueDecoder};

use crate::RuleError;
use crate::change::RowExtractor;

/// The nesting depth up to which excluded fields are searched, which is the parser's own limit.
const FILTER_DEPTH_MAX: usize = 200;

/// The rules by which a sink's table gets its columns. A path is the dotted name of a field,
/// without list indexes.
#[derive(Debug, Clone, Default)]
pub struct SinkRules {
    /// The types of new columns, by path. [`ValueType::Any`] is JSON text.
    pub hints: BTreeMap<String, ValueType>,
    /// The units of Unix times, by path. For any other field, the number of digits decides the
    /// unit.
    pub time_units: BTreeMap<String, TimeUnit>,
    /// The paths that are removed from every record, ignoring case.
    pub excluded: Vec<String>,
    /// The paths whose time the table is partitioned by. Strings and numbers there become
    /// timestamps.
    pub event_times: Vec<String>,
    /// The paths whose value the table is partitioned by. Integers there always get 64 bits.
    pub partition_values: Vec<String>,
    /// Whether the table's format can widen a column. If not, new columns get the widest type of
    /// their kind.
    pub promotes_types: bool,
    /// Whether the table's format has a type for a time of day. If not, such a column is text.
    pub has_time_type: bool,
    /// Whether the table has `_overflow`, or gets it when it is first needed. That JSON column
    /// holds the values that fit no other column.
    pub has_overflow: bool,
    /// Whether a new table has the key as text in `_key`, and its bytes in `_raw_key`.
    pub decodes_keys: bool,
    /// Whether the table has `_topic`.
    pub has_topic: bool,
    /// Whether records are [changes](crate::Change), which are merged into one row for each key.
    /// The row is then taken from inside a Debezium change event, if the record is one. The caller
    /// replaces each record's key with the key text of its change.
    pub merges: bool,
}

fn parse_time_unit(type_name: &str) -> Option<TimeUnit> {
    Some(match type_name.to_ascii_lowercase().as_str() {
        "timestamp(s)" => TimeUnit::Second,
        "timestamp(ms)" => TimeUnit::Millisecond,
        "timestamp(us)" => TimeUnit::Microsecond,
        "timestamp(ns)" => TimeUnit::Nanosecond,
        _ => return None,
    })
}

impl SinkRules {
    /// Adds a hint of the form `PATH=TYPE`.
    ///
    /// # Errors
    /// The hint is malformed.
    pub fn add_hint(&mut self, text: &str) -> Result<(), RuleError> {
        let invalid = || RuleError::InvalidHint(text.to_owned());
        let (path, type_name) = text.rsplit_once('=').ok_or_else(invalid)?;
        let path = path.trim();
        if path.is_empty() {
            return Err(invalid());
        }

        if let Some(unit) = parse_time_unit(type_name.trim()) {
            self.hints.insert(path.to_owned(), ValueType::Timestamp);
            self.time_units.insert(path.to_owned(), unit);
        } else {
            let hint = parse_type(type_name.trim()).ok_or_else(invalid)?;
            self.hints.insert(path.to_owned(), hint);
        }
        Ok(())
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.excluded
            .iter()
            .chain(self.hints.keys())
            .map(String::as_str)
    }

    /// Checks that no path is a JSON Pointer or a JSONPath, which would match nothing.
    ///
    /// # Errors
    /// The first such path.
    pub fn check_paths(&self) -> Result<(), RuleError> {
        match self.paths().find(|path| {
            path.starts_with(['/', '.']) || path.starts_with("$.") || path.contains(['[', '*'])
        }) {
            Some(path) => Err(RuleError::InvalidPath(path.to_owned())),
            None => Ok(()),
        }
    }

    /// Returns the excluded and hinted paths that none of `records` has.
    pub fn unmatched_paths<'a>(
        &self,
        registry: Option<RegistryClient>,
        records: impl Iterator<Item = &'a Record>,
    ) -> Vec<&str> {
        let mut paths = Vec::from_iter(self.paths());

        // Keep the excluded fields in the values, since those are among the paths to look for.
        let mut decoder = FilteringDecoder::new(registry, Some(self));
        decoder.rules = None;

        for record in records {
            if !paths.is_empty()
                && let Ok(Some(value)) = decoder.value(record)
                && let Ok(json) = serde_json::from_slice(&value.bytes)
            {
                paths.retain(|path| !has_path(json, path, 0));
            }
        }
        paths
    }

    /// Returns the paths that have the hint `long`.
    fn integer_paths(&self) -> Vec<String> {
        let integers = self
            .hints
            .iter()
            .filter(|(_, hint)| **hint == ValueType::Int64);
        integers.map(|(path, _)| path.clone()).collect()
    }

    /// Returns the hinted unit of Unix times for a column. A hint whose path differs in case counts
    /// too, because such a field fills the same column.
    pub(crate) fn time_unit(&self, path: &str) -> Option<TimeUnit> {
        let similar = self
            .time_units
            .iter()
            .find(|(hinted, _)| hinted.eq_ignore_ascii_case(path));
        self.time_units
            .get(path)
            .or(similar.map(|(_, unit)| unit))
            .copied()
    }

    /// Returns whether the field with this path is left out.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        self.excluded
            .iter()
            .any(|excluded| excluded.eq_ignore_ascii_case(path))
    }

    /// Returns whether a path below `prefix`, which is empty or ends with a dot, is excluded.
    fn excludes_below(&self, prefix: &str) -> bool {
        let mut starts = self
            .excluded
            .iter()
            .filter_map(|excluded| excluded.get(..prefix.len()));
        starts.any(|start| start.eq_ignore_ascii_case(prefix))
    }

    /// Returns a JSON value without the excluded fields below `prefix`, or `None` if it is nested
    /// too deeply. Everything else keeps its text, even a string with an unpaired surrogate.
    fn included<'a>(&self, json: &'a RawValue, prefix: &str, depth: usize) -> Option<Cow<'a, str>> {
        let text = json.get();
        if depth > FILTER_DEPTH_MAX {
            return None;
        }
        if !self.excludes_below(prefix) {
            return Some(text.into());
        }

        let mut parts = Vec::<Cow<str>>::new();
        match text.bytes().next() {
            Some(b'{') => {
                let members = serde_json::Deserializer::from_str(text)
                    .deserialize_map(RawMembers)
                    .ok()?;
                for (key, value) in members {
                    let name = serde_json::from_str(key.get()).unwrap_or_else(|_| key.to_string());
                    let path = format!("{prefix}{name}");
                    if !self.excludes(&path) {
                        let included = self.included(value, &(path + "."), depth + 1)?;
                        parts.push(format!("{key}:{included}").into());
                    }
                }
                Some(format!("{{{}}}", parts.join(",")).into())
            }
            Some(b'[') => {
                for item in serde_json::from_str::<Vec<_>>(text).ok()? {
                    parts.push(self.included(item, prefix, depth + 1)?);
                }
                Some(format!("[{}]", parts.join(",")).into())
            }
            _ => Some(text.into()),
        }
    }
}

/// Returns whether JSON has a field with this dotted path, ignoring case and list indexes.
fn has_path(json: &RawValue, path: &str, depth: usize) -> bool {
    if let Ok(items) = serde_json::from_str::<Vec<_>>(json.get()) {
        return depth < FILTER_DEPTH_MAX
            && items
                .into_iter()
                .any(|item| has_path(item, path, depth + 1));
    }

    // A name may itself contain dots, so compare each name with the start of the path.
    let members: BTreeMap<String, _> = serde_json::from_str(json.get()).unwrap_or_default();
    members
        .into_iter()
        .any(|(name, value)| match path.split_at_checked(name.len()) {
            Some((head, rest)) if head.eq_ignore_ascii_case(&name) => rest
                .strip_prefix('.')
                .map_or(rest.is_empty(), |rest| has_path(value, rest, depth + 1)),
            _ => false,
        })
}

fn parse_type(name: &str) -> Option<ValueType> {
    Some(match name.to_lowercase().as_str() {
        "boolean" => ValueType::Boolean,
        "int" | "integer" => ValueType::Int32,
        "long" | "bigint" => ValueType::Int64,
        "float" => ValueType::Float32,
        "double" => ValueType::Float64,
        "string" | "text" => ValueType::String,
        "json" => ValueType::Any,
        "binary" => ValueType::Bytes,
        "date" => ValueType::Date,
        "timestamp" => ValueType::Timestamp,
        other => {
            let arguments = other.strip_prefix("decimal(")?.strip_suffix(')')?;
            let (precision, scale) = arguments.split_once(',')?;
            let precision = precision.trim().parse().ok()?;
            let scale = scale.trim().parse().ok()?;
            let is_valid =
                (1..=ValueType::PRECISION_MAX).contains(&precision) && scale <= precision;
            is_valid.then_some(ValueType::Decimal { precision, scale })?
        }
    })
}

/// A visitor that returns the texts of an object's names and values, in order.
pub(crate) struct RawMembers;

impl<'de> Visitor<'de> for RawMembers {
    type Value = Vec<(&'de RawValue, &'de RawValue)>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| members.next_entry().transpose()).collect()
    }
}

/// A decoder of values that removes the excluded fields, so that they cannot reach any column.
#[derive(Debug)]
pub(crate) struct FilteringDecoder {
    decoder: ValueDecoder,
    /// `None` if nothing is excluded.
    rules: Option<SinkRules>,
    /// `None` unless the sink merges.
    pub(crate) rows: Option<RowExtractor>,
}

impl FilteringDecoder {
    pub(crate) fn new(registry: Option<RegistryClient>, rules: Option<&SinkRules>) -> Self {
        Self {
            decoder: ValueDecoder::new(registry),
            rules: rules.filter(|rules| !rules.excluded.is_empty()).cloned(),
            rows: rules
                .filter(|rules| rules.merges)
                .map(|rules| RowExtractor::new(rules.integer_paths())),
        }
    }

    pub(crate) fn is_filtering(&self) -> bool {
        self.rules.is_some()
    }

    /// Decodes a record's value, extracts the row if the sink merges, and removes the excluded
    /// fields.
    #[inline]
    pub(crate) fn value<'a>(
        &mut self,
        record: &'a Record,
    ) -> Result<Option<DecodedValue<'a>>, SourceError> {
        let mut value = self.decoder.value(record)?;
        if let Some(rows) = &mut self.rows {
            value = value.and_then(|value| rows.extract(record, value));
        }

        if let (Some(rules), Some(value)) = (&self.rules, &mut value) {
            let json = serde_json::from_slice(&value.bytes).ok();
            let reason = "cannot exclude fields: the value is not JSON, or is nested too deeply";
            let included = json
                .and_then(|json| rules.included(json, "", 0))
                .ok_or_else(|| SourceError::Undecodable(reason.to_owned()))?;
            value.bytes = Cow::Owned(included.into_owned().into_bytes());
        }
        Ok(value)
    }
}
