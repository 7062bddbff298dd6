//! Conversion of JSON text to Avro's binary encoding.
//!
//! [`encode`] walks the schema and the parsed JSON together. Plain JSON does not say which branch
//! of a union a value has, so the encoder tries the plausible branches in turn, and discards the
//! output of each attempt that fails. Because of this backtracking, all work is counted in *steps*
//! and limited.
//!
//! A union's value is *tagged* if an object names its branch, as in `{"string":"a"}`, and *bare*
//! if it is only `"a"`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use tailwater_schema_format::{Json, SchemaError, check_limit};

use crate::decode::widen;
use crate::logical::{LogicalType, parse_decimal};
use crate::number_literals::NumberLiterals;
use crate::record_error::{RecordError, Segment, check_depth};
use crate::types::{Kind, Record, Type, TypeId, TypeTable, quote};
use crate::{AvroSchema, UnionStyle, check_record_size};

/// Steps that any record may take. Trying the branches of nested unions, and expanding nested
/// defaults, can both take exponential time without writing anything.
const STEPS_BASE: usize = 1 << 20;
/// Further steps for each byte of JSON text.
const STEPS_PER_BYTE: usize = 16;
/// Maximum number of steps, however large the text is.
const STEPS_MAX: usize = 32 << 20;
/// Bytes of a string that count as one step.
const BYTES_PER_STEP: usize = 16;
/// Steps that a union's branch costs if it fails, besides the size of its error message.
const FAILED_BRANCH_STEPS: usize = 8;
/// The number of branches that the error for a union lists.
const LISTED_BRANCHES_MAX: usize = 10;
/// The magnitude below which a double represents every integer exactly.
const EXACT_INTEGER_END: f64 = (1u64 << 53) as f64;

type Result<'a, T = ()> = std::result::Result<T, RecordError<'a>>;

/// Converts JSON text to one value of the schema. `unions` says whether bare union values are
/// accepted, and `is_logical` whether the text has logical types applied and bytes in Base64.
pub(crate) fn encode(
    schema: &AvroSchema,
    json: &str,
    unions: UnionStyle,
    is_logical: bool,
) -> std::result::Result<Vec<u8>, SchemaError> {
    let value = Json::parse(json)
        .map_err(|error| SchemaError::InvalidRecord(format!("malformed JSON: {error}")))?;

    let logical_numbers = is_logical.then(|| NumberLiterals::find(json, &value));

    let mut encoder = Encoder {
        types: &schema.types,
        logical_numbers: logical_numbers.transpose()?,
        steps: 0,
        steps_max: STEPS_MAX.min(STEPS_BASE + STEPS_PER_BYTE * json.len()),
        out: Vec::new(),
    };
    encoder.value(schema.root, &value, Source::Input(unions), 0)?;

    // Confluent's serializers write a top-level `bytes` value without its length, a varint.
    let mut out = encoder.out;
    if matches!(schema.types[schema.root].kind, Kind::Bytes) {
        let continued = out.iter().take_while(|byte| **byte >= 0x80).count();
        out.drain(..=continued);
    }
    Ok(out)
}

/// The origin of a value, which decides how its unions are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The JSON text that the caller passed.
    Input(UnionStyle),
    /// A field's default. Its unions are never tagged, and take the first branch that matches.
    Default,
}

/// How well a union's branch suits an untagged value, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Exact,
    /// An integer as a double, or a string as bytes.
    Converted,
    /// A number that is rounded to a float, or a string as a non-finite number.
    Lossy,
}

/// One way to encode a value as a branch of a union.
struct Candidate<'a> {
    /// The index of the branch.
    index: usize,
    /// The value, without its tag if it has one.
    value: &'a Json,
    is_tagged: bool,
}

struct Encoder<'a> {
    types: &'a TypeTable,
    /// The numbers of the caller's text, if that has logical types applied.
    logical_numbers: Option<NumberLiterals<'a>>,
    steps: usize,
    steps_max: usize,
    out: Vec<u8>,
}

impl<'a> Encoder<'a> {
    /// Encodes `value` as the type `id`. `depth` is the number of JSON objects and arrays around
    /// it.
    fn value(&mut self, id: TypeId, value: &'a Json, source: Source, depth: usize) -> Result<'a> {
        check_depth(depth)?;
        self.spend(1 + value.as_str().map_or(0, str::len) / BYTES_PER_STEP)?;

        let avro_type = &self.types[id];
        match (&avro_type.kind, value) {
            (Kind::Union(branches), _) => self.union(branches, value, source, depth)?,
            (Kind::Record(record), Json::Object(members)) => {
                self.record(record, members, source, depth)?;
            }
            // Arrays and maps are written as one block, followed by the empty block that ends them.
            (Kind::Array(item), Json::Array(items)) => {
                self.block_count(items.len());
                for (index, value) in items.iter().enumerate() {
                    let result = self.value(*item, value, source, depth + 1);
                    result.map_err(|error| error.at(Segment::Index(index)))?;
                }
                self.long(0);
            }
            (Kind::Map(item), Json::Object(members)) => {
                self.block_count(members.len());
                for (key, value) in members {
                    self.spend(key.len() / BYTES_PER_STEP)?;
                    self.bytes(key.as_bytes());
                    let result = self.value(*item, value, source, depth + 1);
                    result.map_err(|error| error.at(Segment::Key(key)))?;
                }
                self.long(0);
            }
            _ if self.is_logical(source) => self.logical_scalar(avro_type, value)?,
            _ => self.scalar(avro_type, value)?,
        }
        Ok(check_record_size(self.out.len())?)
    }

    /// Returns whether values from `source` have logical types applied. Defaults never have.
    fn is_logical(&self, source: Source) -> bool {
        self.logical_numbers.is_some() && source != Source::Default
    }

    /// Encodes a value that may be a decimal, a date, a timestamp, or bytes in Base64.
    fn logical_scalar(&mut self, avro_type: &Type, value: &Json) -> Result<'a> {
        let mismatch = |expected: &str| {
            RecordError::invalid(format!("expected {expected}, found {}", describe(value)))
        };
        let bytes = match (LogicalType::of(avro_type), &avro_type.kind, value) {
            (Some(LogicalType::Decimal { precision, scale }), kind, _) => {
                let numbers = self.logical_numbers.as_ref();
                let literal = numbers.and_then(|numbers| numbers.get(value));
                let mut bytes = literal
                    .and_then(|literal| parse_decimal(literal, precision, scale))
                    .ok_or_else(|| mismatch(&format!("decimal({precision},{scale})")))?;

                // Extend the sign to the size of a fixed type.
                if let Kind::Fixed(size) = *kind {
                    check_record_size(size)?;
                    let sign = if bytes[0] >= 0x80 { 0xff } else { 0 };
                    bytes.splice(..0, vec![sign; size.saturating_sub(bytes.len())]);
                }
                bytes
            }
            (Some(time), _, Json::String(text)) => {
                let number = time.parse_time(text);
                let number = number.ok_or_else(|| mismatch("a date or time in ISO 8601"))?;
                return self.scalar(avro_type, &Json::Number(number.into()));
            }
            (None, Kind::Bytes | Kind::Fixed(_), Json::String(text)) => BASE64_STANDARD
                .decode(text)
                .map_err(|_| mismatch("bytes in Base64"))?,
            _ => return self.scalar(avro_type, value),
        };
        self.binary(avro_type, &bytes)
    }

    /// Encodes a value of the type `bytes`, or of a fixed type.
    fn binary(&mut self, avro_type: &Type, bytes: &[u8]) -> Result<'a> {
        match avro_type.kind {
            Kind::Fixed(size) if bytes.len() != size => {
                let found = bytes.len();
                let reason = format!("expected {size} bytes for {avro_type}, found {found}");
                return Err(RecordError::invalid(reason));
            }
            Kind::Fixed(_) => self.out.extend(bytes),
            _ => self.bytes(bytes),
        }
        Ok(())
    }

    fn scalar(&mut self, avro_type: &Type, value: &Json) -> Result<'a> {
        let mismatch =
            || RecordError::invalid(format!("expected {avro_type}, found {}", describe(value)));
        match (&avro_type.kind, value) {
            (Kind::Null, Json::Null) => {}
            (Kind::Boolean, Json::Bool(value)) => self.out.push(u8::from(*value)),
            (Kind::Int, _) => {
                let int = integer(value).and_then(|long| i32::try_from(long).ok());
                self.long(int.ok_or_else(mismatch)?.into());
            }
            (Kind::Long, _) => self.long(integer(value).ok_or_else(mismatch)?),
            (Kind::Float, _) => {
                // Reject a finite number that would overflow to an infinite float.
                let fits = |&double: &f64| (double as f32).is_finite() == double.is_finite();
                let float = double(value).filter(fits).ok_or_else(mismatch)? as f32;
                self.out.extend(float.to_le_bytes());
            }
            (Kind::Double, _) => self
                .out
                .extend(double(value).ok_or_else(mismatch)?.to_le_bytes()),
            (Kind::String, Json::String(text)) => self.bytes(text.as_bytes()),
            (Kind::Bytes | Kind::Fixed(_), Json::String(text)) => {
                self.binary(avro_type, &latin1(text)?)?;
            }
            (Kind::Enum(symbols), Json::String(symbol)) => {
                self.long(*symbols.positions.get(symbol).ok_or_else(mismatch)? as i64);
            }
            _ => return Err(mismatch()),
        }
        Ok(())
    }

    fn record(
        &mut self,
        record: &'a Record,
        members: &'a [(String, Json)],
        source: Source,
        depth: usize,
    ) -> Result<'a> {
        self.spend(record.fields.len())?;

        // Put the object's members in the order of the record's fields.
        let mut values = vec![None; record.fields.len()];
        for (name, value) in members {
            self.spend(1 + name.len() / BYTES_PER_STEP)?;
            match record.positions.get(name) {
                Some(&position) => values[position] = Some(value),
                // Ignore an unknown member in a default, as Java does. The default is part of the
                // schema, so the record's sender could not correct it.
                None if source == Source::Default => {}
                None => {
                    return Err(RecordError::invalid(format!(
                        "unknown field {}",
                        quote(name)
                    )));
                }
            }
        }

        // Encode each field, taking the default of a field that has no member.
        for (field, value) in record.fields.iter().zip(values) {
            let result = match (value, &field.default) {
                (Some(value), _) => self.value(field.type_id, value, source, depth + 1),
                (None, Some(default)) => self
                    .value(field.type_id, default, Source::Default, depth + 1)
                    .map_err(|error| error.at(Segment::Default)),
                (None, None) => Err(RecordError::invalid(
                    "the field is missing and has no default",
                )),
            };
            result.map_err(|error| error.at(Segment::Field(&field.name)))?;
        }
        Ok(())
    }

    /// Encodes a union's value with the first branch that accepts it. If no branch does, returns
    /// the error of the likeliest branch.
    fn union(
        &mut self,
        branches: &[TypeId],
        value: &'a Json,
        source: Source,
        depth: usize,
    ) -> Result<'a> {
        self.spend(branches.len())?;

        let start = self.out.len();
        let mut likeliest_error = None;
        for candidate in self.candidates(branches, value, source) {
            // A tag is one more JSON object around the value.
            let inner_depth = if candidate.is_tagged {
                depth + 1
            } else {
                depth
            };

            // Write the branch's index and then the value. A failed attempt is truncated away
            // below.
            self.long(candidate.index as i64);
            match self.value(
                branches[candidate.index],
                candidate.value,
                source,
                inner_depth,
            ) {
                Err(RecordError::Invalid { reason, path }) => {
                    self.spend(FAILED_BRANCH_STEPS + reason.len() / BYTES_PER_STEP)?;
                    // A tag shows which branch the sender meant, so its error is the most useful.
                    if likeliest_error.is_none() || candidate.is_tagged {
                        likeliest_error = Some(RecordError::Invalid { reason, path });
                    }
                    self.out.truncate(start);
                }
                // Success, or an exceeded limit.
                result => return result,
            }
        }
        Err(likeliest_error.unwrap_or_else(|| self.no_branch(branches, value, source)))
    }

    /// Returns the branches that may hold `value`, in the order in which to try them.
    fn candidates(
        &self,
        branches: &[TypeId],
        value: &'a Json,
        source: Source,
    ) -> impl Iterator<Item = Candidate<'a>> + use<'a> {
        // Rate the branches for the bare value. In the tagged style, only null may be bare.
        let mut fits = Vec::new();
        if source != Source::Input(UnionStyle::Tagged) || matches!(value, Json::Null) {
            for (index, &id) in branches.iter().enumerate() {
                let branch = &self.types[id];
                let logical = self.is_logical(source).then(|| logical_fit(branch, value));
                if let Some(fit) = logical.flatten().or_else(|| fit(&branch.kind, value)) {
                    fits.push((fit, index));
                }
            }
        }

        // For the caller's input, try the best fit first: `1` in `["double", "long"]` becomes a
        // long. For a default, keep the order of the branches.
        let is_input = source != Source::Default;
        if is_input {
            fits.sort_unstable();
        }
        let bare = fits.into_iter().map(move |(_, index)| Candidate {
            index,
            value,
            is_tagged: false,
        });

        // Try the tagged form last. An object such as `{"string":"a"}` may also be a bare map or
        // record, and the plain style must read that back as it was decoded.
        let mut tagged = None;
        if is_input && let Some((index, inner)) = self.tagged_branch(branches, value) {
            tagged = Some(Candidate {
                index,
                value: inner,
                is_tagged: true,
            });
        }
        bare.chain(tagged)
    }

    /// Returns the index of the branch that the only member of an object names, and the member's
    /// value.
    fn tagged_branch(&self, branches: &[TypeId], value: &'a Json) -> Option<(usize, &'a Json)> {
        let Json::Object(members) = value else {
            return None;
        };
        let [(tag, inner)] = members.as_slice() else {
            return None;
        };
        let is_named_by_tag = |&id: &TypeId| self.types[id].full_name() == tag;
        Some((branches.iter().position(is_named_by_tag)?, inner))
    }

    /// Returns the error for a value that no branch could hold.
    fn no_branch(&self, branches: &[TypeId], value: &Json, source: Source) -> RecordError<'a> {
        let names = branches
            .iter()
            .take(LISTED_BRANCHES_MAX)
            .map(|&id| self.types[id].full_name());
        let names = names.collect::<Vec<_>>().join(", ");
        let more = if branches.len() > LISTED_BRANCHES_MAX {
            ", ..."
        } else {
            ""
        };

        let form = match source {
            Source::Input(UnionStyle::Tagged) => " in the form {\"type\": value}",
            _ => "",
        };
        let found = describe(value);
        RecordError::invalid(format!(
            "expected one of [{names}{more}]{form}, found {found}"
        ))
    }

    /// Counts `steps` against the work limit.
    fn spend(&mut self, steps: usize) -> Result<'a> {
        self.steps += steps;
        let what = "the number of steps to encode the record";
        Ok(check_limit(what, self.steps, self.steps_max)?)
    }

    /// Starts a block of `count` items. An empty collection has only its final, empty block.
    fn block_count(&mut self, count: usize) {
        if count > 0 {
            self.long(count as i64);
        }
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.long(bytes.len() as i64);
        self.out.extend_from_slice(bytes);
    }

    /// Writes a zigzag varint.
    fn long(&mut self, value: i64) {
        let mut bits = ((value << 1) ^ (value >> 63)) as u64;
        while bits >= 0x80 {
            self.out.push(bits as u8 | 0x80);
            bits >>= 7;
        }
        self.out.push(bits as u8);
    }
}

/// Rates a branch whose logical type has the value's JSON type.
fn logical_fit(branch: &Type, value: &Json) -> Option<Fit> {
    match (LogicalType::of(branch)?, value) {
        (LogicalType::Decimal { .. }, Json::Number(_))
        | (LogicalType::Date | LogicalType::Timestamp { .. }, Json::String(_)) => {
            Some(Fit::Converted)
        }
        _ => None,
    }
}

/// Rates a branch by the value's JSON type, without looking inside an object or array.
fn fit(kind: &Kind, value: &Json) -> Option<Fit> {
    Some(match (kind, value) {
        (Kind::Null, Json::Null)
        | (Kind::Boolean, Json::Bool(_))
        | (Kind::String | Kind::Enum(_), Json::String(_))
        | (Kind::Array(_), Json::Array(_))
        | (Kind::Map(_) | Kind::Record(_), Json::Object(_)) => Fit::Exact,
        (Kind::Bytes | Kind::Fixed(_), Json::String(_)) => Fit::Converted,
        (Kind::Float | Kind::Double, Json::String(_)) => Fit::Lossy,
        // A float loses digits if the number would be decoded as another one. `widen` converts as
        // the decoder does, so 0.1 comes back as 0.1, where `as f64` gives 0.10000000149011612.
        (Kind::Float, Json::Number(number))
            if (number.as_f64()).is_some_and(|double| widen(double as f32) != double) =>
        {
            Fit::Lossy
        }
        (Kind::Int | Kind::Long, Json::Number(number)) if !number.is_f64() => Fit::Exact,
        (Kind::Float | Kind::Double, Json::Number(number)) if number.is_f64() => Fit::Exact,
        (Kind::Int | Kind::Long | Kind::Float | Kind::Double, Json::Number(_)) => Fit::Converted,
        _ => return None,
    })
}

/// Returns an integer, also if it is written as `1.0` or `1e3` and small enough to be exact.
pub(crate) fn integer(value: &Json) -> Option<i64> {
    let Json::Number(number) = value else {
        return None;
    };
    let is_exact = |double: &f64| double.fract() == 0.0 && double.abs() < EXACT_INTEGER_END;
    number
        .as_i64()
        .or_else(|| number.as_f64().filter(is_exact).map(|double| double as i64))
}

/// Returns a number, or the non-finite number that a string names.
pub(crate) fn double(value: &Json) -> Option<f64> {
    match (value, value.as_str()) {
        (Json::Number(number), _) => number.as_f64(),
        (_, Some("NaN")) => Some(f64::NAN),
        (_, Some("Infinity")) => Some(f64::INFINITY),
        (_, Some("-Infinity")) => Some(f64::NEG_INFINITY),
        _ => None,
    }
}

/// Converts a string with one character per byte to its bytes.
fn latin1<'a>(text: &str) -> Result<'a, Vec<u8>> {
    let bytes = text.chars().map(|character| u8::try_from(character).ok());
    let reason = "bytes must be a string of characters from U+0000 to U+00FF";
    (bytes.collect::<Option<_>>()).ok_or_else(|| RecordError::invalid(reason))
}

/// Describes a value briefly, for an error message.
fn describe(value: &Json) -> String {
    match value {
        Json::String(text) => quote(text),
        Json::Array(_) => "an array".to_owned(),
        Json::Object(_) => "an object".to_owned(),
        Json::Null | Json::Bool(_) | Json::Number(_) => value.to_string(),
    }
}
