//! The forms in which rows and values are stored.
//!
//! A [`RowCodec`] turns the columns of a row into bytes that sort as the values do, for the keys
//! and values of the store. A [`Datum`] is a single value in the state of an aggregate.

mod column;
mod number;
mod row_codec;
mod row_reader;

use std::mem::discriminant;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray as _, Decimal256Array, Float64Array, Int64Array, new_null_array,
};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, DECIMAL256_MAX_PRECISION, DataType, Decimal256Type, Float64Type, Int64Type,
    Schema, i256,
};
use datafusion::physical_expr::{PhysicalExprRef, PhysicalSortExpr};
use serde::{Deserialize, Serialize};

pub use self::row_codec::{EncodedRows, RowCodec};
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

    /// Returns a decimal with `places` places, which can still be read if its column's type changes.
    pub(crate) fn fraction(unscaled: i256, places: i8) -> Self {
        let mut row = Vec::new();
        number::write_decimal(&mut row, unscaled, places.unsigned_abs().into());
        Self::Row(row)
    }

    /// Returns the values of an array of numbers or timestamps.
    pub(crate) fn numbers(array: &ArrayRef) -> Result<Vec<Self>> {
        fn convert<T: ArrowPrimitiveType>(
            array: &ArrayRef,
            to: &DataType,
            variant: impl Fn(T::Native) -> Datum,
        ) -> Result<Vec<Datum>> {
            let converted = cast(array, to)?;
            let values = converted.as_primitive::<T>().iter();
            Ok(values
                .map(|value| value.map_or(Datum::Null, &variant))
                .collect())
        }

        let from = array.data_type();
        if from.is_floating() {
            convert::<Float64Type>(array, &DataType::Float64, Self::Float)
        } else if from.is_decimal() {
            let wide = DataType::Decimal256(DECIMAL256_MAX_PRECISION, scale(from));
            convert::<Decimal256Type>(array, &wide, Self::decimal)
        } else {
            convert::<Int64Type>(array, &DataType::Int64, Self::Int)
        }
    }

    /// Returns the values of any array as rows.
    pub(crate) fn rows(array: &ArrayRef) -> Result<Vec<Self>> {
        let codec = RowCodec::of_types([array.data_type().clone()])?;
        let rows = codec.encode(std::slice::from_ref(array))?;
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

    /// Returns an array of values. Their variants differ if some were stored before their column's
    /// type was widened.
    pub(crate) fn to_array(values: &[Self], to: &DataType) -> Result<ArrayRef> {
        let mut present = values.iter().filter(|value| **value != Self::Null);
        let Some(first) = present.next() else {
            return Ok(new_null_array(to, values.len()));
        };
        let is_uniform = present.all(|value| discriminant(value) == discriminant(first));

        let exact = || values.iter().map(Self::as_exact);
        let array: ArrayRef = match first {
            Self::Int(_) if is_uniform => {
                let integers = exact().map(|value| Some(value?.as_i128() as i64));
                Arc::new(Int64Array::from_iter(integers))
            }
            Self::Float(_) if is_uniform => {
                Arc::new(Float64Array::from_iter(values.iter().map(Self::as_float)))
            }
            Self::Decimal(..) if is_uniform => {
                let decimals = Decimal256Array::from_iter(exact());
                Arc::new(decimals.with_precision_and_scale(DECIMAL256_MAX_PRECISION, scale(to))?)
            }
            _ => return Self::decode_as_rows(values, to),
        };
        cast(&array, to)
    }

    fn decode_as_rows(values: &[Self], to: &DataType) -> Result<ArrayRef> {
        let codec = RowCodec::of_types([to.clone()])?;
        let null = codec.null_row()?;

        let mut rows = Vec::with_capacity(values.len());
        for value in values {
            let mut row = Vec::new();
            match *value {
                Self::Null => row.extend_from_slice(&null),
                Self::Int(value) => number::write_integer(&mut row, value),
                Self::Float(value) => number::write_float(&mut row, value),
                Self::Decimal(low, high) => {
                    let places = scale(to).unsigned_abs().into();
                    number::write_decimal(&mut row, i256::from_parts(low, high), places);
                }
                Self::Row(ref bytes) => row.extend_from_slice(bytes),
            }
            rows.push(row);
        }
        Ok(codec.decode(rows.iter().map(Vec::as_slice))?.remove(0))
    }
}
