//! The types of a sample of records, from their schemas and from their JSON.

use std::collections::BTreeSet;

use jiter::{Jiter, NumberAny, NumberInt, Peek};
use tailwater_schema::{
    RegisteredSchema, RegistryError, SchemaType, ValueType, schema_id_header, split_schema_id,
    subject_name,
};
use tailwater_source::{Record, RegistryClient, SourceError};

use crate::change::header;
use crate::decimals::DecimalDecoder;
use crate::extension::{COLUMNS_MAX, DEPTH_MAX, NESTED_FIELDS_MAX};
use crate::rules::FilteringDecoder;
use crate::{SinkRules, scalar};

/// Maximum number of schemas in a sample that contribute columns.
const SCHEMAS_MAX: usize = 32;
/// Maximum number of undecodable records before the rest of a sample is ignored. Each may cost a registry request.
const UNDECODABLE_MAX: usize = 100;
/// Maximum number of fields that are tracked, including those of objects that turn out to be maps.
const TRACKED_FIELDS_MAX: usize = 10 * COLUMNS_MAX;
/// Maximum work for a sample, in bytes of JSON and comparisons of names.
const STEPS_MAX: usize = 64 << 20;

/// The types of a topic's values, as far as they have been seen. Each is a struct, or `Null` if there was none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicTypes {
    /// The merged types of the schemas.
    pub declared: ValueType,
    /// The type of the JSON values. JSON Schema records count, since they may have undeclared properties.
    pub inferred: ValueType,
    /// Whether most values of the sample are something other than objects.
    pub(crate) is_unstructured: bool,
    pub(crate) has_key_schema: bool,
    /// The most members that one value has had.
    pub(crate) members_max: usize,
}

impl TopicTypes {
    /// Finds the types in the latest version of the subject `TOPIC-value`, and in a sample of records. `sink` is `None` for
    /// a query.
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
        // The columns of a merged table come from inside the envelopes.
        if sink.is_none_or(|it| !it.merges)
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

    /// Returns the types that there would be if every inferred integer field had a fraction in some record.
    #[must_use]
    pub fn with_fractions(&self) -> Self {
        fn replace(value: &mut ValueType) {
            match value {
                ValueType::Int32 | ValueType::Int64 => *value = ValueType::Float64,
                ValueType::List(item) => replace(item),
                ValueType::Struct(fields) => fields.iter_mut().for_each(|it| replace(&mut it.1)),
                _ => {}
            }
        }
        let mut types = self.clone();
        replace(&mut types.inferred);
        types
    }

    /// Widens the types, and returns the last Protobuf payload.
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
            if let Some(declared) = decoder.rows.as_ref().and_then(|it| it.connect_type.clone()) {
                inference.steps += count_fields(&declared) * count_fields(&self.declared);
                self.declare(declared);
                continue;
            }
            let format = value
                .schema
                .as_ref()
                .map(|writer| writer.schema.schema_type());
            if let Some(writer) = &value.schema {
                let payload = (format == Some(SchemaType::Protobuf))
                    .then(|| payload(record))
                    .flatten();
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
            match format {
                Some(SchemaType::Avro | SchemaType::Protobuf) => {}
                _ if is_object(&value.bytes) => {
                    objects += 1;
                    inference.observe_value(
                        &value.bytes,
                        decimals.as_mut().filter(|_| format.is_none()),
                        &mut self.inferred,
                    );
                }
                _ => others += 1,
            }
        }
        self.is_unstructured = others > objects;
        self.members_max = inference.members_max;
        Ok(last_payload)
    }

    fn declare(&mut self, declared: ValueType) {
        if matches!(declared, ValueType::Struct(_)) {
            widen(&mut self.declared, declared);
        }
    }
}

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
        ValueType::Struct(fields) => fields.iter().map(|it| 1 + count_fields(&it.1)).sum(),
        ValueType::List(item) => count_fields(item),
        _ => 0,
    }
}

pub(crate) fn payload(record: &Record) -> Option<Vec<u8>> {
    Some(
        split_schema_id(
            record.value.as_deref()?,
            header(record, schema_id_header(false)),
        )?
        .1,
    )
}

/// Returns the start of a Protobuf payload, which identifies its message: a zigzag count, and about a byte per index.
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
                match fields.iter().position(|field| field.0 == name) {
                    Some(position) => widen(&mut fields[position].1, other),
                    None if fields.len() < ValueType::FIELDS_MAX => fields.push((name, other)),
                    None => {}
                }
            }
        }
        (same, other) if *same == other => {}
        (Int32 | Int64, Int32 | Int64) => *known = Int64,
        (Int32 | Int64 | Float32 | Float64, Int32 | Int64 | Float32 | Float64) => *known = Float64,
        (Int32 | Int64, decimal @ Decimal { .. }) => {
            *known = decimal;
            widen(known, Int64);
        }
        (Decimal { .. }, Int32 | Int64) => widen(
            known,
            Decimal {
                precision: 19,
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
    steps: usize,
    fields: usize,
    members_max: usize,
    /// Whether a column must hold every value. A sink keeps a numeric column, and has `_overflow` for the rest.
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
        let (erased, declared) = decimals
            .map(|it| (it.erase(json), std::mem::take(&mut it.value_type)))
            .unwrap_or_default();
        self.observe(&mut Jiter::new(erased.as_deref().unwrap_or(json)), known, 0);
        if declared != ValueType::Null {
            self.steps += count_fields(&declared) * count_fields(known);
            widen(known, declared);
        }
    }

    /// Widens `known` to hold the next value. Returns `None` if the rest of the record is to be ignored.
    fn observe(&mut self, json: &mut Jiter<'_>, known: &mut ValueType, depth: usize) -> Option<()> {
        let peek = json.peek().ok()?;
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
                Ok(NumberAny::Int(NumberInt::BigInt(big))) if big.bits() <= 126 => {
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
                if depth > 0 && (!is_complete || fields.len() > NESTED_FIELDS_MAX) {
                    *known = ValueType::Any;
                }
            }
            _ => json.known_skip(peek).ok()?,
        }
        Some(())
    }

    /// Returns whether all members are among `fields` now.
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
            let mut position = expected;
            if fields.get(expected).is_none_or(|field| field.0 != name) {
                self.steps += fields.len();
                position = fields
                    .iter()
                    .position(|field| field.0 == name)
                    .unwrap_or(fields.len());
            }
            let has_room = fields.len() < ValueType::FIELDS_MAX && self.fields < TRACKED_FIELDS_MAX;
            if position == fields.len() && has_room && name.len() <= ValueType::NAME_BYTES_MAX {
                self.fields += 1;
                fields.push((name.to_owned(), ValueType::Null));
            }
            match fields.get_mut(position) {
                _ if self.steps > STEPS_MAX => return None,
                Some(field) => self.observe(json, &mut field.1, depth + 1)?,
                None => json.next_skip().ok()?,
            }
            is_complete &= position < fields.len();
            expected = position + 1;
            members = members + 1;
            next = json.next_key().ok()?;
        }
        if depth == 0 {
            self.members_max = self.members_max.max(members);
        }
        Some(is_complete)
    }
}
