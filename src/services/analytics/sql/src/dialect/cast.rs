//! Casts between types, with PostgreSQL's input formats, rounding and range checks.

use std::rc::Rc;

use bigdecimal::{BigDecimal, RoundingMode, ToPrimitive as _, Zero as _};
use chrono::{Datelike as _, NaiveTime};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result, exec_datafusion_err, exec_err};

use super::interval::Interval;
use super::value::{FREE_SCALE, Json, Type, Value, out_of_range};
use super::{json, times};
use crate::formats::type_name;

/// The longest text of a number, and its largest exponent. Beyond that, arithmetic would only waste time.
const NUMBER_DIGITS_MAX: usize = 1000;
/// The fewest significant digits to which a `numeric` without a scale may be rounded.
const SIGNIFICANT_DIGITS_MIN: u64 = 8;

fn invalid(value: &Value, to: &DataType) -> DataFusionError {
    exec_datafusion_err!(
        "cannot convert \"{:.80}\" to {}",
        value.to_string(),
        type_name(to)
    )
}

/// Converts a value like `CAST`.
pub(crate) fn cast(value: Value, to: &DataType) -> Result<Value> {
    let converted = match (value, Type::of(to), to) {
        (Value::Array(items), _, DataType::List(item)) => {
            let items = items.iter().map(|it| cast(it.clone(), item.data_type()));
            return Ok(Value::Array(items.collect::<Result<_>>()?));
        }
        (Value::Json(Json(text)), Type::Array, DataType::List(item))
            if json::items(&text).is_some() =>
        {
            let content =
                |it: &str| convert(Value::Json(Json(it.into())), Type::of(item.data_type()));
            let items = json::items(&text).into_iter().flatten().map(content);
            return cast(Value::Array(items.collect::<Result<_>>()?), to);
        }
        (Value::Text(text), Type::Array, _) => {
            let items = parse_array(&text).ok_or_else(|| invalid(&Value::Text(text), to))?;
            return cast(Value::Array(items), to);
        }
        (Value::Text(text), Type::Json, _) if !json::is_valid(&text) => {
            return Err(invalid(&Value::Text(text), to));
        }
        (Value::Json(Json(text)), Type::Text, _) => Value::Text(text),
        (Value::Text(text), _, DataType::Float32) => {
            convert(Value::Text(Rc::clone(&text)), Type::Float)?;
            Value::Real(
                text.trim()
                    .parse()
                    .map_err(|_| invalid(&Value::Text(text), to))?,
            )
        }
        (value, family, _) => convert(value, family)?,
    };
    fit(converted, to)
}

/// Rounds a value of the right family for a type, and checks its range.
fn fit(value: Value, to: &DataType) -> Result<Value> {
    let is_in_range = match (&value, to) {
        (&Value::Int(it), DataType::Int16) => i16::try_from(it).is_ok(),
        (&Value::Int(it), DataType::Int32) => i32::try_from(it).is_ok(),
        (&Value::Float(it), DataType::Float32) => {
            let narrow = it as f32;
            let is_kept = narrow.is_finite() == it.is_finite() && (narrow == 0.0) == (it == 0.0);
            return is_kept
                .then_some(Value::Real(narrow))
                .ok_or_else(|| out_of_range("real"));
        }
        // Arrow would order these values apart from their equals.
        (&Value::Float(it), _) => {
            return Ok(Value::Float(if it.is_nan() { f64::NAN } else { it + 0.0 }));
        }
        (
            Value::Numeric(number),
            &(DataType::Decimal128(precision, scale) | DataType::Decimal256(precision, scale)),
        ) => {
            let rounded = number.with_scale_round(scale.into(), RoundingMode::HalfUp);
            if scale == FREE_SCALE
                && rounded.digits() < SIGNIFICANT_DIGITS_MIN
                && rounded != *number
            {
                return exec_err!(
                    "a numeric has {FREE_SCALE} decimal places, which is too few for this value; use double precision"
                );
            }
            let fits = rounded.is_zero() || rounded.digits() <= precision.into();
            return fits
                .then_some(Value::Numeric(rounded))
                .ok_or_else(|| out_of_range(&type_name(to)));
        }
        (Value::Date(date), _) => (1..=9999).contains(&date.year()),
        (Value::Timestamp(time), _) => (1..=9999).contains(&time.year()),
        (Value::Timestamptz(time), _) => (1..=9999).contains(&time.year()),
        _ => true,
    };
    is_in_range
        .then_some(value)
        .ok_or_else(|| out_of_range(&type_name(to)))
}

/// Converts a value to a family of types, as for an argument. JSON becomes its content, which must suit the family.
pub(super) fn convert(value: Value, to: Type) -> Result<Value> {
    use Value as V;
    let converted = match (&value, to) {
        (V::Null, _)
        | (_, Type::Any)
        | (V::Bool(_), Type::Bool)
        | (V::Int(_), Type::Int)
        | (V::Numeric(_), Type::Numeric)
        | (V::Float(_), Type::Float)
        | (V::Text(_), Type::Text)
        | (V::Json(_), Type::Json)
        | (V::Bytes(_), Type::Bytes)
        | (V::Date(_), Type::Date)
        | (V::Time(_), Type::Time)
        | (V::Timestamp(_), Type::Timestamp)
        | (V::Timestamptz(_), Type::Timestamptz)
        | (V::Interval(_), Type::Interval)
        | (V::Array(_), Type::Array) => return Ok(value),
        (V::Json(json), _) => {
            return match (json::scalar(json), to) {
                (Some(content @ (V::Null | V::Text(_))), _)
                | (Some(content), Type::Bool | Type::Int | Type::Numeric | Type::Float) => {
                    convert(content, to)
                }
                _ => exec_err!(
                    "the JSON value {:.80} is not {}; use #>> '{{}}' for the text of any value, or TRY_CAST",
                    json.0,
                    type_name(&to.data_type())
                ),
            };
        }
        (V::Text(text), _) => parse(text, to),
        (V::Bool(it), Type::Text) => Some(V::Text(it.to_string().into())),
        (_, Type::Text) => Some(V::Text(value.to_string().into())),
        (V::Array(_), Type::Json) => Some(V::Json(json::from_value(&value))),
        (&V::Bool(it), Type::Int) => Some(V::Int(it.into())),
        (&V::Int(it), Type::Bool) => Some(V::Bool(it != 0)),
        (&V::Int(it), Type::Numeric) => Some(V::Numeric(it.into())),
        (&V::Int(it), Type::Float) => Some(V::Float(it as f64)),
        (V::Numeric(it), Type::Int) => it
            .with_scale_round(0, RoundingMode::HalfUp)
            .to_i64()
            .map(V::Int),
        // Parsing rounds correctly, which the library's own conversion does not promise.
        (V::Numeric(_), Type::Float) => parse(&value.to_string().into(), to),
        // Only these digits are certain.
        (&V::Real(it), Type::Numeric) => {
            parse_numeric(&format!("{it:.5e}")).map(|it| V::Numeric(it.normalized()))
        }
        (&V::Float(it), Type::Numeric) => {
            parse_numeric(&format!("{it:.14e}")).map(|it| V::Numeric(it.normalized()))
        }
        (&V::Real(it), Type::Int | Type::Float) => return convert(V::Float(it.into()), to),
        (&V::Float(it), Type::Int) => it.round_ties_even().to_i64().map(V::Int),
        (V::Date(date), Type::Timestamp | Type::Timestamptz) => {
            return convert(V::Timestamp(date.and_time(NaiveTime::MIN)), to);
        }
        (V::Timestamptz(time), Type::Timestamp | Type::Date | Type::Time) => {
            return convert(V::Timestamp(time.naive_utc()), to);
        }
        (V::Timestamp(time), Type::Timestamptz) => Some(V::Timestamptz(time.and_utc())),
        (V::Timestamp(time), Type::Date) => Some(V::Date(time.date())),
        (V::Timestamp(time), Type::Time) => Some(V::Time(time.time())),
        _ => None,
    };
    converted.ok_or_else(|| invalid(&value, &to.data_type()))
}

pub(super) fn parse_numeric(text: &str) -> Option<BigDecimal> {
    let is_plain = text.len() <= NUMBER_DIGITS_MAX && !text.contains('_');
    let number: BigDecimal = is_plain.then(|| text.parse().ok())??;
    (number.fractional_digit_count().unsigned_abs() <= NUMBER_DIGITS_MAX as u64).then_some(number)
}

fn parse(original: &Rc<str>, to: Type) -> Option<Value> {
    let text = original.trim_ascii();
    Some(match to {
        Type::Bool => Value::Bool(match text.to_lowercase().as_str() {
            "t" | "true" | "y" | "yes" | "on" | "1" => true,
            "f" | "false" | "n" | "no" | "off" | "0" => false,
            _ => return None,
        }),
        Type::Int => Value::Int(text.parse().ok()?),
        Type::Numeric => Value::Numeric(parse_numeric(text)?),
        Type::Float => {
            let number: f64 = text.parse().ok()?;
            let mantissa = text.split(['e', 'E']).next()?;
            let is_lost = (number == 0.0 || number.is_infinite())
                && mantissa.contains(|c| matches!(c, '1'..='9'));
            Value::Float((!is_lost).then_some(number)?)
        }
        Type::Json => Value::Json(Json(Rc::clone(original))),
        Type::Bytes => Value::Bytes(match original.strip_prefix("\\x") {
            Some(digits) => {
                let byte = |pair: &[u8]| {
                    u8::from_str_radix(str::from_utf8(pair).ok()?, 16)
                        .ok()
                        .filter(|_| pair.len() == 2)
                };
                digits
                    .as_bytes()
                    .chunks(2)
                    .map(byte)
                    .collect::<Option<_>>()?
            }
            None => (!original.contains('\\')).then(|| original.as_bytes().to_vec())?,
        }),
        Type::Date => Value::Date(times::parse_timestamp(text)?.0.date()),
        Type::Time => Value::Time(times::parse_time(text)?),
        // As in PostgreSQL, a zone in the text is ignored.
        Type::Timestamp => Value::Timestamp(times::parse_timestamp(text)?.0),
        Type::Timestamptz => Value::Timestamptz(times::parse_timestamp(text)?.1),
        Type::Interval => Value::Interval(Interval::parse(text)?),
        Type::Array => Value::Array(parse_array(text)?),
        Type::Null | Type::Text | Type::Any => return None,
    })
}

/// Parses a one-dimensional array, such as `{a,"b c",NULL}`.
fn parse_array(text: &str) -> Option<Rc<[Value]>> {
    let mut rest = text
        .trim_ascii()
        .strip_prefix('{')?
        .strip_suffix('}')?
        .trim_ascii();
    let mut items = Vec::new();
    while !rest.is_empty() {
        let (item, after) = match rest.strip_prefix('"') {
            Some(quoted) => {
                let mut item = String::new();
                let mut characters = quoted.chars();
                loop {
                    match characters.next()? {
                        '"' => break,
                        '\\' => item.push(characters.next()?),
                        other => item.push(other),
                    }
                }
                (Value::Text(item.into()), characters.as_str())
            }
            None => {
                let (item, after) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
                match item.trim_ascii() {
                    item if item.is_empty() || item.contains(['{', '}', '"', '\\']) => return None,
                    item if item.eq_ignore_ascii_case("null") => (Value::Null, after),
                    item => (Value::Text(item.into()), after),
                }
            }
        };
        items.push(item);
        rest = match after.trim_ascii() {
            "" => "",
            after => Some(after.strip_prefix(',')?.trim_ascii()).filter(|it| !it.is_empty())?,
        };
    }
    Some(items.into())
}
