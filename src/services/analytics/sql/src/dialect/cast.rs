//! Casts between types, with PostgreSQL's input formats, rounding and range checks.
//!
//! A *family* ([`Type`]) is a group of Arrow types with the same kind of value, such as all integer
//! types. [`cast`] has two steps. [`convert`] changes the value's family, for example from text to
//! an integer. `fit` then rounds the value for the exact type, such as `smallint` or `numeric(5,
//! 2)`, and checks its range.
//!
//! The *content* of a JSON scalar is the SQL value that it stands for: the text `a` for `"a"`, or
//! the number 1 for `1`.

use std::ops::RangeInclusive;
use std::rc::Rc;

use bigdecimal::{BigDecimal, RoundingMode, ToPrimitive as _, Zero as _};
use chrono::{Datelike as _, NaiveTime};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result, exec_datafusion_err, exec_err};

use super::interval::Interval;
use super::value::{FREE_SCALE, Json, Type, Value, out_of_range};
use super::{json, times};
use crate::formats::type_name;

/// The longest text of a number, and its largest exponent. Beyond that, arithmetic would only waste
/// time.
const NUMBER_DIGITS_MAX: usize = 1000;
/// The fewest significant digits to which a `numeric` without a scale may be rounded.
const SIGNIFICANT_DIGITS_MIN: u64 = 8;
/// The years that a date or a timestamp can have.
const YEARS: RangeInclusive<i32> = 1..=9999;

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
            let items = items
                .iter()
                .map(|element| cast(element.clone(), item.data_type()));
            return Ok(Value::Array(items.collect::<Result<_>>()?));
        }
        // A JSON array becomes an SQL array of the contents of its items.
        (Value::Json(Json(text)), Type::Array, DataType::List(item))
            if json::items(&text).is_some() =>
        {
            let content = |element: &str| {
                convert(
                    Value::Json(Json(element.into())),
                    Type::of(item.data_type()),
                )
            };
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
        // A cast keeps the quotes of a JSON string, unlike `convert`.
        (Value::Json(Json(text)), Type::Text, _) => Value::Text(text),
        // Check the text as a double, but parse it directly, so that it is rounded only once.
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
        (&Value::Int(number), DataType::Int16) => i16::try_from(number).is_ok(),
        (&Value::Int(number), DataType::Int32) => i32::try_from(number).is_ok(),
        (&Value::Float(number), DataType::Float32) => {
            let narrow = number as f32;
            let overflows = narrow.is_finite() != number.is_finite();
            let underflows = narrow == 0.0 && number != 0.0;
            if overflows || underflows {
                return Err(out_of_range("real"));
            }
            return Ok(Value::Real(narrow));
        }
        // Use a single NaN, and turn -0 into 0 by adding 0. Arrow compares the bits of floats, so
        // it would take two NaNs, or -0 and 0, for different values.
        (&Value::Float(number), _) => {
            return Ok(Value::Float(if number.is_nan() {
                f64::NAN
            } else {
                number + 0.0
            }));
        }
        (
            Value::Numeric(number),
            &(DataType::Decimal128(precision, scale) | DataType::Decimal256(precision, scale)),
        ) => {
            // A `numeric` without a declared scale is stored with `FREE_SCALE` decimal places. Fail
            // if rounding to these places leaves too few digits of a tiny number.
            let rounded = number.with_scale_round(scale.into(), RoundingMode::HalfUp);
            if scale == FREE_SCALE
                && rounded.digits() < SIGNIFICANT_DIGITS_MIN
                && rounded != *number
            {
                return exec_err!(
                    "a numeric has {FREE_SCALE} decimal places, which is too few for this value; \
                     use double precision"
                );
            }

            if !rounded.is_zero() && rounded.digits() > precision.into() {
                return Err(out_of_range(&type_name(to)));
            }
            return Ok(Value::Numeric(rounded));
        }
        (Value::Date(date), _) => YEARS.contains(&date.year()),
        (Value::Timestamp(time), _) => YEARS.contains(&time.year()),
        (Value::Timestamptz(time), _) => YEARS.contains(&time.year()),
        _ => true,
    };

    if !is_in_range {
        return Err(out_of_range(&type_name(to)));
    }
    Ok(value)
}

/// Converts a value to a family of types. This is the implicit conversion of a function's argument.
/// JSON becomes its content, which must suit the family.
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
        // A JSON string is parsed like any text. A JSON number or boolean does not become text, and
        // an object or array has no content.
        (V::Json(json), _) => {
            return match (json::scalar(json), to) {
                (Some(content @ (V::Null | V::Text(_))), _)
                | (Some(content), Type::Bool | Type::Int | Type::Numeric | Type::Float) => {
                    convert(content, to)
                }
                _ => exec_err!(
                    "the JSON value {:.80} is not {}; use #>> '{{}}' for the text of any value, \
                     or TRY_CAST",
                    json.0,
                    type_name(&to.data_type())
                ),
            };
        }
        (V::Text(text), _) => parse(text, to),
        (V::Bool(flag), Type::Text) => Some(V::Text(flag.to_string().into())),
        (_, Type::Text) => Some(V::Text(value.to_string().into())),
        (V::Array(_), Type::Json) => Some(V::Json(json::from_value(&value))),
        (&V::Bool(flag), Type::Int) => Some(V::Int(flag.into())),
        (&V::Int(number), Type::Bool) => Some(V::Bool(number != 0)),
        (&V::Int(number), Type::Numeric) => Some(V::Numeric(number.into())),
        (&V::Int(number), Type::Float) => Some(V::Float(number as f64)),
        (V::Numeric(number), Type::Int) => number
            .with_scale_round(0, RoundingMode::HalfUp)
            .to_i64()
            .map(V::Int),
        // Parsing rounds correctly, which the library's own conversion does not promise.
        (V::Numeric(_), Type::Float) => parse(&value.to_string().into(), to),
        // Keep only the significant digits that are certain: 6 of a real, and 15 of a double.
        (&V::Real(number), Type::Numeric) => {
            parse_numeric(&format!("{number:.5e}")).map(|parsed| V::Numeric(parsed.normalized()))
        }
        (&V::Float(number), Type::Numeric) => {
            parse_numeric(&format!("{number:.14e}")).map(|parsed| V::Numeric(parsed.normalized()))
        }
        (&V::Real(number), Type::Int | Type::Float) => return convert(V::Float(number.into()), to),
        (&V::Float(number), Type::Int) => number.round_ties_even().to_i64().map(V::Int),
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

/// Parses a decimal number whose length and exponent are within [`NUMBER_DIGITS_MAX`].
pub(super) fn parse_numeric(text: &str) -> Option<BigDecimal> {
    if text.len() > NUMBER_DIGITS_MAX || text.contains('_') {
        return None;
    }

    let number: BigDecimal = text.parse().ok()?;
    let exponent = number.fractional_digit_count().unsigned_abs();
    (exponent <= NUMBER_DIGITS_MAX as u64).then_some(number)
}

/// Parses PostgreSQL's input format of a family of types.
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
        Type::Float => Value::Float(parse_float(text)?),
        Type::Json => Value::Json(Json(Rc::clone(original))),
        Type::Bytes => Value::Bytes(parse_bytes(original)?),
        Type::Date => Value::Date(times::parse_timestamp(text)?.local.date()),
        Type::Time => Value::Time(times::parse_time(text)?),
        // As in PostgreSQL, a zone in the text is ignored.
        Type::Timestamp => Value::Timestamp(times::parse_timestamp(text)?.local),
        Type::Timestamptz => Value::Timestamptz(times::parse_timestamp(text)?.instant),
        Type::Interval => Value::Interval(Interval::parse(text)?),
        Type::Array => Value::Array(parse_array(text)?),
        Type::Null | Type::Text | Type::Any => return None,
    })
}

/// Parses a double, and rejects a number that would overflow to infinity or underflow to zero.
fn parse_float(text: &str) -> Option<f64> {
    let number: f64 = text.parse().ok()?;
    let mantissa = text.split(['e', 'E']).next()?;
    let has_nonzero_digit = mantissa.contains(|c| matches!(c, '1'..='9'));
    if has_nonzero_digit && (number == 0.0 || number.is_infinite()) {
        return None;
    }
    Some(number)
}

/// Parses a `bytea`: hexadecimal digits after `\x`, or text without backslashes.
fn parse_bytes(text: &str) -> Option<Vec<u8>> {
    let Some(digits) = text.strip_prefix("\\x") else {
        return (!text.contains('\\')).then(|| text.as_bytes().to_vec());
    };

    let (pairs, []) = digits.as_bytes().as_chunks::<2>() else {
        return None;
    };
    pairs
        .iter()
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok())
        .collect()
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
        let (item, after) = parse_array_item(rest)?;
        items.push(item);

        // Unless the item is the last, a comma and another item must follow.
        let after = after.trim_ascii();
        if after.is_empty() {
            break;
        }
        rest = after.strip_prefix(',')?.trim_ascii();
        if rest.is_empty() {
            return None;
        }
    }
    Some(items.into())
}

/// Parses the array item at the start of `text`. Returns the item and the text after it.
fn parse_array_item(text: &str) -> Option<(Value, &str)> {
    if let Some(quoted) = text.strip_prefix('"') {
        let mut item = String::new();
        let mut characters = quoted.chars();
        loop {
            match characters.next()? {
                '"' => return Some((Value::Text(item.into()), characters.as_str())),
                '\\' => item.push(characters.next()?),
                other => item.push(other),
            }
        }
    }

    // An item without quotes ends at the next comma.
    let (item, after) = text.split_at(text.find(',').unwrap_or(text.len()));
    let item = item.trim_ascii();
    if item.is_empty() || item.contains(['{', '}', '"', '\\']) {
        None
    } else if item.eq_ignore_ascii_case("null") {
        Some((Value::Null, after))
    } else {
        Some((Value::Text(item.into()), after))
    }
}
