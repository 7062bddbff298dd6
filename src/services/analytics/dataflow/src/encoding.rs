//! The forms in which rows and values are stored.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayData, ArrayRef, AsArray as _, Decimal256Array, Float64Array, Int64Array,
    make_array, new_null_array,
};
use datafusion::arrow::compute::{CastOptions, SortOptions, cast_with_options};
use datafusion::arrow::datatypes::{
    DECIMAL256_MAX_PRECISION, DataType, Decimal256Type, FieldRef, Float64Type, Int64Type, Schema,
    i256,
};
use datafusion::arrow::row::{RowConverter, Rows, SortField};
use datafusion::physical_expr::{PhysicalExprRef, PhysicalSortExpr};
use serde::{Deserialize, Serialize};

use crate::{Changes, Result};

/// Casts an array, and fails rather than return null.
pub(crate) fn cast(array: &dyn Array, to: &DataType) -> Result<ArrayRef> {
    Ok(cast_with_options(
        array,
        to,
        &CastOptions {
            safe: false,
            ..CastOptions::default()
        },
    )?)
}

/// Returns bytes that sort as the times do.
pub(crate) fn time_key(micros: i64) -> [u8; 8] {
    (micros ^ i64::MIN).to_be_bytes()
}

/// Replaces maps, which the row format lacks, with lists of their entries.
fn without_maps(data_type: &DataType) -> DataType {
    let convert = |field: &FieldRef| {
        Arc::new(
            field
                .as_ref()
                .clone()
                .with_data_type(without_maps(field.data_type())),
        )
    };
    match data_type {
        DataType::Map(item, _) | DataType::List(item) => DataType::List(convert(item)),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(convert).collect()),
        other => other.clone(),
    }
}

/// Converts between maps and lists of entries, which have the same buffers.
fn reinterpret(data: ArrayData, to: &DataType) -> Result<ArrayData> {
    let fields = match to {
        _ if data.data_type() == to => return Ok(data),
        DataType::Map(item, _) | DataType::List(item) => std::slice::from_ref(item),
        DataType::Struct(fields) => fields,
        _ => return Ok(data),
    };
    let children = data
        .child_data()
        .iter()
        .zip(fields)
        .map(|(child, field)| reinterpret(child.clone(), field.data_type()))
        .collect::<Result<_>>()?;
    Ok(data
        .into_builder()
        .data_type(to.clone())
        .child_data(children)
        .build()?)
}

/// A converter between columns and Arrow's row format. Rows sort as their values do, none is a
/// prefix of another, and each is the concatenation of its columns.
#[derive(Debug)]
pub struct RowCodec {
    types: Vec<DataType>,
    converter: RowConverter,
}

/// The result of [`RowCodec::encode`].
pub struct EncodedRows(Option<Rows>);

impl EncodedRows {
    /// Returns a row, which is empty if there are no columns.
    #[must_use]
    pub fn get(&self, index: usize) -> &[u8] {
        self.0.as_ref().map_or(&[], |rows| rows.row(index).data())
    }
}

impl RowCodec {
    /// Creates a codec for the columns of `schema`.
    ///
    /// # Errors
    /// The row format lacks the type of a column.
    pub fn new(schema: &Schema) -> Result<Self> {
        Self::of_types(
            schema
                .fields()
                .iter()
                .map(|field| field.data_type().clone()),
        )
    }

    pub(crate) fn of_types(types: impl IntoIterator<Item = DataType>) -> Result<Self> {
        Self::sorted(
            types
                .into_iter()
                .map(|data_type| (data_type, SortOptions::default()))
                .collect(),
        )
    }

    fn sorted(columns: Vec<(DataType, SortOptions)>) -> Result<Self> {
        let fields = columns.iter().map(|(data_type, options)| {
            SortField::new_with_options(without_maps(data_type), *options)
        });
        let converter = RowConverter::new(fields.collect())?;
        Ok(Self {
            types: columns
                .into_iter()
                .map(|(data_type, _)| data_type)
                .collect(),
            converter,
        })
    }

    /// Converts columns to rows.
    ///
    /// # Errors
    /// The columns cannot be cast to the codec's types.
    pub fn encode(&self, columns: &[ArrayRef]) -> Result<EncodedRows> {
        let columns: Vec<_> = columns
            .iter()
            .zip(&self.types)
            .map(|(column, to)| {
                Ok(make_array(reinterpret(
                    cast(column, to)?.to_data(),
                    &without_maps(to),
                )?))
            })
            .collect::<Result<_>>()?;
        Ok(EncodedRows(
            (!columns.is_empty())
                .then(|| self.converter.convert_columns(&columns))
                .transpose()?,
        ))
    }

    pub(crate) fn decode<'a>(&self, rows: impl Iterator<Item = &'a [u8]>) -> Result<Vec<ArrayRef>> {
        let parser = self.converter.parser();
        let columns = self
            .converter
            .convert_rows(rows.map(|row| parser.parse(row)))?;
        columns
            .iter()
            .zip(&self.types)
            .map(|(column, to)| Ok(make_array(reinterpret(column.to_data(), to)?)))
            .collect()
    }

    pub(crate) fn null_row(&self) -> Result<Vec<u8>> {
        Ok(self
            .encode(&Vec::from_iter(
                self.types
                    .iter()
                    .map(|data_type| new_null_array(data_type, 1)),
            ))?
            .get(0)
            .to_vec())
    }
}

/// Expressions whose values are part of a state key.
pub(crate) struct KeyExprs {
    pub(crate) exprs: Vec<PhysicalExprRef>,
    pub(crate) codec: RowCodec,
}

impl KeyExprs {
    pub(crate) fn new(exprs: Vec<PhysicalExprRef>, input: &Schema) -> Result<Self> {
        Self::sorted(
            exprs
                .into_iter()
                .map(PhysicalSortExpr::new_default)
                .collect(),
            input,
        )
    }

    pub(crate) fn sorted(keys: Vec<PhysicalSortExpr>, input: &Schema) -> Result<Self> {
        let columns = keys
            .iter()
            .map(|key| Ok((key.expr.data_type(input)?, key.options)));
        Ok(Self {
            codec: RowCodec::sorted(columns.collect::<Result<_>>()?)?,
            exprs: keys.into_iter().map(|key| key.expr).collect(),
        })
    }

    pub(crate) fn encode(&self, input: &Changes) -> Result<EncodedRows> {
        self.codec.encode(&input.evaluate_all(&self.exprs)?)
    }
}

/// One value whose type is known from the plan.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Datum {
    #[default]
    Null,
    /// Also a timestamp in microseconds.
    Int(i64),
    Float(f64),
    /// The low and high halves of the unscaled value.
    Decimal(u128, i128),
    /// A value of any type, as a row.
    Row(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// Returns the number of decimal places of an exact number.
pub(crate) fn scale(data_type: &DataType) -> i8 {
    match data_type {
        DataType::Decimal128(_, scale) | DataType::Decimal256(_, scale) => *scale,
        _ => 0,
    }
}

impl Datum {
    pub(crate) fn decimal(unscaled: i256) -> Self {
        let (low, high) = unscaled.to_parts();
        Self::Decimal(low, high)
    }

    pub(crate) fn as_exact(&self) -> Option<i256> {
        match *self {
            Self::Int(value) => Some(value.into()),
            Self::Decimal(low, high) => Some(i256::from_parts(low, high)),
            _ => None,
        }
    }

    pub(crate) fn as_float(&self) -> Option<f64> {
        match *self {
            Self::Float(value) => Some(value),
            _ => None,
        }
    }

    /// Returns the values of an array of numbers or timestamps.
    pub(crate) fn numbers(array: &ArrayRef) -> Result<Vec<Self>> {
        let from = array.data_type();
        Ok(if from.is_floating() {
            cast(array, &DataType::Float64)?
                .as_primitive::<Float64Type>()
                .iter()
                .map(|value| value.map_or(Self::Null, Self::Float))
                .collect()
        } else if from.is_decimal() {
            let wide = cast(
                array,
                &DataType::Decimal256(DECIMAL256_MAX_PRECISION, scale(from)),
            )?;
            wide.as_primitive::<Decimal256Type>()
                .iter()
                .map(|value| value.map_or(Self::Null, Self::decimal))
                .collect()
        } else {
            cast(array, &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .iter()
                .map(|value| value.map_or(Self::Null, Self::Int))
                .collect()
        })
    }

    /// Returns the values of any array as rows.
    pub(crate) fn rows(array: &ArrayRef) -> Result<Vec<Self>> {
        let rows =
            RowCodec::of_types([array.data_type().clone()])?.encode(std::slice::from_ref(array))?;
        let nulls = array.logical_nulls();
        let datum = |index| {
            if nulls.as_ref().is_some_and(|nulls| nulls.is_null(index)) {
                Self::Null
            } else {
                Self::Row(rows.get(index).to_vec())
            }
        };
        Ok((0..array.len()).map(datum).collect())
    }

    /// Returns an array of values that are null or of one variant.
    pub(crate) fn to_array(values: &[Self], to: &DataType) -> Result<ArrayRef> {
        let all = values.iter();
        let array: ArrayRef = match values.iter().find(|value| **value != Self::Null) {
            None | Some(Self::Null) => new_null_array(to, values.len()),
            Some(Self::Int(_)) => Arc::new(Int64Array::from_iter(
                all.map(|value| Some(value.as_exact()?.as_i128() as i64)),
            )),
            Some(Self::Float(_)) => Arc::new(Float64Array::from_iter(all.map(Self::as_float))),
            Some(Self::Decimal(..)) => Arc::new(
                Decimal256Array::from_iter(all.map(Self::as_exact))
                    .with_precision_and_scale(DECIMAL256_MAX_PRECISION, scale(to))?,
            ),
            Some(Self::Row(_)) => {
                let codec = RowCodec::of_types([to.clone()])?;
                let null = codec.null_row()?;
                codec
                    .decode(all.map(|value| {
                        if let Self::Row(row) = value {
                            &row[..]
                        } else {
                            &null[..]
                        }
                    }))?
                    .remove(0)
            }
        };
        cast(&array, to)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::StringArray;

    use super::*;

    /// Arrow does not promise to keep its row format. If this fails after an update, raise
    /// `STATE_VERSION`.
    #[test]
    fn row_format_is_unchanged() {
        let columns: [ArrayRef; 3] = [
            Arc::new(Int64Array::from(vec![5])),
            Arc::new(StringArray::from(vec!["a"])),
            Arc::new(Float64Array::from(vec![2.0])),
        ];
        let codec = RowCodec::of_types(columns.iter().map(|it| it.data_type().clone())).unwrap();
        assert_eq!(
            codec.encode(&columns).unwrap().get(0),
            b"\x01\x80\0\0\0\0\0\0\x05\x02a\0\0\0\0\0\0\0\x01\x01\xc0\0\0\0\0\0\0\0"
        );
    }
}
