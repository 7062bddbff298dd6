//! Conversion of Avro's binary encoding to JSON text.
//!
//! The binary encoding has no field names or types, so [`decode`] walks the schema, reading the
//! payload and appending JSON as it goes. Every value writes at least one byte, so the limit on the
//! output also limits the work, even for arrays of values that take no space in the payload.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use tailwater_schema_format::SchemaError;

use crate::logical::{LogicalType, format_decimal};
use crate::print::{write_char, write_string};
use crate::record_error::{RecordError, Segment, check_depth};
use crate::types::{Kind, Record, TypeId, TypeTable};
use crate::{AvroSchema, UnionStyle, check_record_size};

type Result<'a, T = ()> = std::result::Result<T, RecordError<'a>>;

/// Converts a payload that holds exactly one value.
///
/// With `is_logical`, logical types are applied: a date, for example, becomes `"1970-01-02"`
/// instead of `1`.
pub(crate) fn decode(
    schema: &AvroSchema,
    payload: &[u8],
    unions: UnionStyle,
    is_logical: bool,
) -> std::result::Result<String, SchemaError> {
    let mut decoder = Decoder {
        types: &schema.types,
        unions,
        is_logical,
        input: payload,
        out: String::new(),
    };

    // Confluent's serializers write a top-level `bytes` value without a length prefix.
    match schema.types[schema.root].kind {
        Kind::Bytes => decoder.bytes(payload.len(), decoder.logical_type(schema.root))?,
        _ => decoder.value(schema.root, 0)?,
    }

    match decoder.input.len() {
        0 => Ok(decoder.out),
        count => Err(SchemaError::InvalidRecord(format!(
            "the payload has {count} trailing bytes"
        ))),
    }
}

struct Decoder<'a> {
    types: &'a TypeTable,
    unions: UnionStyle,
    /// Whether logical types are applied, and other bytes are written in Base64.
    is_logical: bool,
    input: &'a [u8],
    out: String,
}

impl<'a> Decoder<'a> {
    /// Converts the next value. `depth` is the number of JSON objects and arrays around it.
    fn value(&mut self, id: TypeId, depth: usize) -> Result<'a> {
        check_depth(depth)?;
        match &self.types[id].kind {
            Kind::Record(record) => self.record(record, depth)?,
            Kind::Array(item) => self.collection(*item, false, depth)?,
            Kind::Map(item) => self.collection(*item, true, depth)?,
            Kind::Union(branches) => self.union(branches, depth)?,
            kind => self.scalar(kind, self.logical_type(id))?,
        }
        Ok(check_record_size(self.out.len())?)
    }

    fn logical_type(&self, id: TypeId) -> Option<LogicalType> {
        if self.is_logical {
            LogicalType::of(&self.types[id])
        } else {
            None
        }
    }

    /// Converts a value that contains no other values. `logical` is the logical type to apply, if
    /// any.
    fn scalar(&mut self, kind: &Kind, logical: Option<LogicalType>) -> Result<'a> {
        match kind {
            Kind::Null => self.out.push_str("null"),
            Kind::Boolean => match self.take_array()? {
                [0] => self.out.push_str("false"),
                [1] => self.out.push_str("true"),
                [byte] => return Err(RecordError::invalid(format!("{byte} is not a boolean"))),
            },
            Kind::Int | Kind::Long => {
                let value = self.long()?;
                if matches!(kind, Kind::Int) && i32::try_from(value).is_err() {
                    return Err(RecordError::invalid(format!("{value} does not fit an int")));
                }

                let time = logical.and_then(|logical| logical.format_time(value));
                self.out
                    .push_str(&time.unwrap_or_else(|| value.to_string()));
            }
            Kind::Float => {
                let value = f32::from_le_bytes(self.take_array()?);
                self.float(widen(value));
            }
            Kind::Double => {
                let value = f64::from_le_bytes(self.take_array()?);
                self.float(value);
            }
            Kind::Bytes => {
                let length = self.length()?;
                self.bytes(length, logical)?;
            }
            Kind::Fixed(size) => self.bytes(*size, logical)?,
            Kind::String => drop(self.string()?),
            Kind::Enum(symbols) => {
                let symbol = self.select(&symbols.symbols, "enum symbol")?;
                write_string(&mut self.out, symbol);
            }
            Kind::Record(_) | Kind::Array(_) | Kind::Map(_) | Kind::Union(_) => {
                unreachable!("not a scalar")
            }
        }
        Ok(())
    }

    fn record(&mut self, record: &'a Record, depth: usize) -> Result<'a> {
        self.out.push('{');
        for (position, field) in record.fields.iter().enumerate() {
            if position > 0 {
                self.out.push(',');
            }
            write_string(&mut self.out, &field.name);
            self.out.push(':');
            let result = self.value(field.type_id, depth + 1);
            result.map_err(|error| error.at(Segment::Field(&field.name)))?;
        }
        self.out.push('}');
        Ok(())
    }

    /// Converts an array or a map. Both are a series of blocks that ends with an empty block.
    fn collection(&mut self, item: TypeId, is_map: bool, depth: usize) -> Result<'a> {
        self.out.push(if is_map { '{' } else { '[' });
        let mut index = 0;

        while let count @ 1.. = self.block_count()? {
            for _ in 0..count {
                if index > 0 {
                    self.out.push(',');
                }
                let mut segment = Segment::Index(index);
                if is_map {
                    segment = Segment::Key(self.string()?);
                    self.out.push(':');
                }
                self.value(item, depth + 1)
                    .map_err(|error| error.at(segment))?;
                index += 1;
            }
        }

        self.out.push(if is_map { '}' } else { ']' });
        Ok(())
    }

    /// Reads the header of a block of items. A negative count is followed by the block's size in
    /// bytes.
    fn block_count(&mut self) -> Result<'a, u64> {
        let count = self.long()?;
        if count < 0 {
            // Skip the size. It is only useful for jumping over the block.
            self.long()?;
        }
        Ok(count.unsigned_abs())
    }

    /// Converts a union's value, which is a branch index followed by a value of that branch.
    fn union(&mut self, branches: &[TypeId], depth: usize) -> Result<'a> {
        let id = *self.select(branches, "union branch")?;
        let branch = &self.types[id];
        if self.unions == UnionStyle::Plain || matches!(branch.kind, Kind::Null) {
            return self.value(id, depth);
        }

        // The tagged form is `{"branch name": value}`.
        self.out.push('{');
        write_string(&mut self.out, branch.full_name());
        self.out.push(':');
        self.value(id, depth + 1)?;
        self.out.push('}');
        Ok(())
    }

    /// Reads an index into `choices`.
    fn select<'b, T>(&mut self, choices: &'b [T], what: &str) -> Result<'a, &'b T> {
        let index = self.long()?;
        let choice = usize::try_from(index).ok().and_then(|at| choices.get(at));
        choice.ok_or_else(|| RecordError::invalid(format!("no {what} has the index {index}")))
    }

    fn float(&mut self, value: f64) {
        match value {
            f64::INFINITY => self.out.push_str("\"Infinity\""),
            f64::NEG_INFINITY => self.out.push_str("\"-Infinity\""),
            _ if value.is_nan() => self.out.push_str("\"NaN\""),
            _ => self.out.push_str(&Value::from(value).to_string()),
        }
    }

    /// Reads a string, writes it as JSON, and also returns it.
    fn string(&mut self) -> Result<'a, &'a str> {
        let length = self.length()?;
        let text = str::from_utf8(self.take(length)?)
            .map_err(|_| RecordError::invalid("the string is not valid UTF-8"))?;
        self.characters(text.chars())?;
        Ok(text)
    }

    /// Converts `length` bytes to a decimal, to Base64, or to a string with one character per byte.
    fn bytes(&mut self, length: usize, logical: Option<LogicalType>) -> Result<'a> {
        let bytes = self.take(length)?;
        match logical {
            Some(LogicalType::Decimal { scale, .. }) => {
                let number = format_decimal(bytes, scale)
                    .ok_or_else(|| RecordError::invalid("the decimal has more than 128 bits"))?;
                self.out.push_str(&number);
                Ok(())
            }
            _ if self.is_logical => self.characters(BASE64_STANDARD.encode(bytes).chars()),
            _ => self.characters(bytes.iter().copied().map(char::from)),
        }
    }

    /// Writes a JSON string. Escapes can make it six times as large as its input, so the size limit
    /// is checked after every character.
    fn characters(&mut self, characters: impl Iterator<Item = char>) -> Result<'a> {
        self.out.push('"');
        for character in characters {
            write_char(&mut self.out, character);

            // The extra byte is for the closing quote.
            check_record_size(self.out.len() + 1)?;
        }
        self.out.push('"');
        Ok(())
    }

    fn length(&mut self) -> Result<'a, usize> {
        let length = self.long()?;
        usize::try_from(length)
            .map_err(|_| RecordError::invalid(format!("invalid length {length}")))
    }

    /// Reads a zigzag varint.
    fn long(&mut self) -> Result<'a, i64> {
        let mut bits = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = self.take_array()?;

            // Only one bit of the tenth byte fits in 64 bits.
            if shift == 63 && byte > 1 {
                break;
            }
            bits |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                // Undo the zigzag encoding, in which 0, 1, 2, 3 stand for 0, -1, 1, -2.
                return Ok((bits >> 1) as i64 ^ -((bits & 1) as i64));
            }
        }
        Err(RecordError::invalid("an integer has more than 64 bits"))
    }

    fn take(&mut self, length: usize) -> Result<'a, &'a [u8]> {
        self.input.split_off(..length).ok_or_else(truncated)
    }

    fn take_array<const N: usize>(&mut self) -> Result<'a, [u8; N]> {
        let (bytes, rest) = self.input.split_first_chunk().ok_or_else(truncated)?;
        self.input = rest;
        Ok(*bytes)
    }
}

fn truncated<'a>() -> RecordError<'a> {
    RecordError::invalid("the payload is truncated")
}

/// Returns the double with the float's shortest decimal digits: 0.1, not 0.10000000149011612.
pub(crate) fn widen(value: f32) -> f64 {
    // Check that the digits convert back to the same float. Rounding twice can end on a
    // neighbouring float, which would change the value when it is encoded again.
    match format!("{value:e}").parse::<f64>() {
        Ok(shortest) if shortest as f32 == value => shortest,
        _ => value.into(),
    }
}
