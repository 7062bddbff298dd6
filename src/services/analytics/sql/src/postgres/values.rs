//! Conversion between Arrow and PostgreSQL's types and values.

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

/// PostgreSQL's own limit.
const COLUMNS_MAX: usize = 1664;
/// The origin of dates and timestamps in binary format.
const EPOCH: NaiveDateTime = NaiveDate::from_ymd_opt(2000, 1, 1)
    .expect("it is a valid date")
    .and_time(NaiveTime::MIN);
const NUMERIC_NEGATIVE: i16 = 0x4000;
/// The most digits of a `numeric` parameter in base 10,000, and its largest exponent.
const NUMERIC_DIGITS_MAX: i16 = 250;

/// Each scalar type, its array type and its Arrow type. A column is sent as the first that has its Arrow type.
static TYPES: LazyLock<[(Type, Type, DataType); 19]> = LazyLock::new(|| {
    [
        (Type::BOOL, Type::BOOL_ARRAY, DataType::Boolean),
        (Type::INT2, Type::INT2_ARRAY, DataType::Int16),
        (Type::INT4, Type::INT4_ARRAY, DataType::Int32),
        (Type::INT8, Type::INT8_ARRAY, DataType::Int64),
        (Type::OID, Type::OID_ARRAY, DataType::Int32),
        (Type::FLOAT4, Type::FLOAT4_ARRAY, DataType::Float32),
        (Type::FLOAT8, Type::FLOAT8_ARRAY, DataType::Float64),
        (Type::NUMERIC, Type::NUMERIC_ARRAY, dialect::NUMERIC),
        (Type::TEXT, Type::TEXT_ARRAY, DataType::Utf8),
        (Type::VARCHAR, Type::VARCHAR_ARRAY, DataType::Utf8),
        (Type::NAME, Type::NAME_ARRAY, DataType::Utf8),
        (Type::BYTEA, Type::BYTEA_ARRAY, DataType::Binary),
        (Type::JSON, Type::JSON_ARRAY, Family::Json.data_type()),
        (Type::JSONB, Type::JSONB_ARRAY, Family::Json.data_type()),
        (Type::DATE, Type::DATE_ARRAY, DataType::Date32),
        (Type::TIME, Type::TIME_ARRAY, Family::Time.data_type()),
        (
            Type::TIMESTAMP,
            Type::TIMESTAMP_ARRAY,
            Family::Timestamp.data_type(),
        ),
        (
            Type::TIMESTAMPTZ,
            Type::TIMESTAMPTZ_ARRAY,
            Family::Timestamptz.data_type(),
        ),
        (
            Type::INTERVAL,
            Type::INTERVAL_ARRAY,
            Family::Interval.data_type(),
        ),
    ]
});

/// Returns the type as which a column is sent. Nested values other than lists of scalars are JSON.
pub(crate) fn column_type(data_type: &DataType) -> Type {
    let find = |scalar: &DataType| {
        let mut candidates = [scalar.clone(), Family::of(scalar).data_type()].into_iter();
        candidates.find_map(|candidate| TYPES.iter().find(|it| it.2 == candidate))
    };
    match (Family::of(data_type), data_type) {
        (
            Family::Array,
            DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _),
        ) => find(item.data_type()).map_or(Type::TEXT_ARRAY, |it| it.1.clone()),
        _ => find(data_type).map_or(Type::TEXT, |it| it.0.clone()),
    }
}

/// Returns the type that holds a parameter. One without a counterpart is text.
fn parameter_type(pg_type: &Type) -> DataType {
    match TYPES.iter().find(|it| it.0 == *pg_type || it.1 == *pg_type) {
        Some((scalar, _, data_type)) if scalar == pg_type => data_type.clone(),
        Some((_, _, item)) => DataType::new_list(item.clone(), true),
        None => DataType::Utf8,
    }
}

fn element_type(array: &Type) -> Option<&'static Type> {
    TYPES.iter().find(|it| it.1 == *array).map(|it| &it.0)
}

/// Returns the format of value `index`. A single code applies to all values.
fn format_at(codes: &[i16], index: usize) -> FieldFormat {
    FieldFormat::from(codes.get(index).or(codes.first()).copied().unwrap_or(0))
}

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

/// Appends a value with its length. The binary formats are those of the `send` functions in PostgreSQL's sources.
fn encode_value(value: &Value, pg_type: &Type, format: FieldFormat, out: &mut BytesMut) {
    let micros = |span: TimeDelta| span.num_microseconds().unwrap_or(i64::MAX);
    out.put_i32(-1);
    let start = out.len();
    match value {
        Value::Null => return,
        Value::Text(text) | Value::Json(Json(text)) => out.put_slice(text.as_bytes()),
        _ if format == FieldFormat::Text || *pg_type == Type::TEXT => {
            out.put_slice(value.to_string().as_bytes())
        }
        &Value::Bool(it) => out.put_u8(it.into()),
        &Value::Int(it) if *pg_type == Type::INT4 => out.put_i32(it as i32),
        &Value::Int(it) if *pg_type == Type::INT2 => out.put_i16(it as i16),
        &Value::Int(it) => out.put_i64(it),
        Value::Numeric(it) => encode_numeric(it, out),
        &Value::Real(it) => out.put_f32(it),
        &Value::Float(it) => out.put_f64(it),
        Value::Bytes(it) => out.put_slice(it),
        &Value::Date(it) => out.put_i32((it - EPOCH.date()).num_days() as i32),
        &Value::Time(it) => out.put_i64(micros(it - NaiveTime::MIN)),
        &Value::Timestamp(it) => out.put_i64(micros(it - EPOCH)),
        Value::Timestamptz(it) => out.put_i64(micros(it.naive_utc() - EPOCH)),
        Value::Interval(it) => {
            out.put_i64(it.micros);
            out.put_i32(it.days);
            out.put_i32(it.months);
        }
        Value::Array(items) => {
            let element = element_type(pg_type).unwrap_or(&Type::TEXT);
            let header = [
                (!items.is_empty()).into(),
                items.contains(&Value::Null).into(),
                element.oid(),
                items.len() as u32,
                1,
            ];
            header[..if items.is_empty() { 3 } else { 5 }]
                .iter()
                .for_each(|it| out.put_u32(*it));
            items
                .iter()
                .for_each(|it| encode_value(it, element, format, out));
        }
    }
    let length = (out.len() - start) as i32;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
}

/// Appends the number of digits in base 10,000, the exponent of the first, the sign, the decimal places and the digits.
fn encode_numeric(number: &BigDecimal, out: &mut BytesMut) {
    let scale = number.fractional_digit_count().max(0);
    let fraction_digits = (scale + 3) / 4;
    let decimal = number
        .abs()
        .with_scale(4 * fraction_digits)
        .into_bigint_and_exponent()
        .0
        .to_string();
    let digits = decimal.as_bytes().rchunks(4).rev();
    let sign = if number.is_negative() {
        NUMERIC_NEGATIVE.into()
    } else {
        0
    };
    for field in [
        digits.len() as i64,
        digits.len() as i64 - fraction_digits - 1,
        sign,
        scale,
    ] {
        out.put_i16(field as i16);
    }
    digits.for_each(|it| {
        out.put_i16(it.iter().fold(0, |digit, character| {
            digit * 10 + i16::from(character - b'0')
        }))
    });
}

/// Decodes the parameters of a statement. Those without a type are text, and those without a value are null.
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
    let data_type = parameter_type(pg_type);
    let array = Value::to_array(&[dialect::cast(value, &data_type)?], &data_type)?;
    Ok(ScalarValue::try_from_array(&array, 0)?)
}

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
                .filter(|it| it.date() == EPOCH.date())?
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

fn decode_numeric(bytes: &mut &[u8]) -> Option<BigDecimal> {
    let mut next = || bytes.try_get_i16().ok();
    let (count, exponent, sign, _) = (next()?, next()?, next()?, next()?);
    let is_in_range = (0..NUMERIC_DIGITS_MAX).contains(&count)
        && (-NUMERIC_DIGITS_MAX..NUMERIC_DIGITS_MAX).contains(&exponent);
    is_in_range.then_some(())?;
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
    let count = match [next()?, next()?, next()?] {
        [0, ..] => 0,
        [1, ..] => [next()?, next()?][0],
        _ => return None,
    };
    let item = |_| match usize::try_from(bytes.try_get_i32().ok()?) {
        Ok(length) => decode_binary(element, bytes.split_off(..length)?),
        Err(_) => Some(Value::Null),
    };
    (0..count).map(item).collect()
}
