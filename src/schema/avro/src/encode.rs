//! Conversion of JSON text to Avro's binary encoding.

use tailwater_schema_format::{Json, SchemaError, check_limit};

use crate::decode::widen;
use crate::record_error::{RecordError, Segment, check_depth};
use crate::types::{Kind, Record, Type, TypeId, TypeTable, quote};
use crate::{AvroSchema, UnionStyle, check_record_size};

/// Steps that any record may take. Trying the branches of nested unions, and expanding nested defaults, can both take
/// exponential time without writing anything.
const STEPS_BASE: usize = 1 << 20;
/// Further steps for each byte of JSON text.
const STEPS_PER_BYTE: usize = 16;
/// Maximum number of steps, however large the text is.
const STEPS_MAX: usize = 32 << 20;
/// Bytes of a string that count as one step.
const BYTES_PER_STEP: usize = 16;
/// Steps that a union's branch costs if it fails, besides the size of its error message.
const FAILED_BRANCH_STEPS: usize = 8;

type Result<'a, T = ()> = std::result::Result<T, RecordError<'a>>;

pub(crate) fn encode(
    schema: &AvroSchema,
    json: &str,
    unions: UnionStyle,
) -> std::result::Result<Vec<u8>, SchemaError> {
    let value = Json::parse(json)
        .map_err(|error| SchemaError::InvalidRecord(format!("malformed JSON: {error}")))?;
    if let (Kind::Bytes, Json::String(text)) = (&schema.types[schema.root].kind, &value) {
        return Ok(latin1(text)?);
    }
    let mut encoder = Encoder {
        types: &schema.types,
        steps: 0,
        steps_max: STEPS_MAX.min(STEPS_BASE + STEPS_PER_BYTE * json.len()),
        out: Vec::new(),
    };
    encoder.value(schema.root, &value, Source::Input(unions), 0)?;
    Ok(encoder.out)
}

/// The origin of a value, which decides how its unions are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Input(UnionStyle),
    /// A field's default: never tagged, and of the first branch that matches.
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

struct Encoder<'a> {
    types: &'a TypeTable,
    steps: usize,
    steps_max: usize,
    out: Vec<u8>,
}

impl<'a> Encoder<'a> {
    fn value(&mut self, id: TypeId, value: &'a Json, source: Source, depth: usize) -> Result<'a> {
        check_depth(depth)?;
        self.spend(1 + value.as_str().map_or(0, str::len) / BYTES_PER_STEP)?;
        let this = &self.types[id];
        match (&this.kind, value) {
            (Kind::Union(branches), _) => self.union(branches, value, source, depth)?,
            (Kind::Record(record), Json::Object(members)) => {
                self.record(record, members, source, depth)?;
            }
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
            _ => self.scalar(this, value)?,
        }
        Ok(check_record_size(self.out.len())?)
    }

    fn scalar(&mut self, this: &Type, value: &Json) -> Result<'a> {
        let mismatch =
            || RecordError::invalid(format!("expected {this}, found {}", describe(value)));
        match (&this.kind, value) {
            (Kind::Null, Json::Null) => {}
            (Kind::Boolean, Json::Bool(value)) => self.out.push(u8::from(*value)),
            (Kind::Int, _) => {
                let int = integer(value).and_then(|long| i32::try_from(long).ok());
                self.long(int.ok_or_else(mismatch)?.into());
            }
            (Kind::Long, _) => self.long(integer(value).ok_or_else(mismatch)?),
            (Kind::Float, _) => {
                let fits = |&double: &f64| (double as f32).is_finite() == double.is_finite();
                let float = double(value).filter(fits).ok_or_else(mismatch)? as f32;
                self.out.extend(float.to_le_bytes());
            }
            (Kind::Double, _) => {
                (self.out).extend(double(value).ok_or_else(mismatch)?.to_le_bytes())
            }
            (Kind::String, Json::String(text)) => self.bytes(text.as_bytes()),
            (Kind::Bytes, Json::String(text)) => self.bytes(&latin1(text)?),
            (Kind::Fixed(size), Json::String(text)) => {
                let bytes = latin1(text)?;
                if bytes.len() != *size {
                    let reason = format!("expected {size} bytes for {this}, found {}", bytes.len());
                    return Err(RecordError::invalid(reason));
                }
                self.out.extend(bytes);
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
        let mut values = vec![None; record.fields.len()];
        for (name, value) in members {
            self.spend(1 + name.len() / BYTES_PER_STEP)?;
            match record.positions.get(name) {
                Some(&position) => values[position] = Some(value),
                // Java ignores extra members of a default, and the record's sender cannot remove them.
                None if source == Source::Default => {}
                None => {
                    return Err(RecordError::invalid(format!(
                        "unknown field {}",
                        quote(name)
                    )));
                }
            }
        }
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

    /// Tries the branches that may hold the value, and reports the error of the likeliest if none does.
    fn union(
        &mut self,
        branches: &[TypeId],
        value: &'a Json,
        source: Source,
        depth: usize,
    ) -> Result<'a> {
        self.spend(branches.len())?;
        let mut untagged = Vec::new();
        if source != Source::Input(UnionStyle::Tagged) || matches!(value, Json::Null) {
            let fits = branches.iter().map(|&id| fit(&self.types[id].kind, value));
            untagged.extend(
                fits.enumerate()
                    .filter_map(|(index, fit)| Some((fit?, index))),
            );
        }
        if source != Source::Default {
            untagged.sort_unstable();
        }
        let untagged = untagged.into_iter().map(|(_, index)| (index, value, depth));
        let tagged = self
            .tagged_branch(branches, value)
            .filter(|_| source != Source::Default);
        let tagged = tagged.map(|(index, inner)| (index, inner, depth + 1));
        let start = self.out.len();
        let mut likeliest = None;
        for (index, inner, inner_depth) in untagged.chain(tagged) {
            self.long(index as i64);
            match self.value(branches[index], inner, source, inner_depth) {
                Err(RecordError::Invalid { reason, path }) => {
                    self.spend(FAILED_BRANCH_STEPS + reason.len() / BYTES_PER_STEP)?;
                    if likeliest.is_none() || inner_depth > depth {
                        likeliest = Some(RecordError::Invalid { reason, path });
                    }
                    self.out.truncate(start);
                }
                result => return result,
            }
        }
        Err(likeliest.unwrap_or_else(|| self.no_branch(branches, value, source)))
    }

    /// Returns the index of the branch that the only member of an object names, and the member's value.
    fn tagged_branch(&self, branches: &[TypeId], value: &'a Json) -> Option<(usize, &'a Json)> {
        let Json::Object(members) = value else {
            return None;
        };
        let [(tag, inner)] = members.as_slice() else {
            return None;
        };
        let is_tagged = |&id: &TypeId| self.types[id].full_name() == tag;
        Some((branches.iter().position(is_tagged)?, inner))
    }

    fn no_branch(&self, branches: &[TypeId], value: &Json, source: Source) -> RecordError<'a> {
        let names = branches
            .iter()
            .take(10)
            .map(|&id| self.types[id].full_name());
        let names = names.collect::<Vec<_>>().join(", ");
        let more = if branches.len() > 10 { ", ..." } else { "" };
        let form = match source {
            Source::Input(UnionStyle::Tagged) => " in the form {\"type\": value}",
            _ => "",
        };
        let found = describe(value);
        RecordError::invalid(format!(
            "expected one of [{names}{more}]{form}, found {found}"
        ))
    }

    fn spend(&mut self, steps: usize) -> Result<'a> {
        self.steps += steps;
        let what = "the number of steps to encode the record";
        Ok(check_limit(what, self.steps, self.steps_max)?)
    }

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
    let is_exact = |double: &f64| double.fract() == 0.0 && double.abs() < (1u64 << 53) as f64;
    (number.as_i64()).or_else(|| number.as_f64().filter(is_exact).map(|double| double as i64))
}

pub(crate) fn double(value: &Json) -> Option<f64> {
    match (value, value.as_str()) {
        (Json::Number(number), _) => number.as_f64(),
        (_, Some("NaN")) => Some(f64::NAN),
        (_, Some("Infinity")) => Some(f64::INFINITY),
        (_, Some("-Infinity")) => Some(f64::NEG_INFINITY),
        _ => None,
    }
}

fn latin1<'a>(text: &str) -> Result<'a, Vec<u8>> {
    let bytes = text.chars().map(|one| u8::try_from(one).ok());
    let reason = "bytes must be a string of characters from U+0000 to U+00FF";
    (bytes.collect::<Option<_>>()).ok_or_else(|| RecordError::invalid(reason))
}

fn describe(value: &Json) -> String {
    match value {
        Json::String(text) => quote(text),
        Json::Array(_) => "an array".to_owned(),
        Json::Object(_) => "an object".to_owned(),
        Json::Null | Json::Bool(_) | Json::Number(_) => value.to_string(),
    }
}
