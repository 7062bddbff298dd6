//! Single values with PostgreSQL's types and text forms, and their conversion from and to Arrow
//! arrays.
//!
//! Arrow has many types for one kind of value, such as eight integer types. The dialect's functions
//! ignore these differences: a [`Type`] is a *family* of Arrow types, and a [`Value`] holds one
//! value of a family.

use datafusion::arrow::datatypes::FieldRef;
use std::fmt::{self, Write as _};
use std::rc::Rc;
use std::sync::Arc;

use bigdecimal::num_bigint::BigInt;
use bigdecimal::{BigDecimal, ToPrimitive as _};
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Timelike as _, Utc};
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray as _, BinaryArray, BooleanArray, LargeStringArray, ListArray,
    NullArray, PrimitiveArray, StringArray,
};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, DataType, Date32Type, Decimal128Type, Decimal256Type, Float32Type,
    Float64Type, Int64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit,
    Time64MicrosecondType, TimeUnit, TimestampMicrosecondType, i256,
};
use datafusion::common::{Result, exec_datafusion_err, not_impl_err};
use tailwater_table::JSON;

use super::interval::Interval;
use crate::formats::to_json_text;

/// The decimal places with which a `numeric` without a declared scale is stored. A value of this
/// scale is shown without its trailing zeros.
pub(super) const FREE_SCALE: i8 = 18;
/// The type `numeric`. It holds every 64-bit integer.
pub(crate) const NUMERIC: DataType = DataType::Decimal128(38, FREE_SCALE);

/// A string that is cheap to clone.
pub(crate) type Text = Rc<str>;

/// The text of a JSON value.
#[derive(Debug, Clone, PartialEq, PartialOrd)]
pub(crate) struct Json(pub(crate) Text);

/// A value of any type. Two of the same type compare as in SQL, except for NaN.
#[derive(Debug, Clone, PartialEq, PartialOrd)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Numeric(BigDecimal),
    Real(f32),
    Float(f64),
    Text(Text),
    Json(Json),
    Bytes(Vec<u8>),
    Date(NaiveDate),
    Time(NaiveTime),
    Timestamp(NaiveDateTime),
    Timestamptz(DateTime<Utc>),
    Interval(Interval),
    Array(Rc<[Self]>),
}

/// A family of Arrow types whose values are the same kind of [`Value`]. The order matters: when two
/// families meet, `conversions::common_type` converts the earlier to the later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Type {
    Null,
    /// JSON, and also structs, maps and nested lists.
    Json,
    Text,
    Bool,
    Int,
    Numeric,
    Float,
    Bytes,
    Time,
    Date,
    Timestamp,
    Timestamptz,
    Interval,
    Array,
    /// As a parameter, any type. As a value's family, a type that only DataFusion knows.
    Any,
}

impl Type {
    pub(crate) fn of(data_type: &DataType) -> Self {
        use DataType as T;
        match data_type {
            T::Null => Self::Null,
            T::Boolean => Self::Bool,
            T::Dictionary(_, values) => Self::of(values),
            T::List(item) | T::LargeList(item) | T::FixedSizeList(item, _)
                if !matches!(Self::of(item.data_type()), Self::Json | Self::Array) =>
            {
                Self::Array
            }
            _ if *data_type == JSON || data_type.is_nested() => Self::Json,
            _ if data_type.is_integer() => Self::Int,
            _ if data_type.is_decimal() => Self::Numeric,
            _ if data_type.is_floating() => Self::Float,
            _ if data_type.is_string() => Self::Text,
            _ if data_type.is_binary() => Self::Bytes,
            T::Date32 | T::Date64 => Self::Date,
            T::Time32(_) | T::Time64(_) => Self::Time,
            T::Timestamp(_, None) => Self::Timestamp,
            T::Timestamp(_, Some(_)) => Self::Timestamptz,
            T::Interval(_) | T::Duration(_) => Self::Interval,
            _ => Self::Any,
        }
    }

    /// Returns the Arrow type that holds all values of the family. For arrays, it is the type of
    /// text arrays.
    pub(crate) fn data_type(self) -> DataType {
        match self {
            Self::Null | Self::Any => DataType::Null,
            Self::Json => JSON,
            Self::Text => DataType::Utf8,
            Self::Bool => DataType::Boolean,
            Self::Int => DataType::Int64,
            Self::Numeric => NUMERIC,
            Self::Float => DataType::Float64,
            Self::Bytes => DataType::Binary,
            Self::Time => DataType::Time64(TimeUnit::Microsecond),
            Self::Date => DataType::Date32,
            Self::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, None),
            Self::Timestamptz => DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into())),
            Self::Interval => DataType::Interval(IntervalUnit::MonthDayNano),
            Self::Array => DataType::new_list(DataType::Utf8, true),
        }
    }
}

pub(super) fn out_of_range(what: &str) -> datafusion::common::DataFusionError {
    exec_datafusion_err!("{what} out of range")
}

/// Casts with Arrow, and fails rather than return null.
pub(super) fn checked_cast(array: &dyn Array, to: &DataType) -> Result<ArrayRef> {
    let options = CastOptions {
        safe: false,
        ..CastOptions::default()
    };
    Ok(cast_with_options(array, to, &options)?)
}

/// Converts each element of a primitive array. `convert` returns `None` for a date or time that is
/// out of range.
fn read<T: ArrowPrimitiveType>(
    array: &dyn Array,
    convert: impl Fn(T::Native) -> Option<Value>,
) -> Result<Vec<Value>> {
    let values = array.as_primitive::<T>().iter();
    let values = values.map(|value| value.map_or(Some(Value::Null), &convert));
    values
        .collect::<Option<_>>()
        .ok_or_else(|| out_of_range("date or time"))
}

/// Builds a primitive array. `convert` returns `None` for a value that the array cannot hold.
fn write<T: ArrowPrimitiveType>(
    values: &[Value],
    convert: impl Fn(&Value) -> Option<T::Native>,
) -> Result<PrimitiveArray<T>> {
    let native = |value: &Value| match value {
        Value::Null => Ok(None),
        value => convert(value)
            .map(Some)
            .ok_or_else(|| out_of_range(&format!("value {value}"))),
    };
    values.iter().map(native).collect()
}

/// Casts an array to the Arrow type from which [`Value::from_array`] reads its family.
fn to_readable_type(array: &ArrayRef) -> Result<ArrayRef> {
    let family = Type::of(array.data_type());
    match (family, array.data_type()) {
        (Type::Json, other) if other.is_nested() => checked_cast(&to_json_text(array)?, &JSON),
        (Type::Array, DataType::LargeList(item) | DataType::FixedSizeList(item, _)) => {
            checked_cast(array, &DataType::List(Arc::clone(item)))
        }
        // A cast to the family's type would change these values or how they are printed.
        (Type::Null | Type::Any | Type::Array | Type::Numeric, _) | (_, DataType::Float32) => {
            Ok(Arc::clone(array))
        }
        (_, DataType::Duration(_)) => {
            checked_cast(array, &DataType::Duration(TimeUnit::Microsecond))
        }
        _ => checked_cast(array, &family.data_type()),
    }
}

/// Builds a list array from values that are arrays or null.
fn write_lists(values: &[Value], item: &FieldRef) -> Result<ListArray> {
    let mut items = Vec::new();
    let mut lengths = Vec::with_capacity(values.len());
    for value in values {
        let list: &[Value] = match value {
            Value::Array(list) => list,
            _ => &[],
        };
        items.extend_from_slice(list);
        lengths.push(list.len());
    }

    let offsets = OffsetBuffer::from_lengths(lengths);
    let items = Value::to_array(&items, item.data_type())?;
    let validity = values
        .iter()
        .map(|value| matches!(value, Value::Array(_)))
        .collect();
    Ok(ListArray::try_new(
        Arc::clone(item),
        offsets,
        items,
        Some(validity),
    )?)
}

impl Value {
    /// Returns the values of an array.
    pub(crate) fn from_array(array: &ArrayRef) -> Result<Vec<Self>> {
        let array = &to_readable_type(array)?;

        // A numeric without a declared scale has no trailing zeros.
        let numeric = |digits: BigInt, scale: i8| {
            let number = BigDecimal::new(digits, scale.into());
            Some(Self::Numeric(if scale >= FREE_SCALE {
                number.normalized()
            } else {
                number
            }))
        };
        let or_null = |value: Option<Self>| value.unwrap_or(Self::Null);
        let time = DateTime::from_timestamp_micros;

        match *array.data_type() {
            DataType::Null => Ok(vec![Self::Null; array.len()]),
            DataType::Boolean => Ok(array
                .as_boolean()
                .iter()
                .map(|flag| or_null(flag.map(Self::Bool)))
                .collect()),
            DataType::Int64 => read::<Int64Type>(array, |number| Some(Self::Int(number))),
            DataType::Float32 => read::<Float32Type>(array, |number| Some(Self::Real(number))),
            DataType::Float64 => read::<Float64Type>(array, |number| Some(Self::Float(number))),
            DataType::Decimal128(_, scale) => {
                read::<Decimal128Type>(array, |digits| numeric(digits.into(), scale))
            }
            DataType::Decimal256(_, scale) => read::<Decimal256Type>(array, |digits| {
                numeric(BigInt::from_signed_bytes_le(&digits.to_le_bytes()), scale)
            }),
            DataType::Utf8 => {
                let texts = array.as_string::<i32>().iter();
                Ok(texts
                    .map(|cell| or_null(cell.map(|text| Self::Text(text.into()))))
                    .collect())
            }
            // `JSON` is Arrow's `LargeUtf8`, which these tables use for nothing else.
            JSON => {
                let texts = array.as_string::<i64>().iter();
                Ok(texts
                    .map(|cell| or_null(cell.map(|text| Self::Json(Json(text.into())))))
                    .collect())
            }
            DataType::Binary => {
                let all = array.as_binary::<i32>().iter();
                Ok(all
                    .map(|cell| or_null(cell.map(|bytes| Self::Bytes(bytes.into()))))
                    .collect())
            }
            DataType::Date32 => read::<Date32Type>(array, |days| {
                Date32Type::to_naive_date_opt(days).map(Self::Date)
            }),
            DataType::Time64(_) => read::<Time64MicrosecondType>(array, |micros| {
                Some(Self::Time(time(micros)?.time()))
            }),
            DataType::Timestamp(_, None) => read::<TimestampMicrosecondType>(array, |micros| {
                Some(Self::Timestamp(time(micros)?.naive_utc()))
            }),
            DataType::Timestamp(..) => read::<TimestampMicrosecondType>(array, |micros| {
                time(micros).map(Self::Timestamptz)
            }),
            DataType::Duration(_) => {
                read::<Int64Type>(&checked_cast(array, &DataType::Int64)?, |micros| {
                    Interval::from_micros(micros).map(Self::Interval)
                })
            }
            DataType::Interval(_) => read::<IntervalMonthDayNanoType>(array, |interval| {
                Some(Self::Interval(Interval::new(
                    interval.months,
                    interval.days,
                    interval.nanoseconds / 1000,
                )))
            }),
            DataType::List(_) => {
                let list = |items: ArrayRef| Ok(Self::Array(Self::from_array(&items)?.into()));
                let lists = array.as_list::<i32>().iter();
                lists
                    .map(|items| items.map_or(Ok(Self::Null), list))
                    .collect()
            }
            ref other => not_impl_err!("values of type {other} cannot be used here"),
        }
    }

    /// Returns an array of values that have been [cast](super::cast) to `data_type`.
    pub(crate) fn to_array(values: &[Self], data_type: &DataType) -> Result<ArrayRef> {
        /// Returns a function that gives `$native` for a value that matches `$pattern`.
        macro_rules! of {
            ($pattern:pat => $native:expr) => {
                |value: &Self| match value {
                    $pattern => $native,
                    _ => None,
                }
            };
        }
        let texts = values.iter().map(|value| match value {
            Self::Text(text) | Self::Json(Json(text)) => Some(&**text),
            _ => None,
        });
        let digits = |number: &BigDecimal, scale: i8| {
            number.with_scale(scale.into()).into_bigint_and_exponent().0
        };

        // Build an array of the family's type, and cast it to the exact type at the end.
        let array: ArrayRef = match (Type::of(data_type), data_type) {
            (Type::Null, _) => Arc::new(NullArray::new(values.len())),
            (Type::Bool, _) => Arc::new(BooleanArray::from_iter(
                values.iter().map(of!(Self::Bool(flag) => Some(*flag))),
            )),
            (Type::Int, _) => Arc::new(write::<Int64Type>(
                values,
                of!(Self::Int(number) => Some(*number)),
            )?),
            (_, DataType::Float32) => Arc::new(write::<Float32Type>(
                values,
                of!(Self::Real(number) => Some(*number)),
            )?),
            (Type::Float, _) => Arc::new(write::<Float64Type>(
                values,
                of!(Self::Float(number) => Some(*number)),
            )?),
            (_, &DataType::Decimal128(_, scale)) => {
                let native = of!(Self::Numeric(number) => digits(number, scale).to_i128());
                Arc::new(write::<Decimal128Type>(values, native)?.with_data_type(data_type.clone()))
            }
            (_, &DataType::Decimal256(_, scale)) => {
                let native = of!(Self::Numeric(number) => i256::from_string(&digits(number, scale).to_string()));
                Arc::new(write::<Decimal256Type>(values, native)?.with_data_type(data_type.clone()))
            }
            (Type::Text, _) => Arc::new(StringArray::from_iter(texts)),
            (_, &JSON) => Arc::new(LargeStringArray::from_iter(texts)),
            (Type::Bytes, _) => Arc::new(BinaryArray::from_iter(
                values
                    .iter()
                    .map(of!(Self::Bytes(bytes) => Some(bytes.clone()))),
            )),
            (Type::Date, _) => {
                let days = of!(Self::Date(date) => Some(Date32Type::from_naive_date(*date)));
                Arc::new(write::<Date32Type>(values, days)?)
            }
            (Type::Time, _) => {
                let micros = of!(Self::Time(time) => Some(micros_of_day(*time)));
                Arc::new(write::<Time64MicrosecondType>(values, micros)?)
            }
            (Type::Timestamp, _) => {
                let micros = of!(Self::Timestamp(time) => Some(time.and_utc().timestamp_micros()));
                Arc::new(write::<TimestampMicrosecondType>(values, micros)?)
            }
            (Type::Timestamptz, _) => {
                let micros = of!(Self::Timestamptz(time) => Some(time.timestamp_micros()));
                Arc::new(write::<TimestampMicrosecondType>(values, micros)?.with_timezone("+00:00"))
            }
            (_, DataType::Duration(TimeUnit::Microsecond)) => {
                // A duration has a fixed length, so it cannot hold months.
                let micros = of!(Self::Interval(interval @ Interval { months: 0, .. }) => {
                    interval.span_micros().try_into().ok()
                });
                Arc::new(write::<Int64Type>(values, micros)?)
            }
            (Type::Interval, _) => {
                let native = of!(&Self::Interval(Interval { months, days, micros }) => {
                    Some(IntervalMonthDayNano::new(months, days, micros.checked_mul(1000)?))
                });
                Arc::new(write::<IntervalMonthDayNanoType>(values, native)?)
            }
            (Type::Array, DataType::List(item)) => Arc::new(write_lists(values, item)?),
            _ => return not_impl_err!("values cannot be cast to {data_type}"),
        };
        checked_cast(&array, data_type)
    }
}

pub(super) fn micros_of_day(time: NaiveTime) -> i64 {
    i64::from(time.num_seconds_from_midnight()) * 1_000_000 + i64::from(time.nanosecond() / 1000)
}

/// Writes `HH:MM:SS`, and a fraction without trailing zeros.
pub(super) fn write_clock(f: &mut fmt::Formatter<'_>, micros: u64) -> fmt::Result {
    let seconds = micros / 1_000_000;
    let fraction = format!(".{:06}", micros % 1_000_000);
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    write!(f, "{hours:02}:{minutes:02}:{:02}{fraction}", seconds % 60)
}

/// Writes the shortest digits that read back as `value`. Uses scientific notation if the decimal
/// exponent is below -4, or at least `exponent_end`.
fn write_float(
    f: &mut fmt::Formatter<'_>,
    value: impl fmt::Display + fmt::LowerExp,
    exponent_end: i32,
) -> fmt::Result {
    let scientific = format!("{value:e}");
    let parts = scientific
        .split_once('e')
        .and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)));
    match parts {
        // NaN and the infinities have no exponent.
        None => f.write_str(&scientific.replace("inf", "Infinity")),
        Some((_, exponent)) if (-4..exponent_end).contains(&exponent) => write!(f, "{value}"),
        Some((digits, exponent)) => write!(f, "{digits}e{exponent:+03}"),
    }
}

/// Returns the text of an array's element, in double quotes if it could be misread without them.
fn array_element_text(element: &Value) -> String {
    let text = element.to_string();
    if *element == Value::Null {
        return text;
    }

    let is_special = |c: char| c.is_ascii_whitespace() || "{},\"\\".contains(c);
    if text.is_empty() || text.eq_ignore_ascii_case("null") || text.contains(is_special) {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
    } else {
        text
    }
}

/// PostgreSQL's output format, in the time zone UTC.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("NULL"),
            Self::Bool(value) => f.write_char(if *value { 't' } else { 'f' }),
            Self::Int(value) => write!(f, "{value}"),
            Self::Numeric(value) => value
                .with_scale(value.fractional_digit_count().max(0))
                .write_plain_string(f),
            Self::Real(value) => write_float(f, value, 6),
            Self::Float(value) => write_float(f, value, 15),
            Self::Text(text) | Self::Json(Json(text)) => f.write_str(text),
            Self::Bytes(bytes) => {
                f.write_str("\\x")?;
                bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
            Self::Date(date) => write!(f, "{date}"),
            Self::Time(time) => write_clock(f, micros_of_day(*time).unsigned_abs()),
            Self::Timestamp(time) => write!(f, "{} {}", time.date(), Self::Time(time.time())),
            Self::Timestamptz(time) => write!(f, "{}+00", Self::Timestamp(time.naive_utc())),
            Self::Interval(interval) => write!(f, "{interval}"),
            Self::Array(items) => {
                let elements = Vec::from_iter(items.iter().map(array_element_text));
                write!(f, "{{{}}}", elements.join(","))
            }
        }
    }
}
