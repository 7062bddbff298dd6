//! The types of a sample of records, from their schemas and from their JSON.

use std::collections::BTreeSet;

use jiter::{Jiter, NumberAny, NumberInt, Peek};
use tailwater_schema::{
    RegisteredSchema, SchemaType, ValueType, schema_id_header, split_schema_id,
};
use tailwater_source::{Record, RegistryClient, SourceError, ValueDecoder};

use crate::schema::{COLUMNS_MAX, DEPTH_MAX};

/// Maximum number of schemas in a sample that contribute columns.
const SCHEMAS_MAX: usize = 32;
/// Maximum number of undecodable records before the rest of a sample is ignored. Each may cost a registry request.
const UNDECODABLE_MAX: usize = 100;
/// Maximum number of fields of a nested object. One with more is probably a map, and stays JSON.
const NESTED_FIELDS_MAX: usize = 200;
/// Maximum number of fields that are tracked, including those of objects that turn out to be maps.
const TRACKED_FIELDS_MAX: usize = 10 * COLUMNS_MAX;
/// Maximum work for a sample, in bytes of JSON and comparisons of names.
const STEPS_MAX: usize = 64 << 20;

/// The types found in a sample. Each is a struct, or `Null` if there was none.
#[derive(Debug, Default)]
pub(crate) struct SampleTypes {
    /// The merged types of the schemas.
    pub(crate) declared: ValueType,
    /// The type of the JSON values. JSON Schema records count, since they may have undeclared properties.
    pub(crate) inferred: ValueType,
    /// Whether most values are something other than objects.
    pub(crate) is_unstructured: bool,
}

impl SampleTypes {
    pub(crate) fn new(
        registry: Option<&RegistryClient>,
        latest: Option<&RegisteredSchema>,
        sample: &[Record],
    ) -> Result<Self, SourceError> {
        let mut types = Self::default();
        let mut decoder = ValueDecoder::new(registry.cloned());
        let mut inference = JsonInference::default();
        let (mut seen, mut last_payload) = (BTreeSet::new(), None);
        let (mut objects, mut others, mut undecodable) = (0, 0, 0);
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
                    types.declare(writer.schema.value_type(payload.as_deref()));
                }
                last_payload = payload;
            }
            match format {
                Some(SchemaType::Avro | SchemaType::Protobuf) => {}
                _ if is_object(&value.bytes) => {
                    objects += 1;
                    inference.observe(&mut Jiter::new(&value.bytes), &mut types.inferred, 0);
                }
                _ => others += 1,
            }
        }
        if let Some(latest) = latest {
            // The latest version decides the order of the columns.
            let earlier = std::mem::take(&mut types.declared);
            types.declare(latest.schema.value_type(last_payload.as_deref()));
            types.declare(earlier);
        }
        types.is_unstructured = others > objects;
        Ok(types)
    }

    fn declare(&mut self, declared: ValueType) {
        if matches!(declared, ValueType::Struct(_)) {
            widen(&mut self.declared, declared);
        }
    }
}

fn payload(record: &Record) -> Option<Vec<u8>> {
    let header = record
        .headers
        .iter()
        .rfind(|header| header.key == schema_id_header(false));
    Some(
        split_schema_id(
            record.value.as_deref()?,
            header.and_then(|header| header.value.as_deref()),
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
#[derive(Default)]
struct JsonInference {
    steps: usize,
    fields: usize,
}

impl JsonInference {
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
                Ok(NumberAny::Int(NumberInt::Int(_))) => ValueType::Int64,
                // The parser reports every integer with 19 digits as big.
                Ok(NumberAny::Int(NumberInt::BigInt(big))) if i64::try_from(&big).is_ok() => {
                    ValueType::Int64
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
                self.observe_fields(json, fields, depth)?;
                if depth > 0 && fields.len() > NESTED_FIELDS_MAX {
                    *known = ValueType::Any;
                }
            }
            _ => json.known_skip(peek).ok()?,
        }
        Some(())
    }

    fn observe_fields(
        &mut self,
        json: &mut Jiter<'_>,
        fields: &mut Vec<(String, ValueType)>,
        depth: usize,
    ) -> Option<()> {
        let mut expected = 0;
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
            expected = position + 1;
            next = json.next_key().ok()?;
        }
        Some(())
    }
}
