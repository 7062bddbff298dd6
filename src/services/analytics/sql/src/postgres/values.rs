//! Conversion between Arrow and PostgreSQL's types and values.
//!
//! [`encode_rows`] encodes a result and [`decode_parameters`] decodes a statement's parameters.
//! Both go through the dialect's [`Value`], in the text or the binary format that the client has
//! chosen.
//!
//! The encodings of arrow-pg are not used, because they change a `numeric` with more than 28
//! digits, and take text in braces for an array.

use std::sync::{Arc, LazyLock};

use bigdecimal::num_bigint::BigInt;
use bigdecimal::{BigDecimal, Signed as _};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use chrono::{NaiveDate, NaiveDateTime, NaiveTime, TimeDelta};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::ScalarValue;
use pgwire::api::Type;
use pgwire::api::results::{FieldFormat, FieldInfo};
use pgwire::messages::data::DataRow;
use uuid::Uuid;

use crate::dialect::{self, Interval, Json, Type as Family, Value, output_name};
use crate::error::{ErrorKind, QueryResult};

/// The most columns of a result, which is PostgreSQL's own limit.
const COLUMNS_MAX: usize = 1664;
/// The origin of dates and timestamps in binary format.
const EPOCH: NaiveDateTime = NaiveDate::from_ymd_opt(2000, 1, 1)
    .expect("it is a valid date")
    .and_time(NaiveTime::MIN);
/// The sign field of a negative `numeric` in binary format.
const NUMERIC_NEGATIVE: i16 = 0x4000;
/// The most digits of a `numeric` parameter in base 10,000, and its largest exponent.
const NUMERIC_DIGITS_MAX: i16 = 250;

/// A PostgreSQL type, the type of its arrays, and the Arrow type that holds its values.
struct TypeMapping {
    scalar: Type,
    array: Type,
    arrow: DataType,
}

/// The supported types. A column is sent as the first type that has its Arrow type.
static TYPES: LazyLock<[TypeMapping; 19]> = LazyLock::new(|| {
    let mapping = |scalar, array, arrow| TypeMapping {
        scalar,
        array,
        arrow,
    };
    [
        mapping(Type::BOOL, Type::BOOL_ARRAY, DataType::Boolean),
        mapping(Type::INT2, Type::INT2_ARRAY, DataType::Int16),
        mapping(Type::INT4, Type::INT4_ARRAY, DataType::Int32),
        mapping(Type::INT8, Type::INT8_ARRAY, DataType::Int64),
        mapping(Type::OID, Type::OID_ARRAY, DataType::Int32),
        mapping(Type::FLOAT4, Type::FLOAT4_ARRAY, DataType::Float32),
        mapping(Type::FLOAT8, Type::FLOAT8_ARRAY, DataType::Float64),
        mapping(Type::NUMERIC, Type::NUMERIC_ARRAY, dialect::NUMERIC),
        mapping(Type::TEXT, Type::TEXT_ARRAY, DataType::Utf8),
        mapping(Type::VARCHAR, Type::VARCHAR_ARRAY, DataType::Utf8),
        mapping(Type::NAME, Type::NAME_ARRAY, DataType::Utf8),
        mapping(Type::BYTEA, Type::BYTEA_ARRAY, DataType::Binary),
        mapping(Type::JSON, Type::JSON_ARRAY, Family::Json.data_type()),
        mapping(Type::JSONB, Type::JSONB_ARRAY, Family::Json.data_type()),
        mapping(Type::DATE, Type::DATE_ARRAY, DataType::Date32),
        mapping(Type::TIME, Type::TIME_ARRAY, Family::Time.data_type()),
        mapping(
            Type::TIMESTAMP,
            Type::TIMESTAMP_ARRAY,
            Family::Timestamp.data_type(),
        ),
        mapping(
            Type::TIMESTAMPTZ,
            Type::TIMESTAMPTZ_ARRAY,
            Family::Timestamptz.data_type(),
        ),
        mapping(
            Type::INTERVAL,
            Type::INTERVAL_ARRAY,
            Family::Interval.data_type(),
        ),
    ]
});

/// Returns the PostgreSQL type of a column. Nested values other than lists of scalars are JSON.
pub(crate) fn column_type(data_type: &DataType) -> Type {
    // Prefer the exact Arrow type. Otherwise use the widest type of its family, which is the group
    // of Arrow types with the same kind of value: for example, `Int64` for `UInt8`.
    let find_exact = |arrow: &DataType| TYPES.iter().find(|mapping| mapping.arrow == *arrow);
    let find =
        |arrow: &DataType| find_exact(arrow).or_else(|| find_exact(&Family::of(arrow).data_type()));

    match (Family::of(data_type), data_type) {
        (
            Family::Array,
            DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _),
        ) => find(item.data_type()).map_or(Type::TEXT_ARRAY, |mapping| mapping.array.clone()),
        _ => find(data_type).map_or(Type::TEXT, |mapping| mapping.scalar.clone()),
    }
}

/// Returns the Arrow type that holds a parameter. A parameter of an unsupported type is text.
fn parameter_type(pg_type: &Type) -> DataType {
    for mapping in TYPES.iter() {
        if mapping.scalar == *pg_type {
            return mapping.arrow.clone();
        }
        if mapping.array == *pg_type {
            return DataType::new_list(mapping.arrow.clone(), true);
        }
    }
    DataType::Utf8
}

fn element_type(array: &Type) -> Option<&'static Type> {
    let mapping = TYPES.iter().find(|mapping| mapping.array == *array)?;
    Some(&mapping.scalar)
}

/// Returns the format of value `index`. A single code applies to all values, and without codes all
/// values are text.
fn format_at(codes: &[i16], index: usize) -> FieldFormat {
    FieldFormat::from(codes.get(index).or(codes.first()).copied().unwrap_or(0))
}

/// Returns the fields of a `RowDescription` for a result.
pub(super) fn describe_fields(
    schema: &Schema,
    format_codes: &[i16],
) -> QueryResult<Arc<Vec<FieldInfo>>> {
    if schema.fields().len() > COLUMNS_MAX {
        return Err(
            ErrorKind::TooComplex.error(format!("a result can have at most {COLUMNS_MAX} columns"))
        );
    }

    let fields = schema.fields().iter().enumerate();
    let fields = fields.map(|(index, field)| {
        FieldInfo::new(
            output_name(field.name()).replace('\0', "\\0"),
            None,
            None,
            column_type(field.data_type()),
            format_at(format_codes, index),
        )
    });
    Ok(Arc::new(fields.collect()))
}

/// Encodes a batch as `DataRow` messages.
pub(super) fn encode_rows(fields: &[FieldInfo], batch: &RecordBatch) -> QueryResult<Vec<DataRow>> {
    let mut rows = vec![BytesMut::new(); batch.num_rows()];
    for (field, column) in fields.iter().zip(batch.columns()) {
        for (value, row) in Value::from_array(column)?.iter().zip(&mut rows) {
            encode_value(value, field.datatype(), field.format(), row);
        }
    }
    Ok(rows
        .into_iter()
        .map(|row| DataRow::new(row, fields.len() as i16))
        .collect())
}

/// Appends a value with its length. The binary formats are those of the `send` functions in
/// PostgreSQL's sources.
fn encode_value(value: &Value, pg_type: &Type, format: FieldFormat, out: &mut BytesMut) {
    let micros = |span: TimeDelta| span.num_microseconds().unwrap_or(i64::MAX);

    // The length -1 stands for null. For any other value, it is overwritten at the end.
    out.put_i32(-1);
    let start = out.len();
    match value {
        Value::Null => return,
        Value::Text(text) | Value::Json(Json(text)) => out.put_slice(text.as_bytes()),
        _ if format == FieldFormat::Text || *pg_type == Type::TEXT => {
            out.put_slice(value.to_string().as_bytes())
        }
        &Value::Bool(flag) => out.put_u8(flag.into()),
        &Value::Int(number) if *pg_type == Type::INT4 => out.put_i32(number as i32),
        &Value::Int(number) if *pg_type == Type::INT2 => out.put_i16(number as i16),
        &Value::Int(number) => out.put_i64(number),
        Value::Numeric(number) => encode_numeric(number, out),
        &Value::Real(number) => out.put_f32(number),
        &Value::Float(number) => out.put_f64(number),
        Value::Bytes(bytes) => out.put_slice(bytes),
        &Value::Date(date) => out.put_i32((date - EPOCH.date()).num_days() as i32),
        &Value::Time(time) => out.put_i64(micros(time - NaiveTime::MIN)),
        &Value::Timestamp(time) => out.put_i64(micros(time - EPOCH)),
        Value::Timestamptz(time) => out.put_i64(micros(time.naive_utc() - EPOCH)),
        Value::Interval(interval) => {
            out.put_i64(interval.micros);
            out.put_i32(interval.days);
            out.put_i32(interval.months);
        }
        // An array starts with its number of dimensions, whether it has nulls, and the OID of its
        // elements.
        Value::Array(items) => {
            let element = element_type(pg_type).unwrap_or(&Type::TEXT);
            let dimensions = if items.is_empty() { 0 } else { 1 };
            out.put_u32(dimensions);
            out.put_u32(items.contains(&Value::Null).into());
            out.put_u32(element.oid());
            if dimensions == 1 {
                // The dimension's length and its lower bound.
                out.put_u32(items.len() as u32);
                out.put_u32(1);
            }
            for item in items.iter() {
                encode_value(item, element, format, out);
            }
        }
    }

    let length = (out.len() - start) as i32;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
}

/// Appends a `numeric`: the number of digits in base 10,000, the exponent of the first digit, the
/// sign, the decimal places, and then the digits. For example, 12345.6 is `3, 1, 0, 1` and the
/// digits `1, 2345, 6000`.
fn encode_numeric(number: &BigDecimal, out: &mut BytesMut) {
    // Pad the fraction to whole digits of base 10,000, so that four decimal characters make one
    // digit.
    let scale = number.fractional_digit_count().max(0);
    let fraction_digits = (scale + 3) / 4;
    let (unscaled, _) = number
        .abs()
        .with_scale(4 * fraction_digits)
        .into_bigint_and_exponent();
    let decimal = unscaled.to_string();
    let digits = decimal.as_bytes().rchunks(4).rev();
    let count = digits.len() as i64;

    out.put_i16(count as i16);
    out.put_i16((count - fraction_digits - 1) as i16);
    out.put_i16(if number.is_negative() {
        NUMERIC_NEGATIVE
    } else {
        0
    });
    out.put_i16(scale as i16);
    for characters in digits {
        let digit = characters.iter().fold(0, |digit, character| {
            digit * 10 + i16::from(character - b'0')
        });
        out.put_i16(digit);
    }
}

/// Decodes the parameters of a statement. A parameter without a type is text, and a parameter
/// without a value is null.
pub(super) fn decode_parameters(
    types: &[Option<Type>],
    values: &[Option<Bytes>],
    format_codes: &[i16],
) -> QueryResult<Vec<ScalarValue>> {
    let decode = |(index, pg_type): (usize, &Option<Type>)| {
        let value = decode_parameter(
            pg_type.as_ref().unwrap_or(&Type::TEXT),
            values.get(index).and_then(Option::as_deref),
            format_at(format_codes, index),
        );
        value.map_err(|error| {
            error
                .kind
                .error(format!("invalid parameter ${}: {error}", index + 1))
        })
    };
    types.iter().enumerate().map(decode).collect()
}

fn decode_parameter(
    pg_type: &Type,
    bytes: Option<&[u8]>,
    format: FieldFormat,
) -> QueryResult<ScalarValue> {
    let value = match bytes {
        None => Some(Value::Null),
        Some(bytes) if format == FieldFormat::Text => decode_binary(&Type::TEXT, bytes),
        Some(bytes) => decode_binary(pg_type, bytes),
    };
    let value = value.ok_or_else(|| {
        ErrorKind::InvalidValue.error(format!(
            "this value of type {pg_type} is malformed or not supported"
        ))
    })?;

    // The cast parses a value in text format, and checks the range of any value.
    let data_type = parameter_type(pg_type);
    let array = Value::to_array(&[dialect::cast(value, &data_type)?], &data_type)?;
    Ok(ScalarValue::try_from_array(&array, 0)?)
}

/// Decodes a value in binary format, which must take all of `bytes`.
fn decode_binary(pg_type: &Type, mut bytes: &[u8]) -> Option<Value> {
    let bytes = &mut bytes;
    let timestamp = |micros| EPOCH.checked_add_signed(TimeDelta::microseconds(micros));
    let value = match *pg_type {
        Type::TEXT | Type::VARCHAR | Type::NAME | Type::BPCHAR | Type::JSON => {
            return Some(Value::Text(str::from_utf8(bytes).ok()?.into()));
        }
        // The first byte is a version.
        Type::JSONB => return decode_binary(&Type::JSON, bytes.strip_prefix(&[1])?),
        Type::BYTEA => return Some(Value::Bytes(bytes.to_vec())),
        Type::UUID => {
            return Some(Value::Text(
                Uuid::from_slice(bytes).ok()?.to_string().into(),
            ));
        }
        Type::BOOL => Value::Bool(bytes.try_get_u8().ok()? != 0),
        Type::INT2 => Value::Int(bytes.try_get_i16().ok()?.into()),
        Type::INT4 | Type::OID => Value::Int(bytes.try_get_i32().ok()?.into()),
        Type::INT8 => Value::Int(bytes.try_get_i64().ok()?),
        Type::FLOAT4 => Value::Real(bytes.try_get_f32().ok()?),
        Type::FLOAT8 => Value::Float(bytes.try_get_f64().ok()?),
        Type::NUMERIC => Value::Numeric(decode_numeric(bytes)?),
        Type::DATE => Value::Date(
            EPOCH
                .date()
                .checked_add_signed(TimeDelta::days(bytes.try_get_i32().ok()?.into()))?,
        ),
        Type::TIME => Value::Time(
            timestamp(bytes.try_get_i64().ok()?)
                .filter(|time| time.date() == EPOCH.date())?
                .time(),
        ),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            Value::Timestamp(timestamp(bytes.try_get_i64().ok()?)?)
        }
        Type::INTERVAL => Value::Interval(Interval {
            micros: bytes.try_get_i64().ok()?,
            days: bytes.try_get_i32().ok()?,
            months: bytes.try_get_i32().ok()?,
        }),
        _ => Value::Array(decode_array(element_type(pg_type)?, bytes)?.into()),
    };
    bytes.is_empty().then_some(value)
}

/// Decodes a `numeric`. See [`encode_numeric`] for the format.
fn decode_numeric(bytes: &mut &[u8]) -> Option<BigDecimal> {
    let mut next = || bytes.try_get_i16().ok();
    let count = next()?;
    let exponent = next()?;
    let sign = next()?;
    let _scale = next()?;
    if !(0..NUMERIC_DIGITS_MAX).contains(&count)
        || !(-NUMERIC_DIGITS_MAX..NUMERIC_DIGITS_MAX).contains(&exponent)
    {
        return None;
    }

    let digits = (0..count).try_fold(BigInt::ZERO, |digits, _| Some(digits * 10_000 + next()?))?;
    let number = BigDecimal::new(digits, 4 * i64::from(count - exponent - 1));
    match sign {
        0 => Some(number),
        NUMERIC_NEGATIVE => Some(-number),
        _ => None,
    }
}

/// Decodes an array of at most one dimension.
fn decode_array(element: &Type, bytes: &mut &[u8]) -> Option<Vec<Value>> {
    let mut next = || bytes.try_get_i32().ok();
    let dimensions = next()?;
    let _has_nulls = next()?;
    let _element_oid = next()?;
    let count = match dimensions {
        0 => 0,
        1 => {
            let length = next()?;
            let _lower_bound = next()?;
            length
        }
        _ => return None,
    };

    // Each element follows its length, which is negative for null.
    let item = |_| match usize::try_from(bytes.try_get_i32().ok()?) {
        Ok(length) => decode_binary(element, bytes.split_off(..length)?),
        Err(_) => Some(Value::Null),
    };
    (0..count).map(item).collect()
}
