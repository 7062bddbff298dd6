//! The types of a sample of records, from their schemas and from their JSON.
//!
//! [`TopicTypes::discover`] starts with the type `Null` and *widens* it for each record: integers
//! become floats, structs gain fields, and incompatible types become `Any`. The records are
//! untrusted, so the work is counted in steps, and the rest of a sample is ignored at the limit.
//!
//! The types are for an SQL query or for a *sink*, a job that copies a topic into a data lake
//! table. A sink that *merges* reads Debezium's change events, and takes its types from the row in
//! each event. Kafka Connect's *wrapper* is a JSON object with a `schema` and a `payload`.
//!
//! For a sink, small JSON integers become doubles. A `price` of 10 may be followed by one of 10.5,
//! and no table format can promote an integer column to a type for fractions. Identifiers stay
//! integers, because readers join on them.

use std::collections::{BTreeMap, BTreeSet};

use jiter::{Jiter, NumberAny, NumberInt, Peek};
use tailwater_schema::{
    RegisteredSchema, RegistryError, SchemaType, ValueType, schema_id_header, split_schema_id,
    subject_name,
};
use tailwater_source::{Record, RegistryClient, SourceError, template_of};

use crate::change::{RowExtractor, header};
use crate::connect::ZonelessType;
use crate::decimals::DecimalDecoder;
use crate::extension::{COLUMNS_MAX, DEPTH_MAX, NESTED_FIELDS_MAX};
use crate::rules::FilteringDecoder;
use crate::{SinkRules, scalar};

/// Maximum number of schemas in a sample that contribute columns.
const SCHEMAS_MAX: usize = 32;
/// Maximum number of undecodable records before the rest of a sample is ignored. Each may cost a
/// registry request.
const UNDECODABLE_MAX: usize = 100;
/// Maximum number of fields that are tracked, including those of objects that turn out to be maps.
const TRACKED_FIELDS_MAX: usize = 10 * COLUMNS_MAX;
/// Maximum work for a sample, in bytes of JSON and comparisons of names.
const STEPS_MAX: usize = 64 << 20;
/// The number of decimal digits of the largest `i64`.
const INT64_DIGITS: u8 = 19;
/// The number of bits up to which every integer has at most 38 digits.
const DECIMAL_BITS_MAX: u64 = 126;

/// The types of a topic's values, as far as they have been seen. Each is a struct, or `Null` if
/// there was none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicTypes {
    /// The merged types of the schemas.
    pub declared: ValueType,
    /// The type of the JSON values. JSON Schema records count, since they may have undeclared
    /// properties.
    pub inferred: ValueType,
    /// Whether most values of the sample are something other than objects.
    pub(crate) is_unstructured: bool,
    pub(crate) has_key_schema: bool,
    /// The most members that one value has had.
    pub(crate) members_max: usize,
    /// For a merging sink, the more exact types of some top-level fields in `declared`.
    pub(crate) zoneless: BTreeMap<String, ZonelessType>,
}

impl TopicTypes {
    /// Finds the types in the latest version of the subject `TOPIC-value`, and in a sample of
    /// records. `sink` is `None` for a query.
    ///
    /// # Errors
    /// The registry is unavailable or denies access. Undecodable records are ignored.
    pub fn discover(
        topic: &str,
        registry: Option<&RegistryClient>,
        sample: &[Record],
        sink: Option<&SinkRules>,
    ) -> Result<Self, SourceError> {
        let mut types = Self::default();
        let last_payload = types.observe_for(sink, registry, sample)?;

        // Add the subject's latest schema, except for a merging sink. There the schema describes
        // the whole change event, but the columns come from the row inside it.
        if sink.is_none_or(|rules| !rules.merges)
            && let Some(latest) = latest_schema(registry, &subject_name(topic, false))?
        {
            // The latest version decides the order of the columns.
            let earlier = std::mem::take(&mut types.declared);
            types.declare(latest.schema.value_type(last_payload.as_deref()));
            types.declare(earlier);
        }

        types.has_key_schema =
            sink.is_none() && latest_schema(registry, &subject_name(topic, true))?.is_some();
        Ok(types)
    }

    /// Widens a query's types so that they also hold `records`.
    ///
    /// # Errors
    /// Like [`TopicTypes::discover`].
    pub fn observe(
        &mut self,
        registry: Option<&RegistryClient>,
        records: &[Record],
    ) -> Result<(), SourceError> {
        // The first sample alone decides whether the topic's values are objects.
        let is_unstructured = self.is_unstructured;
        self.observe_for(None, registry, records)?;
        self.is_unstructured = is_unstructured;
        Ok(())
    }

    /// Widens the types so that they also hold those that were seen elsewhere.
    pub fn merge(&mut self, declared: ValueType, inferred: ValueType) {
        self.declare(declared);
        widen(&mut self.inferred, inferred);
    }

    /// Returns the types that there would be if every inferred integer field had a fraction in some
    /// record.
    #[must_use]
    pub fn with_fractions(&self) -> Self {
        fn replace(value: &mut ValueType) {
            match value {
                ValueType::Int32 | ValueType::Int64 => *value = ValueType::Float64,
                ValueType::List(item) => replace(item),
                ValueType::Struct(fields) => {
                    for (_, field) in fields {
                        replace(field);
                    }
                }
                _ => {}
            }
        }
        let mut types = self.clone();
        replace(&mut types.inferred);
        types
    }

    /// Widens the types so that they hold `sample`. Returns the payload of the last record with a
    /// schema if that is Protobuf, because the payload's first bytes select the schema's message
    /// type.
    pub(crate) fn observe_for(
        &mut self,
        sink: Option<&SinkRules>,
        registry: Option<&RegistryClient>,
        sample: &[Record],
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let mut decoder = FilteringDecoder::new(registry.cloned(), sink);
        let mut decimals = sink.is_none().then(DecimalDecoder::default);
        let mut inference = JsonInference {
            steps: 0,
            fields: count_fields(&self.inferred),
            members_max: self.members_max,
            is_exact: sink.is_none(),
        };
        let mut seen = BTreeSet::new();
        let mut last_payload = None;
        let mut objects = 0;
        let mut others = 0;
        let mut undecodable = 0;

        for record in sample {
            if inference.steps > STEPS_MAX || undecodable == UNDECODABLE_MAX {
                break;
            }

            // A marker's template shows columns that no record may have yet.
            let template = template_of(record);
            let record = template.as_ref().unwrap_or(record);
            let value = match decoder.value(record) {
                Ok(Some(value)) => value,
                Ok(None) => continue,
                Err(SourceError::Undecodable(_)) => {
                    undecodable += 1;
                    continue;
                }
                Err(error) => return Err(error),
            };
            inference.steps += value.bytes.len();
            if let Some(rows) = &decoder.rows {
                self.add_zoneless(rows);
            }

            // A row in Connect's wrapper has a complete declared type, so nothing is inferred from
            // it.
            if let Some(declared) = decoder
                .rows
                .as_ref()
                .and_then(|rows| rows.connect_type.clone())
            {
                inference.steps += count_fields(&declared) * count_fields(&self.declared);
                self.declare(declared);
                continue;
            }

            // Add the type of each distinct schema once. A Protobuf schema has a type for each
            // message.
            let format = value
                .schema
                .as_ref()
                .map(|writer| writer.schema.schema_type());
            if let Some(writer) = &value.schema {
                let payload = if format == Some(SchemaType::Protobuf) {
                    payload(record)
                } else {
                    None
                };
                if seen.len() < SCHEMAS_MAX
                    && seen.insert((writer.id, payload.as_deref().map(message_indexes)))
                {
                    let declared = writer.schema.value_type(payload.as_deref());
                    self.declare(match &decoder.rows {
                        Some(rows) => rows.row_type(declared),
                        None => declared,
                    });
                }
                last_payload = payload;
            }

            // Infer from the JSON too, unless the format allows only declared fields.
            match format {
                Some(SchemaType::Avro | SchemaType::Protobuf) => {}
                _ if is_object(&value.bytes) => {
                    objects += 1;
                    let decimals = if format.is_none() {
                        decimals.as_mut()
                    } else {
                        None
                    };
                    inference.observe_value(&value.bytes, decimals, &mut self.inferred);
                }
                _ => others += 1,
            }
        }

        self.is_unstructured = others > objects;
        self.members_max = inference.members_max;
        Ok(last_payload)
    }

    fn add_zoneless(&mut self, rows: &RowExtractor) {
        for (name, zoneless) in rows.zoneless() {
            if !self.zoneless.contains_key(name) && self.zoneless.len() < ValueType::FIELDS_MAX {
                self.zoneless.insert(name.to_owned(), zoneless);
            }
        }
    }

    fn declare(&mut self, declared: ValueType) {
        if matches!(declared, ValueType::Struct(_)) {
            widen(&mut self.declared, declared);
        }
    }
}

/// Returns the latest version of a subject, or `None` if there is no registry, no such subject, or
/// no usable schema.
pub(crate) fn latest_schema(
    registry: Option<&RegistryClient>,
    subject: &str,
) -> Result<Option<RegisteredSchema>, SourceError> {
    match registry
        .map(|registry| registry.latest(subject))
        .transpose()
    {
        Err(RegistryError::Rejected { status: 404, .. } | RegistryError::Schema(_)) => Ok(None),
        result => result.map_err(SourceError::Registry),
    }
}

fn count_fields(value: &ValueType) -> usize {
    match value {
        ValueType::Struct(fields) => fields
            .iter()
            .map(|(_, field)| 1 + count_fields(field))
            .sum(),
        ValueType::List(item) => count_fields(item),
        _ => 0,
    }
}

/// Returns a record's value without its schema ID, or `None` if it has no ID.
pub(crate) fn payload(record: &Record) -> Option<Vec<u8>> {
    let value = record.value.as_deref()?;
    let split = split_schema_id(value, header(record, schema_id_header(false)))?;
    Some(split.payload)
}

/// Returns the start of a Protobuf payload, which selects one of its schema's message types. In
/// Confluent's wire format, that is a count and then that many indexes, all zigzag varints. This
/// assumes one byte for each.
fn message_indexes(payload: &[u8]) -> Vec<u8> {
    let count = payload.first().map_or(0, |&zigzag| usize::from(zigzag / 2));
    payload.iter().copied().take(1 + count).collect()
}

fn is_object(json: &[u8]) -> bool {
    let mut parser = Jiter::new(json);
    parser.peek() == Ok(Peek::Object) && parser.next_skip().is_ok() && parser.finish().is_ok()
}

/// Changes `known` to a type that also holds the values of `other`.
fn widen(known: &mut ValueType, other: ValueType) {
    use ValueType::{Any, Decimal, Float32, Float64, Int32, Int64, List, Map, Null, Struct};
    match (&mut *known, other) {
        (_, Null) => {}
        (Null, other) => *known = other,
        (List(item), List(other)) | (Map(item), Map(other)) => widen(item, *other),
        (Struct(fields), Struct(others)) => {
            for (name, other) in others {
                match fields.iter().position(|(known, _)| *known == name) {
                    Some(position) => widen(&mut fields[position].1, other),
                    None if fields.len() < ValueType::FIELDS_MAX => fields.push((name, other)),
                    None => {}
                }
            }
        }
        (same, other) if *same == other => {}
        // Numbers widen to a type that holds both. Integers and decimals meet as decimals.
        (Int32 | Int64, Int32 | Int64) => *known = Int64,
        (Int32 | Int64 | Float32 | Float64, Int32 | Int64 | Float32 | Float64) => *known = Float64,
        (Int32 | Int64, decimal @ Decimal { .. }) => {
            *known = decimal;
            widen(known, Int64);
        }
        (Decimal { .. }, Int32 | Int64) => widen(
            known,
            Decimal {
                precision: INT64_DIGITS,
                scale: 0,
            },
        ),
        (
            Decimal { precision, scale },
            Decimal {
                precision: other_precision,
                scale: other_scale,
            },
        ) => {
            let integer_digits = (*precision - *scale).max(other_precision - other_scale);
            *scale = other_scale.max(*scale);
            *precision = (integer_digits + *scale).min(ValueType::PRECISION_MAX);
        }
        _ => *known = Any,
    }
}

/// The resources spent on inferring a type from JSON.
struct JsonInference {
    /// The work so far, which [`STEPS_MAX`] limits.
    steps: usize,
    /// The number of fields so far at all depths, which [`TRACKED_FIELDS_MAX`] limits.
    fields: usize,
    /// The most top-level members that one value has had.
    members_max: usize,
    /// Whether a column must hold every value exactly, as for a query. A sink instead keeps a
    /// numeric column, and puts a number that does not fit in its `_overflow` column.
    is_exact: bool,
}

impl JsonInference {
    /// Widens `known` to hold a record's value.
    fn observe_value(
        &mut self,
        json: &[u8],
        decimals: Option<&mut DecimalDecoder>,
        known: &mut ValueType,
    ) {
        // Hide Connect's decimals, which would be inferred as strings, and use their declared
        // types.
        let mut erased = None;
        let mut declared = ValueType::Null;
        if let Some(decimals) = decimals {
            erased = decimals.erase(json);
            declared = std::mem::take(&mut decimals.value_type);
        }

        self.observe(&mut Jiter::new(erased.as_deref().unwrap_or(json)), known, 0);
        if declared != ValueType::Null {
            self.steps += count_fields(&declared) * count_fields(known);
            widen(known, declared);
        }
    }

    /// Widens `known` to hold the next value. Returns `None` if the rest of the record is to be
    /// ignored.
    fn observe(&mut self, json: &mut Jiter<'_>, known: &mut ValueType, depth: usize) -> Option<()> {
        let peek = json.peek().ok()?;

        // Find the type of the value itself, without its items or fields.
        let outline = match peek {
            Peek::Null => ValueType::Null,
            Peek::True | Peek::False => ValueType::Boolean,
            Peek::String => ValueType::String,
            Peek::Array | Peek::Object if depth == DEPTH_MAX => ValueType::Any,
            Peek::Array => ValueType::List(Box::default()),
            Peek::Object => ValueType::Struct(Vec::new()),
            _ => match json.clone().known_number(peek) {
                Ok(NumberAny::Int(NumberInt::Int(value))) if i32::try_from(value).is_ok() => {
                    ValueType::Int32
                }
                // A float column cannot hold this integer exactly.
                Ok(NumberAny::Int(_))
                    if self.is_exact
                        && *known == ValueType::Float64
                        && scalar::float(&mut json.clone(), peek, false).is_none() =>
                {
                    ValueType::Any
                }
                Ok(NumberAny::Int(NumberInt::Int(_))) => ValueType::Int64,
                // The parser reports every integer with 19 digits as big.
                Ok(NumberAny::Int(NumberInt::BigInt(big))) if i64::try_from(&big).is_ok() => {
                    ValueType::Int64
                }
                Ok(NumberAny::Int(NumberInt::BigInt(big))) if big.bits() <= DECIMAL_BITS_MAX => {
                    ValueType::Decimal {
                        precision: ValueType::PRECISION_MAX,
                        scale: 0,
                    }
                }
                Ok(NumberAny::Float(float)) if float.is_finite() => ValueType::Float64,
                _ => ValueType::Any,
            },
        };
        widen(known, outline);

        // Consume the value, and descend into it if the type is still a list or a struct.
        match (peek, &mut *known) {
            (Peek::Array, ValueType::List(item)) => {
                let mut next = json.known_array().ok()?;
                while next.is_some() {
                    self.observe(json, item, depth + 1)?;
                    next = json.array_step().ok()?;
                }
            }
            (Peek::Object, ValueType::Struct(fields)) => {
                let is_complete = self.observe_fields(json, fields, depth)?;

                // A nested object with too many fields is probably a map.
                if depth > 0 && (!is_complete || fields.len() > NESTED_FIELDS_MAX) {
                    *known = ValueType::Any;
                }
            }
            _ => json.known_skip(peek).ok()?,
        }
        Some(())
    }

    /// Widens `fields` to hold the members of an object, and returns whether all members are among
    /// `fields` now. Returns `None` like [`Self::observe`].
    fn observe_fields(
        &mut self,
        json: &mut Jiter<'_>,
        fields: &mut Vec<(String, ValueType)>,
        depth: usize,
    ) -> Option<bool> {
        let mut expected = 0;
        let mut members = 0;
        let mut is_complete = true;
        let mut next = json.known_object().ok()?;
        while let Some(name) = next {
            // Records usually repeat the order of their members, so try the next field before
            // searching.
            let mut position = expected;
            if fields.get(expected).is_none_or(|(known, _)| known != name) {
                self.steps += fields.len();
                position = fields
                    .iter()
                    .position(|(known, _)| known == name)
                    .unwrap_or(fields.len());
            }

            // Track a new field if the limits allow.
            let has_room = fields.len() < ValueType::FIELDS_MAX && self.fields < TRACKED_FIELDS_MAX;
            if position == fields.len() && has_room && name.len() <= ValueType::NAME_BYTES_MAX {
                self.fields += 1;
                fields.push((name.to_owned(), ValueType::Null));
            }

            if self.steps > STEPS_MAX {
                return None;
            }
            match fields.get_mut(position) {
                Some((_, field)) => self.observe(json, field, depth + 1)?,
                None => json.next_skip().ok()?,
            }

            is_complete &= position < fields.len();
            expected = position + 1;
            members += 1;
            next = json.next_key().ok()?;
        }

        if depth == 0 {
            self.members_max = self.members_max.max(members);
        }
        Some(is_complete)
    }
}
