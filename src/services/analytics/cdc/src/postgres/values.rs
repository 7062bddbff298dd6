//! Parsing PostgreSQL's text output, given the connection's settings.

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::{BigInt, BigUint};
use chrono::{DateTime, NaiveDate};
use serde_json::json;

use super::types::Parser;
use crate::schema::Datum;

const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;
/// Debezium's length of a month: a twelfth of 365.25 days.
const MONTH: i64 = DAY * 1461 / 48;
/// The milliseconds that stand for infinity in the JDBC driver, and so in Debezium.
const INFINITY_MS: i64 = 9_223_372_036_825_200_000;
const NEGATIVE_INFINITY_MS: i64 = -9_223_372_036_832_400_000;

impl Parser {
    /// Returns `None` if the schema cannot hold the value, such as a decimal that is NaN.
    pub(super) fn parse<'a>(&self, text: &'a str) -> Option<Datum<'a>> {
        match self {
            Self::Text => Some(text.into()),
            _ => self.parse_owned(text),
        }
    }

    fn parse_owned(&self, text: &str) -> Option<Datum<'static>> {
        let owned = |text: String| Datum::Text(text.into());

        Some(match self {
            Self::Text => owned(text.to_owned()),
            Self::Boolean => Datum::Boolean(matches!(text, "t" | "1")),
            Self::Integer => Datum::Integer(text.parse().ok()?),
            Self::Float => Datum::Float(text.parse().ok()?),
            Self::Double => Datum::Double(text.parse().ok()?),
            Self::Bytea => Datum::Bytes(hex::decode(text.strip_prefix("\\x")?).ok()?),
            Self::Bits if !text.contains('1') => Datum::Bytes(Vec::new()),
            Self::Bits => Datum::Bytes(BigUint::parse_bytes(text.as_bytes(), 2)?.to_bytes_le()),
            Self::Decimal(scale) => decimal(text, *scale)?,
            Self::Money(scale, number) => number.parse_owned(&plain_amount(text, *scale)?)?,

            Self::Date => Datum::Integer(unix_days(text)?),
            Self::Time(unit) => Datum::Integer(clock(text)? / unit),
            Self::Timestamp(unit) => Datum::Integer(unix_time(text, *unit)?),
            Self::ZonedTime => owned(zoned_time(text)?),
            Self::ZonedTimestamp(digits) => owned(zoned_timestamp(text, *digits)?),
            Self::Interval => Datum::Integer(interval(text)?),

            Self::Point => point(text)?,
            Self::Hstore => owned(hstore(text)?),
            Self::Array(delimiter, item) => array(text, *delimiter, item)?,
        })
    }
}

/// Converts a decimal that must have the `declared_scale`. Without one, the result has its scale.
fn decimal(text: &str, declared_scale: Option<i32>) -> Option<Datum<'static>> {
    let number: BigDecimal = text.parse().ok()?;
    let (unscaled, scale) = number.into_bigint_and_scale();
    let bytes = Datum::Bytes(unscaled.to_signed_bytes_be());

    match declared_scale {
        Some(declared) => (scale == i64::from(declared)).then_some(bytes),
        None => Some(Datum::List(vec![Datum::Integer(scale), bytes])),
    }
}

/// Returns an amount of money as a plain number. Everything in `text` but the digits and the sign
/// depends on the locale.
fn plain_amount(text: &str, scale: i32) -> Option<String> {
    let digits = text.replace(|character: char| !character.is_ascii_digit(), "");
    let mut unscaled: BigInt = digits.parse().ok()?;
    if text.contains(['-', '(']) {
        unscaled = -unscaled;
    }
    Some(BigDecimal::new(unscaled, scale.into()).to_plain_string())
}

fn unix_days(text: &str) -> Option<i64> {
    match text {
        "infinity" => Some(i32::MAX.into()),
        "-infinity" => Some(i32::MIN.into()),
        _ => Some(timestamp(text)? / DAY),
    }
}

/// Returns a timestamp as a Unix time in units of `unit_micros`.
fn unix_time(text: &str, unit_micros: i64) -> Option<i64> {
    match text {
        "infinity" => Some(INFINITY_MS.saturating_mul(1000 / unit_micros)),
        "-infinity" => Some(NEGATIVE_INFINITY_MS.saturating_mul(1000 / unit_micros)),
        _ => Some(timestamp(text)? / unit_micros),
    }
}

/// Returns a timestamp in ISO 8601 with `digits` fractional digits.
fn zoned_timestamp(text: &str, digits: usize) -> Option<String> {
    if matches!(text, "infinity" | "-infinity") {
        return Some(text.to_owned());
    }

    let time = DateTime::from_timestamp_micros(timestamp(text)?)?;
    let with_micros = time.format("%FT%T%.6f").to_string();
    let shortened = &with_micros[..with_micros.len() - 6 + digits];
    Some(format!("{}Z", shortened.trim_end_matches('.')))
}

/// Returns the microseconds of a decimal number of seconds.
fn seconds(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{whole}{fraction:0<6}").parse().ok()
}

/// Returns the microseconds of `HH[:MM[:SS[.F]]]`.
fn clock(text: &str) -> Option<i64> {
    let mut micros: i64 = 0;
    for (part, unit_seconds) in text.split(':').zip([3600, 60, 1]) {
        micros = micros.checked_add(seconds(part)?.checked_mul(unit_seconds)?)?;
    }
    Some(micros)
}

/// Returns the Unix microseconds of `YYYY-MM-DD[ HH:MM:SS[.F][+00]][ BC]`.
fn timestamp(text: &str) -> Option<i64> {
    let plain = text.trim_end_matches(" BC").trim_end_matches("+00");
    let (date, time) = plain.split_once(' ').unwrap_or((plain, "0"));

    let mut parts = date.split('-');
    let mut year: i32 = parts.next()?.parse().ok()?;
    let month = parts.next()?.parse().ok()?;
    let day = parts.next()?.parse().ok()?;
    if text.ends_with(" BC") {
        year = 1 - year;
    }

    let midnight = NaiveDate::from_ymd_opt(year, month, day)?.and_hms_opt(0, 0, 0)?;
    let midnight_micros = midnight.and_utc().timestamp_micros();
    midnight_micros.checked_add(clock(time)?)
}

/// Returns a time of day in UTC, without trailing zeros in its fraction.
fn zoned_time(text: &str) -> Option<String> {
    let (time, offset) = text.split_once(['+', '-'])?;
    let offset_sign = if text.contains('-') { -1 } else { 1 };
    let utc_micros = clock(time)?.checked_sub(offset_sign * clock(offset)?)?;

    let utc = DateTime::from_timestamp_micros(utc_micros)?;
    let with_micros = utc.format("%T%.6f").to_string();
    let shortened = with_micros.trim_end_matches('0').trim_end_matches('.');
    Some(format!("{shortened}Z"))
}

/// Returns the microseconds of an ISO 8601 duration in which each part has its own sign.
fn interval(text: &str) -> Option<i64> {
    let mut micros = 0_i64;
    let mut is_time = false;
    for part in text.strip_prefix('P')?.split_inclusive(char::is_alphabetic) {
        let (number, designator) = part.split_at_checked(part.len() - 1)?;
        let unit = match designator {
            "T" => {
                is_time = true;
                continue;
            }
            "Y" => 12 * MONTH,
            "M" if !is_time => MONTH,
            "D" => DAY,
            "H" => 3600 * SECOND,
            "M" => 60 * SECOND,
            "S" => SECOND,
            _ => return None,
        };
        micros = micros.checked_add(seconds(number)?.checked_mul(unit / SECOND)?)?;
    }
    Some(micros)
}

fn point(text: &str) -> Option<Datum<'static>> {
    /// The start of a little-endian point in OGC's well-known binary format.
    const WKB_POINT: &[u8] = &[1, 1, 0, 0, 0];
    let (x, y) = text.trim_matches(['(', ')']).split_once(',')?;
    let x: f64 = x.parse().ok()?;
    let y: f64 = y.parse().ok()?;
    let wkb = [WKB_POINT, &x.to_le_bytes(), &y.to_le_bytes()].concat();
    Some(Datum::List(vec![
        Datum::Double(x),
        Datum::Double(y),
        Datum::Bytes(wkb),
        Datum::Null,
    ]))
}

/// Splits off an item that may be quoted, and the delimiter after it. The item is `None` if it is
/// NULL.
fn split_item<'a>(text: &'a str, delimiter: &str) -> Option<(Option<String>, &'a str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let (item, rest) = text.split_once(delimiter).unwrap_or((text, ""));
        return Some(((item != "NULL").then(|| item.to_owned()), rest));
    };

    let mut item = String::new();
    let mut characters = quoted.chars();
    loop {
        match characters.next()? {
            '"' => {
                return Some((
                    Some(item),
                    characters.as_str().trim_start_matches(delimiter),
                ));
            }
            '\\' => item.push(characters.next()?),
            other => item.push(other),
        }
    }
}

/// Parses an array with one dimension that starts at 1.
fn array(text: &str, delimiter: char, parser: &Parser) -> Option<Datum<'static>> {
    let mut rest = text
        .strip_prefix('{')?
        .strip_suffix('}')
        .filter(|inner| !inner.starts_with('{'))?;
    let delimiter = delimiter.to_string();

    let mut items = Vec::new();
    while !rest.is_empty() {
        let (item, after_item) = split_item(rest, &delimiter)?;
        match item {
            Some(text) => items.push(parser.parse_owned(&text)?),
            None => items.push(Datum::Null),
        }
        rest = after_item;
    }
    Some(Datum::List(items))
}

fn hstore(mut rest: &str) -> Option<String> {
    let mut object = json!({});
    while !rest.is_empty() {
        let (key, after_key) = split_item(rest, "=>")?;
        let (value, after_value) = split_item(after_key, ", ")?;
        object[key?] = json!(value);
        rest = after_value;
    }
    Some(object.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_unusual_values_or_rejects_them() {
        let integers = || Parser::Array(',', Box::new(Parser::Integer));
        for (parser, text, expected) in [
            (
                Parser::Date,
                "0001-12-31 BC",
                Some(Datum::Integer(-719_163)),
            ),
            (Parser::Date, "5874897-12-31", None),
            (
                Parser::ZonedTimestamp(1),
                "12345-01-02 03:04:05+00",
                Some("+12345-01-02T03:04:05.0Z".into()),
            ),
            (
                Parser::ZonedTime,
                "23:00:00-01:30:10",
                Some("00:30:10Z".into()),
            ),
            (
                Parser::Interval,
                "P-1DT1M-0.5S",
                Some(Datum::Integer(59_500_000 - DAY)),
            ),
            (Parser::Interval, "P178000000Y", None),
            (
                Parser::Money(2, Box::new(Parser::Text)),
                "(1.234,50 €)",
                Some("-1234.50".into()),
            ),
            (
                Parser::Money(2, Box::new(Parser::Decimal(Some(2)))),
                "$0.00",
                Some(Datum::Bytes(vec![0])),
            ),
            (Parser::Decimal(Some(2)), "NaN", None),
            (integers(), "{{1},{2}}", None),
            (integers(), "[0:0]={1}", None),
        ] {
            assert_eq!(parser.parse(text), expected, "{text}");
        }
    }
}
