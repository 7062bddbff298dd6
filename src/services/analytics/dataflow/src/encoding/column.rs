//! The bytes of one column's values in a row.
//!
//! | Value | Bytes |
//! |---|---|
//! | null, of any type | [`NullOrder::null`] |
//! | number, boolean, date or time | see [`number`] |
//! | text | [`VALUE`], each byte plus one, and a zero |
//! | list or map | [`VALUE`], the items, and a zero |
//! | struct | [`VALUE`], the fields up to the last that is not null, and [`NullOrder::struct_end`] |
//! | anything else | [`VALUE`], Arrow's row format with its zeros escaped, and two zeros |
//!
//! A struct omits its trailing nulls, so it keeps its bytes when its type gains a field.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array as _, ArrayRef, AsArray as _, BinaryArray, Decimal256Array, Float64Array, Int64Array,
    ListArray, MapArray, NullBufferBuilder, StringArray, StructArray, new_null_array,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::datatypes::{DECIMAL256_MAX_PRECISION, DataType, i256};
use datafusion::arrow::row::{RowConverter, Rows, SortField};

use super::number::{self, Number};
use super::row_reader::{RowReader, malformed};
use super::{cast, scale};
use crate::Result;

/// The first byte of a value that is neither null nor a number.
const VALUE: u8 = 0x10;
const LIST_END: u8 = 0;
/// The byte after a zero that is data, and not the end of an opaque value.
const ESCAPED_ZERO: u8 = 0xff;

/// The bytes that decide where nulls sort.
#[derive(Debug, Clone, Copy)]
pub(super) struct NullOrder {
    null: u8,
    /// It stands for any number of nulls, so it sorts beyond a single null.
    struct_end: u8,
}

impl NullOrder {
    pub(super) const FIRST: Self = Self {
        null: 0x01,
        struct_end: 0x00,
    };
    pub(super) const LAST: Self = Self {
        null: 0xfe,
        struct_end: 0xff,
    };
}

/// The types that share a representation.
enum Family {
    Null,
    Integer,
    /// A decimal with this many places.
    Decimal(i8),
    Float,
    Text,
    Nested,
    Opaque,
}

impl Family {
    fn of(data_type: &DataType) -> Self {
        use DataType as T;
        match data_type {
            T::Null => Self::Null,
            T::UInt64 | T::Decimal128(_, 0..) | T::Decimal256(_, 0..) => {
                Self::Decimal(scale(data_type))
            }
            T::Boolean | T::Date32 | T::Time64(_) | T::Timestamp(..) | T::Duration(_) => {
                Self::Integer
            }
            T::Float32 | T::Float64 => Self::Float,
            T::Utf8 | T::LargeUtf8 | T::Utf8View => Self::Text,
            T::List(_) | T::Map(..) | T::Struct(_) => Self::Nested,
            other if other.is_integer() => Self::Integer,
            _ => Self::Opaque,
        }
    }
}

fn arrow_converter(data_type: &DataType) -> Result<RowConverter> {
    Ok(RowConverter::new(vec![SortField::new(data_type.clone())])?)
}

/// An array that is ready to be written to rows.
pub(super) struct ColumnWriter {
    nulls: Option<NullBuffer>,
    values: Source,
}

enum Source {
    Null,
    Integer(Int64Array),
    Decimal(Decimal256Array),
    Float(Float64Array),
    Text(StringArray),
    List(OffsetBuffer<i32>, Box<ColumnWriter>),
    Struct(Vec<ColumnWriter>),
    Opaque(Rows),
}

impl ColumnWriter {
    pub(super) fn new(array: &ArrayRef) -> Result<Self> {
        let values = match Family::of(array.data_type()) {
            Family::Null => Source::Null,
            Family::Integer => {
                Source::Integer(cast(array, &DataType::Int64)?.as_primitive().clone())
            }
            Family::Decimal(places) => {
                let wide = DataType::Decimal256(DECIMAL256_MAX_PRECISION, places);
                Source::Decimal(cast(array, &wide)?.as_primitive().clone())
            }
            Family::Float => Source::Float(cast(array, &DataType::Float64)?.as_primitive().clone()),
            Family::Text => Source::Text(cast(array, &DataType::Utf8)?.as_string().clone()),
            Family::Nested => Self::nested(array)?,
            Family::Opaque => {
                let converter = arrow_converter(array.data_type())?;
                Source::Opaque(converter.convert_columns(std::slice::from_ref(array))?)
            }
        };
        Ok(Self {
            nulls: array.logical_nulls(),
            values,
        })
    }

    fn nested(array: &ArrayRef) -> Result<Source> {
        if let Some(lists) = array.as_list_opt::<i32>() {
            let items = Self::new(lists.values())?;
            return Ok(Source::List(lists.offsets().clone(), items.into()));
        }
        if let Some(maps) = array.as_map_opt() {
            let entries: ArrayRef = Arc::new(maps.entries().clone());
            return Ok(Source::List(
                maps.offsets().clone(),
                Self::new(&entries)?.into(),
            ));
        }

        let fields = array.as_struct().columns().iter().map(Self::new);
        Ok(Source::Struct(fields.collect::<Result<_>>()?))
    }

    #[inline]
    fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    /// Appends the value in `row`.
    pub(super) fn write(&self, row: usize, order: NullOrder, out: &mut Vec<u8>) {
        match &self.values {
            _ if self.is_null(row) => out.push(order.null),
            Source::Null => out.push(order.null),
            Source::Integer(values) => number::write_integer(out, values.value(row)),
            Source::Decimal(values) => {
                number::write_decimal(out, values.value(row), values.scale() as usize)
            }
            Source::Float(values) => number::write_float(out, values.value(row)),
            // UTF-8 has no byte 255, so adding one frees the zero.
            Source::Text(values) => {
                out.push(VALUE);
                out.extend(values.value(row).bytes().map(|byte| byte + 1));
                out.push(0);
            }
            Source::List(offsets, items) => {
                out.push(VALUE);
                for item in offsets[row]..offsets[row + 1] {
                    items.write(item as usize, order, out);
                }
                out.push(LIST_END);
            }
            Source::Struct(fields) => {
                let last = fields.iter().rposition(|field| !field.is_null(row));
                out.push(VALUE);
                for field in &fields[..last.map_or(0, |index| index + 1)] {
                    field.write(row, order, out);
                }
                out.push(order.struct_end);
            }
            Source::Opaque(rows) => {
                out.push(VALUE);
                for &byte in rows.row(row).data() {
                    out.push(byte);
                    if byte == 0 {
                        out.push(ESCAPED_ZERO);
                    }
                }
                out.extend([0, 0]);
            }
        }
    }
}

/// An array that is being read from rows.
pub(super) struct ColumnReader {
    nulls: NullBufferBuilder,
    values: Target,
}

/// The values so far. A value of variable length has its end in a vector that starts with 0.
enum Target {
    Null,
    Integer(Vec<i64>),
    Decimal(Vec<i256>, i8),
    Float(Vec<f64>),
    Text(Vec<i32>, Vec<u8>),
    List(Vec<i32>, Box<ColumnReader>),
    Struct(Vec<ColumnReader>),
    Opaque(Vec<i32>, Vec<u8>),
}

impl ColumnReader {
    pub(super) fn new(data_type: &DataType) -> Self {
        let values = match (Family::of(data_type), data_type) {
            (_, DataType::List(item) | DataType::Map(item, _)) => {
                Target::List(vec![0], Self::new(item.data_type()).into())
            }
            (_, DataType::Struct(fields)) => {
                let readers = fields.iter().map(|field| Self::new(field.data_type()));
                Target::Struct(readers.collect())
            }
            (Family::Null, _) => Target::Null,
            (Family::Integer, _) => Target::Integer(Vec::new()),
            (Family::Decimal(places), _) => Target::Decimal(Vec::new(), places),
            (Family::Float, _) => Target::Float(Vec::new()),
            (Family::Text, _) => Target::Text(vec![0], Vec::new()),
            (Family::Nested | Family::Opaque, _) => Target::Opaque(vec![0], Vec::new()),
        };
        Self {
            nulls: NullBufferBuilder::new(0),
            values,
        }
    }

    fn push_null(&mut self) {
        self.nulls.append_null();
        match &mut self.values {
            Target::Null => {}
            Target::Integer(values) => values.push(0),
            Target::Decimal(values, _) => values.push(i256::ZERO),
            Target::Float(values) => values.push(0.0),
            Target::Text(ends, _) | Target::List(ends, _) | Target::Opaque(ends, _) => {
                ends.push(ends[ends.len() - 1])
            }
            Target::Struct(fields) => {
                for field in fields {
                    field.push_null();
                }
            }
        }
    }

    /// Reads the next value of `row`.
    pub(super) fn read(&mut self, row: &mut RowReader<'_>, order: NullOrder) -> Result<()> {
        if row.skip(order.null)? {
            self.push_null();
            return Ok(());
        }

        self.nulls.append_non_null();
        let is_number = !row.skip(VALUE)?;
        match (&mut self.values, is_number) {
            (Target::Integer(values), true) => values.push(Number::read(row)?.to_integer()?),
            (Target::Decimal(values, places), true) => {
                values.push(Number::read(row)?.to_decimal(*places as usize)?)
            }
            (Target::Float(values), true) => values.push(Number::read(row)?.to_float()?),
            (Target::Text(ends, bytes), false) => {
                bytes.extend(row.until_zero()?.map(|byte| byte - 1));
                ends.push(bytes.len() as i32);
            }
            (Target::List(ends, items), false) => {
                while !row.skip(LIST_END)? {
                    items.read(row, order)?;
                }
                ends.push(items.nulls.len() as i32);
            }
            (Target::Struct(fields), false) => {
                for field in fields {
                    if row.peek()? == order.struct_end {
                        field.push_null();
                    } else {
                        field.read(row, order)?;
                    }
                }
                if !row.skip(order.struct_end)? {
                    return Err(malformed());
                }
            }
            (Target::Opaque(ends, bytes), false) => {
                bytes.extend(row.until_zero()?);
                while row.next()? == ESCAPED_ZERO {
                    bytes.push(0);
                    bytes.extend(row.until_zero()?);
                }
                ends.push(bytes.len() as i32);
            }
            _ => return Err(malformed()),
        }
        Ok(())
    }

    /// Returns the values as an array of the type for which the reader was created.
    pub(super) fn finish(mut self, data_type: &DataType) -> Result<ArrayRef> {
        let count = self.nulls.len();
        let nulls = self.nulls.finish();
        let offsets = |ends: Vec<i32>| OffsetBuffer::new(ends.into());

        let array: ArrayRef = match (self.values, data_type) {
            (Target::Integer(values), _) => Arc::new(Int64Array::new(values.into(), nulls)),
            (Target::Decimal(values, places), _) => {
                let decimals = Decimal256Array::new(values.into(), nulls);
                Arc::new(decimals.with_precision_and_scale(DECIMAL256_MAX_PRECISION, places)?)
            }
            (Target::Float(values), _) => Arc::new(Float64Array::new(values.into(), nulls)),
            (Target::Text(ends, bytes), _) => {
                Arc::new(StringArray::try_new(offsets(ends), bytes.into(), nulls)?)
            }
            (Target::List(ends, items), DataType::List(item)) => {
                let items = items.finish(item.data_type())?;
                let item = Arc::clone(item);
                Arc::new(ListArray::try_new(item, offsets(ends), items, nulls)?)
            }
            (Target::List(ends, entries), DataType::Map(entry, is_sorted)) => {
                let entries = entries.finish(entry.data_type())?.as_struct().clone();
                let entry = Arc::clone(entry);
                let maps = MapArray::try_new(entry, offsets(ends), entries, nulls, *is_sorted)?;
                Arc::new(maps)
            }
            (Target::Struct(readers), DataType::Struct(fields)) => {
                let mut columns = Vec::new();
                for (reader, field) in readers.into_iter().zip(fields) {
                    columns.push(reader.finish(field.data_type())?);
                }
                let fields = fields.clone();
                Arc::new(StructArray::try_new_with_length(
                    fields, columns, nulls, count,
                )?)
            }
            (Target::Opaque(ends, bytes), _) => {
                let rows = BinaryArray::try_new(offsets(ends), bytes.into(), nulls)?;
                decode_opaque(&rows, data_type)?
            }
            _ => new_null_array(data_type, count),
        };
        cast(&array, data_type)
    }
}

/// Converts values in Arrow's row format to an array.
fn decode_opaque(rows: &BinaryArray, data_type: &DataType) -> Result<ArrayRef> {
    let converter = arrow_converter(data_type)?;
    let null = converter.convert_columns(&[new_null_array(data_type, 1)])?;
    let parser = converter.parser();

    let parsed = rows.iter().map(|bytes| match bytes {
        Some(bytes) => parser.parse(bytes),
        None => null.row(0),
    });
    Ok(converter.convert_rows(parsed)?.remove(0))
}
