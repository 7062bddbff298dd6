//! The conversion between columns and the rows that operators store.
//!
//! A stored row outlives the types of its columns, which widen when a record needs that. So the
//! format does not depend on those types: 10 has the same bytes as an integer and as a double, a
//! null has the same bytes in all types, and a struct keeps its bytes when it gains a field. A view
//! therefore keeps its state as it is when its types widen.

use datafusion::arrow::array::{ArrayRef, new_null_array};
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, Schema};

use super::cast;
use super::column::{ColumnReader, ColumnWriter, NullOrder};
use super::number::invert;
use super::row_reader::RowReader;
use crate::Result;

/// One column of a codec.
#[derive(Debug)]
struct ColumnFormat {
    data_type: DataType,
    /// Whether the column's bytes are inverted.
    is_descending: bool,
    /// The place of nulls before the bytes are inverted.
    null_order: NullOrder,
}

/// A converter between columns and rows of bytes. Rows sort as their values do, none is a prefix of
/// another, and each is the concatenation of its columns.
#[derive(Debug)]
pub struct RowCodec {
    columns: Vec<ColumnFormat>,
}

/// The result of [`RowCodec::encode`].
pub struct EncodedRows {
    bytes: Vec<u8>,
    /// The start of each row, and the end of the last. It is empty if there are no columns.
    offsets: Vec<usize>,
}

impl EncodedRows {
    /// Returns a row, which is empty if there are no columns.
    #[must_use]
    pub fn get(&self, index: usize) -> &[u8] {
        if self.offsets.is_empty() {
            return &[];
        }
        &self.bytes[self.offsets[index]..self.offsets[index + 1]]
    }
}

impl RowCodec {
    /// Creates a codec for the columns of `schema`.
    ///
    /// # Errors
    /// The format lacks the type of a column.
    pub fn new(schema: &Schema) -> Result<Self> {
        let fields = schema.fields().iter();
        Self::of_types(fields.map(|field| field.data_type().clone()))
    }

    pub(crate) fn of_types(types: impl IntoIterator<Item = DataType>) -> Result<Self> {
        let ascending = |data_type| (data_type, SortOptions::default());
        Self::sorted(types.into_iter().map(ascending).collect())
    }

    pub(crate) fn sorted(columns: Vec<(DataType, SortOptions)>) -> Result<Self> {
        let mut formats = Vec::new();
        for (data_type, options) in columns {
            // Reject an unsupported type now, and not at the first row.
            ColumnWriter::new(&new_null_array(&data_type, 0))?;

            let null_order = if options.nulls_first == options.descending {
                NullOrder::LAST
            } else {
                NullOrder::FIRST
            };
            formats.push(ColumnFormat {
                data_type,
                is_descending: options.descending,
                null_order,
            });
        }
        Ok(Self { columns: formats })
    }

    /// Converts columns to rows.
    ///
    /// # Errors
    /// The columns cannot be cast to the codec's types.
    pub fn encode(&self, columns: &[ArrayRef]) -> Result<EncodedRows> {
        let mut writers = Vec::new();
        for (column, format) in columns.iter().zip(&self.columns) {
            writers.push(ColumnWriter::new(&cast(column, &format.data_type)?)?);
        }

        let mut bytes = Vec::new();
        let mut offsets = Vec::new();
        if let Some(first) = columns.first() {
            offsets.push(0);
            for row in 0..first.len() {
                for (writer, format) in writers.iter().zip(&self.columns) {
                    let start = bytes.len();
                    writer.write(row, format.null_order, &mut bytes);
                    if format.is_descending {
                        invert(&mut bytes[start..]);
                    }
                }
                offsets.push(bytes.len());
            }
        }
        Ok(EncodedRows { bytes, offsets })
    }

    /// Converts rows to columns. The rows may be from a codec with narrower types.
    pub(crate) fn decode<'a>(&self, rows: impl Iterator<Item = &'a [u8]>) -> Result<Vec<ArrayRef>> {
        let formats = self.columns.iter();
        let mut readers =
            Vec::from_iter(formats.map(|format| ColumnReader::new(&format.data_type)));

        for bytes in rows {
            let mut row = RowReader::new(bytes);
            for (reader, format) in readers.iter_mut().zip(&self.columns) {
                if format.is_descending {
                    row.inverted(|row| reader.read(row, format.null_order))?;
                } else {
                    reader.read(&mut row, format.null_order)?;
                }
            }
        }

        let columns = readers.into_iter().zip(&self.columns);
        columns
            .map(|(reader, format)| reader.finish(&format.data_type))
            .collect()
    }

    /// Returns the row in which all columns are null.
    pub(crate) fn null_row(&self) -> Result<Vec<u8>> {
        let formats = self.columns.iter();
        let nulls = Vec::from_iter(formats.map(|format| new_null_array(&format.data_type, 1)));
        Ok(self.encode(&nulls)?.get(0).to_vec())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{
        BinaryArray, BooleanArray, Decimal128Array, Float64Array, Int64Array, ListArray,
        StringArray, StructArray, TimestampMicrosecondArray, UInt64Array, make_comparator,
    };
    use datafusion::arrow::datatypes::Int32Type;

    use super::*;

    fn structs(fields: &[(&str, ArrayRef)]) -> ArrayRef {
        Arc::new(StructArray::try_from(fields.to_vec()).unwrap())
    }

    fn integers(values: &[Option<i64>]) -> ArrayRef {
        Arc::new(Int64Array::from(values.to_vec()))
    }

    fn samples() -> Vec<ArrayRef> {
        let floats = [
            f64::NEG_INFINITY,
            -1e30,
            -2.5,
            -2.0,
            -0.25,
            0.0,
            1e-300,
            2.0,
            1e19,
            2e19,
        ];
        let floats = floats.into_iter().chain([f64::NAN]).map(Some).chain([None]);
        let decimals = [-20_500, -20_000, -1, 0, 500, 5000, 5001, 10_i128.pow(37)];
        let decimals = Decimal128Array::from(decimals.to_vec()).with_precision_and_scale(38, 4);
        let lists = [
            Some(vec![]),
            Some(vec![None]),
            Some(vec![Some(1), Some(-1)]),
            None,
        ];
        let bytes: [&[u8]; 4] = [b"", b"\0", b"\0\xff", b"\xff"];
        let left = integers(&[None, None, Some(1), Some(1)]);
        let right = integers(&[None, Some(2), None, Some(2)]);
        vec![
            integers(&[
                None,
                Some(i64::MIN),
                Some(-256),
                Some(-1),
                Some(0),
                Some(255),
            ]),
            Arc::new(UInt64Array::from(vec![0, 7, u64::MAX])),
            Arc::new(Float64Array::from_iter(floats)),
            Arc::new(decimals.unwrap()),
            Arc::new(BooleanArray::from(vec![None, Some(true), Some(false)])),
            Arc::new(TimestampMicrosecondArray::from(vec![-1, 5]).with_timezone("+02:00")),
            Arc::new(StringArray::from(vec![
                None,
                Some(""),
                Some("a\0"),
                Some("a"),
                Some("é"),
            ])),
            Arc::new(BinaryArray::from_iter(
                bytes.map(Some).into_iter().chain([None]),
            )),
            Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>(lists)),
            structs(&[("a", left), ("b", right)]),
        ]
    }

    #[test]
    fn rows_sort_as_their_values_and_decode_to_them() {
        for array in samples() {
            for flags in 0..4 {
                let options = SortOptions::new(flags & 1 == 1, flags & 2 == 2);
                let codec = RowCodec::sorted(vec![(array.data_type().clone(), options)]).unwrap();
                let rows = codec.encode(std::slice::from_ref(&array)).unwrap();
                let indexes = || 0..array.len();
                let decoded = codec
                    .decode(indexes().map(|index| rows.get(index)))
                    .unwrap();
                assert_eq!(&decoded[0], &array);

                let compare = make_comparator(&array, &array, options).unwrap();
                for left in indexes() {
                    for right in indexes() {
                        let order = rows.get(left).cmp(rows.get(right));
                        assert_eq!(order, compare(left, right), "{array:?} {left} {right}");
                        assert_eq!(rows.get(left).starts_with(rows.get(right)), order.is_eq());
                    }
                }
            }
        }
    }

    #[test]
    fn values_keep_their_bytes_when_their_types_widen() {
        let whole = integers(&[Some(-300), Some(0), Some(10)]);
        let nulls = |data_type| new_null_array(&data_type, 3);
        let floats = cast(&whole, &DataType::Float64).unwrap();
        let narrow_struct = structs(&[("a", Arc::clone(&whole))]);
        let wide_struct = structs(&[("a", Arc::clone(&floats)), ("b", nulls(DataType::Utf8))]);
        let pairs = [
            (Arc::clone(&whole), floats),
            (
                Arc::clone(&whole),
                cast(&whole, &DataType::Decimal128(38, 18)).unwrap(),
            ),
            (
                nulls(DataType::Utf8),
                nulls(wide_struct.data_type().clone()),
            ),
            (narrow_struct, wide_struct),
        ];

        for (narrow, wide) in pairs {
            let codec = |array: &ArrayRef| RowCodec::of_types([array.data_type().clone()]).unwrap();
            let old_rows = codec(&narrow).encode(&[Arc::clone(&narrow)]).unwrap();
            let new_rows = codec(&wide).encode(&[Arc::clone(&wide)]).unwrap();
            assert_eq!(old_rows.bytes, new_rows.bytes);

            let decoded = codec(&wide).decode((0..3).map(|index| old_rows.get(index)));
            assert_eq!(&decoded.unwrap()[0], &wide);
        }
    }

    #[test]
    fn integer_that_a_double_would_round_is_an_error() {
        let codec = |data_type| RowCodec::of_types([data_type]).unwrap();
        let rows = codec(DataType::Int64).encode(&[integers(&[Some((1 << 53) + 1)])]);
        let rows = rows.unwrap();
        assert!(
            codec(DataType::Float64)
                .decode([rows.get(0)].into_iter())
                .is_err()
        );
    }

    /// Stored state has this format. Binary values are in Arrow's row format, which Arrow does not
    /// promise to keep. If this test fails, raise `STATE_VERSION`.
    #[test]
    fn format_is_unchanged() {
        let columns: [ArrayRef; 3] = [
            integers(&[Some(5)]),
            Arc::new(StringArray::from(vec!["a"])),
            Arc::new(BinaryArray::from(vec![&b"1234567"[..]])),
        ];
        let codec = RowCodec::of_types(columns.iter().map(|column| column.data_type().clone()));
        assert_eq!(
            codec.unwrap().encode(&columns).unwrap().get(0),
            b"\x81\x05\0\x10b\0\x10\x021234567\0\xff\x07\0\0"
        );
    }
}
